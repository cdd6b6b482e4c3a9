// The tabbed page for one database.

import { change, path, read } from "./api.js";
import { count, dialog, field, h, reload, size, time, toast } from "./dom.js";
import { showMedia } from "./media.js";
import { owns, renewSession } from "./session.js";
import { showSql } from "./sql.js";
import { showTables } from "./tables.js";
import { checkDatabaseFile, putFile, showNotices, userError } from "./upload.js";

const TABS = { tables: ["Tables", showTables], sql: ["SQL", showSql], media: ["Media", showMedia] };

export async function databasePage(container, [db, part = "tables", ...rest], signal) {
  const info = await (await read(path`v1/db/${db}`, { signal })).json();
  const facts = [
    size(info.size),
    info.media > 0 && count(info.media, "media file"),
    info.owner && `owner ${info.owner}`,
    info.created && ["created ", time(info.created)],
    h("a", { href: path`#/log/${db}` }, `last changed at slot ${info.slot}`),
  ].filter(Boolean);
  const catalogue = db === "schemas";
  const tools = h(
    "div",
    { class: "tools" },
    h("button", { onclick: () => download(db) }, "Download"),
    !catalogue && owns(info) && h("button", { onclick: () => replace(info) }, "Replace"),
    !catalogue && owns(info) && h("button", { class: "danger", onclick: () => remove(info) }, "Delete"),
  );
  const tabs = Object.entries(TABS).map(([name, [text]]) =>
    h("a", { href: path`#/db/${db}/${name}`, "aria-current": name === part && "page" }, text),
  );
  const content = h("div", { class: "part" });
  container.append(
    h(
      "div",
      { class: "head database" },
      h("h1", {}, db),
      h(
        "p",
        { class: "facts" },
        facts.map((fact) => h("span", {}, fact)),
      ),
      tools,
    ),
    h("nav", { class: "tabs", "aria-label": `Sections of ${db}` }, tabs),
    content,
  );
  await (TABS[part] ?? TABS.tables)[1](content, info, rest, signal);
}

// Let the browser download the file, so that it is not buffered in memory.
async function download(db) {
  await renewSession();
  h("a", { href: path`v1/db/${db}/file`, download: `${db}.sqlite3` }).click();
}

async function replace({ name, size: bytes }) {
  const choose = h("input", { type: "file", required: true });
  const done = await dialog({
    title: `Replace ${name}`,
    body: [
      h(
        "p",
        {},
        `The current contents of ${name} (${size(bytes)}) will be lost. Media files are kept.`,
      ),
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
  const done = await dialog({
    title: `Delete ${name}?`,
    body: h(
      "p",
      {},
      `This deletes the database ${name} (${size(bytes)})${files} on every replica. It cannot be undone.`,
    ),
    action: "Delete",
    danger: true,
    submit: ({ signal }) => change("DELETE", path`v1/db/${name}`, { signal }),
  });
  if (!done) return;
  toast(`Deleted ${name}.`);
  location.hash = "#/";
}
