// Shows the replicated log, and follows it.

import { lines, path, pause, persist, send } from "./api.js";
import { h, problem, time, whileVisible } from "./dom.js";
import { session } from "./session.js";

const PAGE = 100;
// The most entries that are kept while the log is followed.
const ENTRIES_MAX = 1000;
// The pause before the log is followed again after an error, in milliseconds.
const AGAIN = 2_000;

export async function logPage(place, [db], signal) {
  const page = async (query) =>
    (await persist(() => send("GET", "v1/log", { query: { limit: PAGE, db, ...query }, signal }), signal)).json();
  const first = await page({});
  const body = h("tbody", {}, first.entries.map(row).reverse());
  let oldest = first.entries[0]?.slot ?? 0;
  let next = Math.max(first.commit, first.entries.at(-1)?.slot ?? 0) + 1;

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
  const older = h("button", { onclick: showOlder, hidden: first.entries.length < PAGE }, "Show older entries");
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
    h("p", { class: "hint" }, "Every change of the cluster, newest first. All replicas apply them in this order."),
    notice,
    first.entries.length > 0 ? table : empty,
    older,
  );

  async function showOlder() {
    try {
      const { entries, base } = await page({ before: oldest });
      body.append(...entries.map(row).reverse());
      oldest = entries[0]?.slot ?? 0;
      older.hidden = entries.length === 0 || oldest <= base;
    } catch (error) {
      notice.replaceChildren(problem(error));
    }
  }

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
      empty.replaceWith(table);
      body.prepend(row(entry));
      if (body.children.length <= ENTRIES_MAX) continue;
      body.lastChild.remove();
      oldest = Number(body.lastChild.dataset.slot);
      older.hidden = false;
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

function row({ slot, time: at, db, kind, sql = [], change, outcome, key, state, account }) {
  // The beginning of a digest is enough to tell files apart.
  const changes = [...sql, change?.replace(/\b([0-9a-f]{12})[0-9a-f]{52}\b/g, "$1…")].filter(Boolean);
  const what = changes.length > 0 ? changes.join("; ") : kind;
  const result = outcome ?? (state === "applied" ? "" : state);
  return h(
    "tr",
    { "data-slot": slot },
    h("td", { class: "number" }, slot),
    h("td", { class: "minor" }, time(at)),
    session.access && h("td", { class: "minor" }, account),
    h("td", { class: "names" }, db && h("a", { href: path`#/db/${db}` }, db)),
    h("td", { class: "change", title: key && `key ${key}` }, what.slice(0, 1000)),
    h("td", { class: result === "ok" ? "good" : "" }, result),
  );
}
