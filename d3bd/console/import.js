// The import dialog. The server reads the file with the same code as `d3bctl import`, and inserts its rows atomically.

import { newKey, path, pause, upload } from "./api.js";
import { count, dialog, field, h, errorBox, reload, size, toast } from "./dom.js";
import { cell } from "./grid.js";
import { listColumns } from "./schema.js";
import { coloured, named } from "./syntax.js";
import { putFile, userError } from "./upload.js";
import { parseExactly } from "./values.js";

// The browser holds the whole file in memory.
const FILE_BYTES_MAX = 256 << 20;
// Each preview uploads the file, so it waits this many milliseconds for more input.
const PREVIEW_DELAY_MS = 250;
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
  const url = path`v1/db/${db}/import`;
  const content = new Blob([text]);
  const bodyOf = (request) => new File([JSON.stringify({ file: file.name, ...request }), "\n", content], file.name);
  const stem = file.name.replace(/\.\w+$/, "");
  const option = (value, label, selected) => h("option", { value, selected }, label);
  const choice = (values) =>
    h(
      "select",
      {},
      ["Detect", ...values].map((label) => option(label, label)),
    );
  const detected = (more) => h("input", { placeholder: "Detect", autocomplete: "off", spellcheck: "false", ...more });
  const suggested = intended ? shown : (named(tables, stem) ?? shown);
  // The table on screen remains the target only if the first preview finds all columns in it.
  let isGuess = !intended && !named(tables, stem);
  const target = h(
    "select",
    {},
    option(-1, "New table"),
    tables.map((table, index) => option(index, table.name, table === suggested)),
  );
  const name = h("input", { value: stem, required: true, autocomplete: "off", spellcheck: "false" });
  const delimiter = detected({ pattern: "tab|[^\"']", title: "One character, or tab" });
  const quote = choice(["Double", "Single", "None"]);
  const header = choice(["Yes", "No"]);
  const nulls = detected({ title: "Unquoted words that mean NULL, separated by spaces. Enter '' for none." });
  const decimalComma = h("input", { type: "checkbox" });
  const skip = h("input", { type: "checkbox" });
  const dialectFields = h(
    "div",
    { class: "fields" },
    field("Delimiter", delimiter),
    field("Quotes", quote),
    field("Header line", header),
    field("NULL markers", nulls),
  );
  const commaField = h("label", { class: "check" }, decimalComma, "Decimal comma");
  const rows = h("tbody", {});
  const notes = h("div", {});
  const nameField = field("Table name", name);
  const skipField = h("label", { class: "check" }, skip, "Skip duplicate keys");
  const preview = h("div", { class: "preview" });
  const statements = h("pre", {});
  const body = h(
    "div",
    {},
    h("div", { class: "fields" }, field("Import into", target), nameField),
    dialectFields,
    h("div", { class: "tools" }, commaField, skipField),
    preview,
  );
  let reading = new AbortController();
  // Promise of the latest request and its preview.
  let prepared;
  // The controls for each column, once the file has been read with the current options.
  let choices;
  // Idempotency key, so that a retry cannot insert the rows twice.
  let key;

  async function prepare(delay, signal) {
    const table = tables[target.value];
    nameField.hidden = name.disabled = table !== undefined;
    skipField.hidden = table === undefined;
    if (!choices) preview.replaceChildren(h("p", { class: "empty" }, "Reading the file…"));
    await pause(delay, signal);
    const columns = table ? await listColumns(table, signal) : [];
    const request = {
      table: table?.name ?? name.value,
      existing: columns.filter(({ generated }) => !generated).map(({ name, type }) => ({ name, declared: type })),
      targets: choices?.map((choice) => choice.read()),
      options: {
        delimiter: delimiter.value === "tab" ? "\t" : [...delimiter.value][0],
        quote: quote.value === "Detect" ? undefined : quote.value.toLowerCase(),
        header: header.value === "Yes",
        no_header: header.value === "No",
        null: nulls.value.match(/\S+/g)?.map((marker) => (marker === "''" ? "" : marker)),
        decimal_comma: decimalComma.checked,
        create: !table,
        skip_existing: Boolean(table) && skip.checked,
      },
    };
    const found = upload(url, bodyOf({ ...request, preview: true }), { method: "POST", progress() {}, signal });
    const fits = await found.then(({ columns }) => columns.every(({ target }) => target)).catch(() => false);
    signal.throwIfAborted();
    if (table && isGuess && !fits) {
      target.value = -1;
      return prepare(0, signal);
    }
    isGuess = false;
    return { request, found: await found };
  }

  function showColumns({ existing, options }, found) {
    const isJson = found.delimiter === null;
    dialectFields.hidden = commaField.hidden = isJson;
    delimiter.placeholder = `Detected: ${found.delimiter === "\t" ? "tab" : found.delimiter}`;
    choices = found.columns.map((it, index) => (options.create ? newColumn(it, index) : existingColumn(it, existing)));
    const facts = [count(found.rows, "row"), count(choices.length, "column"), size(file.size), encoding];
    const head = choices.map(({ element }) => h("th", {}, element));
    const empty = isJson ? "" : ' An empty field is NULL, and "" is an empty string.';
    preview.replaceChildren(
      h("p", { class: "facts" }, ...facts.map((fact) => h("span", {}, fact))),
      h("div", { class: "grid" }, h("table", {}, h("thead", {}, h("tr", {}, head)), rows)),
      statements,
      notes,
      h("p", { class: "hint" }, "The import is atomic.", empty),
    );
  }

  function showRows({ columns, first, create, insert, error, notes: guesses }) {
    const cells = (row) => {
      const values = parseExactly(row.values);
      return columns.map(({ target }, at) => (target ? cell(values[row.columns.indexOf(at)] ?? null) : h("td", {})));
    };
    rows.replaceChildren(...first.map((row) => h("tr", {}, cells(row))));
    statements.replaceChildren(...coloured(`${create ? `${create};\n` : ""}${insert};`));
    if (error) throw unreadable(`line ${error.line}: ${error.reason}`);
    const skipped = columns.filter(({ target }) => !target).map(({ name }) => `${name} is skipped.`);
    const texts = [...guesses.map(({ reason }) => sentence(reason)), ...skipped];
    notes.replaceChildren(h("p", { class: "hint" }, texts.join(" ")));
  }

  async function update(event) {
    key = undefined;
    if (event?.target === target) isGuess = false;
    if ([target, delimiter, quote, header, nulls, decimalComma].includes(event?.target)) choices = undefined;
    reading.abort();
    reading = new AbortController();
    prepared = prepare(event ? PREVIEW_DELAY_MS : 0, reading.signal);
    try {
      const { request, found } = await prepared;
      if (!choices) showColumns(request, found);
      showRows(found);
    } catch (error) {
      if (error.name === "AbortError") return;
      const box = errorBox(error.code === "bad-request" ? unreadable(error.detail) : error);
      (choices ? notes : preview).replaceChildren(box);
    }
  }

  async function submit({ signal, status }) {
    // The preview may have failed only because the server was unavailable.
    const { request, found } = await prepared.catch(() => update().then(() => prepared));
    key ??= newKey();
    try {
      const options = { method: "POST", headers: { "Idempotency-Key": key }, signal, status };
      const { results } = await putFile(url, bodyOf(request), options);
      const imported = results.at(-1)?.rows_affected ?? 0;
      const skipped = found.rows - imported;
      toast(`Imported ${count(imported, "row")}${skipped > 0 ? `, skipped ${count(skipped, "row")}` : ""}.`);
    } catch (error) {
      // Other options would need another key, and could import the rows again.
      body.inert = error.isInDoubt;
      if (error.isInDoubt) throw error;
      key = undefined;
      throw userError(error.title, sentence(error.detail), "Nothing was imported.");
    }
    return request.table;
  }

  body.addEventListener("input", update);
  update();
  return dialog({ title: `Import ${file.name}`, body, wide: true, action: "Import", submit }).finally(() =>
    reading.abort(),
  );
}

