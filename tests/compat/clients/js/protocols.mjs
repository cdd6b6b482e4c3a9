// Every version and encoding of Hrana, over HTTP and WebSocket: node protocols.mjs URL
import assert from "node:assert/strict";
import * as hrana from "@libsql/hrana-client";
import { connect } from "@tursodatabase/serverless";
import { createClient as createOldClient } from "client-0.1";

const url = process.argv[2];
const socketUrl = url.replace(/^http/, "ws");
const socket = (subprotocol) => () => new hrana.WsClient(new hrana.WebSocket(socketUrl, subprotocol), undefined);
const counting = (rows, value) => `WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT ${rows}) SELECT ${value} FROM n`;

for (const [name, version, open] of [
  ["v2", 2, () => hrana.openHttp(url)],
  ["v3-protobuf", 3, () => hrana.openHttp(url, undefined, undefined, undefined, 3)],
  ["hrana1", 1, socket("hrana1")],
  ["hrana2", 2, socket("hrana2")],
  ["hrana3", 3, socket("hrana3")],
  ["hrana3-protobuf", 3, socket("hrana3-protobuf")],
]) {
  console.log(name);
  const client = open();
  client.intMode = "bigint";
  assert.equal(await client.getVersion(), version);
  const [one, other] = [client.openStream(), client.openStream()];
  await one.run("CREATE TABLE things(id INTEGER PRIMARY KEY, x BLOB)");
  await values(one);
  await transaction(one, other);
  await batch(one.batch());
  if (version >= 2) await storedTexts(client instanceof hrana.WsClient ? client : one, one);
  if (version >= 3) await cursors(one);
  await one.run("DROP TABLE things");
  client.close();
}

// Hrana 1 uses different paths.
for (const address of [url, socketUrl]) {
  const old = createOldClient({ url: address });
  assert.equal((await old.execute({ sql: "SELECT ? AS n", args: [7] })).rows[0].n, 7);
  assert.equal((await old.batch(["SELECT 1", "SELECT 'a'"]))[1].rows[0][0], "a");
  await assert.rejects(old.execute("SELEC"), { code: "SQL_PARSE_ERROR" });
  old.close();
}

// More than 64 MiB, with a second step conditional on `is_autocommit`.
const large = await connect({ url }).prepare(counting(7000, "hex(zeroblob(5000))"));
assert.equal((await large.all()).length, 7000);

async function values(stream) {
  for (const value of [null, -(2n ** 63n), 2n ** 63n - 1n, 0n, -0.1, "", "\u2028ä".repeat(50_000), new Uint8Array([0, 255]).buffer]) {
    assert.deepEqual((await stream.queryValue(["SELECT ?", [value]])).value, value);
  }
  assert.equal((await stream.queryValue(["SELECT ?", ["nice \ud83d"]])).value, "nice \ufffd");
  assert.equal((await stream.queryValue("SELECT -1e999")).value, -Infinity);
  assert.equal((await stream.queryValue(["SELECT :b || :a || ?1", { a: "a", b: "b" }])).value, "bab");
  const { lastInsertRowid, affectedRowCount } = await stream.run("INSERT INTO things VALUES(-7, 1)");
  assert.deepEqual([lastInsertRowid, affectedRowCount], [-7n, 1]);
  assert.deepEqual((await stream.query("SELECT x, 1 FROM things")).columnDecltypes, ["BLOB", undefined]);
  await assert.rejects(stream.run("INSERT INTO things VALUES(-7, 1)"), { code: "SQLITE_CONSTRAINT" });
}

async function transaction(one, other) {
  const count = async (stream) => (await stream.queryValue("SELECT count(*) FROM things")).value;
  // More concurrent requests than the per-WebSocket limit.
  await Promise.all(["BEGIN", ...Array(200).fill("INSERT INTO things(x) VALUES(2)")].map((sql) => one.run(sql)));
  assert.deepEqual([await count(one), await count(other)], [201n, 1n]);
  await one.run("COMMIT");
  assert.equal(await count(other), 201n);
}

async function batch(steps) {
  const { ok, error, not, and, or } = hrana.BatchCond;
  const [good, bad] = [steps.step(), steps.step()];
  const results = Promise.all([
    good.query(counting(2500, "i")).then(({ rows }) => rows.at(-1).i),
    bad.query("SELECT * FROM missing").catch(({ code }) => code),
    steps.step().condition(and(steps, [ok(good), ok(bad)])).queryValue("SELECT 1"),
    steps.step().condition(or(steps, [not(ok(good)), error(bad)])).queryValue("SELECT 2").then(({ value }) => value),
  ]);
  await steps.execute();
  assert.deepEqual(await results, [2500n, "SQLITE_UNKNOWN", undefined, 2n]);
}

async function storedTexts(owner, stream) {
  const sql = owner.storeSql("SELECT x FROM things WHERE id = :id");
  const { paramNames, columns, isReadonly } = await stream.describe(sql);
  assert.deepEqual([paramNames, columns, isReadonly], [[":id"], [{ name: "x", decltype: "BLOB" }], true]);
  // The stored SQL is closed while a statement that uses it is still queued.
  const results = Promise.all([stream.sequence("SELECT 1; UPDATE things SET x = 5"), stream.queryValue([sql, { id: -7n }])]);
  sql.close();
  assert.equal((await results)[1].value, 5n);
}

async function cursors(stream) {
  await batch(stream.batch(true));
  const steps = stream.batch(true);
  const results = Promise.all([
    steps.step().run("BEGIN"),
    steps.step().run("DELETE FROM things"),
    steps.step().queryValue("SELECT count(*) FROM things"),
    steps.step().condition(hrana.BatchCond.isAutocommit(steps)).run("SELECT 1"),
  ]);
  await steps.execute();
  const [, deleted, left, skipped] = await results;
  assert.deepEqual([deleted.affectedRowCount, left.value, skipped], [201, 0n, undefined]);
  assert.equal(await stream.getAutocommit(), false);
  await stream.run("ROLLBACK");
  assert.equal(await stream.getAutocommit(), true);
}
