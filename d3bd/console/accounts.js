// The account list for admins, and the page for one account and its tokens.

import { change, getJson, path, send } from "./api.js";
import { dialog, field, h, nameInput, pageOf, reload, time, toast } from "./dom.js";
import { may, openSession, session } from "./session.js";

const ROLES = {
  monitor: "monitor: can read metrics, but no data",
  reader: "reader: can read databases",
  writer: "writer: can also modify and create databases",
  admin: "admin: can also replace and delete other users' databases",
};
const LIFETIMES = { 30: "after 30 days", 90: "after 90 days", 365: "after a year", 3650: "after 10 years", "": "never" };

export async function accountsPage(container, [name], signal) {
  if (!session.auth_enabled) {
    container.append(
      h("h1", {}, "Accounts"),
      h(
        "section",
        { class: "welcome" },
        h("h2", {}, "This cluster has no accounts"),
        h(
          "p",
          {},
          "Anyone who can reach this server has full access. Creating an account turns on authentication.",
        ),
        h("button", { class: "primary", onclick: createFirst }, "Create the first account"),
      ),
    );
    return;
  }
  const list = (url) => getJson(url, { signal });
  const { accounts } = await list("v1/accounts");
  if (name === undefined) {
    showAccounts(container, accounts);
    return;
  }
  const account = accounts.find((known) => known.account === name);
  if (!account) {
    container.append(h("h1", {}, name), h("p", { class: "empty" }, "Account not found, or access denied."));
    return;
  }
  const { tokens } = await list("v1/tokens");
  showAccount(
    container,
    account,
    tokens.filter((token) => token.account === name),
  );
}

const scope = ({ databases }) => (databases.length > 0 ? databases.join(", ") : "all databases");

function showAccounts(container, accounts) {
  const row = ({ account, role, databases, created }) =>
    h(
      "tr",
      {},
      h("th", { scope: "row" }, h("a", { href: path`#/accounts/${account}` }, account)),
      h("td", {}, role),
      h("td", { class: "names" }, scope({ databases })),
      h("td", { class: "minor" }, time(created)),
    );
  const head = [["Account"], ["Role"], ["Databases"], ["Created", "minor"]];
  const tools = may("admin") && h("button", { class: "primary", onclick: create }, "New account");
  container.append(
    h("div", { class: "head" }, h("h1", {}, "Accounts"), tools),
    pageOf(head, { accounts }, "accounts", row),
  );
}

function showAccount(container, account, tokens) {
  const { account: name, role, created } = account;
  const own = name === session.account;
  const row = ({ id, note, created: since, expires, browser, algorithm }) =>
    h(
      "tr",
      {},
      h(
        "th",
        { scope: "row" },
        browser ? "Browser session" : note || `Token ${id}`,
        algorithm && h("small", {}, `${algorithm} signing key`),
      ),
      h("td", { class: "minor" }, time(since)),
      h("td", {}, expires ? time(expires) : "never"),
      h(
        "td",
        { class: "number" },
        h(
          "button",
          { class: "plain", "aria-label": `Delete token ${id}`, onclick: () => removeToken(id, browser) },
          "Delete",
        ),
      ),
    );
  const head = [["Token"], ["Created", "minor"], ["Expires"], ["", "number"]];
  container.append(
    h(
      "div",
      { class: "head" },
      h("h1", {}, name),
      h(
        "div",
        { class: "tools" },
        may("admin") && h("button", { onclick: () => edit(account) }, "Change role"),
        h("button", { onclick: () => setPassword(name) }, "Change password"),
        may("admin") && !own && h("button", { class: "danger", onclick: () => remove(name) }, "Delete"),
      ),
    ),
    h(
      "p",
      { class: "facts" },
      h("span", {}, `${role} on ${scope(account)}`),
      h("span", {}, "created ", time(created)),
    ),
    h(
      "div",
      { class: "head" },
      h("h2", {}, "Tokens"),
      h("button", { onclick: () => addToken(name) }, "New token"),
    ),
    h(
      "p",
      { class: "hint" },
      `A token lets a program authenticate as ${name} without the password. d3bctl reads it from D3B_TOKEN.`,
    ),
    tokens.length > 0 ? pageOf(head, { tokens }, "tokens", row) : h("p", { class: "empty" }, "No tokens."),
  );
}

// A new-password field, with a checkbox that reveals the password.
function newPassword() {
  const input = h("input", { type: "password", required: true, autocomplete: "new-password" });
  const show = h("input", { type: "checkbox", onchange: () => (input.type = show.checked ? "text" : "password") });
  const parts = [
    field("Password", input, "At least 8 characters."),
    h("label", { class: "check" }, show, "Show password"),
  ];
  return { input, parts };
}

// Sessions expire and must not grant lasting access, so these requests authenticate with the user's password.
function ownPassword() {
  const input = h("input", { type: "password", required: true, autocomplete: "current-password" });
  const sendWith = (method, url, options) => {
    const bytes = new TextEncoder().encode(`${session.account}:${input.value}`);
    const headers = { Authorization: `Basic ${btoa(String.fromCharCode(...bytes))}` };
    return send(method, url, { ...options, headers });
  };
  return { part: field("Your password", input, `Confirms that you are ${session.account}.`), send: sendWith };
}

