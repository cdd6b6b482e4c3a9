// Which rows of a table the user has chosen, in which order, and the queries that read them. The choice is a part of
// the address, as in #/db/shop/tables/items?gt.price=5&sort=name&page=2.

import { path } from "./api.js";
import { run } from "./query.js";
import { named } from "./syntax.js";
import { refusal } from "./upload.js";
import { blobIn, blobOfHex, Excerpt, numberIn, statement, textOf } from "./values.js";

export const PAGE = 100;
// A page has only the beginning of longer texts and BLOBs.
const TEXT_BYTES_MAX = 1000;
const BLOB_BYTES_MAX = 64;
// From this row on, a page in the second half is read from the end.
const FAR = 10_000;

const compare = (sign) => (column, text, bind) => `${column.sql} ${sign} ${bind(readings(column, text)[0])}`;

// For each operator of a filter: what the user reads, and how its SQL is written.
export const OPERATORS = {
  eq: ["=", (column, text, bind) => among(column, readings(column, text), bind)],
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
        text.split(/\s*,\s*/).flatMap((item) => readings(column, item)),
        bind,
      ),
  ],
  null: ["is NULL", (column) => `${column.sql} IS NULL`],
  notnull: ["is not NULL", (column) => `${column.sql} IS NOT NULL`],
};

