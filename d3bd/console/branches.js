// The Branches and Restore tabs of a database, and the dialogs that branch, roll back and rename it.

import { change, getJson, path } from "./api.js";
import { dialog, errorBox, field, h, localTime, nameInput, pageOf, panel, reload, time, toast } from "./dom.js";
import { describeEntry } from "./log.js";
import { hasFailed } from "./timeline.js";

// Number of log entries per page of the Restore tab.
const PAGE = 50;
// Kinds of log entries that can change rows or media.
const WRITES = ["sql", "transaction", "script", "catalogue"];
// The server lists at most this many branches.
const BRANCHES_MAX = 1000;

const isWrite = (entry) => WRITES.includes(entry.kind) && !hasFailed(entry);
const lineageOf = (db, signal) => getJson(path`v1/db/${db}/lineage`, { signal });

export async function showBranches(container, { name: db }, _, signal) {
  const lineage = await lineageOf(db, signal);
  const { parent, branches, former_names: formerNames } = lineage;
  const row = ({ name, time: at }) =>
    h(
      "tr",
      {},
      h("th", { scope: "row" }, h("a", { href: path`#/db/${name}` }, name)),
      h("td", {}, time(at)),
      h(
        "td",
        { class: "number" },
        h("button", { class: "plain", "aria-label": `Rename ${name}`, onclick: () => rename(name, db) }, "Rename"),
      ),
    );
  // The parent may have been renamed or deleted since.
  const origin = [
    parent && [
      "Branched from ",
      h("a", { href: path`#/db/${parent.name}` }, parent.name),
      " as of ",
      time(parent.time),
    ],
    ...formerNames.map(({ name, until }) => [`Named ${name} until `, time(until)]),
  ];
  container.classList.add("narrow");
  container.append(
    h(
      "div",
      { class: "head" },
      h("p", { class: "hint" }, "A branch is an independent copy of this database and its media files."),
      h("button", { class: "primary", onclick: () => branch(db, lineage) }, "New branch"),
    ),
    ...origin.filter(Boolean).map((parts) => h("p", {}, parts, ".")),
    branches.length > 0
      ? pageOf([["Branch"], ["State as of"], [""]], lineage, "branches", row)
      : h("p", { class: "empty" }, "No branches yet."),
    h("p", { class: "hint", hidden: branches.length < BRANCHES_MAX }, "Further branches are not shown."),
  );
}

export async function showRestore(container, { name: db, slot }, _, signal) {
  const lineage = await lineageOf(db, signal);
  const { windows, problem } = lineage;
  container.classList.add("narrow");
  if (windows.length === 0) {
    container.append(
      h(
        "section",
        { class: "welcome" },
        h("h2", {}, "No earlier state can be restored"),
        h("p", { class: "sentence" }, `${problem ?? "the continuous backup does not include this database yet"}.`),
        h("p", { class: "hint" }, "Earlier states come from the backup at ", h("code", {}, "backup.url"), "."),
      ),
    );
    return;
  }
  const when = timeField(lineage);
  const withTime = (action) => () => when.input.reportValidity() && action(when.point());
  const buttons = h(
    "div",
    { class: "tools" },
    h("button", { class: "primary", onclick: withTime((point) => branch(db, lineage, point)) }, "Restore as a branch"),
    h("button", { class: "danger", onclick: withTime((point) => rollBack(db, point)) }, "Roll back in place"),
  );
  const warning = problem && errorBox({ title: "Recent changes may not be restorable", detail: `${problem}.` });
  container.append(panel("Restore to a time", warning, when.element, buttons));
  container.append(panel("Restore to before a change", await recentChanges(db, slot, lineage, signal)));
}

