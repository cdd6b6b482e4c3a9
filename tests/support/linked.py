"""Runs each line of input on the database in the first argument, and prints the result as one line of JSON.

A line is SQL, or `.dbconfig OPTION VALUE` with the arguments of `sqlite3_db_config`. The SQL function `nested()` prints an empty
result, and runs the following lines until `.return`.
"""

import ctypes
import json
import sqlite3
import sys

db = sqlite3.connect(sys.argv[1], isolation_level=None)


def run(line):
    if not line.startswith(".dbconfig "):
        return db.execute(line)
    # `Connection.setconfig` needs Python 3.12. The handle is the object's first field.
    handle = ctypes.c_void_p.from_address(id(db) + object.__basicsize__)
    return [[ctypes.CDLL(None).sqlite3_db_config(handle, *map(int, line.split()[1:]), None)]]


def report(result):
    print(json.dumps([result, db.in_transaction]), flush=True)


def serve():
    while (line := sys.stdin.readline()) not in ("", ".return\n"):
        try:
            report({"Ok": [value if value is None else str(value) for row in run(line) for value in row]})
        except sqlite3.Error as error:
            report({"Err": f"{error.sqlite_errorname}: {error}"})


def nested():
    report({"Ok": []})
    serve()


db.create_function("twice", 1, lambda value: 2 * value)
db.create_function("nested", 0, nested)
serve()
