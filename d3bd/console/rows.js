// The table browser: toolbar, filters, rows and pagination.

import { path, pause } from "./api.js";
import { count, dialog, field, h, number, errorBox, reload as redraw, SEARCH_DELAY, whileVisible } from "./dom.js";
import { editsPanel } from "./edits.js";
import { exportRows } from "./export.js";
import { focusCell } from "./grid.js";
import { Listing, OPERATORS, PAGE } from "./listing.js";
import { run } from "./query.js";
import { editRow } from "./row.js";
import { Sheet } from "./sheet.js";
import { draft } from "./sql.js";
import { coloured } from "./syntax.js";
import { same } from "./values.js";

// Poll interval for changed rows, in milliseconds. After a slow poll, the page waits 10 times its duration instead.
const POLL_INTERVAL = 1000;

// `importFile` prompts for a file and imports it. `alter` opens the table editor, if the table can be altered.
export async function showRows(container, table, { edits, importFile, alter, signal }) {
  const listing = new Listing(table, location.hash);
  const button = (text, onclick, kind) => h("button", { class: kind, onclick }, text);
  const search = h("input", { type: "search", placeholder: "Search", "aria-label": "Search all columns" });
  const remove = button("", deleteSelected, "danger");
  const chips = h("div", { class: "chips" });
  const content = h("div", { class: "sheet" });
  const pager = new Pager(listing, (page) => choose({ page }));
  let loading = new AbortController();
  let page = { rows: [], more: false };
  let sheet;
  let typing;

  search.value = listing.find;
  search.addEventListener("input", () => {
    clearTimeout(typing);
    typing = setTimeout(() => choose({ find: search.value, total: undefined }), SEARCH_DELAY);
  });
  remove.hidden = true;
  container.append(
    h(
      "div",
      { class: "tools" },
      h("h2", {}, table.name),
      search,
      button("Filter", () => editFilter()),
      button("Refresh", reload),
      h("span", { class: "gap" }),
      remove,
      button("Definition", showDefinition),
      alter && button("Edit table", alter),
      button("Query", query),
      button("Export", () => exportRows(table.db, table.name, exported)),
      table.writable && button("Import", importFile),
      table.writable && button("Add row", addRow, "primary"),
    ),
    chips,
    content,
    pager.element,
    editsPanel(edits, reload, signal),
  );
  await load();
  whileVisible(signal, follow);

  // Shows other clients' writes, but never moves rows while the user is editing or pointing at them.
  async function follow(visible) {
    let pointedAt = -Infinity;
    content.addEventListener("pointermove", () => (pointedAt = performance.now()), { signal: visible });
    const isInUse = () =>
      content.ariaBusy === "true" ||
      edits.all.length > 0 ||
      sheet?.selected.size > 0 ||
      document.querySelector("dialog[open], .editing") ||
      !getSelection().isCollapsed ||
      performance.now() - pointedAt < 2 * POLL_INTERVAL;
    for (let seen, took = 0; ; ) {
      await pause(Math.max(POLL_INTERVAL, 10 * took), visible);
      if (isInUse()) continue;
      const [started, combined] = [performance.now(), AbortSignal.any([visible, loading.signal])];
      try {
        const { rows: version } = await run(table.db, "PRAGMA data_version", [], { signal: combined });
        const found = same(version, seen) ? undefined : await listing.load(combined);
        if (found && !isInUse()) {
          [seen, listing.total] = [version, undefined];
          await show(found, combined, same(found, page) ? () => {} : () => draw(true));
        }
      } catch (error) {
        // The table was altered or dropped. On other errors, keep the current rows.
        if (error.code === "sql-error" && page.rows.length > 0 && !isInUse()) return redraw();
      }
      took = performance.now() - started;
    }
  }

  // Updates the filters, sort order or page. Adds a browser history entry, except while refining a search.
  function choose(choice) {
    if (signal.aborted) return;
    const isRefined = listing.find !== "" && choice.find !== undefined;
    Object.assign(listing, { page: 1 }, choice);
    history[isRefined ? "replaceState" : "pushState"](null, "", listing.address);
    load();
  }

  function reload() {
    listing.total = undefined;
    return load({ stay: true });
  }

  async function load({ stay = false } = {}) {
    loading.abort();
    loading = new AbortController();
    const combined = AbortSignal.any([signal, loading.signal]);
    chips.replaceChildren(...listing.filters.map(chip));
    content.ariaBusy = true;
    let found;
    try {
      found = await listing.load(combined);
    } catch (error) {
      if (combined.aborted) return;
      content.ariaBusy = false;
      const unsorted = listing.sort && button("Clear sort", () => choose({ sort: undefined }));
      content.replaceChildren(h("div", {}, errorBox(error), unsorted));
      pager.show({ rows: [], more: false });
      return;
    }
    content.ariaBusy = false;
    show(found, combined, () => draw(stay));
  }

  // Shows the rows first and counts them afterwards.
  async function show(found, combined, drawRows) {
    page = found;
    if (!page.more && (page.rows.length > 0 || listing.page === 1)) listing.total = listing.offset + page.rows.length;
    drawRows();
    pager.show(page);
    if (listing.total !== undefined) return;
    // The rows are usable without the count.
    await listing.count(combined).then(
      () => pager.show(page),
      () => {},
    );
  }

  // Preserves the horizontal scroll position and the focused cell. With `stay`, also the vertical position.
  function draw(stay) {
    const { scrollLeft = 0, scrollTop = 0 } = sheet?.element ?? {};
    const focused = content.contains(document.activeElement) && document.activeElement.closest("td, th");
    const onSelect = () => {
      remove.hidden = sheet.selected.size === 0;
      remove.textContent = `Delete ${count(sheet.selected.size, "row")}`;
    };
    sheet = new Sheet(listing, page.rows, edits, { onSort, onSelect, signal });
    onSelect();
    const nothing = listing.page > 1 ? "on this page" : listing.isFiltered ? "match" : "yet";
    if (sheet.rows.length === 0) sheet.element.append(h("p", { class: "empty" }, `No rows ${nothing}.`));
    content.replaceChildren(sheet.element);
    sheet.element.scrollTo(scrollLeft, stay ? scrollTop : 0);
    if (focused) focusCell(sheet.element.firstChild, focused.parentElement.rowIndex, focused.cellIndex);
  }

  // Cycles through ascending, descending and key order.
  function onSort(column) {
    if (listing.sort !== column) choose({ sort: column, descending: false });
    else choose(listing.descending ? { sort: undefined } : { descending: true });
  }

  function setFilter(old, filter) {
    const filters = old
      ? listing.filters.map((other) => (other === old ? filter : other))
      : [...listing.filters, filter];
    choose({ filters: filters.filter(Boolean), total: undefined });
  }

  async function editFilter(old) {
    const filter = await askFilter(table, old);
    if (filter) setFilter(old, filter);
  }

  function chip(filter) {
    const { name, operator, text } = filter;
    const label = `${name} ${OPERATORS[operator][0]} ${takesValue(operator) ? text || "''" : ""}`.trim();
    return h(
      "span",
      { class: "chip" },
      button(label, () => editFilter(filter), "plain"),
      h("button", { class: "plain", "aria-label": `Remove ${label}`, onclick: () => setFilter(filter) }, "×"),
    );
  }

  async function addRow() {
    const values = await editRow(table, [], true);
    if (!values) return;
    edits.insert(table, values);
    draw(false);
  }

  function deleteSelected() {
    for (const row of sheet.selected) edits.delete(table, row);
    draw(true);
  }

  // INSERT statements cannot include generated columns.
  function exported(format) {
    const stored = table.columns.filter(({ generated }) => !generated).map(({ sql }) => sql);
    return listing.select(format === "sql" ? stored.join(", ") : "*");
  }

  function query() {
    draft(table.db, `${listing.select().text} LIMIT ${PAGE}`);
    location.hash = path`#/db/${table.db}/sql`;
  }

  function showDefinition() {
    dialog({ title: `Definition of ${table.name}`, body: h("pre", {}, coloured(table.definition)), wide: true });
  }
}

