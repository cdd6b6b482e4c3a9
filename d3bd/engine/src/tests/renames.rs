//! Renames: a database keeps its ID, file and history, and both names keep their idempotency keys.

use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use d3b::{Counters, ResultParts};

use super::crash::content;
use super::*;
use crate::database::keys::requests::{EXPIRED_KEPT_MS, KEY_RETENTION_MS};
use crate::overlay::StepStamp;

fn insert(database: &str) -> Operation {
    sql(database, &["INSERT INTO t VALUES(random())"])
}

fn rows(lab: &mut Lab, database: &str) -> Value {
    lab.value(database, "SELECT count(*) FROM t")
}

#[test]
fn keeps_the_file_and_evaluates_nothing() {
    let mut lab = Lab::with_tables(Options::default(), ["shop", "other"]);
    // No copy of this database passes its integrity check.
    results(&lab.one(sql("shop", &["INSERT INTO t VALUES(3000000000)"])));
    results(&lab.one(sql("shop", &["ALTER TABLE t ADD COLUMN y TEXT AS (zeroblob(x))"])));
    let id = lab.id("shop");
    let inode = |lab: &Lab| crate::database::path(&lab.databases(), id).metadata().unwrap().ino();
    let before = (inode(&lab), lab.file_names());
    assert_eq!(catalogue_result(&lab.one(rename("shop", "store"))), (id, false));
    assert_eq!(rows(&mut lab, "store"), Value::Integer(1));
    check_code(&lab.one(insert("shop")), Code::DatabaseNotFound);
    assert_eq!(lab.engine().checkpoint().unwrap().0, lab.log.len() as u64);
    assert_eq!((inode(&lab), lab.file_names()), before);
}

/// Swaps two names, and reuses released ones. Retries keyed writes under each name.
fn append_swaps(lab: &mut Lab) {
    for database in ["a", "b", "c"] {
        lab.append(create(database));
        lab.append(sql(database, &["CREATE TABLE t(x)"]));
        lab.append_keyed(database, insert(database));
    }
    lab.append(delete("c"));
    for (from, to) in [("a", "c"), ("b", "a"), ("c", "b")] {
        lab.append(insert(from));
        lab.append(rename(from, to));
        lab.append_keyed(to, insert(to));
    }
    lab.append(rename("a", "d"));
    lab.append(create("a"));
    lab.append(sql("a", &["CREATE TABLE t(x)"]));
    lab.append_keyed("a", insert("a"));
    // The name `a` never had this key, although its first database has inherited it since.
    lab.append_keyed("c", insert("a"));
    lab.append(upload("d", None, InsertMode::Replace));
}

#[test]
fn both_names_keep_their_keys_in_any_job_order() {
    let mut reference = Lab::in_memory(Options::default());
    append_swaps(&mut reference);
    reference.catch_up(1);
    reference.engine().checkpoint().unwrap();
    for seed in 0..20 {
        let options = Options { open_entries_max: 8, defers_on: Some(ReplicaId(2)), ..Options::default() };
        let mut lab = Lab::in_memory(options).with_log_of(&reference);
        lab.order = Some(Rng::new(seed));
        lab.catch_up(1 + seed as usize);
        lab.engine().checkpoint().unwrap();
        assert_eq!(content(&lab), content(&reference), "seed {seed}");
    }
    assert_eq!(["a", "b"].map(|database| rows(&mut reference, database)), [1, 3].map(Value::Integer));
}

/// After a crash, or in a snapshot, the catalogue may be on either side of a rename that a database has applied.
#[test]
fn recovers_with_the_catalogue_ahead_or_behind() {
    check_mixed_recovery(append_swaps, 9);
}

#[test]
fn recovery_does_not_inherit_keys_that_the_name_got_later() {
    let append = |lab: &mut Lab| {
        for database in ["a", "b"] {
            lab.append(create(database));
            lab.append(sql(database, &["CREATE TABLE t(x)"]));
        }
        lab.append_keyed("migration", insert("b"));
        lab.append(rename("a", "live"));
        lab.append_keyed("migration", insert("live"));
        for (from, to) in [("live", "a"), ("b", "live"), ("live", "b")] {
            lab.append(rename(from, to));
        }
    };
    check_mixed_recovery(append, 4);
}

