//! Tests of rowid reservations, and of the concurrent transactions that use them.

use std::ops::Range;
use std::time::Instant;

use d3b::ResultParts;

use super::transactions::{STAMP, TIME_MAX, begin, check_committed, commit, rows, run};
use super::*;
use crate::overlay::{Overlay, RowidSource};

struct Reserved(Range<i64>);

impl RowidSource for Reserved {
    fn take(&mut self, _: DatabaseId, _: &str, _: Instant) -> Option<i64> {
        self.0.next()
    }

    fn take_now(&mut self, _: DatabaseId, _: &str) -> Option<i64> {
        self.0.next()
    }
}

fn reservation(table: &str, count: u32, gap: u32) -> Operation {
    DatabaseOperation::ReserveRowids { table: table.to_owned(), count, gap }.on(name("shop"))
}

#[track_caller]
fn reserve(lab: &mut Lab, table: &str, count: u32) -> Range<i64> {
    let rows = results(&lab.one(reservation(table, count, 0))).remove(0).rows;
    let Value::Integer(first) = rows[0][0] else { panic!("{rows:?}") };
    first..first + i64::from(count)
}

/// Runs statements in a concurrent transaction.
#[track_caller]
fn concurrent(lab: &mut Lab, rowids: Range<i64>, statements: &[&str]) -> Overlay {
    let mut overlay = begin(lab);
    overlay.reserve_rowids_from(Box::new(Reserved(rowids)));
    statements.iter().for_each(|text| drop(rows(&mut overlay, text)));
    overlay
}

#[track_caller]
fn write(lab: &mut Lab, statements: &[&str]) {
    results(&lab.one(sql("shop", statements)));
}

#[track_caller]
fn check_rows(lab: &mut Lab, table: &str, expected: &str) {
    let query = format!("SELECT group_concat(rowid || x, ' ' ORDER BY rowid) FROM {table}");
    assert_eq!(lab.value("shop", &query), Value::Text(expected.to_owned()));
}

#[test]
fn rowids_are_reserved_once_and_skipped_by_other_inserts() {
    let mut lab = shop();
    assert_eq!(reserve(&mut lab, "t", 2), 1..3);
    assert_eq!(reserve(&mut lab, "t", 1), 3..4);
    lab.restart();
    lab.catch_up(10);
    write(&mut lab, &["INSERT INTO t(x) VALUES('a')"]);
    assert_eq!(reserve(&mut lab, "t", 2), 5..7);
    let mut locking = begin(&mut lab);
    rows(&mut locking, "INSERT INTO t(x) VALUES('b')");
    // A reservation that does not wait for the lock leaves the holder's rowids unchanged.
    assert_eq!(results(&lab.one(reservation("t", 1, 100)))[0].rows, [[Value::Integer(107)]]);
    check_committed(&commit(&mut lab, locking));
    lab.append(reservation("t", 1, 0));
    lab.append(sql("shop", &["INSERT OR ROLLBACK INTO t(x) VALUES('a')"]));
    lab.append(sql("shop", &["INSERT INTO t(x) VALUES('c')"]));
    lab.catch_up(10);
    check_rows(&mut lab, "t", "4a 7b 109c");
    for batch in [1, 100] {
        assert_eq!(lab.replica(batch).fingerprints(), lab.fingerprints());
    }
}

/// Rewriting a long row moves pages, so the page layout would depend on where a replica commits.
#[test]
fn reservations_survive_a_restart_and_are_not_rewritten_by_a_commit() {
    let tables: Vec<String> = (0..64).map(|number| format!("t{number:0999}")).collect();
    let name_bytes = tables.concat().len() as u64;
    let schema = tables.iter().map(|table| format!("CREATE TABLE {table}(x);")).collect::<Vec<_>>().concat();
    let mut lab = Lab::in_memory(Options::default());
    let blob = lab.blob(&database_file(&format!("BEGIN; CREATE TABLE t(x); {schema} COMMIT")));
    let (id, _) = catalogue_result(&lab.one(upload("shop", Some(blob), InsertMode::CreateOnly)));
    tables.iter().for_each(|table| lab.append(reservation(table, 2, 0)));
    lab.catch_up(100);

    let path = crate::database::path(&lab.databases(), id);
    let log_bytes = || d3b_sqlite::wal::log_path(&path).metadata().unwrap().len();
    let before = log_bytes();
    // This lengthens `row_bytes`, so SQLite cannot update the state row in place.
    write(&mut lab, &["INSERT INTO t VALUES(zeroblob(1000))"]);
    let written = log_bytes() - before;
    assert!((1..name_bytes).contains(&written), "the commit wrote {written} bytes");

    lab.engine().checkpoint().unwrap();
    lab.engine = None;
    let query = "SELECT length(reservations) FROM sqlite_d3b_reservations";
    let stored: u64 = open_file(&path).query_row(query, [], |row| row.get(0)).unwrap();
    assert!(stored > name_bytes, "only {stored} bytes are stored");
    lab.restart();
    assert_eq!(reserve(&mut lab, &tables[0], 1), 3..4);
}

