//! Tests of VACUUM.

use d3b_sqlite::testing::fail_writes_after;

use super::*;

/// A lab with a megabyte of free pages, and two rows whose rowids SQLite's own VACUUM would change.
fn with_free_pages() -> Lab {
    let mut lab = Lab::with_database("shop");
    play(
        &mut lab,
        "CREATE TABLE t(x) && CREATE VIRTUAL TABLE f USING fts5(x) && INSERT INTO f VALUES('word')
         WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 1000) INSERT INTO t SELECT zeroblob(1000) FROM n
         DELETE FROM t WHERE rowid % 500",
    );
    lab
}

/// Stores a value that a second VACUUM would change.
const STORE_VERSION: &str = "INSERT INTO t SELECT * FROM pragma_schema_version";

#[test]
fn vacuum_shrinks_files_and_preserves_rowids() {
    let mut lab = with_free_pages();
    let path = crate::database::path(&lab.databases(), lab.id("shop"));
    let bytes = || [&path, &d3b_sqlite::wal::log_path(&path)].map(|it| it.metadata().unwrap().len());
    assert!(bytes().iter().sum::<u64>() > 1_000_000);
    play(&mut lab, "VACUUM;\n SELECT rowid FROM t => 500 1000\n SELECT * FROM f('word') => word");
    assert!(bytes().iter().sum::<u64>() < 100_000, "{:?}", bytes());
    assert!(!path.with_extension("vacuum.tmp").exists());
    play(&mut lab, &format!("{STORE_VERSION}\n SELECT 1 && VACUUM !> batch\n VACUUM INTO 'x' !> another file"));
    lab.budget = Some(WriteBudget { bytes: 1_000, database: 1 << 20 });
    play(&mut lab, "VACUUM main !> of free space");
}

/// Such a file ignores DESC, see <https://www.sqlite.org/fileformat.html#schema_format_number>.
#[test]
fn vacuum_keeps_the_order_of_a_legacy_file() {
    let mut file = database_file(
        "CREATE TABLE t(x PRIMARY KEY) WITHOUT ROWID; CREATE TABLE u(id INTEGER PRIMARY KEY AUTOINCREMENT);
         INSERT INTO t VALUES(2), (3), (4); INSERT INTO u VALUES(7);
         PRAGMA writable_schema=ON;
         UPDATE sqlite_schema SET sql = replace(replace(sql, 'x PRIMARY KEY', 'x PRIMARY KEY DESC'), ',seq', ',seq INT')",
    );
    file[47] = 1;
    let mut lab = Lab::new();
    let blob = lab.blob(&file);
    catalogue_result(&lab.one(upload("shop", Some(blob), InsertMode::Replace)));
    let check =
        "PRAGMA integrity_check => ok\n SELECT x FROM t WHERE x = 2 => 2\n SELECT seq FROM sqlite_sequence => 7";
    play(&mut lab, &format!("{check}\n VACUUM\n {check}\n VACUUM ERASE\n {check}"));
}

#[test]
fn vacuum_is_applied_once_despite_write_failures() {
    let mut first = with_free_pages();
    let before = first.log.len();
    play(&mut first, &format!("VACUUM\n{STORE_VERSION}"));
    for writes in (0..1_000).step_by(3) {
        let mut lab = Lab::in_memory(Options::default()).with_log_of(&first);
        lab.pull(before);
        lab.finish();
        fail_writes_after(Some(writes));
        let has_failed = lab.try_pull(1).is_err() || lab.engine().scheduler.load().suspended > 0;
        lab.engine = None;
        fail_writes_after(None);
        lab.restart();
        lab.catch_up(100);
        assert_eq!(lab.fingerprints(), first.fingerprints(), "{writes}");
        if !has_failed {
            return assert!(writes > 30, "{writes}");
        }
    }
    panic!("VACUUM never completed");
}

#[test]
fn listing_shows_the_state_after_vacuum() {
    let mut lab = with_free_pages();
    results(&lab.one(sql("shop", &["VACUUM"])));
    let readers = lab.engine().readers();
    let listed = readers.metadata.databases(&crate::reader::DatabasePage::default(), &soon()).unwrap();
    assert_eq!(listed.databases, [readers.metadata.database(&name("shop"), &soon()).unwrap()]);
}
