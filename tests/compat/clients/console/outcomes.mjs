// Uses the console through a proxy that loses responses. Each write must take effect once, and be reported truthfully.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, request } from "node:http";
import { buffer } from "node:stream/consumers";

const UNKNOWN = "The change may or may not have been saved.";

// What happens to the next writes: "cut" off the response, "drop" all of it, or "refuse" the request.
const faults = [];

export async function loseResponses(browser, server) {
  const db = `${server}/v1/db/lossy`;
  const column = async (sql) => {
    const response = await fetch(`${db}/query`, { method: "POST", body: JSON.stringify({ sql }) });
    assert.ok(response.ok, sql);
    return (await response.json()).rows?.flat();
  };
  const expect = async (values) => assert.deepEqual([await column("SELECT n FROM t"), faults], [values, []]);
  await fetch(`${db}/file`, { method: "PUT" });
  await column("CREATE TABLE t(n INTEGER CHECK(n > 0))");
  const proxy = createServer((from, to) => forward(server, from, to).catch(() => to.destroy())).listen(0, "127.0.0.1");
  await once(proxy, "listening");
  const url = new URL(`${server}/#/db/lossy/tables/t`);
  url.port = proxy.address().port;
  try {
    await browser.send("Page.navigate", { url: url.href });
    await browser.shows(".rows h2", ["t"]);
    await importFile(browser);
    await expect([1]);
    await editRow(browser);
    await expect([2]);
    await runScripts(browser);
    await expect([5]);
    await browser.send("Page.navigate", { url: url.href });
    await saveInDoubt(browser, "5", "6");
    await column("VACUUM ERASE");
    await browser.click("Save");
    await browser.see("Discard the changes, then check the rows.");
    await browser.click("Discard");
    await expect([6]);
    await browser.send("Page.navigate", { url: `${server}/` });
    await browser.see("New database");
  } finally {
    proxy.close().closeAllConnections();
  }
}

async function importFile(browser) {
  await browser.drop("t.csv", "n\n1\n");
  await browser.see("INSERT INTO t");
  faults.push("cut", "refuse");
  await browser.click("Import");
  await browser.see(UNKNOWN);
  // Other options would need another idempotency key.
  assert.ok(await browser.value(`Boolean(document.querySelector("dialog select").closest("[inert]"))`));
  await browser.click("Import");
  await browser.see("Imported 1 row.");
}

async function saveInDoubt(browser, before, after) {
  await browser.shows(".sheet tbody td:not(.open)", [before]);
  await browser.tabTo(before);
  await browser.press("Enter");
  await browser.until(`document.activeElement.tagName === "TEXTAREA"`);
  await browser.type(after);
  await browser.press("Enter");
  faults.push("cut", "refuse");
  await browser.click("Save");
  await browser.see(UNKNOWN);
}

async function editRow(browser) {
  await saveInDoubt(browser, "1", "2");
  await browser.click("Undo");
  await browser.see("The last save may have taken effect");
  // With another key, this would conflict with the first attempt.
  await browser.click("Save");
  await browser.see("Saved 1 change.");
}

async function runScripts(browser) {
  await browser.click("SQL");
  await browser.until(`document.activeElement.tagName === "TEXTAREA"`);
  for (const [value, planned, expected] of [
    ["n + 1", ["cut"], "1 row changed"],
    ["n + 1", ["cut", "refuse"], UNKNOWN],
    ["0", ["cut"], "CHECK constraint failed"],
    // Chromium also repeats such a request automatically, once for each idle connection.
    ["n + 1", Array(50).fill("drop"), UNKNOWN],
    ["0", ["drop"], "CHECK constraint failed"],
  ]) {
    await browser.value(`((text) => (text.focus(), text.select()))(document.querySelector(".editor textarea"))`);
    await browser.type(`SELECT 1; UPDATE t SET n = ${value}`);
    faults.splice(0, Infinity, ...planned);
    await browser.click("Run");
    await browser.see(expected);
  }
  assert.ok(!(await browser.value("document.body.innerText")).includes(UNKNOWN));
}

async function forward(server, from, to) {
  const { method, headers, url } = from;
  const isWrite = headers["idempotency-key"] && /\/(batch|import)\b/.test(url);
  const fault = isWrite ? faults.shift() : undefined;
  const body = await buffer(from);
  if (fault === "refuse") return to.writeHead(404).end();
  const [response] = await once(request(new URL(url, server), { method, headers, agent: false }).end(body), "response");
  const content = await buffer(response);
  if (fault === "drop") return to.destroy();
  to.writeHead(response.statusCode, response.headers);
  if (fault === "cut") to.write(content.subarray(0, 10), () => to.destroy());
  else to.end(content);
}
