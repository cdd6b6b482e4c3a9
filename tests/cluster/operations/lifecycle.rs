//! Daemon startup, shutdown and startup validation.

use std::fs::Permissions;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use d3b::Code;
use d3b::api::DatabaseInfo;
use d3b_tests::cluster::{d3bd, free_port};
use d3b_tests::load::WriteLoad;
use d3b_tests::process::ChildProcess;
use d3b_tests::raw::{connect, read_to_end};
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use rusqlite::Connection;
use serde_json::json;

use crate::security::tls::Authority;

#[test]
fn sigterm_transfers_leadership_and_drains_requests() {
    let mut cluster = Cluster::start();
    let load = WriteLoad::start(&cluster, 4);
    load.wait_for_more(50);
    let leader = cluster.leader();
    // Half of this request's body has been sent when the signal arrives.
    let mut upload = connect(cluster.replica(leader).address());
    let host = cluster.replica(leader).address();
    let head = format!("PUT /v1/db/load/media/slow HTTP/1.1\r\nHost: {host}\r\nContent-Length: 8\r\n\r\nhalf");
    upload.write_all(head.as_bytes()).expect("failed to send request");
    // Once a later request has completed, the first one has been read.
    cluster.replica(leader).run("load", "SELECT 1");
    cluster.replica(leader).request_stop();
    let others = cluster.ids_except(leader);
    wait_until("a new leader is elected", || {
        others.iter().all(|id| cluster.replica(*id).leader().is_some_and(|now| now != leader))
    });
    upload.write_all(b"full").expect("failed to send the rest of the body");
    let response = read_to_end(&mut upload, Duration::from_secs(30));
    assert_eq!(response.status(), Some(201), "{}", String::from_utf8_lossy(&response.bytes));
    let status = cluster.replica_mut(leader).wait_for_exit();
    assert_eq!(status.code(), Some(0), "{status}");
    load.wait_for_more(50);
    cluster.replica_mut(leader).start_ready();
    load.finish().verify_everywhere(&cluster);
    for id in cluster.ids() {
        assert_eq!(cluster.replica(id).get("/v1/db/load/media/slow?level=linearizable").expect(200).body, b"halffull");
    }
    // All replicas can shut down at the same time.
    cluster.ids().into_iter().for_each(|id| cluster.replica(id).request_stop());
    for id in cluster.ids() {
        let status = cluster.replica_mut(id).wait_for_exit();
        assert!(status.success(), "replica {id}: {status}");
    }
    cluster.start_all();
    cluster.assert_same_everywhere();
}

/// Runs a daemon that must fail to start, and returns its lowercased stderr.
#[track_caller]
pub fn startup_error(mut command: Command) -> String {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut process = ChildProcess::spawn(&mut command);
    let status = process.wait_for_exit();
    let mut printed = String::new();
    let output = process.child();
    std::io::Read::read_to_string(output.stderr.as_mut().expect("missing pipe"), &mut printed)
        .expect("expected UTF-8 text");
    assert!(status.code().is_some_and(|code| code != 0), "expected startup to fail: {status}\n{printed}");
    assert!(!printed.contains("panicked"), "{printed}");
    printed.to_lowercase()
}

/// Returns a command for a single-replica daemon on the given data directory.
pub(crate) fn on_directory(cluster: &Cluster, id: u32, data_dir: &std::path::Path) -> Command {
    let peer = free_port();
    let mut command = d3bd(cluster.directory());
    command.args(["--id", &id.to_string(), "--listen", &format!("127.0.0.1:{}", free_port())]);
    command.args(["--peer-listen", &format!("127.0.0.1:{peer}"), "--replicas", &format!("{id}=127.0.0.1:{peer}")]);
    command.arg("--data-dir").arg(data_dir);
    command
}

