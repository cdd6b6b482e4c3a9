//! Tests of restoring backups.

use std::cell::Cell;

use d3b::lineage::RestoreOrigin;
use d3b::restore::{RestoreManifest, RestoredDatabase};
use d3b::script::ScriptText;

use super::crash::content;
use super::*;
use crate::reader::progress::CROWDED_BYTES;

/// A lab with two databases, idempotency keys, media, and one dropped database.
fn old_cluster() -> Lab {
    let mut lab = Lab::in_memory(Options::default());
    // Two clusters never use the same key for different requests.
    lab.keys = 1_000;
    let image = lab.blob(&database_file("CREATE TABLE t(id INTEGER PRIMARY KEY, x UNIQUE)"));
    for database in ["a", "b", "gone"] {
        lab.append(upload(database, Some(image), InsertMode::Replace));
        lab.append_keyed(database, sql(database, &["INSERT INTO t(x) VALUES('one') RETURNING id, x"]));
        lab.append(sql(database, &["INSERT INTO t(x) VALUES(random())"]));
    }
    let blob = BlobReference { digest: Digest::of(b"cat"), size: 3 };
    let change = MediaChange::Upload { file_id: file_id("cat"), blob, media_type: String::new() };
    lab.append(with_media(sql("a", &[]), change));
    lab.append(delete("gone"));
    lab.catch_up(100);
    lab
}

/// Backs up a lab, and stores the files as blobs of another lab.
pub(super) fn back_up(from: &mut Lab, to: &mut Lab) -> BlobReference {
    let source = from.engine().begin_snapshot().unwrap();
    let directory = directory_in_memory();
    let path = |id: DatabaseId| directory.path().join(id.to_string());
    let mut pace = |_| Ok(());
    let mut databases = Vec::new();
    for (one, image) in source.images().unwrap() {
        source.copy(&one, image.unwrap(), &path(one.id), &mut pace).unwrap();
        let file = to.blob(&fs::read(path(one.id)).unwrap());
        databases.push(RestoredDatabase { id: one.id, name: one.name, file });
    }
    let catalogue = databases.remove(0).file;
    let manifest = RestoreManifest { cluster: String::new(), slot: source.slot(), catalogue, databases, media: vec![] };
    to.blob(&manifest.encode())
}

pub(super) fn restore(manifest: BlobReference) -> Operation {
    Operation::Catalogue(CatalogueOperation::Restore { manifest })
}

fn count(lab: &mut Lab, database: &str) -> Value {
    lab.value(database, "SELECT count(*) FROM t")
}

#[test]
fn restores_all_rows_and_keys() {
    let mut old = old_cluster();
    let mut lab = Lab::in_memory(Options::default());
    let manifest = back_up(&mut old, &mut lab);
    catalogue_result(&lab.one_keyed("the restore", restore(manifest)));
    let rows = |lab: &mut Lab, sql| lab.rows("schemas", sql);
    let shown = "SELECT name, owner, fileid, created FROM tables ORDER BY name";
    assert_eq!(rows(&mut lab, shown), rows(&mut old, shown));
    for database in ["a", "b"] {
        let all = "SELECT rowid, x FROM t";
        assert_eq!(lab.rows(database, all), old.rows(database, all));
        // A retried request gets the stored result.
        let insert = sql(database, &["INSERT INTO t(x) VALUES('one') RETURNING id, x"]);
        let again = lab.one_keyed(database, insert.clone());
        let before = old.one_keyed(database, insert);
        assert_eq!((&again.outcome, again.executed_at), (&before.outcome, Slot(1)));
        assert_eq!(count(&mut lab, database), Value::Integer(2));
        // New keys do not collide with those of the other log.
        results(&lab.one(sql(database, &["INSERT INTO t(x) VALUES('new')"])));
    }
    check_code(&lab.one(sql("gone", &["SELECT 1"])), Code::DatabaseNotFound);
    let mut media = Vec::new();
    crate::MediaScan::default()
        .advance(lab.engine(), &|| false, &mut |reference| media.push(reference.digest))
        .unwrap();
    assert_eq!(media, [Digest::of(b"cat")]);
    // The key of the restore itself is stored too.
    assert_eq!(lab.one_keyed("the restore", restore(manifest)).executed_at, Slot(1));
    let other = lab.replica(1);
    assert_eq!(content(&other), content(&lab));
}

