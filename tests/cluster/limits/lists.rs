//! Lists of the log and of the databases stay small and cheap, whatever is in the cluster.

use d3b::api::{LogEntryInfo, LogPage};
use d3b_tests::{Cluster, ClusterOptions};
use serde_json::json;

use crate::cli::shell::ctl;

#[test]
fn an_import_is_one_line_of_the_log() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create("shop");
    let replica = cluster.replica(1);
    // Two full batches, and one of a single row.
    let rows: String = (1..=18_000).map(|id| format!("{id},toy {id}.\n")).collect();
    let file = cluster.directory().join("toys.csv");
    std::fs::write(&file, format!("id,name\n{rows}")).expect("a file can be written");
    ctl(&cluster, 0, &["--timeout", "5m", "import", "--create", "shop", "toys", &file.to_string_lossy()], "");

    let table = ctl(&cluster, 0, &["-o", "table", "log", "list", "-n", "1"], "").out;
    assert!(table.trim_end().ends_with("; 18,000 x INSERT INTO toys"), "{table}");
    let answer = replica.get("/v1/log?args=true").expect(200);
    assert!(answer.body.len() < 5_000, "{} bytes", answer.body.len());
    let batches: Vec<LogEntryInfo> =
        answer.json::<LogPage>().entries.into_iter().filter(|it| it.kind == "sql").collect();
    assert_eq!(batches.iter().map(|it| it.statements).collect::<Vec<_>>(), [Some(9_000), Some(9_000), None]);
    assert!(table.contains(&format!("{}-{} ", batches[0].slot, batches[2].slot)), "{table}");

    // Each row can still be found and seen.
    let found = ctl(&cluster, 0, &["-o", "table", "log", "list", "--grep", "TOY 12345.", "--args"], "").out;
    assert!(found.contains(r#"["12345","toy 12345."]; and 8,999 more"#), "{found}");
    let whole: LogEntryInfo = replica.get(&format!("/v1/log/{}", batches[1].slot)).expect(200).json();
    assert_eq!((whole.sql.len(), whole.args.len(), whole.shortened), (9_000, 9_000, false));
    let full = ctl(&cluster, 0, &["-o", "line", "log", "list", "--full"], "").out;
    assert_eq!(full.matches("INSERT INTO toys").count(), 18_000);
}

#[test]
fn pages_of_the_log_are_bounded_in_bytes_and_leave_nothing_out() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(x)");
    let replica = cluster.replica(1);
    let long = "x".repeat(400_000);
    for _ in 0..3 {
        replica.sql("shop", &format!("INSERT INTO t VALUES(? || '{long}')"), json!([long]));
    }
    // It is too large to be read from the log together with others.
    let statements = vec![json!({ "sql": "INSERT INTO t VALUES(length(?))", "args": [long] }); 10];
    replica.post("/v1/db/shop/batch", &json!({ "statements": statements })).expect(200);
    let script: String = (0..500).map(|number| format!("INSERT INTO t VALUES({number});\n")).collect();
    ctl(&cluster, 0, &["query", "shop", &format!("BEGIN; {script} COMMIT")], "");

    let answer = replica.get("/v1/log?args=true").expect(200);
    assert!(answer.body.len() < 10_000, "{} bytes", answer.body.len());
    let short = answer.json::<LogPage>().entries;
    assert_eq!(short.iter().filter(|entry| entry.shortened).count(), 5);
    assert_eq!(short.last().map(|script| script.counts.as_slice()), Some(&[1, 500, 1][..]));
    for (direction, first) in [("from", 1), ("before", u64::MAX)] {
        let mut next = Some(first);
        let mut slots = Vec::new();
        while let Some(bound) = next {
            let answer = replica.get(&format!("/v1/log?full=true&args=true&{direction}={bound}")).expect(200);
            let page: LogPage = answer.json();
            assert!(answer.body.len() < 1_100_000 || page.entries.len() == 1, "{} bytes", answer.body.len());
            assert!(page.entries.iter().all(|entry| !entry.shortened));
            slots.extend(page.entries.iter().map(|entry| entry.slot));
            next = page.next;
        }
        slots.sort_unstable();
        assert_eq!(slots, short.iter().map(|entry| entry.slot).collect::<Vec<_>>(), "{direction}");
    }
}
