//! Tests of idempotency keys and exactly-once execution.

use super::*;
use crate::database::keys::requests::{KEY_AGE_MAX_MS, KEY_AHEAD_MAX_MS};

const INSERT: &[&str] = &["INSERT INTO t(x) VALUES(1) RETURNING id"];

/// Succeeds any number of times, unlike `INSERT`.
const ROW: &[&str] = &["INSERT INTO t DEFAULT VALUES"];

/// Number of keys stored in an operation's database.
fn stored_key_count(lab: &Lab, applied: &Applied) -> i64 {
    let path = crate::database::path(&lab.databases(), applied.database.unwrap());
    let connection = open_file(path);
    connection.query_row("SELECT count(*) FROM sqlite_d3b_requests", [], |row| row.get(0)).unwrap()
}

#[test]
fn retry_returns_stored_result() {
    let mut lab = shop();
    lab.append_keyed("k", sql("shop", INSERT));
    lab.append_keyed("k", sql("shop", INSERT));
    let applied = lab.catch_up(10);
    assert_eq!(applied[0].outcome, applied[1].outcome);
    assert_eq!(applied[1].executed_at, applied[0].slot);
    assert_ne!(applied[1].fingerprint, applied[0].fingerprint, "a retried request also advances the fingerprint");
    lab.restart();
    lab.catch_up(10);
    let again = lab.one_keyed("k", sql("shop", INSERT));
    assert_eq!(again.outcome, applied[0].outcome);
    assert_eq!(again.executed_at, applied[0].slot);
    assert_eq!(lab.value("shop", "SELECT count(*) FROM t"), Value::Integer(1));
}

#[test]
fn stores_rejections() {
    let mut lab = shop();
    results(&lab.one(sql("shop", INSERT)));
    let first = lab.one_keyed("k", sql("shop", INSERT));
    check_code(&first, Code::Constraint);
    results(&lab.one(sql("shop", &["DELETE FROM t"])));
    let again = lab.one_keyed("k", sql("shop", INSERT));
    assert_eq!(again.outcome, first.outcome);
    assert_eq!(lab.value("shop", "SELECT count(*) FROM t"), Value::Integer(0));
}

#[test]
fn rejects_key_reuse_for_different_request() {
    let mut lab = shop();
    results(&lab.one_keyed("k", sql("shop", INSERT)));
    check_code(&lab.one_keyed("k", sql("shop", &["DELETE FROM t"])), Code::KeyReused);
    assert_eq!(lab.value("shop", "SELECT count(*) FROM t"), Value::Integer(1));
}

#[test]
fn rejects_expired_and_future_uuid_keys() {
    let mut lab = shop();
    let began = lab.clock_ms;
    results(&lab.one_keyed(&uuid(began - 2 * KEY_AGE_MAX_MS, 1), sql("shop", ROW)));
    lab.clock_ms += 2 * KEY_AGE_MAX_MS;
    let now = lab.clock_ms + 1;
    // Rows from that time may have been removed.
    for key_ms in [began - 2 * KEY_AGE_MAX_MS, began - 1, began + 1] {
        check_code(&lab.one_keyed(&uuid(key_ms, 2), sql("shop", ROW)), Code::KeyExpired);
    }
    check_code(&lab.one_keyed(&uuid(now + KEY_AHEAD_MAX_MS + 10, 3), sql("shop", ROW)), Code::KeyExpired);
    results(&lab.one_keyed(&uuid(now + KEY_AHEAD_MAX_MS, 4), sql("shop", ROW)));
}

#[test]
fn reusing_the_newest_expired_key_does_not_revive_older_ones() {
    let mut lab = shop();
    let old = uuid(lab.clock_ms, 1);
    results(&lab.one_keyed(&old, sql("shop", ROW)));
    results(&lab.one_keyed("reused", sql("shop", ROW)));
    lab.clock_ms += 2 * KEY_AGE_MAX_MS;
    let again = lab.one_keyed("reused", sql("shop", ROW));
    assert_eq!(lab.one_keyed("reused", sql("shop", ROW)).executed_at, again.slot);
    check_code(&lab.one_keyed(&old, sql("shop", ROW)), Code::KeyExpired);
}

