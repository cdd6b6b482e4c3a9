// Who uses the console, and what that account may do.

import { getJson, onUnauthorized, send } from "./api.js";
import { dialog, field, h } from "./dom.js";
import { clearHistory } from "./history.js";

const RANKS = ["reader", "writer", "admin"];

// The answer of GET /v1/session, once there is one.
export let session;

// Whether the account has a role, or a higher one, for a database. Without `db`, it must have it for all databases.
export function may(role, db) {
  if (!session.access) return true;
  const listed = session.databases.length === 0 || session.databases.includes(db);
  return listed && RANKS.indexOf(session.role) >= RANKS.indexOf(role);
}

// Whether the account may replace and delete a database: only its owner and admins may.
export function owns(info) {
  return may("admin", info.name) || (may("writer", info.name) && info.owner === session.account);
}

export async function startSession() {
  onUnauthorized(showLogin);
  await renewSession();
}

// Asks for the password if the session has expired. For what cannot ask by itself, such as a download by the browser.
export async function renewSession() {
  session = await getJson("v1/session");
}

let login;
// Shows one login form, however many requests wait for it.
function showLogin() {
  login ??= askPassword().finally(() => (login = undefined));
  return login;
}

async function askPassword() {
  const account = h("input", {
    autocomplete: "username",
    required: true,
    autocapitalize: "none",
    spellcheck: "false",
  });
  const password = h("input", { type: "password", autocomplete: "current-password", required: true });
  const before = session;
  account.value = before?.account ?? "";
  await dialog({
    title: "Log in to d3b",
    body: [
      before?.account && h("p", {}, "Your session has ended. Log in again to go on where you were."),
      field("Account", account),
      field("Password", password),
    ],
    action: "Log in",
    required: true,
    submit: () => openSession(account.value, password.value),
  });
  // What is on the page belongs to the other account.
  if (before && before.account !== session.account) location.reload();
}

export async function openSession(account, password) {
  try {
    session = await (await send("POST", "v1/session", { json: { account, password } })).json();
  } catch (error) {
    if (error.status === 429 && error.retryAfter) error.hint ??= `Try again in ${error.retryAfter} seconds.`;
    throw error;
  }
}

export async function logOut() {
  // Until the page is loaded again, its other requests must not ask for a password.
  onUnauthorized(() => new Promise(() => {}));
  // The next person at this browser must not read the statements of this one.
  clearHistory();
  try {
    await send("DELETE", "v1/session");
  } finally {
    location.reload();
  }
}
