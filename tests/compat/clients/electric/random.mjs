// Runs generated live queries on an eager and an on-demand TanStack DB collection while rows and memberships change.
// Both must end up with the same results, and the eager collection with the rows that SQLite selects.
// Arguments: the path to d3bd, and optionally comma-separated seeds. D3B_EFFORT=10 runs more seeds.

import assert from "node:assert/strict";
import { setMaxListeners } from "node:events";
import { isDeepStrictEqual } from "node:util";
import * as db from "@tanstack/db";
import { electricCollectionOptions } from "@tanstack/electric-db-collection";
import { until } from "./cluster.mjs";
import { startServer } from "./server.mjs";

const [d3bd, only] = process.argv.slice(2);
const { url, sql } = await startServer(d3bd);
const ROWS = 30;
const QUERIES = 6;
// Each concurrent subset request listens to the collection's abort signal.
setMaxListeners(100);

let state;
function below(bound) {
  state = (Math.imul(state, 1664525) + 1013904223) >>> 0;
  return Math.floor((state / 2 ** 32) * bound);
}
const pick = (list) => list[below(list.length)];

const values = {
  n: [-1, 0, 1, 2, 10, 2 ** 40],
  score: [-0.5, 0, 0.1, 1 / 3, 2, 1e21],
  name: ["", "7", "007", "true", "ann", "Ann", "Émile", "émile", "a b", "it's", 'a,"b}', "NULL", "50%"],
  done: [false, true],
  at: ["2025-12-31T23:59:59.999Z", "2026-01-02T10:00:00.000Z", "2026-01-02T10:00:00.001Z"].map((text) => new Date(text)),
};
const names = Object.keys(values);
function stored(column) {
  const value = below(6) ? pick(values[column]) : null;
  if (value instanceof Date) return pick([value.toISOString(), value.getTime()]);
  return typeof value === "boolean" ? Number(value) : value;
}

// An expression is [function, ...arguments], { column } or { value }.
function predicate(depth) {
  if (depth > 0 && below(2)) {
    return below(4) ? [pick(["and", "or"]), predicate(depth - 1), predicate(depth - 1)] : ["not", predicate(depth - 1)];
  }
  const column = pick(names);
  const value = () => ({ value: pick(values[column]) });
  const name = { column: "name" };
  // TanStack DB compiles some ordering comparisons of booleans to constants, which ignore NULL.
  const comparison = column === "done" ? "eq" : pick(["eq", "gt", "gte", "lt", "lte"]);
  return pick([
    () => [comparison, { column }, value()],
    () => [comparison, value(), { column }],
    () => [comparison, ["coalesce", { column }, value()], value()],
    () => ["inArray", { column }, { value: Array.from({ length: 1 + below(3) }, () => value().value) }],
    () => ["isNull", { column }],
    () => [pick(["like", "ilike"]), name, { value: pick(["a%", "%É%", "_", "%7", "_nn", "%"]) }],
    () => ["eq", [pick(["lower", "upper"]), name], { value: pick(["ann", "ANN", "émile", "ÉMILE", "7"]) }],
    () => ["eq", ["concat", name, { value: "7" }], { value: pick(["7", "77", "ann7"]) }],
  ])();
}
const build = (node, row) =>
  Array.isArray(node) ? db[node[0]](...node.slice(1).map((it) => build(it, row))) : node.column ? row[node.column] : node.value;

function generateQuery() {
  // The default locale order of strings is not the column's collation.
  const options = { direction: pick(["asc", "desc"]), nulls: pick(["first", "last"]), stringSort: "lexical" };
  return { where: predicate(2), order: below(3) ? null : { column: pick(names), options, limit: 1 + below(5) } };
}

function liveQuery(collection, { where, order }) {
  const query = (q) => {
    const filtered = q.from({ row: collection }).where(({ row }) => build(where, row));
    if (!order) return filtered;
    return filtered.orderBy(({ row }) => row[order.column], order.options).orderBy(({ row }) => row.id).limit(order.limit);
  };
  const live = db.createLiveQueryCollection({ query, startSync: true });
  live.subscribeChanges(() => {});
  return live;
}

