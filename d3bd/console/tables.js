// Browses the tables of a database, a page at a time.

import { path, read } from "./api.js";
import { h, number, problem } from "./dom.js";
import { grid, run, showRow } from "./results.js";
import { may } from "./session.js";
import { draft } from "./sql.js";

const PAGE = 100;
// The number of tables from which on the list has a filter.
const MANY = 15;
// The most tables that are listed.
const TABLES_MAX = 10_000;
// The most characters of a text, and bytes of a BLOB, that a page fetches.
const TEXT_BYTES = 201;
const BLOB_BYTES = 34;

const quoted = (name) => `"${name.replaceAll('"', '""')}"`;

export async function showTables(place, { name: db }, [chosen], signal) {
  const sql =
    "SELECT name, type, wr FROM temp.pragma_table_list WHERE schema = 'main' AND type <> 'shadow' " +
    "AND name NOT LIKE 'sqlite\\_%' ESCAPE '\\' ORDER BY name COLLATE NOCASE";
  const found = await run(db, sql, [], { rows: TABLES_MAX, signal });
  const tables = found.rows.map(([name, type, wr]) => ({ name, type, keyed: String(wr) === "1" }));
  if (tables.length === 0) {
    const link = h("a", { href: path`#/db/${db}/sql` }, "Write SQL");
    place.append(
      h(
        "section",
        { class: "welcome" },
        h("h2", {}, "This database has no tables yet"),
        may("writer", db) && h("p", {}, link, " to create one, for example:"),
        may("writer", db) && h("pre", {}, "CREATE TABLE users(id INTEGER PRIMARY KEY, name TEXT)"),
      ),
    );
    return;
  }
  if (tables.length === 1) chosen ??= tables[0].name;
  const link = ({ name, type }) =>
    h(
      "li",
      {},
      h("a", { href: path`#/db/${db}/tables/${name}`, "aria-current": name === chosen && "page" }, name),
      type !== "table" && h("small", {}, type),
    );
  const items = h("ul", {}, tables.map(link));
  const filter = h("input", { type: "search", placeholder: "Find a table", "aria-label": "Find a table" });
  filter.addEventListener("input", () => {
    const part = filter.value.toLowerCase();
    for (const [index, item] of [...items.children].entries()) {
      item.hidden = !tables[index].name.toLowerCase().includes(part);
    }
  });
  const side = h("nav", { class: "side", "aria-label": "Tables" }, tables.length > MANY && filter, items);
  const rows = h("section", { class: "rows" });
  place.append(h("div", { class: chosen === undefined ? "split" : "split chosen" }, side, rows));
  if (chosen === undefined) {
    rows.append(h("p", { class: "empty" }, "Choose a table to see its rows."));
    return;
  }
  const table = tables.find(({ name }) => name === chosen);
  if (!table) {
    rows.append(h("p", { class: "empty" }, `There is no table ${chosen}.`));
    return;
  }
  await showTable(rows, db, table, signal);
}

async function showTable(place, db, table, signal) {
  const sql = "SELECT name, type, pk FROM temp.pragma_table_xinfo(?) WHERE hidden <> 1 ORDER BY cid";
  const columns = (await run(db, sql, [table.name], { rows: 2000, signal })).rows.map(([name, type, pk]) => ({
    name,
    type,
    pk: Number(pk),
  }));
  const pages = new Pages(db, table, columns, signal);
  const content = h("div", {});
  const position = h("span", { class: "position", role: "status" });
  const button = (text, from) => h("button", { onclick: () => turn(from) }, text);
  const first = button("First", () => pages.load(false));
  const previous = button("Previous", () => pages.load(true, pages.first));
  const next = button("Next", () => pages.load(false, pages.last));
  const last = button("Last", () => pages.load(true));
  last.hidden = !pages.key;
  const counting = h("button", { class: "plain", onclick: count }, "Count the rows");
  const query = h("a", { class: "button", href: path`#/db/${db}/sql` }, "Query");
  query.addEventListener("click", () => draft(db, `SELECT * FROM ${quoted(table.name)} LIMIT 100`));

  async function turn(from) {
    try {
      const rows = await from();
      const names = columns.map(({ name, type }) => (type ? [name, " ", h("small", {}, type)] : name));
      const open = async (index) => {
        const values = await pages.whole(index);
        if (values)
          showRow(
            columns.map(({ name }) => name),
            values,
          );
      };
      content.replaceChildren(
        rows.length > 0
          ? grid(`Rows of ${table.name}`, names, rows, open)
          : h("p", { class: "empty" }, "There are no rows."),
      );
      position.textContent = pages.position();
      first.disabled = previous.disabled = !pages.hasPrevious;
      next.disabled = last.disabled = !pages.hasNext;
    } catch (error) {
      content.replaceChildren(problem(error));
    }
  }

  async function count() {
    counting.disabled = true;
    counting.textContent = "Counting…";
    try {
      const found = await run(db, `SELECT count(*) FROM ${quoted(table.name)}`, [], { rows: 1, signal });
      counting.replaceWith(h("span", {}, `${number(Number(found.rows[0][0]))} rows`));
    } catch (error) {
      counting.textContent = "Counting took too long";
    }
  }

  const schema = (await (await read(path`v1/db/${db}/schema`, { signal })).json()).objects;
  const definitions = schema
    .filter(({ table: of, sql: text }) => of === table.name && text)
    .map(({ sql: text }) => `${text};`);
  place.append(
    h("div", { class: "head" }, h("h2", {}, table.name), h("div", { class: "tools" }, counting, query)),
    h("details", {}, h("summary", {}, "Definition"), h("pre", {}, definitions.join("\n\n"))),
    content,
    h("div", { class: "pager" }, first, previous, next, last, position),
  );
  await turn(() => pages.load(false));
}

