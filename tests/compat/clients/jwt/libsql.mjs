// Runs a transaction with a tenant token. Usage: libsql.mjs URL TOKEN
import assert from "node:assert/strict";
import { createClient } from "@libsql/client";

const [url, authToken] = process.argv.slice(2);
const client = createClient({ url, authToken });
const transaction = await client.transaction("write");
await transaction.execute({ sql: "INSERT INTO t VALUES(?)", args: [url] });
await transaction.commit();
const { rows } = await client.execute({ sql: "SELECT x FROM t WHERE x = ?", args: [url] });
assert.equal(rows.length, 1);
client.close();
