// The tables of a database, beside the rows of one of them.

import { path } from "./api.js";
import { h, onDrop, problem } from "./dom.js";
import { editsOf } from "./edits.js";
import { chooseFile, importFiles } from "./import.js";
import { showRows } from "./rows.js";
import { describe, listTables, mayWrite } from "./schema.js";
import { named } from "./syntax.js";

// The number of tables from which on the list has a filter.
const MANY = 15;
// On such a screen the list and the rows take turns. tables.css has the same width.
const NARROW = matchMedia("(max-width: 46rem)");

export async function showTables(place, info, [chosen], signal) {
  const db = info.name;
  const tables = await listTables(db, signal);
  if (tables.length === 1 || !NARROW.matches) chosen ??= tables[0]?.name;
  const table = chosen === undefined ? undefined : named(tables, chosen);
  const importFile = (shown) => chooseFile((files) => importFiles(db, tables, files, { shown, intended: true }));
  const drop = (files) => importFiles(db, tables, files, { shown: table });
  if (mayWrite(db)) onDrop("Drop a CSV file to import it", signal, drop);
  if (tables.length === 0) {
    place.append(welcome(db, () => importFile()));
    return;
  }

  const rows = h("section", { class: "rows" });
  const side = sideList(tables, table);
  if (mayWrite(db)) side.append(h("button", { class: "plain", onclick: () => importFile() }, "New table from CSV"));
  place.append(h("div", { class: table ? "split chosen" : "split" }, side, rows));
  side.querySelector("[aria-current]")?.scrollIntoView({ block: "nearest" });
  if (!table) {
    const text = chosen === undefined ? "Choose a table to see its rows." : `There is no table ${chosen}.`;
    rows.append(h("p", { class: "empty" }, text));
    return;
  }
  try {
    const options = { edits: editsOf(info), importFile: () => importFile(table), signal };
    await showRows(rows, await describe(table, signal), options);
  } catch (error) {
    rows.append(problem(error));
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

function welcome(db, importFile) {
  const ways = [
    h("p", {}, "Drop a CSV file onto this page, or ", h("a", { href: path`#/db/${db}/sql` }, "write SQL"), " such as:"),
    h("pre", {}, "CREATE TABLE users(id INTEGER PRIMARY KEY, name TEXT)"),
    h("p", {}, h("button", { class: "primary", onclick: importFile }, "New table from CSV")),
  ];
  return h("section", { class: "welcome" }, h("h2", {}, "This database has no tables yet"), mayWrite(db) && ways);
}
