// Usage and quotas: the page that ranks all databases, and the tab for one.

import { change, path, read } from "./api.js";
import { count, dialog, field, h, number, onSearch, panel, reload, size, toast } from "./dom.js";
import { may } from "./session.js";

// Number of databases in a ranking.
const TOP = 100;
const UNITS = { B: 1, KiB: 2 ** 10, MiB: 2 ** 20, GiB: 2 ** 30, TiB: 2 ** 40 };
const ACTIVITY = "Reads, writes and CPU time are those of this replica since it started.";

// The title and formatter for each `sort` key of GET /v1/db.
const MEASURES = {
  bytes: ["Data", (info) => size(info.bytes)],
  "media-bytes": ["Media", (info) => size(info.media_bytes)],
  reads: ["Reads", (info) => number(info.reads)],
  writes: ["Writes", (info) => number(info.writes)],
  cpu: ["CPU time", (info) => duration(info.cpu_us)],
};

export function duration(microseconds) {
  if (microseconds > 0 && microseconds < 1000) return `${Math.ceil(microseconds)} µs`;
  const seconds = microseconds / 1e6;
  if (seconds < 1) return `${(seconds * 1000).toFixed(seconds < 0.01 && seconds > 0 ? 1 : 0)} ms`;
  return seconds < 3600 ? `${seconds.toFixed(1)} s` : `${(seconds / 3600).toFixed(1)} h`;
}

const readJson = async (url, options) => (await read(url, options)).json();
const limitText = (bytes) => (bytes === null ? "no limit" : size(bytes));

function meter(used, quota) {
  const value = quota > 0 ? used / quota : 1;
  const percent = quota > 0 ? `${number(Math.floor(100 * value))}%` : size(used);
  const bar = h("meter", { value, low: 0.8, high: 0.99, optimum: 0, "aria-label": "Quota used" });
  return h("span", { class: used > quota ? "quota bad" : "quota" }, bar, h("span", {}, `${percent} of ${size(quota)}`));
}

// The server sorts and truncates the list, so the page's size does not depend on the number of databases.
export async function usagePage(container, [sort], signal) {
  if (!Object.hasOwn(MEASURES, sort)) sort = "bytes";
  const search = h("input", { type: "search", placeholder: "Find a database", "aria-label": "Find a database" });
  const tools = h("div", { class: "tools" }, search);
  const list = h("div", { class: "scroll" }, h("p", { class: "empty" }, "Loading…"));
  container.append(
    h("div", { class: "head" }, h("h1", {}, "Usage"), tools),
    h("p", { class: "hint" }, `Data is the logical size of the rows, indexes and schema. ${ACTIVITY}`),
    list,
  );
  const load = onSearch(search, signal, async (find, combined) => {
    // Ranking many databases can take seconds.
    list.ariaBusy = true;
    const { databases } = await readJson("v1/db", {
      query: { sort, search: find, limit: TOP + 1, timeout: "60s" },
      signal: combined,
    });
    list.ariaBusy = false;
    if (databases.length === 0) return list.replaceChildren(h("p", { class: "empty" }, "No databases found."));
    const rest = h("p", { class: "hint" }, `Showing the top ${TOP}. Search by name to find other databases.`);
    list.replaceChildren(ranking(databases.slice(0, TOP), sort, choose), databases.length > TOP ? rest : "");
  });

  async function choose(key) {
    sort = key;
    history.replaceState(null, "", `#/usage/${key}`);
    await load();
    list.querySelector("[aria-sort] button")?.focus();
  }

  await load();
  if (!may("admin")) return;
  const { size: limit } = await readJson("v1/quota", { signal });
  tools.append(h("button", { onclick: () => setQuota(undefined, limit) }, `Default quota: ${limitText(limit)}`));
}

