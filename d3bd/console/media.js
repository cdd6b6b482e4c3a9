// The media files of a database.

import { change, path, persist, read, send } from "./api.js";
import { count, dialog, field, h, onDrop, pageOf, reload, size, toast } from "./dom.js";
import { may } from "./session.js";
import { putFile, refusal } from "./upload.js";

// The largest picture that the list shows, in bytes.
const PICTURE_MAX = 1 << 20;

export async function showMedia(place, { name: db }, _, signal) {
  const next = async (after) =>
    (await read(path`v1/db/${db}/media`, { query: { limit: 100, after }, signal })).json();
  const first = await next();
  const writer = may("writer", db);
  if (writer) {
    onDrop(`Drop files to store them in ${db}`, signal, (files) => store(db, files));
    place.append(
      h("div", { class: "tools" }, h("button", { class: "primary", onclick: () => store(db, []) }, "Upload files")),
    );
  }
  if (first.media.length === 0) {
    place.append(
      h(
        "p",
        { class: "empty" },
        "There are no media files. They are stored beside the tables, and can be changed in one step with rows.",
      ),
    );
    return;
  }
  const row = (file) => {
    const url = path`v1/db/${db}/media/${file.file_id}`;
    const shown = file.type.startsWith("image/") && file.size <= PICTURE_MAX;
    const item = h(
      "tr",
      {},
      h("td", { class: "picture" }, shown && h("img", { src: url, alt: "", loading: "lazy" })),
      h("th", { scope: "row" }, h("a", { href: url, target: "_blank", rel: "noreferrer" }, file.file_id)),
      h("td", { class: "number" }, size(file.size)),
      h("td", { class: "minor" }, file.type),
      h(
        "td",
        { class: "number" },
        writer &&
          h(
            "button",
            { class: "plain", "aria-label": `Delete ${file.file_id}`, onclick: () => remove(db, file, item) },
            "Delete",
          ),
      ),
    );
    return item;
  };
  const head = [[""], ["File"], ["Size", "number"], ["Type", "minor"], [""]];
  place.append(pageOf(head, first, "media", row, next));
}

async function remove(db, { file_id: id }, item) {
  const done = await dialog({
    title: `Delete ${id}?`,
    body: h("p", {}, "This deletes the file on every replica. It cannot be undone."),
    action: "Delete",
    danger: true,
    submit: ({ signal }) => change("DELETE", path`v1/db/${db}/media/${id}`, { signal }),
  });
  if (!done) return;
  item.remove();
  toast(`Deleted ${id}.`);
}

async function store(db, dropped) {
  const choose = h("input", { type: "file", multiple: true, required: true });
  const replace = h("input", { type: "checkbox" });
  const stored = await dialog({
    title: "Upload files",
    body: [
      dropped.length > 0
        ? h("p", {}, dropped.length === 1 ? dropped[0].name : count(dropped.length, "file"))
        : field("Files", choose, "Each is stored under its name."),
      h("label", { class: "check" }, replace, "Replace files that have the same names"),
    ],
    action: "Upload",
    submit: async ({ signal, status }) => {
      const files = dropped.length > 0 ? dropped : [...choose.files];
      for (const [index, file] of files.entries()) {
        const url = path`v1/db/${db}/media/${file.name}`;
        if (!replace.checked && (await exists(url, signal))) {
          const before = index > 0 ? ` ${count(index, "file")} before it ${index > 1 ? "are" : "is"} stored.` : "";
          throw refusal(
            "This file exists",
            `${db} has a file ${file.name} already.${before}`,
            "Rename the file, or allow to replace it.",
          );
        }
        const place = h("div", {});
        status.replaceChildren(files.length > 1 ? `${index + 1} of ${files.length}: ${file.name}` : "", place);
        await putFile(url, file, {
          headers: { "Content-Type": file.type || "application/octet-stream" },
          signal,
          status: place,
        });
      }
      return files.length;
    },
  });
  // Some files may be stored even if the user has cancelled.
  reload();
  if (stored) toast(`Stored ${count(stored, "file")}.`);
}

async function exists(url, signal) {
  try {
    await persist(() => send("HEAD", url, { query: { level: "linearizable" }, signal }), signal);
    return true;
  } catch (error) {
    if (error.status === 404) return false;
    throw error;
  }
}
