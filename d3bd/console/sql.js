// The SQL tab of a database.

import { change, path } from "./api.js";
import { Names } from "./completion.js";
import { h, errorBox, time } from "./dom.js";
import { Editor } from "./editor.js";
import { historyOf } from "./history.js";
import { suggestName, errorRange } from "./diagnostics.js";
import { run } from "./query.js";
import { showResult } from "./results.js";
import { may, session } from "./session.js";
import { split, tokens } from "./syntax.js";
import { parseExactly } from "./values.js";

// Maximum number of result rows shown.
const ROWS_MAX = 1000;
const EXPLAIN = /^EXPLAIN\s+(QUERY\s+PLAN\s+)?/i;
const PLAN = "EXPLAIN QUERY PLAN ";

// The latest editor contents for each database.
const drafts = new Map();
export const draft = (db, text) => drafts.set(db, text);

export async function showSql(container, { name: db }, _, signal) {
  const names = new Names(db, signal);
  const editor = new Editor(drafts.get(db) ?? "", (...where) => names.complete(...where));
  const { field } = editor;
  field.addEventListener("input", () => draft(db, field.value));
  field.addEventListener("keydown", (event) => {
    if (event.key !== "Enter" || !(event.ctrlKey || event.metaKey)) return;
    event.preventDefault();
    execute(event.shiftKey);
  });
  const go = h("button", { class: "primary", title: "Ctrl+Enter", onclick: () => execute(false) }, "Run");
  const explain = h("button", { title: "Ctrl+Shift+Enter", onclick: () => execute(true) }, "Explain");
  const stop = h("button", { hidden: true, onclick: () => running?.abort() }, "Stop");
  const past = historyList(historyOf(session.account, db), (text) => editor.replace(text));
  const results = h("div", { class: "results", "aria-live": "polite" });
  const rule = may("writer", db)
    ? "Multiple statements are applied atomically."
    : "Your account is read-only.";
  const help = h("small", { class: "minor" }, `Ctrl+Enter runs the query or the selection. ${rule}`);
  const tools = h("div", { class: "tools" }, go, explain, stop, help);
  container.append(h("div", { class: "sql" }, h("div", {}, editor.element, tools, results), past.element));
  field.focus();

  let running;
  // If `explains` is set, shows the query plans instead of running the statements.
  async function execute(explains) {
    if (running) return;
    const { selectionStart: begin, selectionEnd: end, value } = field;
    const [from, text] = begin === end ? [0, value] : [begin, value.slice(begin, end)];
    const statements = atomic(split(text));
    if (statements.length === 0) return;
    const sent = statements.map(({ sql }) => (explains && !EXPLAIN.test(sql) ? PLAN + sql : sql));
    running = new AbortController();
    go.disabled = explain.disabled = true;
    stop.hidden = false;
    editor.close();
    editor.underline();
    results.replaceChildren(h("p", { class: "empty" }, "Running…"));
    let failed = false;
    try {
      const found = await runAll(db, sent, AbortSignal.any([signal, running.signal]));
      results.replaceChildren(...found.map((result) => showResult(db, result)));
      if (!sent.every(onlyReads)) names.forget();
    } catch (error) {
      if (running.signal.aborted || signal.aborted) {
        results.replaceChildren(
          h("p", {}, sent.every(onlyReads) ? "Stopped." : "Stopped. The change may still take effect."),
        );
        return;
      }
      failed = true;
      results.replaceChildren(errorBox(error));
      const statement = statements[error.statement];
      if (!statement || !error.isFinal || field.value !== value) return;
      if (error.offset !== undefined) error.offset -= sent[error.statement].length - statement.sql.length;
      await mark(error, statement.sql, from + statement.start);
    } finally {
      past.add(text.trim(), failed);
      running = undefined;
      go.disabled = explain.disabled = false;
      stop.hidden = true;
    }
  }

  // Underlines an error in the statement at offset `start`, and moves the cursor to it.
  async function mark(error, sql, start) {
    const box = results.firstChild;
    const [from, to] = errorRange(error, sql).map((at) => start + at);
    const lines = field.value.slice(0, from).split("\n");
    editor.underline(from, to);
    field.focus();
    field.setSelectionRange(from, from);
    const name = await suggestName(error, sql, names);
    const where = `Error at line ${lines.length}, column ${lines.at(-1).length + 1}.`;
    box.append(h("p", { class: "hint" }, where, name && [" Did you mean ", h("code", {}, name), "?"]));
  }
}

