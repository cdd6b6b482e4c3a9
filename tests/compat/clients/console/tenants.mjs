// Exercises the pages for tenants: the table editor, the schema diagram, branches, restore, usage, sinks and Connect.
// Starts its own replica, which needs a continuous backup. Argument: the path to d3bd.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, mkdtempSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { dirname, resolve } from "node:path";
import { createInterface } from "node:readline";
import { promisify } from "node:util";
import { Browser } from "./browser.mjs";
import { useDesigner } from "./designer.mjs";

// This name needs quoting in a URL, a shell, JavaScript and a command line.
const ODD = `-it's "$ö" 100%?`;
const PASSWORD = "correct horse battery";
// The browser inherits a time zone that is not UTC.
process.env.TZ = "Asia/Kathmandu";

const d3bd = process.argv[2];
const directory = resolve(mkdtempSync("replica-"));
mkdirSync(`${directory}/backup`);
const flags = ["--data-dir", `${directory}/data`, "--backup-url", `file://${directory}/backup`];
const replica = spawn(d3bd, [...flags, "--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0"], {
  stdio: ["ignore", "ignore", "pipe"],
});
let server;
let browser;
try {
  server = await new Promise((resolve, reject) => {
    replica.on("exit", (status) => reject(new Error(`d3bd exited with ${status}`)));
    createInterface(replica.stderr).on("line", (line) => {
      const address = /listening.* http=(\S+)/.exec(line)?.[1];
      if (address) resolve(`http://${address}`);
    });
  });
  browser = await Browser.open("about:blank");
  await browser.until(async () => (await fetch(`${server}/readyz`)).ok);
  for (const db of ["studio", "ann", ODD]) await send("PUT", `db/${encodeURIComponent(db)}/file`);
  await column(ODD, "CREATE TABLE odd_table(n)");
  await browser.send("Page.navigate", { url: `${server}/#/db/studio` });
  await useDesigner(browser, (sql) => column("studio", sql));
  await restore(await branches());
  await usage();
  await sinks();
  await connect();
  assert.deepEqual(browser.complaints, []);
} finally {
  replica.kill("SIGKILL");
  await browser?.close();
}

// Returns a local time at which the database had only its first row.
async function branches() {
  await browser.until(async () => (await send("GET", "db/ann/lineage")).windows.length > 0);
  await column("ann", "CREATE TABLE notes(text)");
  await column("ann", "INSERT INTO notes VALUES('first')");
  const between = new Date(1000 * Math.floor(Date.now() / 1000 + 1));
  await browser.until(() => Date.now() > between);
  const { slot } = await send("POST", "db/ann/query", { sql: "INSERT INTO notes VALUES('second')" });
  const earlier = between.toLocaleString("sv").replace(" ", "T");

  await open("ann", "branches");
  const { time } = await send("GET", `log/${slot}`);
  await browser.see(`changed ${new Date(time).toLocaleString("sv")}`);
  await browser.click("New branch");
  await browser.set("Name", "studio");
  await browser.click("Create");
  await browser.see("studio already exists");
  await browser.set("Name", "ann-now");
  await browser.click("Create");
  await showsNotes("ann-now", ["first", "second"]);
  await browser.click("Branches");
  await browser.see("Branched from ann as of");

  await open("ann", "branches");
  await browser.click("New branch");
  await browser.set("Name", "ann-then");
  await browser.select("State", "An earlier time");
  await setTime("2001-01-01T00:00");
  await browser.click("Create");
  // The error names the time in UTC. Its reason depends on whether the database is older than the last snapshot.
  await browser.see("2000-12-31T18:15:00");
  await setTime(earlier);
  await browser.click("Create");
  await showsNotes("ann-then", ["first"]);

  await open("ann", "branches");
  await browser.click("Rename ann-then");
  await browser.set("New name", "ann-old");
  await browser.click("Rename");
  await browser.shows(".list tbody th", ["ann-now", "ann-old"]);
  await open("ann-now", "settings");
  await browser.click("Rename database");
  await browser.set("New name", "bob");
  await browser.click("Rename");
  await browser.shows("h1", ["bob"]);
  await browser.click("Branches");
  await browser.see("Named ann-now until");
  return earlier;
}

async function restore(earlier) {
  await column("ann", "DELETE FROM notes");
  await open("ann", "restore");
  await browser.click("Roll back to before DELETE FROM notes");
  await rollBack(["first", "second"]);
  await column("ann", "INSERT INTO notes VALUES('third')");
  await open("ann", "restore");
  await setTime(earlier);
  await browser.click("Roll back in place");
  await browser.see(`had at ${earlier.replace("T", " ")}`);
  await rollBack(["first"]);
  // The newest change is the rollback itself.
  await open("ann", "restore");
  await browser.click("Roll back");
  await rollBack(["first", "second", "third"]);
}

async function rollBack(notes) {
  await browser.see("Roll back ann?");
  await browser.click("Roll back");
  await browser.until(`!document.querySelector("dialog")`);
  await browser.click("Tables");
  await showsNotes("ann", notes);
}