#[test]
fn rejects_foreign_or_locked_data_directory() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create("shop");
    let data_dir = cluster.replica(1).data_dir.clone();

    let printed = startup_error(on_directory(&cluster, 1, &data_dir));
    assert!(printed.contains("lock") || printed.contains("in use"), "{printed}");
    assert!(
        printed.contains(&cluster.replica(1).pid().to_string()),
        "the error should name the owning process: {printed}"
    );
    cluster.replica(1).value("shop", "SELECT 1");

    cluster.replica_mut(1).kill();
    let printed = startup_error(on_directory(&cluster, 2, &data_dir));
    assert!(
        printed.contains("replica 1") && printed.contains("replica 2"),
        "the error should name both replicas: {printed}"
    );

    // Otherwise it would serve alone while the operator assumes there are three copies.
    for (flag, value) in [("--replicas", "1=127.0.0.1:1,2=127.0.0.1:2,3=127.0.0.1:3"), ("--join", "http://127.0.0.1:1")]
    {
        let mut command = d3bd(cluster.directory());
        command
            .args([flag, value, "--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0", "--data-dir"])
            .arg(&data_dir);
        let printed = startup_error(command);
        assert!(
            printed.contains(&format!("belongs to a single-replica cluster (replica 1), but peer.{}", &flag[2..])),
            "{printed}"
        );
    }

    let foreign = cluster.directory().join("photos");
    std::fs::create_dir(&foreign).expect("directory I/O failed");
    std::fs::write(foreign.join("holiday.jpg"), b"sun").expect("file I/O failed");
    let printed = startup_error(on_directory(&cluster, 1, &foreign));
    assert!(printed.contains("holiday.jpg"), "{printed}");
    assert_eq!(
        std::fs::read_dir(&foreign).expect("directory I/O failed").count(),
        1,
        "the directory must be untouched"
    );

    let log = data_dir.join("log.sqlite3");
    let set_version = |version: &str| {
        let connection = cluster.replica(1).open_log();
        let changed = connection.execute("UPDATE meta SET value = CAST(? AS BLOB) WHERE key = 'format'", [version]);
        assert_eq!(changed.expect("failed to update log"), 1);
    };
    set_version("99");
    let printed = startup_error(on_directory(&cluster, 1, &data_dir));
    assert!(printed.contains("version") && printed.contains("99"), "{printed}");
    set_version("7");

    // A log file that is not a database is rejected rather than replaced.
    let saved = std::fs::read(&log).expect("failed to open log");
    std::fs::write(&log, b"this is not a log").expect("file I/O failed");
    startup_error(on_directory(&cluster, 1, &data_dir));
    std::fs::write(&log, saved).expect("file I/O failed");
    std::fs::remove_file(data_dir.join("log-corrupt")).expect("missing corruption marker");

    // None of the failed starts has harmed the replica.
    cluster.replica_mut(1).start_ready();
    cluster.replica(1).value("shop", "SELECT 1");
}

#[test]
fn rejects_contradictory_settings() {
    let directory = tempfile::tempdir().expect("failed to create temp directory");
    let check = |flags: &[&str], expected: &str| {
        let mut command = d3bd(directory.path());
        command.arg("--data-dir").arg(directory.path().join("data")).args(flags);
        let printed = startup_error(command);
        assert!(printed.contains(&expected.to_lowercase()), "{flags:?}: {printed}");
    };
    check(&["--listen", "0.0.0.0:0"], "--insecure");
    check(&["--peer-listen", "0.0.0.0:8124"], "--peer-tls-cert");
    check(&["--id", "0"], "must be a positive integer");
    check(&["--id", "4", "--replicas", "1=127.0.0.1:1"], "does not include this replica");
    check(&["--heartbeat", "1s"], "election timeout");
    check(&["--colour", "blue"], "--colour");
    assert!(!directory.path().join("data").exists(), "no data directory may be created");
}

/// Subjects the command to file permissions even if it runs as root.
fn enforce_permissions(command: &mut Command) {
    const CAP_DAC_OVERRIDE: libc::c_ulong = 1;
    const CAP_DAC_READ_SEARCH: libc::c_ulong = 2;
    let drop_capabilities = || {
        for capability in [CAP_DAC_OVERRIDE, CAP_DAC_READ_SEARCH] {
            // SAFETY: the call accesses no memory. It fails for other users, who do not have these capabilities.
            unsafe { libc::prctl(libc::PR_CAPBSET_DROP, capability) };
        }
        Ok(())
    };
    // SAFETY: between fork and exec the closure only makes system calls and allocates nothing.
    unsafe { command.pre_exec(drop_capabilities) };
}