#[test]
fn restored_database_has_only_the_keys_in_its_backup() {
    let mut lab = Lab::in_memory(Options::default());
    let insert = || sql("shop", &["INSERT INTO t VALUES(1)"]);
    let (id, _) = catalogue_result(&lab.one(create("shop")));
    results(&lab.one(sql("shop", &["CREATE TABLE t(x)"])));
    results(&lab.one_keyed("in the backup", insert()));
    let copy = lab.directory.path().join("copy");
    lab.engine().readers().images.copy_database(id, Slot::ZERO, &copy, &mut |_| Ok(())).unwrap().unwrap();
    results(&lab.one_keyed("after the backup", insert()));
    catalogue_result(&lab.one(delete("shop")));
    check_code(&lab.one_keyed("rejected", insert()), Code::DatabaseNotFound);
    let restore = CatalogueChange::RestoreDatabase {
        name: name("shop"),
        owner: String::new(),
        file_id: file_id("shop"),
        blob: lab.blob(&fs::read(copy).unwrap()),
        media: Vec::new(),
        origin: Box::new(RestoreOrigin::Backup),
    };
    catalogue_result(&lab.one(Operation::from(restore)));
    for (key, rows) in [("in the backup", 1), ("after the backup", 2), ("rejected", 3)] {
        results(&lab.one_keyed(key, insert()));
        assert_eq!(count(&mut lab, "shop"), Value::Integer(rows), "{key}");
    }
}

#[test]
fn restores_backup_of_restored_cluster() {
    let mut old = old_cluster();
    let mut middle = Lab::in_memory(Options::default());
    middle.keys = 2_000;
    let manifest = back_up(&mut old, &mut middle);
    middle.one(restore(manifest));
    results(&middle.one_keyed("later", sql("a", &["INSERT INTO t(x) VALUES('later')"])));
    let mut lab = Lab::in_memory(Options::default());
    let manifest = back_up(&mut middle, &mut lab);
    catalogue_result(&lab.one(restore(manifest)));
    let insert = "INSERT INTO t(x) VALUES('one') RETURNING id, x";
    let again = lab.one_keyed("a", sql("a", &[insert]));
    assert_eq!((again.outcome, again.executed_at), (old.one_keyed("a", sql("a", &[insert])).outcome, Slot(1)));
    assert_eq!(lab.one_keyed("later", sql("a", &["INSERT INTO t(x) VALUES('later')"])).executed_at, Slot(1));
    assert_eq!(count(&mut lab, "a"), Value::Integer(3));
}

#[test]
fn restore_requires_empty_catalogue() {
    let mut old = old_cluster();
    let mut lab = Lab::in_memory(Options::default());
    let manifest = back_up(&mut old, &mut lab);
    catalogue_result(&lab.one(create("live")));
    let files = std::mem::take(&mut lab.files);
    // It is rejected before any file is needed.
    check_code(&lab.one(restore(manifest)), Code::Exists);
    assert_eq!(lab.file_names().len(), 2);
    catalogue_result(&lab.one(delete("live")));
    lab.files = files;
    catalogue_result(&lab.one(restore(manifest)));
    check_code(&lab.one(restore(manifest)), Code::Exists);
    // The files of the dropped databases still exist when the backup is restored again.
    for database in ["a", "b"] {
        catalogue_result(&lab.one(delete(database)));
    }
    catalogue_result(&lab.one(restore(manifest)));
    lab.engine().checkpoint().unwrap();
    assert_eq!(count(&mut lab, "a"), Value::Integer(2));
    assert_eq!(lab.file_names().len(), 3);
}

#[test]
fn restore_waits_for_its_files() {
    let mut old = old_cluster();
    let mut lab = Lab::in_memory(Options::default());
    let manifest = back_up(&mut old, &mut lab);
    let mut files = std::mem::take(&mut lab.files);
    lab.append(restore(manifest));
    let mut waits = Vec::new();
    while let Some((slot, blob)) = lab.pull(1).needs_blob {
        assert_eq!(slot, Slot(1));
        lab.files.0.insert(blob.digest, files.0.remove(&blob.digest).unwrap());
        waits.push(blob);
    }
    assert_eq!((waits[0], waits.len()), (manifest, 4));
    assert_eq!(count(&mut lab, "b"), Value::Integer(2));
}

