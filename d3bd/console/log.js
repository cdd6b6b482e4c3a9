// The log page: a live timeline and table of the replicated log.

import { getJson, lines, path, pause, withRetries, send } from "./api.js";
import { count, h, number, errorBox, time, whileVisible } from "./dom.js";
import { session } from "./session.js";
import { hasFailed, timeline } from "./timeline.js";

const PAGE = 500;
// Maximum number of entries kept while following the log.
const ENTRIES_MAX = 1000;
// Delay before reconnecting after an error, in milliseconds.
const RETRY_DELAY = 2_000;
// Interval for rendering new entries in batches, in milliseconds. A busy cluster produces thousands per second.
const RENDER_INTERVAL = 500;

export async function logPage(container, [db], signal) {
  const page = (before) => getJson("v1/log", { query: { limit: PAGE, group: true, db, before }, signal });
  const first = await page();
  // Displayed entries and entries waiting to be displayed, both oldest first.
  let entries = first.entries;
  const arrived = [];
  const body = h("tbody", {}, entries.map(row).reverse());
  const lanes = h("div", { class: "timeline", role: "group", "aria-label": "Log entries by database and time" });
  const draw = () => lanes.replaceChildren(...timeline(entries, lanes.parentElement.clientWidth * 0.75, choose));
  // Cursor for loading older entries.
  let before = first.next;
  // Unapplied entries are sent again once they have an outcome.
  const open = entries.find(({ state }) => state !== "applied");
  let next = open?.slot ?? Math.max(first.commit, entries.at(-1)?.slot ?? 0) + 1;

  const follow = h("input", { type: "checkbox", checked: true });
  const filter = h("input", {
    type: "search",
    placeholder: "Filter by database",
    "aria-label": "Filter by database",
    value: db,
  });
  filter.addEventListener("change", () => (location.hash = filter.value ? path`#/log/${filter.value}` : "#/log"));
  const notice = h("div", {});
  const empty = h("p", { class: "empty" }, db ? `No log entries for ${db}.` : "The log is empty.");
  const older = h("button", { onclick: showOlder, hidden: first.next === undefined }, "Show older entries");
  const titles = [["Time"], ["Database"], ["Change"], ["Outcome"], ["Slot", "number minor"]];
  if (session.auth_enabled) titles.splice(1, 0, ["Account", "minor"]);
  const head = titles.map(([text, kind]) => h("th", { scope: "col", class: kind }, text));
  const table = h("table", { class: "list log" }, h("thead", {}, h("tr", {}, head)), body);
  container.append(
    h(
      "div",
      { class: "head" },
      h("h1", {}, "Log"),
      h("div", { class: "tools" }, filter, h("label", { class: "check" }, follow, "Follow")),
    ),
    h(
      "p",
      { class: "hint" },
      "All changes to the cluster, newest first. Every replica applies them in slot order. ",
      "Click a timeline bar to jump to its entries. Red bars contain a failed entry.",
    ),
    notice,
    lanes,
    entries.length > 0 ? table : empty,
    older,
  );
  draw();
  addEventListener("resize", draw, { signal });

  // Highlights and scrolls to some entries. Stops following, since new rows would push them out of view.
  function choose(chosen) {
    follow.checked = false;
    const slots = new Set(chosen.map(({ slot }) => slot));
    for (const line of body.children) line.classList.toggle("chosen", slots.has(Number(line.dataset.slot)));
    body.querySelector(".chosen")?.scrollIntoView({ block: "center" });
  }

  async function showOlder() {
    // New entries would evict the old ones again.
    follow.checked = false;
    older.disabled = true;
    try {
      const found = await page(before);
      entries = [...found.entries, ...entries];
      before = found.next;
      older.hidden = before === undefined;
      if (entries.length > 0) empty.replaceWith(table);
      body.append(...found.entries.map(row).reverse());
      draw();
    } catch (error) {
      notice.replaceChildren(errorBox(error));
    } finally {
      older.disabled = false;
    }
  }

  function showArrived() {
    if (arrived.length === 0 || !follow.checked) return;
    const fresh = arrived.splice(0).slice(-ENTRIES_MAX);
    while (entries.at(-1)?.slot >= fresh[0].slot) {
      entries.pop();
      body.firstChild.remove();
    }
    empty.replaceWith(table);
    body.prepend(...fresh.map(row).reverse());
    entries = [...entries, ...fresh].slice(-ENTRIES_MAX);
    while (body.children.length > entries.length) body.lastChild.remove();
    if (entries.length === ENTRIES_MAX) [before, older.hidden] = [entries[0].slot, false];
    draw();
  }
  const renderTimer = setInterval(showArrived, RENDER_INTERVAL);
  signal.addEventListener("abort", () => clearInterval(renderTimer));

  const stream = async (visible) => {
    const response = await withRetries(
      () => send("GET", "v1/log/follow", { query: { from: next, db }, signal: visible }),
      visible,
    );
    notice.replaceChildren();
    for await (const line of lines(response)) {
      if (!follow.checked) return;
      const entry = JSON.parse(line);
      if (entry.slot === undefined) {
        next = entry.next ?? next;
        if (entry.end || entry.error) return;
        continue;
      }
      next = entry.slot + 1;
      arrived.push(entry);
    }
  };
  whileVisible(signal, async (visible) => {
    for (;;) {
      try {
        if (follow.checked) await stream(visible);
      } catch (error) {
        if (visible.aborted) throw error;
        notice.replaceChildren(errorBox(error));
      }
      await pause(RETRY_DELAY, visible);
    }
  });
}

// Describes what an entry changes: its SQL, or the server's description.
export function describeEntry(entry) {
  // A digest's prefix is enough to identify a file.
  const change = entry.change?.replace(/\b([0-9a-f]{12})[0-9a-f]{52}\b/g, "$1…");
  return [...statementsOf(entry), change].filter(Boolean).join("; ") || entry.kind;
}

function row(entry) {
  const { slot, last_slot: last, time: at, db, outcome, key, state, account } = entry;
  const result = outcome ?? (state === "applied" ? "" : state);
  return h(
    "tr",
    { "data-slot": slot },
    h("td", {}, time(at)),
    session.auth_enabled && h("td", { class: "minor" }, account),
    h("td", { class: "names" }, db && h("a", { href: path`#/db/${db}` }, db)),
    h("td", { class: "change", title: key && `key ${key}` }, describeEntry(entry).slice(0, 1000)),
    h("td", { class: hasFailed(entry) ? "bad" : outcome && "good" }, result),
    h("td", { class: "number minor hint" }, last ? `${slot}–${last}` : slot),
  );
}

// For a large entry, such as an import, the server sends statement counts instead of every statement.
function statementsOf({ sql = [], counts = [], statements = 0 }) {
  const texts = sql.map((text, index) => (counts[index] > 1 ? `${number(counts[index])} × ${text}` : text));
  const others = counts.reduce((rest, counted) => rest - counted, statements);
  return others > 0 ? [...texts, `and ${count(others, "more statement")}`] : texts;
}
