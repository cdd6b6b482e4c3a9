"""Runs statements on the SQLite release that is compiled into the apsw package in the directory `sys.argv[1]`.

Each input line is a JSON list of statements. The output line has two lists of outcomes, from databases with and without
indexes. An outcome is a list of rows or an error message.
"""

import json
import sys

sys.path.insert(0, sys.argv[1])
import apsw

assert apsw.sqlite_lib_version() == sys.argv[2], f"{apsw.__file__} has SQLite {apsw.sqlite_lib_version()}"


def outcomes(statements, has_indexes):
    connection = apsw.Connection(":memory:")
    connection.execute(f"PRAGMA foreign_keys = ON; PRAGMA automatic_index = {has_indexes}")
    for sql in statements:
        try:
            yield list(connection.execute(sql)) if has_indexes or not sql.startswith("CREATE INDEX") else []
        except apsw.Error as error:
            yield str(error)


for line in sys.stdin:
    print(json.dumps([list(outcomes(json.loads(line), has_indexes)) for has_indexes in (True, False)]), flush=True)
