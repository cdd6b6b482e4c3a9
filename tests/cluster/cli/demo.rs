//! `d3bd demo`, as a newcomer runs it.

use std::io::{BufRead as _, BufReader, Read as _};
use std::process::Stdio;

use d3b_tests::cluster::{Permit, d3bd};
use d3b_tests::process::{ChildProcess, is_alive};
use d3b_tests::{Http, wait_until};
use serde_json::{Value, json};

#[test]
fn the_demo_explains_itself_goes_on_without_its_leader_and_cleans_up() {
    let _permit = Permit::wait();
    let home = tempfile::tempdir().expect("a temporary directory");
    let mut command = d3bd(home.path());
    command.arg("demo").env("TMPDIR", home.path()).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut demo = ChildProcess::spawn(&mut command);
    let mut out = BufReader::new(demo.child().stdout.take().expect("a pipe"));

    // The last thing that it prints is how to end it.
    let mut said = String::new();
    while !said.contains("Ctrl-C") {
        if out.read_line(&mut said).expect("text") == 0 {
            let mut errors = String::new();
            let _ = demo.child().stderr.take().expect("a pipe").read_to_string(&mut errors);
            panic!("the demo has ended early:\n{said}\n{errors}");
        }
    }
    let mut endpoints: Vec<String> = said
        .split_whitespace()
        .filter(|word| word.starts_with("http://127.0.0.1:") && !word[17..].contains('/'))
        .filter(|word| !word.contains(','))
        .map(str::to_owned)
        .collect();
    endpoints.sort();
    endpoints.dedup();
    assert_eq!(endpoints.len(), 3, "it prints three endpoints:\n{said}");
    assert!(said.contains("curl") && said.contains("d3bctl"), "it prints commands to try:\n{said}");
    let pids: Vec<u32> = said
        .split_whitespace()
        .zip(said.split_whitespace().skip(1))
        .filter(|(word, _)| *word == "pid")
        .map(|(_, pid)| pid.parse().expect("a process id"))
        .collect();
    assert_eq!(pids.len(), 3, "it prints three processes:\n{said}");
    assert!(pids.iter().all(|pid| is_alive(*pid)));

    let http = Http::new();
    for endpoint in &endpoints {
        let query = json!({"sql": "SELECT count(*) FROM birds"});
        let answer: Value = http.post(&format!("{endpoint}/v1/db/birds/query"), &query).expect(200).json();
        assert!(answer["rows"][0][0].as_u64().is_some_and(|count| count > 0), "{answer}");
    }

    // The table of the link is written to, also after the leader was killed.
    let link =
        said.split_whitespace().find_map(|word| word.strip_suffix("/#/db/birds/tables/sightings?sort=id&desc=1"));
    let query = format!("{}/v1/db/birds/query", link.expect("it prints a link to the console"));
    let newest =
        || http.post(&query, &json!({"sql": "SELECT max(id) FROM sightings"})).expect(200).rows()[0][0].as_u64();
    let before = newest().expect("the table has a row");
    let kill = said.lines().map(str::trim).find(|line| line.starts_with("kill -9 ")).expect("it prints how to kill");
    assert!(std::process::Command::new("bash").args(["-c", kill]).status().expect("bash can be run").success());
    let mut errors = BufReader::new(demo.child().stderr.take().expect("a pipe")).lines().map_while(Result::ok);
    let news = errors.find(|line| line.contains("Sighting")).expect("it tells what happened");
    assert!(news.contains("is the leader now") && news.ends_with("is still there."), "{news}");
    wait_until("more rows come", || newest() >= Some(before + 2));

    // Every curl command that it prints still works.
    for line in said.lines().map(str::trim).filter(|line| line.starts_with("curl ")) {
        let output = std::process::Command::new("bash").args(["-c", &format!("{line} --fail-with-body")]).output();
        let output = output.expect("bash can be run");
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stdout));
    }

    demo.signal(libc::SIGINT);
    let status = demo.wait_for_end();
    assert_eq!(status.code(), Some(0), "{status}");
    wait_until("no process is left", || pids.iter().all(|pid| !is_alive(*pid)));
    let left: Vec<_> =
        std::fs::read_dir(home.path()).expect("a directory").flatten().map(|entry| entry.path()).collect();
    assert!(left.is_empty(), "{left:?} are left behind");
}
