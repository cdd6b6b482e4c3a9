// A table view's filters, sort order and page, and the queries that implement them. The state is kept in the URL, as in
// #/db/shop/tables/items?gt.price=5&sort=name&page=2.

import { path } from "./api.js";
import { run } from "./query.js";
import { named } from "./syntax.js";
import { userError } from "./upload.js";
import { blobIn, blobOfHex, Excerpt, numberIn, statement, textOf } from "./values.js";

export const PAGE = 100;
// Longer text and BLOB values are truncated in a page.
const TEXT_BYTES_MAX = 1000;
const BLOB_BYTES_MAX = 64;
// From this offset on, pages in the second half of the table are read from the end.
const FAR = 10_000;

const compare = (sign) => (column, text, bind) => `${column.sql} ${sign} ${bind(interpretations(column, text)[0])}`;

// The label and SQL generator for each filter operator.
export const OPERATORS = {
  eq: ["=", (column, text, bind) => among(column, interpretations(column, text), bind)],
  ne: ["≠", differs],
  lt: ["<", compare("<")],
  le: ["≤", compare("<=")],
  gt: [">", compare(">")],
  ge: ["≥", compare(">=")],
  has: ["contains", (column, text, bind) => like(column, "%", text, bind)],
  starts: ["starts with", (column, text, bind) => like(column, "", text, bind)],
  in: [
    "is one of",
    (column, text, bind) =>
      among(
        column,
        text.split(/\s*,\s*/).flatMap((item) => interpretations(column, item)),
        bind,
      ),
  ],
  null: ["is NULL", (column) => `${column.sql} IS NULL`],
  notnull: ["is not NULL", (column) => `${column.sql} IS NOT NULL`],
};

// Returns the values that input could mean in a column, most likely first. In an untyped column, 7 and '7' differ.
function interpretations({ kind }, text) {
  if (kind === "text") return [text];
  const value = numberIn(text) ?? blobIn(text);
  if (value === undefined) return [text];
  return kind === "any" || kind === "blob" ? [value, text] : [value];
}

function among(column, values, bind) {
  return values.length === 1
    ? `${column.sql} = ${bind(values[0])}`
    : `${column.sql} IN (${values.map(bind).join(", ")})`;
}

// Unlike <>, this keeps NULL rows, as users expect.
function differs(column, text, bind) {
  return interpretations(column, text)
    .map((value) => `${column.sql} IS NOT ${bind(value)}`)
    .join(" AND ");
}

function like(column, before, text, bind) {
  const escaped = text.replace(/[\\%_]/g, "\\$&");
  return `${column.sql} LIKE ${bind(`${before}${escaped}%`)}${escaped === text ? "" : " ESCAPE '\\'"}`;
}

// Returns the URL of the rows that a foreign key references, or undefined if part of the key is NULL.
export function follow(db, { here, other, there }, values) {
  const key = here.map((index) => values[index]);
  if (key.some((value) => value === null || value === undefined || value instanceof Excerpt)) return undefined;
  const filters = there.map((column, index) => [`eq.${column}`, textOf(key[index])]);
  return `${path`#/db/${db}/tables/${other}`}?${new URLSearchParams(filters)}`;
}

export class Listing {
  // Number of matching rows, once counted.
  total;

  constructor(table, address) {
    const parameters = new URLSearchParams(/\?.*/.exec(address)?.[0]);
    this.table = table;
    this.find = parameters.get("find") ?? "";
    this.sort = table.columns.find(({ name }) => name === parameters.get("sort"));
    this.descending = parameters.has("desc");
    this.page = Math.max(1, parseInt(parameters.get("page")) || 1);
    this.filters = [...parameters].flatMap(([key, text]) => {
      const [, operator, name] = /^(\w+)\.(.*)$/s.exec(key) ?? [];
      return Object.hasOwn(OPERATORS, operator) ? [{ name, operator, text }] : [];
    });
  }

  get address() {
    const parameters = new URLSearchParams(
      this.filters.map(({ name, operator, text }) => [`${operator}.${name}`, text]),
    );
    if (this.find) parameters.set("find", this.find);
    if (this.sort) parameters.set("sort", this.sort.name);
    if (this.sort && this.descending) parameters.set("desc", "1");
    if (this.page > 1) parameters.set("page", this.page);
    return `${path`#/db/${this.table.db}/tables/${this.table.name}`}?${parameters}`.replace(/\?$/, "");
  }

