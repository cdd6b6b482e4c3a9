//! Tests of repair: replacing a corrupt database with a peer's copy, and rebuilding mismatched indexes.

use super::scrub::{change_file, shop_path};
use super::*;

/// Makes a table's indexes inconsistent, as if a new SQLite version evaluated an expression differently.
fn corrupt_index(lab: &mut Lab) {
    let (_, path) = shop_path(lab);
    lab.engine = None;
    let connection = open_file(&path);
    connection
        .execute_batch(
            "PRAGMA writable_schema = ON;
             UPDATE sqlite_schema SET sql = replace(sql, '(x + 1)', '(x + 2)') WHERE type = 'index'",
        )
        .unwrap();
    drop(connection);
    lab.restart();
}

#[test]
fn write_rebuilds_mismatched_indexes() {
    let mut lab = Lab::with_database("shop");
    for text in ["CREATE TABLE t(x)", "CREATE INDEX i ON t(x + 1)", "INSERT INTO t VALUES(1), (2), (3)"] {
        results(&lab.one(sql("shop", &[text])));
    }
    lab.engine().checkpoint().unwrap();
    corrupt_index(&mut lab);
    lab.append(sql("shop", &["INSERT INTO t VALUES(4)"]));
    lab.append(sql("shop", &["DELETE FROM t WHERE x = 2"]));
    let applied = lab.catch_up(100);
    assert!(applied.iter().all(|applied| matches!(applied.outcome, Some(Ok(_)))), "{applied:?}");
    assert_eq!(lab.value("shop", "SELECT group_concat(x) FROM t WHERE x + 2 > 0"), Value::Text("1,3,4".to_owned()));
    assert!(lab.engine().scheduler.corrupt().is_empty());
}

#[test]
fn read_reports_an_index_entry_without_a_row() {
    let mut lab = Lab::with_database("shop");
    play(&mut lab, "CREATE TABLE t(x, y) && CREATE INDEX i ON t(x) WHERE x > 0 && INSERT INTO t VALUES(1, 1)");
    lab.engine().checkpoint().unwrap();
    let (_, path) = shop_path(&mut lab);
    lab.engine = None;
    let edit = |from, to| {
        format!(
            "PRAGMA writable_schema = ON; UPDATE sqlite_schema SET sql = replace(sql, '{from}', '{to}') WHERE name = 'i';
             PRAGMA writable_schema = RESET;"
        )
    };
    open_file(&path).execute_batch(&(edit('>', '<') + "DELETE FROM t WHERE y;" + &edit('<', '>'))).unwrap();
    lab.restart();
    play(&mut lab, "SELECT y FROM t INDEXED BY i WHERE x > 0 !> found inconsistent data");
    assert!(lab.engine().scheduler.corrupt().is_empty());
}

/// Returns a lab with a corrupt, fenced database, a second lab with an intact copy, and the database's ID.
fn corrupt() -> (Lab, Lab, DatabaseId) {
    let mut lab = shop();
    let rows = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 300) SELECT i, 'x' || i FROM n";
    results(&lab.one(sql("shop", &[&format!("INSERT INTO t {rows}")])));
    lab.one(create("other"));
    lab.engine().checkpoint().unwrap();
    let healthy = lab.replica(100);
    let id = lab.engine().readers().catalogue.resolve(&name("shop")).unwrap().unwrap();
    // Corrupt a leaf page of the table. Search from the end, because the schema comes first in the file.
    change_file(&mut lab, id, |bytes| {
        let leaf =
            bytes.windows(4).rposition(|window| window == b"x150").expect("the value is in the table") / 4096 * 4096;
        bytes[leaf..leaf + 64].fill(0xa5);
    });
    lab.append(sql("shop", &["UPDATE t SET x = x || 'y'"]));
    let applied = lab.pull(100).applied;
    check_code(&applied[0], Code::DatabaseFenced);
    assert_eq!(lab.engine().scheduler.corrupt().keys().collect::<Vec<_>>(), [&id]);
    (lab, healthy, id)
}

/// Copies the database from `healthy`, after it has applied the first `upto` entries of `lab`'s log.
fn copy_from(healthy: Lab, lab: &Lab, id: DatabaseId, after: Slot, upto: usize) -> (Lab, PathBuf) {
    let mut healthy = healthy.with_log_of(lab);
    healthy.log.truncate(upto);
    healthy.catch_up(100);
    let copy = lab.databases().join("copy.tmp");
    healthy.engine().readers().images.copy_database(id, after, &copy, &mut |_| Ok(())).unwrap().unwrap();
    (healthy, copy)
}