/// A replica resends a write after a leader change, so the client may already have the rejection.
#[test]
fn write_to_an_unused_name_stays_rejected() {
    for take_name in [create("new"), rename("shop", "new")] {
        let mut lab = Lab::with_database("shop");
        let write = || sql("new", &["CREATE TABLE late(x)"]);
        let first = lab.one_keyed("early", write());
        check_code(&first, Code::DatabaseNotFound);
        for changes in
            [vec![take_name], vec![upload("new", None, InsertMode::Replace)], vec![delete("new"), create("new")]]
        {
            changes.into_iter().for_each(|change| _ = catalogue_result(&lab.one(change)));
            let resent = lab.one_keyed("early", write());
            check_code(&resent, Code::DatabaseNotFound);
            assert_eq!((resent.executed_at, rejected(&resent).effect), (first.slot, d3b::Effect::None));
        }
        results(&lab.one(write()));
    }
}

#[test]
fn rejected_retry_does_not_hide_an_execution_from_the_next_database() {
    let mut lab = Lab::with_tables(Options::default(), ["shop", "other"]);
    let executed = lab.one_keyed("once", insert("shop"));
    lab.one(delete("shop"));
    check_code(&lab.one_keyed("once", insert("shop")), Code::DatabaseNotFound);
    lab.one(rename("other", "shop"));
    let retry = lab.one_keyed("once", insert("shop"));
    assert_eq!((retry.executed_at, rejected(&retry).effect), (executed.slot, d3b::Effect::Unknown));
}

#[test]
fn recovery_inherits_only_earlier_rejections() {
    let append = |lab: &mut Lab| {
        lab.append(create("a"));
        lab.append(sql("a", &["CREATE TABLE t(x)"]));
        lab.append_keyed("before", insert("b"));
        lab.append(rename("a", "b"));
        lab.append_keyed("before", insert("b"));
        lab.append_keyed("after", insert("b"));
        lab.append(rename("b", "a"));
        lab.append_keyed("after", insert("b"));
    };
    check_mixed_recovery(append, 2);
}

/// Recovers from the state at each slot after `skipped`, combined with the final catalogue or the final databases.
fn check_mixed_recovery(append: fn(&mut Lab), skipped: usize) {
    let mut reference = Lab::in_memory(Options::default());
    append(&mut reference);
    let mut states = Vec::new();
    for _ in 0..reference.log.len() {
        reference.pull(1);
        let state = directory_in_memory();
        copy_directory(&reference.databases(), state.path());
        states.push(state);
    }
    reference.engine().checkpoint().unwrap();
    let last = states.last().unwrap();
    let catalogue = DatabaseId::catalogue().to_string();
    for (slot, state) in (1..).zip(&states).skip(skipped) {
        for (databases, with_catalogue) in [(state, last), (last, state)] {
            let mixed = directory_in_memory();
            copy_directory(databases.path(), mixed.path());
            for file in fs::read_dir(with_catalogue.path()).unwrap().map(Result::unwrap) {
                if file.file_name().to_string_lossy().starts_with(&catalogue) {
                    fs::copy(file.path(), mixed.path().join(file.file_name())).unwrap();
                }
            }
            let mut lab = Lab::in_memory(Options::default()).with_log_of(&reference);
            lab.restart_from(mixed.path());
            lab.catch_up(7);
            lab.engine().checkpoint().unwrap();
            assert_eq!(content(&lab), content(&reference), "mixed at slot {slot}");
        }
    }
}

#[test]
fn new_name_waits_for_the_writes_to_the_old_one() {
    let mut lab = Lab::with_tables(Options::default(), ["shop", "other"]);
    let id = lab.id("shop");
    lab.slow = Some(id);
    lab.append(insert("shop"));
    lab.append(rename("shop", "store"));
    lab.pull(2);
    let readers = lab.engine().readers();
    assert!(!lab.ask("store", 5));
    assert_eq!(readers.catalogue.resolve(&name("store")), Ok(None));
    assert_eq!(readers.catalogue.wait_committed(id, Slot(5)), None);
    lab.finish();
    assert!(lab.ask("store", 6) && lab.ask("shop", 6));
    assert_eq!(readers.catalogue.wait_committed(id, Slot(6)), Some(name("store")));
    assert_eq!(rows(&mut lab, "store"), Value::Integer(1));
}

