// Locates an error in a statement and suggests the name that the user may have meant.

import { folded, isCode, tokens, unquoted } from "./syntax.js";

// Returns the error's [from, to] range in the statement. For many errors, SQLite reports a name but no offset.
export function errorRange({ offset, reason, objectName: name = "" }, sql) {
  const code = [...tokens(sql)].filter(isCode);
  const span = (first, last = first) => [first.start, last.end];
  if (offset !== undefined) {
    const at = new TextDecoder().decode(new TextEncoder().encode(sql).subarray(0, offset)).length;
    const index = code.findIndex(({ end }) => end > at);
    return span(code.at(index), code.at(code[index + 1]?.text === "." && index + 2 < code.length ? index + 2 : index));
  }
  if (reason === "incomplete-input") return span(code.at(-1));
  const found = [name, lastPart(name)].map((name) => code.find((token) => folded(unquoted(token)) === folded(name)));
  const token = found.find(Boolean);
  return token ? span(token) : [0, sql.length];
}

const lastPart = (name) => name.split(".").at(-1);

// Returns the known name closest to the unknown one in an error. `names` is a Names from completion.js.
export async function suggestName({ reason, objectName: unknown }, sql, names) {
  if (!unknown) return undefined;
  let known = [];
  if (reason === "no-such-table") known = await names.tables();
  else if (reason === "no-such-function") known = await names.functions();
  else if (reason === "no-such-column") known = await names.columns([...tokens(sql)].filter(isCode));
  const word = lastPart(unknown).toLowerCase();
  const near = known.map(({ name }) => ({ name, steps: distance(word, name.toLowerCase()) }));
  const [best] = near.filter(({ steps }) => steps > 0).sort((one, other) => one.steps - other.steps);
  return best?.steps <= Math.min(3, word.length / 2) ? best.name : undefined;
}

// The Levenshtein distance.
function distance(one, other) {
  let above = Array.from({ length: other.length + 1 }, (_, index) => index);
  for (let row = 0; row < one.length; row++) {
    const next = [row + 1];
    for (let column = 0; column < other.length; column++) {
      next.push(
        Math.min(next[column] + 1, above[column + 1] + 1, above[column] + (one[row] === other[column] ? 0 : 1)),
      );
    }
    above = next;
  }
  return above.at(-1);
}
