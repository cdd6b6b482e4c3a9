"""Runs each line of input on the database in the first argument, and prints the result as one line of JSON."""

import json
import sqlite3
import sys

db = sqlite3.connect(sys.argv[1], isolation_level=None)
for sql in sys.stdin:
    try:
        result = {"Ok": [value if value is None else str(value) for row in db.execute(sql) for value in row]}
    except sqlite3.Error as error:
        result = {"Err": f"{error.sqlite_errorname}: {error}"}
    print(json.dumps([result, db.in_transaction]), flush=True)
