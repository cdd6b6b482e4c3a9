// Mastra's vector store and storage: node client.mjs URL
import assert from "node:assert/strict";
import { LibSQLStore, LibSQLVector } from "@mastra/libsql";

const url = process.argv[2];
const store = new LibSQLVector({ id: "vectors", url });
const indexName = "birds";
await store.createIndex({ indexName, dimension: 3 });
assert.deepEqual(await store.listIndexes(), [indexName]);
const ids = ["wren", "tern", "heron"];
const vectors = [[1, 0, 0], [0.75, 1, 0], [0.125, 0, 1]];
await store.upsert({ indexName, ids, vectors, metadata: [{ size: 1 }, { size: 2 }, { size: 3 }] });
assert.deepEqual(await store.describeIndex({ indexName }), { dimension: 3, count: 3, metric: "cosine" });

const query = (options) => store.query({ indexName, queryVector: [1, 0, 0], topK: 2, ...options });
const nearest = async (options) => (await query(options)).map(({ id }) => id);
assert.deepEqual(
  (await query({ includeVector: true })).map(({ id, score, vector }) => [id, score.toFixed(4), vector]),
  [["wren", "1.0000", vectors[0]], ["tern", "0.6000", vectors[1]]],
);
assert.deepEqual(await nearest({ filter: { size: { $gt: 1 } } }), ["tern", "heron"]);
await store.updateVector({ indexName, id: "heron", update: { vector: [1, 0.25, 0] } });
await store.deleteVector({ indexName, id: "wren" });
assert.deepEqual(await nearest(), ["heron", "tern"]);
await assert.rejects(store.upsert({ indexName, vectors: [[1, 1, 1], [1, 2]] }), /dimension/i);
assert.equal((await store.describeIndex({ indexName })).count, 2);
await store.truncateIndex({ indexName });
assert.deepEqual(await nearest(), []);
await store.deleteIndex({ indexName });
assert.deepEqual(await store.listIndexes(), []);

const storage = new LibSQLStore({ id: "storage", url });
await storage.init();
const memory = await storage.getStore("memory");
const thread = { id: "1", resourceId: "ann", title: "Birds", metadata: { seen: 2 }, createdAt: new Date(), updatedAt: new Date() };
await memory.saveThread({ thread });
assert.deepEqual((await memory.getThreadById({ threadId: "1" })).metadata, thread.metadata);