#[test]
fn accepts_new_keys_after_clock_jumped_a_year_ahead() {
    let mut lab = shop();
    let real = lab.clock_ms;
    let before = uuid(real, 1);
    results(&lab.one_keyed(&before, sql("shop", ROW)));
    lab.clock_ms += 365 * KEY_AGE_MAX_MS;
    for _ in 0..20 {
        results(&lab.one(sql("shop", &["SELECT 1"])));
    }
    // The clocks are correct again, but log time never goes back.
    let after = uuid(real + KEY_AHEAD_MAX_MS + 1_000, 2);
    let first = lab.one_keyed(&after, sql("shop", ROW));
    results(&first);
    assert_eq!(lab.one_keyed(&after, sql("shop", ROW)).executed_at, first.slot);
    check_code(&lab.one_keyed(&before, sql("shop", ROW)), Code::KeyExpired);
    assert_eq!(lab.value("shop", "SELECT count(*) FROM t"), Value::Integer(2));
}

#[test]
fn keys_of_an_unused_name_are_deleted_once_recovery_cannot_need_them() {
    let mut lab = shop();
    let keys_after_write = |lab: &mut Lab| -> u32 {
        check_code(&lab.one(sql("missing", ROW)), Code::DatabaseNotFound);
        let catalogue = open_file(crate::database::path(&lab.databases(), DatabaseId::catalogue()));
        catalogue.query_row("SELECT count(*) FROM sqlite_d3b_dropped_requests", [], |row| row.get(0)).unwrap()
    };
    assert_eq!(keys_after_write(&mut lab), 1);
    lab.clock_ms += 2 * KEY_AGE_MAX_MS;
    assert_eq!(keys_after_write(&mut lab), 2);
    lab.engine().checkpoint().unwrap();
    assert_eq!(keys_after_write(&mut lab), 2);
}

#[test]
fn full_disk_inherits_only_the_newest_rejected_keys() {
    let mut lab = shop();
    (0..100).for_each(|number| _ = lab.one_keyed(&format!("early {number}"), sql("store", ROW)));
    lab.budget = Some(WriteBudget { bytes: 0, database: 0 });
    catalogue_result(&lab.one(rename("shop", "store")));
    lab.budget = None;
    check_code(&lab.one_keyed("early 99", sql("store", ROW)), Code::DatabaseNotFound);
    results(&lab.one_keyed("early 0", sql("store", ROW)));
}

#[test]
fn key_that_was_sent_to_two_unused_names_stays_rejected_for_both() {
    let mut lab = Lab::new();
    for database in ["a", "b"] {
        rejected(&lab.one_keyed("k", sql(database, &["SELECT 1"])));
        lab.one(create(database));
        check_code(&lab.one_keyed("k", sql(database, &["SELECT 1"])), Code::DatabaseNotFound);
    }
}

#[test]
fn inherited_rejection_keeps_its_slot_and_fingerprint() {
    let mut lab = Lab::new();
    let first = lab.one_keyed("k", sql("shop", ROW));
    check_code(&lab.one_keyed("k", sql("shop", &["SELECT 1"])), Code::KeyReused);
    lab.one(create("shop"));
    assert_eq!(lab.one_keyed("k", sql("shop", ROW)).executed_at, first.slot);
    let file = open_file(crate::database::path(&lab.databases(), lab.id("shop")));
    assert_eq!(
        file.query_row("SELECT fingerprint FROM sqlite_d3b_requests", [], |row| row.get(0)),
        Ok(first.fingerprint)
    );
}