#[test]
fn local_repair_crosses_renames() {
    let mut lab = Lab::with_tables(Options::default(), ["store", "shop"]);
    lab.one_keyed("once", insert("shop"));
    lab.one(insert("store"));
    lab.one(delete("shop"));
    lab.one(rename("store", "shop"));
    watermarks::lose_wal_and_replay(&mut lab);
    check_code(&lab.one_keyed("once", insert("shop")), Code::DatabaseNotFound);
    assert_eq!(rows(&mut lab, "shop"), Value::Integer(1));
}

#[test]
fn old_name_of_a_fenced_database_needs_a_repair() {
    let mut lab = Lab::with_tables(Options::default(), ["shop", "other"]);
    let id = lab.id("shop");
    lab.engine().set_corrupt(id, "a test".to_owned()).unwrap();
    catalogue_result(&lab.one(rename("shop", "store")));
    // Without its keys, this replica could execute a retry that its peers recognize.
    let (next, _) = catalogue_result(&lab.one(create("shop")));
    assert_eq!(lab.engine().in_need_of_repair(), [id, next].into());
}

#[test]
fn bound_batch_never_reaches_a_later_database_with_its_name() {
    let mut lab = Lab::with_tables(Options::default(), ["first", "second"]);
    let insert = "INSERT INTO t VALUES(1)";
    let bound = |sql: &str, named| {
        let statements = vec![d3b::Statement::new(sql)];
        d3b::Batch { statements, named: Some(named), ..d3b::Batch::default() }
            .on(d3b::DatabaseName::new("shop").unwrap())
    };
    let first = lab.one(rename("first", "shop")).slot;
    results(&lab.one(bound(insert, first)));
    lab.one(rename("shop", "old"));
    let second = lab.one(rename("second", "shop")).slot;
    for sql in [insert, "VACUUM"] {
        check_code(&lab.one(bound(sql, first)), Code::Conflict);
        results(&lab.one(bound(sql, second)));
    }
    assert_eq!(rows(&mut lab, "shop"), Value::Integer(1));
}

#[test]
fn rename_onto_a_name_with_lost_keys_needs_a_repair() {
    let mut lab = Lab::with_tables(Options::default(), ["shop", "other"]);
    let [lost, id] = ["shop", "other"].map(|database| lab.id(database));
    lab.one_keyed("once", insert("shop"));
    lab.engine().set_corrupt(lost, "a test".to_owned()).unwrap();
    lab.one(rename("shop", "old"));
    catalogue_result(&lab.one(rename("other", "shop")));
    check_code(&lab.one_keyed("once", insert("shop")), Code::DatabaseFenced);

    let after = lab.engine().begin_repair(id).unwrap().unwrap();
    let copy = lab.databases().join("copy.tmp");
    let mut peer = lab.replica(1);
    peer.engine().readers().images.copy_database(id, after, &copy, &mut |_| Ok(())).unwrap().unwrap();
    lab.engine().end_repair(id, after, Some(&copy)).unwrap().unwrap();
    check_code(&lab.one_keyed("once", insert("shop")), Code::DatabaseNotFound);
    assert_eq!(rows(&mut lab, "shop"), Value::Integer(0));
}

#[test]
fn backup_replay_keeps_a_database_that_takes_the_name_of_a_corrupt_one() {
    let options = Options { is_replay: true, ..Options::default() };
    let mut lab = Lab::with_tables(options, ["shop", "other"]);
    let lost = lab.id("shop");
    lab.engine().set_corrupt(lost, "a test".to_owned()).unwrap();
    lab.one(rename("shop", "old"));
    lab.one(rename("other", "shop"));
    results(&lab.one(insert("shop")));
}

