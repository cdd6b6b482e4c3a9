// CSV import into a new or existing table. The rows are sent as a single script, so the import is atomic.

import { newKey, path, pause } from "./api.js";
import { decode, guessQuoting, guessSeparator, isJson, Profile, records, SEPARATORS } from "./csv.js";
import { count, dialog, field, h, errorBox, reload, size, toast } from "./dom.js";
import { cell } from "./grid.js";
import { listColumns } from "./schema.js";
import { coloured, folded, named, quoted } from "./syntax.js";
import { putFile, userError } from "./upload.js";
import { kindOf, literal } from "./values.js";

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
const TYPES = ["TEXT", "INTEGER", "REAL", "BLOB"];

export function chooseFile(onFiles) {
  const onchange = ({ target }) => onFiles([...target.files]);
  h("input", { type: "file", accept: ".csv,.tsv,.tab,.txt", multiple: true, onchange }).click();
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
  const { text, encoding } = await decode(file);
  if (text.slice(0, 100).includes("\0")) {
    throw userError(
      "Not a CSV file",
      `Save ${file.name} as CSV. To upload an SQLite file, drop it onto the database list.`,
    );
  }
  if (isJson(text)) throw userError("Not a CSV file", "Use d3bctl import for JSON.");
  const stem = file.name.replace(/\.\w+$/, "");
  const option = (value, label, selected) => h("option", { value, selected }, label);
  const guessed = guessSeparator(text);
  const suggested = intended ? shown : (named(tables, stem) ?? (await fitting(shown, text, guessed)));
  const target = h(
    "select",
    {},
    option(-1, "New table"),
    tables.map((table, index) => option(index, table.name, table === suggested)),
  );
  const name = h("input", { value: stem, required: true, autocomplete: "off", spellcheck: "false" });
  const separators = Object.entries(SEPARATORS).map(([sign, label]) => option(sign, label, sign === guessed));
  const separator = h("select", {}, separators);
  const header = h("input", { type: "checkbox", checked: true });
  const skip = h("input", { type: "checkbox" });
  const quoting = h("input", { type: "checkbox", checked: guessQuoting(text, guessed) });
  const nulls = h("input", { type: "checkbox", checked: true });
  const notes = h("p", { class: "hint" });
  const nameField = field("Table name", name);
  const skipField = h("label", { class: "check" }, skip, "Skip duplicate keys");
  const preview = h("div", { class: "preview" });
  const statements = h("pre", {});
  const body = h(
    "div",
    {},
    h("div", { class: "fields" }, field("Import into", target), nameField, field("Separator", separator)),
    h(
      "div",
      { class: "tools" },
      h("label", { class: "check" }, header, "First line is a header"),
      h("label", { class: "check" }, quoting, "Quoted fields"),
      h("label", { class: "check" }, nulls, "Detect NULL markers"),
      skipField,
    ),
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
    const dialect = [separator.value, quoting.checked];
    const read = () => records(text, ...dialect);
    const source = await scan(read, header.checked, nulls.checked, signal);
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
      h("p", { class: "hint" }, 'The import is atomic. An empty field is NULL, and "" is an empty string.'),
    );
    return { table, source, choices, rows };
  }

  function planOf({ table, choices }) {
    const columns = choices.map((choice) => choice.read());
    const used = columns.filter(Boolean);
    const sql = quoted(table?.name ?? name.value);
    const definitions = used.map((column) => `${quoted(column.name)} ${column.type}`);
    return {
      columns,
      create: table ? "" : `CREATE TABLE ${sql} (${definitions.join(", ")});\n`,
      insert: `INSERT INTO ${sql} (${used.map((column) => quoted(column.name)).join(", ")}) VALUES `,
      // OR IGNORE would also skip rows that violate NOT NULL or CHECK.
      end: table && skip.checked ? " ON CONFLICT DO NOTHING;\n" : ";\n",
    };
  }

  async function update(event) {
    key = undefined;
    if (event?.target === separator) quoting.checked = guessQuoting(text, separator.value);
    if (!event || [target, separator, header, quoting, nulls].includes(event.target)) prepared = prepare();
    try {
      const state = await prepared;
      const { columns, create, insert, end } = planOf(state);
      const { first, profiles, value } = state.source;
      const cells = (record) => columns.map((column, at) => (column ? cell(value(record, at, column)) : h("td", {})));
      state.rows.replaceChildren(...first.map((record) => h("tr", {}, cells(record))));
      notes.textContent = columns.flatMap((column, index) => (column ? profiles[index].notes(column) : [])).join(" ");
      statements.replaceChildren(...coloured(`${create}${insert}(…)${end}`));
    } catch (error) {
      if (error.name !== "AbortError") preview.replaceChildren(errorBox(error));
    }
  }

  async function submit({ signal, status }) {
    const state = await prepared;
    const plan = planOf(state);
    checkColumns(plan.columns.filter(Boolean));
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
      throw userError(error.title, error.detail?.replace(/^line \d+: /, first ? lines : ""), "Nothing was imported.");
    }
    return state.table?.name ?? name.value;
  }

  body.addEventListener("input", update);
  update();
  return dialog({ title: `Import ${file.name}`, body, wide: true, action: "Import", submit }).finally(() =>
    reading.abort(),
  );
}