#[test]
fn expired_key_of_a_renamed_database_does_not_hide_an_inherited_one() {
    let mut lab = Lab::with_tables(Options::default(), ["a", "b"]);
    let insert = |database| sql(database, &["INSERT INTO t VALUES(1)"]);
    results(&lab.one_keyed("nightly", insert("a")));
    lab.clock_ms += 2 * KEY_AGE_MAX_MS;
    let first = lab.one_keyed("nightly", insert("b"));
    lab.one(delete("b"));
    lab.one(rename("a", "b"));
    assert_eq!(lab.one_keyed("nightly", insert("b")).executed_at, first.slot);
}

#[test]
fn exported_keys_do_not_displace_a_rejected_one() {
    let mut lab = Lab::with_tables(Options::default(), ["a", "b"]);
    let insert = || sql("b", &["INSERT INTO t VALUES(1)"]);
    (0..100).for_each(|_| _ = lab.one(insert()));
    lab.one_keyed("k", delete("b"));
    check_code(&lab.one_keyed("k", insert()), Code::KeyReused);
    lab.budget = Some(WriteBudget { bytes: 0, database: 0 });
    catalogue_result(&lab.one(rename("a", "b")));
    lab.budget = None;
    check_code(&lab.one_keyed("k", insert()), Code::DatabaseNotFound);
}

#[test]
fn keys_outlive_their_database() {
    let mut lab = shop();
    let first = lab.one_keyed("k", sql("shop", ROW));
    results(&first);
    lab.one(delete("shop"));
    lab.engine().checkpoint().unwrap();
    lab.one(create("shop"));
    results(&lab.one(sql("shop", &["CREATE TABLE t(id INTEGER PRIMARY KEY, x)"])));
    let again = lab.one_keyed("k", sql("shop", ROW));
    // The stored result must not leak to the owner of the new database.
    check_code(&again, Code::DatabaseNotFound);
    assert_eq!(again.executed_at, first.slot);
    check_code(&lab.one_keyed("k", sql("shop", &["DELETE FROM t"])), Code::KeyReused);
    assert_eq!(lab.value("shop", "SELECT count(*) FROM t"), Value::Integer(0));
    // Keys are per database, and survive a second drop.
    lab.one(create("other"));
    results(&lab.one_keyed("k", sql("other", &["SELECT 1"])));
    lab.one(delete("shop"));
    lab.one(create("shop"));
    assert_eq!(lab.one_keyed("k", sql("shop", ROW)).executed_at, first.slot);
}

#[test]
fn retains_future_dated_key_while_it_is_valid() {
    let mut lab = shop();
    let ahead = lab.clock_ms + KEY_AHEAD_MAX_MS;
    let key = uuid(ahead, 1);
    results(&lab.one_keyed(&key, sql("shop", INSERT)));
    lab.clock_ms = ahead + KEY_AGE_MAX_MS - 10;
    for _ in 0..3 {
        lab.one(sql("shop", &["SELECT 1"]));
    }
    let again = lab.one_keyed(&key, sql("shop", INSERT));
    assert_ne!(again.executed_at, again.slot);
    lab.clock_ms = ahead + KEY_AGE_MAX_MS + 10;
    check_code(&lab.one_keyed(&key, sql("shop", INSERT)), Code::KeyExpired);
}

#[test]
fn keys_expire_by_log_time() {
    let mut lab = shop();
    for _ in 0..40 {
        lab.append(sql("shop", &["SELECT 1"]));
    }
    results(&lab.one_keyed("k", sql("shop", INSERT)));
    lab.clock_ms += 2 * KEY_AGE_MAX_MS;
    let again = lab.one_keyed("k", sql("shop", &["DELETE FROM t"]));
    results(&again);
    assert_eq!(again.executed_at, again.slot, "the key had expired");
    for _ in 0..10 {
        lab.one(sql("shop", &["SELECT 1"]));
    }
    assert_eq!(stored_key_count(&lab, &again), 12, "the newest expired key, and all later ones");
}

