//! Running under a supervisor: systemd notifications, the journal, signals and blocked log output.

use std::fs::File;
use std::io::Write as _;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::process::Stdio;
use std::time::{Duration, Instant};

use d3b_tests::cluster::d3bd;
use d3b_tests::process::ChildProcess;
use d3b_tests::wait::WAIT_TIMEOUT;
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use serde_json::json;

/// Starts three in-sync replicas. Also returns a follower's ID.
fn three() -> (Cluster, u32) {
    let cluster = Cluster::start();
    cluster.create_with("shop", "t(n)");
    cluster.assert_same_everywhere();
    let id = cluster.follower();
    (cluster, id)
}

/// Stops a replica and configures a systemd notification socket for it.
fn supervise(cluster: &mut Cluster, id: u32) -> UnixDatagram {
    let socket = cluster.directory().join("notify");
    let systemd = UnixDatagram::bind(&socket).expect("socket operation failed");
    systemd.set_read_timeout(Some(WAIT_TIMEOUT)).expect("failed to set timeout");
    cluster.replica_mut(id).stop();
    cluster.replica_mut(id).set_environment("NOTIFY_SOCKET", &socket);
    systemd
}

/// Reads notifications until one of `states` arrives.
#[track_caller]
fn next<'a>(systemd: &UnixDatagram, states: &[&'a str]) -> &'a str {
    let mut message = [0; 4_096];
    loop {
        let length = systemd.recv(&mut message).expect("expected a notification");
        let message = String::from_utf8_lossy(&message[..length]);
        if let Some(state) = states.iter().find(|state| message.lines().any(|line| line == **state)) {
            return state;
        }
    }
}

/// A full notification socket delays only the notifications.
#[test]
fn keeps_serving_while_notification_socket_is_full() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(1));
    let systemd = supervise(&mut cluster, 1);
    let other = UnixDatagram::unbound().expect("socket operation failed");
    other.connect(cluster.directory().join("notify")).expect("failed to connect to notification socket");
    other.set_nonblocking(true).expect("failed to set non-blocking mode");
    let full = (0..100_000).find(|_| other.send(b"STATUS=another program").is_err());
    assert!(full.is_some(), "the socket buffer should fill up");
    cluster.replica_mut(1).start_ready();
    cluster.create_with("shop", "t(n)");
    let started = Instant::now();
    wait_until("the once-per-second notification is due", || {
        cluster.replica(1).run("shop", "INSERT INTO t VALUES(1)");
        started.elapsed() > Duration::from_secs(2)
    });
    next(&systemd, &["READY=1"]);
    next(&systemd, &["WATCHDOG=1"]);
}

/// A replica restarts in-process to install a snapshot. If it sent STOPPING=1 then, systemd would kill it.
#[test]
fn reports_stopping_only_on_process_exit() {
    let (mut cluster, id) = three();
    let systemd = supervise(&mut cluster, id);
    cluster.replica_mut(id).start_ready();
    let states = ["READY=1", "STOPPING=1"];
    assert_eq!(next(&systemd, &states), "READY=1");
    cluster.replica(id).post("/v1/admin/rebuild?force=true", &json!({})).expect(202);
    assert_eq!(next(&systemd, &states), "READY=1");
    cluster.replica(id).request_stop();
    assert_eq!(next(&systemd, &states), "STOPPING=1");
    assert!(cluster.replica_mut(id).wait_for_exit().success());
}

/// Including during an in-process restart.
#[test]
fn sigterm_always_stops_process() {
    let (mut cluster, id) = three();
    for pause in [0, 5, 20, 60] {
        let restarts = cluster.replica(id).output().matches("restarting").count();
        cluster.replica(id).post("/v1/admin/rebuild?force=true", &json!({})).expect(202);
        wait_until("the replica restarts", || cluster.replica(id).output().matches("restarting").count() > restarts);
        let started = Instant::now();
        while started.elapsed() < Duration::from_millis(pause) {
            std::thread::yield_now();
        }
        cluster.replica_mut(id).stop();
        cluster.replica_mut(id).start_ready();
        cluster.assert_same_everywhere();
    }
}

#[test]
fn exits_even_if_stderr_is_blocked() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let (_reader, mut log) = UnixStream::pair().expect("failed to create socket pair");
    log.set_nonblocking(true).expect("failed to set non-blocking mode");
    while log.write(&[b'x'; 1_000]).is_ok() {}
    log.set_nonblocking(false).expect("failed to set blocking mode");
    let mut command = d3bd(cluster.directory());
    command.arg("--data-dir").arg(&cluster.replica(1).data_dir).args(["--listen", "127.0.0.1:0"]);
    let mut process = ChildProcess::spawn(command.stderr(Stdio::from(OwnedFd::from(log))));
    assert_eq!(process.wait_for_exit().code(), Some(1), "the data directory is locked by another process");
}

/// The value of `JOURNAL_STREAM` that identifies `file`.
fn journal_stream(file: &File) -> String {
    let metadata = file.metadata().expect("failed to read metadata");
    format!("{}:{}", metadata.dev(), metadata.ino())
}

#[test]
fn journal_lines_carry_priorities() {
    for (format, info) in [("text", "<6> INFO "), ("json", r#"<6>{"level":"INFO""#)] {
        let mut cluster = Cluster::prepare(ClusterOptions::replicas(1).flag("--log-format", format));
        let replica = cluster.replica_mut(1);
        let journal = File::create(&replica.log).expect("failed to create log file");
        replica.set_environment("JOURNAL_STREAM", journal_stream(&journal));
        replica.flags.extend(["--log-slow", "1us"].map(str::to_owned));
        replica.start_ready();
        cluster.create_with("shop", "t(n)");
        cluster.replica_mut(1).stop();
        let output = cluster.replica(1).output();
        assert!(output.lines().all(|line| line.starts_with(info) || line.starts_with("<4>")), "{output}");
        assert!(output.lines().any(|line| line.starts_with("<4>") && line.contains("slow statement")), "{output}");
    }
}

#[test]
fn every_line_of_a_fatal_error_has_error_priority() {
    let directory = tempfile::tempdir().expect("failed to create temp directory");
    let path = directory.path().join("journal");
    let run = |flags: &[&str], stream: fn(&File) -> String| {
        let journal = File::create(&path).expect("failed to create log file");
        let mut command = d3bd(directory.path());
        command.args(flags).env("JOURNAL_STREAM", stream(&journal)).stderr(journal);
        assert_eq!(command.status().expect("failed to run d3bd").code(), Some(2));
        std::fs::read_to_string(&path).expect("failed to read log file")
    };
    for flags in [["--config", "missing.toml"], ["--unknown", "flag"]] {
        let output = run(&flags, journal_stream);
        assert!(output.lines().count() > 1 && output.lines().all(|line| line.starts_with("<3>")), "{output}");
        // The variable was inherited from a service, but stderr is redirected.
        assert!(run(&flags, |_| "0:0".to_owned()).starts_with("error: "));
    }
}
