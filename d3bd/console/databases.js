// The first page: all databases, and how to create one.

import { change, path, read } from "./api.js";
import { dialog, field, h, number, onDrop, pageOf, size, time, toast } from "./dom.js";
import { may, session } from "./session.js";
import { checkDatabaseFile, putFile, refusal } from "./upload.js";

export async function databasesPage(place, _, signal) {
  const creates = await mayCreate(signal);
  const search = h("input", { type: "search", placeholder: "Find a database", "aria-label": "Find a database" });
  const create = h("button", { class: "primary", onclick: () => createDatabases([]) }, "New database");
  const tools = h("div", { class: "tools" }, search, creates && create);
  const list = h("div", {});
  place.append(h("div", { class: "head" }, h("h1", {}, "Databases"), tools), list);
  if (creates) onDrop("Drop SQLite files to create databases", signal, createDatabases);

  let searching = new AbortController();
  const load = async () => {
    searching.abort();
    searching = new AbortController();
    const both = AbortSignal.any([signal, searching.signal]);
    const find = search.value.trim();
    const next = (after) =>
      read("v1/db", { query: { limit: 100, find, after }, signal: both }).then((response) => response.json());
    const first = await next();
    if (first.databases.length > 0) list.replaceChildren(table(first, next));
    else if (find) list.replaceChildren(h("p", { class: "empty" }, `No name contains “${find}”.`));
    else list.replaceChildren(welcome(creates));
    search.hidden = first.databases.length === 0 && !find;
  };
  search.addEventListener("input", () =>
    load().catch((error) => {
      if (error.name !== "AbortError") throw error;
    }),
  );
  search.addEventListener("keydown", async ({ key }) => {
    if (key !== "Enter") return;
    await load();
    list.querySelector("a")?.click();
  });
  await load();
}

// Whether the account may create a database. An account for some databases may create those of them that do not exist.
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

// What a cluster without databases shows.
function welcome(creates) {
  if (!creates) return h("p", { class: "empty" }, "There are no databases that you may see.");
  return h(
    "section",
    { class: "welcome" },
    h("h2", {}, "This cluster has no databases yet"),
    h("p", {}, "Drop an SQLite file onto this page, or begin with an empty database."),
    h("button", { class: "primary", onclick: () => createDatabases([]) }, "New database"),
    h("p", { class: "hint" }, "From a terminal: ", h("code", {}, "d3bctl upload shop shop.sqlite3")),
  );
}

// Asks for the name of a new database, for each file or once without one. Then shows the last one.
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
  return dialog({
    title: "New database",
    body: [
      field("Name", name, !may("writer") && `Your account may use ${session.databases.join(", ")}.`),
      dropped
        ? h("p", {}, `With the content of ${dropped.name}, ${size(dropped.size)}.`)
        : field("SQLite file", choose, "Optional. Without a file, the database is empty."),
    ],
    action: "Create",
    submit: async ({ signal, status }) => {
      const file = dropped ?? choose.files[0];
      await checkDatabaseFile(file);
      await refuseExisting(name.value, signal);
      const url = path`v1/db/${name.value}/file`;
      const headers = { "If-None-Match": "*" };
      if (file) await putFile(url, file, { headers, signal, status });
      else await change("PUT", url, { headers, signal });
      toast(`Created ${name.value}.`);
      return name.value;
    },
  });
}

// Finds out before a long upload whether the name is taken.
async function refuseExisting(name, signal) {
  try {
    await read(path`v1/db/${name}`, { signal });
  } catch (error) {
    if (error.code === "db-not-found") return;
    throw error;
  }
  throw refusal(
    "This name is taken",
    `There is a database ${name} already.`,
    "Choose another name. To replace the content of a database, open it and choose Replace.",
  );
}
