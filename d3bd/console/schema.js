// Schema introspection.

import { run } from "./query.js";
import { may } from "./session.js";
import { folded, named, quoted } from "./syntax.js";
import { kindOf } from "./values.js";

export async function listTables(db, signal) {
  const sql = `SELECT name, type, wr FROM temp.pragma_table_list
    WHERE schema = 'main' AND type <> 'shadow' AND name NOT LIKE 'sqlite\\_%' ESCAPE '\\' ORDER BY name COLLATE NOCASE`;
  const { rows } = await run(db, sql, [], { signal });
  return rows.map(([name, type, wr]) => ({ db, name, type, withoutRowid: Number(wr) === 1 }));
}

export async function listColumns({ db, name }, signal) {
  const sql = `SELECT name, type, pk, "notnull", dflt_value, hidden FROM temp.pragma_table_xinfo(?)
    WHERE hidden <> 1 ORDER BY cid`;
  const { rows } = await run(db, sql, [name], { signal });
  return rows.map(([name, type, pk, required, initial, hidden]) => ({
    name,
    sql: quoted(name),
    type,
    kind: kindOf(type),
    // 1-based position in the primary key.
    pk: Number(pk),
    required: Number(required) === 1,
    // The default value's SQL, or null.
    initial,
    generated: Number(hidden) > 1,
  }));
}

// Lists the ordinary tables as {name, columns: [{name, type, pk}], foreignKeys: [{parent, from, to}]}. An item of `to`
// is null if it refers to the parent's primary key implicitly.
export async function listRelations(db, signal) {
  const sql = `SELECT t.name,
      (SELECT json_group_array(json_object('name', name, 'type', type, 'pk', pk) ORDER BY cid)
        FROM temp.pragma_table_xinfo(t.name, 'main')),
      (SELECT json_group_array(json_object('id', id, 'parent', "table", 'from', "from", 'to', "to") ORDER BY id, seq)
        FROM temp.pragma_foreign_key_list(t.name, 'main'))
    FROM temp.pragma_table_list AS t
    WHERE t.schema = 'main' AND t.type = 'table' AND t.name NOT LIKE 'sqlite\\_%' ESCAPE '\\'
    ORDER BY t.name COLLATE NOCASE`;
  const { rows } = await run(db, sql, [], { signal });
  return rows.map(([name, columns, links]) => ({
    name,
    columns: JSON.parse(columns),
    foreignKeys: Array.from(Map.groupBy(JSON.parse(links), ({ id }) => id).values(), (parts) => ({
      parent: parts[0].parent,
      from: parts.map(({ from }) => from),
      to: parts.map(({ to }) => to),
    })),
  }));
}

// The catalogue can only be written through the database and account routes.
export const mayWrite = (db) => may("writer", db) && db !== "schemas";

// Extends a table from `listTables` with its columns, key, definition and foreign keys in both directions.
export async function describe(table, signal) {
  const { db, name } = table;
  const sql = "SELECT sql || ';' FROM sqlite_schema WHERE tbl_name = ? COLLATE NOCASE AND sql NOT NULL ORDER BY rowid";
  const [columns, foreignKeys, definitions] = await Promise.all([
    listColumns(table, signal),
    listForeignKeys(table, signal),
    run(db, sql, [name], { signal }),
  ]);
  const definition = definitions.rows.join("\n\n");
  const key = keyOf(table, columns, definition);
  return {
    ...table,
    sql: quoted(name),
    columns,
    key,
    // Edits refer to columns by index, so they are valid only while this is unchanged.
    shape: JSON.stringify([name, columns.map(({ name }) => name)]),
    writable: key.length > 0 && mayWrite(db),
    definition,
    parents: foreignKeys.filter(({ child }) => child === name).map((link) => relation(link.from, link.parent, link.to)),
    children: foreignKeys
      .filter(({ parent }) => folded(parent) === folded(name))
      .map((link) => relation(link.to, link.child, link.from)),
  };

  // A foreign key from this table's side: local column indexes, and the other table's column names.
  function relation(here, other, there) {
    return { here: here.map((column) => columns.indexOf(named(columns, column))), other, there };
  }
}

// A foreign key without parent columns references the primary key.
async function listForeignKeys({ db, name }, signal) {
  const sql = `SELECT t.name, f."table", json_group_array(f."from"), json_group_array(
      coalesce(f."to", (SELECT name FROM temp.pragma_table_info(f."table") WHERE pk = f.seq + 1), ''))
    FROM sqlite_schema AS t, temp.pragma_foreign_key_list(t.name) AS f
    WHERE t.type = 'table' AND t.sql LIKE '%REFERENCES%' AND (t.name = ?1 OR f."table" = ?1 COLLATE NOCASE)
    GROUP BY t.name, f.id`;
  const { rows } = await run(db, sql, [name], { signal });
  return rows.map(([child, parent, from, to]) => ({ child, parent, from: JSON.parse(from), to: JSON.parse(to) }));
}

// Returns the SQL for the columns that identify a row, or none for a view. Other primary keys can contain duplicate
// NULLs, so the rowid is used instead.
function keyOf({ type, withoutRowid }, columns, definition) {
  if (type === "view") return [];
  const primary = columns.filter(({ pk }) => pk > 0).sort((one, other) => one.pk - other.pk);
  const isRowid = primary.length === 1 && primary[0].type === "INTEGER" && !/PRIMARY\s+KEY\s+DESC/i.test(definition);
  if (withoutRowid || isRowid) return primary.map(({ sql }) => sql);
  return ["rowid", "_rowid_", "oid"].filter((name) => !named(columns, name)).slice(0, 1);
}
