// MikroORM: node client.mjs URL
import assert from "node:assert/strict";
import { EntitySchema, MikroORM, UniqueConstraintViolationException } from "@mikro-orm/libsql";

async function connect(isNameOptional) {
  const id = { type: "integer", primary: true };
  const name = { type: "string", unique: true, nullable: isNameOptional };
  const Author = new EntitySchema({ name: "Author", properties: { id: { ...id }, name, facts: { type: "json", nullable: true } } });
  const author = { kind: "m:1", entity: () => Author, deleteRule: "cascade" };
  const Book = new EntitySchema({ name: "Book", properties: { id: { ...id }, price: { type: "double" }, author } });
  const orm = await MikroORM.init({ dbName: process.argv[2], entities: [Author, Book] });
  // schema.update() would delete child rows: libsql closes its stream after `PRAGMA foreign_keys = off`. A script is one request.
  await orm.em.getConnection().executeDump(await orm.schema.getUpdateSchemaSQL());
  assert.equal(await orm.schema.getUpdateSchemaSQL({ wrap: false }), "");
  return { orm, em: orm.em.fork(), Author, Book };
}

{
  const { orm, em, Author, Book } = await connect(false);
  const author = em.create(Author, { name: "Ann", facts: { cats: 2 } });
  for (const price of [1 / 3, 2]) em.create(Book, { price, author });
  await em.flush();
  const books = await em.fork().find(Book, { author: { facts: { cats: 2 } } }, { populate: ["author"], orderBy: { id: 1 } });
  assert.deepEqual(books.map((book) => [book.price, book.author.name]), [[1 / 3, "Ann"], [2, "Ann"]]);

  const failing = async (em) => {
    await em.insert(Author, { name: "rolled back" });
    await em.insert(Author, { name: "Ann" });
  };
  await assert.rejects(em.transactional(failing), UniqueConstraintViolationException);
  await em.transactional(async (em) => {
    await em.upsert(Author, { name: "Bob" });
    await assert.rejects(em.transactional(failing), UniqueConstraintViolationException);
  });
  assert.deepEqual((await em.fork().findAll(Author)).map(({ name }) => name), ["Ann", "Bob"]);
  await orm.close();
}

// This schema makes MikroORM rebuild the parent table with foreign keys disabled. The books must survive.
const { orm, em, Author, Book } = await connect(true);
assert.equal(await em.count(Book), 2);
assert.equal(await em.nativeDelete(Author, { name: "Ann" }), 1);
assert.equal(await em.count(Book), 0);
await orm.schema.drop();
await assert.rejects(em.count(Book), /no such table/);
await orm.close();
