// One page of table rows, with selectable and editable cells.

import { h, toast } from "./dom.js";
import { cell, fill, focusCell, grid, holdsNumbers, opener } from "./grid.js";
import { follow } from "./listing.js";
import { editRow, showRow, TEXT_MAX } from "./row.js";
import { Excerpt, isBlob, textOf, valueOf } from "./values.js";

export class Sheet {
  // The checked rows.
  selected = new Set();

  // `onSort` is called with a column, and `onSelect` whenever `selected` changes.
  constructor(listing, loaded, edits, { onSort, onSelect, signal }) {
    const { table } = listing;
    Object.assign(this, { listing, table, edits, onSelect, signal });
    const added = edits.all.filter((edit) => edit.kind === "insert" && edit.table.shape === table.shape);
    // An edited row keeps the values that the user saw, because its conflict check compares against them.
    this.rows = [...added.map(({ row }) => row), ...loaded.map((row) => edits.of(row)?.row ?? row)];
    const values = loaded.map((row) => row.values);
    const all = this.#checkbox("Select all rows", this.rows);
    const head = table.columns.map((column, index) => this.#title(column, index, holdsNumbers(values, index), onSort));
    this.lines = new Map(this.rows.map((row, index) => [row, this.#line(row, index)]));
    this.element = grid(`Rows of ${table.name}`, [h("td", { class: "open" }, all), ...head], [...this.lines.values()]);
    for (const row of this.rows) this.#paint(row);
  }

  #title(column, index, isNumber, onSort) {
    const { sort, descending } = this.listing;
    const parent = this.table.parents.find(({ here }) => here.includes(index));
    const notes = [column.type, column.pk > 0 && "key", column.generated && "generated"].filter(Boolean).join(" · ");
    const button = h(
      "button",
      { "aria-label": `Sort by ${column.name}`, onclick: () => onSort(column) },
      h("span", {}, column.name),
      h("small", {}, parent ? `${notes} → ${parent.other}` : notes || " "),
    );
    const order = sort === column && (descending ? "descending" : "ascending");
    return h("th", { scope: "col", class: isNumber && "number", "aria-sort": order }, button);
  }

  #checkbox(label, rows) {
    const onchange = ({ target: { checked } }) => {
      for (const row of rows) {
        this.selected[checked ? "add" : "delete"](row);
        this.lines.get(row).querySelector("input").checked = checked;
      }
      this.onSelect();
    };
    return this.table.writable && h("input", { type: "checkbox", "aria-label": label, onchange });
  }

  #line(row, index) {
    const start = [this.#checkbox(`Select row ${index + 1}`, [row]), opener(index + 1, () => this.#open(row))];
    const line = h(
      "tr",
      {},
      h("td", { class: "open" }, start),
      this.table.columns.map(() => cell(null)),
    );
    const on = (type, handle) =>
      line.addEventListener(type, (event) => {
        if (event.target.cellIndex > 0) handle(event, event.target.cellIndex - 1);
      });
    on("dblclick", (_, column) => this.#edit(row, column));
    on("keydown", (event, column) => this.#press(event, row, column));
    return line;
  }

  // Returns a row's values with pending edits applied.
  #values(row, known = row.whole ?? row.values) {
    const edited = this.edits.of(row)?.values;
    return this.table.columns.map((_, index) => (edited?.has(index) ? edited.get(index) : known[index]));
  }

  #paint(row) {
    const line = this.lines.get(row);
    const edit = this.edits.of(row);
    const values = this.#values(row, row.values);
    line.className = edit?.kind ?? "";
    for (const [index, value] of values.entries()) {
      const td = fill(line.cells[index + 1], value);
      td.classList.toggle("edited", edit?.kind === "update" && edit.values.has(index));
      const relation = this.table.parents.find(({ here }) => here.includes(index));
      const href = relation && follow(this.table.db, relation, values);
      const title = `Show referenced row in ${relation?.other}`;
      if (href) td.append(h("a", { href, class: "follow", tabindex: -1, title, "aria-label": title }, "→"));
    }
  }

  #update(row, values) {
    this.edits.update(this.table, row, values);
    this.#paint(row);
  }

  #mayEdit(row, index) {
    return this.table.writable && this.edits.of(row)?.kind !== "delete" && !this.table.columns[index]?.generated;
  }