  get offset() {
    return (this.page - 1) * PAGE;
  }

  get isFiltered() {
    return this.filters.length > 0 || this.find !== "";
  }

  // Returns a human-readable SELECT for all matching rows.
  select(columns = "*") {
    return statement((bind) => `SELECT ${columns} ${this.#from(bind)}${this.sort ? this.#order(false) : ""}`);
  }

  async count(signal) {
    const { rows } = await this.#run((bind) => `SELECT count(*) ${this.#from(bind)}`, signal);
    this.total = Number(rows[0][0]);
  }

  // Loads the page's rows, and whether more follow. OFFSET scans every skipped row, so late pages are read in reverse
  // order.
  async load(signal) {
    const { key, columns, sql } = this.table;
    const { offset } = this;
    const mayReverse = offset >= FAR && key.length > 0;
    if (mayReverse) await this.count(signal);
    const left = Math.max(0, this.total - offset);
    const reverse = mayReverse && left < offset;
    const [limit, skipped] = reverse ? [Math.min(PAGE, left), Math.max(0, left - PAGE)] : [PAGE + 1, offset];
    const order = this.#order(reverse);
    const { rows } = await this.#run((bind) => {
      let rest = `${this.#from(bind)}${order} LIMIT ${limit} OFFSET ${skipped}`;
      // Sorting keys is several times faster than sorting whole rows.
      if (this.sort && key.length > 0) rest = `FROM ${sql} WHERE (${key}) IN (SELECT ${key} ${rest})${order}`;
      return `SELECT ${[...key, ...columns.map(shortened)]} ${rest}`;
    }, signal);
    if (reverse) rows.reverse();
    const found = rows.slice(0, PAGE).map((row, index) => ({ ...this.#row(row), position: offset + index }));
    return { rows: found, more: reverse ? left > PAGE : rows.length > PAGE };
  }

  // Refetches a row. Returns undefined if it no longer exists.
  async current(row, signal) {
    const { key, columns, sql } = this.table;
    const write = (bind) =>
      `SELECT ${[...key, ...columns.map(shortened)]} FROM ${sql} WHERE ${byKey(this.table, row, bind)}`;
    const [found] = (await this.#run(write, signal)).rows;
    return found && this.#row(found);
  }

  // Sets `row.whole` to the row's untruncated values.
  async complete(row, signal) {
    if (!row.values.some((value) => value instanceof Excerpt)) row.whole = row.values;
    if (row.whole) return;
    const { key, columns, sql } = this.table;
    const rest = (bind) =>
      key.length > 0
        ? `FROM ${sql} WHERE ${unchanged(this.table, row, bind)}`
        : `${this.#from(bind)}${this.#order(false)} LIMIT 1 OFFSET ${row.position}`;
    [row.whole] = (await this.#run((bind) => `SELECT ${columns.map(({ sql }) => sql)} ${rest(bind)}`, signal)).rows;
    if (!row.whole) throw userError("This row has changed", "Refresh the table to see its current values.");
  }

  #run(write, signal) {
    const { sql, args } = statement(write);
    return run(this.table.db, sql, args, { signal });
  }

  #row(selected) {
    const key = selected.slice(0, this.table.key.length);
    return { id: this.table.shape + JSON.stringify(key), key, values: selected.slice(key.length).map(unshortened) };
  }

  #from(bind) {
    const { name: table, columns, sql } = this.table;
    const conditions = this.filters.map(({ name, operator, text }) => {
      const column = named(columns, name);
      if (!column) throw userError("Invalid filter", `${table} has no column ${name}.`, "Remove the filter.");
      return OPERATORS[operator][1](column, text, bind);
    });
    if (this.find) {
      const searched = columns.filter(({ kind }) => kind !== "blob");
      conditions.push(
        `(${
          joined(
            searched.map((column) => like(column, "%", this.find, bind)),
            "OR",
          ) || "0"
        })`,
      );
    }
    return `FROM ${sql}${conditions.length > 0 ? ` WHERE ${conditions.join(" AND ")}` : ""}`;
  }

  // The key breaks ties, so that no row appears on two pages. It uses the same direction, so that an index can be used.
  #order(reverse) {
    const terms = [...new Set([...(this.sort ? [this.sort.sql] : []), ...this.table.key])];
    const direction = (this.sort !== undefined && this.descending) !== reverse ? " DESC" : "";
    return terms.length > 0 ? ` ORDER BY ${terms.map((term) => term + direction).join(", ")}` : "";
  }
}