// The values that a text may mean in a column, the likeliest first. In a column without a type, 7 is not '7'.
function readings({ kind }, text) {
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

// Unlike <>, this keeps the rows with NULL, as people expect.
function differs(column, text, bind) {
  return readings(column, text)
    .map((value) => `${column.sql} IS NOT ${bind(value)}`)
    .join(" AND ");
}

function like(column, before, text, bind) {
  const escaped = text.replace(/[\\%_]/g, "\\$&");
  return `${column.sql} LIKE ${bind(`${before}${escaped}%`)}${escaped === text ? "" : " ESCAPE '\\'"}`;
}

// The address of the rows that a foreign key leads to from a row. There is none if a part of the key is NULL.
export function follow(db, { here, other, there }, values) {
  const key = here.map((index) => values[index]);
  if (key.some((value) => value === null || value === undefined || value instanceof Excerpt)) return undefined;
  const filters = there.map((column, index) => [`eq.${column}`, textOf(key[index])]);
  return `${path`#/db/${db}/tables/${other}`}?${new URLSearchParams(filters)}`;
}

export class Listing {
  // How many rows the filters leave, once they are counted.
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

  // All chosen rows, as a person would ask for them.
  select(columns = "*") {
    return statement((bind) => `SELECT ${columns} ${this.#from(bind)}${this.sort ? this.#order(false) : ""}`);
  }

  async count(signal) {
    const { rows } = await this.#run((bind) => `SELECT count(*) ${this.#from(bind)}`, signal);
    this.total = Number(rows[0][0]);
  }

  // The rows of the page, and whether more follow. SQLite must step over all rows before a page, so a late page is read
  // in the opposite order.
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
      // SQLite sorts keys several times as fast as whole rows.
      if (this.sort && key.length > 0) rest = `FROM ${sql} WHERE (${key}) IN (SELECT ${key} ${rest})${order}`;
      return `SELECT ${[...key, ...columns.map(shortened)]} ${rest}`;
    }, signal);
    if (reverse) rows.reverse();
    const found = rows.slice(0, PAGE).map((row, index) => ({ ...this.#row(row), position: offset + index }));
    return { rows: found, more: reverse ? left > PAGE : rows.length > PAGE };
  }

  // A row as it is now, if it still exists.
  async current(row, signal) {
    const { key, columns, sql } = this.table;
    const write = (bind) =>
      `SELECT ${[...key, ...columns.map(shortened)]} FROM ${sql} WHERE ${byKey(this.table, row, bind)}`;
    const [found] = (await this.#run(write, signal)).rows;
    return found && this.#row(found);
  }

  // Sets `row.whole`: the values of a row without excerpts.
  async complete(row, signal) {
    if (!row.values.some((value) => value instanceof Excerpt)) row.whole = row.values;
    if (row.whole) return;
    const { key, columns, sql } = this.table;
    const rest = (bind) =>
      key.length > 0
        ? `FROM ${sql} WHERE ${unchanged(this.table, row, bind)}`
        : `${this.#from(bind)}${this.#order(false)} LIMIT 1 OFFSET ${row.position}`;
    [row.whole] = (await this.#run((bind) => `SELECT ${columns.map(({ sql }) => sql)} ${rest(bind)}`, signal)).rows;
    if (!row.whole) throw refusal("This row has changed", "Refresh the table to see it as it is now.");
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
      if (!column) throw refusal("This filter does not fit", `${table} has no column ${name}.`, "Remove the filter.");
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

  // The key orders equal values, so that no row is on two pages. It has their direction, so that an index can serve.
  #order(reverse) {
    const terms = [...new Set([...(this.sort ? [this.sort.sql] : []), ...this.table.key])];
    const direction = (this.sort !== undefined && this.descending) !== reverse ? " DESC" : "";
    return terms.length > 0 ? ` ORDER BY ${terms.map((term) => term + direction).join(", ")}` : "";
  }
}

// Selects a column without fetching large values. Texts and BLOBs come as a text: "t" or "b", the size if the value is
// cut, a space, and the value or its beginning.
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

// The condition that finds a row.
export function byKey({ key }, row, bind) {
  return key.map((sql, index) => `${sql} = ${bind(row.key[index])}`).join(" AND ");
}

// The most bytes of long values that a condition repeats. A statement may have 1 MiB.
const COMPARED_BYTES_MAX = 500_000;
// SQLite takes patterns of 50,000 bytes.
const PATTERN_LETTERS_MAX = 10_000;

// The condition that finds a row only if it has the values that the console has read of it.
export function unchanged(table, row, bind) {
  // A collation such as NOCASE would hide a change.
  const exactly = /\bCOLLATE\b/i.test(table.definition) ? " COLLATE BINARY" : "";
  let room = COMPARED_BYTES_MAX;
  const conditions = table.columns.flatMap(({ sql, generated }, index) => {
    let value = row.values[index];
    if (generated || table.key.includes(sql)) return [];
    if (value instanceof Excerpt && row.whole && value.bytes <= room) {
      room -= value.bytes;
      value = row.whole[index];
    }
    const isCut = value instanceof Excerpt;
    const known = isCut ? value.head : value;
    const size = isCut ? [`octet_length(${sql}) = ${value.bytes}`] : [];
    const isText = typeof known === "string";
    if (isText && known.includes("\ufffd")) return [...size, `${sql} GLOB ${bind(patternOf(known, isCut))}`];
    const compared = isCut ? `substr(${sql}, 1, ${isText ? TEXT_BYTES_MAX : BLOB_BYTES_MAX})` : sql;
    return [...size, `${compared} IS ${bind(known)}${isText ? exactly : ""}`];
  });
  return joined([byKey(table, row, bind), ...conditions], "AND");
}

// The server sends U+FFFD in place of bytes that are not UTF-8, so such a text cannot be sent back. This pattern has all
// the rest of it. SQLite may take those bytes for a part of the letter before them.
function patternOf(text, isCut) {
  const letters = [...text];
  const literal = letters.slice(0, PATTERN_LETTERS_MAX).join("").replace(/[*?[]/g, "[$&]");
  return literal.replace(/[^\0-\x7f]?\ufffd+/gu, "*") + (isCut || letters.length > PATTERN_LETTERS_MAX ? "*" : "");
}

// SQLite refuses a chain of 1,000 terms, and a table may have 2,000 columns.
function joined(terms, operator) {
  if (terms.length <= 500) return terms.join(` ${operator} `);
  return `(${joined(terms.slice(0, 500), operator)}) ${operator} (${joined(terms.slice(500), operator)})`;
}
