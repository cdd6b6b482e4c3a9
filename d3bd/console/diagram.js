// The Schema tab of a database: a diagram of its tables and foreign keys.

import { path } from "./api.js";
import { svg } from "./chart.js";
import { count, h, onSearch } from "./dom.js";
import { layOut } from "./layout.js";
import { listRelations } from "./schema.js";
import { folded, named } from "./syntax.js";

// Sizes of a table's box in pixels. Must match database.css.
const [WIDTH, HEAD, ROW] = [232, 30, 21];
// Room for the edges that loop back to their own table.
const MARGIN = 36;
const TABLES_MAX = 150;
// Further columns are only shown if they belong to a key.
const COLUMNS_MAX = 25;
// Text is unreadable below this scale.
const FIT_MIN = 0.6;

export async function showDiagram(container, { name: db }, _, signal) {
  const tables = await listRelations(db, signal);
  if (tables.length === 0) {
    container.append(h("p", { class: "empty" }, "This database has no tables yet."));
    return;
  }
  const byName = new Map(tables.map((table) => [folded(table.name), table]));
  // SQLite allows a foreign key to a table that does not exist.
  const links = tables
    .flatMap((child) => child.foreignKeys.map((key) => ({ ...key, child, parent: byName.get(folded(key.parent)) })))
    .filter(({ parent }) => parent);
  const search = h("input", { type: "search", placeholder: "Find a table", "aria-label": "Find a table" });
  const summary = h("span", { class: "position", role: "status" });
  const frame = h("div", { class: "diagram", tabindex: 0, role: "group", "aria-label": "Schema diagram" });
  let scale = 1;
  const zoom = (next) => (frame.firstChild.style.zoom = scale = Math.min(2, Math.max(0.1, next)));
  const zoomButton = (text, label, factor) =>
    h("button", { "aria-label": label, title: label, onclick: () => zoom(scale * factor) }, text);
  const buttons = h("div", { class: "switch" }, zoomButton("−", "Zoom out", 0.8), zoomButton("+", "Zoom in", 1.25));
  container.append(h("div", { class: "tools" }, search, summary, buttons), frame);

  // Shows the matching tables with their neighbours.
  onSearch(search, signal, (find) => {
    const matches = ({ name }) => name.toLowerCase().includes(find.toLowerCase());
    const near = links.flatMap(({ child, parent }) => (matches(child) || matches(parent) ? [child, parent] : []));
    const shown = new Set([...new Set([...tables.filter(matches), ...near])].slice(0, TABLES_MAX));
    const drawn = links.filter(({ child, parent }) => shown.has(child) && shown.has(parent));
    const { element, width } = drawing(db, [...shown], drawn, frame.clientWidth - 2 * MARGIN);
    const part = shown.size < tables.length ? `${shown.size} of ` : "";
    summary.textContent = `${part}${count(tables.length, "table")}, ${count(drawn.length, "foreign key")}`;
    frame.replaceChildren(element);
    zoom(Math.max(FIT_MIN, Math.min(1, frame.clientWidth / (width + 1))));
  })();
}

function drawing(db, tables, links, widthMax) {
  const nodes = new Map(tables.map((table) => [table, nodeOf(table)]));
  const edges = links.map((link) => ({ link, from: nodes.get(link.child), to: nodes.get(link.parent) }));
  const size = layOut([...nodes.values()], edges, WIDTH, widthMax);
  const [width, height] = [size.width + 2 * MARGIN, size.height + MARGIN];
  const lines = edges.map(line);
  const marker = svg(
    "marker",
    { id: "arrow", viewBox: "0 0 8 8", refX: 8, refY: 4, markerWidth: 6, markerHeight: 6, orient: "auto" },
    svg("path", { d: "M0 0L8 4L0 8z" }),
  );
  const viewBox = `${-MARGIN} ${-MARGIN / 2} ${width} ${height}`;
  const element = h("div", {}, svg("svg", { width, height, viewBox }, marker, ...lines));
  for (const node of nodes.values()) {
    const shown = box(db, node);
    Object.assign(shown.style, { left: `${node.x + MARGIN}px`, top: `${node.y + MARGIN / 2}px` });
    for (const [type, isOn] of Object.entries({
      pointerenter: true,
      pointerleave: false,
      focusin: true,
      focusout: false,
    })) {
      shown.addEventListener(type, () => {
        edges.forEach(({ from, to }, at) => lines[at].classList.toggle("chosen", isOn && [from, to].includes(node)));
      });
    }
    element.append(shown);
  }
  return { element, width };
}

function nodeOf(table) {
  const isForeign = ({ name }) => table.foreignKeys.some(({ from }) => from.includes(name));
  const columns = table.columns
    .map((column) => ({ ...column, isForeign: isForeign(column) }))
    .filter(({ pk, isForeign }, index) => index < COLUMNS_MAX || pk > 0 || isForeign);
  const hidden = table.columns.length - columns.length;
  return { name: table.name, columns, hidden, height: HEAD + ROW * (columns.length + Math.sign(hidden)) + 6 };
}

function box(db, { name, columns, hidden }) {
  const item = ({ name, type, pk, isForeign }) =>
    h(
      "li",
      { title: `${name} ${type}` },
      h("b", {}, pk > 0 ? "PK" : isForeign && "FK"),
      h("span", {}, name),
      h("small", {}, type),
    );
  return h(
    "section",
    {},
    h("a", { href: path`#/db/${db}/tables/${name}`, title: name }, name),
    h("ul", {}, columns.map(item), hidden > 0 && h("li", {}, h("small", {}, count(hidden, "more column")))),
  );
}

// Draws an arrow from a foreign key's first column to the column that it references.
function line({ link, from, to, route }) {
  const primary = link.parent.columns.filter(({ pk }) => pk > 0).sort((one, other) => one.pk - other.pk);
  const targets = link.to.map((name, index) => name ?? primary[index]?.name ?? "");
  // A column that is not shown has index -1, which points at the table's name.
  const rowY = ({ y, columns }, name) => y + HEAD + ROW * (columns.indexOf(named(columns, name)) + 0.5);
  const [startY, endY] = [rowY(from, link.from[0]), rowY(to, targets[0])];
  const [entry, exit] = to.x < from.x ? [WIDTH, 0] : [0, WIDTH];
  let x = from.x + exit;
  let y = startY;
  let d = `M${x} ${y}`;
  if (to.x === from.x) {
    d += `C${x + MARGIN} ${y} ${x + MARGIN} ${endY} ${x} ${endY}`;
  } else {
    for (const point of [...route, { x: to.x, y: endY, isEnd: true }]) {
      const middle = (x + point.x + entry) / 2;
      d += `C${middle} ${y} ${middle} ${point.y} ${point.x + entry} ${point.y}`;
      [x, y] = [point.x + exit, point.y];
      if (!point.isEnd) d += `H${x}`;
    }
  }
  const title = `${from.name} (${link.from.join(", ")}) references ${to.name} (${targets.join(", ")})`;
  return svg("path", { d, class: "edge", "marker-end": "url(#arrow)" }, svg("title", {}, title));
}
