// Imports the same files with the console and with d3bctl. Both must create the same table, or both must refuse.

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { writeFileSync } from "node:fs";

const NUMBERS = [
  ...["007", "+5", "1.", "-0", "0e0", "1e999", "1e-999", "-.5", "2E3", " 2", "-Inf", "0.33333333333333332"],
  ...["1.000000000000000001", "12345678901234567.8", "9007199254740993", "9223372036854775808"],
];

// A file's name and text, and optionally d3bctl's options and the equivalent settings in the dialog.
const ACCEPTED = [
  ["numbers.csv", `${NUMBERS.map((_, index) => `n${index}`)}\n${NUMBERS}\n${NUMBERS.map(() => 1)}\n`],
  ["r.csv", '"","s","n"\n"1","NA",NA\n"2",NA,Inf\n'],
  ["names.csv", "\ufeff\ny, Y,y_2,\r\nNA,NA,\\N,a\rb\r\nDE,.097,x,\r\n\r\n"],
  ["null.csv", 's,n\n-,NA\n"-",1\n', "--null -", { "NULL markers": "-" }],
  ["semicolons.csv", "x;y, z\n7;a\n"],
  ["excel.csv", "sep=;\r\nx;y\r\n1,5;a,b\r\n", "--decimal-comma", { "Decimal comma": " " }],
  ["bare.tsv", 'x\ty\n1\t"a\n2\t"b" c\n'],
  ["single.csv", "'x':'y'\n1:'a:''b'\n", "--quote single --delimiter :", { Quotes: ["Single"], Delimiter: ":" }],
  ["section.csv", "x§y\n£1§2\n", "--delimiter §", { Delimiter: "§" }],
  ["typed.csv", "x,y\n007,1\n", "--type x=integer --type y=text", { "Type of x": ["INTEGER"], "Type of y": ["TEXT"] }],
  ["blobs.csv", "x\nAP8=\nnot base64\n", "--type x=blob", { "Type of x": ["BLOB"] }],
  ["headless.csv", "1,2\n", "--no-header", { "Header line": ["No"] }],
  ["array.json", '[\n {"x": "}\\"\\\\", "n": 9007199254740993},\n {"y": {"z": [1]}, "n": true}, {}\n]\n'],
  ["lines.ndjson", '{"x":{"$blob":"AA=="},"y":"7","z":1.0}\n{"x":1,"y":7,"z":2}\n'],
];
// A file's name and text, and the console's error.
const REFUSED = [
  ["a.csv", "x;y,z\n1;2,3\n", "the delimiter could be ',' or ';'"],
  ["a.csv", "x y\n1 2\n", "separated by spaces"],
  ["a.csv", "x;y\n1,5;2\n", "decimal commas"],
  ["a.csv", "'x','y'\n1,2\n", "in single quotes"],
  ["a.csv", "1,2\n3,4\n", "only numbers"],
  ["a.tsv", 'x\ty\n1\t"\n2\t"\n', "is a quote"],
  ["a.json", '{"data":[{"x":1}]}', "one nested object"],
  ["a.json", '[{"x":1},\n{"x":2}', "Line 2: unterminated array"],
];

export async function compareImports(browser, server, d3bctl) {
  const db = `${server}/v1/db/workshop`;
  const rows = async (sql) => {
    const response = await fetch(`${db}/query?${new URLSearchParams({ sql })}`);
    assert.ok(response.ok, sql);
    // Keep the text, which distinguishes 1 from 1.0.
    return /"rows":\[.*\]/s.exec(await response.text())[0];
  };
  const contents = (table) =>
    Promise.all([rows(`SELECT name, type FROM pragma_table_info('${table}')`), rows(`SELECT * FROM "${table}"`)]);
  const withCli = (name, text, options = "") => {
    writeFileSync(name, text);
    const words = ["import", "workshop", `${name} by d3bctl`, name, "--create", ...(options.match(/\S+/g) ?? [])];
    return spawnSync(d3bctl, ["--endpoints", server, ...words], { encoding: "utf8" });
  };

  await browser.click("Tables");
  await browser.see("New table from file");
  for (const [name, text, options, settings = {}] of ACCEPTED) {
    const { status, stderr } = withCli(name, text, options);
    assert.equal(status, 0, stderr);
    await browser.drop(name, text);
    await browser.select("Import into", "New table");
    for (const [label, value] of Object.entries(settings)) {
      if (Array.isArray(value)) await browser.select(label, value[0]);
      else if (value === " ") await browser.tabTo(label).then(() => browser.press(" "));
      else await browser.fill({ [label]: value });
    }
    await browser.click("Import");
    const [table] = name.split(".");
    await browser.shows(".rows h2", [table]);
    assert.deepEqual(await contents(table), await contents(`${name} by d3bctl`), name);
  }

  // A deliberate repeat runs, and an absent member gets its column's default.
  const sql = "CREATE TABLE twice(n INTEGER, s DEFAULT 'new')";
  assert.equal(spawnSync(d3bctl, ["--endpoints", server, "query", "workshop", sql]).status, 0);
  await browser.send("Page.reload");
  await browser.see("twice");
  for (const count of [2, 4]) {
    await browser.drop("twice.json", '[{"n":1},{"n":2,"s":null}]');
    // Until the dialog opens, "Import" is the toolbar's button.
    await browser.see("INSERT INTO twice");
    await browser.click("Import");
    await browser.until(
      `document.querySelectorAll(".sheet tbody tr").length === ${count} && !document.querySelector("dialog")`,
    );
  }
  assert.equal(await rows("SELECT * FROM twice"), '"rows":[[1,"new"],[2,null],[1,"new"],[2,null]]');

  for (const [name, text, error] of REFUSED) {
    assert.equal(withCli(name, text).status, 1, text);
    await browser.drop(name, text);
    await browser.see(error);
    await browser.click("Cancel");
    await browser.until(`!document.querySelector("dialog")`);
  }
}
