//! `d3bctl link` and `unlink`.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::path::Path;

use d3b::marker::{Header, Marker};
use d3b_tests::cluster::d3bctl;
use d3b_tests::faults::needs::are_met;
use d3b_tests::linked;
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

    let uploaded =
        cluster.http.send("PUT", &cluster.replica(1).url("/v1/db/other/file"), &[], fs::read(&file).unwrap());
    assert!(uploaded.text().contains("is a d3b marker"));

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

    Marker { endpoints: vec!["http://127.0.0.1:9".to_owned()], ..marker(&file) }
        .write(&file, Header::default())
        .unwrap();
    let printed = run(cluster.d3bctl().env("D3B_TOKEN", "secret").args(["unlink", "db"]), "");
    assert!(printed.code == 2 && printed.errors.contains("refusing to send credentials"), "{printed:?}");
}

/// Adds a row to the table `t` through the library. Returns the sum of its rows, or the error.
fn insert(cluster: &Cluster, path: &str, links: &str) -> Result<i64, String> {
    const PROGRAM: &str = "import sqlite3, sys; db = sqlite3.connect(sys.argv[1], isolation_level=None, uri=True); \
        db.executescript('CREATE TABLE IF NOT EXISTS t(x); INSERT INTO t VALUES(1)'); \
        print(*db.execute('SELECT sum(x) FROM t').fetchone())";
    let printed = run(cluster.d3bctl().env("D3B_LINKS", links).args(["run", "python3", "-c", PROGRAM, path]), "");
    printed.out.trim().parse().map_err(|_| printed.errors)
}

#[track_caller]
fn check_refused(cluster: &Cluster, path: &str, links: &str, fix: &str) {
    let outcome = insert(cluster, path, links);
    assert!(outcome.as_ref().is_err_and(|error| error.contains(fix)), "{path}: {outcome:?}");
}

/// Starts a replica with the database `shop`, which is linked at `app/db`.
fn start_linked() -> Option<Cluster> {
    let cluster = are_met(&[linked::NEEDS]).then(one_replica)?;
    cluster.create_with("shop", "t(x)");
    shell(&cluster, "mkdir app");
    check(&cluster, "link shop app/db", 0, "");
    Some(cluster)
}

#[track_caller]
fn shell(cluster: &Cluster, script: &str) {
    let status = std::process::Command::new("sh").args(["-ec", script]).current_dir(cluster.directory()).status();
    assert!(status.unwrap().success(), "{script}");
}

#[test]
fn marker_at_another_path_is_refused() {
    let Some(cluster) = start_linked() else { return };
    shell(&cluster, "cp app/db copy; cp -a app backup; ln app/db hard; ln -s app/db soft; ln -s app current");
    for path in ["copy", "backup/db", "hard"] {
        check_refused(&cluster, path, "", "run d3bctl link shop /");
    }
    assert_eq!((insert(&cluster, "soft", ""), insert(&cluster, "current/db", "")), (Ok(1), Ok(2)));
    shell(&cluster, "mv app/db moved");
    check_refused(&cluster, "moved", "", "is not linked to it");
    shell(&cluster, "mv moved app/db; chmod 600 app/db");
    assert_eq!(insert(&cluster, "app/db", ""), Ok(3));

    // Both fixes work.
    check(&cluster, "unlink copy", 0, "ordinary SQLite file");
    check(&cluster, "link shop backup/db", 0, "");
    let sums = ["copy", "copy", "backup/db", "app/db"].map(|path| insert(&cluster, path, ""));
    assert_eq!(sums, [Ok(4), Ok(5), Ok(4), Ok(5)]);
}

#[test]
fn linked_path_without_its_marker_is_refused() {
    let Some(cluster) = start_linked() else { return };
    make_database(&cluster.directory().join("other"), TABLE);
    shell(&cluster, "mv app moved");
    for name in ["app/db", "file:app/db?mode=ro", "file:a%70p/db?mode=rw"] {
        let error = insert(&cluster, name, "").unwrap_err();
        assert!(error.contains("deleted or replaced") && !error.contains("upload"), "{error}");
    }
    shell(&cluster, "mv moved app");
    let scripts = ["rm app/db", ": >app/db", "cp other app/db", "cp other new; mv new app/db", "rm -r app; mkdir app"];
    for (count, script) in (1..).zip(scripts) {
        shell(&cluster, script);
        check_refused(&cluster, "app/db", "", "run d3bctl link --force shop /");
        check(&cluster, "link --force shop app/db", 0, "");
        assert_eq!(insert(&cluster, "app/db", ""), Ok(count), "{script}");
    }

    shell(&cluster, "ln -s app/db alias");
    check(&cluster, "link shop alias", 0, "");
    shell(&cluster, "rm alias");
    check_refused(&cluster, "alias", "", "run d3bctl unlink /");
    check(&cluster, "unlink alias", 0, "no longer linked");
    assert_eq!((insert(&cluster, "alias", ""), insert(&cluster, "app/db", "")), (Ok(1), Ok(6)));
    shell(&cluster, "ln -s app current");
    check(&cluster, "link shop current/db", 0, "");
    shell(&cluster, "mkdir next; ln -sfn next current; ln -sf ../other app/db");
    check_refused(&cluster, "current/db", "", "deleted or replaced");
    check_refused(&cluster, "app/db", "", "first run d3bctl upload --replace shop /");
    shell(&cluster, "rm -r app");
    check(&cluster, "unlink app/db", 0, "no longer linked");
    shell(&cluster, "mkdir app");
    assert_eq!(insert(&cluster, "app/db", ""), Ok(1));
}

