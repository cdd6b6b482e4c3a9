#!/bin/sh
# The sqlite3 shell 3.53.4, from conda-forge.
#
# `.dump` writes an infinite value as the bare word Inf, which is not SQL. Loading the dump reports an error, but its COMMIT
# still runs, so the copy has all other rows.
#
# Observed:
#   INSERT INTO t VALUES(Inf);
#   no such column: Inf
#   the copy has 1 of 2 rows
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/tools" --channel conda-forge sqlite=3.53.4 >/dev/null
tools/bin/sqlite3 :memory: 'CREATE TABLE t(x REAL); INSERT INTO t VALUES(1), (9e999)' .dump >dump.sql
grep -Fx 'INSERT INTO t VALUES(Inf);' dump.sql
tools/bin/sqlite3 copy.db <dump.sql 2>&1 | grep -o 'no such column: Inf'
rows=$(tools/bin/sqlite3 copy.db 'SELECT count(*) FROM t')
echo "the copy has $rows of 2 rows"
[ "$rows" = 1 ]
