//! Tests of scrubbing intact and corrupt databases.

use std::sync::Arc;

use super::*;
use crate::database;
use crate::reader::scrub::{ScrubPace, Scrubbed};

/// Either reads at full speed or cancels immediately.
pub(crate) struct FixedPace(pub bool);

impl ScrubPace for FixedPace {
    fn read(&self, _: u64) -> bool {
        self.0
    }
}

const SCHEMA: &[&str] = &[
    "CREATE TABLE t(id INTEGER PRIMARY KEY, x UNIQUE, y)",
    "CREATE TABLE w(a PRIMARY KEY, b) WITHOUT ROWID",
    "CREATE TABLE r(rowid, oid, _rowid_)",
    "CREATE TABLE g(a, b AS (a + 1), c AS (a * 2) STORED)",
    "CREATE VIRTUAL TABLE f USING fts5(x)",
];

const ROWS: &[&str] = &[
    "INSERT INTO t WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 300) SELECT i, 'x' || i, hex(i) FROM n",
    "INSERT INTO w SELECT x, y FROM t",
    "INSERT INTO r VALUES(1, 2.5, 'precious')",
    "INSERT INTO g(a) VALUES(7)",
    "INSERT INTO f SELECT y FROM t",
    "DELETE FROM t WHERE id % 7 = 0",
    "UPDATE t SET y = random()",
];

fn lab() -> Lab {
    let mut lab = Lab::with_database("shop");
    SCHEMA.iter().chain(ROWS).for_each(|text| lab.append(sql("shop", &[text])));
    lab.catch_up(100);
    lab.engine().checkpoint().unwrap();
    lab
}

pub(super) fn scrub(lab: &mut Lab, should_continue: bool) -> Vec<Scrubbed> {
    let pace: Arc<dyn ScrubPace> = Arc::new(FixedPace(should_continue));
    let readers = lab.engine().readers();
    readers.catalogue.ids().unwrap().into_iter().map(|id| readers.scrubber.scrub(id, &pace)).collect()
}

pub(super) fn shop_path(lab: &mut Lab) -> (DatabaseId, PathBuf) {
    let id = lab.engine().readers().catalogue.ids().unwrap()[1];
    (id, database::path(&lab.databases(), id))
}

/// Like [`corrupt_file`], but updates the checksums, as if a bug or bad memory had written the wrong bytes.
pub(super) fn change_file(lab: &mut Lab, id: DatabaseId, change: impl FnOnce(&mut Vec<u8>)) {
    corrupt_file(lab, id, change);
    lab.engine = None;
    crate::checksum::seal_unverified(&database::path(&lab.databases(), id)).unwrap();
    lab.restart();
}

/// Changes the file of a database while the engine is stopped.
pub(super) fn corrupt_file(lab: &mut Lab, id: DatabaseId, change: impl FnOnce(&mut Vec<u8>)) {
    let path = database::path(&lab.databases(), id);
    lab.engine = None;
    // Pages in the WAL would hide the change.
    let connection = open_file(&path);
    connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(())).unwrap();
    drop(connection);
    let mut bytes = fs::read(&path).unwrap();
    change(&mut bytes);
    fs::write(&path, bytes).unwrap();
    lab.restart();
}

#[test]
fn digests_do_not_depend_on_batching() {
    let mut one = lab();
    let expected = scrub(&mut one, true);
    assert_eq!(expected.len(), 2);
    assert!(expected.iter().all(|scrubbed| matches!(scrubbed, Scrubbed::Intact { .. })), "{expected:?}");
    for batch in [1, 3, 50] {
        let mut other = one.replica(batch);
        assert_eq!(scrub(&mut other, true), expected);
        other.restart();
        assert_eq!(scrub(&mut other, true), expected);
    }
    one.one(sql("shop", &["UPDATE r SET oid = 3"]));
    assert_ne!(scrub(&mut one, true)[1], expected[1]);
}

#[test]
fn changed_value_changes_the_digest() {
    let mut lab = lab();
    let before = scrub(&mut lab, true);
    let (id, _) = shop_path(&mut lab);
    change_file(&mut lab, id, |bytes| {
        let word = b"precious";
        let at = bytes.windows(word.len()).position(|window| window == word).expect("the value is in the file");
        bytes[at] = b'P';
    });
    let after = scrub(&mut lab, true);
    assert!(matches!(after[1], Scrubbed::Intact { .. }), "SQLite cannot detect this: {:?}", after[1]);
    assert_ne!(after[1], before[1]);
    assert_eq!(after[0], before[0]);
}

#[test]
fn fences_structurally_corrupt_database() {
    let mut lab = lab();
    let (id, _) = shop_path(&mut lab);
    change_file(&mut lab, id, |bytes| bytes[4096 * 2..4096 * 3].fill(0xa5));
    let Scrubbed::Corrupt { reason, .. } = scrub(&mut lab, true).remove(1) else { panic!("expected corruption") };
    lab.engine().set_corrupt(id, reason).unwrap();
    for _ in 0..2 {
        let rejected =
            lab.engine().readers().metadata.schema(&DatabaseName::new("shop").unwrap(), &soon()).unwrap_err();
        assert_eq!(rejected.code, Code::DatabaseFenced);
        lab.restart();
    }
    assert!(lab.engine().set_corrupt(DatabaseId::catalogue(), "broken".to_owned()).is_err());
}

