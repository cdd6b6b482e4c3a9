// Accounts, for admins, and one account with its tokens.

import { change, getJson, path, send } from "./api.js";
import { dialog, field, h, pageOf, reload, time, toast } from "./dom.js";
import { may, openSession, session } from "./session.js";

const ROLES = {
  reader: "reader: reads databases",
  writer: "writer: also changes them, and creates databases",
  admin: "admin: also replaces and deletes databases of others",
};
const LIFETIMES = { 30: "after 30 days", 90: "after 90 days", 365: "after a year", "": "never" };

export async function accountsPage(place, [name], signal) {
  if (!session.access) {
    place.append(
      h("h1", {}, "Accounts"),
      h(
        "section",
        { class: "welcome" },
        h("h2", {}, "This cluster has no accounts"),
        h(
          "p",
          {},
          "Everybody who reaches this server may do everything. Once there is an account, everybody must log in.",
        ),
        h("button", { class: "primary", onclick: createFirst }, "Create the first account"),
      ),
    );
    return;
  }
  const list = (url) => getJson(url, { signal });
  const { accounts } = await list("v1/accounts");
  if (name === undefined) {
    showAccounts(place, accounts);
    return;
  }
  const account = accounts.find((known) => known.account === name);
  if (!account) {
    place.append(h("h1", {}, name), h("p", { class: "empty" }, "There is no such account, or you may not see it."));
    return;
  }
  const { tokens } = await list("v1/tokens");
  showAccount(
    place,
    account,
    tokens.filter((token) => token.account === name),
  );
}

const scope = ({ databases }) => (databases.length > 0 ? databases.join(", ") : "all databases");

function showAccounts(place, accounts) {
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
  place.append(
    h("div", { class: "head" }, h("h1", {}, "Accounts"), tools),
    pageOf(head, { accounts }, "accounts", row),
  );
}

function showAccount(place, account, tokens) {
  const { account: name, role, created } = account;
  const own = name === session.account;
  const row = ({ id, note, created: since, expires, browser }) =>
    h(
      "tr",
      {},
      h("th", { scope: "row" }, browser ? "Login in a browser" : note || `Token ${id}`),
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
  place.append(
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
      h("span", {}, `${role} of ${scope(account)}`),
      h("span", {}, "created ", time(created)),
    ),
    h(
      "div",
      { class: "head" },
      h("h2", {}, "Tokens"),
      h("button", { onclick: () => createToken(name) }, "New token"),
    ),
    h(
      "p",
      { class: "hint" },
      `With a token, a program acts for ${name} without the password. d3bctl takes it from D3B_TOKEN.`,
    ),
    tokens.length > 0 ? pageOf(head, { tokens }, "tokens", row) : h("p", { class: "empty" }, "There are no tokens."),
  );
}

const nameInput = () =>
  h("input", { required: true, autocomplete: "off", autocapitalize: "none", spellcheck: "false" });

// A field for a new password. The user can make it readable, to find a typing error.
function newPassword() {
  const input = h("input", { type: "password", required: true, autocomplete: "new-password" });
  const show = h("input", { type: "checkbox", onchange: () => (input.type = show.checked ? "text" : "password") });
  const parts = [
    field("Password", input, "At least 8 characters."),
    h("label", { class: "check" }, show, "Show the password"),
  ];
  return { input, parts };
}

// A session expires, so it cannot grant lasting access. Such requests authenticate with the user's password instead.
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
  const hint = "One name on each line. Without any, the account may use all. An admin of all also manages accounts.";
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
    body: [h("p", {}, "It becomes an admin of everything."), field("Account", account), ...password.parts],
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
    title: `Change the role of ${account.account}`,
    body: [...parts, own.part],
    action: "Save",
    submit: ({ signal }) => own.send("PATCH", path`v1/accounts/${account.account}`, { json: value(), signal }),
  });
  // The pages depend on the role of the user who sees them.
  if (changed && account.account === session.account) location.reload();
  else finish(changed, `Changed ${account.account}.`);
}

async function setPassword(account) {
  const { input, parts } = newPassword();
  const own = ownPassword();
  const changed = await dialog({
    title: `New password for ${account}`,
    body: [own.part, ...parts, h("p", {}, "This ends the account's tokens, and its logins in other browsers.")],
    action: "Save",
    submit: async ({ signal }) => {
      const json = { password: input.value };
      const response = await own.send("PATCH", path`v1/accounts/${account}`, { json, signal });
      if (account === session.account) await openSession(account, input.value);
      return response.json();
    },
  });
  finish(changed, `${account} has a new password. Ended tokens and logins: ${changed?.tokens_ended}.`);
}

async function remove(account) {
  const deleted = await dialog({
    title: `Delete ${account}?`,
    body: h("p", {}, "The account can no longer log in, and its tokens are lost. Its databases stay."),
    action: "Delete",
    danger: true,
    submit: ({ signal }) => change("DELETE", path`v1/accounts/${account}`, { signal }),
  });
  if (!deleted) return;
  toast(`Deleted ${account}.`);
  location.hash = "#/accounts";
}

async function createToken(account) {
  const note = h("input", { maxlength: 200, autocomplete: "off", placeholder: "backup job" });
  const lifetime = h(
    "select",
    {},
    Object.entries(LIFETIMES).map(([days, text]) => h("option", { value: days, selected: days === "90" }, text)),
  );
  const own = ownPassword();
  const created = await dialog({
    title: `New token for ${account}`,
    body: [field("What it is for", note), field("It expires", lifetime), own.part],
    action: "Create",
    submit: async ({ signal }) => {
      const json = { account, note: note.value, days: Number(lifetime.value) || undefined };
      // Sent only once: each request makes another token.
      return (await own.send("POST", "v1/tokens", { json, signal })).json();
    },
  });
  if (!created) return;
  const secret = h("input", { readonly: true, value: created.token, onfocus: () => secret.select() });
  await dialog({ title: "The new token", body: field("Token", secret, "Copy it now. Nobody can read it later.") });
  reload();
}

async function removeToken(id, browser) {
  const deleted = await dialog({
    title: browser ? "End this login?" : `Delete token ${id}?`,
    body: h(
      "p",
      {},
      browser ? "The browser must log in again." : "The token and all tokens created with it stop working.",
    ),
    action: browser ? "End login" : "Delete",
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
