//! Crash recovery tests: between transactions, with some databases ahead of others, and during database creation.

use super::*;
use crate::database::keys::requests::KEY_RETENTION_MS;

/// Appends a mixed workload: creates, writes, replacements, renames, drops, duplicate keys, rejections and media.
fn append_mixed_workload(lab: &mut Lab) {
    let image = lab.blob(&database_file("CREATE TABLE t(id INTEGER PRIMARY KEY, x UNIQUE)"));
    for round in 0..3 {
        for database in ["a", "b"] {
            lab.append(upload(database, Some(image), InsertMode::Replace));
            lab.append_keyed(
                &format!("{round}{database}"),
                sql(database, &["INSERT INTO t(x) VALUES('one') RETURNING id"]),
            );
            lab.append(sql(database, &["INSERT INTO t(x) VALUES(datetime('now'))"]));
            lab.append(sql(database, &["INSERT OR ROLLBACK INTO t(x) VALUES('one')"]));
            lab.append(sql(database, &["INSERT INTO t(x) VALUES(random())"]));
            let blob = BlobReference { digest: Digest::of(&[round]), size: 1 };
            let change = MediaChange::Upload { file_id: file_id("f"), blob, media_type: String::new() };
            lab.append(with_media(sql(database, &[]), change));
            lab.append_bytes(None);
        }
        lab.append(upload("a", Some(image), InsertMode::Replace));
        lab.append_keyed(&format!("{round}a"), sql("a", &["INSERT INTO t(x) VALUES('one') RETURNING id"]));
        lab.append(sql("nowhere", &["SELECT 1"]));
        lab.append(delete("b"));
        lab.append(sql("b", &["SELECT 1"]));
        lab.append(create("c"));
        lab.append(sql("c", &["CREATE TABLE IF NOT EXISTS t(x)"]));
        lab.append(rename("c", "b"));
        lab.append_keyed(&format!("{round}b"), sql("b", &["INSERT INTO t(x) VALUES('one') RETURNING id"]));
        lab.append(sql("c", &["SELECT 1"]));
        lab.append(if round == 1 { delete("b") } else { rename("b", "c") });
        if round == 1 {
            lab.append(create("d"));
            lab.append(rename_over("d", "a"));
        }
    }
}

/// Dumps the schemas and rows of all databases and the catalogue, including internal tables except for the durable
/// mark, history and watermarks.
pub(super) fn content(lab: &Lab) -> Vec<String> {
    let mut all = Vec::new();
    for file in lab.file_names() {
        let connection = open_file(lab.databases().join(&file));
        let mut tables: Vec<String> = connection
            .prepare("SELECT name FROM sqlite_schema WHERE type = 'table' ORDER BY name")
            .unwrap()
            .query_map([], |row| row.get(0))
            .unwrap()
            .map(Result::unwrap)
            .collect();
        let local = ["sqlite_d3b_checkpoint", "sqlite_d3b_history", "sqlite_d3b_watermarks", "sqlite_d3b_with_media"];
        tables.retain(|table| !local.contains(&&**table));
        tables.push("sqlite_schema".to_owned());
        for table in tables {
            let rows = if table == "sqlite_d3b_dropped_requests" {
                // Replicas delete expired rows at different times.
                let now_ms = lab.log.last().map_or(0, |entry| entry.time_ms);
                read_rows(&connection, &format!("SELECT * FROM {table} WHERE time_ms >= {now_ms} - {KEY_RETENTION_MS}"))
                    .unwrap()
            } else {
                rows_of(&connection, &table)
            };
            all.extend(rows.into_iter().map(|row| format!("{file} {table} {row}")));
        }
    }
    all
}

/// Dumps a table's rows with their rowids, sorted. Page numbers are omitted from the schema. An unreadable virtual
/// table yields its error.
pub(super) fn rows_of(connection: &rusqlite::Connection, table: &str) -> Vec<String> {
    let columns = if table == "sqlite_schema" { "rowid, type, name, tbl_name, sql" } else { "rowid, *" };
    let name = table.replace('"', "\"\"");
    // Not every table has a rowid.
    let rows = read_rows(connection, &format!("SELECT {columns} FROM \"{name}\""))
        .or_else(|_| read_rows(connection, &format!("SELECT * FROM \"{name}\"")));
    rows.unwrap_or_else(|error| vec![error.to_string()])
}

