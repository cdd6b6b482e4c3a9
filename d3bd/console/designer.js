// The table editor: dialogs that create, alter and drop a table, and show their SQL before it runs.

import { change, newKey, path } from "./api.js";
import { alterStatements, createStatements, parseColumns, SELF } from "./ddl.js";
import { copyable, dialog, field, h, nameInput, reload, toast } from "./dom.js";
import { run } from "./query.js";
import { listColumns, listRelations } from "./schema.js";
import { coloured, folded, named, quoted } from "./syntax.js";
import { userError } from "./upload.js";

const TYPES = ["INTEGER", "TEXT", "REAL", "BLOB", "NUMERIC"];
const TITLES = ["Column", "Type", "Default", "Key", "Not null", "Unique", "References", ""];

const newColumn = () => ({ name: "", type: "TEXT", initial: "" });
const script = (statements) => statements.map((sql) => `${sql};`).join("\n");

export async function createTable(db, signal) {
  const columns = [{ ...newColumn(), name: "id", type: "INTEGER", pk: true }];
  const design = { name: "", columns, indexes: [] };
  if (await edit(db, design, await listRelations(db, signal))) open(db, design.name, `Created table ${design.name}.`);
}

export async function alterTable(table, edits, signal) {
  const { db, name } = table;
  if (edits.all.length > 0) throw userError("There are unsaved changes", "Save or discard them first.");
  const rowsOf = async (sql) => (await run(db, sql, [name], { signal })).rows;
  // Read first, so that the check in `executor` also detects a change between these queries.
  const [[sql] = []] = await rowsOf("SELECT sql FROM sqlite_schema WHERE type = 'table' AND name = ?");
  if (sql === undefined) return reload();
  const [columns, indexes, tables] = await Promise.all([
    listColumns(table, signal),
    rowsOf("SELECT name, sql FROM sqlite_schema WHERE type = 'index' AND tbl_name = ? COLLATE NOCASE AND sql NOT NULL"),
    listRelations(db, signal),
  ]);
  const parsed = parseColumns(sql);
  const { foreignKeys } = named(tables, name);
  const existing = (column, index) => {
    const unique = parsed[index].constraints.some(({ kind }) => kind === "UNIQUE");
    const parent = foreignKeys.find(({ from }) => from.includes(column.name))?.parent;
    const old = { ...column, ...parsed[index], unique, parent };
    return { ...old, old };
  };
  const design = {
    name,
    old: { name, sql },
    columns: columns.map(existing),
    indexes: indexes.map(([name, sql]) => ({ name, old: { sql } })),
  };
  if (await edit(db, design, tables)) open(db, design.name, `Altered table ${design.name}.`);
}

function open(db, table, text) {
  toast(text);
  history.pushState(null, "", table === undefined ? path`#/db/${db}` : path`#/db/${db}/tables/${table}`);
  reload();
}

// Returns a function that runs statements in one transaction, which fails if the table `old` has changed.
function executor(db, old) {
  // Kept while the outcome is unknown, so that a second attempt is not executed twice.
  let pending;
  return async (statements, signal) => {
    const sql = "SELECT 1 FROM sqlite_schema WHERE name = ? AND sql = ?";
    const checks = old ? [{ sql, args: [old.name, old.sql], expect: { rows_returned: 1 } }] : [];
    const json = { statements: [...checks, ...statements.map((sql) => ({ sql }))] };
    if (pending?.text !== script(statements)) pending = { text: script(statements), key: newKey() };
    try {
      return await change("POST", path`v1/db/${db}/batch`, {
        json,
        headers: { "Idempotency-Key": pending.key },
        signal,
      });
    } catch (error) {
      if (error.isInDoubt) throw error;
      pending = undefined;
      if (error.code === "expectation-failed") {
        throw userError(
          "Someone else changed this table",
          "Nothing was changed.",
          "Close this dialog and start again.",
        );
      }
      const failed = statements[error.statement - checks.length];
      error.hint = `Nothing was changed. ${error.hint ?? (failed ? `The failed statement: ${failed}` : "")}`;
      throw error;
    }
  };
}