const takesValue = (operator) => !operator.endsWith("null");

function askFilter({ columns }, old) {
  const option = (value, text, chosen) => h("option", { value, selected: value === chosen }, text);
  const column = h(
    "select",
    {},
    columns.map(({ name }) => option(name, name, old?.name)),
  );
  const operators = Object.entries(OPERATORS).map(([name, [text]]) => option(name, text, old?.operator));
  const operator = h("select", { onchange: () => adapt() }, operators);
  const value = h("input", { value: old?.text, autocomplete: "off", autocapitalize: "none", spellcheck: "false" });
  const adapt = () => {
    value.disabled = !takesValue(operator.value);
    value.placeholder = operator.value === "in" ? "1, 2, 3" : "";
  };
  adapt();
  return dialog({
    title: "Filter",
    body: h("div", { class: "fields" }, field("Column", column), field("Condition", operator), field("Value", value)),
    action: "Apply",
    submit: () => ({ name: column.value, operator: operator.value, text: value.value }),
  });
}

// Pagination controls.
class Pager {
  constructor(listing, go) {
    const button = (text, page) => h("button", { onclick: () => go(page()) }, text);
    const onchange = () => this.field.reportValidity() && go(this.field.valueAsNumber);
    this.listing = listing;
    this.position = h("span", { class: "position", role: "status" });
    this.field = h("input", { type: "number", min: 1, required: true, "aria-label": "Page", onchange });
    this.back = [button("First", () => 1), button("Previous", () => Math.max(1, listing.page - 1))];
    this.next = button("Next", () => listing.page + 1);
    this.last = button("Last", () => this.pages);
    this.element = h("div", { class: "pager" }, this.position, this.back, this.field, this.next, this.last);
  }

  get pages() {
    return Math.max(1, Math.ceil(this.listing.total / PAGE));
  }

  show({ rows, more }) {
    const { page, offset, total } = this.listing;
    const range = `Rows ${number(offset + 1)} to ${number(offset + rows.length)}`;
    if (rows.length === 0) this.position.textContent = "";
    else if (page === 1 && !more) this.position.textContent = count(rows.length, "row");
    else this.position.textContent = total === undefined ? range : `${range} of ${number(total)}`;
    this.field.value = page;
    for (const button of this.back) button.disabled = page === 1;
    this.next.disabled = !more;
    this.last.disabled = total === undefined || page === this.pages;
  }
}
