// Infers the type and the NULL markers of an imported column, as `d3bctl import` does.

import { userError } from "./upload.js";
import { Exact, numberIn } from "./values.js";

// How common programs write a missing value. These are ordinary words too: NA is also Namibia.
const NULL_MARKERS = ["NA", "N/A", "#N/A", "NaN", "nan", "NULL", "null", "\\N"];
const INFINITY = /^-?[iI]nf$/;
const DECIMAL = /^[+-]?(\d+(\.\d*)?|\.\d+)(e[+-]?\d+)?$/i;

const trimmed = (text) => (text.startsWith(" ") || text.endsWith(" ") ? text.replace(/^ +|(?<! ) +$/g, "") : text);
const withPoint = (text) => trimmed(text).replace(",", ".");
const isNumberType = (type) => type === "INTEGER" || type === "REAL";

// Whether a numeric column stores the text as a number.
export const isNumeric = (text) => INFINITY.test(text) || (DECIMAL.test(text) && Number.isFinite(Number(text)));

// Returns the type that stores a field losslessly. 007, +5 and numbers too precise for a REAL are text.
function typeOf(field) {
  if (INFINITY.test(field)) return "REAL";
  if (/^(0|-?[1-9]\d*)$/.test(field)) {
    if (field.length < 16 || BigInt(field.replace("-", "")) <= 2n ** 53n) return "INTEGER";
    return numberIn(field) ? "LARGE" : "TEXT";
  }
  if (!/^-?([1-9]|0?\.)/.test(field) || field.endsWith(".") || !isNumeric(field)) return "TEXT";
  const real = Math.abs(Number(field));
  const digitsOf = (text) => text.replace(/e.*|\D/gi, "").replace(/^0+|0+$/g, "");
  const digits = digitsOf(field);
  // sqlite3 prints up to 17 digits, and the last may be wrong.
  if (real >= 2 ** -1022 && digits.length <= 17 && (real < 1e13 || /e/i.test(field))) return "REAL";
  const printed = [real.toExponential(), real.toExponential(Math.min(Math.max(digits.length - 1, 0), 100))];
  return printed.some((text) => digitsOf(text) === digits) ? "REAL" : "TEXT";
}

function typeOfJson(value) {
  if (!(value instanceof Exact)) return typeof value === "string" ? "TEXT" : "";
  return /[.e]/i.test(value.text) ? "REAL" : typeOf(value.text.replace("-", ""));
}

// Returns a type for all of `types`, or `mixed`. A REAL would round a LARGE integer.
function join(types, mixed) {
  if (types.has("") || (types.has("TEXT") && types.size > 1) || (types.has("LARGE") && types.has("REAL"))) return mixed;
  if (types.size === 0 || types.has("TEXT")) return "TEXT";
  return types.has("REAL") ? "REAL" : "INTEGER";
}

// What the fields of one column have in common. A column's `declared` type is undefined unless it was chosen.
export class Profile {
  #options;
  #types = new Set();
  // The types if commas are decimal separators.
  #withCommas = new Set();
  // The name and all text are quoted, as R writes them. An unquoted marker then cannot be text.
  #quotesText;
  #markers = new Set();
  // The line of the first value that is not a number.
  #firstText;

  // `options` has the `dialect` (undefined for JSON), `decimalComma`, and `nulls` (undefined to detect them).
  constructor(isNameQuoted, options) {
    this.#quotesText = isNameQuoted;
    this.#options = options;
  }

  add(field, isBare, line) {
    const { dialect, nulls } = this.#options;
    if (field === null || field === undefined) return;
    if (isBare && (nulls ?? NULL_MARKERS).includes(field)) {
      this.#markers.add(field);
      return;
    }
    this.#types.add(dialect ? typeOf(isBare ? trimmed(field) : field) : typeOfJson(field));
    if (typeof field !== "string") return;
    if (dialect && !this.#withCommas.has("TEXT")) this.#withCommas.add(typeOf(withPoint(field)));
    if (isNumeric(this.#asNumber(field))) return;
    this.#firstText ??= line;
    this.#quotesText &&= !isBare;
  }

  // The inferred type, or "" for JSON values of several types.
  get type() {
    const { dialect, decimalComma } = this.#options;
    return join(decimalComma ? this.#withCommas : this.#types, dialect ? "TEXT" : "");
  }

  #asNumber(text) {
    return this.#options.decimalComma ? withPoint(text) : trimmed(text);
  }

  #isNull(field, declared) {
    if (!this.#markers.has(field)) return false;
    if (this.#options.nulls || field === "\\N") return true;
    // NA is a valid value of a declared text column, for example as a country code.
    return (this.#quotesText && declared !== "TEXT") || isNumberType(declared ?? this.type);
  }

  // Describes the guesses that change values. Throws if the values do not suit the column.
  notes({ name, declared, isNew }) {
    const line = this.#firstText;
    const hasCommas = line && this.type === "TEXT" && isNumberType(join(this.#withCommas, "TEXT"));
    if (hasCommas && this.#options.dialect.delimiter === ";" && declared !== "TEXT") {
      throw userError(`${name} appears to contain decimal commas`, "Select Decimal comma, or choose the type TEXT.");
    }
    const getsText = line && isNumberType(declared ?? this.type);
    if (getsText && isNew) {
      throw userError(`Line ${line}: ${name} is not a number`, "If it is a missing value, enter it as a NULL marker.");
    }
    const nulls = [...this.#markers].filter((marker) => this.#isNull(marker, declared));
    return [
      nulls.length > 0 && `${name}: ${nulls.join(" and ")} will be NULL.`,
      getsText && `${name}: this numeric column receives text, first on line ${line}.`,
    ].filter(Boolean);
  }

  // Converts a field to a value for a column. BLOBs in CSV are base64, as in exports.
  value(field, isBare, { declared, isNew }) {
    if (typeof field !== "string") return field;
    if (isBare && this.#isNull(field, declared)) return null;
    if (declared === "BLOB" && this.#options.dialect) {
      return field.length % 4 === 0 && /^[A-Za-z0-9+/]*={0,2}$/.test(field) ? { $blob: field } : field;
    }
    const number = this.#asNumber(field);
    if (!isNumberType(declared ?? this.type) || !isNumeric(number)) return field;
    if (INFINITY.test(number)) return { $real: number.toLowerCase() };
    // In a column of another type, its affinity decides.
    return isNew || declared ? new Exact(number) : number;
  }
}

// Classifies the type of an existing column.
export function declaredType(type) {
  if (/INT|REAL|FLOA|DOUB|DECIMAL|NUMERIC/i.test(type)) return "REAL";
  if (/CHAR|CLOB|TEXT/i.test(type)) return "TEXT";
  return /BLOB/i.test(type) ? "BLOB" : undefined;
}
