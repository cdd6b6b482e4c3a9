// Exercises the web console: lists, creates, uploads, queries, browses and deletes databases. Then creates accounts and
// uses the console as an admin, as a reader and after session expiry.

import assert from "node:assert/strict";
import { readFileSync, writeFileSync } from "node:fs";
import { resolve } from "node:path";
import { useActivity } from "./activity.mjs";
import { Browser } from "./browser.mjs";
import { useEditor } from "./editor.mjs";
import { compareImports } from "./import.mjs";
import { loseResponses } from "./outcomes.mjs";
import { useTables } from "./tables.mjs";

const PASSWORD = "correct horse battery";

const [server, shop] = process.argv[2].split("/v1/db/");
const browser = await Browser.open(`${server}/`);
try {
  await browser.see("Databases");
  await browser.see(shop);
  await byKeyboard();
  await upload();
  await media();
  await useTables(browser, server);
  await useEditor(browser);
  await compareImports(browser, server, process.argv[3]);
  await loseResponses(browser, server);
  await cluster();
  await log();
  await useActivity(browser, server);
  await remove();
  const token = await accounts();
  await writer();
  await reader(token);
  assert.deepEqual(browser.complaints, []);
} finally {
  await browser.close();
}

// Creates and reads a database and a table using only the keyboard.
async function byKeyboard() {
  await browser.tabTo("New database");
  await browser.press("Enter");
  await browser.tabTo("Name");
  await browser.type("typed");
  await browser.press("Enter");
  await browser.see("This database has no tables yet");
  await browser.tabTo("SQL");
  await browser.press("Enter");
  await browser.until(`document.activeElement.tagName === "TEXTAREA"`);
  await browser.type(
    "CREATE TABLE t(id INTEGER PRIMARY KEY, n, b); INSERT INTO t(n, b) VALUES(9007199254740993, 1), (1.0, x'00ff')",
  );
  await browser.press("Enter", { ctrl: true });
  await browser.see("2 rows changed");
  await browser.tabTo("Tables");
  await browser.press("Enter");
  // Values are shown exactly, including integers that JavaScript numbers cannot represent.
  await browser.shows(".sheet tbody td:not(.open)", ["1", "9007199254740993", "1", "2", "1.0", "x'00ff'"]);
  // Closing a dialog returns focus to the cell that opened it.
  await browser.tabTo("1");
  for (const key of ["ArrowDown", "ArrowLeft", "Enter"]) await browser.press(key);
  await browser.see("2 B");
  await browser.press("Escape");
  await browser.until(`!document.querySelector("dialog") && document.activeElement.parentElement.rowIndex === 2`);
}

// Adds many rows, downloads the database, uploads the copy and pages through it.
async function upload() {
  // The test runner kills the leader as soon as this table exists. The console must be unaffected.
  await query(shop, "CREATE TABLE items(name)");
  await query(
    "typed",
    "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c WHERE n < 1000) INSERT INTO t(n) SELECT n FROM c",
  );
  await browser.click("Download");
  const file = resolve("copy.sqlite3");
  writeFileSync(file, readFileSync(await browser.downloaded("typed.sqlite3")));
  await browser.click("Databases");
  await browser.click("New database");
  await browser.choose(file);
  // The database name defaults to the file name.
  await browser.click("Create");
  await browser.see("Created copy.");
  await browser.see("Rows 1 to 100 of 1,002");
  await browser.click("Next");
  await browser.see("Rows 101 to 200");
  await browser.click("Last");
  await browser.see("Rows 1,001 to 1,002");
  await browser.click("Previous");
  await browser.see("Rows 901 to 1,000");
  // A duplicate name is rejected before uploading.
  await browser.click("Databases");
  await browser.click("New database");
  await browser.choose(file);
  await browser.click("Create");
  await browser.see("Name already in use");
  await browser.click("Cancel");
  await browser.click("copy");
  await browser.click("Settings");
  await browser.click("Replace database");
  await browser.see("will be lost");
  await browser.choose(file);
  await browser.click("Replace");
  await browser.see("Replaced copy.");
}

async function media() {
  await browser.click("Media");
  await browser.see("No media files yet.");
  await browser.drop("page.html", "<script>document.title = 'ran'</script>");
  await browser.click("Upload");
  await browser.see("Uploaded 1 file.");
  await browser.see("text/html");
}

async function cluster() {
  await browser.click("Cluster");
  await browser.see("leader");
  await browser.see("current");
  const links = await browser.value(`[...document.querySelectorAll("td a")].map((a) => [a.origin, a.textContent])`);
  // Behind a proxy, replica addresses are not links.
  assert.equal(links.length > 0, new URL(server).pathname === "/");
  for (const [origin, text] of links) assert.equal(origin, text);
}

// The log view shows changes immediately.
async function log() {
  await browser.click("Log");
  await browser.see("CREATE TABLE items(name)");
  await query(shop, "INSERT INTO items VALUES('lamp')");
  await browser.see("INSERT INTO items VALUES('lamp')");
  // A database whose last change has left the log still shows a time.
  const { slot } = await (await fetch(`${server}/v1/db/typed`)).json();
  const compact = async () => (await fetch(`${server}/v1/admin/compact?to_slot=${slot + 1}`, { method: "POST" })).json();
  await browser.until(async () => (await compact()).base > slot);
  await browser.click("Databases");
  await browser.click("typed");
  await browser.see("changed before 2");
}

