// The Connect tab of a database: its URL, a token, and code for common clients.

import { createToken } from "./accounts.js";
import { path } from "./api.js";
import { copyable, h, panel } from "./dom.js";
import { session } from "./session.js";

const SQL = "SELECT name FROM sqlite_schema";
const TOKEN_PLACEHOLDER = "YOUR_TOKEN";

const shellWord = (text) => (/^[\w%./:-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`);
const connection = (url, hasToken, indent) =>
  [`url: ${JSON.stringify(url)},`, hasToken && "authToken: process.env.D3B_TOKEN,"]
    .filter(Boolean)
    .map((line) => indent + line);

// Each client's instructions and lines of code. The code reads the token from the environment, so it can be committed.
const CLIENTS = {
  curl: ({ url, hasToken }) => ({
    about: ["Any HTTP client can use the JSON API. ", h("a", { href: "openapi.json" }, "OpenAPI document")],
    lines: [
      `curl --fail-with-body ${shellWord(`${url}query`)} \\`,
      hasToken && '  -H "Authorization: Bearer $D3B_TOKEN" \\',
      `  -d ${shellWord(JSON.stringify({ sql: SQL }))}`,
    ],
  }),
  libsql: ({ url, hasToken }) => ({
    about: ["Run ", h("code", {}, "npm install @libsql/client"), ". Clients for other languages take the same URL."],
    lines: [
      'import { createClient } from "@libsql/client";',
      "",
      "const db = createClient({",
      ...connection(url, hasToken, "  "),
      "});",
      `const { rows } = await db.execute("${SQL}");`,
      "console.log(rows);",
    ],
  }),
  Drizzle: ({ url, hasToken }) => ({
    about: ["Run ", h("code", {}, "npm install drizzle-orm @libsql/client"), "."],
    lines: [
      'import { sql } from "drizzle-orm";',
      'import { drizzle } from "drizzle-orm/libsql";',
      "",
      "const db = drizzle({",
      "  connection: {",
      ...connection(url, hasToken, "    "),
      "  },",
      "});",
      `console.log(await db.all(sql\`${SQL}\`));`,
    ],
  }),
  "Drop-in library": ({ server, db }) => ({
    about: [
      "On Linux, run any program that uses the system's SQLite library in place of ",
      h("code", {}, "sqlite3"),
      ".",
    ],
    lines: [
      `export D3B_ENDPOINTS=${shellWord(server)}`,
      `d3bctl link ${db.startsWith("-") ? "-- " : ""}${shellWord(db)} app.db`,
      `d3bctl run -- sqlite3 app.db ${shellWord(SQL)}`,
    ],
  }),
};

let chosen = "curl";

export function showConnect(container, { name: db }) {
  // A proxy may serve the console under a path prefix. The JavaScript client needs the trailing slash.
  const url = new URL(path`v1/db/${db}/`, location.href).href;
  const server = new URL(".", location.href).href.slice(0, -1);
  const snippet = h("div", { class: "snippet" });
  const buttons = Object.keys(CLIENTS).map((name) => h("button", { onclick: () => choose(name) }, name));

  function choose(name) {
    chosen = name;
    const { about, lines } = CLIENTS[name]({ url, server, db, hasToken: session.auth_enabled });
    for (const button of buttons) button.ariaPressed = button.textContent === name;
    snippet.replaceChildren(
      h("p", { class: "hint" }, about),
      copyable("code", lines.filter((line) => line !== false).join("\n")),
    );
  }

  choose(chosen);
  container.classList.add("narrow");
  container.append(
    panel("URL", copyable("URL", url), h("p", { class: "hint" }, "Every replica accepts reads and writes.")),
    panel("Token", tokenPart(db)),
    panel("Client", h("div", { class: "switch", role: "group", "aria-label": "Client" }, buttons), snippet),
  );
}

function tokenPart(db) {
  if (!session.auth_enabled) {
    const link = h("a", { href: "#/accounts" }, "Create an account");
    return [h("p", {}, "None is needed, because this cluster has no accounts. ", link, " to require one.")];
  }
  const command = (token) => copyable("token", `export D3B_TOKEN=${token}`);
  const shown = h("div", { class: "token" }, command(TOKEN_PLACEHOLDER));

  async function create() {
    const created = await createToken(session.account, db);
    if (created) shown.replaceChildren(command(created.token), h("p", {}, "Copy it now. It will not be shown again."));
  }

  return [
    h(
      "p",
      { class: "hint" },
      `The code below reads the token from D3B_TOKEN. A new token grants access to ${db} only.`,
    ),
    shown,
    h(
      "div",
      { class: "tools" },
      h("button", { onclick: create }, "New token"),
      h("a", { href: path`#/accounts/${session.account}` }, "Manage tokens"),
    ),
  ];
}
