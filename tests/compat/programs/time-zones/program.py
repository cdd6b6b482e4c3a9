"""Prints local times that SQLite has converted or stored."""

import os
import sqlite3
import sys
import time

db = sqlite3.connect(sys.argv[1], isolation_level=None)


def show(sql, *arguments):
    print(*db.execute(sql, arguments), sep="\n")


def switch_to(zone):
    os.environ["TZ"] = zone
    time.tzset()


db.executescript("""
    DROP TABLE IF EXISTS t;
    CREATE TABLE t(modifier, fixed DEFAULT (datetime('2020-07-01', 'localtime')), triggered);
    CREATE TRIGGER stamp AFTER INSERT ON t BEGIN
        UPDATE t SET triggered = datetime('2021-01-01', new.modifier) WHERE rowid = new.rowid;
    END;
""")
# SQLite maps the years before 1970 and after 2037 to others.
show("""SELECT datetime(at, 'unixepoch', 'localtime'), datetime(at, 'unixepoch', '+0 days', 'utc')
        FROM (WITH RECURSIVE c(at) AS (SELECT -1e8 UNION ALL SELECT at + 777777 FROM c WHERE at < 2.3e9) SELECT at FROM c)""")
# Around the transitions of Berlin in 2020.
for start in 1585443600, 1603587600:
    show("SELECT datetime(?1 - 1, 'unixepoch', 'localtime'), datetime(?1, 'unixepoch', 'localtime')", start)

for foreign_keys in 0, 1:
    db.execute(f"PRAGMA foreign_keys = {foreign_keys}")
    db.execute("INSERT INTO t(modifier) VALUES('localtime')")

db.execute("BEGIN")
original = os.environ["TZ"]
for zone in original, original, "Europe/Paris", "Europe/Berlin", original:
    switch_to(zone)
    db.execute("INSERT INTO t(modifier) VALUES('utc')")
    # Only Paris had summer time then.
    show("SELECT datetime('1979-07-01', 'localtime')")
db.execute("COMMIT")
show("SELECT * FROM t")

# Without `tzset`, the zone stays.
os.environ["TZ"] = "Pacific/Chatham"
show("SELECT datetime('2020-07-01', 'localtime')")
