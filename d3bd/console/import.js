// CSV and JSON import into a new or existing table. The rows are sent as a single script, so the import is atomic.

import { newKey, path, pause } from "./api.js";
import { columnNames, decode, detectDialect, records, shownDelimiter } from "./csv.js";
import { count, dialog, field, h, errorBox, reload, size, toast } from "./dom.js";
import { cell } from "./grid.js";
import { isJson, objects } from "./json.js";
import { declaredType, isNumeric, Profile } from "./profile.js";
import { listColumns } from "./schema.js";
import { coloured, folded, named, quoted } from "./syntax.js";
import { putFile, userError } from "./upload.js";
import { literal } from "./values.js";

// The browser holds the whole file in memory.
const FILE_BYTES_MAX = 256 << 20;
const COLUMNS_MAX = 2000;
const PREVIEW_ROWS = 6;
// Yield to the event loop after this many rows.
const SLICE_ROWS = 20_000;
// Up to this many rows, each gets its own statement, so that an error identifies its line. Larger files use multi-row
// statements, which are much faster.
const SINGLE_ROWS_MAX = 20_000;
const STATEMENT_ROWS_MAX = 200;
const STATEMENT_LENGTH_MAX = 200_000;
const QUOTES = { Double: '"', Single: "'", None: "" };
const HEADERS = { Yes: true, No: false };
const TYPES = ["TEXT", "INTEGER", "REAL", "BLOB"];

export function chooseFile(onFiles) {
  const onchange = ({ target }) => onFiles([...target.files]);
  h("input", { type: "file", accept: ".csv,.tsv,.tab,.txt,.json,.ndjson,.jsonl", multiple: true, onchange }).click();
}

// Shows the import dialog for each file, then opens the last table. The default target is `shown` if the file matches
// it. `intended` means that the user chose that table explicitly, or a new table if it is undefined.
export async function importFiles(db, tables, files, { shown, intended }) {
  let last;
  for (const file of files) {
    const targets = tables.filter(({ type }) => type !== "view");
    last = (await importFile(db, targets, file, shown, intended)) ?? last;
  }
  if (last === undefined) return;
  history.pushState(null, "", path`#/db/${db}/tables/${last}`);
  reload();
}

