// Exercises the operator pages: watches the charts during a leader failure, transfers leadership, replaces the dead
// replica, removes one, and finds a failed write in the timeline. Arguments: a database URL and the path to d3bd.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { Browser } from "./browser.mjs";

const [database, d3bd] = process.argv.slice(2);
const [server, shop] = database.split("/v1/db/");
const browser = await Browser.open(`${server}/#/cluster`);
let newcomer;
try {
  await links();
  const dead = await curves();
  await handOver();
  const added = await replace(dead);
  await remove(added);
  await timeline();
  assert.deepEqual(browser.complaints, []);
} finally {
  newcomer?.kill("SIGKILL");
  await browser.close();
}

// Only addresses that the browser can reach are links.
async function links() {
  await browser.see("current");
  for (const [other, own, page, isLink] of [
    ["http://127.0.0.1:8056", "http://127.0.0.1:8055", "http://localhost:8055/", true],
    ["https://db2.example:8055", "https://db1.example:8055", "https://10.0.0.1:8055/", true],
    ["http://[fd00::2]:8055", "http://[fd00::1]:8055", "http://[fd00::1]:8055/", true],
    ["http://0.0.0.0:8055", "http://10.0.0.1:8055", "http://10.0.0.1:8055/", false],
    ["http://127.0.0.1:8055", "http://10.0.0.1:8055", "http://10.0.0.1:8055/", false],
    ["http://10.0.0.2:8055", "http://10.0.0.1:8055", "http://localhost:8055/", false],
    ["http://10.0.0.2:8055", "http://10.0.0.1:8055", "https://example.com/db/", false],
    ["ftp://10.0.0.2:8055", "http://10.0.0.1:8055", "http://10.0.0.1:8055/", false],
    [null, "http://10.0.0.1:8055", "http://10.0.0.1:8055/", false],
  ]) {
    const call = `import("./console/cluster.js").then(({ linkTo }) => linkTo(...${JSON.stringify([other, own, page])}))`;
    assert.equal(await browser.value(call), isLink ? `${other}/#/cluster` : undefined, `${other} from ${page}`);
  }
}

// The charts mark the leader's failure and keep its history. Returns the failed leader's ID.
async function curves() {
  const { leader } = await state();
  await browser.until(async () => {
    const { samples } = await (await fetch(`${server}/v1/cluster/history`)).json();
    return samples.some((sample) => sample.leader_ballot);
  });
  // The test runner kills the leader as soon as this table exists.
  await query("CREATE TABLE items(name UNIQUE)");
  await browser.see("unreachable");
  await browser.see("became leader at");
  const next = (await state()).leader;
  await browser.until(`${card("Replication lag (entries)")}.querySelector("text.mark")?.textContent === "leader ${next}"`);
  assert.match(await browser.value(`${card("Free disk space")}.innerText`), new RegExp(`replica ${leader}`));
  assert.match(await browser.value(`${card("Latest backup")}.innerText`), /Continuous backup is off/);

  // The arrow keys move back in time to the interval that contains the write.
  const writes = card("Writes/s");
  await browser.value(`${writes}.querySelector(".area").focus()`);
  await browser.until(async () => {
    await browser.press("ArrowLeft");
    return Number(await browser.value(`${writes}.querySelector(".tip b").textContent`)) > 0;
  });
  return leader;
}

function card(title) {
  return `[...document.querySelectorAll(".card")].find((card) => card.querySelector("h3").textContent === "${title}")`;
}

async function handOver() {
  const before = await state();
  const next = before.replicas.find(({ id, reachable }) => reachable && id !== before.leader).id;
  await browser.click("Transfer leadership");
  await browser.see("No writes are lost");
  assert.equal((await state()).leader, before.leader);
  await browser.click("Transfer");
  await browser.see(`Replica ${next} is the leader.`);
}

// Starts a replica with the command shown in the dialog. Returns its ID.
async function replace(dead) {
  const { replica, next_id: added } = await state();
  await clickOn(`Remove replica ${replica}`);
  await browser.see("cannot be removed now");
  await browser.click("Close");
  await browser.click("Add replica");
  await browser.see("The cluster will have 4 voters.");
  await browser.click("Close");

  await clickOn(`Replace replica ${dead}`);
  await browser.see("The cluster will have 3 voters. The cluster can tolerate 1 replica failure.");
  const command = await browser.value(`document.querySelector("dialog pre").textContent`);
  await browser.click("Replace");
  await browser.see(`Waiting for replica ${added} to start`);
  // The command's ports may be in use by other tests.
  const [, ...flags] = command.replace(/(listen [\d.]+):\d+/g, "$1:0").split(/[\s\\]+/);
  newcomer = spawn(d3bd, flags, { stdio: "inherit" });
  await browser.see(`Replica ${added} has replaced replica ${dead}.`);
  const { replicas } = await state();
  assert.ok(replicas.length === 3 && replicas.every(({ role, reachable }) => role === "voter" && reachable));
  return added;
}

async function remove(id) {
  await clickOn(`Remove replica ${id}`);
  await browser.see("The cluster will have 2 voters. If one more replica fails");
  assert.equal((await state()).replicas.length, 3);
  await browser.click("Remove");
  await browser.see(`Removed replica ${id}.`);
  assert.equal((await state()).replicas.length, 2);
}

// A red bar links to the failed entry, and a lane's name links to its database's entries.
async function timeline() {
  await browser.click("Log");
  await browser.see("CREATE TABLE items");
  assert.equal((await query("INSERT INTO items VALUES('twin'), ('twin')")).status, 409);
  const bar = `document.querySelector(".timeline rect.failed")`;
  await browser.until(`${bar}?.dispatchEvent(new MouseEvent("click"))`);
  assert.match(await browser.value(`document.querySelector("tr.chosen").innerText`), /twin/);
  const lanes = `[...document.querySelectorAll(".timeline > a, .timeline > span")].map((lane) => lane.textContent)`;
  await browser.until(`${lanes}.includes("cluster")`);
  await browser.click(shop);
  await browser.until(`${lanes}.join() === "${shop}"`);
}

async function clickOn(label) {
  const button = `document.querySelector("button[aria-label='${label}']")`;
  await browser.until(`Boolean(${button})`);
  await browser.value(`${button}.click()`);
}

async function state() {
  return (await fetch(`${server}/v1/cluster`)).json();
}

function query(sql) {
  return fetch(`${database}/query`, { method: "POST", body: JSON.stringify({ sql }) });
}
