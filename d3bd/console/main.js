// The frame of the console: finds the page for an address, and shows who leads the cluster.

import { getJson, path, pause, staleness } from "./api.js";
import { accountsPage } from "./accounts.js";
import { clusterPage, summary } from "./cluster.js";
import { databasePage } from "./database.js";
import { databasesPage } from "./databases.js";
import { h, problem, toast, whileVisible } from "./dom.js";
import { logPage } from "./log.js";
import { logOut, may, session, startSession } from "./session.js";

const PAGES = { "": databasesPage, db: databasePage, log: logPage, cluster: clusterPage, accounts: accountsPage };
const LINKS = { "": "Databases", log: "Log", cluster: "Cluster", accounts: "Accounts" };
// How often the state of the cluster is looked at, in milliseconds.
const LOOK = 5_000;

const main = document.getElementById("main");
let leaving = new AbortController();

// Shows the page of the address, such as #/db/shop/sql. What follows a "?" is for the page itself.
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
  const place = h("div", { class: "page" });
  main.replaceChildren(place);
  try {
    await page(place, rest, signal);
  } catch (error) {
    if (signal.aborted) return;
    place.append(problem(error));
  }
  if (signal.aborted) return;
  const title = main.querySelector("h1")?.textContent;
  document.title = title ? `${title} – d3b` : "d3b";
  // A page may have put the focus where the user goes on.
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
  const links = Object.entries(LINKS).filter(([name]) => name !== "accounts" || may("admin"));
  document
    .getElementById("nav")
    .replaceChildren(...links.map(([name, text]) => h("a", { href: `#/${name}`, "data-page": name }, text)));
  const state = h("a", { href: "#/cluster", class: "state" });
  document
    .getElementById("who")
    .replaceChildren(
      state,
      ...(session.access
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

// Says in the corner of the page whether the cluster is well.
async function watch(state, signal) {
  for (;;) {
    let [kind, text] = ["bad", "No answer"];
    try {
      [kind, text] = summary(await getJson("v1/cluster", { signal }));
    } catch (error) {
      if (signal.aborted) throw error;
    }
    state.className = `state ${kind}`;
    state.textContent = text;
    await pause(LOOK, signal);
  }
}

staleness.addEventListener("change", ({ detail: stale }) => {
  const text =
    "No majority of the replicas can be reached. You see what this replica has, which may be old. Changes must wait.";
  document.getElementById("banner").replaceChildren(...(stale ? [h("p", {}, text)] : []));
});

addEventListener("hashchange", show);
// The address names the page, so this link cannot lead to a place on it by itself.
document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault();
  main.focus();
});
// A file that misses its target must not replace the page.
for (const type of ["dragover", "drop"]) {
  addEventListener(type, (event) => {
    if (!event.target.closest?.("input, textarea")) event.preventDefault();
  });
}
// An error of a button that has no place of its own for it.
addEventListener("unhandledrejection", (event) => {
  if (event.reason?.name !== "AbortError" && event.reason?.title === undefined) return;
  event.preventDefault();
  if (event.reason.title) toast(`${event.reason.title}. ${event.reason.detail ?? ""}`);
});
try {
  await startSession();
  frame();
  await show({ focus: false });
} catch (error) {
  main.replaceChildren(problem(error));
}