// Selects a column without fetching large values. Text and BLOBs are encoded as "t" or "b", the full size if truncated,
// a space, and the value or its prefix.
function shortened({ sql }) {
  const cut = (bytes) => `iif(octet_length(${sql}) > ${bytes}, octet_length(${sql}), '')`;
  const text = `iif(octet_length(${sql}) > ${TEXT_BYTES_MAX}, substr(${sql}, 1, ${TEXT_BYTES_MAX}), ${sql})`;
  return `CASE typeof(${sql}) WHEN 'text' THEN 't' || ${cut(TEXT_BYTES_MAX)} || ' ' || ${text}
    WHEN 'blob' THEN 'b' || ${cut(BLOB_BYTES_MAX)} || ' ' || hex(substr(${sql}, 1, ${BLOB_BYTES_MAX})) ELSE ${sql} END`;
}

function unshortened(value) {
  if (typeof value !== "string") return value;
  const [, type, bytes, rest] = /^(.)(\d*) (.*)$/s.exec(value);
  const head = type === "b" ? blobOfHex(rest) : rest;
  return bytes === "" ? head : new Excerpt(head, Number(bytes));
}

// Returns the WHERE condition that identifies a row.
export function byKey({ key }, row, bind) {
  return key.map((sql, index) => `${sql} = ${bind(row.key[index])}`).join(" AND ");
}

// Maximum total size of long values compared in a condition.
const COMPARED_BYTES_MAX = 500_000;
// SQLite limits patterns to 50,000 bytes.
const PATTERN_LETTERS_MAX = 10_000;

// Returns a WHERE condition that matches a row only if it still has the values that the console read.
export function unchanged(table, row, bind) {
  // A collation such as NOCASE would hide a change.
  const exactly = /\bCOLLATE\b/i.test(table.definition) ? " COLLATE BINARY" : "";
  let budget = COMPARED_BYTES_MAX;
  const conditions = table.columns.flatMap(({ sql, generated }, index) => {
    let value = row.values[index];
    if (generated || table.key.includes(sql)) return [];
    if (value instanceof Excerpt && row.whole && value.bytes <= budget) {
      budget -= value.bytes;
      value = row.whole[index];
    }
    const isTruncated = value instanceof Excerpt;
    const known = isTruncated ? value.head : value;
    const size = isTruncated ? [`octet_length(${sql}) = ${value.bytes}`] : [];
    const isText = typeof known === "string";
    if (isText && known.includes("\ufffd")) return [...size, `${sql} GLOB ${bind(patternOf(known, isTruncated))}`];
    const compared = isTruncated ? `substr(${sql}, 1, ${isText ? TEXT_BYTES_MAX : BLOB_BYTES_MAX})` : sql;
    return [...size, `${compared} IS ${bind(known)}${isText ? exactly : ""}`];
  });
  return joined([byKey(table, row, bind), ...conditions], "AND");
}

// The server replaces invalid UTF-8 with U+FFFD, so such text cannot be sent back. This GLOB pattern matches the rest
// of it. SQLite may treat the invalid bytes as part of the preceding character.
function patternOf(text, isTruncated) {
  const letters = [...text];
  const literal = letters.slice(0, PATTERN_LETTERS_MAX).join("").replace(/[*?[]/g, "[$&]");
  const suffix = isTruncated || letters.length > PATTERN_LETTERS_MAX ? "*" : "";
  return literal.replace(/[^\0-\x7f]?\ufffd+/gu, "*") + suffix;
}

// SQLite limits expression depth to 1,000, but a table can have 2,000 columns.
function joined(terms, operator) {
  if (terms.length <= 500) return terms.join(` ${operator} `);
  return `(${joined(terms.slice(0, 500), operator)}) ${operator} (${joined(terms.slice(500), operator)})`;
}
