#!/bin/sh
# Litestream 0.5.17.
#
# While Litestream is stopped, the application commits a row, checkpoints, and commits again, which restarts the WAL. The
# next run of Litestream copies only the new frames. `restore` succeeds, with the later commit and without the earlier
# one. The checkpoint is PASSIVE, the kind that SQLite runs automatically.
#
# Observed:
#   the database has 1 earlier and 1 later row
#   the restored copy has 0 earlier and 1 later row
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
GOBIN=$folder go install github.com/benbjohnson/litestream/cmd/litestream@v0.5.17
python3 - <<'PYTHON'
import os, sqlite3, subprocess

replica = f"file://{os.getcwd()}/replica"


def litestream(*arguments):
    subprocess.run(["./litestream", *arguments], check=True, stdout=subprocess.DEVNULL, timeout=60)


def count(name, db):
    counts = db.execute("SELECT (SELECT count(*) FROM earlier), (SELECT count(*) FROM later)").fetchone()
    print("the {} has {} earlier and {} later row".format(name, *counts))
    return counts


app = sqlite3.connect("app.db", isolation_level=None)
app.executescript("PRAGMA journal_mode=WAL; CREATE TABLE earlier(x); CREATE TABLE later(x)")
litestream("replicate", "-once", "app.db", replica)
app.executescript("INSERT INTO earlier VALUES(1); PRAGMA wal_checkpoint(PASSIVE); INSERT INTO later VALUES(1)")
litestream("replicate", "-once", "app.db", replica)
litestream("restore", "-o", "restored.db", replica)
counts = count("database", app), count("restored copy", sqlite3.connect("restored.db"))
assert counts == ((1, 1), (0, 1)), "the behaviour has changed"
PYTHON
