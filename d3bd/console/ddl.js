// Generates the statements that create or alter a table.
//
// A design is {name, columns, indexes, withoutRowid, strict}. A column is {name, type, initial, pk, required, unique,
// parent}, where `initial` is the default value as typed and `parent` is a REFERENCES target or SELF. An index is {name, unique,
// columns}. Existing columns and indexes also have their `old` state, and may be `dropped`.

import { folded, isCode, quoted, tokens } from "./syntax.js";
import { kindOf, literal } from "./values.js";

const CONSTRAINTS = "CONSTRAINT PRIMARY NOT NULL UNIQUE CHECK DEFAULT COLLATE REFERENCES GENERATED AS".split(" ");
// After these words, a keyword continues the constraint, as in ON DELETE SET NULL.
const CONTINUED = ["NOT", "SET", "DEFAULT", "ALWAYS"];
const NUMBER = /^[+-]?(0x[\da-f]+|(\d+\.?\d*|\.\d+)(e[+-]?\d+)?)$/i;
const LITERAL = /^('([^']|'')*'|x'[\da-f]*'|\(.*\)|NULL|TRUE|FALSE|CURRENT_(DATE|TIME|TIMESTAMP))$/is;

// The `parent` of a column that references its own table, whose name may still change.
export const SELF = "self";

const words = (...parts) => parts.filter(Boolean).join(" ");

// Splits a CREATE TABLE statement into its columns, as {type, initial, constraints: [{kind, sql}]}. Table constraints
// follow the columns.
export function parseColumns(sql) {
  const items = [[]];
  let depth = 0;
  for (const token of tokens(sql)) {
    if (token.text === ")" && --depth === 0) break;
    if (token.text === "," && depth === 1) items.push([]);
    else if (depth > 0 && isCode(token)) items.at(-1).push({ ...token, isNested: depth > 1 });
    if (token.text === "(") depth += 1;
  }
  return items.map(([, ...rest]) => parseColumn(rest));
}

function parseColumn(all) {
  const clauses = [[]];
  for (const [index, token] of all.entries()) {
    const isStart =
      !token.isNested &&
      CONSTRAINTS.includes(token.upper) &&
      !CONTINUED.includes(all[index - 1]?.upper) &&
      all[index - 2]?.upper !== "CONSTRAINT" &&
      all[index + 1]?.upper !== "DEFERRABLE";
    if (isStart) clauses.push([]);
    clauses.at(-1).push(token);
  }
  // Comments and line breaks become one space.
  const text = (clause) =>
    clause.map(({ text, start }, at) => (start > clause[at - 1]?.end ? ` ${text}` : text)).join("");
  const unnamed = (clause) => clause.slice(clause[0].upper === "CONSTRAINT" ? 2 : 0);
  const [type, ...rest] = clauses;
  const initial = rest.map(unnamed).findLast(([first]) => first?.upper === "DEFAULT");
  return {
    type: text(type),
    initial: initial ? text(initial.slice(1)) : "",
    constraints: rest.map((clause) => ({ kind: unnamed(clause)[0]?.upper, sql: text(clause) })),
  };
}

// Input that is not a literal, a parenthesized expression or a function call is text.
function defaultClause({ type, initial }) {
  const text = initial.trim();
  if (text === "") return undefined;
  if (LITERAL.test(text) || (NUMBER.test(text) && kindOf(type) !== "text")) return `DEFAULT ${text}`;
  return /^\w+\(.*\)$/s.test(text) ? `DEFAULT (${text})` : `DEFAULT ${literal(initial)}`;
}

function definition(table, column, isSoleKey) {
  const { name, type, pk, required, unique, parent } = column;
  // Other primary keys accept NULL in SQLite, unless the table is STRICT or WITHOUT ROWID.
  const isRowid = isSoleKey && folded(type.trim()) === "integer";
  return words(
    quoted(name),
    type.trim(),
    isSoleKey && "PRIMARY KEY",
    (required || (pk && !isRowid)) && "NOT NULL",
    unique && !isSoleKey && "UNIQUE",
    defaultClause(column),
    parent && `REFERENCES ${parent === SELF ? quoted(table) : parent}`,
  );
}

