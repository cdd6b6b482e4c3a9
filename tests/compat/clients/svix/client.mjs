// The svix and standardwebhooks libraries verify signed requests with their default settings:
// node client.mjs URL
import assert from "node:assert/strict";
import { randomBytes, randomUUID } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import { buffer } from "node:stream/consumers";
import { Webhook as Standard } from "standardwebhooks";
import { Webhook as Svix } from "svix";

const ROWS = 1500;
const TEXT = 'a\n"é",\0';
const secret = `whsec_${randomBytes(32).toString("base64")}`;

// Retries while the test runner's kill of the leader takes effect.
async function post(path, json) {
  const headers = { "Content-Type": "application/json", "Idempotency-Key": randomUUID() };
  for (let attempt = 1; ; attempt++) {
    const response = await fetch(`${process.argv[2]}/${path}`, { method: "POST", headers, body: JSON.stringify(json) });
    if (response.ok) return;
    assert.ok(response.status >= 500 && attempt < 10, await response.text());
  }
}

// The rows that each sink has delivered, by key, because delivery is at least once.
const rows = { "/changes": new Map(), "/debezium": new Map() };
let longest = 0;
const server = createServer(async (request, response) => {
  const body = await buffer(request);
  // Since svix 2, `verify` returns nothing.
  new Svix(secret).verify(body, request.headers);
  const payload = JSON.parse(body);
  assert.deepEqual(new Standard(secret).verify(body, request.headers), payload);
  assert.throws(() => new Svix(secret).verify(`${body} `, request.headers), /No matching signature/);
  assert.equal(request.headers["content-type"], "application/json");
  assert.ok(body.length <= 64 << 10);
  const changed = request.url === "/changes" ? payload.map((event) => event.new) : [payload.after];
  for (const row of changed.filter(Boolean)) rows[request.url].set(row.n, row.text);
  longest = Math.max(longest, changed.length);
  response.end();
  if (rows["/changes"].size === ROWS && rows["/debezium"].size === 2) server.emit("complete");
});
await once(server.listen(0, "127.0.0.1"), "listening");
const complete = once(server, "complete", { signal: AbortSignal.timeout(60_000) });

for (const [format, count] of Object.entries({ changes: ROWS, debezium: 2 })) {
  await post("query", { sql: `CREATE TABLE ${format}(n INTEGER PRIMARY KEY, text)` });
  await post("sinks", { url: `http://127.0.0.1:${server.address().port}/${format}`, format, table: format, secret });
  const sql = `WITH s(n) AS (VALUES(1) UNION ALL SELECT n + 1 FROM s LIMIT ?) INSERT INTO ${format} SELECT n, ? FROM s`;
  await post("query", { sql, args: [count, TEXT] });
}
await complete;
assert.ok(longest > 1 && longest < ROWS, "the rows must arrive in several requests with several rows each");
for (const found of Object.values(rows)) assert.deepEqual(new Set(found.values()), new Set([TEXT]));
server.close();
server.closeAllConnections();