async function remove() {
  for (const name of ["copy", "typed"]) {
    await browser.click("Databases");
    await browser.click(name);
    await browser.see("Add row");
    assert.deepEqual(await browser.texts(".head button"), ["Download"]);
    await deleteDatabase(name);
  }
  const list = await (await fetch(`${server}/v1/db`)).json();
  assert.ok(list.databases.every(({ name }) => name !== "copy" && name !== "typed"));
}

async function deleteDatabase(name) {
  await browser.click("Settings");
  await browser.click("Delete database");
  await browser.fill({ "Type its name to confirm": name.slice(0, 1) });
  await browser.click("Delete");
  await browser.see("The name does not match");
  await browser.value(`document.querySelector("dialog input").value = ${JSON.stringify(name)}`);
  await browser.click("Delete");
  await browser.see(`Deleted ${name}.`);
}

// Enables access control and creates a reader and a writer. Returns an admin token.
async function accounts() {
  await browser.click("Accounts");
  await browser.click("Create the first account");
  await browser.fill({ Account: "ann", Password: PASSWORD });
  await browser.press("Enter");
  await browser.see("Log out");
  for (const [name, role] of [
    ["rita", "reader"],
    ["will", "writer"],
  ]) {
    await browser.click("New account");
    await browser.fill({ Account: name, Password: PASSWORD, "Your password": PASSWORD });
    await browser.value(`document.querySelector("dialog select").value = ${JSON.stringify(role)}`);
    await browser.click("Create");
    await browser.see(`Created ${name}.`);
  }
  await browser.click("ann");
  await browser.click("New token");
  await browser.fill({ "Your password": PASSWORD });
  await browser.click("Create");
  await browser.see("It will not be shown again.");
  const token = await browser.value(`document.querySelector("dialog input").value`);
  await browser.click("Close");
  assert.equal((await send(token, "GET", "/v1/accounts")).accounts.length, 3);
  await browser.click("Log out");
  await browser.see("Log in to d3b");
  return token;
}

// A writer may delete the databases it owns.
async function writer() {
  await browser.fill({ Account: "will", Password: PASSWORD });
  await browser.press("Enter");
  await browser.click("Databases");
  await browser.click(shop);
  await browser.see("lamp");
  assert.deepEqual(await browser.texts(".tabs a"), ["Tables", "SQL", "Schema", "Media", "Connect", "Usage"]);
  await browser.click("Databases");
  await browser.click("New database");
  await browser.fill({ Name: "own" });
  await browser.press("Enter");
  await browser.click("Restore");
  await browser.see("has no continuous backup");
  await browser.click("Connect");
  await browser.see(`${server}/v1/db/own/`);
  await deleteDatabase("own");
  await browser.click("Log out");
  await browser.see("Log in to d3b");
}

function buttons() {
  return browser.value(`[...document.querySelectorAll("button")].map((button) => button.textContent)`);
}

// A reader sees no buttons for forbidden actions, and logs in again after session expiry.
async function reader(token) {
  await browser.fill({ Account: "rita", Password: "a wrong password" });
  await browser.press("Enter");
  await browser.see("Wrong account name or password");
  await browser.value(`document.querySelector("dialog input[type=password]").value = ""`);
  await browser.fill({ Password: PASSWORD });
  await browser.press("Enter");
  await browser.see("Log out");
  await browser.click("Databases");
  await browser.click(shop);
  await browser.see("lamp");
  for (const text of ["Edit table", "New table", "Add row", "Import"]) assert.ok(!(await buttons()).includes(text), text);
  await browser.click("Show row 1");
  await browser.see("Row in items");
  assert.deepEqual(await browser.texts("dialog textarea, dialog button"), ["Close"]);
  await browser.click("Close");
  await browser.click("Media");
  await browser.see("No media files yet.");
  assert.ok(!(await buttons()).includes("Upload files"));
  await browser.click("SQL");
  await browser.until(`document.activeElement.tagName === "TEXTAREA"`);
  await browser.type("SELECT count(*) FROM items; SELECT name || 's' FROM items");
  await browser.press("Enter", { ctrl: true });
  await browser.see("lamps");
  // Logging out cleared the previous users' statements.
  assert.equal(await browser.value("JSON.parse(Object.values(localStorage)[0]).length"), 1);

  const { tokens } = await send(token, "GET", "/v1/tokens");
  for (const { id } of tokens.filter(({ account }) => account === "rita"))
    await send(token, "DELETE", `/v1/tokens/${id}`);
  await browser.click("Tables");
  await browser.see("Your session has ended.");
  await browser.fill({ Password: PASSWORD });
  await browser.press("Enter");
  await browser.see("lamp");
  await browser.click("Cluster");
  await browser.see("replica 1");
  assert.ok(!(await buttons()).includes("Replace"));
}

async function send(token, method, path) {
  const response = await fetch(`${server}${path}`, { method, headers: { Authorization: `Bearer ${token}` } });
  assert.ok(response.ok, `${method} ${path}: ${response.status}`);
  return response.json();
}

async function query(db, sql) {
  const response = await fetch(`${server}/v1/db/${db}/query`, { method: "POST", body: JSON.stringify({ sql }) });
  assert.equal(response.status, 200, await response.text());
}
