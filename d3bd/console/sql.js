// Runs the SQL that the user writes.

import { change, path, persist, send } from "./api.js";
import { count, h, problem, save } from "./dom.js";
import { grid, parseExactly, run, showRow } from "./results.js";
import { may } from "./session.js";
import { split } from "./split.js";

// The most rows of a result that are shown.
const ROWS_MAX = 1000;
const HISTORY_MAX = 50;

// The text that was last written for each database.
const drafts = new Map();
export const draft = (db, text) => drafts.set(db, text);

export async function showSql(place, { name: db }, _, signal) {
  const editor = h("textarea", {
    rows: 6,
    spellcheck: "false",
    autocapitalize: "none",
    autocomplete: "off",
    "aria-label": "SQL",
    placeholder: "SELECT name FROM sqlite_schema",
  });
  editor.value = drafts.get(db) ?? "";
  editor.addEventListener("input", () => draft(db, editor.value));
  editor.addEventListener("keydown", (event) => {
    if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) {
      event.preventDefault();
      execute();
    }
  });
  const go = h("button", { class: "primary", onclick: execute }, "Run");
  const stop = h("button", { hidden: true, onclick: () => running?.abort() }, "Stop");
  const past = history(db, (text) => {
    editor.value = text;
    draft(db, text);
    editor.focus();
  });
  const results = h("div", { class: "results", "aria-live": "polite" });
  const help = may("writer", db)
    ? "Ctrl+Enter runs the text, or what is selected of it. Several statements take effect together, or not at all."
    : "Ctrl+Enter runs the text, or what is selected of it. Your account may only read.";
  place.append(editor, h("div", { class: "tools" }, go, stop, past.element, h("small", {}, help)), results);
  editor.focus();

  let running;
  async function execute() {
    if (running) return;
    const { selectionStart: begin, selectionEnd: end, value } = editor;
    const [from, text] = begin === end ? [0, value] : [begin, value.slice(begin, end)];
    const statements = atomic(split(text));
    if (statements.length === 0) return;
    running = new AbortController();
    go.disabled = true;
    stop.hidden = false;
    results.replaceChildren(h("p", { class: "empty" }, "Running…"));
    past.add(text);
    const begun = performance.now();
    try {
      const both = AbortSignal.any([signal, running.signal]);
      const found = await runAll(db, statements, both);
      const time = `${Math.round(performance.now() - begun)} ms`;
      results.replaceChildren(...found.map((result, index) => show(db, statements[index].sql, result, time)));
    } catch (error) {
      if (running.signal.aborted) {
        results.replaceChildren(h("p", {}, "Stopped. If this was a change, it may still take effect."));
        return;
      }
      results.replaceChildren(problem(error));
      if (error.offset !== undefined) mark(statements[error.statement ?? 0], from, error.offset);
    } finally {
      running = undefined;
      go.disabled = false;
      stop.hidden = true;
    }
  }

  // Puts the cursor where SQLite has found an error.
  function mark({ sql, start }, from, offset) {
    const before = new TextDecoder().decode(new TextEncoder().encode(sql).subarray(0, offset)).length;
    const at = from + start + before;
    const line = editor.value.slice(0, at).split("\n").length;
    results.firstChild.append(h("p", { class: "hint" }, `The cursor is at the place of the error, in line ${line}.`));
    editor.focus();
    editor.setSelectionRange(at, at);
  }
}

// A batch is a transaction by itself, and takes no BEGIN and COMMIT around its statements.
function atomic(statements) {
  const begins = statements.length > 1 && /^BEGIN\b/i.test(statements[0].sql);
  return begins && /^(COMMIT|END)\b/i.test(statements.at(-1).sql) ? statements.slice(1, -1) : statements;
}

// Statements that only read run one by one, because a batch needs the role writer, and an entry of the log. So do all
// statements of a reader: the server says which one is not allowed.
async function runAll(db, statements, signal) {
  const isRead = ({ sql }) => /^(SELECT|VALUES|EXPLAIN)\b/i.test(sql);
  if (statements.length > 1 && may("writer", db) && !statements.every(isRead)) return batch(db, statements, signal);
  const results = [];
  for (const [index, statement] of statements.entries()) {
    try {
      results.push(await run(db, statement.sql, undefined, { rows: ROWS_MAX, signal, write: true }));
    } catch (error) {
      throw Object.assign(error, { statement: index });
    }
  }
  return results;
}

async function batch(db, statements, signal) {
  const json = { statements: statements.map(({ sql }) => ({ sql })) };
  const response = await change("POST", path`v1/db/${db}/batch`, { json, signal });
  return parseExactly(await response.text()).results.map(({ rows, ...result }) => ({
    ...result,
    rows: rows.slice(0, ROWS_MAX),
    more: rows.length > ROWS_MAX,
  }));
}

function show(db, sql, { columns, rows, more, rows_affected: affected }, time) {
  const title = h("code", {}, sql.length > 80 ? `${sql.slice(0, 80)}…` : sql);
  if (columns.length === 0) {
    const changed = Number(affected) > 0 ? `${count(Number(affected), "row")} changed` : "Done";
    return h("section", {}, h("p", { class: "facts" }, title, h("span", {}, changed), h("span", {}, time)));
  }
  const shown = more ? `the first ${count(rows.length, "row")}` : count(rows.length, "row");
  const notice = h("span", {});
  const csv = h("button", { class: "plain", onclick: download }, "Save as CSV");

  async function download() {
    csv.disabled = true;
    notice.textContent = "Fetching all rows…";
    try {
      const options = { query: { sql }, headers: { Accept: "text/csv" } };
      save(await (await persist(() => send("GET", path`v1/db/${db}/query`, options))).blob(), `${db}.csv`);
      notice.textContent = "";
    } catch (error) {
      notice.replaceChildren(problem(error));
    } finally {
      csv.disabled = false;
    }
  }

  return h(
    "section",
    {},
    h("p", { class: "facts" }, title, h("span", {}, shown), h("span", {}, time), csv, notice),
    rows.length > 0 && grid(sql, columns, rows, (index) => showRow(columns, rows[index])),
  );
}

// What was run before. It is kept until the browser tab is closed.
function history(db, choose) {
  const key = `sql ${db}`;
  const list = h("select", { "aria-label": "Earlier statements" });
  const load = () => JSON.parse(sessionStorage.getItem(key) ?? "[]");
  const fill = () => {
    const texts = load();
    const short = (text) => text.replace(/\s+/g, " ").slice(0, 80);
    list.replaceChildren(
      h("option", { value: "" }, "History"),
      ...texts.map((text, index) => h("option", { value: index }, short(text))),
    );
    list.hidden = texts.length === 0;
  };
  list.addEventListener("change", () => {
    if (list.value !== "") choose(load()[list.value]);
    list.value = "";
  });
  const add = (text) => {
    const texts = [text, ...load().filter((other) => other !== text)].slice(0, HISTORY_MAX);
    try {
      sessionStorage.setItem(key, JSON.stringify(texts));
    } catch {
      // The storage is full. The history is not worth an error.
    }
    fill();
  };
  fill();
  return { element: list, add };
}