#[test]
fn refuses_a_name_with_lost_keys_until_they_are_discarded() {
    let mut lab = Lab::with_tables(Options::default(), ["shop", "other"]);
    let id = lab.id("shop");
    let readers = lab.engine().readers();
    let check = |database| readers.catalogue.check_has_keys(&name(database), START_MS).map_err(|it| it.code);
    lab.engine().set_corrupt(id, "a test".to_owned()).unwrap();
    lab.one(rename("shop", "old"));
    assert_eq!(check("shop"), Err(Code::DatabaseFenced));
    lab.one(create("shop"));
    lab.one(discard("shop"));
    assert_eq!(check("shop"), Ok(()));
    lab.one(rename("other", "shop"));
    results(&lab.one(insert("shop")));
    assert_eq!(check("other"), Ok(()));
}

#[test]
fn integrity_warning_follows_the_name() {
    let mut lab = Lab::with_database("shop");
    let readers = lab.engine().readers();
    let warning = d3b::api::IntegrityWarning { problem: String::new(), hint: String::new() };
    readers.warnings.set(lab.id("shop"), Some(("shop".to_owned(), warning)));
    lab.one(rename("shop", "store"));
    assert!(readers.warnings.by_name().keys().eq(["store"]));
}

#[test]
fn transaction_ends_when_its_database_loses_its_name() {
    let changes = [
        vec![rename("shop", "store")],
        vec![rename("shop", "store"), rename("store", "shop")],
        vec![rename("shop", "store"), rename("other", "shop")],
        vec![upload("shop", None, InsertMode::Replace)],
        vec![delete("shop")],
        vec![rename_over("other", "shop")],
    ];
    for change in changes {
        let mut lab = Lab::with_tables(Options::default(), ["shop", "other"]);
        let readers = lab.engine().readers();
        let mut overlay = readers
            .overlays
            .begin(&name("shop"), true, Counters::default(), EXECUTION, &CancelToken::detached())
            .unwrap();
        let stamp = StepStamp { time_ms: START_MS, seed: 1 };
        let time_max = Duration::from_secs(60);
        let read = statement("SELECT * FROM t", vec![]);
        assert!(overlay.run(statement("INSERT INTO t VALUES(1)", vec![]), ResultParts::NOTHING, stamp, time_max).open);
        change.into_iter().for_each(|operation| _ = catalogue_result(&lab.one(operation)));
        let is_named = readers.catalogue.resolve(&name("shop")).unwrap().is_some();
        let step = overlay.run(read, ResultParts::ALL, stamp, time_max);
        assert_eq!((step.result.unwrap_err().code, step.open), (Code::Conflict, false));
        let commit = lab.one(commit_of(overlay));
        check_code(&commit, if is_named { Code::Conflict } else { Code::DatabaseNotFound });
    }
}

/// A snapshot copies the catalogue first, so a database may have expired the keys that the receiver must export again.
#[test]
fn rename_exports_the_same_keys_from_a_later_copy() {
    let mut reference = Lab::with_tables(Options::default(), ["a", "other"]);
    let keys = ["removed", "released", "newest"];
    keys.iter().for_each(|key| drop(reference.one_keyed(key, insert("a"))));
    reference.engine().checkpoint().unwrap();
    let snapshot = directory_in_memory();
    copy_directory(&reference.databases(), snapshot.path());
    let renamed = reference.id("a").to_string();

    reference.clock_ms += KEY_RETENTION_MS - 60_000;
    for operation in [rename("a", "b"), create("a"), sql("a", &["CREATE TABLE t(x)"])] {
        reference.one(operation);
    }
    keys.iter().for_each(|key| drop(reference.one_keyed(key, insert("a"))));
    reference.clock_ms += 120_000;
    reference.one_keyed("released", insert("b"));
    reference.engine().checkpoint().unwrap();
    for file in fs::read_dir(reference.databases()).unwrap().map(Result::unwrap) {
        if file.file_name().to_string_lossy().starts_with(&renamed) {
            fs::copy(file.path(), snapshot.path().join(file.file_name())).unwrap();
        }
    }

    let mut lab = Lab::in_memory(Options::default()).with_log_of(&reference);
    lab.restart_from(snapshot.path());
    lab.catch_up(7);
    assert_eq!(lab.fingerprints(), reference.fingerprints());
    assert_eq!(rows(&mut lab, "a"), Value::Integer(0));
}

