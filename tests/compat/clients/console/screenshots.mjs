// Takes the documentation's screenshots on a cluster of three replicas:
//
//   node tests/compat/clients/console/screenshots.mjs target/release chinook.sqlite docs/guides
//
// The arguments are the directory with d3bd, d3bctl and d3b-bench, the Chinook sample database
// (https://github.com/lerocha/chinook-database), and the directory for the images.

import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import { Browser } from "./browser.mjs";

const [programs, chinook, images] = process.argv.slice(2);
const IDS = [1, 2, 3];
const TENANTS = ["ann", "bob", "cleo", "dev", "emil", "fay"].map((name) => `tenant-${name}`);
// The duration of each phase of the failover picture.
const PHASE_MS = 60_000;

const directory = mkdtempSync(join(tmpdir(), "d3b-screenshots-"));
mkdirSync(`${directory}/backup`);
const url = (id) => `http://127.0.0.1:${18054 + id}`;
const env = { ...process.env, HOME: directory, D3B_ENDPOINTS: IDS.map(url).join() };
const run = (program, ...args) => promisify(execFile)(join(programs, program), args, { env });
const d3bctl = (...args) => run("d3bctl", ...args);
const replicas = new Map();
let browser;
try {
  IDS.forEach(start);
  await d3bctl("wait", "--for", "healthy");
  if ([...replicas.values()].some(({ exitCode }) => exitCode !== null)) throw new Error("another cluster has the ports");
  browser = await Browser.open(url(1));
  await failover();
  await d3bctl("upload", "chinook", chinook);
  await tables();
  await tenants();
} finally {
  await browser?.close();
  for (const id of replicas.keys()) await kill(id);
  rmSync(directory, { recursive: true, force: true });
}

// Kills the leader under a constant load, and restarts it. d3b-bench fails if a write is lost.
async function failover() {
  await d3bctl("cluster", "transfer", "2");
  const duration = `${(3 * PHASE_MS) / 1000 + 10}s`;
  const load = run("d3b-bench", "--work", "keyed-insert=1,read=2", "--rate", "3000", "--clients", "64", "--duration", duration);
  // A failure is reported below.
  load.catch(() => {});
  await sleep(1.5 * PHASE_MS);
  await kill(2);
  await sleep(PHASE_MS / 2);
  start(2);
  await sleep(PHASE_MS);
  await open("cluster", "Writes/s");
  await shoot("console-failover", 564);
  console.log((await load).stdout);
}

async function tables() {
  await open("db/chinook/tables/Track?gt.Milliseconds=300000&sort=Name", "Rows 1 to 100");
  await browser.value(`document.querySelector(".sheet tbody tr:nth-child(4) input").click()`);
  await browser.click("Delete 1 row");
  await browser.value(`document.querySelector(".sheet tbody tr:nth-child(2) td:nth-child(3)").focus()`);
  await browser.press("Enter");
  await browser.until(`document.activeElement.tagName === "TEXTAREA"`);
  await browser.type("A new name");
  await browser.press("Enter");
  await browser.see("2 unsaved changes");
  await shoot("console", 680);
  await browser.click("Discard");

  await open("db/chinook/tables/Track", "Rows 1 to 100");
  await browser.click("Edit table");
  await browser.set("Not null: column 8", true);
  await browser.click("Add column");
  for (const [field, text] of Object.entries({ Name: "Rating", Type: "INTEGER", Default: "0" })) {
    await browser.set(`${field} of column 10`, text);
  }
  await shoot("console-table", 800);
  await browser.click("Cancel");

  await open("db/chinook/schema", "11 foreign keys");
  await shoot("console-schema", 860);
}

async function tenants() {
  for (const tenant of TENANTS) await d3bctl("branch", "chinook", tenant);
  await open("db/chinook/branches", TENANTS.at(-1));
  await shoot("console-branches", 480);

  await d3bctl("query", "tenant-ann", "INSERT INTO Artist(Name) SELECT Name FROM Track");
  await d3bctl("query", "tenant-bob", "DELETE FROM PlaylistTrack");
  await d3bctl("quota", "--default", "--size", "2MiB");
  await d3bctl("quota", "tenant-dev", "--size", "512KiB");
  await open("usage", "of 512 KiB");
  await shoot("console-usage", 440);

  // Nothing listens on the discard port.
  await d3bctl("sink", "add", "chinook", "http://127.0.0.1:9/changes");
  for (const sql of ["UPDATE Invoice SET Total = 0", "INSERT INTO Genre(Name) VALUES('Polka')", "DELETE FROM InvoiceLine"]) {
    await d3bctl("query", "chinook", sql);
  }
  await open("db/chinook/restore", "DELETE FROM InvoiceLine");
  await shoot("console-restore", 620);
  await open("db/chinook/sinks", "failing");
  await shoot("console-sinks", 340);

  await open("db/chinook/connect", "Drizzle");
  await browser.click("Drizzle");
  await shoot("console-connect", 820);
}

function start(id) {
  const peer = (id) => `127.0.0.1:${18123 + id}`;
  const flags = {
    id,
    "data-dir": `${directory}/${id}`,
    listen: new URL(url(id)).host,
    "peer-listen": peer(id),
    replicas: IDS.map((id) => `${id}=${peer(id)}`).join(),
    "backup-url": `file://${directory}/backup`,
  };
  const args = Object.entries(flags).map(([flag, value]) => `--${flag}=${value}`);
  replicas.set(id, spawn(join(programs, "d3bd"), args, { env, stdio: "ignore" }));
}

async function kill(id) {
  if (replicas.get(id).kill("SIGKILL")) await once(replicas.get(id), "exit");
}

async function open(page, text) {
  await browser.value(`location.hash = ${JSON.stringify(`#/${page}`)}`);
  await browser.see(text);
  await browser.see("3 replicas");
}

async function shoot(name, height) {
  await browser.send("Emulation.setDeviceMetricsOverride", { width: 1200, height, deviceScaleFactor: 1, mobile: false });
  await browser.send("Emulation.setScrollbarsHidden", { hidden: true });
  // Charts are redrawn after a resize.
  await sleep(1000);
  writeFileSync(join(images, `${name}.png`), (await browser.send("Page.captureScreenshot")).data, "base64");
}