function createIndexes(table, indexes) {
  return indexes
    .filter(({ old, columns }) => !old && columns.length > 0)
    .map(({ name, unique, columns }) => {
      const names = columns.map((column) => column.name);
      const index = quoted(name || [table, ...names, unique ? "key" : "idx"].join("_"));
      return words(
        "CREATE",
        unique && "UNIQUE",
        `INDEX ${index} ON ${quoted(table)} (${names.map(quoted).join(", ")})`,
      );
    });
}

export function createStatements({ name, columns, indexes, withoutRowid, strict }) {
  const key = columns.filter(({ pk }) => pk);
  const lines = columns.map((column) => definition(name, column, column.pk && key.length === 1));
  if (key.length > 1) lines.push(`PRIMARY KEY (${key.map(({ name }) => quoted(name)).join(", ")})`);
  const options = [strict && "STRICT", withoutRowid && "WITHOUT ROWID"].filter(Boolean).join(", ");
  return [
    words(`CREATE TABLE ${quoted(name)} (\n  ${lines.join(",\n  ")}\n)`, options),
    ...createIndexes(name, indexes),
  ];
}

// ALTER COLUMN replaces the whole definition, so it repeats the constraints that the user has not changed.
function redefinition(column) {
  const { type, required, initial, old } = column;
  const replaced = [...(required === old.required ? [] : ["NOT", "NULL"]), initial !== old.initial && "DEFAULT"];
  if (type.trim() === old.type && !replaced.some(Boolean)) return [];
  return words(
    `ALTER COLUMN ${quoted(old.name)} TO ${quoted(old.name)}`,
    type.trim(),
    required && !old.required && "NOT NULL",
    initial !== old.initial && defaultClause(column),
    ...old.constraints.filter(({ kind }) => !replaced.includes(kind)).map(({ sql }) => sql),
  );
}

// Returns [from, to] steps. A name that is still in use, as when two are swapped, is reached through a temporary one.
function renames(items) {
  const used = new Set(items.map(({ old }) => folded(old.name)));
  const [first, last] = [[], []];
  for (const { name, old } of items.filter(({ name, old }) => name !== old.name)) {
    let step = name;
    while (used.has(folded(step))) step += "_new";
    used.add(folded(step));
    first.push([old.name, step]);
    if (step !== name) last.push([step, name]);
  }
  return [...first, ...last].map((names) => names.map(quoted));
}

export function alterStatements(design) {
  const { name, columns, indexes } = design;
  const alter = (change) => `ALTER TABLE ${quoted(name)} ${change}`;
  const kept = columns.filter(({ old, dropped }) => old && !dropped);
  const added = columns.filter(({ old }) => !old);
  // ADD COLUMN does not accept UNIQUE.
  const unique = added.filter(({ unique }) => unique).map((column) => ({ unique: true, columns: [column] }));
  return [
    // The repeated constraints use the old names, so this comes before any rename.
    ...kept.flatMap(redefinition).map((change) => `ALTER TABLE ${quoted(design.old.name)} ${change}`),
    ...renames([design]).map(([from, to]) => `ALTER TABLE ${from} RENAME TO ${to}`),
    ...indexes.filter(({ dropped }) => dropped).map(({ name }) => `DROP INDEX ${quoted(name)}`),
    ...columns.filter(({ dropped }) => dropped).map(({ old }) => alter(`DROP COLUMN ${quoted(old.name)}`)),
    ...renames(kept).map(([from, to]) => alter(`RENAME COLUMN ${from} TO ${to}`)),
    ...added.map((column) => alter(`ADD COLUMN ${definition(name, { ...column, unique: false })}`)),
    ...createIndexes(name, [...unique, ...indexes]),
  ];
}
