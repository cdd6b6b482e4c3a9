// Kysely: node client.mjs URL
import assert from "node:assert/strict";
import { LibsqlDialect } from "@libsql/kysely-libsql";
import { Kysely, sql } from "kysely";
import { Migrator, NO_MIGRATIONS } from "kysely/migration";

const db = new Kysely({ dialect: new LibsqlDialect({ url: process.argv[2] }) });
const migrations = {
  1: {
    up: (db) =>
      db.schema
        .createTable("authors")
        .addColumn("id", "integer", (column) => column.primaryKey().autoIncrement())
        .addColumn("name", "text", (column) => column.notNull().unique())
        .execute(),
    down: (db) => db.schema.dropTable("authors").execute(),
  },
  2: {
    up: (db) => db.schema.alterTable("authors").addColumn("picture", "blob").execute(),
    down: (db) => db.schema.alterTable("authors").dropColumn("picture").execute(),
  },
};
const migrator = new Migrator({ db, provider: { getMigrations: async () => migrations } });
assert.ifError((await migrator.migrateToLatest()).error);
assert.deepEqual(await migrator.migrateToLatest(), { results: [] });
const tables = async () => (await db.introspection.getTables()).map(({ name, columns }) => `${name}(${columns.map((c) => c.name)})`);
assert.deepEqual(await tables(), ["authors(id,name,picture)"]);

const insert = (db, name) => db.insertInto("authors").values({ name, picture: Uint8Array.of(0, 255) });
assert.equal((await insert(db, "Ann").executeTakeFirst()).insertId, 1n);
await db.transaction().execute((tx) => insert(tx, "Bob").execute());
const failing = db.transaction().execute(async (tx) => {
  await insert(tx, "rolled back").execute();
  await insert(tx, "Ann").execute();
});
await assert.rejects(failing, { code: "SQLITE_CONSTRAINT", message: /UNIQUE constraint failed: authors.name/ });
const upsert = insert(db, "Bob").onConflict((conflict) => conflict.column("name").doUpdateSet({ name: "Rob" }));
assert.equal((await upsert.returning("id").executeTakeFirst()).id, 2);
const rows = await db.selectFrom("authors").select(["name", sql`hex(picture)`.as("hex")]).orderBy("id").execute();
assert.deepEqual(rows, [{ name: "Ann", hex: "00FF" }, { name: "Rob", hex: "00FF" }]);

assert.ifError((await migrator.migrateTo(NO_MIGRATIONS)).error);
assert.deepEqual(await tables(), []);
await db.destroy();
