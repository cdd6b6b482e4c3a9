// Saves all rows of a query as a file.

import { Problem } from "./api.js";
import { count, dialog, field, h, save } from "./dom.js";
import { rowsOf, stream } from "./query.js";
import { quoted } from "./syntax.js";
import { literal } from "./values.js";

// How many lines become one part of the file. The browser may keep such parts on its disk.
const PART = 5000;

// By the extension of the file. `line` gets the values of a row, the names of the columns, and that of the table. The
// server writes CSV itself.
const FORMATS = {
  csv: { label: "CSV", accept: "text/csv" },
  jsonl: {
    label: "JSON, an object in each line",
    line: (row, names) =>
      `{${row.map((value, index) => `${JSON.stringify(names[index])}:${JSON.stringify(value)}`)}}\n`,
  },
  sql: {
    label: "SQL, an INSERT for each row",
    line: (row, names, table) =>
      `INSERT INTO ${quoted(table)} (${names.map(quoted).join(", ")}) VALUES (${row.map(literal).join(", ")});\n`,
  },
};

// `select` returns the statement for a format. It must only read.
export function exportRows(db, name, select) {
  const options = Object.entries(FORMATS).map(([value, { label }]) => h("option", { value }, label));
  const format = h("select", {}, options);
  return dialog({
    title: `Export ${name}`,
    body: field("Format", format, "The file gets all rows that match, also those that are not shown."),
    action: "Export",
    submit: async ({ signal, status }) => {
      const { accept, line } = FORMATS[format.value];
      const { sql, args } = select(format.value);
      const response = await stream(db, sql, args, { accept, signal });
      const file = line ? convert(response, (row, names) => line(row, names, name), status) : whole(response, signal);
      save(await file, `${name}.${format.value}`);
    },
  });
}

// After an error in the middle of CSV, the server closes the connection.
function whole(response, signal) {
  return response.blob().catch((error) => Promise.reject(signal.aborted ? error : Problem.unreachable()));
}

async function convert(response, line, status) {
  const facts = {};
  const parts = [];
  let lines = [];
  for await (const row of rowsOf(response, facts)) {
    if (lines.push(line(row, facts.columns)) < PART) continue;
    parts.push(new Blob(lines));
    lines = [];
    status.textContent = count(parts.length * PART, "row");
  }
  return new Blob([...parts, ...lines]);
}