const sentence = (text) => `${text.replace(/^./, (first) => first.toUpperCase())}.`;
const unreadable = (detail) =>
  userError("Cannot import the file", sentence(detail), "If the file is correct, change the options above.");

// Decodes a file and returns its text and encoding. Spreadsheets also write UTF-16 and Windows-1252.
async function decode(file) {
  const bytes = new Uint8Array(await file.arrayBuffer());
  const encoding = { "255,254": "UTF-16LE", "254,255": "UTF-16BE" }[bytes.subarray(0, 2).join()] ?? "UTF-8";
  try {
    return { text: new TextDecoder(encoding, { fatal: true }).decode(bytes), encoding };
  } catch {
    // A file that is mostly UTF-8 would be garbled in any other encoding.
    const text = new TextDecoder(encoding).decode(bytes);
    const found = (letters) => text.match(letters)?.length ?? 0;
    if (encoding !== "UTF-8" || found(/[\x80-\ufffc]/g) >= found(/\ufffd/g)) {
      const line = text.slice(0, text.indexOf("\ufffd")).split("\n").length;
      throw userError(`Line ${line} is not valid ${encoding}`, `Fix that line in ${file.name} and try again.`);
    }
    return { text: new TextDecoder("windows-1252").decode(bytes), encoding: "Windows-1252" };
  }
}

// Controls for a column of a new table. `read` returns the target, or null if the column is skipped.
function newColumn(column, index) {
  const name = h("input", { value: column.name, "aria-label": `Name of column ${index + 1}`, required: true });
  const options = [`${column.inferred || "Any"} (detected)`, ...TYPES, "Skip"].map((label) => h("option", {}, label));
  const type = h("select", { "aria-label": `Type of ${column.name}` }, options);
  const declared = () => (TYPES.includes(type.value) ? type.value : "");
  const read = () => (type.value === "Skip" ? null : { name: name.value, declared: declared() });
  return { element: [name, type], read };
}

// Like newColumn(), for an existing table.
function existingColumn({ name, target }, existing) {
  const options = existing.map((it, value) => h("option", { value, selected: it.name === target?.name }, it.name));
  const select = h("select", { "aria-label": `Column for ${name}` }, h("option", { value: -1 }, "Skip"), options);
  return { element: [h("div", {}, name), select], read: () => existing[select.value] ?? null };
}