#[test]
fn retry_reports_result_too_large_to_store() {
    let mut lab = shop();
    let long = &["INSERT INTO t(x) VALUES(1) RETURNING zeroblob(70000)"];
    let first = lab.one_keyed("k", sql("shop", long));
    results(&first);
    let again = lab.one_keyed("k", sql("shop", long));
    check_code(&again, Code::TooLarge);
    assert_eq!(again.executed_at, first.slot);
    assert_eq!(lab.value("shop", "SELECT count(*) FROM t"), Value::Integer(1));
}

#[test]
fn replacement_inherits_keys() {
    let mut lab = shop();
    let file = database_file("CREATE TABLE t(id INTEGER PRIMARY KEY, x)");
    let blob = lab.blob(&file);
    lab.append_keyed("k", sql("shop", INSERT));
    lab.append(upload("shop", Some(blob), InsertMode::Replace));
    lab.append_keyed("k", sql("shop", INSERT));
    lab.append_keyed("k2", sql("shop", INSERT));
    let applied = lab.catch_up(10);
    assert_eq!(applied[2].outcome, applied[0].outcome);
    assert_eq!(applied[2].executed_at, applied[0].slot);
    assert_eq!(applied[3].executed_at, applied[3].slot);
    assert_eq!(lab.value("shop", "SELECT count(*) FROM t"), Value::Integer(1));
}

#[test]
fn replacement_inherits_media() {
    let mut lab = shop();
    let picture = lab.blob(b"a cat");
    let change = MediaChange::Upload { file_id: file_id("cat"), blob: picture, media_type: "image/jpeg".to_owned() };
    lab.one(with_media(sql("shop", &[]), change));
    let readers = lab.engine().readers();
    let before = readers.metadata.media(&name("shop"), &file_id("cat"), &soon()).unwrap();
    assert_eq!(before.as_ref().unwrap().1, picture.digest);

    let image = lab.blob(&database_file("CREATE TABLE t(id INTEGER PRIMARY KEY, x)"));
    for blob in [Some(image), None] {
        assert!(catalogue_result(&lab.one(upload("shop", blob, InsertMode::Replace))).1);
        assert_eq!(readers.metadata.media(&name("shop"), &file_id("cat"), &soon()).unwrap(), before);
    }
    let mut named = Vec::new();
    crate::MediaScan::default().advance(lab.engine(), &|| false, &mut |file| named.push(file.digest)).unwrap();
    assert_eq!(named, [picture.digest], "the file is still referenced");

    // A dropped database loses its media.
    lab.one(delete("shop"));
    lab.one(create("shop"));
    assert_eq!(readers.metadata.media(&name("shop"), &file_id("cat"), &soon()).unwrap(), None);
}

#[test]
fn retry_on_missing_database_returns_same_outcome() {
    let mut lab = Lab::new();
    let first = lab.one_keyed("k", sql("nowhere", &["SELECT 1"]));
    check_code(&first, Code::DatabaseNotFound);
    assert_eq!(first.database, None);
    let again = lab.one_keyed("k", sql("nowhere", &["SELECT 1"]));
    assert_eq!((again.outcome, again.executed_at), (first.outcome, first.slot));
    lab.one(create("nowhere"));
    check_code(&lab.one_keyed("k", sql("nowhere", &["SELECT 1"])), Code::DatabaseNotFound);
}