#[test]
fn rejects_invalid_backup_without_leftovers() {
    let mut old = old_cluster();
    let mut lab = Lab::in_memory(Options::default());
    let good = back_up(&mut old, &mut lab);
    let bytes = fs::read(&lab.files.0[&good.digest]).unwrap();
    let good = RestoreManifest::decode(&bytes).unwrap();
    let plain = lab.blob(&database_file("CREATE TABLE t(x)"));
    let cut = fs::read(&lab.files.0[&good.databases[1].file.digest]).unwrap();
    let cut = lab.blob(&cut[..cut.len() - 1000]);
    let reference = {
        let directory = TempDir::new().unwrap();
        let path = directory.path().join("x");
        fs::copy(&lab.files.0[&good.databases[1].file.digest], &path).unwrap();
        let connection = rusqlite::Connection::open(&path).unwrap();
        connection.execute_batch("CREATE TABLE g(x REFERENCES sqlite_d3b_media(file_id))").unwrap();
        connection.close().unwrap();
        lab.blob(&fs::read(&path).unwrap())
    };
    let of = |change: &dyn Fn(&mut RestoreManifest)| {
        let mut manifest = good.clone();
        change(&mut manifest);
        manifest.encode()
    };
    let bad = [
        (of(&|it| it.databases[1].file = plain), Code::NotADatabase),
        (of(&|it| it.databases[1].file = cut), Code::NotADatabase),
        (of(&|it| it.databases[1].file = reference), Code::NotADatabase),
        (of(&|it| it.databases[1].file = it.databases[0].file), Code::NotADatabase),
        (of(&|it| it.catalogue = plain), Code::NotADatabase),
        (of(&|it| it.databases[1].name = name("other")), Code::BadRequest),
        (of(&|it| drop(it.databases.pop())), Code::BadRequest),
        (of(&|it| it.databases.push(it.databases[0].clone())), Code::BadRequest),
        (b"\x01nonsense".to_vec(), Code::BadRequest),
        (Vec::new(), Code::BadRequest),
    ];
    for (number, (bytes, code)) in bad.into_iter().enumerate() {
        let manifest = lab.blob(&bytes);
        let applied = lab.one(restore(manifest));
        assert_eq!(rejected(&applied).code, code, "{number}: {applied:?}");
        assert_eq!(lab.file_names().len(), 1, "{number}");
        assert_eq!(lab.value("schemas", "SELECT count(*) FROM tables"), Value::Integer(0), "{number}");
    }
    let good = lab.blob(&good.encode());
    catalogue_result(&lab.one(restore(good)));
}

#[test]
fn restore_survives_crash() {
    let mut old = old_cluster();
    let mut lab = Lab::in_memory(Options::default());
    let manifest = back_up(&mut old, &mut lab);
    lab.append(restore(manifest));
    lab.append(sql("a", &["INSERT INTO t(x) VALUES(random())"]));
    lab.append_keyed("b", sql("b", &["INSERT INTO t(x) VALUES('one') RETURNING id, x"]));
    let complete = lab.replica(3);
    // After the crash, some files exist, possibly with later entries applied, but the catalogue does not list them.
    let installed: Vec<String> =
        complete.file_names().into_iter().filter(|name| !name.contains(&DatabaseId::catalogue().to_string())).collect();
    assert_eq!(installed.len(), 2);
    for keep in [vec![], vec![0], vec![1], vec![0, 1]] {
        let mut crashed = Lab::in_memory(Options::default()).with_log_of(&lab);
        crashed.engine = None;
        for index in &keep {
            let file: &String = &installed[*index];
            for suffix in ["", "-wal", "-sums"] {
                let name = format!("{file}{suffix}");
                if complete.databases().join(&name).exists() {
                    fs::copy(complete.databases().join(&name), crashed.databases().join(&name)).unwrap();
                }
            }
        }
        crashed.restart();
        crashed.catch_up(3);
        assert_eq!(content(&crashed), content(&complete), "{keep:?}");
    }
}

#[test]
fn replay_distrusts_a_database_that_only_it_has_replaced() {
    let mut lab = Lab::new();
    lab.append(create("shop"));
    lab.append(create("other"));
    lab.append_keyed("key", upload("shop", None, InsertMode::CreateOnly));
    lab.append_keyed("key", upload("shop", None, InsertMode::Replace));
    let applied = lab.catch_up(1);
    check_code(&applied[3], Code::KeyReused);
    let mut entries: Vec<_> = lab.log.iter().map(|entry| entry.borrow()).collect();
    entries[2].command = None;
    let directory = directory_in_memory();
    let mut replay = crate::Replay::open(directory.path(), crate::ReplayScope::All, Options::default()).unwrap();
    replay.apply(&entries, |slot| applied[slot.0 as usize - 1].state(), &lab.files).unwrap();
    let readers = replay.engine.readers();
    let mismatch = |db| replay.mismatches.get(&readers.catalogue.resolve(&name(db)).unwrap().unwrap()).copied();
    assert_eq!([mismatch("shop"), mismatch("other")], [Some(Slot(4)), None]);
}

