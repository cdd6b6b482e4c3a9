"""The libsql package: python client.py URL"""

import sys

import libsql

db = libsql.connect(database=sys.argv[1], auth_token="")
db.execute("CREATE TABLE nests(id INTEGER PRIMARY KEY, name TEXT UNIQUE, picture BLOB)")
db.commit()

# As with the sqlite3 module, the first write starts a transaction.
cursor = db.execute("INSERT INTO nests(name, picture) VALUES(?, ?)", ("heron", b"\x00\xff"))
assert cursor.lastrowid == 1, cursor.lastrowid
db.executemany("INSERT INTO nests(name) VALUES(?)", [("wren",), ("tern",)])
assert db.execute("SELECT count(*) FROM nests").fetchone() == (3,)
db.rollback()
assert db.execute("SELECT count(*) FROM nests").fetchone() == (0,)
db.execute("INSERT INTO nests(name, picture) VALUES(?, ?)", ("heron", b"\x00\xff"))
db.commit()

other = libsql.connect(database=sys.argv[1], auth_token="", isolation_level=None)
assert other.execute("SELECT * FROM nests").fetchall() == [(1, "heron", b"\x00\xff")]
try:
    other.execute("INSERT INTO nests(name) VALUES('heron')")
    raise SystemExit("a name was stored twice")
except ValueError as error:
    assert "SQLITE_CONSTRAINT" in str(error), error
other.executescript("INSERT INTO nests(name) VALUES('wren'); DELETE FROM nests WHERE name = 'heron';")
assert other.execute("SELECT name FROM nests").fetchall() == [("wren",)]

# This client cannot parse 1e999, so it receives the largest finite number.
assert db.execute("SELECT 1e999, char(8232)").fetchall() == [(sys.float_info.max, "\u2028")]
