// Drizzle: node drizzle.mjs URL
import assert from "node:assert/strict";
import { eq } from "drizzle-orm";
import { drizzle } from "drizzle-orm/libsql";
import { migrate } from "drizzle-orm/libsql/migrator";
import { integer, sqliteTable, text } from "drizzle-orm/sqlite-core";

const db = drizzle({ connection: { url: process.argv[2] } });
const users = sqliteTable("users", {
  id: integer().primaryKey({ autoIncrement: true }),
  name: text().notNull(),
  seen: integer({ mode: "timestamp" }),
});

// An already applied migration is skipped.
await migrate(db, { migrationsFolder: "migrations" });
await migrate(db, { migrationsFolder: "migrations" });
const [ann] = await db.insert(users).values({ name: "Ann", seen: new Date(1000) }).returning();
assert.deepEqual(ann, { id: 1, name: "Ann", seen: new Date(1000) });
await db.batch([db.insert(users).values({ name: "Bob" }), db.update(users).set({ name: "Anna" }).where(eq(users.id, 1))]);
await db.transaction(async (tx) => {
  await tx.insert(users).values({ name: "Cy" });
  await tx.transaction((inner) => inner.delete(users).where(eq(users.name, "Bob")));
  const failed = tx.transaction(async (inner) => {
    await inner.delete(users);
    inner.rollback();
  });
  await assert.rejects(failed);
});
assert.deepEqual(await db.select({ name: users.name }).from(users).orderBy(users.id), [{ name: "Anna" }, { name: "Cy" }]);
