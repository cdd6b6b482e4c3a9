//! `d3bctl link` and `unlink`.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::path::Path;

use d3b::marker::Marker;
use d3b_tests::cluster::d3bctl;
use d3b_tests::sample::make_database;
use d3b_tests::{Cluster, wait_for};
use rusqlite::{Connection, ErrorCode};

use crate::cli::shell::{CommandOutput, ctl, one_replica, run};

const TABLE: &str = "CREATE TABLE t(x); INSERT INTO t VALUES(1)";

/// Runs d3bctl, and asserts its exit code and a part of its output.
#[track_caller]
fn check(cluster: &Cluster, line: &str, code: i32, expected: &str) {
    let has = |printed: &CommandOutput, text: &str| printed.out.contains(text) || printed.errors.contains(text);
    // A process that another test has just forked holds this test's descriptors until it calls exec.
    let printed = wait_for("the file is closed", || {
        let printed = run(cluster.d3bctl().args(["-o", "table"]).args(line.split(' ')), "");
        (has(&printed, expected) || !has(&printed, "stop it first")).then_some(printed)
    });
    assert!(printed.code == code && has(&printed, expected), "{line}: {printed:?}");
}

fn sum(path: &Path) -> rusqlite::Result<i64> {
    Connection::open(path)?.query_row("SELECT sum(x) FROM t", [], |row| row.get(0))
}

fn marker(path: &Path) -> Marker {
    Marker::read(path).expect("invalid marker").expect("not a marker")
}

fn access(path: &Path) -> (u32, u32, u32) {
    let metadata = path.metadata().expect("missing file");
    (metadata.mode(), metadata.uid(), metadata.gid())
}

fn names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).expect("directory I/O failed").flatten();
    let mut names: Vec<String> = entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    names
}

#[test]
fn round_trip_keeps_the_old_file_its_permissions_and_symbolic_links() {
    let cluster = one_replica();
    let data = cluster.directory().join("app");
    let file = data.join("db");
    let alias = cluster.directory().join("alias");
    fs::create_dir(&data).unwrap();
    make_database(&file, TABLE);
    symlink("app/db", &alias).unwrap();
    fs::set_permissions(&file, Permissions::from_mode(0o660)).unwrap();
    // Succeeds only as root.
    let _ = chown(&file, Some(1234), Some(5678));
    let original = access(&file);

    check(&cluster, "link shop alias", 5, "d3bctl upload shop alias");
    check(&cluster, "upload shop alias", 0, "");
    check(&cluster, "link shop alias --dry-run", 0, "would link");
    assert_eq!(names(&data), ["db"]);
    // The state after a crash between keeping the file and writing the marker.
    fs::hard_link(&file, data.join("db.before-d3b")).unwrap();
    check(&cluster, "link shop alias", 0, "db.before-d3b");
    check(&cluster, "link shop app/db", 0, "linked to database shop");
    assert_eq!(names(&data), ["db", "db.before-d3b"]);
    assert_eq!((marker(&alias).database.as_str(), access(&file)), ("shop", original));
    assert_eq!(sum(&file).unwrap_err().sqlite_error_code(), Some(ErrorCode::NotADatabase));
    check(&cluster, "upload other alias", 1, "is a marker for database shop");

    ctl(&cluster, 0, &["query", "shop", "INSERT INTO t VALUES(10)"], "");
    // The marker names the cluster, so no endpoint is needed.
    assert_eq!(run(d3bctl(cluster.directory()).args(["unlink", "alias"]), "").code, 0);
    assert_eq!((sum(&file), access(&file), alias.is_symlink()), (Ok(11), original, true));
    check(&cluster, "unlink alias", 1, "not a d3b marker");

    check(&cluster, "link shop alias", 0, "db.before-d3b.2");
    assert_eq!(names(&data), ["db", "db.before-d3b", "db.before-d3b.2"]);
    assert_eq!((sum(&data.join("db.before-d3b")), sum(&data.join("db.before-d3b.2"))), (Ok(1), Ok(11)));
}

#[test]
fn link_refuses_to_lose_writes() {
    let cluster = one_replica();
    let path = |name: &str| cluster.directory().join(name);
    make_database(&path("db"), TABLE);
    check(&cluster, "create empty", 0, "");
    check(&cluster, "link empty db", 6, "database empty is empty");
    check(&cluster, "upload shop db", 0, "");
    fs::write(path("notes"), "not a database").unwrap();
    check(&cluster, "link shop notes --force", 1, "not an SQLite 3 database");

    // An idle connection holds no lock.
    let program = Connection::open(path("db")).unwrap();
    program.execute_batch("INSERT INTO t VALUES(10)").unwrap();
    check(&cluster, "link shop db --force", 6, &format!("process {} ", std::process::id()));
    drop(program);
    // File times come from a coarser clock than the log's.
    fs::File::open(path("db")).unwrap().set_modified(std::time::SystemTime::now()).unwrap();
    check(&cluster, "link shop db", 6, "was modified after database shop was uploaded");

    // The files of a program that crashed with a row in its WAL.
    let program = Connection::open(path("db")).unwrap();
    program.execute_batch("PRAGMA journal_mode = WAL; INSERT INTO t VALUES(100)").unwrap();
    for suffix in ["", "-wal", "-shm"] {
        fs::copy(path(&format!("db{suffix}")), path(&format!("crashed{suffix}"))).unwrap();
    }
    drop(program);
    check(&cluster, "link shop crashed", 6, "crashed-wal contains changes");
    check(&cluster, "link shop crashed --force", 0, "");
    assert!(!path("crashed-wal").exists() && !path("crashed-shm").exists());

    // SQLite would apply a leftover WAL to the downloaded file. It is removed only if it was kept.
    fs::copy(path("crashed.before-d3b-wal"), path("crashed-wal")).unwrap();
    check(&cluster, "unlink crashed", 6, "belongs to an earlier database");
    fs::remove_file(path("crashed-wal")).unwrap();
    fs::hard_link(path("crashed.before-d3b-wal"), path("crashed-wal")).unwrap();
    check(&cluster, "unlink crashed", 0, "");
    assert_eq!((sum(&path("crashed")), sum(&path("crashed.before-d3b"))), (Ok(1), Ok(111)));

    check(&cluster, "link shop new", 0, "");
    check(&cluster, "link empty new", 6, "already linked to database shop");
    check(&cluster, "link empty new --force", 0, "");
    check(&cluster, "delete empty --yes", 0, "");
    check(&cluster, "unlink new", 5, "");
    assert_eq!(marker(&path("new")).database.as_str(), "empty");
}

#[test]
fn marker_lists_every_replica_and_cannot_redirect_credentials() {
    let cluster = Cluster::start();
    cluster.create("shop");
    let file = cluster.directory().join("db");
    let mut expected = cluster.endpoints();
    expected.swap(0, 1);
    wait_for("replica 2 knows its peers", || {
        assert_eq!(run(cluster.d3bctl_at(&[2]).args(["link", "shop", "db"]), "").code, 0);
        (marker(&file).endpoints == expected).then_some(())
    });

    Marker { endpoints: vec!["http://127.0.0.1:9".to_owned()], ..marker(&file) }.write(&file).unwrap();
    let printed = run(cluster.d3bctl().env("D3B_TOKEN", "secret").args(["unlink", "db"]), "");
    assert!(printed.code == 2 && printed.errors.contains("refusing to send credentials"), "{printed:?}");
}
