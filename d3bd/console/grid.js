// Shows rows as a grid. It is one stop for the Tab key, and the arrow keys move between its cells.

import { h, size } from "./dom.js";
import { bytesOf, Excerpt, hexOf, isBlob, isNumber, textOf } from "./values.js";

// The most characters of a text, and of the base64 of a BLOB, that a cell shows.
const TEXT_MAX = 200;
const BLOB_MAX = 16;
// How many rows PageUp and PageDown move.
const LEAP = 15;

// Shows a value in a cell.
export function fill(cell, value) {
  const [kind, ...content] = looks(value);
  cell.className = kind;
  cell.replaceChildren(...content);
  return cell;
}

function looks(value) {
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
  const isCut = head !== value || head.length > TEXT_MAX;
  return ["", head.slice(0, TEXT_MAX).replace(/\r?\n/g, "⏎") + (isCut ? "…" : "")];
}

export const cell = (value) => fill(h("td", {}), value);

// Whether the values of a column are numbers, by the first one.
export const holdsNumbers = (rows, index) => isNumber(rows.find((row) => row[index] !== null)?.[index]);

// The button at the beginning of a row, which shows all of it.
export const opener = (position, onclick) =>
  h(
    "button",
    { class: "plain", tabindex: -1, "aria-label": `Show row ${position}`, title: "Show the row", onclick },
    "⤢",
  );

// `head` are the cells of the first line, `rows` are `tr` elements. Enter presses the button of a cell, and Space its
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
      PageUp: [row - LEAP, column],
      PageDown: [row + LEAP, column],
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

// Moves the focus to a cell, or to the nearest one.
export function focusCell(table, row, column) {
  const nearest = (items, index) => items[Math.max(0, Math.min(index, items.length - 1))];
  const target = nearest(nearest(table.rows, row).cells, column);
  target.focus({ preventScroll: true });
  target.scrollIntoView({ block: "nearest", inline: "nearest" });
}
