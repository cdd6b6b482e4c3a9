// @tursodatabase/serverless: node client.mjs URL
import assert from "node:assert/strict";
import { connect } from "@tursodatabase/serverless";
import { createClient } from "@tursodatabase/serverless/compat";

const url = process.argv[2];
const db = connect({ url });
await db.exec("CREATE TABLE birds(id INTEGER PRIMARY KEY, name TEXT UNIQUE); ALTER TABLE birds ADD picture BLOB");
const insert = await db.prepare("INSERT INTO birds(name, picture) VALUES(:name, :picture)");
const add = (name) => insert.run({ name, picture: Buffer.of(0, 255) });
assert.deepEqual(await add("wren"), { changes: 1, lastInsertRowid: 1 });
const select = await db.prepare("SELECT * FROM birds ORDER BY id");
assert.deepEqual(select.columns().map(({ type }) => type), ["INTEGER", "TEXT", "BLOB"]);
assert.deepEqual([...(await select.get()).picture], [0, 255]);

const addAll = db.transaction(async (...names) => {
  for (const name of names) await add(name);
  assert.ok(db.inTransaction);
});
await addAll("tern");
await addAll.immediate("heron");
await assert.rejects(addAll("rolled back", "wren"), /UNIQUE constraint failed/);
const batch = ["rolled back", "wren"].map((name) => ({ sql: "INSERT INTO birds(name) VALUES(?)", args: [name] }));
await assert.rejects(db.batch(batch, "immediate"), { batchIndex: 1 });
assert.ok(!db.inTransaction);
assert.deepEqual((await select.all()).map(({ name }) => name), ["wren", "tern", "heron"]);

// A 70 MB result. The client appends a step conditional on `is_autocommit` to every statement.
const large = await db.all("WITH c(n) AS (SELECT 1 UNION SELECT n + 1 FROM c LIMIT 1000) SELECT hex(zeroblob(35000)) AS text FROM c");
assert.equal(large.reduce((bytes, { text }) => bytes + text.length, 0), 70e6);
await db.close();

const compatible = createClient({ url: `${url}/` });
assert.equal((await compatible.execute("SELECT count(*) FROM birds")).rows[0][0], 3);
compatible.close();
