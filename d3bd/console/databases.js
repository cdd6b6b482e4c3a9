// The home page: lists and creates databases.

import { change, path, read } from "./api.js";
import { dialog, field, h, number, onDrop, onSearch, pageOf, size, time, toast } from "./dom.js";
import { may, session } from "./session.js";
import { checkDatabaseFile, putFile, showNotices, userError } from "./upload.js";

export async function databasesPage(container, _, signal) {
  const creates = await mayCreate(signal);
  const search = h("input", { type: "search", placeholder: "Find a database", "aria-label": "Find a database" });
  const create = h("button", { class: "primary", onclick: () => createDatabases([]) }, "New database");
  const tools = h("div", { class: "tools" }, search, creates && create);
  const list = h("div", {});
  container.append(h("div", { class: "head" }, h("h1", {}, "Databases"), tools), list);
  if (creates) onDrop("Drop SQLite files to create databases", signal, createDatabases);

  const load = onSearch(search, signal, async (find, combined) => {
    const next = (after) =>
      read("v1/db", { query: { limit: 100, search: find, after }, signal: combined }).then((it) => it.json());
    const first = await next();
    if (first.databases.length > 0) list.replaceChildren(table(first, next));
    else if (find) list.replaceChildren(h("p", { class: "empty" }, `No databases match “${find}”.`));
    else list.replaceChildren(welcome(creates));
    search.hidden = first.databases.length === 0 && !find;
  });
  search.addEventListener("keydown", async ({ key }) => {
    if (key !== "Enter") return;
    await load();
    list.querySelector("a")?.click();
  });
  await load();
}

// Returns whether the account can create a database. An account restricted to certain names can create those that do
// not exist yet.
async function mayCreate(signal) {
  if (may("writer")) return true;
  if (!may("writer", session.databases[0])) return false;
  const { databases } = await (await read("v1/db", { signal })).json();
  return databases.length < session.databases.length;
}

function table(first, next) {
  const row = (info) =>
    h(
      "tr",
      {},
      h("th", { scope: "row" }, h("a", { href: path`#/db/${info.name}` }, info.name)),
      h("td", { class: "number" }, size(info.size)),
      h("td", { class: "number" }, info.media > 0 ? number(info.media) : ""),
      h("td", { class: "minor" }, info.owner),
      h("td", { class: "minor" }, time(info.created)),
    );
  const head = [["Name"], ["Size", "number"], ["Media files", "number"], ["Owner", "minor"], ["Created", "minor"]];
  return pageOf(head, first, "databases", row, next);
}

// The empty state.
function welcome(creates) {
  if (!creates) return h("p", { class: "empty" }, "You do not have access to any databases.");
  return h(
    "section",
    { class: "welcome" },
    h("h2", {}, "This cluster has no databases yet"),
    h("p", {}, "Drop an SQLite file onto this page, or create an empty database."),
    h("button", { class: "primary", onclick: () => createDatabases([]) }, "New database"),
    h("p", { class: "hint" }, "From a terminal: ", h("code", {}, "d3bctl upload shop shop.sqlite3")),
  );
}

// Prompts for a database name for each file (or once if there are none), then opens the last one created.
async function createDatabases(files) {
  let created;
  for (const file of files.length > 0 ? files : [undefined]) {
    created = (await createDatabase(file)) ?? created;
  }
  if (created) location.hash = path`#/db/${created}`;
}

function createDatabase(dropped) {
  const name = h("input", {
    required: true,
    maxlength: 64,
    autocomplete: "off",
    autocapitalize: "none",
    spellcheck: "false",
  });
  const choose = h("input", { type: "file" });
  const suggest = (file) => {
    if (file && name.value === "") name.value = file.name.replace(/\.(sqlite3?|db3?|s3db)$/i, "");
  };
  choose.addEventListener("change", () => suggest(choose.files[0]));
  suggest(dropped);
  let notices;
  return dialog({
    title: "New database",
    body: [
      field("Name", name, !may("writer") && `Your account is limited to ${session.databases.join(", ")}.`),
      dropped
        ? h("p", {}, `From ${dropped.name} (${size(dropped.size)}).`)
        : field("SQLite file", choose, "Optional. Leave blank to create an empty database."),
    ],
    action: "Create",
    submit: async ({ signal, status }) => {
      const file = dropped ?? choose.files[0];
      await checkDatabaseFile(file);
      await checkNameIsFree(name.value, signal);
      const url = path`v1/db/${name.value}/file`;
      const headers = { "If-None-Match": "*" };
      if (file) ({ notices } = await putFile(url, file, { headers, signal, status }));
      else await change("PUT", url, { headers, signal });
      toast(`Created ${name.value}.`);
      return name.value;
    },
  }).then(async (created) => {
    await showNotices(created, notices);
    return created;
  });
}

// Checks that the name is free before starting a long upload.
async function checkNameIsFree(name, signal) {
  try {
    await read(path`v1/db/${name}`, { signal });
  } catch (error) {
    if (error.code === "db-not-found") return;
    throw error;
  }
  throw userError(
    "Name already in use",
    `Database ${name} already exists.`,
    "Choose another name. To overwrite the existing database, replace it in its Settings.",
  );
}
