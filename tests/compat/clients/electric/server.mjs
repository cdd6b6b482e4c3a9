// One replica with a database, for tests that need no failover.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { mkdtempSync } from "node:fs";
import { listen, until } from "./cluster.mjs";

export async function startServer(d3bd) {
  const free = await Promise.all([listen(), listen()]);
  free.forEach((server) => server.close());
  const [address, peer] = free.map(({ port }) => `127.0.0.1:${port}`);
  const flags = `--id 1 --data-dir ${mkdtempSync("data-")} --listen ${address} --peer-listen ${peer} --replicas 1=${peer}`;
  const replica = spawn(d3bd, flags.split(" "), { stdio: "ignore" });
  process.on("exit", () => replica.kill("SIGKILL"));
  const db = `http://${address}/v1/db/shop`;
  await until("the database exists", async () => (await fetch(`${db}/file`, { method: "PUT" }).catch(() => ({}))).ok);
  async function sql(sql, ...args) {
    const response = await fetch(`${db}/query?format=objects`, { method: "POST", body: JSON.stringify({ sql, args }) });
    assert.equal(response.status, 200, await response.clone().text());
    return response.json();
  }
  return { url: `${db}/shape`, sql };
}
