// Reads delimited text and detects its dialect, as `d3bctl import` does. An ambiguous file is an error.

import { count } from "./dom.js";
import { isNumeric } from "./profile.js";
import { folded } from "./syntax.js";
import { userError } from "./upload.js";

const DELIMITERS = [",", ";", "\t", "|"];
const SAMPLE_ROWS = 100;
// A first line that declares the delimiter, as in files written for Excel.
const DECLARATION = /^sep=(.)\r?\n/;
const DIALECT_HINT = "If the line is correct, set the delimiter or the quotes.";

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

// Completes a dialect. `quote` is "" for a file without quoting, and `isTsv` says that the file's name ends with .tsv.
export function detectDialect(text, { delimiter, quote }, isTsv) {
  const lines = text.slice(0, 64 << 10).split(/\r?\n/, 20);
  if (quote === undefined && /^'.*'$/.test(lines[0])) {
    throw userError(
      "The fields appear to be in single quotes",
      "Choose single quotes, or double to keep them as text.",
    );
  }
  const dialect = { quote: quote ?? '"' };
  dialect.delimiter = delimiter ?? DECLARATION.exec(text)?.[1] ?? detectDelimiter(text, lines, dialect.quote, isTsv);
  if (dialect.delimiter !== "\t" || quote !== undefined || text.startsWith('"') || !text.includes('"')) return dialect;
  // Many TSV files have no quoting. In those, treating a leading " as a quote would merge rows.
  const unquoted = { delimiter: "\t", quote: "" };
  const { isRegular, isMultiline } = survey(text, dialect, Infinity);
  if ((isRegular && !isMultiline) || !survey(text, unquoted, Infinity).isRegular) return dialect;
  if (!isRegular) return unquoted;
  throw userError(
    'The rows depend on whether " is a quote',
    "Choose no quotes if every line is a row, or else double.",
  );
}

function detectDelimiter(text, lines, quote, isTsv) {
  const surveys = DELIMITERS.map((delimiter) => ({ delimiter, ...survey(text, { delimiter, quote }, SAMPLE_ROWS) }));
  const found = surveys.filter(({ width }) => width > 1);
  if (isTsv && found.some(({ delimiter }) => delimiter === "\t")) return "\t";
  const [one, other] = found.filter(({ isRegular }) => isRegular).map(({ delimiter }) => delimiter);
  if (other)
    throw userError(`The delimiter could be ${[one, other].map(shownDelimiter).join(" or ")}`, "Enter one of them.");
  if (found.length > 0) return one ?? found.sort((one, other) => other.width - one.width)[0].delimiter;
  const words = lines.filter(Boolean).map((line) => line.trim().split(/\s+/));
  if (words[1]?.some(isNumeric) && words.every(({ length }) => length > 1 && length === words[0].length)) {
    throw userError(
      "The fields appear to be separated by spaces",
      "Enter a space as the delimiter, or a comma for one column.",
    );
  }
  return isTsv ? "\t" : ",";
}

export const shownDelimiter = (delimiter) => (delimiter === "\t" ? "tab" : delimiter);

// Reads the start of the file in a candidate dialect.
function survey(text, dialect, rowsMax) {
  const found = { width: 0, isMultiline: false };
  try {
    for (const { fields } of records(text, dialect)) {
      found.width = fields.length;
      found.isMultiline ||= fields.some((field) => field?.includes("\n"));
      if (--rowsMax === 0) break;
    }
  } catch {
    return { ...found, isRegular: false };
  }
  return { ...found, isRegular: true };
}

// Yields each record's `fields`, which of them are `quoted`, and its starting `line`. An empty field is null, and a
// quoted empty field is an empty string. Every record must have as many fields as the first.
export function* records(text, { delimiter, quote }) {
  let at = DECLARATION.exec(text)?.[0].length ?? 0;
  let line = at > 0 ? 2 : 1;
  let width;
  const fail = (line, detail) => userError("Invalid CSV file", `Line ${line} ${detail}.`, DIALECT_HINT);
  const isLineEnd = () =>
    at >= text.length || text[at] === "\n" || (text[at] === "\r" && (text[at + 1] ?? "\n") === "\n");

  function field(quoted) {
    const start = at;
    quoted.push(text[at] === quote);
    if (!quoted.at(-1)) {
      while (text[at] !== delimiter && !isLineEnd()) at += 1;
      return text.slice(start, at) || null;
    }
    let end = text.indexOf(quote, at + 1);
    while (end >= 0 && text[end + 1] === quote) end = text.indexOf(quote, end + 2);
    if (end < 0) throw fail(line, "has an unterminated quote");
    const value = text.slice(start + 1, end);
    at = end + 1;
    line += value.split("\n").length - 1;
    return value.replaceAll(quote + quote, quote);
  }

  while (at < text.length) {
    const quoted = [];
    const record = { line, quoted, fields: [field(quoted)] };
    while (text[at] === delimiter) {
      at += 1;
      record.fields.push(field(quoted));
    }
    if (!isLineEnd()) throw fail(line, "has text after a closing quote");
    at += text.startsWith("\r\n", at) ? 2 : 1;
    line += 1;
    const { length } = record.fields;
    // In a single-column file, an empty line is a NULL row.
    if (length === 1 && record.fields[0] === null && width !== 1) continue;
    width ??= length;
    if (length !== width) throw fail(record.line, `has ${count(length, "field")} instead of ${width}`);
    yield record;
  }
}

// Names the columns. The third is c3 if it has no name, and a repeated y becomes y_2.
export function columnNames({ fields, quoted }, hasHeader) {
  const given = fields.map((name, index) => (!hasHeader || name === null ? "" : quoted[index] ? name : name.trim()));
  const reserved = new Set(given.map(folded));
  const used = new Set();
  return given.map((given, index) => {
    const base = given || `c${index + 1}`;
    let name = base;
    for (let number = 2; (name !== given && reserved.has(folded(name))) || used.has(folded(name)); number++) {
      name = `${base}_${number}`;
    }
    used.add(folded(name));
    return name;
  });
}
