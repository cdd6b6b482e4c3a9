// CSV parsing, compatible with d3bctl: an empty field is NULL, and a quoted empty field is an empty string.

import { count } from "./dom.js";
import { userError } from "./upload.js";
import { numberIn } from "./values.js";

export const SEPARATORS = { ",": "Comma", ";": "Semicolon", "\t": "Tab", "|": "Pipe" };

// Decodes a file and returns its text and encoding. Spreadsheets also write UTF-16 and Windows-1252.
export async function decode(file) {
  const bytes = new Uint8Array(await file.arrayBuffer());
  const encoding = { "255,254": "UTF-16LE", "254,255": "UTF-16BE" }[bytes.subarray(0, 2).join()] ?? "UTF-8";
  try {
    return { text: new TextDecoder(encoding, { fatal: true }).decode(bytes), encoding };
  } catch {
    // A file that is mostly UTF-8 would be garbled in any other encoding.
    const text = new TextDecoder(encoding).decode(bytes);
    const found = (letters) => text.match(letters)?.length ?? 0;
    if (encoding !== "UTF-8" || found(/[\x80-\ufffc]/g) >= found(/\ufffd/g)) {
      const line = text.slice(0, text.indexOf("\ufffd")).split("\n").length;
      throw userError(`Line ${line} is not valid ${encoding}`, `Fix that line in ${file.name} and try again.`);
    }
    return { text: new TextDecoder("windows-1252").decode(bytes), encoding: "Windows-1252" };
  }
}

// Guesses the separator from the first line, ignoring quoted text.
export function guessSeparator(text) {
  const [first] = text
    .slice(0, 100_000)
    .replace(/"[^"]*"/g, "")
    .split(/[\r\n]/, 1);
  const frequency = (separator) => first.split(separator).length;
  return Object.keys(SEPARATORS).reduce((best, other) => (frequency(other) > frequency(best) ? other : best));
}

// Yields each record's `fields` and starting `line`. Every record must have as many fields as the first.
export function* records(text, separator) {
  const plain = new RegExp(`[^${separator}\\r\\n]*`, "y");
  let at = 0;
  let line = 1;
  let width;
  const fail = (line, detail, hint) => userError("Invalid CSV file", `Line ${line} ${detail}.`, hint);

  function field() {
    if (text[at] !== '"') {
      plain.lastIndex = at;
      const [value] = plain.exec(text);
      at += value.length;
      return value || null;
    }
    let end = text.indexOf('"', at + 1);
    while (end >= 0 && text[end + 1] === '"') end = text.indexOf('"', end + 2);
    if (end < 0) throw fail(line, "has an unterminated quote");
    const value = text.slice(at + 1, end);
    at = end + 1;
    line += value.split("\n").length - 1;
    return value.replaceAll('""', '"');
  }

  while (at < text.length) {
    const record = { line, fields: [field()] };
    while (text[at] === separator) {
      at += 1;
      record.fields.push(field());
    }
    if (at < text.length && text[at] !== "\n" && text[at] !== "\r") {
      throw fail(line, "has text after a closing quote", "Check the separator. Escape a quote by doubling it.");
    }
    at += text.startsWith("\r\n", at) ? 2 : 1;
    line += 1;
    const { length } = record.fields;
    // In a single-column file, an empty line is a NULL row.
    if (length === 1 && record.fields[0] === null && width !== 1) continue;
    width ??= length;
    if (length !== width)
      throw fail(record.line, `has ${count(length, "field")} instead of ${width}`, "Check the separator.");
    yield record;
  }
}

// Returns the type that stores a field losslessly. 007, +5 and numbers too precise for a REAL are text.
export function typeOf(field) {
  if (/^(0|-?[1-9]\d*)$/.test(field)) {
    if (field.length < 16 || Number.isSafeInteger(Number(field))) return "INTEGER";
    return numberIn(field) ? "LARGE" : "TEXT";
  }
  if (field === "-0" || !/^-?(0|[1-9]\d*)(\.\d+)?(e[+-]?\d+)?$/i.test(field)) return "TEXT";
  if (field.length < 16 && !/e/i.test(field)) return "REAL";
  const real = Number(field);
  const digitsOf = (text) => text.replace(/e.*|\D/gi, "").replace(/^0+|0+$/g, "");
  const digits = digitsOf(field);
  const printed = [real.toExponential(), real.toExponential(Math.min(Math.max(digits.length - 1, 0), 100))];
  return Number.isFinite(real) && printed.some((text) => digitsOf(text) === digits) ? "REAL" : "TEXT";
}

// Returns the column type for fields of these types. A REAL would round a LARGE integer.
export function commonType(types) {
  if (types.size === 0 || types.has("TEXT") || (types.has("LARGE") && types.has("REAL"))) return "TEXT";
  return types.has("REAL") ? "REAL" : "INTEGER";
}
