const { promisify } = require('node:util');
const sqlite3 = require('sqlite3');

const call = (object, method, ...values) => promisify(object[method]).call(object, ...values);

async function main() {
  const db = new sqlite3.Database(process.argv[2]);
  const run = (sql, ...values) =>
    new Promise((resolve) =>
      db.run(sql, ...values, function (error) {
        resolve(error ? error.message : [this.lastID, this.changes]);
      }),
    );
  await call(db, 'exec', 'CREATE TABLE notes(id INTEGER PRIMARY KEY, title TEXT UNIQUE, value); CREATE TABLE squares(n INTEGER PRIMARY KEY, square)');
  for (const value of [null, 7, 2 ** 53, 0.1, true, 'café 🍊', '', Buffer.from([0, 255]), Buffer.alloc(0), new Date(1e12)]) {
    console.log(await run('INSERT INTO notes(value) VALUES($value)', { $value: value }));
  }
  console.log(await run("UPDATE notes SET title = 'same'"));
  console.log(await run('SELECT * FROM missing'));
  for (const sql of ['BEGIN', 'DELETE FROM notes', 'ROLLBACK']) console.log(await run(sql));
  console.log(await call(db, 'all', 'SELECT *, typeof(value) FROM notes'));

  // These share one connection between threads. Each must see its own rowid.
  const numbers = Array.from({ length: 100 }, (_, index) => index + 1);
  console.log(String(await Promise.all(numbers.map((n) => run('INSERT INTO squares VALUES(?, ?)', n, n * n)))));

  const statement = db.prepare('SELECT square FROM squares WHERE n > ?', 97);
  for (let row; (row = await call(statement, 'get')); ) console.log(row);
  await call(statement, 'finalize');
  console.log(await call(db, 'each', 'SELECT * FROM squares WHERE n % 40 = 0', (_, row) => console.log(row)));

  let backup;
  await new Promise((resolve) => (backup = db.backup('copy.db', resolve)));
  await call(backup, 'step', -1);
  console.log(await call(new sqlite3.Database('copy.db'), 'get', 'SELECT sum(square) FROM squares'));
  await call(db, 'close');
}

main();