  async #open(row) {
    await this.listing.complete(row, this.signal);
    const names = this.table.columns.map(({ name }) => name);
    if (!this.#mayEdit(row)) return showRow(names, row.whole, this.table);
    const values = await editRow(this.table, this.#values(row), this.edits.of(row)?.kind === "insert");
    if (values) this.#update(row, values);
  }

  #press(event, row, index) {
    const { key, altKey, ctrlKey, metaKey, target } = event;
    const isCommand = ctrlKey || metaKey;
    if (key === "Enter" && altKey) target.querySelector("a")?.click();
    else if (key === "Enter" || key === "F2") this.#edit(row, index);
    else if (key === "c" && isCommand && getSelection().isCollapsed) this.#copy(row, index);
    else if (key === " ") this.lines.get(row).querySelector("input")?.click();
    else if (!this.#mayEdit(row, index)) return;
    else if (key === "Delete") this.#clear(row, index);
    else if (key.length === 1 && !isCommand && !altKey) this.#edit(row, index, key);
    else return;
    event.preventDefault();
  }

  async #copy(row, index) {
    if (row.values[index] instanceof Excerpt) await this.listing.complete(row, this.signal);
    await navigator.clipboard?.writeText(textOf(this.#values(row)[index]));
  }

  #clear(row, index) {
    const { name, required } = this.table.columns[index];
    if (required) toast(`${name} cannot be NULL.`);
    else this.#update(row, [[index, null]]);
  }

  // Edits a cell inline. `typed` replaces its value.
  async #edit(row, index, typed) {
    if (row.values[index] instanceof Excerpt) await this.listing.complete(row, this.signal);
    const old = this.#values(row)[index];
    const isLarge = old?.length > TEXT_MAX || (isBlob(old) && row.values[index] instanceof Excerpt);
    if (isLarge || !this.#mayEdit(row, index)) return this.#open(row);

    const column = this.table.columns[index];
    const line = this.lines.get(row);
    const td = line.cells[index + 1];
    const text = h("textarea", { rows: 1, "aria-label": column.name, spellcheck: "false" });
    const note = h("small", { role: "status" }, "Enter to apply, Esc to cancel");
    const clear = h("button", { class: "plain", tabindex: -1, onclick: () => end(() => null) }, "Set NULL");
    const box = h("div", { class: "inline" }, text, h("footer", {}, note, !column.required && clear));
    let isTouched = typed !== undefined;
    let isClosed = false;
    text.value = typed ?? textOf(old);

    // Returns whether the editor closed. It stays open if the value is invalid.
    const end = (read = () => (isTouched ? valueOf(text.value, column, old) : old)) => {
      if (isClosed) return true;
      try {
        const value = read();
        if (value !== old) this.edits.update(this.table, row, [[index, value]]);
      } catch (error) {
        note.className = "bad";
        note.textContent = `${error.title}. ${error.detail}`;
        return false;
      }
      isClosed = true;
      if (box.contains(document.activeElement)) td.focus();
      this.#paint(row);
      return true;
    };
    text.addEventListener("input", () => (isTouched = true));
    text.addEventListener("blur", () => document.hasFocus() && end());
    // The button must not take focus, which would close the editor before the click.
    clear.addEventListener("mousedown", (event) => event.preventDefault());
    text.addEventListener("keydown", (event) => {
      const { key, shiftKey, ctrlKey, metaKey } = event;
      if (event.isComposing) return;
      if (key === "Escape") end(() => old);
      else if (key === "Enter" && !shiftKey) end();
      else if (key === "Tab") end() && focusCell(line.closest("table"), line.rowIndex, index + (shiftKey ? 0 : 2));
      else if (key === "s" && (ctrlKey || metaKey)) end() || event.stopPropagation();
      else return;
      event.preventDefault();
    });
    td.classList.add("editing");
    td.append(box);
    text.focus();
    if (typed === undefined) text.select();
    box.scrollIntoView({ block: "nearest", inline: "nearest" });
  }
}
