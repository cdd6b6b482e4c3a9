// The flow of TanStack DB's starter application: optimistic writes through a Drizzle backend that returns a transaction
// ID, and a proxy that adds each user's filter. Also merges shapes with TransactionalMultiShapeStream.
// Arguments: a database URL, and docs/guides/live-queries.md, whose backend it runs.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { Readable } from "node:stream";
import { ELECTRIC_PROTOCOL_QUERY_PARAMS } from "@electric-sql/client";
import { TransactionalMultiShapeStream } from "@electric-sql/experimental";
import { createCollection, createLiveQueryCollection } from "@tanstack/db";
import { electricCollectionOptions } from "@tanstack/electric-db-collection";
import { eq, sql } from "drizzle-orm";
import { drizzle } from "drizzle-orm/libsql";
import { integer, sqliteTable, text } from "drizzle-orm/sqlite-core";
import { listen, until } from "./cluster.mjs";

const [url, manual] = process.argv.slice(2);
const db = drizzle({ connection: { url: `${url}/` } });
const todos = sqliteTable("todos", {
  id: integer().primaryKey(),
  title: text(),
  done: integer({ mode: "boolean" }),
  user_ids: text({ mode: "json" }),
});
await db.run(sql`CREATE TABLE todos(id INTEGER PRIMARY KEY, title TEXT, done BOOLEAN, user_ids JSON)`);
await db.run(sql`CREATE TABLE notes(id INTEGER PRIMARY KEY, todo REFERENCES todos)`);

const examples = readFileSync(manual, "utf8").split("```js\n").map((it) => it.split("```")[0]);
const save = new Function("db", "sql", "todos", `${examples.find((code) => code.startsWith("async function save"))}; return save;`)(db, sql, todos);
const txid = sql`d3b_txid()`;

const proxy = await listen(async (request, response) => {
  const asked = new URL(request.url, "http://proxy");
  const origin = new URL(`${url}/v1/shape`);
  for (const [name, value] of asked.searchParams) {
    if (ELECTRIC_PROTOCOL_QUERY_PARAMS.includes(name)) origin.searchParams.set(name, value);
  }
  origin.searchParams.set("table", "todos");
  origin.searchParams.set("replica", "full");
  origin.searchParams.set("where", `'${asked.pathname.slice(1)}' = ANY(user_ids)`);
  const upstream = await fetch(origin);
  Readable.fromWeb(upstream.body).pipe(response.writeHead(upstream.status, Object.fromEntries(upstream.headers)));
});

async function signIn(user, syncMode) {
  const collection = createCollection(electricCollectionOptions({
    shapeOptions: { url: `http://127.0.0.1:${proxy.port}/${user}` },
    syncMode,
    getKey: ({ id }) => id,
    onInsert: ({ transaction }) => save(transaction.mutations[0].modified),
    // A single statement, and a batch whose ID is read before its write.
    onUpdate: async ({ transaction: { mutations: [{ key, changes }] } }) =>
      (await db.update(todos).set(changes).where(eq(todos.id, key)).returning({ txid }))[0],
    onDelete: async ({ transaction: { mutations: [{ key }] } }) =>
      (await db.batch([db.select({ txid }).from(todos), db.delete(todos).where(eq(todos.id, key))]))[0][0],
  }));
  const query = createLiveQueryCollection({ query: (q) => q.from({ todo: collection }), startSync: true });
  query.subscribeChanges(() => {});
  await query.preload();
  return Object.assign(collection, { titles: () => query.toArray.map(({ title }) => title).sort().join() });
}

await db.insert(todos).values({ id: 1, title: "private", done: false, user_ids: ["bob"] });
const bob = await signIn("bob", "eager");
for (const [id, syncMode] of [[2, "eager"], [3, "on-demand"], [4, "progressive"]]) {
  const ann = await signIn("ann", syncMode);
  // Each promise is rejected unless the transaction ID arrives in the shape.
  const inserted = ann.insert({ id, title: "shared", done: false, user_ids: ["ann", "bob"] });
  assert.equal(ann.titles(), "shared", "the row appears before it is saved");
  await inserted.isPersisted.promise;
  await ann.update(id, (todo) => void (todo.done = true)).isPersisted.promise;
  assert.equal(ann.get(id).done, true);
  await until("Bob sees the update", () => bob.get(id)?.done);
  await ann.delete(id).isPersisted.promise;
  assert.equal(ann.titles(), "");
}
await until("Bob sees the deletions", () => bob.titles() === "private");
// An ID that was never committed must not count as synced.
const abandoned = await db.$client.transaction("write");
const { rows } = await abandoned.execute("SELECT d3b_txid()");
await abandoned.rollback();
await assert.rejects(bob.utils.awaitTxId(rows[0][0], 100), /Timeout/);

await fetch(`${url}2/file`, { method: "PUT" });
await drizzle({ connection: { url: `${url}2/` } }).run(sql`CREATE TABLE idle(id INTEGER PRIMARY KEY)`);
const shape = (base, table) => ({ url: `${base}/shape`, params: { table } });
const merged = new TransactionalMultiShapeStream({
  start: false,
  shapes: { notes: shape(url, "notes"), todos: shape(url, "todos"), idle: shape(`${url}2`, "idle") },
});
const order = [];
merged.subscribe((messages) => order.push(...messages.filter(({ headers }) => headers.lsn).map((it) => `${it.shape} ${it.value.id}`)));
await until("the merged shapes are up to date", () => merged.isUpToDate);
await db.transaction(async (tx) => {
  await tx.run(sql`INSERT INTO todos(id) VALUES(11), (12)`);
  await tx.run(sql`INSERT INTO notes VALUES(1, 12)`);
  await tx.run(sql`INSERT INTO todos(id) VALUES(13)`);
});
await until("the transaction is published", () => order.length > 0);
assert.deepEqual(order, ["todos 11", "todos 12", "notes 1", "todos 13"]);
process.exit();
