// Unsaved row edits. Each database has one list, which survives navigation and is saved in a single transaction.

import { change, newKey, path } from "./api.js";
import { count, h, errorBox, toast } from "./dom.js";
import { byKey, Listing, unchanged } from "./listing.js";
import { coloured } from "./syntax.js";
import { userError } from "./upload.js";
import { Excerpt, literal, same, statement } from "./values.js";

// Deletes run first, to free their unique values for the other edits.
const ORDER = ["delete", "update", "insert"];
// Maximum number of characters shown per statement.
const SHOWN_MAX = 1500;

const lists = new Map();

addEventListener("beforeunload", (event) => {
  if ([...lists.values()].some((edits) => edits.all.length > 0)) event.preventDefault();
});

// Returns the edits for a database. Keyed by ID, because a name can be reused.
export function editsOf({ id, name }) {
  if (!lists.has(id)) lists.set(id, new Edits(name));
  return lists.get(id);
}

class Edits extends EventTarget {
  // Maps row IDs to {kind, table, row, values}. `values` maps column indexes to new values.
  #edits = new Map();
  // Idempotency key. Kept until the edits are saved, rejected or discarded, so that a retry cannot insert twice.
  #key;
  saving = false;

  constructor(db) {
    super();
    this.db = db;
  }

  get all() {
    return [...this.#edits.values()].sort((one, other) => ORDER.indexOf(one.kind) - ORDER.indexOf(other.kind));
  }

  of(row) {
    return this.#edits.get(row.id);
  }

  insert(table, values) {
    const row = { id: Symbol(), values: [], whole: [] };
    this.#put(row, { kind: "insert", table, row, values });
  }

  update(table, row, changed) {
    const edit = this.of(row) ?? { kind: "update", table, row, values: [] };
    const values = new Map([...edit.values, ...changed]);
    for (const [index, value] of values) if (same(value, (row.whole ?? row.values)[index])) values.delete(index);
    this.#put(row, values.size > 0 || edit.kind !== "update" ? { ...edit, values } : undefined);
  }

  delete(table, row) {
    this.#put(row, this.of(row)?.kind === "insert" ? undefined : { kind: "delete", table, row, values: new Map() });
  }

  undo(row) {
    this.#put(row, undefined);
  }

  // Rebases an edit onto the row's current values.
  rebase(edit, row) {
    this.#put(row, { ...edit, row });
  }

  discard() {
    this.#edits.clear();
    this.#key = undefined;
    this.dispatchEvent(new Event("change"));
  }

  #put(row, edit) {
    if (this.saving) throw userError("Save in progress", "Wait for it to finish.");
    if (this.#key) throw userError("The last save may have taken effect", "Save again, or discard the changes.");
    if (edit) this.#edits.set(row.id, edit);
    else this.#edits.delete(row.id);
    this.dispatchEvent(new Event("change"));
  }

  // All checks run before the first change, because one change's trigger or cascade may touch another's row. A thrown
  // error carries the failing `edit`, and `conflict` if its row has changed.
  async save() {
    const checks = this.all.filter(({ kind }) => kind !== "insert");
    const edits = [...checks, ...this.all];
    const statements = edits.map((edit, index) => {
      const isCheck = index < checks.length;
      const { sql, args } = isCheck ? checkOf(edit) : statementOf(edit);
      if (isCheck) return { sql, args, expect: { rows_returned: 1 } };
      return { sql, args, expect: edit.kind === "delete" ? undefined : { rows_affected: 1 } };
    });
    this.#key ??= newKey();
    this.saving = true;
    this.dispatchEvent(new Event("change"));
    try {
      const json = { statements, deferred_foreign_keys: true };
      await change("POST", path`v1/db/${this.db}/batch`, { json, headers: { "Idempotency-Key": this.#key } });
      this.#edits.clear();
      this.#key = undefined;
      this.dispatchEvent(new Event("saved"));
    } catch (error) {
      if (!error.isInDoubt) this.#key = undefined;
      const conflict = error.code === "expectation-failed" && error.statement < checks.length;
      throw Object.assign(error, { edit: edits[error.statement], conflict });
    } finally {
      this.saving = false;
      this.dispatchEvent(new Event("change"));
    }
  }
}

function checkOf({ table, row }) {
  return statement((bind) => `SELECT 1 FROM ${table.sql} WHERE ${unchanged(table, row, bind)}`);
}

function statementOf({ kind, table, row, values }) {
  const changed = [...values].sort(([one], [other]) => one - other);
  const names = changed.map(([index]) => table.columns[index].sql);
  return statement((bind) => {
    const bound = changed.map(([, value]) => bind(value));
    if (kind === "delete") return `DELETE FROM ${table.sql} WHERE ${byKey(table, row, bind)}`;
    if (kind === "update") {
      const settings = names.map((name, index) => `${name} = ${bound[index]}`);
      return `UPDATE ${table.sql} SET ${settings.join(", ")} WHERE ${byKey(table, row, bind)}`;
    }
    if (names.length === 0) return `INSERT INTO ${table.sql} DEFAULT VALUES`;
    return `INSERT INTO ${table.sql} (${names.join(", ")}) VALUES (${bound.join(", ")})`;
  });
}

const short = (text, length) => (text.length > length ? `${text.slice(0, length)}…` : text);

// Shows the pending edits as SQL, with Save and Discard buttons. `reload` refetches the rows.
export function editsPanel(edits, reload, signal) {
  const list = h("ol", {});
  const notice = h("div", {});
  const summary = h("strong", { role: "status" });
  const checks = h("input", { type: "checkbox", onchange: () => draw() });
  const discard = h("button", { onclick: () => take(() => edits.discard()) }, "Discard");
  const button = h("button", { class: "primary", title: "Ctrl+S", onclick: save }, "Save");
  const element = h(
    "section",
    { class: "edits", "aria-label": "Unsaved changes" },
    list,
    notice,
    h(
      "footer",
      {},
      summary,
      h("small", { class: "minor" }, "Saved in one transaction, which fails if any of these rows has changed."),
      h("label", { class: "check" }, checks, "Show checks"),
      discard,
      button,
    ),
  );

  function take(step) {
    step();
    reload();
  }

  function draw(failed) {
    const { all, saving } = edits;
    const code = (text) => h("code", {}, coloured(short(text, SHOWN_MAX)));
    const item = (edit) =>
      h(
        "li",
        { class: edit === failed ? `${edit.kind} failed` : edit.kind },
        h(
          "div",
          {},
          checks.checked && edit.kind !== "insert" && code(`${checkOf(edit).text}; -- must find the row`),
          code(`${statementOf(edit).text};`),
        ),
        h("button", { class: "plain", disabled: saving, onclick: () => take(() => edits.undo(edit.row)) }, "Undo"),
      );
    element.hidden = all.length === 0;
    list.replaceChildren(...all.map(item));
    notice.replaceChildren();
    summary.textContent = saving ? "Saving…" : count(all.length, "unsaved change");
    discard.disabled = button.disabled = saving;
  }

  async function save() {
    const { length } = edits.all;
    if (length === 0 || edits.saving) return;
    try {
      await edits.save();
      toast(`Saved ${count(length, "change")}.`);
    } catch (error) {
      draw(error.edit);
      if (!error.isInDoubt) error.hint = `Nothing was saved. ${error.hint ?? ""}`;
      else if (error.settled) error.hint = "Discard the changes, then check the rows.";
      else error.hint = "It is safe to save again: the changes are applied only once.";
      notice.replaceChildren(error.conflict ? await conflict(error.edit) : errorBox(error));
      list.querySelector(".failed")?.scrollIntoView({ block: "nearest" });
    }
  }

  // Explains how an edit's row has changed on the server.
  async function conflict(edit) {
    const { table, row } = edit;
    const now = await new Listing(table, "").current(row, signal);
    if (!now)
      return errorBox(userError("This row no longer exists", "Nothing was saved.", "Undo the highlighted change."));
    const shown = (value) => short(literal(value instanceof Excerpt ? value.head : value), 60);
    const differences = table.columns.flatMap(({ name }, index) =>
      same(row.values[index], now.values[index]) ? [] : [`${name} is now ${shown(now.values[index])}.`],
    );
    const box = errorBox(userError("Someone else changed this row", ["Nothing was saved.", ...differences].join(" ")));
    box.append(
      h(
        "div",
        { class: "tools" },
        h("button", { onclick: () => take(() => edits.rebase(edit, now)) }, "Keep my change"),
        h("button", { onclick: () => take(() => edits.undo(row)) }, "Undo my change"),
      ),
    );
    return box;
  }

  edits.addEventListener("change", () => draw(), { signal });
  // The user may have switched tables while the save was in flight.
  edits.addEventListener("saved", reload, { signal });
  addEventListener(
    "keydown",
    (event) => {
      if (event.key !== "s" || !(event.ctrlKey || event.metaKey) || document.querySelector("dialog[open]")) return;
      event.preventDefault();
      save();
    },
    { signal },
  );
  draw();
  return element;
}
