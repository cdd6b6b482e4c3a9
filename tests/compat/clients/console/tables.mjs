// Filters, sorts, edits, imports and exports rows in various kinds of tables. Expected data is checked against the
// server.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";

const ODD = `a "b"/c?d%`;
const SCHEMA = `
  CREATE TABLE kinds(
    id INTEGER PRIMARY KEY, name TEXT COLLATE NOCASE, price REAL, stock INTEGER DEFAULT 5, data BLOB, note TEXT,
    twice AS (stock * 2));
  INSERT INTO kinds VALUES
    (1, 'lamp', 0.1 + 0.2, 1, zeroblob(5000), printf('%.5000c', 'é')),
    (2, '', 9e999, 2, x'', 'a' || char(0, 13, 10) || 'b'),
    (9007199254740993, NULL, 1e-7, 3, x'00ff', CAST(x'ff41' AS TEXT));
  CREATE TABLE "a ""b""/c?d%"("order" TEXT, "x.y" BLOB, rowid, PRIMARY KEY("x.y", "order")) WITHOUT ROWID;
  INSERT INTO "a ""b""/c?d%" VALUES('50%', x'01', 'first'), ('50%', x'02', 'second'), ('500', x'02', 'third');
  CREATE TABLE parts(name, a, b, FOREIGN KEY(b, a) REFERENCES "A ""B""/c?d%" ON DELETE CASCADE);
  INSERT INTO parts VALUES('bolt', '50%', x'02'), ('bolt', '50%', x'02'), ('nut', NULL, NULL);
  CREATE TABLE many(n INTEGER, rest);
  WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c WHERE n < 20002)
    INSERT INTO many SELECT n, nullif(n % 3, 0) FROM c;
  CREATE VIEW few AS SELECT n * 2 AS twice FROM many WHERE n <= 3;`;

let browser;
let db;

export async function useTables(opened, server) {
  browser = opened;
  db = `${server}/v1/db/workshop`;
  await send("PUT", "file");
  await send("POST", "script", SCHEMA);
  await browser.click("Databases");
  await browser.click("workshop");
  await filterAndSort();
  await edit();
  await conflict();
  await foreignKeys();
  await importAndExport();
}

async function filterAndSort() {
  await open("many");
  await browser.click("Sort by rest");
  await browser.shows(cells(1, "-n + 2"), ["3", "6"]);
  await browser.click("Sort by rest");
  await browser.shows(cells(1, "-n + 2"), ["20000", "19997"]);
  // The last page is read from the end.
  await browser.click("Last");
  await browser.shows(cells(1), ["6", "3"]);
  await browser.click("Previous");
  await browser.shows(cells(1, "n + 99"), ["12", "9"]);
  await filter("n", "≤", "10");
  await filter("rest", "≠", "1");
  await browser.shows(cells(1), ["8", "5", "2", "9", "6", "3"]);
  // The URL encodes the filters and sort order.
  await browser.value("history.back()");
  await browser.see("10 rows");
  await filter("rest", "is NULL");
  await browser.shows(cells(1), ["9", "6", "3"]);
  // The page updates when other clients write.
  await column("UPDATE many SET rest = 1 WHERE n = 6");
  await browser.shows(cells(1), ["9", "3"]);

  await open("few");
  await filter("twice", ">", "2");
  await browser.shows(cells(1), ["4", "6"]);
  assert.ok(!(await browser.texts("button")).includes("Add row"));
  await open(ODD);
  await browser.tabTo("Search all columns");
  await browser.type("0%");
  await browser.shows(cells(3), ["first", "second"]);
  for (let clicks = 0; clicks < 2; clicks++) await browser.click("Sort by order");
  await browser.shows(cells(3), ["second", "first"]);
}

