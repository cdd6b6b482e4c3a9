//! Replicas and the programs that run them: systemd, a terminal, a pager.

use std::io::Write as _;
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::process::Stdio;
use std::time::{Duration, Instant};

use d3b_tests::cluster::d3bd;
use d3b_tests::process::ChildProcess;
use d3b_tests::wait::PATIENCE;
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use serde_json::json;

/// Three replicas with equal data, and one that does not lead.
fn three() -> (Cluster, u32) {
    let cluster = Cluster::start();
    cluster.create_with("shop", "t(n)");
    cluster.assert_same_everywhere();
    let id = cluster.follower();
    (cluster, id)
}

/// Stops a replica, and gives it a socket for its notifications to systemd.
fn supervise(cluster: &mut Cluster, id: u32) -> UnixDatagram {
    let socket = cluster.directory().join("notify");
    let systemd = UnixDatagram::bind(&socket).expect("a socket");
    systemd.set_read_timeout(Some(PATIENCE)).expect("a time limit");
    cluster.replica_mut(id).stop();
    cluster.replica_mut(id).set_environment("NOTIFY_SOCKET", &socket);
    systemd
}

/// Reads notifications until one of these states comes.
#[track_caller]
fn next<'a>(systemd: &UnixDatagram, states: &[&'a str]) -> &'a str {
    let mut told = [0; 4_096];
    loop {
        let length = systemd.recv(&mut told).expect("a notification");
        let told = String::from_utf8_lossy(&told[..length]);
        if let Some(state) = states.iter().find(|state| told.lines().any(|line| line == **state)) {
            return state;
        }
    }
}

/// While systemd is busy, notifications wait for it, and nothing else does.
#[test]
fn a_replica_goes_on_while_systemd_reads_nothing() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(1));
    let systemd = supervise(&mut cluster, 1);
    let other = UnixDatagram::unbound().expect("a socket");
    other.connect(cluster.directory().join("notify")).expect("the socket of systemd");
    other.set_nonblocking(true).expect("a socket that does not wait");
    let full = (0..100_000).find(|_| other.send(b"STATUS=another program").is_err());
    assert!(full.is_some(), "the system limits how much may wait in a socket");
    cluster.replica_mut(1).start_ready();
    cluster.create_with("shop", "t(n)");
    let began = Instant::now();
    wait_until("the driver has notified systemd, which it does every second", || {
        cluster.replica(1).run("shop", "INSERT INTO t VALUES(1)");
        began.elapsed() > Duration::from_secs(2)
    });
    next(&systemd, &["READY=1"]);
    next(&systemd, &["WATCHDOG=1"]);
}

/// A replica that installs a snapshot starts again in the same process. If it said that it stops, systemd would soon kill
/// it.
#[test]
fn systemd_hears_of_a_stop_only_if_the_process_ends() {
    let (mut cluster, id) = three();
    let systemd = supervise(&mut cluster, id);
    cluster.replica_mut(id).start_ready();
    let states = ["READY=1", "STOPPING=1"];
    assert_eq!(next(&systemd, &states), "READY=1");
    cluster.replica(id).post("/v1/admin/rebuild?force=true", &json!({})).expect(202);
    assert_eq!(next(&systemd, &states), "READY=1");
    cluster.replica(id).ask_to_stop();
    assert_eq!(next(&systemd, &states), "STOPPING=1");
    assert!(cluster.replica_mut(id).wait_for_end().success());
}

/// Also while it starts again in the same process.
#[test]
fn a_signal_always_ends_the_process() {
    let (mut cluster, id) = three();
    for pause in [0, 5, 20, 60] {
        let restarts = cluster.replica(id).said().matches("restarts").count();
        cluster.replica(id).post("/v1/admin/rebuild?force=true", &json!({})).expect(202);
        wait_until("it restarts", || cluster.replica(id).said().matches("restarts").count() > restarts);
        let began = Instant::now();
        while began.elapsed() < Duration::from_millis(pause) {
            std::thread::yield_now();
        }
        cluster.replica_mut(id).stop();
        cluster.replica_mut(id).start_ready();
        cluster.assert_same_everywhere();
    }
}

#[test]
fn a_replica_that_must_stop_ends_although_nobody_reads_its_log() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let (_reader, mut log) = UnixStream::pair().expect("sockets");
    log.set_nonblocking(true).expect("a socket that does not wait");
    while log.write(&[b'x'; 1_000]).is_ok() {}
    log.set_nonblocking(false).expect("a socket that waits");
    let mut command = d3bd(cluster.directory());
    command.arg("--data-dir").arg(&cluster.replica(1).data_dir).args(["--listen", "127.0.0.1:0"]);
    let mut process = ChildProcess::spawn(command.stderr(Stdio::from(OwnedFd::from(log))));
    assert_eq!(process.wait_for_end().code(), Some(1), "another process uses the directory");
}
