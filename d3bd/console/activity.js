// The activity page: the work in progress on all replicas, and statement statistics.

import { getJson, path, pause, send } from "./api.js";
import { dialog, errorBox, h, number, panel, patch, toast, whileVisible } from "./dom.js";
import { session } from "./session.js";
import { duration } from "./usage.js";

// Number of rows in each table.
const TOP = 100;
// Poll intervals, in milliseconds.
const REQUESTS_INTERVAL = 1_000;
const STATEMENTS_INTERVAL = 5_000;

// The title and formatter for each `sort` key of GET /v1/statements.
const TOTALS = {
  time: ["Total time", (row) => duration(row.time_us)],
  calls: ["Calls", (row) => number(row.calls)],
  "rows-read": ["Rows read", (row) => number(row.rows_read)],
  "rows-written": ["Rows written", (row) => number(row.rows_written)],
};

export async function activityPage(container, [db], signal) {
  const filter = h("input", {
    type: "search",
    placeholder: "Filter by database",
    "aria-label": "Filter by database",
    value: db,
    onchange: () => (location.hash = filter.value ? path`#/activity/${filter.value}` : "#/activity"),
  });
  let sort = "time";
  const requests = liveList("v1/requests", () => ({ db }), REQUESTS_INTERVAL, signal, (list) =>
    requestTable(list.requests),
  );
  const statements = liveList("v1/statements", () => ({ db, sort, limit: TOP }), STATEMENTS_INTERVAL, signal, (list) =>
    statementTable(list.statements, sort, choose),
  );
  function choose(key) {
    sort = key;
    return statements.refresh(signal);
  }
  const hint = "Totals since each replica started, without values. Statements that take little time may be missing.";
  container.classList.add("activity");
  container.append(
    h("div", { class: "head" }, h("h1", {}, "Activity"), h("div", { class: "tools" }, filter)),
    panel("In progress", h("p", { class: "hint" }, "Statements and transactions, oldest first."), requests.element),
    panel("Statements", h("p", { class: "hint" }, hint), statements.element),
  );
}

// Keeps showing a list that covers all replicas.
function liveList(url, query, interval, signal, render) {
  const notice = h("div", {});
  const content = h("div", { class: "scroll" }, h("p", { class: "empty" }, "Loading…"));
  let latest = 0;
  async function refresh(signal) {
    const turn = ++latest;
    try {
      const list = await getJson(url, { query: { ...query(), cluster: true }, signal });
      if (turn !== latest) return;
      const missing = (id) => h("p", { class: "bad" }, `Replica ${id} is unavailable, and is not included.`);
      const omitted = list.omitted ? [h("p", { class: "hint" }, `${list.omitted} more are not shown.`)] : [];
      patch(notice, [...(list.unavailable ?? []).map(missing), ...omitted]);
      patch(content, [render(list)]);
    } catch (error) {
      if (signal.aborted) throw error;
      patch(notice, [errorBox(error)]);
    }
  }
  whileVisible(signal, async (visible) => {
    for (;;) {
      await refresh(visible);
      await pause(interval, visible);
    }
  });
  return { element: h("div", {}, notice, content), refresh };
}

const title = (text, kind) => h("th", { scope: "col", class: kind }, text);
const table = (kind, titles, rows) =>
  h("table", { class: `list ${kind}` }, h("thead", {}, h("tr", {}, titles)), h("tbody", {}, rows));
const databaseCell = (db) => h("td", {}, h("a", { href: path`#/db/${db}` }, db));
const statementCell = (statement) => h("td", { class: "change" }, h("div", {}, statement));
const numberCell = (text) => h("td", { class: "number" }, text);

function requestTable(requests) {
  if (requests.length === 0) return h("p", { class: "empty" }, "Nothing is running.");
  const titles = [
    title("Database"),
    session.auth_enabled && title("Account"),
    ["Statement", "Kind", "State"].map((text) => title(text)),
    ["Age", "CPU time"].map((text) => title(text, "number")),
    h("td", {}),
  ];
  // The ID is an attribute, so that patch() never keeps the button of another request.
  const row = (request) =>
    h(
      "tr",
      { "data-id": request.id },
      databaseCell(request.db),
      session.auth_enabled && h("td", {}, request.account),
      statementCell(request.statement),
      h("td", {}, request.kind),
      h(
        "td",
        { class: request.state === "lock-wait" && "bad" },
        `${request.state} `,
        request.holds_lock && h("span", { class: "badge" }, "holds lock"),
      ),
      numberCell(duration(request.age_ms * 1000)),
      numberCell(request.cpu_us === null ? "" : duration(request.cpu_us)),
      h("td", {}, h("button", { class: "plain", onclick: () => kill(request) }, "Kill")),
    );
  const rest = requests.length > TOP && h("p", { class: "hint" }, `Showing ${TOP} of ${number(requests.length)}.`);
  return h("div", {}, table("requests", titles.flat(), requests.slice(0, TOP).map(row)), rest);
}

async function kill({ id, db, kind }) {
  const isTransaction = kind === "transaction" || kind === "statement";
  const effect = isTransaction ? "Its transaction is rolled back." : "It fails without any effect.";
  const killed = await dialog({
    title: `Kill this ${kind}?`,
    body: h("p", {}, `This ends request ${id} in ${db}. ${effect}`),
    action: "Kill",
    danger: true,
    submit: ({ signal }) => send("DELETE", path`v1/requests/${id}`, { query: { cluster: true }, signal }),
  });
  if (killed) toast(`Killed request ${id}.`);
}

function statementTable(statements, sort, choose) {
  if (statements.length === 0) return h("p", { class: "empty" }, "No statements have run yet.");
  const sortable = ([key, [text]]) =>
    h(
      "th",
      { scope: "col", class: "number", "aria-sort": key === sort && "descending" },
      h("button", { class: "sort", "aria-label": `Sort by ${text}`, onclick: () => choose(key) }, text),
    );
  const titles = [title("Database"), title("Statement"), title("Mean time", "number")];
  const row = (one) =>
    h(
      "tr",
      {},
      databaseCell(one.db),
      statementCell(one.statement),
      numberCell(duration(one.time_us / one.calls)),
      Object.values(TOTALS).map(([, format]) => numberCell(format(one))),
    );
  return table("statements", [...titles, ...Object.entries(TOTALS).map(sortable)], statements.map(row));
}
