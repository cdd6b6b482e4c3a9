"""Runs each line of input on the database in the first argument, and prints the result as one line of JSON.

A line is SQL, `.dbconfig OPTION VALUE` with the arguments of `sqlite3_db_config`, or `.busy`, which installs a busy handler that
gives up and returns its number of calls so far. The SQL function `nested()` prints an empty result, and runs the following lines
until `.return`.
"""

import ctypes
import json
import sqlite3
import sys

db = sqlite3.connect(sys.argv[1], isolation_level=None)
library = ctypes.CDLL(None)
# `Connection.setconfig` needs Python 3.12. The handle is the object's first field.
handle = ctypes.c_void_p.from_address(id(db) + object.__basicsize__)
busy_calls = []


@ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_int)
def give_up(_context, count):
    busy_calls.append(count)
    return 0


def run(line):
    if line.startswith(".dbconfig "):
        return [[library.sqlite3_db_config(handle, *map(int, line.split()[1:]), None)]]
    if line == ".busy\n":
        library.sqlite3_busy_handler(handle, give_up, None)
        return [[len(busy_calls)]]
    return db.execute(line)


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
