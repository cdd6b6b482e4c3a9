// Sinks: the page for all of them, and the tab for those of one database.

import { change, path, pause, read } from "./api.js";
import {
  count,
  dialog,
  errorBox,
  field,
  h,
  nameInput,
  pageOf,
  patch,
  reload,
  size,
  time,
  toast,
  whileVisible,
} from "./dom.js";
import { userError } from "./upload.js";

// Refresh interval in milliseconds.
const REFRESH_INTERVAL = 3_000;
// Maximum number of sinks shown. Failing ones come first.
const SHOWN_MAX = 200;
const STATES = { idle: "good", sending: "good", failing: "bad", paused: "" };

export async function sinksPage(container, _, signal) {
  await showSinks(container, {}, [], signal);
}

// Without a database name, shows all sinks.
export async function showSinks(container, { name: db }, _, signal) {
  const notice = h("div", {});
  const list = h("div", { class: "scroll" });
  const about = h("p", { class: "hint" }, "A sink posts a database's row changes to a webhook.");
  const button = h("button", { class: "primary", onclick: () => add(db) }, "New sink");
  if (db === undefined) container.append(h("div", { class: "head" }, h("h1", {}, "Sinks"), button), about);
  else container.append(h("div", { class: "head" }, about, button));
  container.append(notice, list);

  async function refresh(visible) {
    const { sinks } = await (await read("v1/sinks", { query: { db }, signal: visible })).json();
    patch(list, describe(sinks));
  }

  await refresh(signal);
  whileVisible(signal, async (visible) => {
    for (;;) {
      await pause(REFRESH_INTERVAL, visible);
      const error = await refresh(visible).catch((error) => error);
      visible.throwIfAborted();
      patch(notice, error ? [errorBox(error)] : []);
    }
  });
}

function describe(sinks) {
  if (sinks.length === 0) return [h("p", { class: "empty" }, "No sinks yet.")];
  const isFailing = ({ state }) => state === "failing";
  const shown = sinks.toSorted((one, other) => isFailing(other) - isFailing(one)).slice(0, SHOWN_MAX);
  const head = [["ID", "number"], ["Source"], ["Webhook"], ["State"], ["Backlog"], [""]];
  const rest = `${count(sinks.length - shown.length, "more sink")} not shown. Open a database to see its sinks.`;
  return [
    pageOf(head, { shown }, "shown", row),
    h("p", { class: "hint", hidden: shown.length === sinks.length }, rest),
  ];
}

function row(sink) {
  const { id, db, table, url, format, signed, state, problem, gaps, backlog_bytes: bytes, backlog_since: since } = sink;
  // `patch` keeps a button whose attributes are unchanged, so the label must determine what it does.
  const button = (text, onclick) => h("button", { class: "plain", "aria-label": `${text} sink ${id}`, onclick }, text);
  const note = (...parts) => h("small", { class: "note" }, parts);
  return h(
    "tr",
    {},
    h("td", { class: "number" }, id),
    h("td", { class: "names" }, h("a", { href: path`#/db/${db}/sinks` }, db), note(table ?? "all tables")),
    h("td", { class: "names" }, url, note(signed ? `${format}, signed` : format)),
    h("td", { class: "names" }, h("span", { class: `badge ${STATES[state]}` }, state), problem && note(problem)),
    h(
      "td",
      {},
      bytes > 0 ? size(bytes) : "none",
      since && note("since ", time(since)),
      gaps > 0 && note(count(gaps, "gap")),
    ),
    h(
      "td",
      { class: "number" },
      state === "paused" ? button("Resume", () => setPaused(id, false)) : button("Pause", () => setPaused(id, true)),
      button("Remove", () => remove(sink)),
    ),
  );
}

async function setPaused(id, paused) {
  await change("PATCH", path`v1/sinks/${id}`, { json: { paused } });
  reload();
}

async function remove({ id, db, url }) {
  const done = await dialog({
    title: `Remove sink ${id}?`,
    body: h(
      "p",
      { class: "names" },
      `Changes to ${db} will no longer be sent to ${url}, including those in the backlog.`,
    ),
    action: "Remove",
    danger: true,
    submit: ({ signal }) => change("DELETE", path`v1/sinks/${id}`, { signal }),
  });
  if (!done) return;
  toast(`Removed sink ${id}.`);
  reload();
}

function parseHeaders(text) {
  const parse = (line, index) => {
    const [, name, value] = /^([^:]+):(.*)$/.exec(line) ?? [];
    if (name) return [name.trim(), value.trim()];
    throw userError("Invalid header", `Header ${index + 1} has no name or colon.`, "Write it as Name: value.");
  };
  return Object.fromEntries(
    text
      .split("\n")
      .filter((line) => line.trim())
      .map(parse),
  );
}

async function add(db) {
  const source = nameInput(db);
  const url = h("input", { type: "url", required: true, placeholder: "https://example.com/changes" });
  const table = h("input", { placeholder: "All tables", autocapitalize: "none", spellcheck: "false" });
  const format = h(
    "select",
    {},
    h("option", { value: "changes" }, "Change feed"),
    h("option", { value: "debezium" }, "Debezium"),
  );
  const secret = h("input", { autocomplete: "off", spellcheck: "false", placeholder: "whsec_…" });
  const headers = h("textarea", { rows: 2, spellcheck: "false", placeholder: "Authorization: Bearer …" });
  const ca = h("input", { type: "file" });
  const added = await dialog({
    title: "New sink",
    body: [
      db === undefined && field("Database", source),
      field("Webhook URL", url, "It receives the changes made from now on."),
      h("div", { class: "fields" }, field("Table", table), field("Format", format)),
      field("Signing secret", secret, "Optional. A Standard Webhooks key, which is not shown again."),
      field("Headers", headers, "Optional. One per line."),
      field("CA certificate", ca, "Optional. A PEM file to trust instead of the public roots."),
    ],
    action: "Create",
    submit: async ({ signal }) => {
      const json = {
        url: url.value,
        format: format.value,
        table: table.value || undefined,
        secret: secret.value.trim() || undefined,
        headers: parseHeaders(headers.value),
        ca: await ca.files[0]?.text(),
      };
      return (await change("POST", path`v1/db/${source.value}/sinks`, { json, signal })).json();
    },
  });
  if (!added) return;
  toast(`Created sink ${added.id}.`);
  reload();
}
