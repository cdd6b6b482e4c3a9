// SQL autocompletion for names and keywords.

import { run } from "./query.js";
import { listColumns, listTables } from "./schema.js";
import { isCode, KEYWORDS, named, quoted, tokens, unquoted } from "./syntax.js";

const ITEMS_MAX = 50;
// Longer input gets no suggestions, to keep typing responsive.
const TEXT_MAX = 100_000;
// Maximum number of tables per statement whose columns are fetched.
const TABLES_MAX = 20;
const BEFORE_TABLE = new Set(["FROM", "JOIN", "INTO", "UPDATE", "TABLE"]);
// Ranked above other keywords.
const FREQUENT = `SELECT FROM WHERE ORDER GROUP LIMIT JOIN LEFT INSERT INTO UPDATE DELETE CREATE TABLE VALUES DESC
  DISTINCT HAVING LIKE NOT NULL AND SET`.split(/\s+/);

const isName = (token) => token?.kind === "word" || token?.kind === "name";
const item = (name, note, sql = quoted(name)) => ({ name, note, sql });

// The names in one database, fetched lazily and cached.
export class Names {
  #known = new Map();

  constructor(db, signal) {
    this.db = db;
    this.signal = signal;
  }

  // Call this when the schema may have changed.
  forget() {
    this.#known.clear();
  }

  // A failed request only means fewer suggestions.
  #once(key, fetch) {
    if (!this.#known.has(key))
      this.#known.set(
        key,
        fetch().catch(() => []),
      );
    return this.#known.get(key);
  }

  async tables() {
    const tables = await this.#once("tables", () => listTables(this.db, this.signal));
    return tables.map(({ name, type }) => item(name, type));
  }

  async functions() {
    const sql =
      "SELECT DISTINCT name FROM temp.pragma_function_list WHERE name GLOB '[a-z]*' ORDER BY length(name), name";
    const rows = await this.#once("functions", async () => (await run(this.db, sql, [], { signal: this.signal })).rows);
    return rows.map(([name]) => item(name, "function", `${name}(`));
  }

  // Returns the columns of the tables that a statement references. With `prefix`, only those of that table or alias.
  async columns(code, prefix) {
    const tables = await this.tables();
    const sources = code.flatMap((token, index) => {
      const isSource = BEFORE_TABLE.has(code[index - 1]?.upper) || [",", "ON"].includes(code[index - 1]?.upper);
      const table = isSource && (isName(token) || token.kind === "keyword") && named(tables, unquoted(token));
      if (!table) return [];
      const alias = code[index + (code[index + 1]?.upper === "AS" ? 2 : 1)];
      return [{ name: isName(alias) ? unquoted(alias) : table.name, table: table.name }];
    });
    const wanted = prefix === undefined ? sources.map(({ table }) => table) : [named(sources, prefix)?.table ?? prefix];
    const lists = [...new Set(wanted)].slice(0, TABLES_MAX).map(async (name) => {
      const columns = await this.#once(`table ${name}`, () => listColumns({ db: this.db, name }, this.signal));
      return columns.map((column) => item(column.name, `${name} · ${column.type}`.replace(/ · $/, "")));
    });
    return (await Promise.all(lists)).flat();
  }

  // Returns {from, items}: the start of the word at the cursor, and its completions. Unless explicitly requested,
  // nothing is offered for a single letter, which may be an alias, or for a complete word.
  async complete(text, cursor, isExplicit) {
    if (text.length > TEXT_MAX) return undefined;
    const all = [...tokens(text)];
    const at = all.find(({ start, end }) => start < cursor && cursor <= end);
    if (["string", "comment", "number"].includes(at?.kind)) return undefined;
    const from = isName(at) || at?.kind === "keyword" ? at.start : cursor;
    const typed = text.slice(from, cursor).replace(/^["`[]|["`\]]$/g, "");
    const begin = all.findLastIndex(({ text, end }) => text === ";" && end <= from) + 1;
    const end = all.findIndex(({ text, start }) => text === ";" && start >= cursor);
    const code = all.slice(begin, end < 0 ? undefined : end).filter(isCode);
    const [last, previous] = code.filter(({ end }) => end <= from).reverse();

    let candidates;
    if (last?.text === "." && previous) candidates = await this.columns(code, unquoted(previous));
    else if (!isExplicit && (typed.length < (BEFORE_TABLE.has(last?.upper) ? 1 : 2) || last?.upper === "AS"))
      return undefined;
    else if (BEFORE_TABLE.has(last?.upper)) candidates = await this.tables();
    else {
      const inCase = (word) => (/^[a-z]/.test(typed) ? word.toLowerCase() : word);
      const keywords = (words) => words.map((word) => item(inCase(word), "keyword", inCase(word)));
      const [columns, tables, functions] = await Promise.all([this.columns(code), this.tables(), this.functions()]);
      // Two letters may be an alias, so do not offer rare keywords yet.
      const rare = [...KEYWORDS].filter((word) => isExplicit || typed.length > 2 || word.length === 2);
      const [frequent, others] = [keywords(FREQUENT), keywords(rare)];
      // Expect a keyword after a name or value, and at the start of a statement.
      const wantsKeyword = !last || isName(last) || ["string", "number"].includes(last.kind) || last.text === ")";
      candidates = wantsKeyword
        ? [...frequent, ...others]
        : [...columns, ...frequent, ...functions, ...tables, ...others];
    }
    const lower = typed.toLowerCase();
    if (!isExplicit && candidates.some(({ name }) => name.toLowerCase() === lower)) return undefined;
    const items = new Map();
    for (const candidate of candidates) {
      if (candidate.name.toLowerCase().startsWith(lower) && !items.has(candidate.sql))
        items.set(candidate.sql, candidate);
    }
    return { from, items: [...items.values()].slice(0, ITEMS_MAX) };
  }
}
