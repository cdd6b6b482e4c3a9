// The tables tab of a database: a table list next to the selected table's rows.

import { path } from "./api.js";
import { alterTable, createTable } from "./designer.js";
import { h, onDrop, errorBox } from "./dom.js";
import { editsOf } from "./edits.js";
import { chooseFile, importFiles } from "./import.js";
import { showRows } from "./rows.js";
import { describe, listTables, mayWrite } from "./schema.js";
import { named } from "./syntax.js";

// The list gets a filter box above this many tables.
const MANY = 15;
// On narrow screens, either the list or the rows are shown. Must match the breakpoint in tables.css.
const NARROW = matchMedia("(max-width: 46rem)");

export async function showTables(container, info, [chosen], signal) {
  const db = info.name;
  const tables = await listTables(db, signal);
  if (tables.length === 1 || !NARROW.matches) chosen ??= tables[0]?.name;
  const table = chosen === undefined ? undefined : named(tables, chosen);
  const importFile = (shown) => chooseFile((files) => importFiles(db, tables, files, { shown, intended: true }));
  const drop = (files) => importFiles(db, tables, files, { shown: table });
  if (mayWrite(db)) onDrop("Drop a CSV or JSON file to import it", signal, drop);
  if (tables.length === 0) {
    container.append(welcome(db, () => importFile(), signal));
    return;
  }

  const rows = h("section", { class: "rows" });
  const side = sideList(tables, table);
  if (mayWrite(db)) {
    side.append(
      h("button", { class: "plain", onclick: () => createTable(db, signal) }, "New table"),
      h("button", { class: "plain", onclick: () => importFile() }, "New table from file"),
    );
  }
  container.append(h("div", { class: table ? "split chosen" : "split" }, side, rows));
  side.querySelector("[aria-current]")?.scrollIntoView({ block: "nearest" });
  if (!table) {
    const text = chosen === undefined ? "Select a table to see its rows." : `Table ${chosen} not found.`;
    rows.append(h("p", { class: "empty" }, text));
    return;
  }
  try {
    const edits = editsOf(info);
    const alter = table.type === "table" && mayWrite(db) && (() => alterTable(table, edits, signal));
    const options = { edits, importFile: () => importFile(table), alter, signal };
    await showRows(rows, await describe(table, signal), options);
  } catch (error) {
    rows.append(errorBox(error));
  }
}

function sideList(tables, chosen) {
  const items = tables.map((table) => {
    const { db, name, type } = table;
    const link = { href: path`#/db/${db}/tables/${name}`, "aria-current": table === chosen && "page" };
    return h("li", {}, h("a", link, name), type !== "table" && h("small", {}, type));
  });
  const filter = h("input", { type: "search", placeholder: "Find a table", "aria-label": "Find a table" });
  filter.addEventListener("input", () => {
    const part = filter.value.toLowerCase();
    for (const [index, item] of items.entries()) item.hidden = !tables[index].name.toLowerCase().includes(part);
  });
  return h("nav", { class: "side", "aria-label": "Tables" }, tables.length > MANY && filter, h("ul", {}, items));
}

function welcome(db, importFile, signal) {
  const ways = [
    h("p", {}, "Drop a CSV or JSON file onto this page, or ", h("a", { href: path`#/db/${db}/sql` }, "write SQL"), " such as:"),
    h("pre", {}, "CREATE TABLE users(id INTEGER PRIMARY KEY, name TEXT)"),
    h(
      "p",
      {},
      h("button", { class: "primary", onclick: () => createTable(db, signal) }, "New table"),
      " ",
      h("button", { onclick: importFile }, "New table from file"),
    ),
  ];
  return h("section", { class: "welcome" }, h("h2", {}, "This database has no tables yet"), mayWrite(db) && ways);
}
