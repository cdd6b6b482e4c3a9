// A data grid. It is a single tab stop, and the arrow keys move between cells.

import { h, size } from "./dom.js";
import { bytesOf, Excerpt, hexOf, isBlob, isNumber, textOf } from "./values.js";

// Maximum number of characters of text, and of a BLOB's base64, shown in a cell.
const TEXT_MAX = 200;
const BLOB_MAX = 16;
// Number of rows that PageUp and PageDown move.
const PAGE_ROWS = 15;

// Renders a value into a cell.
export function fill(cell, value) {
  const [kind, ...content] = render(value);
  cell.className = kind;
  cell.replaceChildren(...content);
  return cell;
}

function render(value) {
  if (value === undefined) return ["null", "default"];
  if (value === null) return ["null", "NULL"];
  if (isNumber(value)) return ["number", textOf(value)];
  const head = value instanceof Excerpt ? value.head : value;
  if (isBlob(value)) {
    const hex = hexOf(bytesOf({ $blob: head.$blob.slice(0, BLOB_MAX) }));
    if (head.$blob.length <= BLOB_MAX) return ["blob", `x'${hex}'`];
    const bytes = value.bytes ?? Math.floor((head.$blob.replace(/=+$/, "").length * 3) / 4);
    return ["blob", `x'${hex}…' `, h("small", {}, size(bytes))];
  }
  const isTruncated = head !== value || head.length > TEXT_MAX;
  return ["", head.slice(0, TEXT_MAX).replace(/\r?\n/g, "⏎") + (isTruncated ? "…" : "")];
}

export const cell = (value) => fill(h("td", {}), value);

// Returns whether a column is numeric, judging by its first non-null value.
export const holdsNumbers = (rows, index) => isNumber(rows.find((row) => row[index] !== null)?.[index]);

// The button at the start of a row that opens its detail view.
export const opener = (position, onclick) =>
  h(
    "button",
    { class: "plain", tabindex: -1, "aria-label": `Show row ${position}`, title: "Show row", onclick },
    "⤢",
  );

// `head` holds the header cells and `rows` the `tr` elements. Enter activates a cell's button, and Space toggles its
// checkbox.
export function grid(label, head, rows) {
  const table = h(
    "table",
    { role: "grid", "aria-label": label, onkeydown: press, onfocusin: enter },
    h("thead", {}, h("tr", {}, head)),
    h("tbody", {}, rows),
  );
  for (const element of table.querySelectorAll("td, th, a, button, input")) element.tabIndex = -1;
  let current = table.rows[1]?.cells[1] ?? table.rows[0].cells[0];
  current.tabIndex = 0;

  function enter({ target }) {
    current.tabIndex = -1;
    current = target.closest("td, th");
    current.tabIndex = 0;
  }

  function press(event) {
    if (event.altKey || event.defaultPrevented || event.target.closest(".inline")) return;
    const [row, column] = [current.parentElement.rowIndex, current.cellIndex];
    const moves = {
      ArrowUp: [row - 1, column],
      ArrowDown: [row + 1, column],
      ArrowLeft: [row, column - 1],
      ArrowRight: [row, column + 1],
      PageUp: [row - PAGE_ROWS, column],
      PageDown: [row + PAGE_ROWS, column],
      Home: [event.ctrlKey ? 1 : row, 0],
      End: [event.ctrlKey ? Infinity : row, Infinity],
    };
    const control = { Enter: "button", " ": "input" }[event.key];
    const pressed = control && event.target === current && current.querySelector(control);
    if (pressed) pressed.click();
    else if (moves[event.key]) focusCell(table, ...moves[event.key]);
    else return;
    event.preventDefault();
  }

  return h("div", { class: "grid" }, table);
}

// Focuses a cell, clamping to the grid's bounds.
export function focusCell(table, row, column) {
  const nearest = (items, index) => items[Math.max(0, Math.min(index, items.length - 1))];
  const target = nearest(nearest(table.rows, row).cells, column);
  target.focus({ preventScroll: true });
  target.scrollIntoView({ block: "nearest", inline: "nearest" });
}
