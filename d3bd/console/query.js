// Runs a statement and reads its rows.

import { change, lines, path, ApiError, read } from "./api.js";
import { parseExactly } from "./values.js";

// Sends a statement and streams its rows. No `timeout` is set, so that the server allows enough time for a large table.
export function stream(db, sql, args, { signal, write = false, accept = "application/x-ndjson" }) {
  const options = { json: { sql, args }, headers: { Accept: accept }, signal };
  const url = path`v1/db/${db}/query`;
  if (write) return change("POST", url, options);
  return read(url, { method: "POST", query: { timeout: undefined }, ...options });
}

// Yields the rows of a streamed response, and merges its other lines into `metadata`.
export async function* rowsOf(response, metadata) {
  for await (const line of lines(response)) {
    if (line.startsWith("[")) {
      yield parseExactly(line);
      continue;
    }
    const { error, rows, ...part } = JSON.parse(line);
    if (error) throw new ApiError(error.status, error);
    Object.assign(metadata, part);
  }
  if (!metadata.end) throw ApiError.unreachable();
}

// Runs a statement and reads up to `rows` rows, then stops the query.
export async function run(db, sql, args, { rows: limit = 10_000, ...options }) {
  const result = { columns: [], rows: [], more: false };
  for await (const row of rowsOf(await stream(db, sql, args, options), result)) {
    result.more = result.rows.length === limit;
    if (result.more) break;
    result.rows.push(row);
  }
  return result;
}
