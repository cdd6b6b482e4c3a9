// Runs one statement, and reads its rows.

import { change, lines, path, Problem, read } from "./api.js";
import { parseExactly } from "./values.js";

// Sends a statement whose rows come as lines. Without `timeout`, the server gives a large table the time it needs.
export function stream(db, sql, args, { signal, write = false, accept = "application/x-ndjson" }) {
  const options = { json: { sql, args }, headers: { Accept: accept }, signal };
  const url = path`v1/db/${db}/query`;
  if (write) return change("POST", url, options);
  return read(url, { method: "POST", query: { timeout: undefined }, ...options });
}

// The rows of such a response. What else it tells goes to `facts`.
export async function* rowsOf(response, facts) {
  for await (const line of lines(response)) {
    if (line.startsWith("[")) {
      yield parseExactly(line);
      continue;
    }
    const { error, rows, ...part } = JSON.parse(line);
    if (error) throw new Problem(error.status, error);
    Object.assign(facts, part);
  }
  if (!facts.end) throw Problem.unreachable();
}

// Runs a statement, and reads its first rows. If there are more, the server stops there.
export async function run(db, sql, args, { rows: limit = 10_000, ...options }) {
  const result = { columns: [], rows: [], more: false };
  for await (const row of rowsOf(await stream(db, sql, args, options), result)) {
    result.more = result.rows.length === limit;
    if (result.more) break;
    result.rows.push(row);
  }
  return result;
}
