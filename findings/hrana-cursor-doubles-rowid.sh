#!/bin/sh
# @libsql/hrana-client 0.10.0. Requires Node.js and npm.
#
# In Hrana 3's protobuf encoding, `last_insert_rowid` is a sint64, both in a statement result and in a cursor's
# end-of-step entry. libsql-server encodes both correctly, but the client decodes the second as a uint64. An INSERT in a
# cursor batch therefore reports twice its rowid.
#
# Observed, for the rowid 21:
#   statement: 21
#   cursor: 42
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
npm install --silent --no-audit --no-fund --prefix . @libsql/hrana-client@0.10.0
node --input-type=module <<'END'
import assert from "node:assert/strict";
import { openHttp } from "@libsql/hrana-client";

const sized = (bytes) => [bytes.length, ...bytes];
const message = (tag, bytes) => [(tag << 3) | 2, ...sized(bytes)];
const sint64 = (tag, number) => [tag << 3, number << 1];
const baton = message(1, [97]);
const answers = {
  "v3-protobuf": [],
  pipeline: [...baton, ...message(3, message(1, message(2, message(1, sint64(4, 21)))))],
  cursor: [baton, message(1, []), message(2, sint64(2, 21))].flatMap(sized),
};
const server = async ({ url }) => new Response(new Uint8Array(answers[url.split("/").at(-1)]));
const client = openHttp("http://localhost", undefined, server, undefined, 3);
await client.getVersion();
const stream = client.openStream();
const statement = (await stream.run("INSERT INTO t(rowid) VALUES(21)")).lastInsertRowid;
const batch = stream.batch(true);
const [{ lastInsertRowid: cursor }] = await Promise.all([batch.step().run("INSERT INTO t(rowid) VALUES(21)"), batch.execute()]);
console.log(`statement: ${statement}\ncursor: ${cursor}`);
assert.deepEqual([statement, cursor], [21n, 42n]);
END
