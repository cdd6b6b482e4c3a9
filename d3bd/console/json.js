// Reads an array or a sequence of JSON objects, as `d3bctl import` does.

import { userError } from "./upload.js";
import { Exact, numberIn } from "./values.js";

export const isJson = (text) => /^\s*(\[\s*[[\]{"]|\{\s*")/.test(text);

// Yields each object's `fields` and its starting `line`. `columns` maps each member name to its index in `fields`, and
// is extended with new names. The field of an absent member is undefined.
export function* objects(text, columns) {
  const pattern = /\s*("[^"\\]*(?:\\.[^"\\]*)*"|[^\s{}[\],:"]+|\S|$)/y;
  let line = 1;
  let token;
  const fail = (detail) => userError("Invalid JSON file", `Line ${line}: ${detail}.`);

  function next() {
    const [skipped, found] = pattern.exec(text);
    if (skipped.length > found.length) line += skipped.split("\n").length - 1;
    return (token = found);
  }

  function parse(source) {
    try {
      return JSON.parse(source);
    } catch (error) {
      throw fail(error.message);
    }
  }

  // Arrays and objects become text, except for d3b's encodings of BLOBs and infinities.
  function value() {
    const start = pattern.lastIndex - token.length;
    for (let depth = 0; (depth += /^[[{]/.test(token) - /^[\]}]/.test(token)) > 0;) {
      if (next() === "") throw fail("unterminated object");
    }
    const source = text.slice(start, pattern.lastIndex);
    const parsed = parse(source);
    if (parsed === null || typeof parsed === "string") return parsed;
    if (typeof parsed === "boolean") return new Exact(String(Number(parsed)));
    if (typeof parsed === "number" && !numberIn(source)) throw fail(`${source} is out of range`);
    if (typeof parsed === "number") return new Exact(source);
    if (!/^\{\s*"\$(blob|real)"/.test(source)) return source;
    if (/^\{"\$(blob":"[A-Za-z0-9+/]*={0,2}|real":"-?inf)"\}$/.test(JSON.stringify(parsed))) return parsed;
    throw fail("invalid $blob or $real value");
  }

  function object() {
    if (token !== "{") throw fail('expected a JSON object, such as {"id":1}');
    const record = { line, fields: [] };
    for (let isFirst = true; next() !== "}"; isFirst = false) {
      if (!isFirst && (token !== "," || !next())) throw fail("expected , or }");
      const name = parse(token);
      if (typeof name !== "string" || next() !== ":") throw fail("expected a member name and a colon");
      if (!columns.has(name)) columns.set(name, columns.size);
      next();
      record.fields[columns.get(name)] = value();
    }
    return record;
  }

  if (next() !== "[") {
    for (; token !== ""; next()) yield object();
    return;
  }
  for (let isFirst = true; next() !== "]"; isFirst = false) {
    if (!isFirst && (token !== "," || !next())) throw fail("expected , or ] after an object");
    yield object();
  }
  if (next() !== "") throw fail("unexpected text after the array");
}
