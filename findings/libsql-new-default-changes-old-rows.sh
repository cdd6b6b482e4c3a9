#!/bin/sh
# libsql 0.5.29 (npm).
#
# A row that is older than its column stores no value for it, and shows the default. libsql's ALTER COLUMN replaces only the text
# of the schema. So a new default changes the values of those rows, but not of later ones.
#
# Seen:
#   before: old=free new=free
#   after: old=paid new=free
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
npm install --silent --prefix . libsql@0.5.29
node - <<'JS'
const db = new (require("libsql"))(":memory:");
const show = (when, expected) => {
  const found = db.prepare("SELECT * FROM users").all().map((row) => `${row.name}=${row.tier}`).join(" ");
  console.log(`${when}: ${found}`);
  require("assert").equal(found, expected, "the behaviour has changed");
};
db.exec(`CREATE TABLE users(name TEXT); INSERT INTO users VALUES('old');
         ALTER TABLE users ADD COLUMN tier TEXT DEFAULT 'free'; INSERT INTO users(name) VALUES('new')`);
show("before", "old=free new=free");
db.exec("ALTER TABLE users ALTER COLUMN tier TO tier TEXT DEFAULT 'paid'");
show("after", "old=paid new=free");
JS
