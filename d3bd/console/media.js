// The media tab of a database.

import { change, path, withRetries, read, send } from "./api.js";
import { count, dialog, field, h, onDrop, pageOf, reload, size, toast } from "./dom.js";
import { may } from "./session.js";
import { putFile, userError } from "./upload.js";

// Maximum size of an image shown as a thumbnail, in bytes.
const THUMBNAIL_BYTES_MAX = 1 << 20;

export async function showMedia(container, { name: db }, _, signal) {
  const next = async (after) =>
    (await read(path`v1/db/${db}/media`, { query: { limit: 100, after }, signal })).json();
  const first = await next();
  const writer = may("writer", db);
  if (writer) {
    onDrop(`Drop files to upload them to ${db}`, signal, (files) => store(db, files));
    container.append(
      h("div", { class: "tools" }, h("button", { class: "primary", onclick: () => store(db, []) }, "Upload files")),
    );
  }
  if (first.media.length === 0) {
    container.append(
      h(
        "p",
        { class: "empty" },
        "No media files yet. Media files are stored alongside tables and can be changed atomically with rows.",
      ),
    );
    return;
  }
  const row = (file) => {
    const url = path`v1/db/${db}/media/${file.file_id}`;
    const shown = file.type.startsWith("image/") && file.size <= THUMBNAIL_BYTES_MAX;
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
  container.append(pageOf(head, first, "media", row, next));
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
        : field("Files", choose, "Each file is stored under its own name."),
      h("label", { class: "check" }, replace, "Overwrite existing files"),
    ],
    action: "Upload",
    submit: async ({ signal, status }) => {
      const files = dropped.length > 0 ? dropped : [...choose.files];
      for (const [index, file] of files.entries()) {
        const url = path`v1/db/${db}/media/${file.name}`;
        if (!replace.checked && (await exists(url, signal))) {
          const before = index > 0 ? ` Uploaded ${count(index, "file")} before it.` : "";
          throw userError(
            "File already exists",
            `${db} already has a file named ${file.name}.${before}`,
            "Rename the file, or allow overwriting.",
          );
        }
        const container = h("div", {});
        status.replaceChildren(files.length > 1 ? `${index + 1} of ${files.length}: ${file.name}` : "", container);
        await putFile(url, file, {
          headers: { "Content-Type": file.type || "application/octet-stream" },
          signal,
          status: container,
        });
      }
      return files.length;
    },
  });
  // Some files may have been uploaded even if the user cancelled.
  reload();
  if (stored) toast(`Uploaded ${count(stored, "file")}.`);
}

async function exists(url, signal) {
  try {
    await withRetries(() => send("HEAD", url, { query: { level: "linearizable" }, signal }), signal);
    return true;
  } catch (error) {
    if (error.status === 404) return false;
    throw error;
  }
}
