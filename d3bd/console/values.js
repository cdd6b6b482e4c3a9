// SQLite values: null, an Exact number, a string, {$blob} or {$real}. They round-trip losslessly through SQL and text.

import { userError } from "./upload.js";

// A number exactly as the server wrote it. JavaScript numbers cannot represent every 64-bit integer, and print 1.0 as
// 1.
export class Exact {
  constructor(text) {
    this.text = text;
  }
  toString() {
    return this.text;
  }
  toJSON() {
    if (JSON.rawJSON) return JSON.rawJSON(this.text);
    // Older browsers would round a large integer. Numeric columns also accept it as text.
    return /^-?\d{16,}$/.test(this.text) ? this.text : Number(this.text);
  }
}

// The prefix of a long text or BLOB value, with its full size.
export class Excerpt {
  constructor(head, bytes) {
    this.head = head;
    this.bytes = bytes;
  }
}

export function parseExactly(text) {
  return JSON.parse(text, (_, value, context) =>
    typeof value === "number" ? new Exact(context?.source ?? String(value)) : value,
  );
}

export const isNumber = (value) => value instanceof Exact || value?.$real !== undefined;
export const isBlob = (value) => (value instanceof Excerpt ? value.head : value)?.$blob !== undefined;
export const same = (one, other) => JSON.stringify(one) === JSON.stringify(other);

export const bytesOf = (value) => Uint8Array.from(atob(value.$blob), (letter) => letter.charCodeAt(0));
export const hexOf = (bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
export const blobOf = (bytes) => ({ $blob: btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join("")) });
export const blobOfHex = (hex) => blobOf((hex.match(/../g) ?? []).map((digits) => parseInt(digits, 16)));

// Formats a value as a user would type it.
export function textOf(value) {
  if (value === null || value === undefined) return "";
  if (value.$real) return value.$real.replace("inf", "Inf");
  return value.$blob === undefined ? String(value) : `x'${hexOf(bytesOf(value))}'`;
}

// Formats a value as a SQL literal.
export function literal(value) {
  if (value === null) return "NULL";
  if (value.$real) return value.$real.replace("inf", "9e999");
  if (typeof value !== "string") return textOf(value);
  return `'${value.replaceAll("'", "''").replaceAll("\0", "' || char(0) || '")}'`;
}

// Builds a parameterized statement, plus a readable `text` with the values inlined. `write` generates the SQL and calls
// its argument for each value.
export function statement(write) {
  const args = [];
  const sql = write((value) => `?${args.push(value)}`);
  return {
    sql,
    args,
    get text() {
      return write(literal);
    },
  };
}

// Parses a number, if SQLite can represent it.
export function numberIn(text) {
  text = text.trim();
  if (/^[+-]?\d+$/.test(text)) {
    const integer = BigInt(text);
    return BigInt.asIntN(64, integer) === integer ? new Exact(String(integer)) : undefined;
  }
  if (/^-?Inf$/.test(text)) return { $real: text.toLowerCase() };
  if (!/^[+-]?(\d+(\.\d*)?|\.\d+)(e[+-]?\d+)?$/i.test(text) || !Number.isFinite(Number(text))) return undefined;
  return new Exact(String(Number(text)).replace(/^-?\d+$/, "$&.0"));
}

// Parses a BLOB literal such as x'00ff'.
export function blobIn(text) {
  const hex = /^x'([0-9a-f]*)'$/i.exec(text.trim())?.[1];
  return hex?.length % 2 === 0 ? blobOfHex(hex) : undefined;
}

// Classifies a declared column type as "number", "text", "blob", "any", or "numeric" for types such as DATE that hold
// both numbers and text.
export function kindOf(type) {
  if (/\b(TINY|SMALL|MEDIUM|BIG)?INT(EGER|\d)?\b|REAL|FLOA|DOUB|DECIMAL/i.test(type)) return "number";
  if (/CHAR|CLOB|TEXT/i.test(type)) return "text";
  if (/BLOB/i.test(type)) return "blob";
  return /^(ANY)?$/i.test(type) ? "any" : "numeric";
}

// Converts user input to a value for a column. Where SQLite allows several types, the old value's type is kept.
export function valueOf(text, { name, type, kind }, old) {
  const wasText = typeof old === "string";
  // A textarea normalizes line endings.
  if (wasText && text === old.replace(/\r\n?/g, "\n")) return old;
  if (wasText && old.includes("\r\n")) text = text.replaceAll("\n", "\r\n");
  if (isBlob(old) || (kind !== "text" && !wasText)) {
    const blob = blobIn(text);
    if (blob) return blob;
    if (/^x'/i.test(text)) throw userError("Invalid BLOB", "Use two hex digits per byte, as in x'00ff'.");
  }
  if (kind === "text" || (wasText && (kind === "any" || kind === "blob"))) return text;
  if (text.trim() === "" && (kind === "number" || isNumber(old))) return null;
  const number = numberIn(text);
  if (number !== undefined) return kind === "any" && /^(0\d|\+)/.test(text) ? text : number;
  if (kind !== "number" || wasText) return text;
  const isLarge = /^[+-]?\d+$/.test(text.trim());
  throw userError(
    isLarge ? "Integer does not fit in 64 bits" : "Not a number",
    `${name} has type ${type}.`,
  );
}
