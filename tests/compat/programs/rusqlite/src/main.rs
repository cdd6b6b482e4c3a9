//! Prints the results of transactions, errors, BLOB handles, SQL functions and a backup.

use std::io::{Read, Write};

use rusqlite::functions::FunctionFlags;
use rusqlite::types::Value;
use rusqlite::{Connection, MAIN_DB, Result, TransactionBehavior};

fn show(db: &Connection, sql: &str) -> Result<()> {
    let mut statement = db.prepare(sql)?;
    println!("{:?}", statement.columns().collect::<Vec<_>>());
    let count = statement.column_count();
    let mut rows = statement.query([])?;
    while let Some(row) = rows.next()? {
        let values: Result<Vec<Value>> = (0..count).map(|index| row.get(index)).collect();
        println!("{:?}", values?);
    }
    Ok(())
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut db = Connection::open("app.db")?;
    db.pragma_update(None, "journal_mode", "WAL")?;
    db.pragma_update(None, "foreign_keys", true)?;
    db.execute_batch(
        "CREATE TABLE notes(id INTEGER PRIMARY KEY, parent INTEGER REFERENCES notes, value);
         PRAGMA user_version = 3",
    )?;

    let mut transaction = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    for value in [Value::Null, i64::MIN.into(), 0.1.into(), "café\0🍊".to_owned().into(), vec![0; 4].into()] {
        let mut insert = transaction.prepare_cached("INSERT INTO notes(value) VALUES(:value)")?;
        println!("{}", insert.insert(&[(":value", &value)])?);
    }
    let savepoint = transaction.savepoint()?;
    println!("{}", savepoint.execute("DELETE FROM notes", [])?);
    drop(savepoint);
    transaction.commit()?;

    for sql in
        ["INSERT INTO notes(id) VALUES(1)", "UPDATE notes SET parent = 9", "DELETE FROM missing", "SELECT 1; SELECT 2"]
    {
        println!("{:?}", db.execute(sql, []));
    }

    db.blob_open(MAIN_DB, "notes", "value", 5, false)?.write_all(b"jam")?;
    let mut bytes = Vec::new();
    db.blob_open(MAIN_DB, "notes", "value", 5, true)?.read_to_end(&mut bytes)?;
    println!("{bytes:?}");

    db.create_scalar_function("twice", 1, FunctionFlags::SQLITE_DETERMINISTIC, |call| Ok(2 * call.get::<i64>(0)?))?;
    show(&db, "UPDATE notes SET parent = twice(id) WHERE id < 3 RETURNING parent")?;
    show(&db, "SELECT *, twice(id) FROM notes")?;

    db.backup(MAIN_DB, "copy.db", None::<fn(_)>)?;
    show(&Connection::open("copy.db")?, "SELECT count(*), user_version FROM notes, pragma_user_version")?;
    db.close().map_err(|(_, error)| error)?;
    Ok(())
}