#[test]
fn startup_errors_name_setting_and_fix() {
    let authority = Authority::new();
    let expired = Authority::new();
    expired.replace_node(&["localhost"], SystemTime::now() - Duration::from_secs(60));
    let directory = authority.path("");
    for (from, to) in [("node.crt", "expired.crt"), ("node.key", "expired.key"), ("ca.crt", "other-ca.crt")] {
        std::fs::copy(expired.path(from), directory.join(to)).expect("failed to copy file");
    }
    std::fs::write(directory.join("short"), "secret\n").expect("failed to write file");
    std::fs::create_dir(directory.join("locked")).expect("failed to create directory");
    for (path, mode) in [("locked", 0o555), ("ca.key", 0)] {
        std::fs::set_permissions(directory.join(path), Permissions::from_mode(mode)).expect("failed to set mode");
    }
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("failed to listen");
    let taken = listener.local_addr().expect("expected an address");
    for (flags, setting, fix) in [
        ("--data-dir locked", "replica.data_dir", "chown"),
        ("--data-dir locked/data", "replica.data_dir", "create the directory"),
        ("--data-dir short", "replica.data_dir", "not a directory"),
        (&format!("--listen {taken}"), "http.listen =", "stop the process"),
        (&format!("--peer-listen {taken}"), "peer.listen =", "stop the process"),
        ("--insecure --listen 192.0.2.1:8055", "http.listen =", "0.0.0.0"),
        ("--listen-unix missing/socket", "http.listen_unix =", "writable directory"),
        ("--listen 0.0.0.0:0", "http.listen =", "tls.cert"),
        ("--cluster-key-file missing", "peer.key_file =", "is mounted"),
        ("--cluster-key-file locked", "peer.key_file =", "is a directory"),
        ("--backup-url s3://bucket --backup-credentials-file missing", "backup.credentials_file =", "is mounted"),
        ("--tls-cert node.crt --tls-key ca.key", "tls.key =", "readable for user"),
        ("--tls-cert node.crt --tls-key client.key", "tls.key =", "belongs to the certificate"),
        ("--tls-cert node.crt --tls-key node.key --tls-ca short", "tls.ca =", "use a pem file"),
        ("--tls-cert expired.crt --tls-key expired.key", "tls.cert =", "renew it"),
        (
            "--peer-tls-cert node.crt --peer-tls-key node.key --peer-tls-ca other-ca.crt",
            "peer.tls.cert =",
            "untrusted ca",
        ),
        (
            "--peer-tls-cert client.crt --peer-tls-key client.key --peer-tls-ca ca.crt",
            "peer.tls.cert =",
            "both server and",
        ),
        ("--initial-admin ann", "auth.initial_password_file", "set both"),
        ("--initial-admin a/b --initial-password-file short", "auth.initial_admin =", "account name"),
        ("--initial-admin ann --initial-password-file short", "auth.initial_password_file =", "at least 8"),
        ("--initial-admin ann --initial-password-file node.crt", "auth.initial_password_file =", "one line"),
    ] {
        let mut command = d3bd(&directory);
        command.env("D3BD_REPLICA_DATA_DIR", "data").env("D3BD_HTTP_LISTEN", "127.0.0.1:0");
        command.env("D3BD_PEER_LISTEN", format!("127.0.0.1:{}", free_port())).args(flags.split(' '));
        enforce_permissions(&mut command);
        let printed = startup_error(command);
        assert!(printed.contains(setting) && printed.contains(fix), "{flags}: {printed}");
    }
}

/// A joining replica whose ID was taken deletes its log and starts over. None of its other files may look foreign.
#[test]
fn starts_on_leftovers_of_an_unformed_replica() {
    let mut cluster = Cluster::prepare(ClusterOptions::replicas(3));
    let replica = cluster.replica_mut(1);
    replica.start();
    wait_until("the replica is listening", || replica.try_cluster_info().is_some());
    replica.stop();
    for file in std::fs::read_dir(&replica.data_dir).expect("failed to list data directory") {
        let file = file.expect("failed to list data directory");
        if file.file_name().to_string_lossy().starts_with("log.sqlite3") {
            std::fs::remove_file(file.path()).expect("failed to delete the log");
        }
    }
    cluster.start_all();
    cluster.create("shop");
}

