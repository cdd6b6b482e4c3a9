// Shows the replicated log as a timeline and as a table, and follows it.

import { getJson, lines, path, pause, persist, send } from "./api.js";
import { count, h, number, problem, time, whileVisible } from "./dom.js";
import { session } from "./session.js";
import { hasFailed, timeline } from "./timeline.js";

const PAGE = 500;
// The most entries that are kept while the log is followed.
const ENTRIES_MAX = 1000;
// The pause before the log is followed again after an error, in milliseconds.
const AGAIN = 2_000;
// New entries are shown together after this time, because a busy cluster has thousands in a second.
const GATHER = 500;

export async function logPage(place, [db], signal) {
  const page = (before) => getJson("v1/log", { query: { limit: PAGE, group: true, db, before }, signal });
  const first = await page();
  // The entries on the page, and those that wait to be shown. Both begin with the oldest.
  let entries = first.entries;
  const arrived = [];
  const body = h("tbody", {}, entries.map(row).reverse());
  const lanes = h("div", { class: "timeline", role: "group", "aria-label": "The entries below, by database and time" });
  const draw = () => lanes.replaceChildren(...timeline(entries, lanes.parentElement.clientWidth * 0.75, choose));
  // Older entries are before this slot.
  let before = first.next;
  // Entries that are not applied yet come again, with their outcomes.
  const open = entries.find(({ state }) => state !== "applied");
  let next = open?.slot ?? Math.max(first.commit, entries.at(-1)?.slot ?? 0) + 1;

  const follow = h("input", { type: "checkbox", checked: true });
  const filter = h("input", {
    type: "search",
    placeholder: "Only this database",
    "aria-label": "Only this database",
    value: db,
  });
  filter.addEventListener("change", () => (location.hash = filter.value ? path`#/log/${filter.value}` : "#/log"));
  const notice = h("div", {});
  const empty = h("p", { class: "empty" }, db ? `The log has no changes of ${db}.` : "The log is empty.");
  const older = h("button", { onclick: showOlder, hidden: first.next === undefined }, "Show older entries");
  const titles = [["Slot", "number"], ["Time", "minor"], ["Database"], ["Change"], ["Outcome"]];
  if (session.access) titles.splice(2, 0, ["Account", "minor"]);
  const head = titles.map(([text, kind]) => h("th", { scope: "col", class: kind }, text));
  const table = h("table", { class: "list log" }, h("thead", {}, h("tr", {}, head)), body);
  place.append(
    h(
      "div",
      { class: "head" },
      h("h1", {}, "Log"),
      h("div", { class: "tools" }, filter, h("label", { class: "check" }, follow, "Follow")),
    ),
    h(
      "p",
      { class: "hint" },
      "Every change of the cluster, newest first. All replicas apply them in this order. ",
      "A bar of the timeline leads to its entries, and is red if one has failed.",
    ),
    notice,
    lanes,
    entries.length > 0 ? table : empty,
    older,
  );
  draw();
  addEventListener("resize", draw, { signal });

  // Marks the rows of some entries, and goes to them. New rows would push them away.
  function choose(chosen) {
    follow.checked = false;
    const slots = new Set(chosen.map(({ slot }) => slot));
    for (const line of body.children) line.classList.toggle("chosen", slots.has(Number(line.dataset.slot)));
    body.querySelector(".chosen")?.scrollIntoView({ block: "center" });
  }

  async function showOlder() {
    // New entries would push the old ones out again.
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
      notice.replaceChildren(problem(error));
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
  const gathering = setInterval(showArrived, GATHER);
  signal.addEventListener("abort", () => clearInterval(gathering));

  const take = async (both) => {
    const response = await persist(
      () => send("GET", "v1/log/follow", { query: { from: next, db }, signal: both }),
      both,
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
  whileVisible(signal, async (both) => {
    for (;;) {
      try {
        if (follow.checked) await take(both);
      } catch (error) {
        if (both.aborted) throw error;
        notice.replaceChildren(problem(error));
      }
      await pause(AGAIN, both);
    }
  });
}

function row(entry) {
  const { slot, last_slot: last, time: at, db, kind, change, outcome, key, state, account } = entry;
  // The beginning of a digest is enough to tell files apart.
  const changes = [...statementsOf(entry), change?.replace(/\b([0-9a-f]{12})[0-9a-f]{52}\b/g, "$1…")].filter(Boolean);
  const what = changes.length > 0 ? changes.join("; ") : kind;
  const result = outcome ?? (state === "applied" ? "" : state);
  return h(
    "tr",
    { "data-slot": slot },
    h("td", { class: "number" }, last ? `${slot}–${last}` : slot),
    h("td", { class: "minor" }, time(at)),
    session.access && h("td", { class: "minor" }, account),
    h("td", { class: "names" }, db && h("a", { href: path`#/db/${db}` }, db)),
    h("td", { class: "change", title: key && `key ${key}` }, what.slice(0, 1000)),
    h("td", { class: hasFailed(entry) ? "bad" : outcome && "good" }, result),
  );
}

// A list counts the statements of a large entry, such as an import, instead of sending each.
function statementsOf({ sql = [], counts = [], statements = 0 }) {
  const texts = sql.map((text, index) => (counts[index] > 1 ? `${number(counts[index])} × ${text}` : text));
  const others = counts.reduce((rest, counted) => rest - counted, statements);
  return others > 0 ? [...texts, `and ${count(others, "more statement")}`] : texts;
}