async function edit() {
  await open("kinds");
  await browser.shows(cells(2), ["lamp", "", "NULL"]);
  await focus(1, 2);
  await browser.press("Delete");
  await write(2, 3, "cheap");
  await browser.see("Not a number");
  await browser.press("Escape");
  await write(2, 4, "-9223372036854775807");
  await write(3, 2, "it's");
  await write(3, 5, "x'C0FFEE'");
  await browser.click("Add row");
  await browser.fill({ name: "007", price: "2" });
  await browser.press("Enter");
  await browser.shows(".edits code", [
    "UPDATE kinds SET name = NULL WHERE id = 1;",
    "UPDATE kinds SET stock = -9223372036854775807 WHERE id = 2;",
    "UPDATE kinds SET name = 'it''s', data = x'c0ffee' WHERE id = 9007199254740993;",
    "INSERT INTO kinds (name, price) VALUES ('007', 2);",
  ]);
  await browser.press("s", { ctrl: true });
  await browser.shows(cells(4), ["1", "-9223372036854775807", "3", "5"]);
  await saved();
  const sql = "SELECT id || ' ' || quote(name) || ' ' || quote(substr(data, 1, 3)) || ' ' || stock FROM kinds";
  assert.deepEqual(await column(sql), [
    "1 NULL X'000000' 1",
    "2 '' X'' -9223372036854775807",
    "9007199254740993 'it''s' X'C0FFEE' 3",
    "9007199254740994 '007' NULL 5",
  ]);
}

// If another client changes a row while the user edits it, none of the user's changes are saved.
async function conflict() {
  await write(1, 4, "10");
  await write(3, 4, "30");
  await column("UPDATE kinds SET name = upper(name) WHERE stock = 3");
  await browser.click("Save");
  await browser.see("name is now 'IT''S'.");
  assert.deepEqual(await column("SELECT stock FROM kinds WHERE stock > 0"), [1, 3, 5]);
  await browser.click("Keep my change");
  await browser.click("Save");
  await browser.shows(cells(7, "odd"), ["20", "60"]);
  await saved();

  // The editor loads the full value of a long string, and conflict detection covers a change at its end.
  await focus(1, 6);
  await browser.press("Enter");
  await browser.until("document.activeElement.value?.length === 5000");
  await browser.type("short");
  await browser.press("Enter");
  await column("UPDATE kinds SET note = substr(note, 2) || 'è' WHERE id = 1");
  await browser.click("Save");
  await browser.click("Undo my change");
  await saved();

  // Likewise for a string that is not valid UTF-8.
  await column("UPDATE kinds SET note = CAST(x'ff41' AS TEXT) WHERE id = 1");
  await browser.shows(cells(6, "1"), ["\ufffdA"]);
  await write(1, 4, "11");
  await column("UPDATE kinds SET note = 'mended' WHERE id = 1");
  await browser.click("Save");
  await browser.see("note is now 'mended'.");
  await browser.click("Undo my change");
  await saved();
}

async function foreignKeys() {
  await open("parts");
  // Only one of two identical rows is changed.
  await write(2, 1, "screw");
  await browser.click("Save");
  await saved();
  assert.deepEqual(await column("SELECT name FROM parts"), ["bolt", "screw", "nut"]);
  await browser.click(`Show referenced row in A "B"/c?d%`);
  await browser.shows(cells(3), ["second"]);
  // Changes to several tables form one transaction. A cascade from the first must not make the second fail.
  await remove(1);
  await browser.click("Undo");
  await browser.until(`!document.querySelector("tr.delete")`);
  await browser.click("Show row 1");
  await browser.click("parts");
  await browser.shows(cells(1), ["bolt", "screw"]);
  await open(ODD);
  await remove(2);
  await open("parts");
  await remove(1);
  await browser.shows(".edits code", [
    `DELETE FROM "a ""b""/c?d%" WHERE "x.y" = x'02' AND "order" = '50%';`,
    "DELETE FROM parts WHERE rowid = 1;",
  ]);
  await browser.click("Save");
  await browser.shows(cells(1), ["nut"]);
  await saved();
}

