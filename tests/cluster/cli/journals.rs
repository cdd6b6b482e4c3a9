//! How `upload`, `download` and `link` treat the journals next to a database. SQLite writes all of them, and is the reference.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use d3b_tests::sample::make_database;
use rusqlite::Connection;

use crate::cli::shell::{ctl, one_replica};

/// Copies the files of a program that has run `sql` and is then killed. The database starts with a sum of 1.
fn crash(path: &Path, sql: &str) {
    let directory = tempfile::tempdir().unwrap();
    let program = Connection::open(directory.path().join("db")).unwrap();
    program
        .execute_batch(&format!("PRAGMA synchronous=OFF; CREATE TABLE t(x); INSERT INTO t VALUES(1); {sql}"))
        .unwrap();
    for suffix in ["", "-wal", "-journal"] {
        let copied = fs::copy(directory.path().join(format!("db{suffix}")), format!("{}{suffix}", path.display()));
        d3b::fs::if_exists(copied).unwrap();
    }
}

fn sum(path: &Path) -> i64 {
    Connection::open(path).unwrap().query_row("SELECT sum(x) FROM t", [], |row| row.get(0)).unwrap()
}

#[test]
fn journals_count_only_if_sqlite_would_apply_them() {
    const WAL: &str = "PRAGMA journal_mode=WAL;";
    const WRITE: &str = "UPDATE t SET x = x + 1;";
    const SPILL: &str = "PRAGMA cache_size=1; BEGIN; UPDATE t SET x = 9; INSERT INTO t VALUES(zeroblob(200000));";
    let cluster = one_replica();
    let intact: fn(&mut Vec<u8>) = |_| {};
    // The SQL, what happens to the WAL afterwards, and the exit codes of upload and download.
    let cases = [
        (format!("{WAL}{WRITE}"), intact, 1, 1),
        (format!("{WAL}{WRITE} PRAGMA wal_checkpoint;"), intact, 0, 1),
        (format!("{WAL}{WRITE}{WRITE} PRAGMA wal_checkpoint;{WRITE}"), intact, 1, 1),
        (format!("{WAL}{WRITE}{WRITE} PRAGMA wal_checkpoint;{WRITE} PRAGMA wal_checkpoint;"), intact, 0, 1),
        (format!("{WAL}{WRITE} PRAGMA wal_checkpoint(TRUNCATE);"), intact, 0, 0),
        (format!("{WAL}{SPILL}"), intact, 0, 0),
        (format!("{WAL}{WRITE}{SPILL}"), intact, 1, 1),
        (format!("{WAL}{WRITE}"), |wal| wal.truncate(1_000), 0, 0),
        (format!("{WAL}{WRITE}"), |wal| wal[1_000] ^= 1, 0, 0),
        (format!("PRAGMA page_size=65536; VACUUM; {WAL}{WRITE}"), intact, 1, 1),
        (format!("PRAGMA journal_mode=PERSIST; {WRITE}"), intact, 0, 0),
        (SPILL.to_owned(), intact, 1, 1),
    ];
    ctl(&cluster, 0, &["create", "source"], "");
    cluster.replica(1).run("source", "CREATE TABLE t AS SELECT 100 AS x");
    for (number, (sql, damage, upload, download)) in cases.iter().enumerate() {
        for command in ["upload", "download"] {
            let name = format!("{command}{number}");
            let path = cluster.directory().join(format!("{name}.db"));
            crash(&path, sql);
            if let Ok(mut wal) = fs::read(path.with_extension("db-wal")) {
                damage(&mut wal);
                fs::write(path.with_extension("db-wal"), wal).unwrap();
            }
            // A chain of two relative links, from another directory.
            let alias = format!("{name}/current");
            fs::create_dir(cluster.directory().join(&name)).unwrap();
            symlink("next", cluster.directory().join(&alias)).unwrap();
            symlink(format!("../{name}.db"), cluster.directory().join(&name).join("next")).unwrap();
            if command == "download" {
                ctl(&cluster, *download, &["download", "source", &alias], "");
                assert_eq!(sum(&path) == 100, *download == 0, "{sql}");
            } else if ctl(&cluster, *upload, &["upload", &name, &alias], "").code == 0 {
                assert_eq!(cluster.replica(1).value(&name, "SELECT sum(x) FROM t"), sum(&path), "{sql}");
                ctl(&cluster, 0, &["--dry-run", "link", &name, &alias], "");
            }
        }
    }
}

