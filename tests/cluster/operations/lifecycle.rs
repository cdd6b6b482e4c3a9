//! Starts and stops of a daemon, and what it refuses to start with.

use std::io::Write as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use d3b::Code;
use d3b::api::DatabaseInfo;
use d3b_tests::cluster::{d3bd, free_port};
use d3b_tests::load::WriteLoad;
use d3b_tests::process::ChildProcess;
use d3b_tests::raw::{connect, read_to_end};
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use rusqlite::Connection;
use serde_json::json;

#[test]
fn sigterm_hands_over_and_finishes_requests() {
    let mut cluster = Cluster::start();
    let load = WriteLoad::start(&cluster, 4);
    load.wait_for_more(50);
    let leader = cluster.leader();
    // When the signal comes, the replica has read one half of the body of this request.
    let mut upload = connect(cluster.replica(leader).address());
    let host = cluster.replica(leader).address();
    let head = format!("PUT /v1/db/load/media/slow HTTP/1.1\r\nHost: {host}\r\nContent-Length: 8\r\n\r\nhalf");
    upload.write_all(head.as_bytes()).expect("the replica reads");
    // When a later request is answered, the first one has been read.
    cluster.replica(leader).run("load", "SELECT 1");
    cluster.replica(leader).ask_to_stop();
    let others = cluster.ids_except(leader);
    wait_until("another replica leads", || {
        others.iter().all(|id| cluster.replica(*id).leader().is_some_and(|now| now != leader))
    });
    upload.write_all(b"full").expect("the replica still reads");
    let answer = read_to_end(&mut upload, Duration::from_secs(30));
    assert_eq!(answer.status(), Some(201), "{}", String::from_utf8_lossy(&answer.bytes));
    let status = cluster.replica_mut(leader).wait_for_end();
    assert_eq!(status.code(), Some(0), "{status}");
    load.wait_for_more(50);
    cluster.replica_mut(leader).start_ready();
    load.finish().verify_everywhere(&cluster);
    for id in cluster.ids() {
        assert_eq!(cluster.replica(id).get("/v1/db/load/media/slow?level=linearizable").expect(200).body, b"halffull");
    }
    // All replicas can stop at the same time.
    cluster.ids().into_iter().for_each(|id| cluster.replica(id).ask_to_stop());
    for id in cluster.ids() {
        let status = cluster.replica_mut(id).wait_for_end();
        assert!(status.success(), "replica {id}: {status}");
    }
    cluster.start_all();
    cluster.assert_same_everywhere();
}

/// Runs a daemon that must refuse to start. Returns its message.
#[track_caller]
fn refusal(mut command: Command) -> String {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut process = ChildProcess::spawn(&mut command);
    let status = process.wait_for_end();
    let mut said = String::new();
    let output = process.child();
    std::io::Read::read_to_string(output.stderr.as_mut().expect("a pipe"), &mut said).expect("text");
    assert!(status.code().is_some_and(|code| code != 0), "it must refuse to start: {status}\n{said}");
    assert!(!said.contains("panicked"), "{said}");
    said.to_lowercase()
}

/// A daemon for a cluster of one, on a given data directory.
fn on_directory(cluster: &Cluster, id: u32, data_dir: &std::path::Path) -> Command {
    let peer = free_port();
    let mut command = d3bd(cluster.directory());
    command.args(["--id", &id.to_string(), "--listen", &format!("127.0.0.1:{}", free_port())]);
    command.args(["--peer-listen", &format!("127.0.0.1:{peer}"), "--replicas", &format!("{id}=127.0.0.1:{peer}")]);
    command.arg("--data-dir").arg(data_dir);
    command
}

#[test]
fn a_data_directory_that_is_foreign_or_in_use_is_refused() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create("shop");
    let data_dir = cluster.replica(1).data_dir.clone();

    let said = refusal(on_directory(&cluster, 1, &data_dir));
    assert!(said.contains("lock") || said.contains("in use"), "{said}");
    assert!(said.contains(&cluster.replica(1).pid().to_string()), "it names the process that uses it: {said}");
    cluster.replica(1).value("shop", "SELECT 1");

    cluster.replica_mut(1).kill();
    let said = refusal(on_directory(&cluster, 2, &data_dir));
    assert!(said.contains("replica 1") && said.contains("replica 2"), "it names both: {said}");

    // It would serve alone, and its operator would count on three copies.
    for (flag, value) in [("--replicas", "1=127.0.0.1:1,2=127.0.0.1:2,3=127.0.0.1:3"), ("--join", "http://127.0.0.1:1")]
    {
        let mut command = d3bd(cluster.directory());
        command
            .args([flag, value, "--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0", "--data-dir"])
            .arg(&data_dir);
        let said = refusal(command);
        assert!(said.contains(&format!("holds a cluster of replica 1 alone, but peer.{}", &flag[2..])), "{said}");
    }

    let foreign = cluster.directory().join("photos");
    std::fs::create_dir(&foreign).expect("a directory");
    std::fs::write(foreign.join("holiday.jpg"), b"sun").expect("a file");
    let said = refusal(on_directory(&cluster, 1, &foreign));
    assert!(said.contains("holiday.jpg"), "{said}");
    assert_eq!(std::fs::read_dir(&foreign).expect("a directory").count(), 1, "the directory has not changed");

    let log = data_dir.join("log.sqlite3");
    let set_version = |version: &str| {
        let connection = cluster.replica(1).open_log();
        let changed = connection.execute("UPDATE meta SET value = CAST(? AS BLOB) WHERE key = 'format'", [version]);
        assert_eq!(changed.expect("the log can be written"), 1);
    };
    set_version("99");
    let said = refusal(on_directory(&cluster, 1, &data_dir));
    assert!(said.contains("version") && said.contains("99"), "{said}");
    set_version("1");

    // A log that is not a database is refused, not replaced by a new one.
    let saved = std::fs::read(&log).expect("the log");
    std::fs::write(&log, b"this is not a log").expect("a file");
    refusal(on_directory(&cluster, 1, &data_dir));
    std::fs::write(&log, saved).expect("a file");
    std::fs::remove_file(data_dir.join("log-corrupt")).expect("the corruption was recorded");

    // None of this has changed the replica.
    cluster.replica_mut(1).start_ready();
    cluster.replica(1).value("shop", "SELECT 1");
}

