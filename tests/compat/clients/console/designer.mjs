// Creates, alters and drops tables in the table editor, and reads the schema diagram. Results are checked against the
// server.

import assert from "node:assert/strict";

const ODD = `a "b"/c`;
const PEOPLE = `CREATE TABLE people( -- a comment, with (brackets
  id INTEGER PRIMARY KEY AUTOINCREMENT,
  [full, name] VARCHAR(20) CONSTRAINT named NOT NULL ON CONFLICT FAIL COLLATE NOCASE UNIQUE /* , */ DEFAULT 'a,  (b',
  boss DEFAULT NULL REFERENCES people ON DELETE SET NULL ON UPDATE SET DEFAULT NOT DEFERRABLE,
  age TEXT CHECK (age IS NOT NULL AND age <> '') DEFAULT (1 + 1),
  one, other, spare, twice AS (id * 2), CHECK (id > 0))`;

let browser;
// Runs a statement in the database that the page shows, and returns all values.
let column;

export async function useDesigner(opened, query) {
  [browser, column] = [opened, query];
  await create();
  await alter();
  await diagram();
  await drop();
}

async function create() {
  await browser.click("New table");
  await browser.set("Table name", ODD);
  await addColumn(2, "order", "TEXT", "007");
  await browser.set("Primary key: column 2", true);
  await addColumn(3, "x.y", "BLOB", "x'00ff'");
  await addColumn(4, "big", "INTEGER", "-9223372036854775807");
  await addColumn(5, "note", "TEXT", "it's");
  await addColumn(6, "day", "TEXT", "date(0, 'unixepoch')");
  await browser.set("WITHOUT ROWID", true);
  await browser.set("STRICT", true);
  await browser.click("Add index");
  for (const name of ["big", "order"]) await browser.select("Columns of index 1", name);
  const [shown] = await browser.texts(".statements pre");
  await browser.click("Create");
  await browser.shows(".rows h2", [ODD]);
  assert.deepEqual(await column("SELECT group_concat(sql || ';', char(10)) FROM sqlite_schema"), [shown]);
  assert.match(shown, /PRIMARY KEY \(id, "order"\)\n\) STRICT, WITHOUT ROWID;\nCREATE INDEX .* \(big, "order"\);$/);

  await browser.click("Add row");
  await browser.fill({ id: "9007199254740993" });
  await browser.press("Enter");
  await browser.click("Save");
  const row = ["9007199254740993", "007", "x'00ff'", "-9223372036854775807", "it's", "1970-01-01"];
  await browser.shows(".sheet tbody td:not(.open)", row);
}

async function alter() {
  await column(PEOPLE);
  await column("CREATE INDEX by_spare ON people(spare)");
  await column("INSERT INTO people VALUES(1, 'Ann', NULL, '41', 'was one', 'was other', 0)");
  await browser.click("Tables");
  await editTable("people");
  await browser.set("Table name", "People");
  await browser.set("Not null: column 2", false);
  await browser.set("Type of column 3", "INTEGER");
  await browser.set("Default of column 3", "");
  await browser.set("Name of column 4", "group");
  await browser.set("Type of column 4", "INTEGER");
  await browser.set("Default of column 4", "18");
  await browser.set("Name of column 5", "other");
  await browser.set("Name of column 6", "one");
  await browser.click("Drop column 7");
  await addColumn(9, "mentor", "INTEGER", "");
  await browser.set("Unique: column 9", true);
  await browser.select("Parent of column 9", "(this table)");
  // A failure undoes the earlier statements too.
  await browser.click("Apply");
  await browser.see("in index by_spare");
  assert.deepEqual(await column("SELECT sql FROM sqlite_schema WHERE name = 'people'"), [PEOPLE]);
  await browser.click("Drop index 1");
  // Constraints that the form does not show are kept.
  const [shown] = await browser.texts(".statements pre");
  assert.deepEqual(
    shown
      .split("\n")
      .slice(0, 3)
      .map((sql) => sql.replace(/.*? TO /, "")),
    [
      `"full, name" VARCHAR(20) COLLATE NOCASE UNIQUE DEFAULT 'a,  (b';`,
      "boss INTEGER REFERENCES people ON DELETE SET NULL ON UPDATE SET DEFAULT NOT DEFERRABLE;",
      "age INTEGER DEFAULT 18 CHECK (age IS NOT NULL AND age <> '');",
    ],
  );
  await browser.click("Apply");
  await browser.shows(".rows h2", ["People"]);
  assert.deepEqual(await column(`SELECT "group", one, other, mentor FROM People`), [41, "was other", "was one", null]);
  assert.deepEqual(await column(`INSERT INTO People("full, name") VALUES(NULL) RETURNING "group"`), [18]);
  await assert.rejects(column(`UPDATE People SET "group" = ''`), /CHECK/);
  await assert.rejects(column("UPDATE People SET mentor = 1"), /UNIQUE/);
  await assert.rejects(column("UPDATE People SET mentor = 9 WHERE id = 1"), /FOREIGN KEY/);

  await editTable(ODD);
  await browser.set("Default of column 5", "mine");
  await column(`ALTER TABLE "a ""b""/c" ALTER COLUMN note TO note TEXT NOT NULL`);
  await browser.click("Apply");
  await browser.see("Someone else changed this table");
  await browser.click("Cancel");
}

