// Renders a statement's result as a table, a chart or a query plan.

import { chart } from "./chart.js";
import { count, h } from "./dom.js";
import { exportRows } from "./export.js";
import { cell, grid, holdsNumbers, opener } from "./grid.js";
import { showRow } from "./row.js";
import { Exact, isNumber, textOf } from "./values.js";

// Number of series charted by default, and the maximum number offered.
const SERIES = 4;
const SERIES_MAX = 20;
const TIMESTAMP = /^\d{4}-\d\d-\d\d([T ]\d\d:\d\d(:\d\d(\.\d+)?)?(Z|[+-]\d\d:\d\d)?)?$/;

// `plan` holds the rows of EXPLAIN QUERY PLAN. `reads` means that the statement is read-only and safe to rerun.
export function showResult(db, { sql, columns, rows, more, rows_affected: affected, plan, reads, time }) {
  const title = h("code", { class: columns.length > 0 && "minor" }, sql.length > 80 ? `${sql.slice(0, 80)}…` : sql);
  const facts = (...texts) =>
    h(
      "p",
      { class: "facts" },
      title,
      [...texts, time].map((text) => h("span", {}, text)),
    );
  if (columns.length === 0) {
    return h("section", {}, facts(Number(affected) > 0 ? `${count(Number(affected), "row")} changed` : "Done"));
  }
  const numeric = [...columns.keys()].filter((index) => isNumeric(rows, index)).slice(0, SERIES_MAX);
  const views = [
    plan && ["Plan", () => tree(plan)],
    ["Table", () => table(sql, columns, rows)],
    !plan && numeric.length > 0 && ["Chart", () => plot(columns, rows, numeric)],
  ].filter(Boolean);
  const content = h("div", {});
  const tabs = views.map(([text, view]) => {
    let element;
    const onclick = ({ target }) => {
      for (const tab of tabs) tab.ariaPressed = tab === target;
      content.replaceChildren((element ??= view()));
    };
    return h("button", { onclick }, text);
  });
  tabs[0].click();
  const tools = h(
    "div",
    { class: "tools" },
    tabs.length > 1 && h("div", { class: "switch" }, tabs),
    plan ? facts() : facts(more ? `first ${count(rows.length, "row")}` : count(rows.length, "row")),
    reads && !plan && h("button", { onclick: () => exportRows(db, "result", () => ({ sql })) }, "Export"),
  );
  return h("section", {}, tools, content);
}

function table(sql, columns, rows) {
  const head = columns.map((name, index) =>
    h("th", { scope: "col", class: holdsNumbers(rows, index) && "number" }, name),
  );
  const line = (row, index) =>
    h(
      "tr",
      {},
      h(
        "td",
        { class: "open" },
        opener(index + 1, () => showRow(columns, row)),
      ),
      row.map(cell),
    );
  return grid(sql, [h("td", {}), ...head], rows.map(line));
}

function isNumeric(rows, index) {
  return holdsNumbers(rows, index) && rows.every((row) => row[index] === null || isNumber(row[index]));
}

// A chart with controls for its type and columns. The first column is the default x axis.
function plot(columns, rows, numeric) {
  const first = numeric.some((index) => index > 0) ? 0 : -1;
  const options = columns.map((name, value) => h("option", { value, selected: value === first }, name));
  const xColumn = h("select", {}, h("option", { value: -1 }, "Row number"), options);
  const kind = h(
    "select",
    { "aria-label": "Chart type" },
    h("option", { value: "bar" }, "Bars"),
    h("option", { value: "line" }, "Lines"),
  );
  const shown = numeric.filter((index) => index !== first).slice(0, SERIES);
  const boxes = new Map(
    numeric.map((index) => [index, h("input", { type: "checkbox", checked: shown.includes(index) })]),
  );
  const labels = [...boxes].map(([index, box]) => h("label", { class: "check" }, box, columns[index]));
  const container = h("div", { class: "plot" });

  function draw() {
    const numberOf = (value) => (value instanceof Exact ? Number(value) : null);
    const series = numeric
      .filter((index) => boxes.get(index).checked)
      .map((index) => ({ name: columns[index], values: rows.map((row) => numberOf(row[index])) }));
    const { x, time } = axis(rows, Number(xColumn.value), kind.value);
    const nothing = () => h("p", { class: "empty" }, "Select a numeric column.");
    container.replaceChildren(series.length > 0 ? chart({ kind: kind.value, x, series, time }) : nothing());
  }

  if (axis(rows, first, "line").x.every(Number.isFinite) && rows.length > 12) kind.value = "line";
  draw();
  const xLabel = h("label", { class: "check" }, "by", xColumn);
  const tools = h("div", { class: "tools", onchange: draw }, kind, labels, xLabel);
  return h("div", {}, tools, container);
}

// Returns the x values. Line charts put dates on a time scale. A date without a zone is treated as local time, so that
// it is displayed as written.
function axis(rows, index, kind) {
  const values = rows.map((row, position) => (index < 0 ? new Exact(String(position + 1)) : row[index]));
  if (values.every((value) => value instanceof Exact)) return { x: values.map(Number) };
  const timeOf = (text) =>
    TIMESTAMP.test(text) ? Date.parse(text.length === 10 ? `${text}T00:00` : text.replace(" ", "T")) : NaN;
  const texts = values.map((value) => (value === null ? "NULL" : textOf(value).slice(0, 100)));
  const times = texts.map(timeOf);
  return kind === "line" && times.every(Number.isFinite) ? { x: times, time: true } : { x: texts };
}

// Performance hints for query plan steps.
const REMARKS = [
  [/AUTOMATIC/, "slow", "temporary index"],
  [/^SCAN (CONSTANT ROW|\d+ CONSTANT ROWS|.* VIRTUAL TABLE)/],
  [/^SCAN .* INDEX/, "slow", "full index scan"],
  [/^SCAN/, "slow", "full table scan"],
  [/^SEARCH .* USING/, "fast", "index lookup"],
  [/TEMP B-TREE/, "slow", "sort"],
  [/^CORRELATED/, "slow", "runs for each row"],
];

// Each plan row has its ID, its parent's ID and, last, its description.
function tree(plan) {
  if (plan.length === 0) return h("p", { class: "empty" }, "This statement does not read any table.");
  const lists = new Map([["0", h("ul", {})]]);
  for (const [id, parent, , detail] of plan) {
    const [, speed, remark] = REMARKS.find(([pattern]) => pattern.test(detail)) ?? [];
    const children = h("ul", {});
    const step = h(
      "li",
      {},
      h("div", {}, h("code", {}, detail), remark && h("span", { class: `badge ${speed}` }, remark)),
      children,
    );
    (lists.get(String(parent)) ?? lists.get("0")).append(step);
    lists.set(String(id), children);
  }
  return h("div", { class: "plan" }, h("code", {}, "QUERY PLAN"), lists.get("0"));
}