/// The rows of a query, sorted.
pub(super) fn read_rows(connection: &rusqlite::Connection, sql: &str) -> rusqlite::Result<Vec<String>> {
    let mut statement = connection.prepare(sql)?;
    let width = statement.column_count();
    let mut rows = statement.query([])?;
    let mut all = Vec::new();
    while let Some(row) = rows.next()? {
        let values: Vec<_> = (0..width).map(|column| row.get_ref(column).unwrap()).collect();
        all.push(format!("{values:?}"));
    }
    all.sort();
    Ok(all)
}

/// The reference state to which all other labs must converge.
fn reference() -> (Lab, Vec<Applied>) {
    let mut lab = Lab::in_memory(Options::default());
    append_mixed_workload(&mut lab);
    let applied = lab.catch_up(1000);
    lab.engine().checkpoint().unwrap();
    (lab, applied)
}

/// Checks that reapplied entries have their original outcome, or none.
#[track_caller]
fn check_outcomes(found: &[Applied], expected: &[Applied]) {
    for applied in found {
        let before = &expected[usize::try_from(applied.slot.0).unwrap() - 1];
        assert_eq!(applied.slot, before.slot);
        assert_eq!(applied.database, before.database, "slot {}", applied.slot);
        if applied.outcome.is_some() {
            assert_eq!(applied.outcome, before.outcome, "slot {}", applied.slot);
            assert_eq!(applied.executed_at, before.executed_at);
        }
    }
}

#[test]
fn recovers_from_restart_at_any_slot() {
    let (reference, expected) = reference();
    for stop in (1..reference.log.len()).step_by(d3b::effort::size(2, 1)) {
        let mut lab = Lab::in_memory(Options::default()).with_log_of(&reference);
        check_outcomes(&lab.pull(stop).applied, &expected);
        if stop % 3 == 0 {
            lab.engine().checkpoint().unwrap();
        }
        let durable = lab.engine().resume_after();
        lab.restart();
        assert_eq!(lab.engine().resume_after(), durable);
        check_outcomes(&lab.catch_up(5), &expected);
        lab.engine().checkpoint().unwrap();
        assert_eq!(content(&lab), content(&reference), "stopped after {stop}");
    }
}

#[test]
fn recovers_from_crash_at_any_write() {
    let (reference, expected) = reference();
    let expected_content = content(&reference);
    for writes in (0..).step_by(d3b::effort::size(5, 1)) {
        let mut lab = Lab::in_memory(Options::default()).with_log_of(&reference);
        check_outcomes(&lab.pull(7).applied, &expected);
        d3b_sqlite::testing::fail_writes_after(Some(writes));
        let result = lab.try_pull(12);
        let crashed = result.is_err() || lab.engine().scheduler.load().suspended > 0;
        lab.engine = None;
        d3b_sqlite::testing::fail_writes_after(None);
        check_outcomes(&result.map_or(Vec::new(), |progress| progress.applied), &expected);
        lab.restart();
        check_outcomes(&lab.catch_up(5), &expected);
        lab.engine().checkpoint().unwrap();
        assert_eq!(content(&lab), expected_content, "crashed at write {writes}");
        if !crashed {
            assert!(writes > 20, "the batch has writes: {writes}");
            break;
        }
    }
}

