#!/bin/sh
# @tanstack/electric-db-collection 0.4.10 with @tanstack/db 0.9.2 and @electric-sql/client 1.5.28. Requires Node.js.
#
# With syncMode "on-demand", a live query silently misses a row that an update moves into its result. The collection
# drops updates to rows that it has not loaded, even if they include every column, unless its options set replica:
# "full". The fake server below sends the same messages in both cases: an empty subset, then an update with the full
# row.
#
# Observed:
#   default: 0 rows
#   full: 1 rows
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
npm install --silent --no-audit --no-fund @tanstack/electric-db-collection@0.4.10 @tanstack/db@0.9.2 @electric-sql/client@1.5.28
cat >main.mjs <<'JS'
import { once } from "node:events";
import { createServer } from "node:http";
import { createCollection, createLiveQueryCollection, eq } from "@tanstack/db";
import { electricCollectionOptions } from "@tanstack/electric-db-collection";

const upToDate = { headers: { control: "up-to-date" } };
const update = { key: "1", value: { id: "1", state: "open" }, headers: { operation: "update", txids: [7] } };
for (const replica of ["default", "full"]) {
  let release;
  const released = new Promise((resolve) => (release = resolve));
  const server = createServer(async ({ url }, answer) => {
    const asked = new URL(url, "http://server").searchParams;
    const headers = { "electric-handle": "h", "electric-schema": "{}", "electric-cursor": "1", "electric-up-to-date": "" };
    const send = (offset, body) => answer.writeHead(200, { ...headers, "electric-offset": offset }).end(JSON.stringify(body));
    const metadata = { xmin: "5", xmax: "5", xip_list: [], database_lsn: "5", snapshot_mark: 1 };
    if (asked.has("subset__where")) send("5_0", { data: [], metadata });
    else if (!asked.has("live")) send("5_0", [upToDate]);
    else if (asked.get("offset") === "5_0") await released.then(() => send("7_0", [update, upToDate]));
  }).listen(0, "127.0.0.1");
  await once(server, "listening");
  const shapeOptions = { url: `http://127.0.0.1:${server.address().port}/`, params: { table: "tasks", replica } };
  const task = createCollection(electricCollectionOptions({ shapeOptions, syncMode: "on-demand", getKey: ({ id }) => id }));
  const open = createLiveQueryCollection((q) => q.from({ task }).where(({ task }) => eq(task.state, "open")));
  await open.preload();
  release();
  await task.utils.awaitTxId(7);
  await new Promise((resolve) => setTimeout(resolve, 500));
  console.log(`${replica}: ${open.size} rows`);
}
process.exit();
JS
seen=$(node main.mjs)
echo "$seen"
[ "$seen" = "default: 0 rows
full: 1 rows" ]