async function importFile(db, tables, file, shown, intended) {
  if (file.size > FILE_BYTES_MAX) {
    throw userError(
      "File too large to import in the browser",
      `Use d3bctl import for files over ${size(FILE_BYTES_MAX)}.`,
    );
  }
  const { text: decoded, encoding } = await decode(file);
  const text = decoded.includes("\n") ? decoded : decoded.replaceAll("\r", "\n");
  if (text.slice(0, 100).includes("\0")) {
    throw userError(
      "Not a CSV or JSON file",
      `Save ${file.name} as CSV. To upload an SQLite file, drop it onto the database list.`,
    );
  }
  const json = /\.(json|ndjson|jsonl)$/i.test(file.name) || (isJson(text) && !isTsv(file));
  const stem = file.name.replace(/\.\w+$/, "");
  const option = (value, label, selected) => h("option", { value, selected }, label);
  const choice = (values) =>
    h(
      "select",
      {},
      ["Detect", ...Object.keys(values)].map((label) => option(label, label)),
    );
  const detected = (more) => h("input", { placeholder: "Detect", autocomplete: "off", spellcheck: "false", ...more });
  const suggested = intended ? shown : (named(tables, stem) ?? (await fitting(shown, file, text, json)));
  const target = h(
    "select",
    {},
    option(-1, "New table"),
    tables.map((table, index) => option(index, table.name, table === suggested)),
  );
  const name = h("input", { value: stem, required: true, autocomplete: "off", spellcheck: "false" });
  const delimiter = detected({ pattern: "tab|[^\"']", title: "One character, or tab" });
  const quote = choice(QUOTES);
  const header = choice(HEADERS);
  const nulls = detected({ title: "Unquoted words that mean NULL, separated by spaces. Enter '' for none." });
  const decimalComma = h("input", { type: "checkbox" });
  const skip = h("input", { type: "checkbox" });
  const dialectFields = [
    field("Delimiter", delimiter),
    field("Quotes", quote),
    field("Header line", header),
    field("NULL markers", nulls),
  ];
  const notes = h("div", {});
  const nameField = field("Table name", name);
  const skipField = h("label", { class: "check" }, skip, "Skip duplicate keys");
  const preview = h("div", { class: "preview" });
  const statements = h("pre", {});
  const body = h(
    "div",
    {},
    h("div", { class: "fields" }, field("Import into", target), nameField),
    json ? [] : h("div", { class: "fields" }, dialectFields),
    h("div", { class: "tools" }, json ? [] : h("label", { class: "check" }, decimalComma, "Decimal comma"), skipField),
    preview,
  );
  let reading = new AbortController();
  // Promise of the parsed file and the column mapping controls.
  let prepared;
  // Idempotency key, so that a retry cannot insert the rows twice.
  let key;

  async function prepare() {
    reading.abort();
    reading = new AbortController();
    const { signal } = reading;
    const table = tables[target.value];
    nameField.hidden = name.disabled = table !== undefined;
    skipField.hidden = table === undefined;
    preview.replaceChildren(h("p", { class: "empty" }, "Reading the file…"));
    const existing = table && (await listColumns(table, signal)).filter(({ generated }) => !generated);
    const options = {
      delimiter: delimiter.value === "tab" ? "\t" : delimiter.value[0],
      quote: QUOTES[quote.value],
      header: HEADERS[header.value],
      nulls: nulls.value.match(/\S+/g)?.filter((marker) => marker !== "''"),
      decimalComma: decimalComma.checked,
    };
    const source = await scan(json ? openJson(file, text) : openCsv(file, text, options), signal);
    if (!json) delimiter.placeholder = `Detected: ${shownDelimiter(source.options.dialect.delimiter)}`;
    const choices = source.names.map((_, index) => (table ? existingColumn : newColumn)(source, index, existing));
    const facts = [count(source.rows, "row"), count(choices.length, "column"), size(file.size), encoding];
    const head = h(
      "tr",
      {},
      choices.map(({ element }) => h("th", {}, element)),
    );
    const rows = h("tbody", {});
    preview.replaceChildren(
      h(
        "p",
        { class: "facts" },
        facts.map((fact) => h("span", {}, fact)),
      ),
      h("div", { class: "grid" }, h("table", {}, h("thead", {}, head), rows)),
      statements,
      notes,
      h(
        "p",
        { class: "hint" },
        "The import is atomic.",
        json ? "" : ' An empty field is NULL, and "" is an empty string.',
      ),
    );
    return { table, source, choices, rows };
  }

  function planOf({ table, choices }) {
    const columns = choices.map((choice) => choice.read());
    const used = columns.filter(Boolean);
    const sql = quoted(table?.name ?? name.value);
    const definitions = used.map((column) => `${quoted(column.name)} ${column.type}`.trimEnd());
    return {
      columns,
      create: table ? "" : `CREATE TABLE ${sql} (${definitions.join(", ")});\n`,
      table: sql,
      // OR IGNORE would also skip rows that violate NOT NULL or CHECK.
      end: table && skip.checked ? " ON CONFLICT DO NOTHING;\n" : ";\n",
    };
  }

  async function update(event) {
    key = undefined;
    const rereads = [target, delimiter, quote, header, nulls, decimalComma];
    if (!event || rereads.includes(event.target)) prepared = prepare();
    try {
      const state = await prepared;
      const { columns, create, table, end } = planOf(state);
      const { first, value } = state.source;
      const cells = (record) =>
        columns.map((column, at) => (column ? cell(value(record, at, column) ?? null) : h("td", {})));
      state.rows.replaceChildren(...first.map((record) => h("tr", {}, cells(record))));
      try {
        notes.replaceChildren(h("p", { class: "hint" }, notesOn(columns, state).join(" ")));
      } catch (error) {
        notes.replaceChildren(errorBox(error));
      }
      statements.replaceChildren(...coloured(`${create}${insertInto(table, columns.filter(Boolean))}(…)${end}`));
    } catch (error) {
      if (error.name !== "AbortError") preview.replaceChildren(errorBox(error));
    }
  }

  async function submit({ signal, status }) {
    const state = await prepared;
    const plan = planOf(state);
    checkColumns(plan.columns.filter(Boolean));
    notesOn(plan.columns, state);
    const { blob, ranges } = await script(plan, state.source, signal);
    key ??= newKey();
    try {
      const options = { method: "POST", headers: { "Idempotency-Key": key }, signal, status };
      const { results } = await putFile(path`v1/db/${db}/script`, new File([blob], file.name), options);
      const imported = results.at(-1)?.rows_affected ?? 0;
      const skipped = state.source.rows - imported;
      toast(`Imported ${count(imported, "row")}${skipped > 0 ? `, skipped ${count(skipped, "row")}` : ""}.`);
    } catch (error) {
      if (!error.isFinal) throw error;
      key = undefined;
      const [first, last] = ranges[error.statement] ?? [];
      const lines = first === last ? `Line ${first}: ` : `Lines ${first} to ${last}: `;
      throw userError(error.title, `${first ? lines : ""}${error.detail}`, "Nothing was imported.");
    }
    return state.table?.name ?? name.value;
  }

  body.addEventListener("input", update);
  update();
  return dialog({ title: `Import ${file.name}`, body, wide: true, action: "Import", submit }).finally(() =>
    reading.abort(),
  );
}

