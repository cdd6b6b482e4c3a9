// CSV parsing, compatible with d3bctl: an empty field is NULL, and a quoted empty field is an empty string.

import { count } from "./dom.js";
import { userError } from "./upload.js";
import { Exact, numberIn } from "./values.js";

export const SEPARATORS = { ",": "Comma", ";": "Semicolon", "\t": "Tab", "|": "Pipe" };
// How common programs write a missing value. These are ordinary words too: NA is also Namibia.
const NULL_MARKERS = new Set(["NA", "N/A", "#N/A", "NaN", "nan", "NULL", "null", "\\N"]);
const INFINITY = /^-?[iI]nf$/;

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

// Many TSV files have no quoting. In those, treating a leading " as a quote would merge rows.
export function guessQuoting(text, separator) {
  if (separator !== "\t" || text.startsWith('"') || !text.includes('"')) return true;
  const length = (quoting) => {
    let found = 0;
    try {
      for (const _ of records(text, separator, quoting)) found += 1;
    } catch {
      return 0;
    }
    return found;
  };
  return length(true) >= length(false);
}

export const isJson = (text) => /^\s*(\[\s*[[\]{"]|\{\s*")/.test(text);

// Yields each record's `fields`, which of them are `quoted`, and its starting `line`. Every record must have as many
// fields as the first.
export function* records(text, separator, quoting = true) {
  const plain = new RegExp(`[^${separator}\\r\\n]*`, "y");
  let at = 0;
  let line = 1;
  let width;
  const fail = (line, detail, hint) => userError("Invalid CSV file", `Line ${line} ${detail}.`, hint);

  function field(quoted) {
    quoted.push(quoting && text[at] === '"');
    if (!quoted.at(-1)) {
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
    const quoted = [];
    const record = { line, quoted, fields: [field(quoted)] };
    while (text[at] === separator) {
      at += 1;
      record.fields.push(field(quoted));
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
function typeOf(field) {
  if (INFINITY.test(field)) return "REAL";
  if (/^(0|-?[1-9]\d*)$/.test(field)) {
    if (field.length < 16 || Number.isSafeInteger(Number(field))) return "INTEGER";
    return numberIn(field) ? "LARGE" : "TEXT";
  }
  if (field === "-0" || !/^-?((0|[1-9]\d*)(\.\d+)?|\.\d+)(e[+-]?\d+)?$/i.test(field)) return "TEXT";
  if (field.length < 16 && !/e/i.test(field)) return "REAL";
  const real = Number(field);
  const digitsOf = (text) => text.replace(/e.*|\D/gi, "").replace(/^0+|0+$/g, "");
  const digits = digitsOf(field);
  const printed = [real.toExponential(), real.toExponential(Math.min(Math.max(digits.length - 1, 0), 100))];
  return Number.isFinite(real) && printed.some((text) => digitsOf(text) === digits) ? "REAL" : "TEXT";
}

// What the fields of one column have in common.
export class Profile {
  #types = new Set();
  #hasCommas = false;
  #hasWords = false;
  // The name and all text are quoted, as R writes them. An unquoted marker then cannot be text.
  #quotesText;
  #detectsNull;
  #markers = new Set();

  constructor(isNameQuoted, detectsNull) {
    this.#quotesText = isNameQuoted;
    this.#detectsNull = detectsNull;
  }

  add(field, isQuoted) {
    if (field === null) return;
    if (this.#detectsNull && !isQuoted && NULL_MARKERS.has(field)) {
      this.#markers.add(field);
      return;
    }
    const type = typeOf(isQuoted ? field : field.trim());
    this.#types.add(type);
    if (type !== "TEXT") return;
    this.#quotesText &&= isQuoted;
    if (/^-?\d+,\d+$/.test(field)) this.#hasCommas = true;
    else this.#hasWords = true;
  }

  // A REAL would round a LARGE integer.
  get type() {
    const types = this.#types;
    if (types.size === 0 || types.has("TEXT") || (types.has("LARGE") && types.has("REAL"))) return "TEXT";
    return types.has("REAL") ? "REAL" : "INTEGER";
  }

  #isNull(field, kind) {
    return this.#markers.has(field) && (field === "\\N" || this.#quotesText || kind === "number");
  }

  // Describes what the user might not expect if the fields are stored in this column.
  notes({ name, kind }) {
    const nulls = [...this.#markers].filter((marker) => this.#isNull(marker, kind));
    return [
      nulls.length > 0 && `${name}: ${nulls.join(" and ")} will be NULL.`,
      this.#hasCommas && !this.#hasWords && `${name}: values such as 1,5 stay text. See d3bctl import --decimal-comma.`,
      this.#hasWords && kind === "number" && `${name}: some values are not plain numbers and may be stored as text.`,
    ].filter(Boolean);
  }

  // Converts a field to a value for a column. BLOBs are base64, as in exports.
  value(text, isQuoted, { kind }) {
    if (text === null || (!isQuoted && this.#isNull(text, kind))) return null;
    if (kind === "text") return text;
    if (kind === "blob") return text.length % 4 === 0 && /^[A-Za-z0-9+/]*={0,2}$/.test(text) ? { $blob: text } : text;
    if (/^-?inf$/i.test(text.trim())) return kind === "number" ? { $real: text.trim().toLowerCase() } : text;
    return typeOf(text) === "TEXT" ? text : new Exact(text.replace(/^(-?)\./, "$10."));
  }
}