#[test]
fn recovers_with_databases_ahead_of_or_behind_catalogue() {
    let (reference, expected) = reference();
    let catalogue = format!("{}.sqlite3", DatabaseId::catalogue());
    for (early, late) in [(3, 20), (8, 18), (10, 40), (17, 45), (1, 50)] {
        for catalogue_is_ahead in [false, true] {
            let mut lab = Lab::in_memory(Options::default()).with_log_of(&reference);
            lab.pull(early);
            let old = lab.directory.path().join("old");
            let new = lab.directory.path().join("new");
            copy_directory(&lab.databases(), &old);
            lab.pull(late - early);
            copy_directory(&lab.databases(), &new);
            // After a power failure each database may be at a different slot, and synced files still exist.
            let (base, other) = if catalogue_is_ahead { (&old, &new) } else { (&new, &old) };
            let mixed = lab.directory.path().join("mixed");
            copy_directory(&new, &mixed);
            for entry in fs::read_dir(base).unwrap() {
                let entry = entry.unwrap();
                fs::copy(entry.path(), mixed.join(entry.file_name())).unwrap();
            }
            for suffix in ["", "-wal", "-shm", "-sums"] {
                let file = format!("{catalogue}{suffix}");
                let _ = fs::remove_file(mixed.join(&file));
                if other.join(&file).exists() {
                    fs::copy(other.join(&file), mixed.join(&file)).unwrap();
                }
            }
            lab.restart_from(&mixed);
            assert_eq!(lab.engine().resume_after(), Slot::ZERO);
            check_outcomes(&lab.catch_up(7), &expected);
            lab.engine().checkpoint().unwrap();
            assert_eq!(content(&lab), content(&reference), "{early} {late} {catalogue_is_ahead}");
        }
    }
}

#[test]
fn removes_incomplete_files_at_startup() {
    let mut lab = Lab::new();
    fs::write(lab.databases().join("abc.tmp"), b"half").unwrap();
    fs::write(lab.databases().join("abc.tmp-wal"), b"half").unwrap();
    lab.restart();
    let left = fs::read_dir(lab.databases()).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    assert_eq!(left.filter(|name| name.starts_with("abc")).collect::<Vec<_>>(), Vec::<String>::new());
}

#[test]
fn durable_mark_advances_only_at_checkpoints() {
    let mut lab = Lab::with_database("shop");
    assert_eq!(lab.engine().resume_after(), Slot::ZERO);
    assert_eq!(lab.engine().checkpoint().unwrap(), Slot(1));
    lab.one(sql("shop", &["CREATE TABLE t(x)"]));
    lab.append_bytes(None);
    lab.catch_up(10);
    assert_eq!(lab.engine().resume_after(), Slot(1));
    lab.restart();
    assert_eq!((lab.engine().resume_after(), lab.engine().applied()), (Slot(1), Slot(1)));
    lab.catch_up(10);
    assert_eq!(lab.engine().checkpoint().unwrap(), Slot(3));
    lab.restart();
    assert_eq!(lab.engine().resume_after(), Slot(3));
}

#[test]
fn fences_corrupt_database_and_serves_the_others() {
    let mut lab = Lab::new();
    let (broken, _) = catalogue_result(&lab.one(create("broken")));
    lab.one(create("whole"));
    lab.one(sql("broken", &["CREATE TABLE t(x)"]));
    lab.engine().checkpoint().unwrap();
    lab.engine = None;
    let path = crate::database::path(&lab.databases(), broken);
    let mut bytes = fs::read(&path).unwrap();
    for byte in &mut bytes[100..] {
        *byte = 0xa5;
    }
    fs::write(&path, bytes).unwrap();
    lab.restart();
    lab.append(sql("broken", &["INSERT INTO t VALUES(1)"]));
    lab.append(sql("whole", &["CREATE TABLE t(x)"]));
    lab.append(sql("broken", &["INSERT INTO t VALUES(2)"]));
    let applied = lab.catch_up(10);
    check_code(&applied[0], Code::DatabaseFenced);
    results(&applied[1]);
    check_code(&applied[2], Code::DatabaseFenced);
    lab.engine().checkpoint().unwrap();
    lab.restart();
    check_code(&lab.one(sql("broken", &["SELECT 1"])), Code::DatabaseFenced);
    lab.one(upload("broken", None, InsertMode::Replace));
    check_code(&lab.one(sql("broken", &["SELECT 1"])), Code::DatabaseFenced);
    // Peers may have keys that this replica has lost.
    lab.one(delete("broken"));
    lab.one(create("broken"));
    check_code(&lab.one(sql("broken", &["SELECT 1"])), Code::DatabaseFenced);
    lab.one(discard("broken"));
    lab.engine().checkpoint().unwrap();
    lab.one(create("broken"));
    results(&lab.one(sql("broken", &["SELECT 1"])));
    lab.engine().checkpoint().unwrap();
    assert!(!path.exists());
}