const isTsv = (file) => /\.(tsv|tab)$/i.test(file.name);
const insertInto = (table, columns) =>
  `INSERT INTO ${table} (${columns.map(({ name }) => quoted(name)).join(", ")}) VALUES `;

// Describes what the user might not expect. Throws if a column cannot be imported as chosen.
function notesOn(columns, { source: { names, profiles } }) {
  return columns.flatMap((column, index) => (column ? profiles[index].notes(column) : `${names[index]} is skipped.`));
}

// Returns the table if it has every column named in the first record.
async function fitting(table, file, text, json) {
  try {
    const source = json ? openJson(file, text) : openCsv(file, text, {});
    source.read().next();
    const columns = await listColumns(table);
    return source.listNames().every((name) => named(columns, name)) ? table : undefined;
  } catch {
    // Either there is no table, or the preview will show the error.
    return undefined;
  }
}

// Returns a source: `read` iterates over the rows, and `listNames` returns the columns seen so far.
function openCsv(file, text, options) {
  const dialect = detectDialect(text, options, isTsv(file));
  const [start = { fields: [], quoted: [] }] = records(text, dialect);
  const isNumber = (field, index) => field !== null && !start.quoted[index] && isNumeric(field.trim());
  if (options.header === undefined && start.line && start.fields.every(isNumber)) {
    throw userError("The first line contains only numbers", "Choose whether it is a header line.");
  }
  const hasHeader = options.header ?? true;
  const read = () => {
    const all = records(text, dialect);
    if (hasHeader) all.next();
    return all;
  };
  const names = columnNames({ ...start, fields: start.fields.slice(0, COLUMNS_MAX + 1) }, hasHeader);
  return {
    options: { ...options, dialect },
    hasHeader,
    quotedNames: hasHeader ? start.quoted : [],
    read,
    listNames: () => names,
  };
}

