// Electric's clients and TanStack DB sync shapes, in Node.js and Chromium, through a leader failure and schema changes.
// Arguments: the path to d3bd, and docs/guides/live-queries.md, whose examples it runs.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { isDeepStrictEqual } from "node:util";
import * as newest from "@electric-sql/client";
import { createCollection, createLiveQueryCollection, and, eq, inArray } from "@tanstack/db";
import { electricCollectionOptions } from "@tanstack/electric-db-collection";
import * as oldest from "electric-1.5.0";
import { buildSync } from "esbuild";
import * as jose from "jose";
import { Browser } from "./browser.mjs";
import { listen, startCluster, until } from "./cluster.mjs";

const [d3bd, manual] = process.argv.slice(2);
const example = (language) => readFileSync(manual, "utf8").split("```" + language + "\n").slice(1).map((it) => it.split("```")[0]);
const files = {};
const site = await listen(({ url }, answer) => {
  answer.writeHead(200, { "content-type": url.endsWith(".js") ? "text/javascript" : "text/html" }).end(files[url]);
});
const origin = `http://127.0.0.1:${site.port}`;
const cluster = await startCluster(d3bd, origin);
const db = `${cluster.url}/v1/db/shop`;

async function sql(sql, ...args) {
  const request = { method: "POST", body: JSON.stringify({ sql, args }), headers: { "idempotency-key": crypto.randomUUID() } };
  let answer;
  await until(sql, async () => (answer = await fetch(`${db}/query?format=objects`, request).catch(() => null))?.status < 500);
  assert.equal(answer.status, 200, await answer.clone().text());
  return answer.json();
}

await fetch(`${db}/file`, { method: "PUT" });
await sql("CREATE TABLE todos(id INTEGER PRIMARY KEY, title TEXT, done BOOLEAN DEFAULT 0, padding)");
await sql(`WITH RECURSIVE ids(id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM ids LIMIT 30)
           INSERT INTO todos SELECT id, 'task ' || id, id % 2, printf('%.100000c', 'x') FROM ids`);

// Each copy is a query and a function that returns the synced rows, which must match the query's.
const copies = new Map();
const backoffOptions = { initialDelay: 20, maxDelay: 200, multiplier: 2 };
const options = (params, more) => ({ url: `${db}/shape`, params: { table: "todos", ...params }, backoffOptions, ...more });
for (const [version, { Shape, ShapeStream }] of Object.entries({ newest, oldest })) {
  for (const [name, filter, asked] of [
    ["long polls", "1", options()],
    ["events", "1", options({ columns: ["title"] }, { liveSse: true })],
    ["a filter", "NOT done", options({ where: "done = $1", params: ["false"], replica: "full" })],
  ]) {
    // Version 1.5.0 supports server-sent events only in browsers.
    if (asked.liveSse && version === "oldest") continue;
    const shape = new Shape(new ShapeStream(asked));
    copies.set(`${name}, ${version} client`, [filter, () => shape.currentRows]);
  }
}
const collections = {};
for (const syncMode of ["eager", "on-demand", "progressive"]) {
  const onInsert = async ({ transaction }) => {
    const { id, title } = transaction.mutations[0].modified;
    return { txid: (await sql("INSERT INTO todos(id, title) VALUES(?, ?)", id, title)).slot };
  };
  const shapeOptions = options({ columns: ["title", "done"], replica: syncMode === "on-demand" ? "full" : "default" });
  const todo = createCollection(electricCollectionOptions({ shapeOptions, syncMode, getKey: ({ id }) => id, onInsert }));
  const isWanted = ({ todo }) => and(eq(todo.done, false), inArray(todo.id, [1, 2, 3, 4, 5, 6, 1000]));
  const query = createLiveQueryCollection({ query: (q) => q.from({ todo }).where(isWanted), startSync: true });
  query.subscribeChanges(() => {});
  copies.set(`TanStack DB, ${syncMode}`, ["NOT done AND id IN (1, 2, 3, 4, 5, 6, 1000)", () => query.toArray]);
  collections[syncMode] = todo;
}