async function importAndExport() {
  await browser.drop(
    "toys.csv",
    '\ufeffname;zip;n;price\r\n"Kite; ""red""\nbig";01234;9007199254740993;1.5\r\n"";7;;2\r\n',
  );
  await browser.see("CREATE TABLE toys(name TEXT, zip TEXT, n INTEGER, price REAL);");
  await browser.shows(".preview td:first-child", ['Kite; "red"⏎big', ""]);
  await browser.click("Import");
  await browser.see("Imported 2 rows.");
  await browser.shows(".rows h2", ["toys"]);
  await browser.click("Export");
  await browser.click("Export");
  const file = readFileSync(await browser.downloaded("toys.csv"), "utf8");
  assert.equal(file, 'name,zip,n,price\r\n"Kite; ""red""\nbig",01234,9007199254740993,1.5\r\n"",7,,2.0\r\n');

  await browser.drop("rates.tsv", 'name\trate\n"a\t.097\nb"\tNA\n');
  await browser.select("Quotes", "None");
  await browser.see("CREATE TABLE rates(name TEXT, rate REAL);");
  await browser.shows(".preview td:first-child", ['"a', 'b"']);
  await browser.see("Reading NA as NULL in column rate.");
  await browser.click("Cancel");
  await browser.drop("broken.csv", "a,b\n1,2\n3\n");
  await browser.see("Line 3: expected 2 fields, found 1.");
  await browser.click("Cancel");
  for (const [mark, encoding] of [
    ["", "latin1"],
    ["\ufeff", "utf16le"],
  ]) {
    await browser.drop("towns.csv", Buffer.from(`${mark}town,n\nKöln,1\n`, encoding));
    await browser.shows(".preview td:first-child", ["Köln"]);
    await browser.click("Cancel");
  }
  await browser.drop("mixed.csv", Buffer.concat([Buffer.from("town\nKöln\n"), Buffer.from("Genève\n", "latin1")]));
  await browser.see("Line 3 is not valid UTF-8");
  await browser.drop("kinds.csv", "ID,name,data\n7,new,AP8=\n1,old,\n");
  await browser.see("INSERT INTO kinds(id, name, data)");
  await browser.click("Import");
  await browser.see("Line 3: UNIQUE constraint failed");
  assert.deepEqual(await column("SELECT name FROM kinds WHERE id = 7"), []);
  await browser.tabTo("Skip duplicate keys");
  await browser.press(" ");
  await browser.click("Import");
  await browser.see("Imported 1 row, skipped 1 row.");

  await browser.shows(".rows h2", ["kinds"]);
  await filter("name", "starts with", "NE");
  await browser.click("Export");
  await browser.select("Format", "SQL (INSERT statements)");
  await browser.click("Export");
  assert.equal(
    readFileSync(await browser.downloaded("kinds.sql"), "utf8"),
    "INSERT INTO kinds (id, name, price, stock, data, note) VALUES (7, 'new', NULL, 5, x'00ff', NULL);\n",
  );
}

// Returns the selector for a table column (1-based). `rows` is an :nth-child() argument.
function cells(column, rows = "n") {
  return `.sheet tbody tr:nth-child(${rows}) td:nth-child(${column + 1})`;
}

async function open(table) {
  await browser.click(table);
  await browser.shows(".rows h2, .chip", [table]);
  await browser.until(`Boolean(document.querySelector(".sheet table"))`);
}

async function filter(column, condition, value) {
  await browser.click("Filter");
  await browser.select("Column", column);
  await browser.select("Condition", condition);
  if (value !== undefined) await browser.fill({ Value: value });
  await browser.click("Apply");
  await browser.until(`!document.querySelector("dialog")`);
}

function focus(row, column) {
  return browser.value(`document.querySelector(${JSON.stringify(cells(column, row))}).focus()`);
}

async function write(row, column, text) {
  await focus(row, column);
  await browser.press("Enter");
  await browser.until(`document.activeElement.tagName === "TEXTAREA"`);
  await browser.type(text);
  await browser.press("Enter");
}

async function remove(row) {
  await focus(row, 1);
  await browser.press(" ");
  await browser.click("Delete 1 row");
}

// Waits until all changes are saved and the rows have been reloaded.
function saved() {
  return browser.until(
    `document.querySelector(".edits").hidden && document.querySelector(".sheet").ariaBusy === "false"`,
  );
}

async function send(method, path, body) {
  const response = await fetch(`${db}/${path}`, { method, body });
  assert.ok(response.ok, await response.clone().text());
  return response.json();
}

async function column(sql) {
  return (await send("POST", "query", JSON.stringify({ sql }))).rows.flat();
}
