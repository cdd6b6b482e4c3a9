//! Schema changes sent round-robin to all replicas, as with migrations behind a load balancer.

use d3b::ApiError;
use d3b_tests::rng::Random;
use d3b_tests::{Cluster, TestResponse};
use rusqlite::Connection;
use rusqlite::types::ValueRef;
use serde_json::{Value, json};

/// Number of statements per seed.
const STATEMENTS: usize = 150;

/// A statement's rows and affected row count, or SQLite's error message.
type SqlResult = Result<(Value, u64), String>;

#[test]
fn round_robin_schema_changes_match_local_sqlite() {
    let cluster = Cluster::start();
    for seed in 1..=6 {
        let db = format!("seed-{seed}");
        cluster.create(&db);
        let plain = Connection::open_in_memory().expect("failed to open in-memory database");
        let mut random = Random::new(seed);
        let mut history = Vec::new();
        for (statement, replica) in (0..STATEMENTS).zip(cluster.ids().into_iter().cycle()) {
            let sql = random_statement(&mut random);
            let result = result_of(&cluster.replica(replica).try_sql(&db, &sql, json!([])));
            let expected = local_result(&plain, &sql);
            history.push(format!("{replica}: {sql}"));
            let last = &history[history.len().saturating_sub(12)..];
            assert_eq!(result, expected, "seed {seed}, statement {statement}, after\n{}", last.join("\n"));
        }
    }
    cluster.assert_same_everywhere();
}

/// Generates a random statement. The set of names is small, so statements often refer to objects that others created,
/// altered or dropped.
fn random_statement(random: &mut Random) -> String {
    let mut one_of = |texts: &[&'static str]| texts[random.below(texts.len() as u64) as usize];
    let table = one_of(&["t", "u"]);
    let other = one_of(&["t", "u", "v"]);
    let (column, second) =
        one_of(&["a b", "b c", "c a", "a d", "d b"]).split_once(' ').expect("expected two column names");
    let index = one_of(&["i", "j"]);
    let trigger = one_of(&["g", "h"]);
    let view = one_of(&["w", "x"]);
    let exists = one_of(&["", "IF EXISTS "]);
    let missing = one_of(&["", "IF NOT EXISTS "]);
    let value = one_of(&["1", "2", "'x'", "NULL"]);
    match random.below(26) {
        0 | 1 => format!("CREATE TABLE {missing}{table}({column}, {second} DEFAULT 7)"),
        2 => format!("DROP TABLE {exists}{table}"),
        3 | 4 => format!("ALTER TABLE {table} ADD COLUMN {column}"),
        5 => format!("ALTER TABLE {table} DROP COLUMN {column}"),
        6 | 7 => format!("ALTER TABLE {table} RENAME COLUMN {column} TO {second}"),
        8 => format!("ALTER TABLE {table} RENAME TO {other}"),
        9 | 10 => format!("CREATE INDEX {missing}{index} ON {table}({column})"),
        11 => format!("DROP INDEX {exists}{index}"),
        12 => format!("REINDEX {index}"),
        13 | 14 => format!(
            "CREATE TRIGGER {missing}{trigger} AFTER INSERT ON {table} BEGIN UPDATE {other} SET {column} = 3; END"
        ),
        15 => format!("DROP TRIGGER {exists}{trigger}"),
        16 => format!("CREATE VIEW {missing}{view} AS SELECT {column}, {second} FROM {table}"),
        17 => format!("DROP VIEW {exists}{view}"),
        18..=20 => format!("INSERT INTO {table}({column}) VALUES({value})"),
        21 => format!("UPDATE {table} SET {column} = {value} WHERE {second} IS NOT NULL RETURNING {second}"),
        22 => format!("DELETE FROM {table} WHERE {column} = {value}"),
        23 => format!("SELECT * FROM {table} ORDER BY rowid"),
        24 => format!("SELECT * FROM {view} ORDER BY 1, 2"),
        _ => "SELECT type, name, tbl_name, sql FROM sqlite_schema WHERE tbl_name NOT LIKE '%d3b%' ORDER BY name"
            .to_owned(),
    }
}

fn result_of(response: &TestResponse) -> SqlResult {
    if response.status != 200 {
        let ApiError { detail, .. } = response.error();
        return Err(detail);
    }
    let mut body: Value = response.json();
    Ok((body["rows"].take(), body["rows_affected"].as_u64().expect("missing row count")))
}

fn local_result(connection: &Connection, sql: &str) -> SqlResult {
    let run = || -> rusqlite::Result<(Value, u64)> {
        let mut statement = connection.prepare(sql)?;
        let width = statement.column_count();
        let mut all = Vec::new();
        let mut rows = statement.raw_query();
        while let Some(row) = rows.next()? {
            let values = (0..width).map(|column| row.get_ref(column).map(json_of));
            all.push(Value::Array(values.collect::<rusqlite::Result<_>>()?));
        }
        drop(rows);
        let changes_rows = ["INSERT", "UPDATE", "DELETE"].iter().any(|word| sql.starts_with(word));
        Ok((Value::Array(all), if changes_rows { connection.changes() } else { 0 }))
    };
    run().map_err(|error| match error {
        rusqlite::Error::SqlInputError { msg, .. } => msg,
        rusqlite::Error::SqliteFailure(_, Some(message)) => message,
        other => other.to_string(),
    })
}

fn json_of(value: ValueRef<'_>) -> Value {
    match value {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(integer) => json!(integer),
        ValueRef::Real(real) => json!(real),
        ValueRef::Text(text) => json!(String::from_utf8_lossy(text)),
        ValueRef::Blob(_) => unreachable!("this test generates no blobs"),
    }
}
