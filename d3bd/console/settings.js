// The Settings tab of a database: renaming, replacing and deleting it.

import { change, path } from "./api.js";
import { rename } from "./branches.js";
import { count, dialog, field, h, nameInput, panel, reload, size, toast } from "./dom.js";
import { checkDatabaseFile, putFile, showNotices, userError } from "./upload.js";

export function showSettings(container, info) {
  const action = (text, label, onclick, kind) =>
    h("div", { class: "action" }, h("p", {}, text), h("button", { class: kind, onclick }, label));
  const danger = panel(
    "Danger zone",
    action("Overwrite all tables with those of an SQLite file.", "Replace database", () => replace(info), "danger"),
    action("Delete all tables and media files. Branches are kept.", "Delete database", () => remove(info), "danger"),
  );
  danger.classList.add("danger-zone");
  container.classList.add("narrow");
  container.append(
    panel(
      "Name",
      action("Renaming changes the database's URL.", "Rename database", () => rename(info.name)),
    ),
    danger,
  );
}

async function replace({ name, size: bytes }) {
  const choose = h("input", { type: "file", required: true });
  const done = await dialog({
    title: `Replace ${name}`,
    body: [
      h("p", {}, `The current contents of ${name} (${size(bytes)}) will be lost. Media files are kept.`),
      field("SQLite file", choose),
    ],
    action: "Replace",
    danger: true,
    submit: async ({ signal, status }) => {
      const [file] = choose.files;
      if (file.size === 0) throw userError("The file is empty", "Uploading it would erase the database.");
      await checkDatabaseFile(file);
      return putFile(path`v1/db/${name}/file`, file, { signal, status });
    },
  });
  if (!done) return;
  toast(`Replaced ${name}.`);
  await showNotices(name, done.notices);
  reload();
}

async function remove({ name, size: bytes, media }) {
  const files = media > 0 ? ` and its ${count(media, "media file")}` : "";
  const typed = nameInput();
  const done = await dialog({
    title: `Delete ${name}?`,
    body: [
      h("p", {}, `This deletes the database ${name} (${size(bytes)})${files} on every replica.`),
      field("Type its name to confirm", typed),
    ],
    action: "Delete",
    danger: true,
    submit: ({ signal }) => {
      if (typed.value !== name) throw userError("The name does not match", `Type ${name} to delete this database.`);
      return change("DELETE", path`v1/db/${name}`, { signal });
    },
  });
  if (!done) return;
  toast(`Deleted ${name}.`);
  location.hash = "#/";
}
