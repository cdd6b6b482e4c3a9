// Exercises the activity page, with work on another replica than the one that serves the console.

import assert from "node:assert/strict";

const ENDLESS = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n FROM c) SELECT count(*) FROM c";

export async function useActivity(browser, server) {
  const { replica, replicas } = await (await fetch(`${server}/v1/cluster`)).json();
  const other = replicas.find(({ id, reachable }) => reachable && id !== replica).http;
  const post = async (base, sql) =>
    (await fetch(`${base}/v1/db/busy/query?timeout=60s`, { method: "POST", body: JSON.stringify({ sql }) })).json();
  assert.ok((await fetch(`${server}/v1/db/busy/file`, { method: "PUT" })).ok);
  await post(server, "CREATE TABLE t(n)");
  for (const [n, base] of [server, other, other].entries()) await post(base, `INSERT INTO t VALUES(${n})`);
  await post(other, "SELECT '<b>' AS [<b>] FROM t");

  await browser.click("Activity");
  // Which statements of all databases are the slowest depends on timing.
  await browser.until(async () => (await browser.texts(".statements tbody tr")).length > 3);
  // The test runner has killed one replica.
  await browser.see("is unavailable, and is not included");
  await browser.value(`location.hash = "#/activity/busy"`);
  await browser.until(async () => (await browser.texts(".statements tbody tr")).length === 3);
  await browser.see("SELECT ? AS [<b>] FROM t");
  await browser.click("Sort by Calls");
  const first = ".statements tbody tr:first-child :is(.change, :nth-child(n + 5))";
  await browser.shows(first, ["INSERT INTO t VALUES(...)", "3", "0", "3"]);

  const read = post(other, ENDLESS);
  await browser.shows(".requests .change", [ENDLESS]);
  await browser.click("Kill");
  await browser.see("Kill this read?");
  await browser.click("Kill");
  assert.equal((await read).type, "urn:d3b:problem:cancelled");
  await browser.see("Nothing is running.");
  // A statement that failed counts too.
  await browser.see("WITH RECURSIVE c(n) AS (SELECT ? UNION ALL");
  assert.ok((await fetch(`${server}/v1/db/busy`, { method: "DELETE" })).ok);
}
