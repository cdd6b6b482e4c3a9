#!/bin/sh
# Tortoise ORM 1.1.9, with its built-in migrations.
#
# Removing a field rebuilds the table. Tortoise enables foreign keys by default and leaves them on, so DROP TABLE
# triggers ON DELETE CASCADE. The new table also has no index for unique_together.
#
# Observed:
#   before: 1 posts, 1 unique indexes
#   after: 0 posts, 0 unique indexes
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/pip install -q --disable-pip-version-check tortoise-orm==1.1.9
mkdir shop
touch shop/__init__.py
cat >settings.py <<'PYTHON'
ORM = {
    "connections": {"default": "sqlite://shop.db"},
    "apps": {"shop": {"models": ["shop.models"], "migrations": "shop.migrations"}},
}
PYTHON
cat >shop/models.py <<'PYTHON'
from tortoise import Model, fields

class User(Model):
    name = fields.CharField(20)
    team = fields.IntField()
    note = fields.TextField(null=True)

    class Meta:
        unique_together = [("name", "team")]

class Post(Model):
    user = fields.ForeignKeyField("shop.User", on_delete=fields.CASCADE)
PYTHON
cat >check.py <<'PYTHON'
import sqlite3
import subprocess
from pathlib import Path

def tortoise(*commands):
    for command in commands:
        subprocess.run(["venv/bin/python", "-m", "tortoise", "-c", "settings.ORM", command], check=True, stdout=subprocess.DEVNULL)

def counts(when):
    sql = "SELECT (SELECT count(*) FROM post), count(*) FROM pragma_index_list('user') WHERE \"unique\""
    posts, indexes = sqlite3.connect("shop.db").execute(sql).fetchone()
    print(f"{when}: {posts} posts, {indexes} unique indexes")
    return posts, indexes

tortoise("init", "makemigrations", "migrate")
sqlite3.connect("shop.db").executescript("INSERT INTO user(id, name, team) VALUES(1, 'Ann', 1); INSERT INTO post VALUES(1, 1)")
before = counts("before")
models = Path("shop/models.py")
models.write_text(models.read_text().replace("note = fields.TextField(null=True)", ""))
tortoise("makemigrations", "migrate")
assert (before, counts("after")) == ((1, 1), (0, 0)), "the behaviour has changed"
PYTHON
python3 check.py
