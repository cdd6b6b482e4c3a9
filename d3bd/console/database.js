// The tabbed page for one database.

import { getJson, path, read } from "./api.js";
import { showBranches, showRestore } from "./branches.js";
import { showConnect } from "./connect.js";
import { showDiagram } from "./diagram.js";
import { count, h, size, time } from "./dom.js";
import { showMedia } from "./media.js";
import { may, owns, renewSession } from "./session.js";
import { showSettings } from "./settings.js";
import { showSinks } from "./sinks.js";
import { showSql } from "./sql.js";
import { showTables } from "./tables.js";
import { showUsage } from "./usage.js";

const isOrdinary = ({ name }) => name !== "schemas";
const isOwned = (info) => isOrdinary(info) && owns(info);

// Each tab's title, its renderer, and when it is offered.
const TABS = {
  tables: ["Tables", showTables],
  sql: ["SQL", showSql],
  schema: ["Schema", showDiagram],
  media: ["Media", showMedia],
  connect: ["Connect", showConnect, isOrdinary],
  usage: ["Usage", showUsage, isOrdinary],
  branches: ["Branches", showBranches, isOwned],
  restore: ["Restore", showRestore, isOwned],
  sinks: ["Sinks", showSinks, (info) => isOrdinary(info) && may("admin")],
  settings: ["Settings", showSettings, isOwned],
};

export async function databasePage(container, [db, part, ...rest], signal) {
  const info = await (await read(path`v1/db/${db}`, { signal })).json();
  const offered = Object.entries(TABS).filter(([, [, , isOffered]]) => isOffered?.(info) ?? true);
  if (!offered.some(([name]) => name === part)) part = "tables";
  const changed = h("a", { href: path`#/log/${db}` }, "log");
  // The header is usable without the time.
  lastChange(info, signal).then(
    (parts) => changed.replaceChildren(...parts),
    () => {},
  );
  const facts = [
    size(info.size),
    info.media > 0 && count(info.media, "media file"),
    info.owner && `owner ${info.owner}`,
    info.created && ["created ", time(info.created)],
    changed,
  ].filter(Boolean);
  const tools = h("div", { class: "tools" }, h("button", { onclick: () => download(db) }, "Download"));
  const tabs = offered.map(([name, [text]]) =>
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
  await TABS[part][1](content, info, rest, signal);
}

// Describes when the database last changed. If the log no longer has that entry, its oldest entry gives a bound.
async function lastChange({ slot }, signal) {
  const timeAt = async (from) => (await getJson("v1/log", { query: { from, limit: 1 }, signal })).entries[0].time;
  try {
    return ["changed ", time(await timeAt(slot))];
  } catch (error) {
    if (error.code !== "slot-compacted") throw error;
    const { base } = await getJson("v1/log", { query: { limit: 1 }, signal });
    return ["changed before ", time(await timeAt(base))];
  }
}

// Let the browser download the file, so that it is not buffered in memory.
async function download(db) {
  await renewSession();
  h("a", { href: path`v1/db/${db}/file`, download: `${db}.sqlite3` }).click();
}