#[test]
fn contradictory_settings_are_refused() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let check = |flags: &[&str], expected: &str| {
        let mut command = d3bd(directory.path());
        command.arg("--data-dir").arg(directory.path().join("data")).args(flags);
        let said = refusal(command);
        assert!(said.contains(&expected.to_lowercase()), "{flags:?}: {said}");
    };
    check(&["--listen", "0.0.0.0:0"], "--insecure");
    check(&["--peer-listen", "0.0.0.0:8124"], "--peer-tls-cert");
    check(&["--id", "0"], "from 1 up");
    check(&["--id", "4", "--replicas", "1=127.0.0.1:1"], "does not name it");
    check(&["--heartbeat", "1s"], "election timeout");
    check(&["--colour", "blue"], "--colour");
    assert!(!directory.path().join("data").exists(), "no data directory was created");
}

/// The disk of replica 3 is replaced. Together with one other replica it must not be a quorum, in whatever order they
/// start.
#[test]
fn a_wiped_disk_never_votes_again() {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "t(n)");
    for id in cluster.ids() {
        cluster.replica(id).value("shop", "SELECT count(*) FROM t");
    }
    let wipe = |cluster: &mut Cluster| {
        cluster.replica_mut(3).kill();
        std::fs::remove_dir_all(&cluster.replica(3).data_dir).expect("the data directory");
        cluster.replica_mut(3).start();
    };

    // It comes back while the others run.
    wipe(&mut cluster);
    cluster.replica(3).wait_for_state("evicted");
    cluster.replica(3).get("/readyz").expect_error(Code::NotReady);
    cluster.replica(1).run("shop", "INSERT INTO t VALUES(1)");
    cluster.replica_mut(1).kill();
    let alone = |cluster: &Cluster, id: u32| {
        cluster.replica(id).wait_no_quorum();
        // Longer than several elections.
        let write = json!({"sql": "INSERT INTO t VALUES(2)"});
        cluster.replica(id).post("/v1/db/shop/query?timeout=3s", &write).expect_error(Code::NoQuorum);
    };
    alone(&cluster, 2);

    // It comes back before the others, and then meets only one of them.
    cluster.replica_mut(2).kill();
    wipe(&mut cluster);
    cluster.replica_mut(1).start();
    alone(&cluster, 1);
    cluster.replica_mut(2).start();
    cluster.replica_mut(1).wait_ready();
    cluster.replica_mut(2).wait_ready();
    assert_eq!(cluster.replica(1).value("shop", "SELECT count(*) FROM t"), 1);
    cluster.replica(2).run("shop", "INSERT INTO t VALUES(3)");
    assert_eq!(cluster.replica(3).cluster_info().state, "evicted");
}

#[test]
fn one_replica_is_a_cluster() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(n)");
    cluster.replica(1).run("shop", "INSERT INTO t VALUES(1)");
    cluster.replica_mut(1).kill();
    cluster.replica_mut(1).start_ready();
    assert_eq!(cluster.replica(1).value("shop", "SELECT n FROM t"), 1);
    cluster.replica_mut(1).stop();
}

/// Another program finds an open database locked. If it was faster, both use the database.
#[test]
fn other_programs_cannot_harm_a_database() {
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
    // A read makes the replica commit its writes to the file.
    assert_eq!(count(&cluster), 10);
    let refused = Connection::open(&path).and_then(|other| {
        other.busy_timeout(Duration::ZERO)?;
        rows(&other)
    });
    assert!(refused.is_err_and(|error| error.sqlite_error_code() == Some(rusqlite::ErrorCode::DatabaseBusy)));
    cluster.replica_mut(1).kill();
    let other = Connection::open(&path).expect("nobody uses it");
    assert_eq!(rows(&other).expect("an answer"), 10);
    cluster.replica_mut(1).start_ready();
    assert_eq!(count(&cluster), 10);
    (0..10).for_each(|_| drop(insert(&cluster)));
    assert_eq!(count(&cluster), 20);
    assert_eq!(rows(&other).expect("an answer"), 20);
    other.close().expect("it can be closed");
    insert(&cluster);
    cluster.replica_mut(1).kill();
    cluster.replica_mut(1).start_ready();
    assert_eq!(count(&cluster), 21);
}