#[test]
fn missing_file_fences_its_database() {
    let mut lab = Lab::new();
    let (gone, _) = catalogue_result(&lab.one(create("gone")));
    lab.engine().checkpoint().unwrap();
    lab.engine = None;
    fs::remove_file(crate::database::path(&lab.databases(), gone)).unwrap();
    lab.restart();
    check_code(&lab.one(sql("gone", &["SELECT 1"])), Code::DatabaseFenced);
}

#[test]
fn durable_mark_waits_for_unsynced_entries_of_earlier_process() {
    let mut lab = Lab::with_database("shop");
    let id = lab.one(sql("shop", &["CREATE TABLE t(x)"])).database.unwrap();
    lab.engine().checkpoint().unwrap();
    assert!(!lab.engine().checkpointer.dirty.contains_key(&id));
    results(&lab.one(sql("shop", &["INSERT INTO t VALUES(1)"])));
    assert!(lab.engine().checkpointer.dirty.contains_key(&id));
    // Only the process is killed, not the machine: the entry is in the WAL but not synced.
    lab.restart();
    lab.catch_up(10);
    assert!(
        lab.engine().checkpointer.dirty.contains_key(&id),
        "the durable mark would pass an entry that a power failure could lose"
    );
    lab.engine().checkpoint().unwrap();
    assert!(!lab.engine().checkpointer.dirty.contains_key(&id));
}

#[test]
fn checkpoint_covers_entries_applied_before_it_started() {
    let mut lab = Lab::with_database("shop");
    let id = lab.one(sql("shop", &["CREATE TABLE t(x)"])).database.unwrap();
    let started_at = lab.engine().applied();
    let mut work = lab.engine().begin_checkpoint();
    results(&lab.one(sql("shop", &["INSERT INTO t VALUES(1)"])));
    work.run();
    assert_eq!(lab.engine().end_checkpoint(work).unwrap(), started_at, "a power failure could lose the later entry");
    assert!(lab.engine().checkpointer.dirty.contains_key(&id));
    assert_eq!(lab.engine().resume_after(), started_at);
    // A checkpoint that never ran has synced nothing.
    drop(lab.engine().begin_checkpoint());
    assert!(lab.engine().checkpointer.dirty.contains_key(&id));
    let work = lab.engine().begin_checkpoint();
    let applied = lab.engine().applied();
    assert_eq!(lab.engine().end_checkpoint(work).unwrap(), applied);
    assert!(!lab.engine().checkpointer.dirty.contains_key(&id));
}

/// SQLite ignores a failed sync in the automatic checkpoint after a commit. The next sync succeeds even though data may
/// be lost.
#[test]
fn after_a_failed_sync_the_wal_is_checkpointed_and_truncated() {
    let mut lab = Lab::with_database("shop");
    let id = lab.one(sql("shop", &["CREATE TABLE t(x)"])).database.unwrap();
    lab.open_database(id).checkpoint_on_every_commit().unwrap();
    results(&lab.one(sql("shop", &["INSERT INTO t VALUES(1)"])));
    d3b_sqlite::testing::fail_next_sync();
    results(&lab.one(sql("shop", &["INSERT INTO t VALUES(2)"])));
    let wal = lab.wal_path(id);
    assert_eq!(wal.metadata().unwrap().len(), 0, "nothing may depend on the unsynced WAL");
    assert_eq!(lab.value("shop", "SELECT count(*) FROM t"), Value::Integer(2));
}

#[test]
fn a_failed_sync_in_a_fenced_database_does_not_hold_back_the_durable_mark() {
    let mut lab = Lab::with_database("shop");
    let id = lab.one(sql("shop", &["CREATE TABLE t(x)"])).database.unwrap();
    lab.open_database(id).checkpoint_on_every_commit().unwrap();
    lab.append(sql("shop", &["INSERT INTO t VALUES(1)"]));
    let engine = lab.engine.as_mut().unwrap();
    engine.queue([lab.log.last().unwrap().borrow()]).unwrap();
    let mut job = engine.next_job().unwrap().unwrap();
    engine.set_corrupt(id, "found during the job".to_owned()).unwrap();
    d3b_sqlite::testing::fail_next_sync();
    job.run(&lab.files);
    engine.end_job(job).unwrap();
    assert!(engine.next_job().unwrap().is_none());
    assert_eq!(engine.checkpoint().unwrap(), engine.queued());
}
