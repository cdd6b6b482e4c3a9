#!/bin/sh
# libsql 0.5.29 (npm).
#
# A row that predates a column stores no value for it and reads as the column's default. libsql's ALTER COLUMN only
# rewrites the schema text, so changing the default changes the values of those rows, but not of later ones.
#
# Observed:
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