/// Each explicit rowid starts a new range, which has a copy of the table's name.
#[test]
fn record_of_a_statements_rowids_is_bounded() {
    let mut lab = shop();
    let table = "n".repeat(1_000);
    write(&mut lab, &[&format!("CREATE TABLE {table}(id INTEGER PRIMARY KEY)")]);
    for (count, fits) in [(1_000, true), (10_000, false)] {
        let insert =
            format!("INSERT INTO {table} SELECT iif(value % 2, 5 * value, NULL) FROM generate_series(1, {count})");
        let step = run(&mut concurrent(&mut lab, 0..0, &[]), &insert);
        assert_eq!((step.result.err().map(|it| it.code), step.open), ((!fits).then_some(Code::TooLarge), fits));
    }
}

/// The expected rowids are those of unmodified SQLite.
#[test]
fn rowids_without_reservations_are_sqlites() {
    let statements = [
        "INSERT INTO u(x) VALUES('a'), ('b'), ('c')",
        "DELETE FROM u WHERE x = 'c'",
        "INSERT OR IGNORE INTO u(x) VALUES('a'), ('d')",
        "REPLACE INTO u VALUES(NULL, 'b')",
        "INSERT INTO u(x) VALUES('d') ON CONFLICT DO UPDATE SET x = 'e'",
        "INSERT INTO u VALUES(-9, 'f'), (NULL, 'g'), (20, 'h')",
        "DELETE FROM u WHERE x = 'h'",
        "INSERT INTO u(x) SELECT 'i'",
    ];
    let mut lab = shop();
    reserve(&mut lab, "t", 100);
    for (keyword, expected) in [("", "-9f 1a 3e 4b 5g 6i"), ("AUTOINCREMENT", "-9f 1a 5e 6b 8g 21i")] {
        for is_interactive in [false, true] {
            write(&mut lab, &[&format!("CREATE TABLE u(id INTEGER PRIMARY KEY {keyword}, x UNIQUE)")]);
            if is_interactive {
                let mut overlay = begin(&mut lab);
                statements.iter().for_each(|text| drop(rows(&mut overlay, text)));
                check_committed(&commit(&mut lab, overlay));
            } else {
                write(&mut lab, &statements);
            }
            check_rows(&mut lab, "u", expected);
            write(&mut lab, &["DROP TABLE u"]);
        }
    }
}

#[test]
fn sqlite_sequence_never_decreases() {
    let mut lab = shop();
    let table = "CREATE TABLE a(id INTEGER PRIMARY KEY AUTOINCREMENT, x)";
    write(&mut lab, &[table, "INSERT INTO a VALUES(9, 'gone')", "DELETE FROM a"]);
    let overlays = ["a", "b"].map(|x| {
        let rowids = reserve(&mut lab, "a", 1);
        concurrent(&mut lab, rowids, &[&format!("INSERT INTO a(x) VALUES('{x}')")])
    });
    for overlay in overlays.into_iter().rev() {
        check_committed(&commit(&mut lab, overlay));
        assert_eq!(lab.value("shop", "SELECT seq FROM sqlite_sequence"), Value::Integer(11));
    }
    write(&mut lab, &["DELETE FROM a WHERE id = 11", "INSERT INTO a(x) VALUES('c')"]);
    check_rows(&mut lab, "a", "10a 12c");
}

#[test]
fn triggers_use_reserved_rowids() {
    let mut lab = shop();
    let trigger = "CREATE TRIGGER audit AFTER INSERT ON t BEGIN INSERT INTO log VALUES(':' || new.id); END";
    write(&mut lab, &["CREATE TABLE log(x)", trigger]);
    reserve(&mut lab, "t", 8);
    reserve(&mut lab, "log", 8);
    let first = concurrent(&mut lab, 1..5, &["INSERT INTO t(x) VALUES('a'), ('b')"]);
    let second = concurrent(&mut lab, 5..9, &["INSERT INTO t(x) VALUES('c')"]);
    write(&mut lab, &["INSERT INTO t(x) VALUES('d')"]);
    check_committed(&commit(&mut lab, second));
    check_committed(&commit(&mut lab, first));
    check_rows(&mut lab, "t", "1a 3b 5c 9d");
    check_rows(&mut lab, "log", "2:1 4:3 6:5 9:9");
}

#[test]
fn insert_skips_reserved_rowids_that_are_in_use() {
    let mut lab = shop();
    let rowids = reserve(&mut lab, "t", 5);
    write(&mut lab, &["INSERT INTO t VALUES(2, 'a'), (3, 'b')"]);
    let statements = ["INSERT INTO t VALUES(5, 'c')", "REPLACE INTO t(x) VALUES('d'), ('e'), ('f')"];
    let overlay = concurrent(&mut lab, rowids, &statements);
    check_committed(&commit(&mut lab, overlay));
    check_rows(&mut lab, "t", "1d 2a 3b 4e 5c 6f");
}

