// Runs the SQL that the user writes.

import { change, path } from "./api.js";
import { Names } from "./completion.js";
import { h, problem, time } from "./dom.js";
import { Editor } from "./editor.js";
import { historyOf } from "./history.js";
import { meant, placeOf } from "./mistake.js";
import { run } from "./query.js";
import { showResult } from "./results.js";
import { may, session } from "./session.js";
import { split, tokens } from "./syntax.js";
import { parseExactly } from "./values.js";

// The most rows of a result that are shown.
const ROWS_MAX = 1000;
const EXPLAIN = /^EXPLAIN\s+(QUERY\s+PLAN\s+)?/i;
const PLAN = "EXPLAIN QUERY PLAN ";

// The text that was last written for each database.
const drafts = new Map();
export const draft = (db, text) => drafts.set(db, text);

export async function showSql(place, { name: db }, _, signal) {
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
    ? "Several statements take effect together, or not at all."
    : "Your account may only read.";
  const help = h("small", { class: "minor" }, `Ctrl+Enter runs the text, or what is selected of it. ${rule}`);
  const tools = h("div", { class: "tools" }, go, explain, stop, help);
  place.append(h("div", { class: "sql" }, h("div", {}, editor.element, tools, results), past.element));
  field.focus();

  let running;
  // With `explains`, nothing runs, and the plans are shown.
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
      results.replaceChildren(problem(error));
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

  // Underlines an error in the statement that begins at `start`, and puts the cursor there.
  async function mark(error, sql, start) {
    const box = results.firstChild;
    const [from, to] = placeOf(error, sql).map((at) => start + at);
    const lines = field.value.slice(0, from).split("\n");
    editor.underline(from, to);
    field.focus();
    field.setSelectionRange(from, from);
    const name = await meant(error, sql, names);
    const where = `The error is in line ${lines.length}, column ${lines.at(-1).length + 1}.`;
    box.append(h("p", { class: "hint" }, where, name && [" Did you mean ", h("code", {}, name), "?"]));
  }
}

// A batch is a transaction by itself, and takes no BEGIN and COMMIT around its statements.
function atomic(statements) {
  const begins = statements.length > 1 && /^BEGIN\b/i.test(statements[0].sql);
  return begins && /^(COMMIT|END)\b/i.test(statements.at(-1).sql) ? statements.slice(1, -1) : statements;
}

function onlyReads(sql) {
  if (!/^WITH\b/i.test(sql)) return /^(SELECT|VALUES|EXPLAIN)\b/i.test(sql);
  // INSERT and REPLACE both have an INTO, while replace() is a function.
  return ![...tokens(sql)].some(({ upper }) => ["INTO", "UPDATE", "DELETE"].includes(upper));
}

// Statements that only read run one by one, because a batch needs the role writer, and an entry of the log. So do all
// statements of a reader: the server says which one is not allowed.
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

const since = (begun) => `${Math.round(performance.now() - begun)} ms`;

// A plain EXPLAIN returns the program of SQLite's virtual machine. Most people who write it want the plan.
async function runOne(db, sql, signal) {
  const reads = onlyReads(sql);
  const begun = performance.now();
  const result = { ...(await run(db, sql, undefined, { rows: ROWS_MAX, signal, write: !reads })), sql, reads };
  result.time = since(begun);
  if (!EXPLAIN.test(sql)) return result;
  return {
    ...result,
    plan: planOf(result) ?? planOf(await run(db, sql.replace(EXPLAIN, PLAN), undefined, { signal })),
  };
}

const planOf = ({ columns, rows }) => (columns.join() === "id,parent,notused,detail" ? rows : undefined);

async function batch(db, statements, signal) {
  const json = { statements: statements.map((sql) => ({ sql })) };
  const begun = performance.now();
  const response = await change("POST", path`v1/db/${db}/batch`, { json, signal });
  return parseExactly(await response.text()).results.map((result, index) => ({
    ...result,
    sql: statements[index],
    reads: onlyReads(statements[index]),
    plan: planOf(result),
    rows: result.rows.slice(0, ROWS_MAX),
    more: result.rows.length > ROWS_MAX,
    time: since(begun),
  }));
}

// Shows what was run before. `choose` gets the text that the user wants again.
function historyList(history, choose) {
  const list = h("ul", {});
  const search = h("input", {
    type: "search",
    placeholder: "Search",
    "aria-label": "Search the history",
    oninput: fill,
  });
  const clear = h("button", { class: "plain", onclick: () => fill(history.clear()) }, "Clear");
  const empty = h("p", { class: "empty" }, "What you run is kept here, in this browser.");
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