// Lists the successful changes whose preceding state is in the backup, newest first. The server searches the log
// of all databases, so the search starts at `last`, the slot of this database's last change.
async function recentChanges(db, last, lineage, signal) {
  const since = lineage.windows[0].from;
  const isRestorable = (entry) => Date.parse(entry.time) > Date.parse(since);
  async function next(before) {
    const page = await getJson("v1/log", { query: { db, group: true, limit: PAGE, since, before }, signal });
    const entries = page.entries.filter((entry) => isRestorable(entry) && isWrite(entry)).reverse();
    return { entries, next: page.next };
  }
  function row(entry) {
    const text = describeEntry(entry).slice(0, 300);
    // Several changes can share a millisecond, so only the slot is exact.
    const point = { json: { slot: entry.slot - 1 }, label: ["just before the change at ", time(entry.time)], text };
    const button = (label, onclick) =>
      h("button", { class: "plain", "aria-label": `${label} to before ${text}`, onclick }, label);
    return h(
      "tr",
      {},
      h("td", {}, time(entry.time)),
      h("td", { class: "change" }, text),
      h("td", { class: "minor" }, entry.account),
      h(
        "td",
        { class: "number" },
        button("Branch", () => branch(db, lineage, point)),
        button("Roll back", () => rollBack(db, point)),
      ),
    );
  }
  const first = await next(last + 1);
  if (first.entries.length === 0 && first.next === undefined) {
    return h("p", { class: "empty" }, "The log has no recent changes to this database.");
  }
  return pageOf([["Time"], ["Change"], ["", "minor"], [""]], first, "entries", row, next);
}

// An input for a local time. `point()` returns the request body and the label for that time.
function timeField({ windows }) {
  const input = h("input", { type: "datetime-local", step: 1, required: true });
  input.value = localTime(new Date(windows.at(-1).to)).replace(" ", "T");
  const ranges = windows.flatMap(({ from, to }, index) => [index > 0 && ", ", "from ", time(from), " to ", time(to)]);
  const label = `Time (${Intl.DateTimeFormat().resolvedOptions().timeZone})`;

  function point() {
    const entered = new Date(input.value);
    // A window starts within a second, which the input cannot express.
    const starting = windows.find(({ from }) => localTime(new Date(from)) === localTime(entered));
    const at = starting?.from ?? entered.toISOString();
    return { json: { at }, label: ["at ", time(at)] };
  }

  return { input, point, element: field(label, input, ["The backup covers the time ", ...ranges, "."]) };
}

const pointText = (db, { label, text }, verb) => [
  h("p", {}, `This ${verb} the rows and media files that ${db} had `, label, "."),
  text && h("pre", {}, text),
];

// Without `point`, the user chooses between the current state and an earlier one.
async function branch(db, lineage, point) {
  const name = nameInput();
  const when = !point && lineage.windows.length > 0 && timeField(lineage);
  const source = h(
    "select",
    { onchange: adapt },
    h("option", {}, "Now"),
    h("option", { disabled: !when }, "An earlier time"),
  );
  function adapt() {
    if (when) when.element.hidden = when.input.disabled = source.selectedIndex === 0;
  }
  adapt();
  const choice = [
    field("State", source, !when && `Only the current state is available: ${lineage.problem ?? "no backup yet"}.`),
    when && when.element,
  ];
  const created = await dialog({
    title: `New branch of ${db}`,
    body: [field("Name", name), ...(point ? pointText(db, point, "copies") : choice)],
    action: "Create",
    submit: ({ signal }) => {
      const json = { name: name.value, ...(source.selectedIndex > 0 ? when.point() : point)?.json };
      return change("POST", path`v1/db/${db}/branches`, { json, signal });
    },
  });
  if (!created) return;
  toast(`Created ${name.value}.`);
  location.hash = path`#/db/${name.value}`;
}

async function rollBack(db, point) {
  const done = await dialog({
    title: `Roll back ${db}?`,
    body: [
      ...pointText(db, point, "restores"),
      h("p", {}, "All later changes are undone, and subscribers must refetch. You can undo the rollback on this page."),
    ],
    action: "Roll back",
    danger: true,
    submit: ({ signal }) => change("POST", path`v1/db/${db}/rollback`, { json: point.json, signal }),
  });
  if (!done) return;
  toast(`Rolled back ${db}.`);
  reload();
}

// Renames `db` from the page of the database `shown`.
export async function rename(db, shown = db) {
  const name = nameInput(db);
  const done = await dialog({
    title: `Rename ${db}`,
    body: [
      field("New name", name),
      h("p", {}, "Clients must switch to the new URL. Grants do not move, and tenant tokens are revoked."),
    ],
    action: "Rename",
    submit: ({ signal }) => change("POST", path`v1/db/${db}/rename`, { json: { name: name.value }, signal }),
  });
  if (!done) return;
  toast(`Renamed ${db} to ${name.value}.`);
  if (shown === db) location.replace(path`#/db/${name.value}/settings`);
  else reload();
}