// Shows the form for a design (see ddl.js) and modifies it in place. Resolves to a truthy value once it is applied.
function edit(db, design, tables) {
  const { old, columns, indexes } = design;
  const statements = () => (old ? alterStatements(design) : createStatements(design));
  const execute = executor(db, old);
  const [columnRows, indexRows, preview] = [h("tbody", {}), h("div", {}), h("div", { class: "statements" })];
  const button = (text, onclick, label) =>
    h("button", { type: "button", class: "plain", "aria-label": label, onclick }, text);

  // Connects a control to a property.
  function bind(item, property, control) {
    const key = control.type === "checkbox" ? "checked" : "value";
    control[key] = item[property] ?? "";
    control.addEventListener("input", () => {
      item[property] = control[key];
      // The indexes list the column names.
      if (columns.includes(item)) drawIndexes();
      drawSql();
    });
    return control;
  }
  const text = (item, property, label, attributes) =>
    bind(
      item,
      property,
      h("input", {
        "aria-label": label,
        autocomplete: "off",
        autocapitalize: "none",
        spellcheck: "false",
        ...attributes,
      }),
    );
  const flag = (item, property, label, disabled) =>
    bind(item, property, h("input", { type: "checkbox", "aria-label": label, disabled }));
  const option = (item, property, label) => h("label", { class: "check" }, flag(item, property), label);

  // An existing item is marked as dropped, and a new one disappears.
  function removeButton(items, item, label) {
    const onclick = () => {
      if (item.old) item.dropped = !item.dropped;
      else items.splice(items.indexOf(item), 1);
      for (const index of indexes) index.columns &&= index.columns.filter((column) => column !== item);
      draw();
    };
    const verb = item.dropped ? "Keep" : item.old ? "Drop" : "Remove";
    return button(verb, onclick, `${verb} ${label}`);
  }

  function columnRow(column, index) {
    const label = `column ${index + 1}`;
    const isExisting = Boolean(column.old);
    const isFixed = Boolean(column.dropped || column.generated);
    const cells = [
      text(column, "name", `Name of ${label}`, {
        required: !isExisting || column.old.name !== "",
        disabled: column.dropped,
      }),
      text(column, "type", `Type of ${label}`, { list: "column-types", disabled: isFixed }),
      text(column, "initial", `Default of ${label}`, {
        disabled: isFixed,
        placeholder: column.generated && "generated",
      }),
      flag(column, "pk", `Primary key: ${label}`, Boolean(old)),
      flag(column, "required", `Not null: ${label}`, isFixed),
      flag(column, "unique", `Unique: ${label}`, isExisting),
      isExisting
        ? column.parent
        : bind(column, "parent", h("select", { "aria-label": `Parent of ${label}` }, parents(tables, old))),
      removeButton(columns, column, label),
    ];
    return h(
      "tr",
      { class: column.dropped && "dropped" },
      cells.map((cell) => h("td", {}, cell)),
    );
  }

  function indexRow(index, position) {
    const label = `index ${position + 1}`;
    const remove = removeButton(indexes, index, label);
    if (index.old)
      return h("div", { class: index.dropped ? "index dropped" : "index" }, h("code", {}, index.old.sql), remove);
    const unused = columns.filter((column) => !column.dropped && !index.columns.includes(column));
    const onchange = ({ target }) => {
      index.columns.push(unused[target.selectedIndex - 1]);
      draw();
      indexRows.children[position].querySelector("select").focus();
    };
    const choices = ["Add a column…", ...unused.map(({ name }) => name)].map((name) => h("option", {}, name));
    return h(
      "div",
      { class: "index" },
      text(index, "name", `Name of ${label}`, { placeholder: "Automatic name" }),
      h("select", { "aria-label": `Columns of ${label}`, onchange }, choices),
      h("code", {}, index.columns.map(({ name }) => name).join(", ")),
      option(index, "unique", "Unique"),
      remove,
    );
  }

  const drawIndexes = () => indexRows.replaceChildren(...indexes.map(indexRow));

  function drawSql() {
    const sql = script(statements());
    preview.replaceChildren(sql ? copyable("SQL", sql, coloured(sql)) : h("p", { class: "empty" }, "No changes yet."));
  }

  function draw() {
    columnRows.replaceChildren(...columns.map(columnRow));
    drawIndexes();
    drawSql();
  }

  function addColumn() {
    columns.push(newColumn());
    draw();
    columnRows.lastChild.querySelector("input").focus();
  }

  function addIndex() {
    indexes.push({ name: "", columns: [] });
    draw();
    indexRows.lastChild.querySelector("select").focus();
  }

  async function drop({ target }) {
    target.closest("dialog").close();
    if (await dropTable(db, old, tables)) open(db, undefined, `Dropped table ${old.name}.`);
  }

  draw();
  const options = old
    ? h("button", { type: "button", class: "danger", onclick: drop }, "Drop table")
    : [option(design, "strict", "STRICT"), option(design, "withoutRowid", "WITHOUT ROWID")];
  const head = h(
    "tr",
    {},
    TITLES.map((title) => h("th", { scope: "col" }, title)),
  );
  return dialog({
    title: old ? `Edit table ${old.name}` : "New table",
    wide: true,
    body: h(
      "div",
      { class: "designer" },
      h("div", { class: "title" }, field("Table name", bind(design, "name", nameInput())), options),
      h("div", { class: "scroll" }, h("table", {}, h("thead", {}, head), columnRows)),
      h(
        "datalist",
        { id: "column-types" },
        TYPES.map((value) => h("option", { value })),
      ),
      h("div", { class: "tools" }, button("Add column", addColumn)),
      h("h3", {}, "Indexes"),
      indexRows,
      h("div", { class: "tools" }, button("Add index", addIndex)),
      h("h3", {}, "SQL"),
      preview,
    ),
    action: old ? "Apply" : "Create",
    submit: ({ signal }) => (statements().length > 0 ? execute(statements(), signal) : undefined),
  });
}

// The targets for a foreign key: tables whose primary key is one column.
function parents(tables, old) {
  const targets = tables.flatMap(({ name, columns }) => {
    const key = columns.filter(({ pk }) => pk > 0);
    if (key.length !== 1 || name === old?.name) return [];
    return h("option", { value: `${quoted(name)} (${quoted(key[0].name)})` }, name);
  });
  return [h("option", { value: "" }), h("option", { value: SELF }, "(this table)"), ...targets];
}

function dropTable(db, old, tables) {
  const sql = `DROP TABLE ${quoted(old.name)}`;
  const execute = executor(db, old);
  const children = tables
    .filter(
      ({ name, foreignKeys }) =>
        name !== old.name && foreignKeys.some(({ parent }) => folded(parent) === folded(old.name)),
    )
    .map(({ name }) => name);
  const cascade = `It is referenced by ${children.join(", ")}, whose ON DELETE actions may change or delete their rows.`;
  return dialog({
    title: `Drop table ${old.name}?`,
    body: [
      h("p", {}, "This deletes the table with its rows, indexes and triggers."),
      children.length > 0 && h("p", {}, cascade),
      h("pre", {}, coloured(script([sql]))),
    ],
    action: "Drop",
    danger: true,
    submit: ({ signal }) => execute([sql], signal),
  });
}