#[test]
fn taken_rowid_conflicts_whatever_the_conflict_clause() {
    let mut lab = shop();
    let clauses = ["REPLACE", "IGNORE", "FAIL", "ABORT", "ROLLBACK"];
    let mut cases = clauses.map(|clause| ("", format!("INSERT OR {clause} INTO u(x) VALUES('mine')"))).to_vec();
    cases.extend([
        ("ON CONFLICT REPLACE", "INSERT INTO u VALUES(NULL, 'mine')".to_owned()),
        ("AUTOINCREMENT", "REPLACE INTO u SELECT NULL, 'mine'".to_owned()),
        ("", "INSERT INTO u(x) VALUES('mine') ON CONFLICT DO NOTHING".to_owned()),
        ("", "INSERT INTO u(x) VALUES('mine') ON CONFLICT(id) DO UPDATE SET x = excluded.x".to_owned()),
    ]);
    for (keyword, insert) in cases {
        write(&mut lab, &[&format!("CREATE TABLE u(id INTEGER PRIMARY KEY {keyword}, x)")]);
        let rowids = reserve(&mut lab, "u", 1);
        let mut overlay = concurrent(&mut lab, rowids, &[]);
        // No result that the client has seen reveals the collision.
        overlay.run(statement(&insert, vec![]), ResultParts::NOTHING, STAMP, TIME_MAX).result.unwrap();
        write(&mut lab, &["INSERT INTO u VALUES(1, 'theirs')"]);
        check_code(&commit(&mut lab, overlay), Code::Conflict);
        check_rows(&mut lab, "u", "1theirs");
        write(&mut lab, &["DROP TABLE u"]);
    }
}

#[test]
fn reservations_end_with_their_table() {
    let mut lab = shop();
    reserve(&mut lab, "t", 10);
    check_code(&lab.one(sql("shop", &["DROP TABLE t", "SELECT missing"])), Code::SqlError);
    write(&mut lab, &["VACUUM"]);
    let rowids = reserve(&mut lab, "t", 1);
    assert_eq!(rowids, 11..12);
    let overlay = concurrent(&mut lab, rowids, &["INSERT INTO t(x) VALUES('a')"]);
    write(&mut lab, &["ALTER TABLE t RENAME TO u"]);
    check_code(&commit(&mut lab, overlay), Code::Conflict);
    write(&mut lab, &["CREATE TABLE t(x)", "INSERT INTO t VALUES('b')", "INSERT INTO u(x) VALUES('c')"]);
    check_rows(&mut lab, "t", "1b");
    check_rows(&mut lab, "u", "1c");
    reserve(&mut lab, "t", 10);
    write(&mut lab, &["DROP TABLE t"]);
    write(&mut lab, &["CREATE TABLE t(x)"]);
    assert_eq!(reserve(&mut lab, "t", 1), 1..2);
}

#[test]
fn reserves_only_in_tables_with_a_visible_rowid() {
    let mut lab = shop();
    let schema = [
        "CREATE TABLE keyed(x PRIMARY KEY) WITHOUT ROWID",
        "CREATE TABLE hidden(rowid, _rowid_, oid)",
        "CREATE VIEW v AS SELECT 1",
        "CREATE VIRTUAL TABLE f USING fts5(x)",
        "CREATE TABLE \"a\"\"b\"(ROWID)",
        "INSERT INTO \"a\"\"b\" VALUES(100)",
    ];
    write(&mut lab, &schema);
    for table in ["keyed", "hidden", "v", "f", "missing"] {
        check_code(&lab.one(reservation(table, 1, 0)), Code::SqlError);
    }
    assert_eq!(reserve(&mut lab, "a\"b", 1), 2..3);
}

#[test]
fn reserves_negative_rowids_but_never_the_maximum() {
    let mut lab = shop();
    write(&mut lab, &["INSERT INTO t VALUES(-3, 'a')"]);
    let rowids = reserve(&mut lab, "t", 3);
    let overlay = concurrent(&mut lab, rowids, &["INSERT INTO t(x) VALUES('b'), ('c'), ('d')"]);
    write(&mut lab, &["INSERT INTO t(x) VALUES('e')"]);
    check_committed(&commit(&mut lab, overlay));
    check_rows(&mut lab, "t", "-3a -2b -1c 0d 1e");

    write(&mut lab, &[&format!("INSERT INTO t VALUES({}, 'f')", i64::MAX - 3)]);
    for (count, gap) in [(2, 0), (u32::MAX, 0), (1, u32::MAX)] {
        check_code(&lab.one(reservation("t", count, gap)), Code::SqlError);
    }
    let rowids = reserve(&mut lab, "t", 1);
    let mut overlay = concurrent(&mut lab, rowids, &["INSERT INTO t(x) VALUES('g'), ('h')"]);
    run(&mut overlay, "INSERT INTO t(x) VALUES('i')").result.unwrap_err();
    check_committed(&commit(&mut lab, overlay));
    assert_eq!(lab.value("shop", "SELECT max(id) FROM t"), Value::Integer(i64::MAX - 1));
}