const bundle = (contents) => buildSync({ stdin: { contents, resolveDir: "." }, bundle: true, format: "esm", write: false }).outputFiles[0].text;
files["/client.js"] = bundle(`export * from "@electric-sql/client"`);
files["/react.js"] = bundle(`
  import { useShape } from "@electric-sql/react";
  import { createElement } from "react";
  import { createRoot } from "react-dom/client";
  const options = ${JSON.stringify(options({ columns: ["title"] }, { liveSse: true }))};
  const Rows = () => JSON.stringify(useShape(options).data);
  createRoot(document.getElementById("react")).render(createElement(Rows));`);
files["/"] =
  example("html")[0].replace("http://127.0.0.1:8055", cluster.url).replace(/https:[^"]*electric-sql[^"]*/, "/client.js") +
  `<p id="react" hidden>[]</p><script type="module" src="/react.js"></script>`;
const browser = await Browser.open(origin);
const cells = `[...document.querySelectorAll("tbody tr")].map(({ cells }) => ({ id: +cells[0].textContent, title: cells[1].textContent }))`;
copies.set("the page of the manual", ["NOT done", () => browser.value(cells)]);
copies.set("useShape", ["1", () => browser.value(`JSON.parse(document.getElementById("react")?.textContent || "[]")`)]);

async function compare(when) {
  for (const [name, [filter, rows]] of copies) {
    const table = (await sql(`SELECT id, title FROM todos WHERE ${filter} ORDER BY id`)).rows;
    const copy = async () => (await rows()).map(({ id, title }) => ({ id, title })).sort((one, other) => one.id - other.id);
    await until(name, async () => isDeepStrictEqual(await copy(), table)).catch(() => {});
    assert.deepEqual(await copy(), table, `${name}, ${when}`);
  }
}

async function write(rounds) {
  for (const round of rounds) {
    await sql("UPDATE todos SET done = NOT done, title = title || '!' WHERE id % 5 = ?", round % 5);
    await sql("REPLACE INTO todos(id, title) VALUES(?, ?)", 25 + round, `round ${round}`);
    await sql("UPDATE todos SET id = id + 100 WHERE id = ?", 7 + round);
    await sql("DELETE FROM todos WHERE id = ?", 105 + round);
  }
}

try {
  await write([0, 1, 2]);
  await compare("after the first writes");
  // Waits until the write, identified by its slot, has synced back.
  await collections.eager.insert({ id: 1000, title: "optimistic", done: false }).isPersisted.promise;
  await Promise.all([write([3, 4, 5, 6, 7, 8]), write([9]).then(cluster.killLeader)]);
  await compare("after the death of the leader");
  await sql("ALTER TABLE todos DROP padding");
  await write([10, 11]);
  await compare("after a change of the schema");
  assert.deepEqual(browser.complaints, []);
} finally {
  await browser.close();
}

const post = async (path, body, headers) => (await fetch(cluster.url + path, { method: "POST", body: JSON.stringify(body), headers })).json();
await post("/v1/accounts", { account: "web", password: "a long password", role: "admin" });
const key = await post("/v1/tokens", { signing_key: true }, { authorization: `Basic ${btoa("web:a long password")}` });
const signing = example("js").find((code) => code.includes("SignJWT")).replace(/^import .*/, "").replace("owner =", "id =");
const sign = new (async () => {}).constructor("SignJWT", "id", "key", "user", `${signing}; return token;`);
const token = await sign(jose.SignJWT, key.id, key.token, { id: 1000 });
const own = await new newest.Shape(new newest.ShapeStream(options({ token }))).rows;
assert.deepEqual(own, [{ id: 1000, title: "optimistic!!", done: false }]);
process.exit();