#[test]
fn replay_deletes_dropped_and_replaced_databases() {
    let mut lab = Lab::with_tables(Options::default(), ["shop", "other"]);
    let mut ended = vec![(lab.id("other"), lab.one(delete("other")).slot)];
    for _ in 0..3 {
        ended.push((lab.id("shop"), lab.one(upload("shop", None, InsertMode::Replace)).slot));
    }
    let current = lab.id("shop");
    let entries: Vec<_> = lab.log.iter().map(|entry| entry.borrow()).collect();
    let directory = directory_in_memory();
    let mut replay = crate::Replay::open(directory.path(), crate::ReplayScope::All, Options::default()).unwrap();
    let exists = |id: DatabaseId| crate::database::path(directory.path(), id).exists();
    let checked = Cell::new(0);
    // The replay calls this after each entry, so it sees the files in the middle of `apply`.
    let recorded = |slot: Slot| {
        assert!(!ended.iter().any(|&(id, end)| end < slot && exists(id)), "a file is left at slot {slot}");
        checked.set(checked.get() + 1);
        None
    };
    replay.apply(&entries, recorded, &lab.files).unwrap();
    assert_eq!(checked.get(), entries.len());
    assert!(exists(current) && !ended.iter().any(|&(id, _)| exists(id)));
}

/// The queues hold 16 of these writes. No database has half of them, so a replica would wait.
#[test]
fn replay_continues_when_several_stopped_databases_fill_the_queues() {
    let mut lab = Lab::in_memory(Options::default());
    let stopped = ["a", "b", "c"];
    let missing = BlobReference { digest: Digest::of(b"missing"), size: 7 };
    lab.append(create("other"));
    for database in stopped {
        lab.append(create(database));
        lab.append(DatabaseOperation::Script(ScriptText::Blob(missing)).on(name(database)));
    }
    let write = statement("INSERT INTO t VALUES(?)", vec![Value::Text("x".repeat(CROWDED_BYTES / 2))]);
    for database in stopped.repeat(6) {
        lab.append(Batch { statements: vec![write.clone()], ..Batch::default() }.on(name(database)));
    }
    lab.append(sql("other", &["CREATE TABLE t(x)"]));
    let entries: Vec<_> = lab.log.iter().map(|entry| entry.borrow()).collect();
    let directory = directory_in_memory();
    let mut replay = crate::Replay::open(directory.path(), crate::ReplayScope::All, Options::default()).unwrap();
    replay.apply(&entries, |_| None, &lab.files).unwrap();
    replay.finish(&lab.files).unwrap();
    assert_eq!(replay.engine.committed(), Slot(entries.len() as u64));
    assert_eq!(replay.engine.scheduler.corrupt().len(), 1, "fencing one database makes enough room");
    assert_eq!(replay.mismatches.len(), 2, "the other two keep their last good state");
}

#[test]
fn replay_continues_without_a_database_that_has_io_errors() {
    let mut lab = Lab::with_tables(Options::default(), ["shop", "other"]);
    let vacuum = lab.one(sql("shop", &["VACUUM"])).slot;
    let last = lab.one(sql("other", &["INSERT INTO t VALUES(1)"])).slot;
    let shop = lab.id("shop");
    let entries: Vec<_> = lab.log.iter().map(|entry| entry.borrow()).collect();
    let directory = directory_in_memory();
    let mut replay = crate::Replay::open(directory.path(), crate::ReplayScope::All, Options::default()).unwrap();
    fs::create_dir(crate::database::path(directory.path(), shop).with_extension("vacuum.tmp")).unwrap();
    replay.apply(&entries, |_| None, &lab.files).unwrap();
    replay.finish(&lab.files).unwrap();
    assert!(matches!(replay.stops[&vacuum], crate::ReplayError::Local(_)), "{:?}", replay.stops);
    assert_eq!((replay.mismatches, replay.engine.committed()), ([(shop, vacuum)].into(), last));
}
