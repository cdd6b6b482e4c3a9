#!/bin/sh
# drizzle-kit 0.31.11 with drizzle-orm 0.45.4.
#
# When one migration rebuilds two tables, drizzle-kit emits `PRAGMA foreign_keys=ON` after the first. Outside a
# transaction, the second DROP TABLE then triggers ON DELETE CASCADE, even if the connection started with foreign keys
# disabled.
#
# Observed:
#   PRAGMA foreign_keys=OFF, DROP TABLE `posts`, PRAGMA foreign_keys=ON, DROP TABLE `users`
#   posts before: 1, after: 0
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
echo '{}' > package.json
npm install --silent drizzle-kit@0.31.11 drizzle-orm@0.45.4
for required in '' '.notNull()'; do
    cat > schema.ts <<SCHEMA
import { sqliteTable, integer, text } from 'drizzle-orm/sqlite-core';
export const users = sqliteTable('users', { id: integer().primaryKey(), name: text()$required });
export const posts = sqliteTable('posts', { user: integer()$required.references(() => users.id, { onDelete: 'cascade' }) });
SCHEMA
    npx drizzle-kit generate --dialect sqlite --schema schema.ts --out out --name step > /dev/null
done
grep 'PRAGMA\|DROP' out/0001_step.sql
python3 - <<'PYTHON'
import sqlite3

connection = sqlite3.connect(":memory:")
connection.executescript(open("out/0000_step.sql").read())
connection.executescript("INSERT INTO users VALUES(1, 'Ann'); INSERT INTO posts VALUES(1)")
connection.executescript(open("out/0001_step.sql").read())
(posts,) = connection.execute("SELECT count(*) FROM posts").fetchone()
print("posts before: 1, after:", posts)
assert posts == 0, "the behaviour has changed"
PYTHON