/// Replica 3's disk is wiped. It must never form a quorum with one other replica, regardless of start order, and
/// returns under a new ID once the other two are running.
#[test]
fn wiped_disk_never_votes_again() {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "t(n)");
    for id in cluster.ids() {
        cluster.replica(id).value("shop", "SELECT count(*) FROM t");
    }
    let wipe = |cluster: &mut Cluster| {
        cluster.replica_mut(3).kill();
        std::fs::remove_dir_all(&cluster.replica(3).data_dir).expect("failed to delete data directory");
        cluster.replica_mut(3).start();
    };

    // It restarts while one other replica is running.
    cluster.replica(1).run("shop", "INSERT INTO t VALUES(1)");
    cluster.replica_mut(1).kill();
    wipe(&mut cluster);
    cluster.replica(3).wait_for_log("has no quorum to admit it");
    cluster.replica(3).get("/readyz").expect_error(Code::NotReady);
    let check_no_quorum = |cluster: &Cluster, id: u32| {
        cluster.replica(id).wait_no_quorum();
        // The timeout covers several elections.
        let write = json!({"sql": "INSERT INTO t VALUES(2)"});
        cluster.replica(id).post("/v1/db/shop/query?timeout=3s", &write).expect_error(Code::NoQuorum);
    };
    check_no_quorum(&cluster, 2);

    // It restarts before the others and then connects to only one of them.
    cluster.replica_mut(2).kill();
    wipe(&mut cluster);
    cluster.replica_mut(1).start();
    check_no_quorum(&cluster, 1);
    cluster.replica_mut(2).start();
    cluster.replica_mut(1).wait_ready();
    cluster.replica_mut(2).wait_ready();
    assert_eq!(cluster.replica(1).value("shop", "SELECT count(*) FROM t"), 1);
    cluster.replica(2).run("shop", "INSERT INTO t VALUES(3)");
    cluster.replica_mut(3).wait_ready();
    assert_eq!(cluster.replica(3).cluster_info().replica, 4);
}

#[test]
fn single_replica_cluster_works() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(n)");
    cluster.replica(1).run("shop", "INSERT INTO t VALUES(1)");
    cluster.replica_mut(1).kill();
    cluster.replica_mut(1).start_ready();
    assert_eq!(cluster.replica(1).value("shop", "SELECT n FROM t"), 1);
    cluster.replica_mut(1).stop();
}

/// Another program finds an open database locked. If it opened the file first, both can use it safely.
#[test]
fn external_sqlite_access_is_safe() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(n)");
    let info: DatabaseInfo = cluster.replica(1).get("/v1/db/shop").expect(200).json();
    let path = cluster.replica(1).database_file(&info.id);
    let insert = |cluster: &Cluster| cluster.replica(1).run("shop", "INSERT INTO t VALUES(1)");
    let rows = |connection: &Connection| -> rusqlite::Result<i64> {
        connection.query_row("SELECT count(*) FROM t", [], |row| row.get(0))
    };
    let count = |cluster: &Cluster| cluster.replica(1).value("shop", "SELECT count(*) FROM t");
    (0..10).for_each(|_| drop(insert(&cluster)));
    // A read forces the replica to commit its deferred writes to the file.
    assert_eq!(count(&cluster), 10);
    let rejected = Connection::open(&path).and_then(|other| {
        other.busy_timeout(Duration::ZERO)?;
        rows(&other)
    });
    assert!(rejected.is_err_and(|error| error.sqlite_error_code() == Some(rusqlite::ErrorCode::DatabaseBusy)));
    cluster.replica_mut(1).kill();
    let other = Connection::open(&path).expect("failed to open database");
    assert_eq!(rows(&other).expect("no response"), 10);
    cluster.replica_mut(1).start_ready();
    assert_eq!(count(&cluster), 10);
    (0..10).for_each(|_| drop(insert(&cluster)));
    assert_eq!(count(&cluster), 20);
    assert_eq!(rows(&other).expect("no response"), 20);
    other.close().expect("failed to close connection");
    insert(&cluster);
    cluster.replica_mut(1).kill();
    cluster.replica_mut(1).start_ready();
    assert_eq!(count(&cluster), 21);
}

/// Instead of relinking d3bd, this renames the compile option that the patches add. That also renames the option that
/// d3bd asks for, but SQLite strips the prefix `SQLITE_` only from the latter, so they no longer match.
#[cfg(target_os = "linux")]
#[test]
fn refuses_to_start_on_an_unpatched_sqlite() {
    let directory = tempfile::tempdir().expect("failed to create temp directory");
    let script = r#"LC_ALL=C sed s/D3B_PATCHES/SQLITE_NONE/g "$0" >d3bd && chmod +x d3bd && exec ./d3bd "$@" 2>errors"#;
    let mut command = d3b_tests::cluster::without_settings(Command::new("sh"), directory.path());
    command.args(["-c", script]).arg(&d3b_tests::build::programs().d3bd).args(["--data-dir", "data"]);
    assert_eq!(ChildProcess::spawn(command.current_dir(directory.path())).wait_for_exit().code(), Some(1));
    let errors = std::fs::read_to_string(directory.path().join("errors")).expect("failed to read file");
    assert!(errors.contains("an SQLite without d3b's patches"), "{errors}");
    assert!(!directory.path().join("data").exists());
}