// Strips an outer BEGIN and COMMIT, because a batch is already a transaction and does not accept them.
function atomic(statements) {
  const begins = statements.length > 1 && /^BEGIN\b/i.test(statements[0].sql);
  return begins && /^(COMMIT|END)\b/i.test(statements.at(-1).sql) ? statements.slice(1, -1) : statements;
}

function onlyReads(sql) {
  if (!/^WITH\b/i.test(sql)) return /^(SELECT|VALUES|EXPLAIN)\b/i.test(sql);
  // INSERT and REPLACE statements both contain INTO, unlike the replace() function.
  return ![...tokens(sql)].some(({ upper }) => ["INTO", "UPDATE", "DELETE"].includes(upper));
}

// Read-only statements run one by one, because a batch needs the writer role and a log entry. So do all of a reader's
// statements, so that the server reports which one is not allowed.
async function runAll(db, statements, signal) {
  if (statements.length > 1 && may("writer", db) && !statements.every(onlyReads)) return batch(db, statements, signal);
  const results = [];
  for (const [index, sql] of statements.entries()) {
    try {
      results.push(await runOne(db, sql, signal));
    } catch (error) {
      throw Object.assign(error, { statement: index });
    }
  }
  return results;
}

const since = (started) => `${Math.round(performance.now() - started)} ms`;

// Plain EXPLAIN returns SQLite bytecode, but most users want the query plan.
async function runOne(db, sql, signal) {
  const reads = onlyReads(sql);
  const started = performance.now();
  const result = { ...(await run(db, sql, undefined, { rows: ROWS_MAX, signal, write: !reads })), sql, reads };
  result.time = since(started);
  if (!EXPLAIN.test(sql)) return result;
  return {
    ...result,
    plan: planOf(result) ?? planOf(await run(db, sql.replace(EXPLAIN, PLAN), undefined, { signal })),
  };
}

const planOf = ({ columns, rows }) => (columns.join() === "id,parent,notused,detail" ? rows : undefined);

async function batch(db, statements, signal) {
  const json = { statements: statements.map((sql) => ({ sql })) };
  const started = performance.now();
  const response = await change("POST", path`v1/db/${db}/batch`, { json, signal });
  return parseExactly(await response.text()).results.map((result, index) => ({
    ...result,
    sql: statements[index],
    reads: onlyReads(statements[index]),
    plan: planOf(result),
    rows: result.rows.slice(0, ROWS_MAX),
    more: result.rows.length > ROWS_MAX,
    time: since(started),
  }));
}

// The query history panel. `choose` receives the selected SQL.
function historyList(history, choose) {
  const list = h("ul", {});
  const search = h("input", {
    type: "search",
    placeholder: "Search",
    "aria-label": "Search history",
    oninput: fill,
  });
  const clear = h("button", { class: "plain", onclick: () => fill(history.clear()) }, "Clear");
  const empty = h("p", { class: "empty" }, "Your queries are saved here, in this browser only.");
  const head = h("div", { class: "head" }, h("h2", {}, "History"), clear);

  function fill() {
    const entries = history.list();
    const item = ({ sql, failed, time: when }) => {
      const note = h("small", {}, time(when), failed && h("span", { class: "bad" }, " failed"));
      return h("li", {}, h("button", { onclick: () => choose(sql) }, h("code", {}, sql.slice(0, 200))), note);
    };
    list.replaceChildren(
      ...entries.filter(({ sql }) => sql.toLowerCase().includes(search.value.toLowerCase())).map(item),
    );
    search.hidden = clear.hidden = entries.length === 0;
    empty.hidden = entries.length > 0;
  }

  fill();
  const element = h("aside", { class: "history", "aria-label": "History" }, head, search, empty, list);
  return { element, add: (sql, failed) => fill(history.add(sql, failed)) };
}
