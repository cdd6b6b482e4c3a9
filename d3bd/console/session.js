// The current user's session and permissions.

import { getJson, onUnauthorized, send } from "./api.js";
import { dialog, field, h } from "./dom.js";
import { clearHistory } from "./history.js";

const RANKS = ["monitor", "reader", "writer", "admin"];

// The latest response from GET /v1/session.
export let session;

// Returns whether the account has at least `role` on `db`, or on all databases if `db` is omitted.
export function may(role, db) {
  if (!session.auth_enabled) return true;
  const listed = session.databases.length === 0 || session.databases.includes(db);
  return listed && RANKS.indexOf(session.role) >= RANKS.indexOf(role);
}

// Returns whether the account can replace and delete a database. Only its owner and admins can.
export function owns(info) {
  return may("admin", info.name) || (may("writer", info.name) && info.owner === session.account);
}

export async function startSession() {
  onUnauthorized(showLogin);
  await renewSession();
}

// Prompts for the password if the session has expired. Call before requests that cannot prompt, such as browser
// downloads.
export async function renewSession() {
  session = await getJson("v1/session");
}

let login;
// Shows a single login form, however many requests are waiting for it.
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
      before?.account && h("p", {}, "Your session has ended. Log in again to continue."),
      field("Account", account),
      field("Password", password),
    ],
    action: "Log in",
    required: true,
    submit: () => openSession(account.value, password.value),
  });
  // The page still shows the previous account's data.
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
  // Keep other requests from prompting for a password before the page reloads.
  onUnauthorized(() => new Promise(() => {}));
  // The next user of this browser must not see this user's queries.
  clearHistory();
  try {
    await send("DELETE", "v1/session");
  } finally {
    location.reload();
  }
}
