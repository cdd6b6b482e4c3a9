// drizzle-kit with the turso dialect: node client.mjs URL
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";
import { createClient } from "@libsql/client";

const url = process.argv[2];
const db = createClient({ url });
const value = async (sql) => (await db.execute(sql)).rows[0][0];
const kit = (...args) => execFileSync("node_modules/.bin/drizzle-kit", args, { encoding: "utf8", timeout: 120_000 });
const configure = (out) =>
  writeFileSync("drizzle.config.json", JSON.stringify({ dialect: "turso", schema: "schema.ts", out, dbCredentials: { url } }));

// Three versions of a schema. The second needs libsql's ALTER COLUMN, and the third rebuilds the parent table.
function writeSchema(version) {
  writeFileSync(
    "schema.ts",
    `import { integer, sqliteTable, text } from "drizzle-orm/sqlite-core";
    export const authors = sqliteTable("authors", {
      id: integer().primaryKey({ autoIncrement: ${version >= 3} }),
      name: text()${version >= 2 ? '.notNull().default("?")' : ""},
    });
    export const books = sqliteTable("books", {
      id: integer().primaryKey(),
      author: integer().references(() => authors.id, { onDelete: "cascade" }),
    });`,
  );
}

async function evolve(apply) {
  writeSchema(1);
  apply();
  await db.batch(["INSERT INTO authors VALUES(1, 'Ann')", "INSERT INTO books VALUES(1, 1)"]);
  writeSchema(2);
  apply();
  assert.equal(await value("INSERT INTO authors DEFAULT VALUES RETURNING name"), "?");
  await assert.rejects(db.execute("INSERT INTO authors(name) VALUES(NULL)"), /NOT NULL constraint failed/);
  writeSchema(3);
  apply();
  assert.match(await value("SELECT sql FROM sqlite_schema WHERE name = 'authors'"), /AUTOINCREMENT/);
  assert.equal(await value("SELECT name FROM books JOIN authors ON author = authors.id"), "Ann");
}

configure("pulled");
await evolve(() => kit("push", "--force"));
assert.match(kit("push"), /No changes detected/);
kit("pull");
assert.deepEqual(readFileSync("pulled/schema.ts", "utf8").match(/(?<=sqliteTable\(")\w+/g).sort(), ["authors", "books"]);

await db.batch(["DROP TABLE books", "DROP TABLE authors"]);
configure("migrations");
await evolve(() => {
  kit("generate");
  kit("migrate");
});