function rights({ role, databases }) {
  const roles = h(
    "select",
    {},
    Object.entries(ROLES).map(([name, text]) => h("option", { value: name, selected: name === role }, text)),
  );
  const names = h("textarea", { rows: 3, autocapitalize: "none", spellcheck: "false" }, databases.join("\n"));
  const hint = "One name per line. Leave empty for all databases. An admin of all databases also manages accounts.";
  const parts = [field("Role", roles), field("Databases", names, hint)];
  const value = () => ({
    role: roles.value,
    databases: names.value
      .split("\n")
      .map((name) => name.trim())
      .filter(Boolean),
  });
  return { parts, value };
}

async function createFirst() {
  const [account, password] = [nameInput(), newPassword()];
  const created = await dialog({
    title: "Create the first account",
    body: [h("p", {}, "It will have full admin rights."), field("Account", account), ...password.parts],
    action: "Create",
    submit: async ({ signal }) => {
      const json = { account: account.value, password: password.input.value, role: "admin", databases: [] };
      await change("POST", "v1/accounts", { json, signal });
      await openSession(account.value, password.input.value);
      return true;
    },
  });
  if (created) location.reload();
}

async function create() {
  const [account, password] = [nameInput(), newPassword()];
  const { parts, value } = rights({ role: "writer", databases: [] });
  const own = ownPassword();
  const created = await dialog({
    title: "New account",
    body: [field("Account", account), ...password.parts, ...parts, own.part],
    action: "Create",
    submit: ({ signal }) =>
      own.send("POST", "v1/accounts", {
        json: { account: account.value, password: password.input.value, ...value() },
        signal,
      }),
  });
  finish(created, `Created ${account.value}.`);
}

async function edit(account) {
  const { parts, value } = rights(account);
  const own = ownPassword();
  const changed = await dialog({
    title: `Change role for ${account.account}`,
    body: [...parts, own.part],
    action: "Save",
    submit: ({ signal }) => own.send("PATCH", path`v1/accounts/${account.account}`, { json: value(), signal }),
  });
  // The UI depends on the current user's role.
  if (changed && account.account === session.account) location.reload();
  else finish(changed, `Updated ${account.account}.`);
}

async function setPassword(account) {
  const { input, parts } = newPassword();
  const own = ownPassword();
  const changed = await dialog({
    title: `New password for ${account}`,
    body: [own.part, ...parts, h("p", {}, "This revokes the account's tokens and other browser sessions.")],
    action: "Save",
    submit: async ({ signal }) => {
      const json = { password: input.value };
      const response = await own.send("PATCH", path`v1/accounts/${account}`, { json, signal });
      if (account === session.account) await openSession(account, input.value);
      return response.json();
    },
  });
  finish(changed, `Password changed for ${account}. Tokens and sessions revoked: ${changed?.tokens_revoked}.`);
}

async function remove(account) {
  const deleted = await dialog({
    title: `Delete ${account}?`,
    body: h("p", {}, "This deletes the account and revokes its tokens. Its databases are kept."),
    action: "Delete",
    danger: true,
    submit: ({ signal }) => change("DELETE", path`v1/accounts/${account}`, { signal }),
  });
  if (!deleted) return;
  toast(`Deleted ${account}.`);
  location.hash = "#/accounts";
}

// Creates a token, which is limited to `db` if that is given. Resolves to the response, or undefined if cancelled.
export function createToken(account, db) {
  const roles = Object.keys(ROLES).filter((role) => role !== "monitor" && may(role, db));
  const role = h(
    "select",
    {},
    roles.map((name) => h("option", { selected: name === "writer" }, name)),
  );
  const note = h("input", { value: db, maxlength: 200, autocomplete: "off", placeholder: "backup job" });
  const lifetime = h(
    "select",
    {},
    Object.entries(LIFETIMES)
      // A tenant token must expire.
      .filter(([days]) => days !== "" || db === undefined)
      .map(([days, text]) => h("option", { value: days, selected: days === "90" }, text)),
  );
  const own = ownPassword();
  return dialog({
    title: `New token for ${db ?? account}`,
    body: [field("Description", note), db && field("Role", role), field("Expires", lifetime), own.part],
    action: "Create",
    submit: async ({ signal }) => {
      const json = { account, note: note.value, days: Number(lifetime.value) || undefined };
      if (db) Object.assign(json, { db, role: role.value });
      // Not retried, because each request creates a new token.
      return (await own.send("POST", "v1/tokens", { json, signal })).json();
    },
  });
}

async function addToken(account) {
  const created = await createToken(account);
  if (!created) return;
  const secret = h("input", { readonly: true, value: created.token, onfocus: () => secret.select() });
  await dialog({ title: "Token created", body: field("Token", secret, "Copy it now. It will not be shown again.") });
  reload();
}

async function removeToken(id, browser) {
  const deleted = await dialog({
    title: browser ? "End this session?" : `Delete token ${id}?`,
    body: h(
      "p",
      {},
      browser ? "That browser will be logged out." : "The token and all tokens created with it will stop working.",
    ),
    action: browser ? "End session" : "Delete",
    danger: true,
    submit: ({ signal }) => change("DELETE", path`v1/tokens/${id}`, { signal }),
  });
  finish(deleted, "Deleted the token.");
}

function finish(done, text) {
  if (!done) return;
  toast(text);
  reload();
}
