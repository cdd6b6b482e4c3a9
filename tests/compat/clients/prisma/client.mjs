// Prisma: node client.mjs URL
import assert from "node:assert/strict";
import { PrismaLibSql } from "@prisma/adapter-libsql";
import prisma from "./client/index.js";

const db = new prisma.PrismaClient({ adapter: new PrismaLibSql({ url: process.argv[2] }) });
await db.$executeRaw`CREATE TABLE User(id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT NOT NULL UNIQUE)`;
await db.$executeRaw`CREATE TABLE Post(
  id INTEGER PRIMARY KEY AUTOINCREMENT, title TEXT NOT NULL, userId INTEGER NOT NULL REFERENCES User(id))`;

const posts = { create: [{ title: "a" }, { title: "b" }] };
const ann = await db.user.create({ data: { name: "Ann", posts }, include: { posts: true } });
assert.equal(ann.posts.length, 2);
// The adapter cannot identify the constraint: it expects a numeric code, which the remote libsql client never provides.
await assert.rejects(db.user.create({ data: { name: "Ann" } }), /UNIQUE constraint failed/);
await db.$transaction(async (tx) => {
  await tx.post.deleteMany();
  assert.equal(await tx.post.count(), 0);
  await tx.post.create({ data: { title: "c", userId: ann.id } });
});
await db.$transaction([
  db.user.create({ data: { name: "Bob" } }),
  db.user.update({ where: { name: "Ann" }, data: { name: "Anna" } }),
]);
const users = await db.user.findMany({ include: { posts: true }, orderBy: { id: "asc" } });
assert.deepEqual(users.map((user) => [user.name, user.posts.length]), [["Anna", 1], ["Bob", 0]]);
await db.$disconnect();
