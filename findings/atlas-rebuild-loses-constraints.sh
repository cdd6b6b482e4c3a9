#!/bin/sh
# Atlas 1.1.0, as built from source by conda-forge. Requires micromamba.
#
# `schema apply` rebuilds a table without its triggers and collations, although the desired schema has them. A
# case-insensitive UNIQUE constraint becomes case-sensitive. No rows are lost. The official binary was not tested.
#
# Observed:
#   before: 1 posts, 1 triggers, 'ANN' is refused
#   after: 1 posts, 0 triggers, 'ANN' is accepted
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix ./atlas --channel conda-forge atlasgo=1.1.0
cat >schema.sql <<'SQL'
CREATE TABLE users(id INTEGER PRIMARY KEY, name TEXT COLLATE NOCASE UNIQUE, age INTEGER);
CREATE TABLE posts(user INTEGER REFERENCES users(id) ON DELETE CASCADE);
CREATE TRIGGER keep BEFORE UPDATE ON users BEGIN SELECT RAISE(ABORT, 'read-only'); END;
SQL
sed 's/age INTEGER/age INTEGER NOT NULL/' schema.sql >new.sql
python3 - <<'PYTHON'
import os
import sqlite3
import subprocess

def state(when):
    db = sqlite3.connect("shop.db")
    posts, triggers = db.execute("SELECT (SELECT count(*) FROM posts), count(*) FROM sqlite_schema WHERE type = 'trigger'").fetchone()
    added = db.execute("INSERT OR IGNORE INTO users VALUES(2, 'ANN', 30)").rowcount
    db.close()
    print(f"{when}: {posts} posts, {triggers} triggers, 'ANN' is {'accepted' if added else 'refused'}")
    return posts, triggers, added

sqlite3.connect("shop.db").executescript(open("schema.sql").read() + "INSERT INTO users VALUES(1, 'Ann', 30); INSERT INTO posts VALUES(1)")
before = state("before")
apply = "atlas/bin/atlas schema apply --auto-approve --url sqlite://shop.db --to file://new.sql --dev-url sqlite://dev?mode=memory"
subprocess.run(apply.split(), check=True, stdout=subprocess.DEVNULL, env=os.environ | {"ATLAS_NO_UPDATE_NOTIFIER": "1"})
assert (before, state("after")) == ((1, 1, 0), (1, 0, 1)), "the behaviour has changed"
PYTHON