#[test]
fn replacement_keeps_the_keys_of_both_names() {
    let mut lab = Lab::with_tables(Options::default(), ["next", "shop"]);
    let id = lab.id("next");
    let live = lab.one_keyed("once", insert("shop"));
    let prepared = lab.one_keyed("once", insert("next"));
    check_code(&lab.one(rename_over("next", "next")), Code::Exists);
    check_code(&lab.one(rename_over("next", "missing")), Code::DatabaseNotFound);
    assert_eq!(catalogue_result(&lab.one(rename_over("next", "shop"))), (id, true));
    lab.one(insert("shop"));
    watermarks::lose_wal_and_replay(&mut lab);
    let retry = lab.one_keyed("once", insert("shop"));
    assert_eq!((retry.executed_at, retry.outcome), (live.slot, live.outcome));
    lab.one(create("next"));
    assert_eq!(lab.one_keyed("once", insert("next")).executed_at, prepared.slot);
    assert_eq!(rows(&mut lab, "shop"), Value::Integer(2));
}

#[test]
fn replacement_with_older_keys_does_not_revive_an_expired_key() {
    let mut lab = Lab::with_tables(Options::default(), ["next", "shop"]);
    for key in ["a", "b"] {
        lab.one_keyed(key, insert("next"));
    }
    lab.clock_ms += KEY_RETENTION_MS;
    let key = format!("{:08x}-{:04x}-7000-8000-000000000000", lab.clock_ms >> 16, lab.clock_ms & 0xffff);
    results(&lab.one_keyed(&key, insert("shop")));
    lab.one_keyed("bound", insert("shop"));
    lab.clock_ms += 2 * (KEY_RETENTION_MS + EXPIRED_KEPT_MS);
    lab.one_keyed("recent", insert("shop"));
    catalogue_result(&lab.one(rename_over("next", "shop")));
    check_code(&lab.one_keyed(&key, insert("shop")), Code::KeyExpired);
}

#[test]
fn database_replaces_a_restored_copy_of_itself() {
    let mut lab = Lab::with_tables(Options::default(), ["next", "shop"]);
    lab.one_keyed("once", insert("next"));
    catalogue_result(&lab.one(rename_over("next", "shop")));
    lab.one(create("copy"));
    lab.engine().checkpoint().unwrap();
    let [shop, copy] =
        ["shop", "copy"].map(|database| lab.id(database)).map(|id| crate::database::path(&lab.databases(), id));
    // A restore copies the keys like this.
    let restore = format!(
        "ATTACH '{}' AS shop; INSERT INTO sqlite_d3b_requests(slot, key, request, time_ms, code, result, fingerprint, foreign_from) \
         SELECT slot - (1 << 48), key, request, time_ms, code, result, fingerprint, 0 FROM shop.sqlite_d3b_requests",
        shop.display()
    );
    open_file(copy).execute_batch(&restore).unwrap();
    lab.clock_ms += KEY_RETENTION_MS + 1;
    catalogue_result(&lab.one(rename_over("shop", "copy")));
    assert_eq!(rows(&mut lab, "copy"), Value::Integer(1));
}

#[test]
fn replacement_brings_no_usage_of_its_other_name() {
    let mut lab = Lab::with_tables(Options::default(), ["next", "shop"]);
    let writes = |lab: &mut Lab| {
        let readers = lab.engine().readers();
        let mut described = [readers.metadata.database(&name("shop"), &CancelToken::detached()).unwrap()];
        readers.metadata.complete(&mut described).unwrap();
        described[0].usage.writes
    };
    for database in ["next", "next", "shop"] {
        results(&lab.one(insert(database)));
    }
    let before = writes(&mut lab);
    lab.one(rename_over("next", "shop"));
    assert!(before > 0);
    assert_eq!(writes(&mut lab), before);
}

#[test]
fn replacement_brings_no_keys_of_its_other_name() {
    let mut lab = Lab::with_tables(Options::default(), ["shop", "other"]);
    let first = lab.one_keyed("first", insert("shop"));
    lab.one(rename("shop", "old"));
    lab.one_keyed("private", insert("old"));
    lab.one(create("shop"));
    lab.one(rename_over("old", "shop"));
    assert_eq!(lab.one_keyed("first", insert("shop")).executed_at, first.slot);
    results(&lab.one_keyed("private", insert("shop")));
    assert_eq!(rows(&mut lab, "shop"), Value::Integer(3));
}

