// SQL tokenizing, statement splitting, identifier quoting and syntax highlighting.

import { h } from "./dom.js";

export const KEYWORDS = new Set(
  `ABORT ACTION ADD AFTER ALL ALTER ALWAYS ANALYZE AND AS ASC ATTACH AUTOINCREMENT BEFORE BEGIN BETWEEN BY CASCADE
  CASE CAST CHECK COLLATE COLUMN COMMIT CONFLICT CONSTRAINT CREATE CROSS CURRENT CURRENT_DATE CURRENT_TIME
  CURRENT_TIMESTAMP DATABASE DEFAULT DEFERRABLE DEFERRED DELETE DESC DETACH DISTINCT DO DROP EACH ELSE END ESCAPE
  EXCEPT EXCLUDE EXCLUSIVE EXISTS EXPLAIN FAIL FILTER FIRST FOLLOWING FOR FOREIGN FROM FULL GENERATED GLOB GROUP
  GROUPS HAVING IF IGNORE IMMEDIATE IN INDEX INDEXED INITIALLY INNER INSERT INSTEAD INTERSECT INTO IS ISNULL JOIN
  KEY LAST LEFT LIKE LIMIT MATCH MATERIALIZED NATURAL NO NOT NOTHING NOTNULL NULL NULLS OF OFFSET ON OR ORDER
  OTHERS OUTER OVER PARTITION PLAN PRAGMA PRECEDING PRIMARY QUERY RAISE RANGE RECURSIVE REFERENCES REGEXP REINDEX
  RELEASE RENAME REPLACE RESTRICT RETURNING RIGHT ROLLBACK ROW ROWS SAVEPOINT SELECT SET TABLE TEMP TEMPORARY THEN
  TIES TO TRANSACTION TRIGGER UNBOUNDED UNION UNIQUE UPDATE USING VACUUM VALUES VIEW VIRTUAL WHEN WHERE WINDOW
  WITH WITHOUT`.split(/\s+/),
);

const KINDS = Object.entries({
  space: /\s+/,
  comment: /--[^\n]*|\/\*[^]*?(?:\*\/|$)/,
  string: /[xX]?(?:'[^']*'?)+/,
  number: /\d[\w.]*/,
  word: /[\w$\u0080-\uffff]+/,
  name: /(?:"[^"]*"?)+|(?:`[^`]*`?)+|\[[^\]]*\]?/,
  sign: /[^]/,
});
const TOKEN = new RegExp(KINDS.map(([, pattern]) => `(${pattern.source})`).join("|"), "g");
const TRIGGER = /^(EXPLAIN (QUERY PLAN )?)?CREATE (TEMP |TEMPORARY )?TRIGGER /;

// Yields the tokens of `text` with their offsets. `upper` is a word's text in uppercase.
export function* tokens(text) {
  for (const match of text.matchAll(TOKEN)) {
    const [kind] = KINDS[match.indexOf(match[0], 1) - 1];
    const upper = kind === "word" ? match[0].toUpperCase() : match[0];
    const [start, end] = [match.index, match.index + match[0].length];
    yield { kind: KEYWORDS.has(upper) ? "keyword" : kind, text: match[0], upper, start, end };
  }
}

export const isCode = ({ kind }) => kind !== "space" && kind !== "comment";

// Splits SQL into statements with their offsets, without semicolons. As in the SQLite shell, a trigger ends at ";
// END;".
export function split(text) {
  const statements = [];
  let start;
  let end = 0;
  let words = [];
  const finish = () => {
    if (start !== undefined) statements.push({ sql: text.slice(start, end), start });
    start = undefined;
    words = [];
  };
  const isInTrigger = () => TRIGGER.test(`${words.slice(0, 6).join(" ")} `) && words.slice(-2).join(" ") !== "; END";
  for (const token of tokens(text)) {
    if (!isCode(token)) continue;
    if (token.text === ";" && !isInTrigger()) {
      finish();
      continue;
    }
    start ??= token.start;
    end = token.end;
    words.push(token.upper);
  }
  finish();
  return statements;
}

// Quotes an identifier if necessary.
export function quoted(name) {
  const isPlain = /^[a-z_]\w*$/i.test(name) && !KEYWORDS.has(name.toUpperCase());
  return isPlain ? name : `"${name.replaceAll('"', '""')}"`;
}

// Returns a token's identifier without quotes.
export function unquoted({ kind, text }) {
  return kind === "name" ? text.slice(1, -1).replaceAll(text[0] + text[0], text[0]) : text;
}

// SQLite identifiers are case-insensitive for ASCII letters only.
export const folded = (name) => name.replace(/[A-Z]/g, (letter) => letter.toLowerCase());
export const named = (items, name) => items.find((item) => folded(item.name) === folded(name));

const COLOURED = new Set(["keyword", "string", "number", "comment"]);
// Longer input is not highlighted, to keep typing responsive.
const COLOURED_MAX = 30_000;

// Returns syntax-highlighted DOM nodes.
export function coloured(text) {
  if (text.length > COLOURED_MAX) return [text];
  const node = ({ kind, text }) => (COLOURED.has(kind) ? h("span", { class: `sql-${kind}` }, text) : text);
  return Array.from(tokens(text), node);
}
