//! Random programs on several connections, compared statement by statement with SQLite in WAL mode.

use d3b_sqlite::counters;
use d3b_tests::faults::needs::are_met;
use d3b_tests::faults::with_seeds;
use d3b_tests::linked::{self, LinkedProgram};
use d3b_tests::rng::Random;
use d3b_tests::{Cluster, ClusterOptions};
use rusqlite::{Connection, TransactionState};
use serde_json::Value;

use super::connection_state::{Stream, run_plain};
use crate::cli::shell::one_replica;

const CONNECTIONS: usize = 3;
const STEPS: usize = 400;

const SCHEMA: [&str; 4] = [
    "CREATE TABLE t(id INTEGER PRIMARY KEY, n UNIQUE)",
    "CREATE TABLE child(id INTEGER PRIMARY KEY AUTOINCREMENT, n REFERENCES t(n) DEFERRABLE INITIALLY DEFERRED)",
    "CREATE TABLE log(n)",
    "CREATE TRIGGER logged AFTER DELETE ON t BEGIN INSERT INTO log VALUES(old.n); END",
];

/// Each `?` becomes a small number.
const STATEMENTS: &[&str] = &[
    "BEGIN",
    "BEGIN IMMEDIATE",
    "COMMIT",
    "COMMIT",
    "ROLLBACK",
    "SAVEPOINT s",
    "RELEASE s",
    "ROLLBACK TO s",
    "INSERT INTO t(n) VALUES(?) RETURNING id",
    "INSERT INTO t(n) VALUES(?), (?), (?)",
    "INSERT OR FAIL INTO t(n) VALUES(?), (?)",
    "INSERT OR IGNORE INTO t(n) VALUES(?), (?)",
    "INSERT OR ROLLBACK INTO t(n) VALUES(?), (?)",
    "REPLACE INTO t(n) VALUES(?)",
    "INSERT INTO t(n) VALUES(?) ON CONFLICT DO UPDATE SET n = ?",
    "INSERT INTO child(n) VALUES(?)",
    "INSERT INTO log VALUES(last_insert_rowid()), (json(iif(? < 6, '1', '{')))",
    "UPDATE t SET n = n + 1 WHERE n < ?",
    "DELETE FROM t WHERE n > ?",
    "DELETE FROM child WHERE n > ?",
];

/// It also gives a deferred transaction its snapshot.
const STATE: &str = "SELECT last_insert_rowid(), changes(), total_changes(), (SELECT group_concat(id || ':' || n) FROM t), \
    (SELECT group_concat(id || ':' || n) FROM child), (SELECT group_concat(n) FROM log)";

type Client<'c> = Box<dyn FnMut(&str) -> Result<Vec<Value>, String> + 'c>;

/// Runs a statement on SQLite, with the differences under "Write lock" in `docs/reference/differences-from-sqlite.md`.
fn run_reference(plain: &Connection, sql: &str) -> Result<Vec<Value>, String> {
    if plain.is_autocommit() {
        return run_plain(plain, sql);
    }
    let before = counters::of(plain);
    let result = run_plain(plain, if sql == "BEGIN IMMEDIATE" { "BEGIN" } else { sql });
    if result.as_ref().is_err_and(|error| error == "database is locked") {
        counters::set(plain, before);
    }
    result
}

fn compare(random: &mut Random, connect: impl Fn(&Cluster) -> Client<'_>) {
    let cluster = one_replica();
    cluster.create("shop");
    let open = || Connection::open(cluster.directory().join("plain")).unwrap();
    open().execute_batch(&format!("PRAGMA journal_mode = WAL; {}", SCHEMA.join(";"))).unwrap();
    SCHEMA.iter().for_each(|sql| drop(cluster.replica(1).run("shop", sql)));
    let plain = [(); CONNECTIONS].map(|()| open());
    let mut clients = [(); CONNECTIONS].map(|()| connect(&cluster));
    let mut run = |index: usize, sql: &str| {
        println!("{index}: {sql}");
        match (clients[index](sql), run_reference(&plain[index], sql)) {
            (Err(found), Err(expected)) => assert!(found.contains(&expected), "expected {expected}, got {found}"),
            (found, expected) => assert_eq!(found, expected),
        }
    };
    for index in 0..CONNECTIONS {
        run(index, "PRAGMA busy_timeout = 0");
        // Without foreign keys, an autocommit write runs in a transaction of its own.
        run(index, &format!("PRAGMA foreign_keys = {index}"));
    }
    let state = |index: usize| plain[index].transaction_state(Some("main")).unwrap();
    let mut index = 0;
    for _ in 0..STEPS {
        if random.percent(30) {
            // d3b lets a stale snapshot write if its results still hold, and SQLite does not.
            if state(index) == TransactionState::Read {
                run(index, "COMMIT");
            }
            let holder = (0..CONNECTIONS).find(|other| state(*other) == TransactionState::Write && *other != index);
            index = holder.unwrap_or_else(|| random.below(CONNECTIONS as u64) as usize);
        }
        let template = random.pick(STATEMENTS).split_inclusive('?');
        run(index, &template.map(|part| part.replace('?', &random.below(12).to_string())).collect::<String>());
        run(index, STATE);
    }
}

/// Shows both sides of the two differences that [`run_reference`] emulates.
#[test]
fn failed_statements_differ_from_sqlite_as_documented() {
    let cluster = Cluster::with(ClusterOptions::replicas(1).flag("--lock-idle-timeout", "50s"));
    cluster.create_with("shop", "t(x)");
    let plain = [(); 2].map(|()| Connection::open(cluster.directory().join("plain")).unwrap());
    plain[0].execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE t(x)").unwrap();
    let mut streams = [(); 2].map(|()| Stream::new(&cluster, "shop"));
    let locked = "database is locked";
    let nested = "within a transaction";
    // Each row has a connection, its statement, and a part of the outcome in d3b and in SQLite.
    for (index, sql, in_d3b, in_sqlite) in [
        (0, "PRAGMA busy_timeout = 0", "Ok", "Ok"),
        (1, "PRAGMA busy_timeout = 0", "Ok", "Ok"),
        (0, "INSERT INTO t VALUES(1)", "Ok", "Ok"),
        (1, "BEGIN IMMEDIATE", "Ok", "Ok"),
        (0, "BEGIN", "Ok", "Ok"),
        (0, "INSERT INTO t VALUES(2)", locked, locked),
        (0, "SELECT 'changes: ' || changes()", "changes: 1", "changes: 0"),
        (0, "BEGIN IMMEDIATE", nested, locked),
        (1, "ROLLBACK", "Ok", "Ok"),
        (0, "BEGIN IMMEDIATE", nested, nested),
        (1, "INSERT INTO t VALUES(3)", "Ok", locked),
    ] {
        for (outcome, expected) in [(streams[index].run(sql), in_d3b), (run_plain(&plain[index], sql), in_sqlite)] {
            assert!(format!("{outcome:?}").contains(expected), "{index}: {sql}: expected {expected}, got {outcome:?}");
        }
    }
}

#[test]
fn hrana_connections_behave_like_sqlite() {
    with_seeds(|random| {
        compare(random, |cluster| {
            let mut stream = Stream::new(cluster, "shop");
            Box::new(move |sql| stream.run(sql))
        });
    });
}

#[test]
fn library_connections_behave_like_sqlite() {
    if !are_met(&[linked::NEEDS]) {
        return;
    }
    with_seeds(|random| {
        compare(random, |cluster| {
            let mut program = LinkedProgram::start(&cluster.endpoints(), "shop");
            Box::new(move |sql| program.run(sql))
        });
    });
}