function ranking(databases, sort, choose) {
  const title = ([key, [text]]) =>
    h(
      "th",
      { scope: "col", class: "number", "aria-sort": key === sort && "descending" },
      h("button", { class: "sort", "aria-label": `Sort by ${text}`, onclick: () => choose(key) }, text),
    );
  const row = (info) =>
    h(
      "tr",
      {},
      h("th", { scope: "row" }, h("a", { href: path`#/db/${info.name}/usage` }, info.name)),
      Object.values(MEASURES).map(([, format]) => h("td", { class: "number" }, format(info))),
      h(
        "td",
        { class: "limit" },
        info.quota === null ? h("small", {}, "none") : meter(info.bytes + info.media_bytes, info.quota),
      ),
    );
  const head = h(
    "tr",
    {},
    h("th", { scope: "col" }, "Database"),
    Object.entries(MEASURES).map(title),
    h("th", { scope: "col", class: "limit" }, "Quota"),
  );
  return h("table", { class: "list ranking" }, h("thead", {}, head), h("tbody", {}, databases.map(row)));
}

export async function showUsage(container, info, _, signal) {
  const db = info.name;
  const { size: limit, used, is_default: isDefault } = await readJson(path`v1/db/${db}/quota`, { signal });
  const figure = ([title, format]) => h("div", { class: "card" }, h("dt", {}, title), h("dd", {}, format(info)));
  const source = isDefault ? " This is the cluster default." : "";
  const isFull = limit !== null && used >= limit;
  container.classList.add("narrow");
  container.append(
    h("dl", { class: "figures" }, Object.values(MEASURES).map(figure)),
    h("p", { class: "hint" }, ACTIVITY),
    panel(
      "Quota",
      limit !== null && meter(used, limit),
      h(
        "p",
        {},
        `Data and media take ${count(used, "byte")}. The quota is ${limit === null ? "unlimited" : count(limit, "byte")}.${source}`,
      ),
      isFull && h("p", { class: "bad" }, "Writes that add data are rejected. Reads and most deletes still work."),
      may("admin") && h("button", { onclick: () => setQuota(db, limit, isDefault) }, "Change quota"),
    ),
  );
}

// Sets the quota of `db`, or the cluster default if it is undefined.
async function setQuota(db, limit, isDefault) {
  const option = (value, text, selected) => h("option", { value, selected }, text);
  const kind = h(
    "select",
    { onchange: adapt },
    option("size", "Limit the size"),
    option("none", "No limit"),
    db !== undefined && option("default", "Use the cluster default", isDefault && limit !== null),
  );
  const factor = Object.values(UNITS).findLast((bytes) => limit >= bytes && limit % bytes === 0) ?? UNITS.MiB;
  const amount = h("input", { type: "number", min: 0, step: "any", required: true, value: limit && limit / factor });
  const unit = h(
    "select",
    {},
    Object.entries(UNITS).map(([name, bytes]) => option(bytes, name, bytes === factor)),
  );
  const fields = h("div", { class: "fields" }, field("Size", amount), field("Unit", unit));
  function adapt() {
    fields.hidden = amount.disabled = kind.value !== "size";
  }
  adapt();
  const url = db === undefined ? "v1/quota" : path`v1/db/${db}/quota`;
  const saved = await dialog({
    title: db === undefined ? "Default quota" : `Quota of ${db}`,
    body: [
      db === undefined && h("p", {}, "It applies to every database that has no quota of its own."),
      field("Quota", kind),
      fields,
    ],
    action: "Save",
    submit: async ({ signal }) => {
      if (kind.value === "default") return (await change("DELETE", url, { signal })).json();
      // JSON would turn an infinite size into null, which lifts the limit.
      const bytes = Math.min(Math.round(amount.valueAsNumber * unit.value), Number.MAX_SAFE_INTEGER);
      return (await change("PUT", url, { json: { size: kind.value === "size" ? bytes : null }, signal })).json();
    },
  });
  if (!saved) return;
  toast(saved.warning ? `Quota saved, but ${saved.warning}.` : "Quota saved.");
  reload();
}
