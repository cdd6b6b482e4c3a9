// Checks what Electric's client makes of each declared column type, in snapshots, subsets, inserts and updates.
// Argument: the path to d3bd.

import assert from "node:assert/strict";
import * as newest from "@electric-sql/client";
import * as oldest from "electric-1.5.0";
import { until } from "./cluster.mjs";
import { startServer } from "./server.mjs";

const { url, sql } = await startServer(process.argv[2]);

// Any column can hold any of these, so none may stop the stream. Each is an SQL literal and the expected value.
const anything = [["NULL", null], ["'no number'", "no number"], ["x'00ff'", "\\x00ff"]];
const numbers = [...anything, ["-7", -7], ["1.5", 1.5]];
const integers = [...numbers, ["9007199254740991", 2 ** 53 - 1], ["9007199254740993", "9007199254740993"]];
const texts = [...anything, ["7", "7"], ["'007'", "007"], ["'true'", "true"], [`'{"é":1}'`, '{"é":1}'], ["''", ""]];
const booleans = [["NULL", null], ["1", true], ["0", false], ["-1", true], ["0.5", true], ["'TRUE'", true], ["'off'", false]];
const json = [...numbers, [`'{"a":[1,null]}'`, { a: [1, null] }], [`'"7"'`, "7"], ["'true'", true]];
// SQLite's binary format, and text that a driver has bound as bytes. The last one only starts like JSONB.
json.push([`jsonb('{"é":[1.5,null]}')`, { é: [1.5, null] }], ["jsonb('{a:0x10}')", { a: 16 }], [`jsonb('"7"')`, "7"], ["jsonb('null')", null]);
json.push([`CAST('{"a":1}' AS BLOB)`, { a: 1 }], ["x''", "\\x"], ["x'2bffff'", "\\x2bffff"]);
const bytes = [["NULL", null], ["x'00ff'", "\\x00ff"], ["x''", "\\x"], ["'é'", "\\xc3a9"], ["-7", "\\x2d37"], ["1.5", "\\x312e35"]];
const same = (text) => [...numbers, [`'${text}'`, text]];

// The type name in `electric-schema`, the declared types that get it, and their values. null means the declared name.
const groups = [
  ["integer", ["INTEGER", "INT", "INT2", "INT4", "INT8", "SMALLINT", "BIGINT", "UNSIGNED BIG INT", "TINYINT(1)"], integers],
  ["real", ["REAL", "FLOAT4", "FLOAT8"], [...numbers, ["9e999", "Infinity"]]],
  [null, ["FLOAT", "DOUBLE", "DOUBLE PRECISION", "NUMERIC", "DECIMAL(10, 2)", "MONEY", "SERIAL", "OID"], numbers],
  [null, ["TEXT", "VARCHAR(9)", "CHARACTER VARYING", "CHAR(3)", "BPCHAR", "CLOB", "CITEXT", "TEXT[]"], texts],
  ["bool", ["BOOL", "BOOLEAN"], booleans],
  ["json", ["JSON", "JSONB", "JSON BLOB", "JSONB_BLOB"], json],
  ["bytea", ["BLOB", "BYTEA", "LONGBLOB", "BINARY(16)", "VARBINARY(9)"], bytes],
  [null, ["DATE", "DATETIME", "TIMESTAMP", "TIMESTAMPTZ", "TIMESTAMP(3)", "TIME", "TIMETZ"], same("2026-01-02 10:00:00+01")],
  [null, ["INTERVAL", "POINT", "UUID", "BIT(3)", "INET", "XML", "mood"], same("(1 day)")],
  ["any", ["", "constructor", "__proto__"], same("{1,2}")],
];
const columns = groups
  .flatMap(([type, names, values]) => names.map((declared) => ({ declared, values, type: type ?? declared.toLowerCase().split("(")[0] })))
  .map((column, at) => ({ ...column, name: `c${at}` }));
const ids = [...Array(Math.max(...columns.map(({ values }) => values.length))).keys()];
const cell = ({ values }, id, shift) => values[(id + shift) % values.length];
const write = (shift) => {
  const rows = ids.map((id) => `(${id}, ${columns.map((column) => cell(column, id, shift)[0])})`);
  return sql(`INSERT INTO t VALUES ${rows} ON CONFLICT DO UPDATE SET ${columns.map(({ name }) => `${name} = excluded.${name}`)}`);
};
function check(rows, shift, what) {
  assert.equal(rows.length, ids.length, what);
  for (const row of rows) {
    for (const column of columns) {
      const [literal, expected] = cell(column, row.id, shift);
      assert.deepEqual(row[column.name], expected, `${what}: ${literal} in a column of type ${column.declared}`);
    }
  }
}

await sql(`CREATE TABLE t(id INTEGER PRIMARY KEY, ${columns.map(({ name, declared }) => `${name} ${declared}`)})`);
const schema = JSON.parse((await fetch(`${url}?table=t&offset=-1`)).headers.get("electric-schema"));
columns.forEach(({ name, declared, type }) => assert.equal(schema[name].type, type, declared));

for (const { Shape, ShapeStream } of [newest, oldest]) {
  const open = (more) => new ShapeStream({ url, params: { table: "t" }, ...more });
  await sql("DELETE FROM t");
  const live = new Shape(open());
  await live.rows;
  for (const shift of [0, 1]) {
    const before = JSON.stringify(live.currentRows);
    await write(shift);
    await until("the write has synced", () => live.error || JSON.stringify(live.currentRows) !== before);
    assert.equal(live.error, false);
    check(live.currentRows, shift, "changes");
  }
  check(await new Shape(open()).rows, 1, "snapshot");
  const subset = await open({ log: "changes_only" }).fetchSnapshot({ where: "true" });
  check(subset.data.map(({ value }) => value), 1, "subset");

  // A custom parser is selected by the type name.
  const parser = Object.fromEntries(columns.map(({ type }) => [type, () => type]));
  const [parsed] = await new Shape(open({ parser, params: { table: "t", where: "id = 0" } })).rows;
  columns.forEach(({ name, declared, type }) => assert.equal(parsed[name], type, declared));

  // The client has no parser for bytea. Applications written for Postgres add one under that name.
  const bytea = (hex) => Buffer.from(hex.slice(2), "hex").toString();
  const blobs = await new Shape(open({ parser: { bytea } })).rows;
  const { name } = columns.find(({ declared }) => declared === "BLOB");
  assert.deepEqual(blobs.slice(1, 5).map((row) => row[name]), ["", "é", "-7", "1.5"]);
}
process.exit();