async function usage() {
  await column("bob", "INSERT INTO notes VALUES(zeroblob(300000))");
  await send("PUT", "db/ann/media/photo", "x".repeat(2046));
  await browser.click("Usage");
  await browser.shows(".ranking tbody tr:first-child th", ["bob"]);
  await browser.click("Sort by Media");
  await browser.shows(".ranking tbody tr:first-child :is(th, td:nth-child(3))", ["ann", "2.0 KiB"]);
  await browser.click("Sort by Writes");
  await browser.shows(".ranking tbody tr:first-child th", ["studio"]);
  await browser.click("Default quota: no limit");
  await browser.set("Size", "1.5");
  await browser.click("Save");
  await browser.see("19% of 1.5 MiB");
  await browser.set("Find a database", "BO");
  await browser.shows(".ranking tbody th", ["bob"]);

  await browser.click("bob");
  await browser.see("This is the cluster default.");
  const { reads, writes } = await send("GET", "db/bob");
  assert.deepEqual((await browser.texts(".figures dd")).slice(0, 4), ["297 KiB", "0 B", `${reads}`, `${writes}`]);
  await browser.click("Change quota");
  await browser.select("Quota", "Limit the size");
  await browser.set("Size", "100");
  await browser.select("Unit", "KiB");
  await browser.click("Save");
  await browser.see("Writes that add data are rejected.");
  assert.equal((await send("GET", "db/bob/quota")).size, 102_400);
  for (const [choice, text] of [
    ["No limit", "The quota is unlimited."],
    ["Use the cluster default", "The quota is 1,572,864 bytes."],
  ]) {
    await browser.click("Change quota");
    await browser.select("Quota", choice);
    await browser.click("Save");
    await browser.see(text);
  }
  // No page asks for an unbounded list of databases.
  const requests = await browser.value(`performance.getEntriesByType("resource").map(({ name }) => name)`);
  const lists = requests.map((url) => new URL(url)).filter(({ pathname }) => pathname === "/v1/db");
  assert.ok(lists.length > 3 && lists.every(({ searchParams }) => searchParams.has("limit")), `${lists}`);
}

async function sinks() {
  const received = [];
  const receiver = createServer(async (request, response) => {
    received.push({ headers: request.headers, body: (await request.toArray()).join("") });
    response.end();
  });
  await once(receiver.listen(0, "127.0.0.1").unref(), "listening");
  await open("ann", "sinks");
  await browser.click("New sink");
  const url = `http://127.0.0.1:${receiver.address().port}/hook`;
  await browser.fill({
    "Webhook URL": url,
    Table: "notes",
    "Signing secret": `whsec_${"A".repeat(32)}`,
    Headers: "X-Tenant: a:b",
  });
  await browser.click("Create");
  await browser.see("changes, signed");
  const [{ id }] = (await send("GET", "sinks")).sinks;
  await browser.click(`Pause sink ${id}`);
  await browser.shows(".badge", ["paused"]);
  await column("ann", "INSERT INTO notes VALUES('delivered')");
  await browser.click("Sinks");
  await browser.shows("h1", ["Sinks"]);
  await browser.click(`Resume sink ${id}`);
  const delivery = () => received.find(({ body }) => body.includes("delivered"));
  await browser.until(delivery);
  assert.equal(delivery().headers["x-tenant"], "a:b");
  assert.ok(delivery().headers["webhook-signature"]);
  await browser.click(`Remove sink ${id}`);
  await browser.click("Remove");
  await browser.see("No sinks yet.");
}

// Runs each snippet as shown, with the real client.
async function connect() {
  await open(ODD, "connect");
  await browser.see("None is needed");
  await runSnippet("curl", "");
  await send("POST", "accounts", { account: "ada", password: PASSWORD, role: "admin" });
  await browser.value("window.isOld = true; location.reload()");
  await browser.until("!window.isOld");
  await browser.see("Log in to d3b");
  await browser.fill({ Account: "ada", Password: PASSWORD });
  await browser.press("Enter");
  await browser.click("New token");
  await browser.select("Role", "reader");
  await browser.fill({ "Your password": PASSWORD });
  await browser.click("Create");
  await browser.see("It will not be shown again.");
  const [exported] = await browser.texts(".token pre");
  for (const client of ["curl", "libsql", "Drizzle", "Drop-in library"]) await runSnippet(client, exported);
  await assert.rejects(runSnippet("curl", ""), /401/);
  const headers = { Authorization: `Bearer ${exported.split("=")[1]}` };
  const { role, databases } = await (await fetch(`${server}/v1/session`, { headers })).json();
  assert.deepEqual([role, databases], ["reader", [ODD]]);
}

async function runSnippet(client, exported) {
  await browser.click(client);
  const [code] = await browser.texts(".snippet pre");
  writeFileSync("snippet.mjs", code);
  const script = `${exported}\n${code.startsWith("import") ? "node snippet.mjs" : code}`;
  const env = { ...process.env, PATH: `${dirname(d3bd)}:${process.env.PATH}` };
  const { stdout } = await promisify(execFile)("sh", ["-ec", script], { env });
  assert.match(stdout, /odd_table/, client);
}

async function open(db, tab) {
  await browser.value(`location.hash = "#/"`);
  await browser.shows("h1", ["Databases"]);
  await browser.click(db);
  await browser.shows("h1", [db]);
  await browser.value(`document.querySelector(".tabs a[href$='/${tab}']").click()`);
}

async function showsNotes(db, notes) {
  await browser.shows("h1, .sheet tbody td:not(.open)", [db, ...notes]);
}

async function setTime(text) {
  await browser.set(`Time (${await browser.value("Intl.DateTimeFormat().resolvedOptions().timeZone")})`, text);
}

async function send(method, path, json) {
  const response = await fetch(`${server}/v1/${path}`, { method, body: JSON.stringify(json) });
  assert.ok(response.ok, await response.clone().text());
  return response.json();
}

async function column(db, sql) {
  return (await send("POST", `db/${encodeURIComponent(db)}/query`, { sql })).rows.flat();
}
