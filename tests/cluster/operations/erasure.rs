//! The procedure in `docs/operations/erasing-data.md` removes a value from every file of every replica.

use std::path::PathBuf;

use d3b::Code;
use d3b_tests::sample::database_bytes;
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use serde_json::json;

const SECRET: &str = "zzforgetmezz";

fn has_secret(bytes: &[u8]) -> bool {
    String::from_utf8_lossy(bytes).contains(SECRET)
}

fn files_with_secret(cluster: &Cluster) -> Vec<PathBuf> {
    let files = cluster.ids().into_iter().flat_map(|id| cluster.replica(id).files());
    let grep = std::process::Command::new("grep").args(["-lsF", SECRET]).args(files).output().unwrap();
    String::from_utf8_lossy(&grep.stdout).lines().map(PathBuf::from).collect()
}

#[test]
fn value_is_erased_from_every_file() {
    let mut cluster = Cluster::with(ClusterOptions::default().flag("--blob-grace", "1s"));
    let lagging = cluster.follower();
    let others = cluster.others(lagging);
    cluster.replica_mut(lagging).kill();
    let replica = cluster.replica(others[0]);
    let file = database_bytes(&format!(
        "CREATE TABLE users(name, notes); CREATE INDEX by_name ON users(name); CREATE VIRTUAL TABLE search USING fts5(name);
         INSERT INTO users VALUES('kept', ''), ('{SECRET}', hex(zeroblob(9000)) || '{SECRET}');"
    ));
    replica.put("/v1/db/shop/file", &file).expect(201);
    replica.put("/v1/db/shop/changes", b"").expect(200);
    replica.put("/v1/db/shop/media/photo", SECRET.as_bytes()).expect(201);
    let insert = json!({"sql": "INSERT INTO users VALUES(?, '') RETURNING name", "args": [SECRET]});
    let keyed = |cluster: &Cluster| {
        d3b_tests::Http::new().post_keyed(&cluster.replica(others[0]).url("/v1/db/shop/query"), "first", &insert)
    };
    let inserted = keyed(&cluster).expect(200).slot();
    replica.run("shop", "INSERT INTO search SELECT name FROM users");
    replica.run("shop", "ANALYZE");
    // The lagging replica needs a snapshot, which contains the value too.
    for id in &others {
        cluster.replica(*id).run("shop", "SELECT 1 FROM users");
        cluster.replica(*id).post("/v1/admin/compact", &json!({})).expect(200);
    }
    cluster.revive(lagging);
    let delete = |table: &str| format!("DELETE FROM {table} WHERE name = '{SECRET}'");
    let replica = cluster.replica(others[0]);
    replica.run("shop", &delete("users"));
    replica.run("shop", &delete("search"));
    replica.delete("/v1/db/shop/media/photo");
    replica.run("shop", "INSERT INTO search(search) VALUES('rebuild')");
    replica.run("shop", "ANALYZE");
    cluster.assert_same_everywhere();
    assert!(files_with_secret(&cluster).len() >= 6);

    let slot = replica.try_sql("shop", "VACUUM ERASE", json!([])).expect(200).slot();
    for id in cluster.ids() {
        let replica = cluster.replica(id);
        replica.post("/v1/admin/compact?erase=true&to_slot=999999", &json!({})).expect_error(Code::Precondition);
        let compact = format!("/v1/admin/compact?erase=true&to_slot={slot}");
        wait_until("the log is erased", || replica.post(&compact, &json!({})).status == 200);
    }
    wait_until("no file contains the value", || {
        let files = files_with_secret(&cluster);
        println!("{files:?}");
        files.is_empty()
    });
    assert!(!has_secret(&replica.get("/v1/db/shop/file").expect(200).body));
    keyed(&cluster).expect_error(Code::KeyExpired);
    replica.get(&format!("/v1/db/shop/changes?from={inserted}")).expect_error(Code::SlotCompacted);

    // The rewritten files survive a crash.
    replica.run("shop", "INSERT INTO users VALUES('later', '')");
    cluster.kill_all();
    cluster.start_all();
    cluster.wait_ready();
    assert_eq!(cluster.replica(lagging).run("shop", "SELECT name FROM users ORDER BY 1"), json!([["kept"], ["later"]]));
    cluster.assert_same_everywhere();
}
