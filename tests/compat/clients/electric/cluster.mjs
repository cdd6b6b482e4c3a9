// Three replicas behind a round-robin load balancer.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { createServer, request } from "node:http";
import { setTimeout as pause } from "node:timers/promises";

export async function listen(handler) {
  const server = createServer(handler).listen(0, "127.0.0.1");
  await once(server, "listening");
  return Object.assign(server, { port: server.address().port });
}

export async function until(what, holds) {
  for (const deadline = Date.now() + 60_000; Date.now() < deadline; await pause(20)) {
    if (await holds()) return;
  }
  throw new Error(`timed out: ${what}`);
}

export async function startCluster(d3bd, origin) {
  const free = await Promise.all([1, 2, 3, 4, 5, 6].map(() => listen()));
  free.forEach((server) => server.close());
  const [ports, peers] = [free.slice(0, 3), free.slice(3)].map((servers) => servers.map(({ port }) => port));
  const all = peers.map((port, at) => `${at + 1}=127.0.0.1:${port}`).join();
  const replicas = ports.map((port, at) => {
    const flags = `--id ${at + 1} --data-dir ${at + 1} --listen 127.0.0.1:${port} --peer-listen 127.0.0.1:${peers[at]}`;
    return spawn(d3bd, [...flags.split(" "), "--replicas", all, "--origins", origin], { stdio: "ignore" });
  });
  process.on("exit", () => replicas.forEach((replica) => replica.kill("SIGKILL")));

  let turn = 0;
  const balancer = await listen((from, to) => {
    const alive = ports.filter((_, at) => !replicas[at].killed);
    const port = alive[turn++ % alive.length];
    const headers = { ...from.headers, host: `127.0.0.1:${port}` };
    const passed = request({ host: "127.0.0.1", port, path: from.url, method: from.method, headers }, (answer) => {
      answer.on("error", () => to.destroy()).pipe(to.writeHead(answer.statusCode, answer.headers));
    });
    from.pipe(passed.on("error", () => to.destroy()));
    to.on("close", () => passed.destroy());
  });
  const url = `http://127.0.0.1:${balancer.port}`;
  for (const port of ports) {
    await until("a replica is ready", async () => (await fetch(`http://127.0.0.1:${port}/readyz`).catch(() => ({}))).ok);
  }
  const killLeader = async () => replicas[(await (await fetch(`${url}/v1/cluster`)).json()).leader - 1].kill("SIGKILL");
  return { url, killLeader };
}
