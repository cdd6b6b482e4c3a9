#!/bin/sh
# Alembic 1.20.1 with SQLAlchemy 2.1.10.
#
# batch_alter_table() rebuilds a table from its reflection, without AUTOINCREMENT, collations and unnamed CHECK
# constraints. It warns only about the last. If the application enables foreign keys, DROP TABLE also triggers
# ON DELETE CASCADE.
#
# Observed:
#   foreign keys OFF: 1 of 1 posts, lost AUTOINCREMENT, NOCASE, CHECK
#   foreign keys ON: 0 of 1 posts, lost AUTOINCREMENT, NOCASE, CHECK
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/pip install -q --disable-pip-version-check alembic==1.20.1 SQLAlchemy==2.1.10
venv/bin/python - <<'PYTHON'
import sqlite3

from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy import create_engine

results = []
for foreign_keys in "OFF", "ON":
    db = sqlite3.connect(f"{foreign_keys}.db")
    db.executescript("""
        CREATE TABLE users(id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT COLLATE NOCASE, age INTEGER, CHECK (age > 0), UNIQUE (name));
        CREATE TABLE posts(user INTEGER REFERENCES users(id) ON DELETE CASCADE);
        INSERT INTO users VALUES(1, 'Ann', 30);
        INSERT INTO posts VALUES(1);
    """)
    with create_engine(f"sqlite:///{foreign_keys}.db").begin() as connection:
        connection.exec_driver_sql(f"PRAGMA foreign_keys = {foreign_keys}")
        with Operations(MigrationContext.configure(connection)).batch_alter_table("users") as batch:
            batch.alter_column("age", nullable=False)
    (sql,) = db.execute("SELECT sql FROM sqlite_schema WHERE name = 'users'").fetchone()
    (posts,) = db.execute("SELECT count(*) FROM posts").fetchone()
    lost = [word for word in ("AUTOINCREMENT", "NOCASE", "CHECK", "UNIQUE") if word not in sql]
    print(f"foreign keys {foreign_keys}: {posts} of 1 posts, lost {', '.join(lost)}")
    results.append((posts, lost))
lost = ["AUTOINCREMENT", "NOCASE", "CHECK"]
assert results == [(1, lost), (0, lost)], "the behaviour has changed"
PYTHON
