// Exercises the SQL editor on the database created by tables.mjs: completion, errors, charts, plans and history.

import assert from "node:assert/strict";

const TEXT = `document.querySelector(".editor textarea").value`;

let browser;

export async function useEditor(opened) {
  browser = opened;
  await browser.click("SQL");
  await browser.until(`document.activeElement.tagName === "TEXTAREA"`);
  await completion();
  await errors();
  await results();
  // The history survives a page reload.
  await browser.value("window.isOld = true");
  await browser.send("Page.reload");
  await browser.until(() => browser.value("!window.isOld").catch(() => false));
  await browser.click("SELECT 'é', nme FROM kinds");
  await browser.until(`${TEXT} === "SELECT 'é', nme FROM kinds"`);
}

async function completion() {
  await write("SELECT * FROM a");
  await browser.shows("#completions span", [`a "b"/c?d%`]);
  await browser.press("Tab");
  await browser.type(" AS odd WHERE odd.");
  await browser.shows("#completions span", ["order", "x.y", "rowid"]);
  await browser.press("ArrowDown");
  await browser.press("Enter");
  await browser.type(" = x'01' ord");
  await browser.shows("#completions span", ["order"]);
  await browser.press("Escape");
  assert.equal(await browser.value(TEXT), `SELECT * FROM "a ""b""/c?d%" AS odd WHERE odd."x.y" = x'01' ord`);
}

async function errors() {
  for (const [sql, wrong, said] of [
    ["SELECT 'é', nme FROM kinds", "nme", "line 1, column 13. Did you mean name?"],
    ["SELECT 1;\n-- knds\nSELECT 'knds' FROM knds", "knds", "line 3, column 20. Did you mean kinds?"],
    ["DELETE FROM toys;\nINSERT INTO toys(prize) VALUES(1)", "prize", "line 2, column 18. Did you mean price?"],
    ["SELECT 1 WHERE", "WHERE", "line 1, column 10."],
  ]) {
    await write(sql);
    await browser.press("Enter", { ctrl: true });
    await browser.see(said);
    assert.deepEqual(await browser.texts(".editor mark"), [wrong]);
  }
}

async function results() {
  await write("SELECT 'rest ' || rest, count(*) AS n FROM many WHERE rest GROUP BY 1");
  await browser.click("Run");
  await browser.shows(".results td:last-child", ["6669", "6667"]);
  await browser.click("Chart");
  await browser.see("rest 2");
  assert.equal((await browser.texts(".chart path.bar")).length, 1);

  await write("DELETE FROM kinds WHERE id IN (SELECT n FROM many)");
  await browser.click("Explain");
  await browser.shows(".plan li li code, .plan li li .slow", ["SCAN many", "full table scan"]);
  await write("SELECT count(*) FROM kinds; EXPLAIN SELECT * FROM kinds WHERE id = 1");
  await browser.click("Run");
  await browser.shows(".results td:last-child, .plan .fast", ["5", "index lookup"]);
}

async function write(sql) {
  await browser.value(`((field) => (field.focus(), field.select()))(document.querySelector(".editor textarea"))`);
  await browser.type(sql);
}