function openJson(file, text) {
  const columns = new Map();
  const read = () => objects(text, columns);
  const mayBeDocument = /^\s*\{/.test(text) && !/\.(ndjson|jsonl)$/i.test(file.name);
  return { options: {}, hasHeader: true, quotedNames: [], mayBeDocument, read, listNames: () => [...columns.keys()] };
}

// Scans the whole file for column names and types, preview rows and the row count.
async function scan(source, signal) {
  const profiles = [];
  const profile = (index) => (profiles[index] ??= new Profile(source.quotedNames[index], source.options));
  const isBare = (record, index) => record.quoted?.[index] === false;
  const first = [];
  let rows = 0;
  for (const record of source.read()) {
    if (record.fields.length > COLUMNS_MAX) break;
    record.fields.forEach((field, index) => profile(index).add(field, isBare(record, index), record.line));
    if (rows < PREVIEW_ROWS) first.push(record);
    if (++rows % SLICE_ROWS === 0) await pause(0, signal);
  }
  signal.throwIfAborted();
  const names = source.listNames();
  if (names.length === 0) throw userError("The file is empty", "There is nothing to import.");
  if (names.length > COLUMNS_MAX)
    throw userError("Too many columns", `A table can have at most ${COLUMNS_MAX} columns.`);
  if (source.mayBeDocument && rows === 1 && first[0].fields.some((it) => typeof it === "string" && /^[[{]/.test(it))) {
    throw userError(
      "The file is one nested object",
      "Extract the array of rows, or rename the file to end with .ndjson.",
    );
  }
  const value = (record, index, column) => profiles[index].value(record.fields[index], isBare(record, index), column);
  return { ...source, names, profiles, value, first, rows, types: names.map((_, index) => profile(index).type) };
}

// Controls for a column of a new table. `read` returns the column, or undefined if it is skipped.
function newColumn({ names, types }, index) {
  const name = h("input", { value: names[index], "aria-label": `Name of column ${index + 1}`, required: true });
  const options = [`${types[index] || "Any"} (detected)`, ...TYPES, "Skip"].map((label) => h("option", {}, label));
  const type = h("select", { "aria-label": `Type of ${names[index]}` }, options);
  const read = () => {
    const declared = TYPES.find((it) => it === type.value);
    return type.value === "Skip"
      ? undefined
      : { name: name.value, type: declared ?? types[index], declared, isNew: true };
  };
  return { element: [name, type], read };
}

// Like newColumn(), for an existing table.
function existingColumn({ names, hasHeader }, index, columns) {
  const match = hasHeader ? named(columns, names[index]) : columns[index];
  const options = columns.map((column, value) => h("option", { value, selected: column === match }, column.name));
  const label = `Column for ${names[index]}`;
  const select = h("select", { "aria-label": label }, h("option", { value: -1 }, "Skip"), options);
  const target = ({ name, type }) => ({ name, declared: declaredType(type) });
  const read = () => columns[select.value] && target(columns[select.value]);
  return { element: [h("div", {}, names[index]), select], read };
}

function checkColumns(columns) {
  if (columns.length === 0) throw userError("No columns selected", "Select at least one column to import.");
  const names = columns.map(({ name }) => folded(name));
  const twice = columns.find((_, index) => names.indexOf(names[index]) !== index);
  if (twice) throw userError("Duplicate column", `Only one column in the file can map to ${twice.name}.`);
}

// Builds the import script, and the range of file lines that each statement covers.
async function script({ columns, create, table, end }, source, signal) {
  const rowsMax = source.rows > SINGLE_ROWS_MAX ? STATEMENT_ROWS_MAX : 1;
  const used = [...columns.keys()].filter((index) => columns[index]);
  // A row may reference a later one.
  const start = ["BEGIN;\n", "PRAGMA defer_foreign_keys = ON;\n", create].filter(Boolean);
  const ranges = start.map(() => []);
  const parts = [];
  let texts = start;
  let rows = [];
  let length = 0;
  let first = 0;
  let last = 0;
  let done = 0;
  // The columns of `rows`. Absent JSON members are omitted, so that they get their column's default.
  let present = [];
  const flush = () => {
    if (rows.length === 0) return;
    const insert = insertInto(
      table,
      present.map((index) => columns[index]),
    );
    texts.push(present.length > 0 ? insert + rows.join(",") + end : `INSERT INTO ${table} DEFAULT VALUES;\n`);
    ranges.push([first, last]);
    [rows, length] = [[], 0];
  };
  for (const record of source.read()) {
    const own = used.filter((index) => record.fields[index] !== undefined);
    if (own.length === 0 || own.length !== present.length || own.some((index, at) => index !== present[at])) flush();
    present = own;
    const row = `(${own.map((index) => literal(source.value(record, index, columns[index])))})`;
    last = record.line;
    if (rows.push(row) === 1) first = last;
    length += row.length;
    done += 1;
    if (rows.length === rowsMax || length > STATEMENT_LENGTH_MAX || done === source.rows) flush();
    if (done % SLICE_ROWS !== 0) continue;
    parts.push(new Blob(texts));
    texts = [];
    await pause(0, signal);
  }
  return { blob: new Blob([...parts, ...texts, "COMMIT;\n"]), ranges };
}
