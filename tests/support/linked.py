"""Runs each line of input on the database in the first argument, and prints the result as one line of JSON.

A line is SQL, or one of these commands:

* `.dbconfig OPTION VALUE` calls `sqlite3_db_config`.
* `.busy` installs a busy handler that gives up, and returns its number of calls so far.
* `.latin1 SQL` runs SQL in that encoding, and returns no rows.

The SQL function `nested()` prints an empty result, and runs the following lines until `.return`.
"""

import ctypes
import json
import sqlite3
import sys

db = sqlite3.connect(sys.argv[1], isolation_level=None)
db.text_factory = lambda text: text.decode(errors="replace")
library = ctypes.CDLL(None)
library.sqlite3_errmsg.restype = ctypes.c_char_p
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
    if line.startswith(".latin1 "):
        if library.sqlite3_exec(handle, line.removeprefix(".latin1 ").encode("latin-1"), None, None, None):
            error = sqlite3.Error(db.text_factory(library.sqlite3_errmsg(handle)))
            error.sqlite_errorcode = error.sqlite_errorname = library.sqlite3_extended_errcode(handle)
            raise error
        return []
    return db.execute(line)


def report(result, code=0):
    print(json.dumps([result, code, db.in_transaction]), flush=True)


def serve():
    while (line := sys.stdin.readline()) not in ("", ".return\n"):
        try:
            report({"Ok": [value if value is None else str(value) for row in run(line) for value in row]})
        except sqlite3.Error as error:
            report({"Err": f"{error.sqlite_errorname}: {error}"}, error.sqlite_errorcode)


def nested():
    report({"Ok": []})
    serve()


db.create_function("twice", 1, lambda value: 2 * value)
db.create_function("nested", 0, nested)
serve()