#[cfg(target_os = "linux")]
#[test]
fn upload_finds_the_wal_of_a_redirected_file() {
    let cluster = one_replica();
    let path = cluster.directory().join("it's.db");
    crash(&path, "PRAGMA journal_mode=WAL; UPDATE t SET x = 2");
    let upload =
        || cluster.d3bctl().args(["upload", "shop", "-"]).stdin(fs::File::open(&path).unwrap()).output().unwrap();
    let errors = String::from_utf8(upload().stderr).unwrap();
    assert!(errors.contains("it's.db-wal") && errors.contains(r"it'\''s.db' '.backup COPY'"), "{errors}");
    // Closing the last connection applies the WAL.
    assert_eq!(sum(&path), 2);
    assert!(upload().status.success());
    assert_eq!(cluster.replica(1).value("shop", "SELECT x FROM t"), 2);
}

#[test]
fn download_follows_a_dangling_link() {
    let cluster = one_replica();
    let path = |name| cluster.directory().join(name);
    cluster.create_with("shop", "t AS SELECT 100 AS x");
    crash(&path("db"), "PRAGMA journal_mode=WAL; UPDATE t SET x = 2");
    fs::remove_file(path("db")).unwrap();
    symlink("db", path("alias")).unwrap();
    assert!(ctl(&cluster, 1, &["download", "shop", "alias"], "").errors.contains("db-wal exists"));
    fs::remove_file(path("db-wal")).unwrap();
    ctl(&cluster, 0, &["download", "shop", "alias"], "");
    assert!(path("alias").is_symlink() && sum(&path("db")) == 100);
    symlink("loop", path("loop")).unwrap();
    assert!(ctl(&cluster, 1, &["download", "shop", "loop"], "").errors.contains("symbolic links"));
}

#[cfg(target_os = "linux")]
#[test]
fn download_refuses_a_database_whose_empty_wal_is_in_use() {
    let cluster = one_replica();
    cluster.create_with("shop", "t(x)");
    make_database(&cluster.directory().join("db"), "PRAGMA journal_mode=WAL; CREATE TABLE t(x)");
    let program = Connection::open(cluster.directory().join("db")).unwrap();
    program.execute_batch("SELECT * FROM t").unwrap();
    assert!(ctl(&cluster, 1, &["download", "shop", "db"], "").errors.contains("db-wal open"));
}

/// SQLite marks a journal as valid only just before it first writes to the database.
#[test]
fn download_refuses_a_database_whose_journal_is_not_valid_yet() {
    let cluster = one_replica();
    cluster.create_with("shop", "t(x)");
    make_database(&cluster.directory().join("db"), "CREATE TABLE t(x)");
    let program = Connection::open(cluster.directory().join("db")).unwrap();
    program.execute_batch("BEGIN; INSERT INTO t VALUES(1)").unwrap();
    assert!(ctl(&cluster, 1, &["download", "shop", "db"], "").errors.contains("another program is writing to db"));
    program.execute_batch("COMMIT").unwrap();
    ctl(&cluster, 0, &["download", "shop", "db"], "");
}

#[test]
fn upload_refuses_changes_that_have_no_journal_on_disk() {
    let cluster = one_replica();
    make_database(&cluster.directory().join("db"), "CREATE TABLE t(x)");
    let program = Connection::open(cluster.directory().join("db")).unwrap();
    let spill = "PRAGMA journal_mode=MEMORY; PRAGMA cache_size=1; BEGIN; INSERT INTO t VALUES(zeroblob(200000))";
    program.execute_batch(spill).unwrap();
    assert!(ctl(&cluster, 1, &["upload", "shop", "db"], "").errors.contains("another program is writing to db"));
    program.execute_batch("COMMIT; BEGIN; SELECT * FROM t").unwrap();
    ctl(&cluster, 0, &["upload", "shop", "db"], "");
}