#[test]
fn reapplied_retry_is_never_reported_as_expired() {
    let mut lab = shop();
    lab.engine().checkpoint().unwrap();
    let key = uuid(lab.clock_ms, 1);
    results(&lab.one_keyed(&key, sql("shop", INSERT)));
    lab.clock_ms += KEY_AGE_MAX_MS + KEY_AHEAD_MAX_MS / 2;
    let again = lab.one_keyed(&key, sql("shop", INSERT));
    assert_ne!(again.executed_at, again.slot);
    lab.clock_ms += KEY_AHEAD_MAX_MS;
    // These operations expire the key, and are committed before the restart.
    lab.one(sql("shop", &["SELECT 1"]));
    lab.clock_ms += 2 * KEY_AGE_MAX_MS;
    lab.one(sql("shop", &["SELECT 1"]));
    lab.restart();
    let found = lab.catch_up(10).into_iter().find(|applied| applied.slot == again.slot).unwrap();
    assert_eq!(found.outcome, None, "the original outcome is no longer known");
}

#[test]
fn quota_removes_the_oldest_large_results_but_no_key() {
    use super::quotas::{check_sizes, quota};

    let mut lab = shop();
    lab.one(quota(Some("shop"), d3b::api::usage::QuotaSetting::AtMost(200_000)));
    let large = || sql("shop", &["INSERT INTO t DEFAULT VALUES RETURNING zeroblob(60000)"]);
    let send = |lab: &mut Lab, n: usize| lab.one_keyed(&format!("large {n}"), large());
    let small = lab.one_keyed("small", sql("shop", INSERT));
    let mut first: Vec<Applied> = (0..4).map(|n| send(&mut lab, n)).collect();
    // The replacement inherits the results, and must count them.
    let file = lab.blob(&database_file("CREATE TABLE t(id INTEGER PRIMARY KEY, x)"));
    lab.one(upload("shop", Some(file), InsertMode::Replace));
    lab.restart();
    first.extend((4..6).map(|n| send(&mut lab, n)));
    for (n, first) in first.iter().enumerate() {
        let again = send(&mut lab, n);
        assert_eq!(again.executed_at, first.slot);
        if n < 3 {
            let gone = rejected(&again);
            assert_eq!((gone.code, gone.effect), (Code::KeyExpired, d3b::Effect::Unknown));
        } else {
            assert_eq!(again.outcome, first.outcome, "{n}");
        }
    }
    assert_eq!(lab.one_keyed("small", sql("shop", INSERT)).outcome, small.outcome);
    assert_eq!((count(&mut lab), check_sizes(&mut lab)), (Value::Integer(2), Ok(())));

    lab.clock_ms += 2 * KEY_AGE_MAX_MS;
    results(&send(&mut lab, 6));
    assert_eq!(check_sizes(&mut lab), Ok(()));
    for change in [sql("shop", &["VACUUM ERASE"]), create("other"), rename_over("other", "shop")] {
        assert!(matches!(lab.one(change).outcome, Some(Ok(_))));
        assert_eq!(check_sizes(&mut lab), Ok(()));
    }
}

#[test]
fn database_with_too_many_keys_has_room_once_they_are_removed() {
    use crate::database::keys::requests::{EXPIRED_KEPT_MS, KEY_RETENTION_MS};

    let mut lab = shop();
    lab.one(super::quotas::quota(Some("shop"), d3b::api::usage::QuotaSetting::AtMost(1)));
    let readers = lab.engine().readers().clone();
    let db = name("shop");
    let mut writes = 0;
    while !readers.metadata.has_many_keys(&db) {
        check_code(&lab.one(sql("shop", ROW)), Code::QuotaExceeded);
        writes += 1;
        assert!(writes < 100);
    }
    assert!(readers.metadata.check_key_space(&db, true, lab.clock_ms, &soon()).is_ok());
    assert!(readers.metadata.has_many_keys(&db));
    let check =
        |after_ms| readers.metadata.check_key_space(&db, false, lab.clock_ms + after_ms, &soon()).map_err(|it| it.code);
    assert_eq!(check(KEY_RETENTION_MS), Err(Code::Overloaded));
    assert_eq!(check(KEY_RETENTION_MS + EXPIRED_KEPT_MS), Ok(()));
    assert!(!readers.metadata.has_many_keys(&db));
}
