// The dialog for viewing or editing a single row.

import { dialog, h, save, size } from "./dom.js";
import { follow } from "./listing.js";
import { userError } from "./upload.js";
import { blobOf, bytesOf, hexOf, isBlob, same, textOf, valueOf } from "./values.js";

// Maximum number of characters of text to show or edit.
export const TEXT_MAX = 200_000;
// Maximum size of a BLOB edited as hex, and of a file stored as a BLOB.
const HEX_BYTES_MAX = 256;
const FILE_BYTES_MAX = 1_000_000;
const IMAGES = { "89504e47": "image/png", ffd8ff: "image/jpeg", 47494638: "image/gif" };

// Shows a row's full values. If `table` is given, includes links to related rows.
export function showRow(names, values, table) {
  const items = names.flatMap((name, index) => [h("dt", {}, name), h("dd", {}, whole(values[index], name))]);
  const body = [h("dl", { class: "row" }, items), table && related(table, values)].flat();
  return dialog({ title: table ? `Row in ${table.name}` : "Row", body, wide: true });
}

// Opens an editor for an existing or new row. Resolves to the changed values by column index.
export function editRow(table, values, isNew) {
  const fields = table.columns.map((column, index) => valueField(table, column, values[index]));
  const items = fields.flatMap(({ label, content }) => [h("dt", {}, label), h("dd", {}, content)]);
  return dialog({
    title: `${isNew ? "New row" : "Row"} in ${table.name}`,
    body: [h("dl", { class: "row" }, items), ...(isNew ? [] : related(table, values))],
    wide: true,
    action: isNew ? "Add" : "Apply",
    submit: async () => {
      const read = await Promise.all(fields.map((field) => field.read()));
      return new Map([...read.entries()].filter(([index, value]) => !same(value, values[index])));
    },
  });
}

// The input for one value. In a new row, `old` is undefined, and the value stays undefined until the user edits it.
function valueField(table, column, old) {
  const { name, type, kind, required, initial, generated } = column;
  const label = [name, " ", h("small", {}, [type, generated && "generated"].filter(Boolean).join(", "))];
  if (generated) return { label, content: old === undefined ? "" : whole(old, name), read: () => old };

  const isLong = isBlob(old) ? old.$blob.length > (HEX_BYTES_MAX * 4) / 3 : old?.length > TEXT_MAX;
  const isAutomatic = !table.withoutRowid && table.key.includes(column.sql);
  const placeholder = old === undefined && (isAutomatic ? "automatic" : initial !== null && `default: ${initial}`);
  const text = h("textarea", { rows: 1, "aria-label": name, spellcheck: "false", placeholder, hidden: isLong });
  text.value = isLong ? "" : textOf(old);
  const isNull = h("input", { type: "checkbox", "aria-label": `${name} is NULL` });
  isNull.checked = old === null || (old === undefined && !placeholder && !required);
  const file = (kind === "blob" || isBlob(old)) && h("input", { type: "file", "aria-label": `File for ${name}` });
  const content = h(
    "div",
    { class: "value" },
    h("div", {}, (isLong || isBlob(old)) && whole(old, name), text, file),
    h("label", { class: "check", hidden: required || isAutomatic }, isNull, "NULL"),
  );
  let isTouched = false;
  content.addEventListener("input", ({ target }) => {
    isTouched = true;
    if (target !== isNull) isNull.checked = false;
  });
  text.addEventListener("keydown", (event) => {
    if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
    event.preventDefault();
    text.form.requestSubmit();
  });

  async function read() {
    if (!isTouched) return old;
    if (isNull.checked) return null;
    const [chosen] = file ? file.files : [];
    if (chosen?.size > FILE_BYTES_MAX) {
      const detail = `${chosen.name} is ${size(chosen.size)}, but the console stores at most 1 MB in a BLOB.`;
      throw userError("File too large for a BLOB", detail, "Upload it under Media and store its name in the row.");
    }
    if (chosen) return blobOf(new Uint8Array(await chosen.arrayBuffer()));
    if (isLong || (placeholder && text.value === "" && kind !== "text")) return old;
    return valueOf(text.value, column, old);
  }
  return { label, content, read };
}

// Links to the rows that this row references, and to those that reference it.
function related({ db, columns, parents, children }, values) {
  const links = (title, relations, names) => {
    const found = relations.flatMap((relation) => {
      const href = follow(db, relation, values);
      const onclick = ({ target }) => target.closest("dialog").close();
      const via = ` via ${names(relation).join(", ")}`;
      return href ? [h("span", {}, h("a", { href, onclick }, relation.other), via)] : [];
    });
    return found.length > 0 && h("p", { class: "facts" }, h("strong", {}, title), found);
  };
  return [
    links("References", parents, ({ here }) => here.map((index) => columns[index].name)),
    links("Referenced by", children, ({ there }) => there),
  ];
}

function whole(value, name) {
  if (value === null) return h("span", { class: "null" }, "NULL");
  if (isBlob(value)) {
    const bytes = bytesOf(value);
    const start = hexOf(bytes.subarray(0, 4));
    const type = Object.entries(IMAGES).find(([magic]) => start.startsWith(magic))?.[1];
    const blob = new Blob([bytes], { type: type ?? "application/octet-stream" });
    const button = h("button", { type: "button", class: "plain", onclick: () => save(blob, name) }, "Save as file");
    return [type && picture(blob, name), h("p", {}, `${size(bytes.length)} `, button)];
  }
  const text = textOf(value);
  const rest = text.length - TEXT_MAX;
  return h("pre", {}, text.slice(0, TEXT_MAX), rest > 0 && `… and ${rest} more characters`);
}

function picture(blob, text) {
  const url = URL.createObjectURL(blob);
  return h("img", { src: url, alt: text, onload: () => URL.revokeObjectURL(url) });
}
