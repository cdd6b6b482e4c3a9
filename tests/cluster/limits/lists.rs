//! Log and database listings stay small and cheap regardless of the cluster's contents.

use d3b::api::{DatabaseInfo, LogEntryInfo, LogPage};
use d3b_tests::{Cluster, ClusterOptions};
use serde_json::json;

use crate::cli::shell::ctl;

#[test]
fn import_is_summarized_as_one_log_line() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create("shop");
    let replica = cluster.replica(1);
    // Two full batches, and the write that marks the import as finished.
    let rows: String = (1..=18_000).map(|id| format!("{id},toy {id}.\n")).collect();
    let file = cluster.directory().join("toys.csv");
    std::fs::write(&file, format!("id,name\n{rows}")).expect("failed to write file");
    ctl(&cluster, 0, &["--timeout", "5m", "import", "--create", "shop", "toys", &file.to_string_lossy()], "");

    let table = ctl(&cluster, 0, &["-o", "table", "log", "list", "-n", "1"], "").out;
    assert!(table.contains("; 18,000 x INSERT INTO toys"), "{table}");
    let response = replica.get("/v1/log?args=true").expect(200);
    assert!(response.body.len() < 5_000, "{} bytes", response.body.len());
    let batches: Vec<LogEntryInfo> =
        response.json::<LogPage>().entries.into_iter().filter(|it| it.kind == "sql").collect();
    assert_eq!(batches.iter().map(|it| it.statements).collect::<Vec<_>>(), [Some(9_002), Some(9_001), None]);
    assert!(table.contains(&format!("{}-{} ", batches[0].slot, batches[2].slot)), "{table}");

    // Individual rows can still be searched for and displayed.
    let found = ctl(&cluster, 0, &["-o", "table", "log", "list", "--grep", "TOY 12345.", "--args"], "").out;
    assert!(found.contains(r#"[12345,"toy 12345."]; and 9,000 more"#), "{found}");
    let whole: LogEntryInfo = replica.get(&format!("/v1/log/{}", batches[1].slot)).expect(200).json();
    assert_eq!((whole.sql.len(), whole.args.len(), whole.truncated), (9_001, 9_001, false));
    let full = ctl(&cluster, 0, &["-o", "line", "log", "list", "--full"], "").out;
    assert_eq!(full.matches("INSERT INTO toys").count(), 18_000);
}

#[test]
fn listing_after_a_restart_opens_no_database() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(1).flag("--scrub-bytes-per-second", "0"));
    cluster.create("empty");
    cluster.create_with("shop", "t(x)");
    let replica = cluster.replica_mut(1);
    replica.put("/v1/db/shop/media/cat", b"meow").expect(201);
    replica.run("shop", "INSERT INTO t VALUES(zeroblob(50000))");
    let read = ["empty", "shop"].map(|db| replica.get(&format!("/v1/db/{db}")).expect(200).json());
    let details = |info: &DatabaseInfo| (info.size, info.slot, info.fingerprint.clone(), info.media);
    let expected: Vec<_> = read.iter().map(details).collect();
    assert_eq!(replica.databases().iter().map(details).collect::<Vec<_>>(), expected);
    replica.post("/v1/admin/snapshot", &json!({})).expect(200);
    replica.kill();
    replica.start_ready();
    // A listing that opened them would not find them.
    read.iter().for_each(|info| std::fs::remove_file(replica.database_file(&info.id)).expect("failed to delete"));
    assert_eq!(replica.databases().iter().map(details).collect::<Vec<_>>(), expected);
}

#[test]
fn log_pages_are_size_limited_and_complete() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(x)");
    let replica = cluster.replica(1);
    let long = "x".repeat(400_000);
    for _ in 0..3 {
        replica.sql("shop", &format!("INSERT INTO t VALUES(? || '{long}')"), json!([long]));
    }
    // This entry is too large to be read from the log together with others.
    let statements = vec![json!({ "sql": "INSERT INTO t VALUES(length(?))", "args": [long] }); 10];
    replica.post("/v1/db/shop/batch", &json!({ "statements": statements })).expect(200);
    let script: String = (0..500).map(|number| format!("INSERT INTO t VALUES({number});\n")).collect();
    ctl(&cluster, 0, &["query", "shop", &format!("BEGIN; {script} COMMIT")], "");

    let response = replica.get("/v1/log?args=true").expect(200);
    assert!(response.body.len() < 10_000, "{} bytes", response.body.len());
    let short = response.json::<LogPage>().entries;
    assert_eq!(short.iter().filter(|entry| entry.truncated).count(), 5);
    assert_eq!(short.last().map(|script| script.counts.as_slice()), Some(&[1, 500, 1][..]));
    for (direction, first) in [("from", 1), ("before", u64::MAX)] {
        let mut next = Some(first);
        let mut slots = Vec::new();
        while let Some(bound) = next {
            let response = replica.get(&format!("/v1/log?full=true&args=true&{direction}={bound}")).expect(200);
            let page: LogPage = response.json();
            assert!(response.body.len() < 1_100_000 || page.entries.len() == 1, "{} bytes", response.body.len());
            assert!(page.entries.iter().all(|entry| !entry.truncated));
            slots.extend(page.entries.iter().map(|entry| entry.slot));
            next = page.next;
        }
        slots.sort_unstable();
        assert_eq!(slots, short.iter().map(|entry| entry.slot).collect::<Vec<_>>(), "{direction}");
    }
}
