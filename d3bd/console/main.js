// The console's entry point: routing, navigation and the cluster status indicator.

import { getJson, path, pause, staleness } from "./api.js";
import { accountsPage } from "./accounts.js";
import { activityPage } from "./activity.js";
import { clusterPage, summary } from "./cluster.js";
import { databasePage } from "./database.js";
import { databasesPage } from "./databases.js";
import { h, errorBox, toast, whileVisible } from "./dom.js";
import { logPage } from "./log.js";
import { logOut, may, session, startSession } from "./session.js";
import { sinksPage } from "./sinks.js";
import { usagePage } from "./usage.js";

const PAGES = {
  "": databasesPage,
  db: databasePage,
  usage: usagePage,
  activity: activityPage,
  sinks: sinksPage,
  log: logPage,
  cluster: clusterPage,
  accounts: accountsPage,
};
const LINKS = {
  "": "Databases",
  usage: "Usage",
  activity: "Activity",
  sinks: "Sinks",
  log: "Log",
  cluster: "Cluster",
  accounts: "Accounts",
};
const ADMIN_LINKS = ["sinks", "accounts"];
// Poll interval for the cluster status, in milliseconds.
const POLL_INTERVAL = 5_000;

const main = document.getElementById("main");
let leaving = new AbortController();

// Renders the page for the current URL, such as #/db/shop/sql. The page handles anything after "?" itself.
async function show({ focus = true } = {}) {
  leaving.abort();
  leaving = new AbortController();
  const { signal } = leaving;
  const [name, ...rest] = location.hash
    .replace(/^#?\/?|\?.*/g, "")
    .split("/")
    .map(decode);
  const page = Object.hasOwn(PAGES, name) ? PAGES[name] : databasesPage;
  for (const link of document.querySelectorAll("#nav a")) {
    const shown = link.dataset.page === (name === "db" ? "" : name);
    if (shown) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  const container = h("div", { class: "page" });
  main.replaceChildren(container);
  try {
    await page(container, rest, signal);
  } catch (error) {
    if (signal.aborted) return;
    container.append(errorBox(error));
  }
  if (signal.aborted) return;
  const title = main.querySelector("h1")?.textContent;
  document.title = title ? `${title} – d3b` : "d3b";
  // The page may have set the focus already.
  const isSet = main.contains(document.activeElement) || document.querySelector("dialog[open]");
  if (focus && !isSet) main.focus({ preventScroll: true });
}

function decode(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

function frame() {
  const links = Object.entries(LINKS).filter(([name]) => !ADMIN_LINKS.includes(name) || may("admin"));
  document
    .getElementById("nav")
    .replaceChildren(...links.map(([name, text]) => h("a", { href: `#/${name}`, "data-page": name }, text)));
  const state = h("a", { href: "#/cluster", class: "state" });
  document
    .getElementById("who")
    .replaceChildren(
      state,
      ...(session.auth_enabled
        ? [
            h(
              "a",
              { href: path`#/accounts/${session.account}`, class: "account", title: "Your account" },
              session.account,
            ),
            h("button", { class: "plain", onclick: logOut }, "Log out"),
          ]
        : []),
    );
  whileVisible(new AbortController().signal, (signal) => watch(state, signal));
}

// Keeps the status indicator in the header up to date.
async function watch(state, signal) {
  for (;;) {
    let [kind, text] = ["bad", "Unreachable"];
    try {
      [kind, text] = summary(await getJson("v1/cluster", { signal }));
    } catch (error) {
      if (signal.aborted) throw error;
    }
    state.className = `state ${kind}`;
    state.textContent = text;
    await pause(POLL_INTERVAL, signal);
  }
}

staleness.addEventListener("change", ({ detail: stale }) => {
  const text =
    "The cluster has no quorum. Showing this replica's data, which may be stale. Writes are unavailable.";
  document.getElementById("banner").replaceChildren(...(stale ? [h("p", {}, text)] : []));
});

addEventListener("hashchange", show);
// The URL fragment selects the page, so the skip link cannot use a normal anchor.
document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault();
  main.focus();
});
// A file dropped outside a drop target must not navigate away.
for (const type of ["dragover", "drop"]) {
  addEventListener(type, (event) => {
    if (!event.target.closest?.("input, textarea")) event.preventDefault();
  });
}
// Show errors that no dialog or panel has handled as a toast.
function showUnhandled(event) {
  const error = event.reason ?? event.error;
  if (error?.name !== "AbortError" && error?.title === undefined) return;
  event.preventDefault();
  if (error.title) toast(`${error.title}. ${error.detail ?? ""}`);
}
addEventListener("unhandledrejection", showUnhandled);
addEventListener("error", showUnhandled);
try {
  await startSession();
  frame();
  await show({ focus: false });
} catch (error) {
  main.replaceChildren(errorBox(error));
}