// Returns the table if it has every column named in the first line.
async function fitting(table, text, separator) {
  try {
    const [{ fields }] = records(text, separator);
    const columns = await listColumns(table);
    return fields.every((name) => named(columns, name.trim())) ? table : undefined;
  } catch {
    // Either there is no table, or the preview will show the error.
    return undefined;
  }
}

// Scans the whole file for column names and types, preview rows and the row count.
async function scan(read, hasHeader, detectsNull, signal) {
  const [start] = read();
  if (!start) throw userError("The file is empty", "There is nothing to import.");
  if (start.fields.length > COLUMNS_MAX)
    throw userError("Too many columns", `A table can have at most ${COLUMNS_MAX} columns.`);
  const names = start.fields.map((name, index) => (hasHeader && name?.trim()) || `column${index + 1}`);
  const profiles = start.quoted.map((isQuoted) => new Profile(hasHeader && isQuoted, detectsNull));
  const value = ({ fields, quoted }, index, column) => profiles[index].value(fields[index], quoted[index], column);
  const source = { names, hasHeader, profiles, value, first: [], rows: 0 };
  source.read = () => {
    const all = read();
    if (hasHeader) all.next();
    return all;
  };
  for (const record of source.read()) {
    record.fields.forEach((field, index) => profiles[index].add(field, record.quoted[index]));
    if (source.rows < PREVIEW_ROWS) source.first.push(record);
    if (++source.rows % SLICE_ROWS === 0) await pause(0, signal);
  }
  signal.throwIfAborted();
  return { ...source, types: profiles.map(({ type }) => type) };
}

// Controls for a column of a new table. `read` returns the column, or undefined if it is skipped.
function newColumn({ names, types }, index) {
  const name = h("input", { value: names[index], "aria-label": `Name of column ${index + 1}`, required: true });
  const options = TYPES.map((type) => h("option", { selected: type === types[index] }, type));
  const type = h(
    "select",
    { "aria-label": `Type of ${names[index]}` },
    options,
    h("option", { value: "" }, "Skip"),
  );
  const read = () => (type.value ? { name: name.value, type: type.value, kind: kindOf(type.value) } : undefined);
  return { element: [name, type], read };
}

// Like newColumn(), for an existing table.
function existingColumn({ names, hasHeader }, index, columns) {
  const match = hasHeader ? named(columns, names[index]) : columns[index];
  const options = columns.map((column, value) => h("option", { value, selected: column === match }, column.name));
  const label = `Column for ${names[index]}`;
  const select = h("select", { "aria-label": label }, h("option", { value: -1 }, "Skip"), options);
  return { element: [h("div", {}, names[index]), select], read: () => columns[select.value] };
}

function checkColumns(columns) {
  if (columns.length === 0) throw userError("No columns selected", "Select at least one column to import.");
  const names = columns.map(({ name }) => folded(name));
  const twice = columns.find((_, index) => names.indexOf(names[index]) !== index);
  if (twice) throw userError("Duplicate column", `Only one column in the file can map to ${twice.name}.`);
}

// Builds the import script, and the range of file lines that each statement covers.
async function script({ columns, create, insert, end }, source, signal) {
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
  let done = 0;
  for (const record of source.read()) {
    const { line } = record;
    const row = `(${used.map((index) => literal(source.value(record, index, columns[index])))})`;
    if (rows.push(row) === 1) first = line;
    length += row.length;
    done += 1;
    if (rows.length === rowsMax || length > STATEMENT_LENGTH_MAX || done === source.rows) {
      texts.push(insert + rows.join(",") + end);
      ranges.push([first, line]);
      [rows, length] = [[], 0];
    }
    if (done % SLICE_ROWS !== 0) continue;
    parts.push(new Blob(texts));
    texts = [];
    await pause(0, signal);
  }
  return { blob: new Blob([...parts, ...texts, "COMMIT;\n"]), ranges };
}