function write(table) {
  const [id, column] = [below(ROWS), pick(names)];
  return pick([
    () => sql(`REPLACE INTO ${table} VALUES(?, ?, ?, ?, ?, ?, ?)`, id, below(4), ...names.map(stored)),
    () => sql(`UPDATE ${table} SET ${column} = ? WHERE id = ?`, stored(column), id),
    () => sql(`UPDATE ${table} SET ${column} = ? WHERE id % 5 = ?`, stored(column), id % 5),
    () => sql(`UPDATE ${table} SET project = ? WHERE id = ?`, below(4), id),
    () => sql(`UPDATE OR REPLACE ${table} SET id = ? WHERE id = ?`, below(ROWS), id),
    () => sql(`DELETE FROM ${table} WHERE id = ?`, id),
    () => sql(`UPDATE members SET project = ? WHERE rowid = ?`, below(4), 1 + below(4)),
  ])();
}

async function run(seed) {
  state = Math.imul(seed, 2654435761);
  const table = `t${seed}`;
  await sql(`CREATE TABLE ${table}(id INTEGER PRIMARY KEY, project INTEGER, n INTEGER, score REAL, name TEXT, done BOOLEAN, at TIMESTAMP)`);
  const rows = Array.from({ length: ROWS }, (_, id) => [id, below(4), ...names.map(stored)]);
  await sql(`INSERT INTO ${table} VALUES ${rows.map((row) => `(${row.map(() => "?")})`)}`, ...rows.flat());

  const where = seed % 2 ? "true" : "project IN (SELECT project FROM members WHERE user = 'ann')";
  const [eager, onDemand] = ["eager", "on-demand"].map((syncMode) => {
    const params = { table, where, replica: syncMode === "eager" ? "default" : "full" };
    const shapeOptions = { url, params, parser: { timestamp: (value) => new Date(value) } };
    const indexes = { autoIndex: "eager", defaultIndexType: db.BTreeIndex };
    return db.createCollection({ ...electricCollectionOptions({ shapeOptions, syncMode, getKey: ({ id }) => id }), ...indexes });
  });
  const plain = (rows) => rows.map((row) => [row.id, ...names.map((name) => row[name])]);
  const sorted = (rows) => plain(rows).sort(([one], [other]) => one - other);
  async function expectEqual(what, actual, expected) {
    await until(what, () => isDeepStrictEqual(actual(), expected())).catch(() => {});
    const context = `seed ${seed}: ${what}`;
    assert.deepEqual({ [context]: actual() }, { [context]: expected() });
  }

  const queries = [];
  let compared = 0;
  for (let round = 0; round < 2; round++) {
    for (let count = 0; count < QUERIES; count++) {
      const query = generateQuery();
      queries.push({ query, expected: liveQuery(eager, query), actual: liveQuery(onDemand, query) });
      await write(table);
    }
    for (let count = 0; count < 6; count++) await write(table);

    const parse = (row) => ({ ...row, done: row.done === null ? null : !!row.done, at: row.at && new Date(row.at) });
    const selected = sorted((await sql(`SELECT * FROM ${table} WHERE ${where}`)).rows.map(parse));
    await expectEqual("the eager collection", () => sorted(eager.toArray), () => selected);
    for (const { query, expected, actual } of queries) {
      const result = query.order ? plain : sorted;
      await expectEqual(JSON.stringify(query), () => result(actual.toArray), () => result(expected.toArray));
      compared += expected.size;
    }
  }
  await Promise.all(queries.flatMap(({ expected, actual }) => [expected.cleanup(), actual.cleanup()]));
  await Promise.all([eager.cleanup(), onDemand.cleanup()]);
  return compared;
}

await sql("CREATE TABLE members(project INTEGER, user TEXT)");
const seeds = only?.split(",").map(Number) ?? Array.from({ length: Number(process.env.D3B_EFFORT) >= 10 ? 100 : 2 }, (_, at) => at + 1);
let compared = 0;
for (const seed of seeds) {
  await sql("REPLACE INTO members(rowid, project, user) VALUES(1, 0, 'ann'), (2, 1, 'ann'), (3, 2, 'ann'), (4, 3, 'bo')");
  compared += await run(seed);
}
assert.ok(compared > 0);
process.exit();