// The schema has a cycle, a composite key, a self-reference, a missing parent and a table without relations.
async function diagram() {
  await column(`CREATE TABLE teams(id INTEGER PRIMARY KEY, lead REFERENCES PEOPLE, a, b, lost REFERENCES nowhere,
    FOREIGN KEY(a, b) REFERENCES "a ""b""/c")`);
  await column("CREATE TABLE desks(id INTEGER PRIMARY KEY, team REFERENCES teams(id))");
  await column("ALTER TABLE People ADD COLUMN desk REFERENCES desks");
  await column("CREATE TABLE alone(n)");
  await browser.click("Schema");
  await browser.see("5 tables, 6 foreign keys");
  assert.deepEqual((await browser.texts(".edge title")).sort(), [
    "People (boss) references People (id)",
    "People (desk) references desks (id)",
    "People (mentor) references People (id)",
    "desks (team) references teams (id)",
    `teams (a, b) references ${ODD} (id, order)`,
    "teams (lead) references People (id)",
  ]);
  const { boxes, ends } = await browser.value(`({
    boxes: [...document.querySelectorAll(".diagram section")].map((box) => box.getBoundingClientRect().toJSON()),
    ends: [...document.querySelectorAll(".edge")].map((edge) => [edge.textContent, ...[0, 1e6].map((length) => {
      const { x, y } = edge.getPointAtLength(length).matrixTransform(edge.getScreenCTM());
      const touches = ({ left, right, top, bottom }) => x > left - 12 && x < right + 12 && y > top && y < bottom;
      const row = [...document.querySelectorAll(".diagram li")].find((row) => touches(row.getBoundingClientRect()));
      return row?.closest("section").firstChild.textContent + " (" + row?.children[1].textContent;
    })]),
  })`);
  for (const [title, from, to] of ends)
    assert.ok(title.startsWith(from) && title.includes(`references ${to}`), `${title}: ${from}, ${to}`);
  const overlap = (a, b) => a !== b && a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
  assert.ok(boxes.every((one) => !boxes.some((other) => overlap(one, other))));
  await browser.set("Find a table", "DESK");
  await browser.shows(".diagram a", ["desks", "teams", "People"]);
}

async function drop() {
  await editTable("desks");
  await browser.click("Drop table");
  await browser.see("It is referenced by People");
  await browser.shows("dialog pre", ["DROP TABLE desks;"]);
  await browser.click("Drop");
  await browser.see("Dropped table desks.");
  assert.deepEqual(await column("SELECT name FROM sqlite_schema WHERE name = 'desks'"), []);
}

async function editTable(name) {
  await browser.click(name);
  await browser.shows(".rows h2", [name]);
  await browser.click("Edit table");
  await browser.see("No changes yet.");
}

async function addColumn(position, name, type, initial) {
  await browser.click("Add column");
  await browser.set(`Name of column ${position}`, name);
  await browser.set(`Type of column ${position}`, type);
  await browser.set(`Default of column ${position}`, initial);
}
