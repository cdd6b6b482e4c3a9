// @libsql/client: node libsql.mjs URL
import assert from "node:assert/strict";
import { createClient } from "@libsql/client";

const db = createClient({ url: process.argv[2] });
const count = async () => (await db.execute("SELECT count(*) FROM birds")).rows[0][0];

await db.execute("CREATE TABLE birds(id INTEGER PRIMARY KEY, name TEXT UNIQUE, wingspan REAL, picture BLOB)");
const sql = "INSERT INTO birds(name, wingspan, picture) VALUES(:name, :wingspan, :picture)";
const inserted = await db.execute({ sql, args: { name: "heron", wingspan: 1.85, picture: new Uint8Array([0, 255]) } });
assert.equal(inserted.rowsAffected, 1);
assert.equal(inserted.lastInsertRowid, 1n);
const { columns, rows } = await db.execute({ sql: "SELECT * FROM birds WHERE id = ?", args: [1] });
assert.deepEqual(columns, ["id", "name", "wingspan", "picture"]);
assert.deepEqual([rows[0].name, rows[0].wingspan, new Uint8Array(rows[0].picture)], ["heron", 1.85, new Uint8Array([0, 255])]);

const insert = (name) => ({ sql: "INSERT INTO birds(name) VALUES(?)", args: [name] });
await db.batch([insert("wren"), insert("tern")], "write");
await assert.rejects(db.batch([insert("owl"), insert("wren")], "write"), { code: "SQLITE_CONSTRAINT", statementIndex: 1 });
assert.equal(await count(), 3);
await db.executeMultiple("INSERT INTO birds(name) VALUES('a;b'); DELETE FROM birds WHERE name = 'a;b';");

const committed = await db.transaction("write");
await committed.execute(insert("crow"));
assert.equal((await committed.execute("SELECT count(*) FROM birds")).rows[0][0], 4);
assert.equal(await count(), 3);
await assert.rejects(committed.execute(insert("wren")), { code: "SQLITE_CONSTRAINT" });
await committed.batch([insert("kite"), "UPDATE birds SET wingspan = 1 WHERE name = 'crow'"]);
await committed.commit();
assert.equal(await count(), 5);
const abandoned = await db.transaction();
await abandoned.execute("DELETE FROM birds");
await abandoned.rollback();
assert.equal(await count(), 5);

// A migration that replaces a referenced table needs foreign keys to be disabled.
await db.batch(["CREATE TABLE sightings(bird REFERENCES birds)", "INSERT INTO sightings VALUES(1)"], "write");
await db.migrate([
  "CREATE TABLE new_birds(id INTEGER PRIMARY KEY, name TEXT NOT NULL)",
  "INSERT INTO new_birds SELECT id, name FROM birds",
  "DROP TABLE birds",
  "ALTER TABLE new_birds RENAME TO birds",
]);
assert.equal(await count(), 5);
await assert.rejects(db.execute("INSERT INTO sightings VALUES(99)"), { code: "SQLITE_CONSTRAINT" });
db.close();
