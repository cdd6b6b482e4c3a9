//! `d3bd demo`, end to end.

use std::io::{BufRead as _, BufReader, Read as _};
use std::process::Stdio;

use d3b_tests::cluster::{Permit, d3bd};
use d3b_tests::process::{ChildProcess, is_alive};
use d3b_tests::{Http, wait_until};
use serde_json::{Value, json};

#[test]
fn demo_survives_leader_failure_and_cleans_up() {
    let _permit = Permit::wait();
    let home = tempfile::tempdir().expect("failed to create temp directory");
    let mut command = d3bd(home.path());
    command.arg("demo").env("TMPDIR", home.path()).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut demo = ChildProcess::spawn(&mut command);
    let mut out = BufReader::new(demo.child().stdout.take().expect("missing pipe"));

    // Its last line explains how to stop it.
    let mut printed = String::new();
    while !printed.contains("Ctrl-C") {
        if out.read_line(&mut printed).expect("expected UTF-8 text") == 0 {
            let mut errors = String::new();
            let _ = demo.child().stderr.take().expect("missing pipe").read_to_string(&mut errors);
            panic!("the demo exited early:\n{printed}\n{errors}");
        }
    }
    let mut endpoints: Vec<String> = printed
        .split_whitespace()
        .filter(|word| word.starts_with("http://127.0.0.1:") && !word[17..].contains('/'))
        .filter(|word| !word.contains(','))
        .map(str::to_owned)
        .collect();
    endpoints.sort();
    endpoints.dedup();
    assert_eq!(endpoints.len(), 3, "expected three endpoints:\n{printed}");
    assert!(printed.contains("curl") && printed.contains("d3bctl"), "expected example commands:\n{printed}");
    let pids: Vec<u32> = printed
        .split_whitespace()
        .zip(printed.split_whitespace().skip(1))
        .filter(|(word, _)| *word == "pid")
        .map(|(_, pid)| pid.parse().expect("invalid PID"))
        .collect();
    assert_eq!(pids.len(), 3, "expected three PIDs:\n{printed}");
    assert!(pids.iter().all(|pid| is_alive(*pid)));
    // tests/compat/demo.py parses these lines.
    for (id, pid) in (1..).zip(&pids) {
        let describes = |endpoint: &String| {
            let line = format!("replica {id} {endpoint} pid {pid}");
            printed.lines().any(|it| it.split_whitespace().take(5).eq(line.split(' ')))
        };
        assert!(endpoints.iter().any(describes), "expected a line for replica {id}:\n{printed}");
    }
    assert!((1..=3).any(|id| printed.contains(&format!("replica {id} is the leader"))), "{printed}");

    let http = Http::new();
    for endpoint in &endpoints {
        let query = json!({"sql": "SELECT count(*) FROM birds"});
        let response: Value = http.post(&format!("{endpoint}/v1/db/birds/query"), &query).expect(200).json();
        assert!(response["rows"][0][0].as_u64().is_some_and(|count| count > 0), "{response}");
    }

    // The linked table keeps receiving writes after the leader is killed.
    let link =
        printed.split_whitespace().find_map(|word| word.strip_suffix("/#/db/birds/tables/sightings?sort=id&desc=1"));
    let query = format!("{}/v1/db/birds/query", link.expect("expected a console link"));
    let newest =
        || http.post(&query, &json!({"sql": "SELECT max(id) FROM sightings"})).expect(200).rows()[0][0].as_u64();
    let before = newest().expect("expected a row");
    let kill =
        printed.lines().map(str::trim).find(|line| line.starts_with("kill -9 ")).expect("expected a kill command");
    assert!(std::process::Command::new("bash").args(["-c", kill]).status().expect("failed to run bash").success());
    let mut errors = BufReader::new(demo.child().stderr.take().expect("missing pipe")).lines().map_while(Result::ok);
    let report = errors.find(|line| line.contains("Sighting")).expect("expected a failover report");
    assert!(report.contains("is the leader now") && report.ends_with("is still there."), "{report}");
    wait_until("more rows are inserted", || newest() >= Some(before + 2));

    // No other program gets the killed replica's port. Only the reservation is in the way on this address.
    #[cfg(target_os = "linux")]
    for endpoint in &endpoints {
        let address = endpoint.replace("http://127.0.0.1", "127.0.0.2").parse().expect("invalid address");
        let bound = tokio::net::TcpSocket::new_v4().expect("failed to create socket").bind(address);
        assert_eq!(bound.map_err(|error| error.kind()), Err(std::io::ErrorKind::AddrInUse), "{endpoint}");
    }

    // Every printed curl command still works.
    for line in printed.lines().map(str::trim).filter(|line| line.starts_with("curl ")) {
        let output = std::process::Command::new("bash").args(["-c", &format!("{line} --fail-with-body")]).output();
        let output = output.expect("failed to run bash");
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stdout));
    }

    demo.signal(libc::SIGINT);
    let status = demo.wait_for_exit();
    assert_eq!(status.code(), Some(0), "{status}");
    wait_until("all replicas have exited", || pids.iter().all(|pid| !is_alive(*pid)));
    let left: Vec<_> =
        std::fs::read_dir(home.path()).expect("directory I/O failed").flatten().map(|entry| entry.path()).collect();
    assert!(left.is_empty(), "files left behind: {left:?}");
}