#[test]
fn replacement_regains_its_keys_with_its_former_name() {
    let mut lab = Lab::with_tables(Options::default(), ["next", "shop"]);
    let first = lab.one_keyed("once", insert("next"));
    lab.one(rename_over("next", "shop"));
    lab.one(rename("shop", "next"));
    assert_eq!(lab.one_keyed("once", insert("next")).executed_at, first.slot);
    assert_eq!(rows(&mut lab, "next"), Value::Integer(1));
}

#[test]
fn keys_of_a_replacement_do_not_stay_with_the_replaced_name() {
    let endings = [
        vec![delete("shop")],
        vec![rename("shop", "next")],
        vec![upload("shop", None, InsertMode::Replace), delete("shop")],
    ];
    for ending in endings {
        let mut lab = Lab::with_tables(Options::default(), ["next", "shop"]);
        let live = lab.one_keyed("shared", insert("shop"));
        ["shared", "private"].into_iter().for_each(|key| drop(lab.one_keyed(key, insert("next"))));
        lab.one(rename_over("next", "shop"));
        ending.into_iter().for_each(|operation| _ = catalogue_result(&lab.one(operation)));
        lab.one(create("shop"));
        lab.one(sql("shop", &["CREATE TABLE t(x)"]));
        assert_eq!(lab.one_keyed("shared", insert("shop")).executed_at, live.slot);
        results(&lab.one_keyed("private", insert("shop")));
    }
}

/// The second rename exports the keys of `live`, and then gives the database those of `next` back.
#[test]
fn recovery_exports_no_keys_that_a_replacement_has_regained() {
    let append = |lab: &mut Lab| {
        for database in ["next", "live"] {
            lab.append(create(database));
            lab.append(sql(database, &["CREATE TABLE t(x)"]));
        }
        lab.append_keyed("private", insert("next"));
        for operation in [rename_over("next", "live"), rename("live", "next"), create("live")] {
            lab.append(operation);
        }
        lab.append(sql("live", &["CREATE TABLE t(x)"]));
        lab.append_keyed("private", insert("live"));
    };
    check_mixed_recovery(append, 5);
}

#[test]
fn recovers_across_replacements() {
    let append = |lab: &mut Lab| {
        for database in ["a", "b", "live"] {
            lab.append(create(database));
            lab.append(sql(database, &["CREATE TABLE t(x)"]));
            lab.append_keyed("migration", insert(database));
        }
        lab.append(DatabaseOperation::KeepChanges { keep: true }.on(name("live")));
        for database in ["a", "b"] {
            lab.append_keyed(database, insert("live"));
            lab.append(rename_over(database, "live"));
            lab.append_keyed("a", insert("live"));
        }
        lab.append(insert("live"));
    };
    check_mixed_recovery(append, 9);
}

#[test]
fn name_resolves_while_its_replacement_is_slow() {
    let mut lab = Lab::with_tables(Options::default(), ["first", "second"]);
    let [first, second] = ["first", "second"].map(|database| lab.id(database));
    lab.slow = Some(second);
    [insert("second"), rename("first", "shop"), rename_over("second", "shop")]
        .into_iter()
        .for_each(|it| lab.append(it));
    lab.pull(3);
    let readers = lab.engine().readers();
    assert!(!lab.ask("shop", 7));
    assert_eq!(readers.catalogue.resolve(&name("shop")), Ok(Some(first)));
    lab.finish();
    assert_eq!(readers.catalogue.resolve(&name("shop")), Ok(Some(second)));
}

#[test]
fn replacement_of_a_corrupt_database_needs_a_repair_except_in_a_backup() {
    for is_replay in [false, true] {
        let mut lab = Lab::with_tables(Options { is_replay, ..Options::default() }, ["shop", "next"]);
        let [lost, id] = ["shop", "next"].map(|database| lab.id(database));
        lab.engine().set_corrupt(lost, "a test".to_owned()).unwrap();
        catalogue_result(&lab.one(rename_over("next", "shop")));
        assert_eq!(lab.engine().in_need_of_repair().contains(&id), !is_replay);
    }
}