// Reads a table in the order of its key, from the last row that was seen on. So each page costs the same, however
// large the table is. A view has no key, and its rows are counted off.
class Pages {
  constructor(db, { name, type, keyed }, columns, signal) {
    this.db = db;
    this.table = quoted(name);
    this.columns = columns;
    this.signal = signal;
    this.key = type === "view" ? undefined : keyed ? primaryKey(columns) : rowid(columns);
    this.offset = 0;
  }

  // Reads the page after a key, or the one before it if `back`. Without a key, it is the first or the last one.
  async load(back, from) {
    const values = this.columns.map(({ name }) => excerpt(quoted(name)));
    const key = this.key ?? [];
    let rest;
    let args = [];
    if (this.key) {
      if (from) {
        rest = `WHERE (${key}) ${back ? "<" : ">"} (${key.map(() => "?")})`;
        args = from;
      }
      rest = `${rest ?? ""} ORDER BY ${key.map((column) => (back ? `${column} DESC` : column))} LIMIT ${PAGE + 1}`;
    } else {
      this.offset = from ? Math.max(0, this.offset + (back ? -PAGE : PAGE)) : 0;
      rest = `LIMIT ${PAGE + 1} OFFSET ${this.offset}`;
    }
    const sql = `SELECT ${[...key, ...values]} FROM ${this.table} ${rest}`;
    const { rows, more } = await run(this.db, sql, args, { rows: PAGE, signal: this.signal });
    if (this.key) {
      if (back) rows.reverse();
      this.hasPrevious = back ? more : from !== undefined;
      this.hasNext = back ? from !== undefined : more;
    } else {
      this.hasPrevious = this.offset > 0;
      this.hasNext = more;
    }
    this.keys = rows.map((row) => row.slice(0, key.length));
    this.first = this.keys[0] ?? from;
    this.last = this.keys.at(-1) ?? from;
    this.shown = rows.map((row) => row.slice(key.length));
    return this.shown;
  }

  // Where the page lies in the table.
  position() {
    if (this.keys.length === 0) return "";
    if (!this.key) return `rows ${this.offset + 1} to ${this.offset + this.keys.length}`;
    const [name] = this.key;
    return `${name.replaceAll('"', "")} ${this.first[0]} to ${this.last[0]}`;
  }

  // One row with its whole values.
  async whole(index) {
    if (!this.key) return this.shown[index];
    const columns = this.columns.map(({ name }) => quoted(name));
    const sql = `SELECT ${columns} FROM ${this.table} WHERE (${this.key}) = (${this.key.map(() => "?")})`;
    return (await run(this.db, sql, this.keys[index], { rows: 1, signal: this.signal })).rows[0];
  }
}

// The name of the row id, unless columns have all of its names.
function rowid(columns) {
  const taken = new Set(columns.map(({ name }) => name.toLowerCase()));
  const free = ["rowid", "_rowid_", "oid"].find((name) => !taken.has(name));
  return free && [free];
}

function primaryKey(columns) {
  const key = columns.filter(({ pk }) => pk > 0).sort((one, other) => one.pk - other.pk);
  return key.length > 0 ? key.map(({ name }) => quoted(name)) : undefined;
}

// The beginning of a value, so that large ones are not fetched for a page. For an empty BLOB, substr() returns NULL.
function excerpt(column) {
  const text = `substr(${column}, 1, ${TEXT_BYTES})`;
  const blob = `ifnull(substr(${column}, 1, ${BLOB_BYTES}), x'')`;
  return `CASE typeof(${column}) WHEN 'text' THEN ${text} WHEN 'blob' THEN ${blob} ELSE ${column} END`;
}
