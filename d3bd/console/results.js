// Runs SQL, and shows rows.

import { change, lines, path, Problem, read } from "./api.js";
import { dialog, h, save, size } from "./dom.js";

// The most characters of a text that a cell shows.
const CELL_MAX = 200;
// The most characters of a text that the view of one row shows.
const TEXT_MAX = 200_000;

// A number exactly as the server wrote it. JavaScript's numbers cannot hold every integer of 64 bits, and
// write 1.0 as 1.
class Exact {
  constructor(text) {
    this.text = text;
  }
  toString() {
    return this.text;
  }
  toJSON() {
    return JSON.rawJSON ? JSON.rawJSON(this.text) : Number(this.text);
  }
}

export function parseExactly(text) {
  return JSON.parse(text, (_, value, context) =>
    typeof value === "number" ? new Exact(context?.source ?? String(value)) : value,
  );
}

// Runs a statement, and reads its first rows. If there are more, the server stops there.
export async function run(db, sql, args, { rows: limit, signal, write = false }) {
  const options = { json: { sql, args }, headers: { Accept: "application/x-ndjson" }, signal };
  const url = path`v1/db/${db}/query`;
  const response = await (write ? change("POST", url, options) : read(url, { method: "POST", ...options }));
  const result = { columns: [], rows: [], more: false };
  for await (const line of lines(response)) {
    if (line.startsWith("[")) {
      if (result.rows.length === limit) {
        result.more = true;
        break;
      }
      result.rows.push(parseExactly(line));
      continue;
    }
    const part = JSON.parse(line);
    if (part.error) throw new Problem(part.error.status, part.error);
    Object.assign(result, part, { rows: result.rows });
  }
  return result;
}

const bytesOf = (value) => Uint8Array.from(atob(value.$blob), (letter) => letter.charCodeAt(0));

// One value in a table.
function cell(value) {
  if (value === null) return h("td", { class: "null" }, "NULL");
  if (value instanceof Exact) return h("td", { class: "number" }, value.text);
  if (value.$real) return h("td", { class: "number" }, value.$real);
  if (value.$blob !== undefined) {
    const bytes = bytesOf({ $blob: value.$blob.slice(0, 44) });
    const hex = Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
    return h("td", { class: "blob" }, `x'${hex}${value.$blob.length > 44 ? "…" : ""}'`);
  }
  const text = value.length > CELL_MAX ? `${value.slice(0, CELL_MAX)}…` : value;
  return h("td", {}, text.replace(/\r?\n/g, "⏎"));
}

// Shows rows as a table. `open` is called with the index of a row that the user wants to see in full.
export function grid(name, columns, rows, open) {
  const isNumber = (index) => rows.find((row) => row[index] !== null)?.[index] instanceof Exact;
  const head = columns.map((column, index) => h("th", { scope: "col", class: isNumber(index) && "number" }, column));
  const button = (index) =>
    h(
      "td",
      { class: "open" },
      h("button", { class: "plain", "aria-label": `Show row ${index + 1}`, onclick: () => open(index) }, "⤢"),
    );
  const body = rows.map((row, index) => h("tr", {}, button(index), row.map(cell)));
  return h(
    "div",
    { class: "grid", tabindex: 0, role: "region", "aria-label": name },
    h("table", {}, h("thead", {}, h("tr", {}, h("td", {}), head)), h("tbody", {}, body)),
  );
}

// Shows all values of one row in full.
export function showRow(columns, row) {
  const items = columns.flatMap((column, index) => [h("dt", {}, column), h("dd", {}, whole(row[index], column))]);
  return dialog({ title: "Row", body: h("dl", { class: "row" }, items), wide: true });
}

const IMAGES = { "89504e47": "image/png", ffd8ff: "image/jpeg", 47494638: "image/gif" };

function whole(value, column) {
  if (value === null) return h("span", { class: "null" }, "NULL");
  if (value.$blob !== undefined) {
    const bytes = bytesOf(value);
    const start = Array.from(bytes.subarray(0, 4), (byte) => byte.toString(16).padStart(2, "0")).join("");
    const type = Object.entries(IMAGES).find(([magic]) => start.startsWith(magic))?.[1];
    const blob = new Blob([bytes], { type: type ?? "application/octet-stream" });
    const button = h("button", { type: "button", onclick: () => save(blob, column) }, "Save");
    return [type && picture(blob, column), h("p", {}, `${size(bytes.length)} `, button)];
  }
  const text = value.$real ?? String(value);
  const rest = text.length - TEXT_MAX;
  return h("pre", {}, text.slice(0, TEXT_MAX), rest > 0 && `… and ${rest} more characters`);
}

function picture(blob, text) {
  const url = URL.createObjectURL(blob);
  return h("img", { src: url, alt: text, onload: () => URL.revokeObjectURL(url) });
}