#[test]
fn paths_and_declarations_that_are_not_utf8_are_checked_too() {
    use std::os::unix::ffi::OsStrExt as _;
    let Some(cluster) = start_linked() else { return };
    let path = std::ffi::OsStr::from_bytes(b"caf\xe9");
    let open = |links| {
        let mut command = cluster.d3bctl();
        command.env("D3B_LINKS", std::ffi::OsStr::from_bytes(links));
        run(command.args(["run", "python3", "-c", "import sqlite3; sqlite3.connect(b'caf\\xe9')"]), "").errors
    };
    assert!(cluster.d3bctl().args(["link", "shop"]).arg(path).output().unwrap().status.success());
    assert_eq!(open(b""), "");
    assert!(open(b"shop=/caf\xe9").contains("invalid D3B_LINKS"));
    shell(&cluster, ": >other; ln -sf other caf*");
    assert!(open(b"").contains("deleted or replaced"));
}

#[test]
fn restoring_a_copy_of_the_marker_is_refused() {
    let Some(cluster) = start_linked() else { return };
    for (count, script) in (1..).zip(["cp saved app/db", "cp -p saved new; mv new app/db", "cp -p saved app/db"]) {
        shell(&cluster, &format!("cp -p app/db saved; {script}"));
        check_refused(&cluster, "app/db", "", "has not changed database shop");
        check(&cluster, "link shop app/db", 0, "");
        assert_eq!(insert(&cluster, "app/db", ""), Ok(count), "{script}");
    }

    // Another user's link leaves this one valid, although their settings differ.
    let endpoints = format!("{},http://127.0.0.1:9", cluster.endpoints()[0]);
    let mut command = d3bctl(cluster.directory());
    let linked = run(command.env("D3B_LINK_DIR", "elsewhere").args(["-e", &endpoints, "link", "shop", "app/db"]), "");
    assert_eq!((linked.code, insert(&cluster, "app/db", "")), (0, Ok(4)));
    cluster.create("staging");
    check(&cluster, "link staging staging", 0, "");
    shell(&cluster, "cp staging app/db");
    check_refused(&cluster, "app/db", "", "run d3bctl link --force shop /");
    check(&cluster, "link staging app/db", 6, "already linked to database shop");
}

#[test]
fn open_connection_outlives_its_marker() {
    const PROGRAM: &str = "import os, sqlite3; db = sqlite3.connect('app/db', isolation_level=None); \
        os.remove('app/db'); db.execute('INSERT INTO t VALUES(5)')";
    let Some(cluster) = start_linked() else { return };
    assert_eq!(run(cluster.d3bctl().args(["run", "python3", "-c", PROGRAM]), "").code, 0);
    assert_eq!(run(cluster.d3bctl().args(["query", "shop", "PRAGMA user_version = 7"]), "").code, 0);
    check(&cluster, "link --force shop app/db", 0, "");
    assert_eq!(insert(&cluster, "app/db", ""), Ok(6));
    // See https://sqlite.org/fileformat.html#user_version_number.
    assert_eq!(std::fs::read(cluster.directory().join("app/db")).unwrap()[60..64], [0, 0, 0, 7]);
}

#[test]
fn other_names_of_a_linked_path_follow_their_symbolic_links() {
    let Some(cluster) = start_linked() else { return };
    cluster.create("staging");
    shell(&cluster, "mkdir next; ln -s app current");
    check(&cluster, "link staging next/db", 0, "");
    check(&cluster, "link shop current/db", 0, "");
    assert_eq!(insert(&cluster, "current/db", ""), Ok(1));
    shell(&cluster, "ln -sfn next current");
    check_refused(&cluster, "current/db", "", "run d3bctl link --force staging /");
    check(&cluster, "link --force staging current/db", 0, "");
    assert_eq!(["current/db", "next/db", "app/db"].map(|path| insert(&cluster, path, "")), [Ok(1), Ok(2), Ok(2)]);
    check(&cluster, "unlink next/db", 0, "");
    assert_eq!(insert(&cluster, "current/db", ""), Ok(3));
}

#[test]
fn declared_links_need_no_records() {
    let Some(cluster) = start_linked() else { return };
    let root = cluster.directory().canonicalize().unwrap().display().to_string();
    shell(
        &cluster,
        "mkdir releases; for n in 1 2; do cp -r app releases/$n; done; mkdir releases/3; ln -s releases/1 current",
    );
    let current = format!("other=/other:shop={root}/current/db");
    assert_eq!(insert(&cluster, "current/db", &current), Ok(1));
    check_refused(&cluster, "releases/2/db", &current, "is not linked to it");

    let all = format!("shop={root}/releases/*/db");
    assert_eq!((insert(&cluster, "current/db", &all), insert(&cluster, "releases/2/db", &all)), (Ok(2), Ok(3)));
    check_refused(&cluster, "releases/3/db", &all, "remove the path from D3B_LINKS");
    check_refused(&cluster, "app/db", &format!("other={root}/app/db"), "is linked to database other");
    shell(&cluster, "mkdir tenants; cp app/db tenants/op; cp app/db tenants/op-copy");
    let tenants = format!("sh*={root}/tenants/*:other={root}/tenants/op");
    assert_eq!(insert(&cluster, "tenants/op", &tenants), Ok(4));
    check_refused(&cluster, "tenants/op-copy", &tenants, "is linked to database shop-copy");
    shell(&cluster, "ln -s tenants alias");
    assert_eq!(insert(&cluster, "tenants/op", &format!("sh*={root}/alias/*")), Ok(5));
    check_refused(&cluster, "plain", "app/db", "invalid D3B_LINKS");
}
