//! Replicated SQL cannot observe page numbers, which differ between replicas.

use std::time::Duration;

use d3b::ResultParts;

use super::*;
use crate::overlay::StepStamp;

#[test]
fn commit_that_read_schema_succeeds_despite_different_page_numbers() {
    let mut lab = shop();
    let mut other = lab.replica(1);
    // Shift the page numbers of later tables on one replica, as a repair might.
    other.engine = None;
    let file = open_file(crate::database::path(&other.databases(), lab.id("shop")));
    file.execute_batch("CREATE TABLE pad(x)").unwrap();
    file.execute_batch("PRAGMA writable_schema = ON; DELETE FROM sqlite_schema WHERE name = 'pad'").unwrap();
    drop(file);
    other.restart();
    lab.one(sql("shop", &["CREATE TABLE later(x)"]));

    let mut overlay = lab.begin("shop", true);
    for text in ["SELECT * FROM sqlite_master", "INSERT INTO t(x) VALUES('paid')"] {
        let stamp = StepStamp { time_ms: 1, seed: 2 };
        overlay.run(statement(text, vec![]), ResultParts::ALL, stamp, Duration::from_secs(60)).result.unwrap();
    }
    lab.one(sql("shop", &["INSERT INTO later VALUES(1)"]));
    results(&lab.one(commit_of(overlay)));
    let mut other = other.with_log_of(&lab);
    results(other.catch_up(10).last().unwrap());
    assert_eq!(other.fingerprints(), lab.fingerprints());
}

#[test]
fn no_replicated_statement_sees_a_page_number() {
    play(
        &mut shop(),
        "SELECT rootpage > 1 FROM sqlite_master WHERE name = 't' => 1
         SELECT 1 && SELECT * FROM sqlite_schema WHERE name = 't' => table|t|t|Null|CREATE TABLE t(id INTEGER PRIMARY KEY, x UNIQUE)
         INSERT INTO t(x) SELECT rootpage FROM sqlite_master !> rootpage differs
         SELECT 1 && SELECT name FROM main.sqlite_schema WHERE \"RootPage\" > 0 !> rootpage differs
         CREATE TABLE copy(type text, name text, tbl_name text, rootpage int, sql text)
         INSERT INTO copy SELECT * FROM sqlite_master
         CREATE TABLE made AS SELECT * FROM sqlite_master
         CREATE VIEW pages AS SELECT rootpage AS page FROM sqlite_master
         INSERT INTO t(x) SELECT page FROM pages
         CREATE TRIGGER note AFTER INSERT ON made BEGIN INSERT INTO t(x) SELECT rootpage FROM sqlite_master; END
         INSERT INTO made DEFAULT VALUES
         SELECT count(*) > 0, count(x), (SELECT count(rootpage) FROM copy), (SELECT count(rootpage) FROM made) FROM t => 1|0|0|0
         SELECT 1 && SELECT count(*) > 0 FROM copy JOIN made USING(name) => 1",
    );
}

/// This authorizer lets names resolve, and only objects when it is asked again.
#[test]
fn reads_of_local_state_are_also_authorized_when_their_code_is_generated() {
    use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
    let query = |sql, verdict| {
        let mut connection = rusqlite::Connection::open_in_memory().unwrap();
        connection.execute_batch("PRAGMA writable_schema=ON; CREATE TABLE t(x); CREATE TABLE sqlite_d3b_t(x)").unwrap();
        connection.prepare(sql).unwrap();
        let mut is_resolved = false;
        let authorizer = move |context: AuthContext<'_>| match context.action {
            AuthAction::Pragma { .. } => Authorization::Ignore,
            AuthAction::Read { .. } | AuthAction::Unknown { .. } if std::mem::replace(&mut is_resolved, true) => {
                verdict
            }
            _ => Authorization::Allow,
        };
        connection.authorizer(Some(authorizer)).unwrap();
        connection.query_row(sql, [], |row| row.get::<_, Option<i64>>(0)).map_err(|error| error.to_string())
    };
    assert_eq!(query("SELECT rootpage FROM sqlite_schema", Authorization::Allow), Ok(Some(2)));
    assert_eq!(query("SELECT rootpage FROM sqlite_schema", Authorization::Ignore), Ok(None));
    assert_eq!(query("SELECT max(x) FROM t", Authorization::Deny), Ok(None));
    for sql in ["SELECT page_count FROM pragma_page_count", "SELECT max(x) FROM sqlite_d3b_t"] {
        assert!(query(sql, Authorization::Deny).unwrap_err().contains("not authorized"), "{sql}");
    }
}

/// With auto_vacuum, SQLite itself must read `rootpage` to move the last root page into the gap.
#[test]
fn drop_table_still_moves_root_pages() {
    let mut lab = Lab::new();
    let schema = "PRAGMA auto_vacuum = FULL; CREATE TABLE first(x); CREATE TABLE last(x); INSERT INTO last VALUES(5)";
    let blob = lab.blob(&database_file(schema));
    catalogue_result(&lab.one(upload("shop", Some(blob), InsertMode::CreateOnly)));
    play(
        &mut lab,
        "PRAGMA auto_vacuum => 1\n DROP TABLE first\n PRAGMA integrity_check => ok\n SELECT x FROM last => 5",
    );
}