/// Inconsistencies that SQLite's documentation allows but its integrity check reports.
#[test]
fn user_caused_inconsistency_is_a_warning_not_corruption() {
    let cases: [(&[&str], &str, &str); 4] = [
        (
            &["CREATE VIRTUAL TABLE lagging USING fts4(content='t', x)", "INSERT INTO t(x) VALUES('late')"],
            "inverted index",
            "INSERT INTO \"lagging\"(\"lagging\") VALUES('rebuild')",
        ),
        (&["CREATE TABLE gone(x)", "CREATE VIRTUAL TABLE v USING fts4(content='gone', x)", "DROP TABLE gone"], "", ""),
        (&["CREATE VIRTUAL TABLE v USING fts5(x, content='t', content_rowid='id')"], "", ""),
        (&["CREATE VIRTUAL TABLE v USING fts5(x, content='')", "INSERT INTO v(rowid, x) VALUES(1, 'word')"], "", ""),
    ];
    for (statements, reason, hint) in cases {
        let mut lab = lab();
        statements.iter().for_each(|text| drop(results(&lab.one(sql("shop", &[text])))));
        lab.engine().checkpoint().unwrap();
        assert!(matches!(scrub(&mut lab, true)[1], Scrubbed::Intact { .. }), "{statements:?}");
        let readers = lab.engine().readers();
        let warning =
            readers.metadata.database(&DatabaseName::new("shop").unwrap(), &soon()).unwrap().integrity_warning;
        assert_eq!(readers.warnings.by_name().get("shop"), warning.as_ref());
        if !reason.is_empty() {
            let warning = warning.expect("expected an integrity warning");
            assert!(warning.problem.contains(reason) && warning.hint.contains(hint), "{warning:?}");
            results(&lab.one(sql("shop", &["INSERT INTO lagging(lagging) VALUES('rebuild')"])));
            scrub(&mut lab, true);
            assert!(lab.engine().readers().warnings.by_name().is_empty());
        }
    }
}

/// Checks that a scrub of `shop` is discarded if `disturb` runs after its snapshot was taken, and that of `other` is not.
#[track_caller]
fn check_scrub_is_discarded(disturb: impl FnOnce(&mut Lab, d3b::DatabaseId)) -> Lab {
    let mut lab = Lab::with_tables(Options::default(), ["shop", "other"]);
    let readers = lab.engine().readers();
    let snapshots = readers.comparisons.subscribe();
    for db in ["shop", "other"] {
        lab.one(DatabaseOperation::Compare.on(name(db)));
    }
    let shop = lab.id("shop");
    disturb(&mut lab, shop);
    let pace = Arc::new(FixedPace(true)) as Arc<dyn ScrubPace>;
    let scrubbed = Vec::from_iter(snapshots.try_iter().map(|pinned| readers.scrubber.scrub_pinned(pinned, &pace)));
    assert!(matches!(scrubbed[..], [Scrubbed::Skipped(_), Scrubbed::Intact { .. }]), "{scrubbed:?}");
    lab
}

#[test]
fn scrub_of_a_replaced_file_is_discarded() {
    check_scrub_is_discarded(|lab, id| {
        let copy = lab.databases().join("copy.tmp");
        lab.engine().readers().images.copy_database(id, Slot::ZERO, &copy, &mut |_| Ok(())).unwrap().unwrap();
        crate::image::install::replace(&database::path(&lab.databases(), id), &copy).unwrap();
    });
}

#[test]
fn corruption_discards_only_the_scrub_of_its_database() {
    let mut lab =
        check_scrub_is_discarded(|lab, id| lab.engine().set_corrupt(id, "a page is corrupt".to_owned()).unwrap());
    let readers = lab.engine().readers();
    let other = lab.id("other");
    // Only a divergence discards a snapshot.
    assert_eq!(readers.pool.diverged_at(), None);
    lab.engine().set_corrupt(other, crate::Corruption::divergence("it differs".to_owned())).unwrap();
    assert!(readers.pool.diverged_at().is_some());
}

#[test]
fn pace_can_cancel_scrub() {
    let mut lab = lab();
    assert!(matches!(scrub(&mut lab, false)[1], Scrubbed::Skipped(_)));
}

#[test]
fn comparison_pins_state_at_its_slot_without_side_effects() {
    let mut lab = Lab::with_tables(Options { open_entries_max: 100, ..Options::default() }, ["shop", "other"]);
    let readers = lab.engine().readers();
    let snapshots = readers.comparisons.subscribe();
    lab.append(sql("shop", &["INSERT INTO t VALUES(1)"]));
    let mut stopped = lab.replica(10);
    lab.append(DatabaseOperation::Compare.on(name("nowhere")));
    (0..10).for_each(|_| lab.append(DatabaseOperation::Compare.on(name("shop"))));
    assert_eq!(lab.replica(10).fingerprints(), stopped.fingerprints());
    lab.append(sql("shop", &["INSERT INTO t VALUES(2)"]));
    lab.catch_up(100).iter().for_each(|applied| drop(results(applied)));
    assert_eq!(readers.comparisons.in_flight(), 4, "the others are skipped");
    let id = stopped.id("shop");
    let pace = Arc::new(FixedPace(true)) as Arc<dyn ScrubPace>;
    let expected = stopped.engine().readers().scrubber.scrub(id, &pace);
    assert!(matches!(expected, Scrubbed::Intact { slot: Slot(5), .. }), "{expected:?}");
    snapshots.try_iter().for_each(|snapshot| assert_eq!(readers.scrubber.scrub_pinned(snapshot, &pace), expected));
    assert_eq!(readers.comparisons.in_flight(), 0);
}