#[test]
fn peer_copy_replaces_corrupt_database_while_entries_wait() {
    for ahead in 0..=3 {
        let (mut lab, healthy, id) = corrupt();
        let after = lab.engine().begin_repair(id).unwrap().unwrap();
        assert_eq!(after, Slot(lab.log.len() as u64));
        for text in ["INSERT INTO t VALUES(1000, 'a')", "DELETE FROM t WHERE id < 10", "SELECT count(*) FROM t"] {
            lab.append(sql("shop", &[text]));
        }
        lab.append(sql("other", &["CREATE TABLE o(x)"]));
        let applied = lab.pull(100).applied;
        assert_eq!(applied.len(), 1, "the other database does not wait");
        assert_eq!(lab.engine().checkpoint().unwrap(), after, "the durable mark stays below the waiting entries");
        // The copy may already contain some of the waiting entries.
        let (healthy, copy) = copy_from(healthy, &lab, id, after, after.0 as usize + ahead);
        assert_eq!(lab.engine().end_repair(id, after.previous(), Some(&copy)).unwrap(), None, "that copy is too old");
        assert!(lab.engine().end_repair(id, after, Some(&copy)).unwrap().is_some());
        let applied = lab.pull(100).applied;
        assert_eq!(applied.len(), 3);
        assert_eq!(results(&applied[2])[0].rows, [[Value::Integer(292)]]);
        let mut healthy = healthy.with_log_of(&lab);
        for _ in 0..2 {
            assert!(lab.engine().scheduler.corrupt().is_empty());
            for text in ["UPDATE t SET x = 'z' || id", "DELETE FROM t WHERE id % 3 = 0"] {
                results(&lab.one(sql("shop", &[text])));
            }
            healthy = healthy.with_log_of(&lab);
            healthy.catch_up(100);
            let known = lab.fingerprints();
            assert!(known.iter().all(|known| healthy.fingerprints().contains(known)));
            lab.restart();
        }
    }
}

/// A keyless write stores no outcome, so its client would otherwise wait until it times out.
#[test]
fn voided_entry_is_rejected_even_if_the_copy_is_past_it() {
    let (mut lab, healthy, id) = corrupt();
    let after = lab.engine().begin_repair(id).unwrap().unwrap();
    lab.append_numbered(1, 1, sql("shop", &["DELETE FROM t"]));
    lab.log.last_mut().unwrap().voided = true;
    assert!(lab.pull(100).applied.is_empty());
    let (_, copy) = copy_from(healthy, &lab, id, after, lab.log.len());
    assert!(lab.engine().end_repair(id, after, Some(&copy)).unwrap().is_some());
    check_code(&lab.pull(100).applied[0], Code::Voided);
}

/// In SQLite's default rollback journal mode, a writer would wait for all readers.
#[test]
fn reader_does_not_block_writer_after_repair() {
    let (mut lab, healthy, id) = corrupt();
    let after = lab.engine().begin_repair(id).unwrap().unwrap();
    let (_, copy) = copy_from(healthy, &lab, id, after, after.0 as usize);
    assert!(lab.engine().end_repair(id, after, Some(&copy)).unwrap().is_some());
    lab.pull(1);
    let (_, path) = shop_path(&mut lab);
    let flags = rusqlite::OpenFlags::SQLITE_OPEN_READ_ONLY;
    let reader = rusqlite::Connection::open_with_flags_and_vfs(path, flags, c"d3b").unwrap();
    reader.execute_batch("BEGIN; SELECT * FROM t").unwrap();
    results(&lab.one(sql("shop", &["DELETE FROM t"])));
}

#[test]
fn drop_or_replace_abandons_repair() {
    for change in [delete("shop"), upload("shop", None, InsertMode::Replace)] {
        let (mut lab, healthy, id) = corrupt();
        let after = lab.engine().begin_repair(id).unwrap().unwrap();
        lab.append(sql("shop", &["DELETE FROM t"]));
        lab.append(change);
        let applied = lab.pull(100).applied;
        check_code(&applied[0], Code::DatabaseFenced);
        assert!(matches!(applied[1].outcome, Some(Ok(_))), "{applied:?}");
        let (_, copy) = copy_from(healthy, &lab, id, after, after.0 as usize);
        assert_eq!(lab.engine().end_repair(id, after, Some(&copy)).unwrap(), None);
        assert_eq!(lab.engine().begin_repair(id).unwrap(), None, "the database no longer exists");
    }
}
