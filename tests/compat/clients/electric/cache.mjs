// nginx collapses the long polls of Electric's clients, although they arrive between writes to another table.
// Arguments: a database URL, and docs/guides/live-queries.md, whose nginx settings it uses.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";
import { request } from "node:http";
import { Shape, ShapeStream } from "@electric-sql/client";
import { listen, until } from "./cluster.mjs";

const [url, manual] = process.argv.slice(2);
const { origin, pathname } = new URL(url);
async function sql(sql) {
  const response = await fetch(`${url}/query`, { method: "POST", body: JSON.stringify({ sql }) });
  assert.equal(response.status, 200, await response.text());
}
await sql("CREATE TABLE quiet(id INTEGER PRIMARY KEY)");
await sql("CREATE TABLE busy(n)");

// Records the long polls that nginx forwards. It drops the forwarding header, which a cluster without accounts rejects.
const forwarded = [];
const counter = await listen((from, to) => {
  const { "x-forwarded-for": _, ...headers } = from.headers;
  const query = new URL(from.url, origin).searchParams;
  if (query.has("live") && !query.has("live_sse")) forwarded.push(query.get("offset"));
  request(origin + from.url, { headers }, (response) => response.pipe(to.writeHead(response.statusCode, response.headers))).end();
});
const { port } = (await listen()).close();
const settings = readFileSync(manual, "utf8").split("```nginx\n")[1].split("```")[0]
  .replace("/var/cache/nginx/shapes", "shapes").replace("listen 80;", `listen 127.0.0.1:${port};`).replace("8055", counter.port);
const temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map((name) => `${name}_temp_path temp;`).join(" ");
writeFileSync("nginx.conf", `daemon off; master_process off; pid nginx.pid; error_log stderr; events {}
  http { access_log off; ${temporary} ${settings} }`);
// Without a master process, nginx keeps its user but still hands new directories to this one.
const user = process.getuid() === 0 ? ["-g", "user root;"] : [];
const nginx = spawn("nginx", ["-p", process.cwd(), "-c", "nginx.conf", ...user], { stdio: "inherit" });
process.on("exit", () => nginx.kill());
await until("nginx is listening", () => fetch(`http://127.0.0.1:${port}`).catch(() => false));

let polls = 0;
const subscribe = (user, liveSse) => new Shape(new ShapeStream({
  url: `http://127.0.0.1:${port}${pathname}/shape`,
  params: { table: "quiet" },
  headers: { cookie: `user=${user}` },
  liveSse,
  fetchClient: (url, init) => {
    polls += `${url}`.includes("live=true");
    return fetch(url, init);
  },
}));
const shapes = [];
for (let user = 1; user <= 20; user++) {
  shapes.push(subscribe(user, false));
  await shapes.at(-1).rows;
  await sql("INSERT INTO busy VALUES(1)");
}
await until("all clients are polling", () => polls >= 20);
// Event streams bypass the cache.
shapes.push(subscribe(21, true), subscribe(22, true));
await Promise.all(shapes.map((shape) => shape.rows));
for (const id of [1, 2]) {
  await sql(`INSERT INTO quiet VALUES(${id})`);
  await until("all clients have the row", () => shapes.every((shape) => shape.currentRows.length === id));
}
// One poll per write, and the one that is waiting. A slow run adds one for each timeout.
assert.ok(forwarded.length >= 2 && forwarded.length <= 5, `forwarded polls: ${forwarded}`);
process.exit();
