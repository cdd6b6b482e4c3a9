//! Divergence, corruption, repair, and disaster recovery from a single surviving replica.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::sync::atomic::Ordering;

use d3b::api::{DatabaseInfo, DatabaseList, LogEntryInfo};
use d3b::{Code, Digest};
use d3b_tests::cluster::d3bd;
use d3b_tests::faults::needs::{self, are_met};
use d3b_tests::faults::preload::{CallFault, FaultRule, Faults, SystemCall};
use d3b_tests::replica::reseal;
use d3b_tests::sample::Noise;
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use serde_json::{Value, json};

/// Starts a cluster with a counter in the `shop` database.
fn counter_cluster(options: ClusterOptions) -> Cluster {
    let cluster = Cluster::with(options);
    cluster.create("shop");
    let replica = cluster.replica(1);
    replica.run("shop", "CREATE TABLE counter(id INTEGER PRIMARY KEY, n INTEGER, word TEXT)");
    replica.run("shop", "INSERT INTO counter VALUES(1, 10, 'precious')");
    for id in cluster.ids() {
        // Make sure every replica has the row before a test stops it.
        assert_eq!(cluster.replica(id).value("shop", "SELECT n FROM counter"), 10);
    }
    cluster
}

/// Disables the scrubber, so replicas compare only the effects of entries they apply.
fn without_scrubber() -> ClusterOptions {
    ClusterOptions::default().flag("--scrub-bytes-per-second", "0")
}

/// Runs the scrubber fast enough to find corruption quickly.
pub(crate) fn with_fast_scrubber() -> ClusterOptions {
    ClusterOptions::default().flag("--scrub-bytes-per-second", "4GiB")
}

fn increment(cluster: &Cluster, id: u32) {
    cluster.replica(id).run("shop", "UPDATE counter SET n = n + 1");
}

/// Checkpoints and returns the `shop` database file of a stopped replica, so that no data remains in the WAL.
fn shop_file(cluster: &Cluster, id: u32) -> PathBuf {
    let info: DatabaseInfo = cluster.replica(cluster.live()[0]).get("/v1/db/shop?level=stale").expect(200).json();
    let file = cluster.replica(id).database_file(&info.id);
    let connection = rusqlite::Connection::open(&file).expect("database operation failed");
    connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(())).expect("checkpoint failed");
    drop(connection);
    reseal(&file);
    file
}

/// Changes a catalogue row on a stopped replica. No later write overwrites it.
pub(crate) fn diverge_catalogue(cluster: &Cluster, id: u32) {
    let catalogue = d3b::DatabaseId::catalogue().to_string();
    assert_eq!(cluster.replica(id).edit_database(&catalogue, "UPDATE tables SET owner = 'eve'"), 1);
}

fn set_counter(cluster: &Cluster, id: u32, n: u32) {
    let file = shop_file(cluster, id);
    let connection = rusqlite::Connection::open(&file).expect("database operation failed");
    assert_eq!(connection.execute("UPDATE counter SET n = ?", [n]), Ok(1));
    drop(connection);
    reseal(&file);
}

fn replace(file: &PathBuf, old: &[u8], new: &[u8]) {
    let mut bytes = std::fs::read(file).expect("failed to read file");
    let at = bytes.windows(old.len()).position(|window| window == old).expect("pattern not found in file");
    bytes[at..at + new.len()].copy_from_slice(new);
    std::fs::write(file, bytes).expect("failed to write file");
    reseal(file);
}

#[track_caller]
fn wait_quarantined(cluster: &Cluster, id: u32) {
    cluster.replica(id).wait_for_state("quarantined");
}

/// Waits until no replica reports divergence.
#[track_caller]
pub(super) fn wait_healed(cluster: &Cluster) {
    wait_until("no replica reports divergence", || {
        cluster.ids().iter().all(|id| cluster.replica(*id).cluster_info().divergent.is_empty())
    });
}

/// Asserts that a quarantined replica rejects all requests and reports why.
#[track_caller]
fn check_quarantined(cluster: &Cluster, id: u32) {
    let replica = cluster.replica(id);
    assert!(replica.get("/readyz").expect_error(Code::Quarantined).detail.contains("a majority"));
    replica.try_sql("shop", "SELECT n FROM counter", json!([])).expect_error(Code::Quarantined);
    replica.try_sql("shop", "UPDATE counter SET n = 0", json!([])).expect_error(Code::Quarantined);
    replica.get("/v1/db?level=stale").expect_error(Code::Quarantined);
    replica.put("/v1/db/other/file", b"").expect_error(Code::Quarantined);
    assert!(replica.get("/metrics").expect(200).text().contains("\nd3b_quarantined 1\n"));
    replica.wait_for_log("is quarantined");
    replica.wait_for_log("ERROR");
}

/// Waits until a replica has repaired its divergent `shop` database, and checks the contents.
#[track_caller]
fn wait_repaired(cluster: &Cluster, id: u32) {
    let replica = cluster.replica(id);
    wait_until("the database is repaired", || replica.output().contains("repaired a database from"));
    wait_until("the database is back in service", || replica.cluster_info().out_of_service.is_empty());
    assert!(!replica.output().contains("is quarantined"));
    let expected = cluster.replica(cluster.ids_except(id)[0]).value("shop", "SELECT n FROM counter");
    assert_eq!(replica.value("shop", "SELECT n FROM counter"), expected);
    wait_healed(cluster);
    increment(cluster, id);
    cluster.assert_same_everywhere();
}

/// Replicas compare the effect of each entry, so this is detected without the scrubber.
#[test]
fn divergent_database_is_repaired() {
    let mut cluster = counter_cluster(without_scrubber());
    for divergent_id in [cluster.follower(), cluster.leader()] {
        cluster.replica_mut(divergent_id).stop();
        set_counter(&cluster, divergent_id, 99);
        cluster.replica_mut(divergent_id).start_ready();
        let undetected = cluster.replica(divergent_id).value("shop", "SELECT n FROM counter");
        assert_eq!(undetected, 99, "consistency.md lists this limitation");
        increment(&cluster, cluster.ids_except(divergent_id)[0]);
        wait_repaired(&cluster, divergent_id);
    }
}

/// Adding the column turns the string in the index's condition into a name, so a rebuilt index would have an entry.
#[test]
fn repair_keeps_a_stale_index_as_the_peers_have_it() {
    let mut cluster = counter_cluster(without_scrubber());
    let id = cluster.follower();
    cluster.replica(id).run("shop", r#"CREATE INDEX stale ON counter(word) WHERE "b" = 1"#);
    cluster.replica(id).run("shop", "ALTER TABLE counter ADD b DEFAULT 1");
    cluster.replica_mut(id).stop();
    set_counter(&cluster, id, 99);
    cluster.replica_mut(id).start_ready();
    increment(&cluster, cluster.ids_except(id)[0]);
    wait_repaired(&cluster, id);
    for id in cluster.ids() {
        assert_eq!(cluster.replica(id).value("shop", "SELECT count(*) FROM counter INDEXED BY stale WHERE b = 1"), 0);
    }
}

#[test]
fn corruption_found_by_read_is_repaired_immediately() {
    // At this rate, the scrubber pauses for minutes after each database.
    let mut cluster = counter_cluster(ClusterOptions::default().flag("--scrub-bytes-per-second", "4KiB"));
    let divergent_id = cluster.follower();
    cluster.replica_mut(divergent_id).stop();
    let file = shop_file(&cluster, divergent_id);
    let mut bytes = std::fs::read(&file).expect("failed to read file");
    let page = bytes.windows(8).rposition(|window| window == b"precious").expect("row not found") / 4096 * 4096;
    bytes[page] ^= 0xff;
    std::fs::write(&file, bytes).expect("failed to write file");
    reseal(&file);
    cluster.replica_mut(divergent_id).start_ready();
    assert_eq!(
        cluster.replica(divergent_id).value("shop", "SELECT n FROM counter"),
        10,
        "the read should be relayed to another replica"
    );
    wait_repaired(&cluster, divergent_id);
}

#[test]
fn divergent_catalogue_quarantines_replica() {
    let mut cluster = counter_cluster(with_fast_scrubber());
    let divergent_id = cluster.follower();
    cluster.replica_mut(divergent_id).stop();
    diverge_catalogue(&cluster, divergent_id);
    cluster.replica_mut(divergent_id).start();
    let others = cluster.ids_except(divergent_id);
    increment(&cluster, others[0]);
    wait_quarantined(&cluster, divergent_id);
    check_quarantined(&cluster, divergent_id);
    for id in &others {
        cluster.replica(*id).post("/v1/admin/rebuild", &json!({})).expect_error(Code::Precondition);
    }
    // The others keep serving, and the quarantine survives a restart.
    increment(&cluster, others[1]);
    cluster.replica_mut(divergent_id).kill();
    cluster.replica_mut(divergent_id).start();
    wait_quarantined(&cluster, divergent_id);
    check_quarantined(&cluster, divergent_id);
    for id in &others {
        assert_eq!(cluster.replica(*id).value("shop", "SELECT n FROM counter"), 12);
    }
    // A quarantined replica does not vote, so a quorum needs both of the others.
    cluster.replica_mut(others[0]).kill();
    cluster.replica(others[1]).wait_no_quorum();
    // After a rebuild from its peers, the replica rejoins.
    cluster.replica_mut(others[0]).start_ready();
    cluster.replica(divergent_id).post("/v1/admin/rebuild", &json!({})).expect(202);
    cluster.replica_mut(divergent_id).wait_ready();
    assert_eq!(cluster.replica(divergent_id).value("shop", "SELECT n FROM counter"), 12);
    increment(&cluster, divergent_id);
    wait_healed(&cluster);
    cluster.assert_same_everywhere();
}

#[test]
fn repair_auto_rebuilds_divergent_replica() {
    let mut cluster = counter_cluster(with_fast_scrubber().flag("--repair-auto", "true"));
    let divergent_id = cluster.follower();
    cluster.replica_mut(divergent_id).stop();
    diverge_catalogue(&cluster, divergent_id);
    // The quarantine may start before the replica becomes ready.
    cluster.replica_mut(divergent_id).start();
    wait_until("the replica is quarantined", || cluster.replica(divergent_id).output().contains("is quarantined"));
    cluster.replica_mut(divergent_id).wait_ready();
    wait_healed(&cluster);
    increment(&cluster, divergent_id);
    cluster.assert_same_everywhere();
}

#[test]
fn only_voter_is_rebuilt_from_a_read_replica() {
    let mut cluster = counter_cluster(ClusterOptions { replicas: 1, ..without_scrubber() });
    let reader = cluster.join_reader();
    cluster.replica_mut(1).stop();
    diverge_catalogue(&cluster, 1);
    cluster.replica_mut(1).start_ready();
    wait_until("the voter accepts the rebuild", || {
        cluster.replica(1).post("/v1/admin/rebuild?force=true", &json!({})).status < 300
    });
    cluster.replica(1).wait_for_log("restarting to install");
    cluster.replica_mut(1).wait_ready();
    let info: DatabaseInfo = cluster.replica(1).get("/v1/db/shop").expect(200).json();
    assert_ne!(info.owner, "eve");
    increment(&cluster, reader);
    cluster.assert_same_everywhere();
}

#[test]
fn only_voter_is_repaired_from_a_read_replica() {
    let mut cluster = counter_cluster(ClusterOptions { replicas: 1, ..without_scrubber() });
    let reader = cluster.join_reader();
    fill(&cluster);
    cluster.replica_mut(1).stop();
    // The log cannot replace a missing file.
    std::fs::remove_file(shop_file(&cluster, 1)).unwrap();
    cluster.replica_mut(1).start_ready();
    cluster.replica(1).try_sql("shop", "SELECT count(*) FROM big", json!([]));
    cluster.replica(1).wait_for_log("repaired a database from");
    increment(&cluster, reader);
    cluster.assert_same_everywhere();
}

#[test]
fn voters_are_repaired_from_a_read_replica_if_none_has_an_intact_copy() {
    let mut cluster = counter_cluster(without_scrubber());
    let voters = cluster.ids();
    let reader = cluster.join_reader();
    fill(&cluster);
    cluster.assert_same_everywhere();
    voters.iter().for_each(|id| cluster.replica_mut(*id).stop());
    voters.iter().for_each(|id| std::fs::remove_file(shop_file(&cluster, *id)).unwrap());
    voters.iter().for_each(|id| cluster.replica_mut(*id).start());
    voters.iter().for_each(|id| cluster.replica(*id).wait_for_log("repaired a database from"));
    increment(&cluster, reader);
    cluster.assert_same_everywhere();
}

#[test]
fn leader_with_divergent_catalogue_is_quarantined_and_replaced() {
    let mut cluster = counter_cluster(with_fast_scrubber());
    let divergent_id = cluster.leader();
    for id in cluster.ids() {
        cluster.replica_mut(id).stop();
    }
    diverge_catalogue(&cluster, divergent_id);
    cluster.start_all();
    wait_quarantined(&cluster, divergent_id);
    let others = cluster.ids_except(divergent_id);
    cluster.leader_among(&others);
    increment(&cluster, others[0]);
    assert_eq!(cluster.replica(others[1]).value("shop", "SELECT n FROM counter"), 11);
}

#[test]
fn no_quarantine_without_agreeing_majority() {
    let mut cluster = counter_cluster(ClusterOptions { replicas: 2, ..without_scrubber() });
    cluster.replica_mut(2).stop();
    set_counter(&cluster, 2, 11);
    cluster.replica_mut(2).start_ready();
    increment(&cluster, 1);
    for id in cluster.ids() {
        wait_until("the replica logs the problem", || cluster.replica(id).output().contains("no majority agrees;"));
        assert!(cluster.replica(id).is_ready());
        wait_until("the status lists the divergence", || !cluster.replica(id).cluster_info().divergent.is_empty());
    }
    // No later fingerprint can resolve the divergence of a dropped database.
    cluster.replica(1).delete("/v1/db/shop").expect(200);
    wait_healed(&cluster);
}

/// Creates a table that spans several pages.
fn fill(cluster: &Cluster) {
    let rows = "INSERT INTO big WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 2000) SELECT 'filling ' || i FROM n";
    ["CREATE TABLE big(x)", rows].iter().for_each(|sql| drop(cluster.replica(1).run("shop", sql)));
    cluster.assert_same_everywhere();
}

/// Corrupts a page of the table created by [`fill`].
fn corrupt_page(file: &PathBuf) {
    let mut bytes = std::fs::read(file).expect("failed to read database file");
    let row = b"filling 1000";
    let at =
        bytes.windows(row.len()).position(|window| window == row).expect("pattern not found in file") / 4096 * 4096;
    bytes[at..at + 64].fill(0xa5);
    std::fs::write(file, bytes).expect("failed to write file");
}

/// SQLite itself cannot detect a changed value.
#[test]
fn scrubber_finds_silently_changed_row() {
    let mut cluster = counter_cluster(with_fast_scrubber());
    let divergent_id = cluster.follower();
    cluster.replica_mut(divergent_id).stop();
    replace(&shop_file(&cluster, divergent_id), b"precious", b"Precious");
    cluster.replica_mut(divergent_id).start_ready();
    wait_repaired(&cluster, divergent_id);
    assert_eq!(cluster.replica(divergent_id).value("shop", "SELECT word FROM counter"), "precious");
}

/// The row is changed through SQLite, so the file stays valid, and no write touches it, so the fingerprints match.
#[test]
fn busy_database_is_compared_at_logged_slot() {
    let mut cluster = counter_cluster(ClusterOptions::default().flag("--scrub-bytes-per-second", "1GiB"));
    fill(&cluster);
    let divergent_id = cluster.follower();
    cluster.replica_mut(divergent_id).stop();
    set_counter(&cluster, divergent_id, 99);
    let writer = cluster.replica(cluster.ids_except(divergent_id)[0]).url("/v1/db/shop/query");
    let http = cluster.http.clone();
    let is_busy = std::sync::atomic::AtomicBool::new(true);
    std::thread::scope(|scope| {
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(120);
        for _ in 0..2 {
            let http = &http;
            let writer = &writer;
            let is_busy = &is_busy;
            scope.spawn(move || {
                while is_busy.load(Ordering::Relaxed) && std::time::Instant::now() < deadline {
                    http.post(writer, &json!({"sql": "INSERT INTO big VALUES(1)"}));
                }
            });
        }
        cluster.replica_mut(divergent_id).start_ready();
        wait_until("the database is repaired", || {
            cluster.replica(divergent_id).output().contains("repaired a database from")
        });
        is_busy.store(false, Ordering::Relaxed);
    });
    let log: Value = cluster.replica(divergent_id).get("/v1/log?from=1&limit=1000").expect(200).json();
    assert!(log["entries"].as_array().expect("expected a list").iter().any(|entry| entry["kind"] == "compare"));
    assert_eq!(cluster.replica(divergent_id).value("shop", "SELECT n FROM counter"), 10);
}

/// One of many databases is corrupt; clients of the others are unaffected.
#[test]
fn repair_does_not_disturb_other_databases() {
    let mut cluster = counter_cluster(with_fast_scrubber());
    let databases: Vec<String> = (0..20).map(|number| format!("other-{number}")).collect();
    databases.iter().for_each(|db| cluster.create_with(db, "t(x)"));
    fill(&cluster);
    let corrupt = cluster.follower();
    cluster.replica_mut(corrupt).stop();
    corrupt_page(&shop_file(&cluster, corrupt));
    cluster.replica_mut(corrupt).start_ready();
    let replica = cluster.replica(corrupt);
    let mut written = 0;
    while !replica.output().contains("repaired a database from") {
        // Every request must succeed, relayed to another replica if necessary.
        databases.iter().for_each(|db| drop(replica.run(db, "INSERT INTO t VALUES(1)")));
        written += 1;
        assert_eq!(replica.value("shop", "SELECT count(*) FROM big"), 2000);
    }
    wait_repaired(&cluster, corrupt);
    assert_eq!(replica.value("shop", "SELECT count(*) FROM big"), 2000);
    for db in &databases {
        assert_eq!(replica.value(db, "SELECT count(*) FROM t"), written);
    }
}

/// Starts a cluster in which a follower's repair has started, but stalls before fetching a peer's copy until the
/// fault is cleared. Returns that follower's ID.
fn with_stalled_repair(options: ClusterOptions, bytes: u64) -> (Cluster, u32, Faults) {
    let mut cluster = counter_cluster(options);
    fill(&cluster);
    let corrupt = cluster.follower();
    cluster.replica(corrupt).run("shop", &format!("CREATE TABLE wide AS SELECT zeroblob({bytes})"));
    cluster.replica_mut(corrupt).stop();
    corrupt_page(&shop_file(&cluster, corrupt));
    let faults = Faults::of(cluster.replica_mut(corrupt));
    faults.set(FaultRule { call: SystemCall::Open, path: "tmp/fetch-", skip: 0, count: 1, fault: CallFault::Stall });
    cluster.replica_mut(corrupt).start_ready();
    faults.wait_for_hit();
    (cluster, corrupt, faults)
}

#[test]
fn slow_repair_leaves_no_copy_on_any_disk() {
    if !are_met(&[needs::PRELOAD]) {
        return;
    }
    let options = with_fast_scrubber().flag("--blob-grace", "1s").flag("--snapshot-bytes-per-second", "1MiB");
    let (cluster, corrupt, faults) = with_stalled_repair(options, 7 << 20);
    let blobs = || cluster.ids().into_iter().flat_map(|id| cluster.replica(id).blob_files()).count();
    assert_eq!(blobs(), 0);
    faults.clear();
    wait_repaired(&cluster, corrupt);
    assert_eq!(blobs(), 0);
}

#[test]
fn requests_are_relayed_during_repair() {
    if !are_met(&[needs::PRELOAD]) {
        return;
    }
    let mut options = with_fast_scrubber().flag("--trusted-proxies", "127.0.0.0/8");
    options.flags.push("--insecure".to_owned());
    let (cluster, corrupt, faults) = with_stalled_repair(options, 1_000_000);
    let replica = cluster.replica(corrupt);
    let is_corrupt = || !replica.cluster_info().out_of_service.is_empty();
    wait_until("the corruption is detected", is_corrupt);
    let listed = |query: &str| {
        let list: DatabaseList = replica.get(&format!("/v1/db{query}")).expect(200).json();
        list.databases.into_iter().find(|info| info.name == "shop").expect("the database is not listed")
    };
    wait_until("the database is out of service", || listed("").fingerprint.is_empty());

    increment(&cluster, corrupt);
    assert_eq!(replica.value("shop", "SELECT n FROM counter"), 11);
    for query in ["", "?level=stale", "?level=linearizable"] {
        let relayed: DatabaseInfo = replica.get(&format!("/v1/db/shop{query}")).expect(200).json();
        assert_ne!(relayed.fingerprint, "");
        // Lists are not relayed.
        let listed = listed(query);
        assert_eq!((listed.id, listed.owner, listed.created), (relayed.id, relayed.owner, relayed.created));
        assert_eq!((listed.slot, listed.size, listed.fingerprint.as_str()), (0, 0, ""));
    }
    assert!(replica.get("/v1/db/shop/file").expect(200).body.starts_with(b"SQLite format 3"));
    let cat = Noise::new(1, 300_000).bytes();
    replica.put("/v1/db/shop/media/cat", &cat).expect(201);
    assert!(replica.get("/v1/db/shop/media/cat").expect(200).body == cat);
    let started: Value = replica.post("/v1/db/shop/transactions", &json!({})).expect(201).json();
    let id = started["transaction"].as_str().expect("missing ID");
    let update = json!({"sql": "UPDATE counter SET n = n + 1"});
    replica.post(&format!("/v1/db/shop/query?transaction={id}"), &update).expect(200);
    replica.post(&format!("/v1/db/shop/transactions/{id}/commit"), &json!({})).expect(200);
    let select = json!({"table": "shop", "query": "SELECT n FROM counter", "args": []});
    assert!(replica.post("/", &select).expect(200).text().contains("12"));
    let execute = json!({"requests": [{"type": "execute", "stmt": {"sql": "SELECT n FROM counter"}}]});
    assert!(replica.post("/v1/db/shop/v3/pipeline", &execute).expect(200).text().contains("\"12\""));
    let mut socket = crate::api::websocket::TestSocket::greeted(replica, "");
    for sql in ["BEGIN", "UPDATE counter SET n = n + 1", "COMMIT"] {
        socket.value(sql);
    }
    assert_eq!(socket.value("SELECT n FROM counter"), "13");
    socket.call(json!({"type": "store_sql", "sql_id": 1, "sql": "SELECT n FROM counter"}));
    assert_eq!(socket.call(json!({"type": "execute", "stream_id": 0, "stmt": {"sql_id": 1}}))["type"], "response_ok");
    replica.try_sql("shop", "SELECT * FROM missing", json!([])).expect_error(Code::SqlError);

    // The relay target takes the client's identity from this replica, not from client-supplied headers.
    let sender =
        json!({"address": "6.6.6.6", "server": null, "is_local": true, "is_operator": true, "is_encrypted": true});
    let forged = json!({"sender": sender, "request_id": "forged"}).to_string();
    let headers =
        [("content-type", "application/json"), ("x-forwarded-for", "203.0.113.9"), ("d3b-relayed-for", &*forged)];
    let url = replica.url("/v1/db/shop/query");
    let response = cluster.http.send("POST", &url, &headers, update.to_string().as_bytes()).expect(200);
    let path = format!("/v1/log/{}", response.slot());
    wait_until("the entry reaches this replica", || replica.get(&path).status == 200);
    let entry: LogEntryInfo = replica.get(&path).expect(200).json();
    assert_eq!(entry.address.as_deref(), Some("203.0.113.9"));
    assert!(is_corrupt(), "the repair finished before the test did");
    // The fenced copy does not list the file, so garbage collection may delete it like this.
    replica.wait_for_blob(&Digest::of(&cat));
    std::fs::remove_file(replica.blob(&Digest::of(&cat))).unwrap();
    faults.clear();
    wait_until("the database is repaired", || !is_corrupt());
    replica.wait_for_blob(&Digest::of(&cat));
}

/// The same page is corrupt on every replica, so no repair is possible.
#[test]
fn database_corrupt_everywhere_stays_partly_readable() {
    let mut cluster = counter_cluster(without_scrubber());
    fill(&cluster);
    let files: Vec<PathBuf> = cluster
        .ids()
        .into_iter()
        .map(|id| {
            cluster.replica_mut(id).stop();
            let file = shop_file(&cluster, id);
            cluster.replica_mut(id).start_ready();
            file
        })
        .collect();
    cluster.ids().into_iter().for_each(|id| cluster.replica_mut(id).stop());
    files.iter().for_each(corrupt_page);
    cluster.start_all();
    // Other tables are still writable.
    increment(&cluster, 1);
    cluster.replica(1).try_sql("shop", "UPDATE big SET x = x || 'y'", json!([])).expect_error(Code::OutcomeUnknown);
    for id in cluster.ids() {
        let replica = cluster.replica(id);
        let query = json!({ "sql": "SELECT n FROM counter" });
        wait_until("the intact part is served", || replica.post("/v1/db/shop/query?level=stale", &query).status == 200);
        let rejected = replica.post("/v1/db/shop/query", &query).expect_error(Code::DatabaseFenced);
        assert!(rejected.hint.unwrap_or_default().contains("level=stale"));
        replica.try_sql("shop", "UPDATE counter SET n = 0", json!([])).expect_error(Code::DatabaseFenced);
    }
}

#[test]
fn scrubber_replaces_corrupt_media_file() {
    let mut cluster = counter_cluster(with_fast_scrubber());
    let files: Vec<Vec<u8>> = (0..2).map(|seed| Noise::new(seed, 200_000).bytes()).collect();
    for (index, bytes) in files.iter().enumerate() {
        cluster.replica(1).put(&format!("/v1/db/shop/media/{index}"), bytes).expect(201);
    }
    let corrupt = cluster.follower();
    let digests: Vec<Digest> = files.iter().map(|bytes| Digest::of(bytes)).collect();
    digests.iter().for_each(|digest| cluster.replica(corrupt).wait_for_blob(digest));
    let blob_paths: Vec<PathBuf> = digests.iter().map(|digest| cluster.replica(corrupt).blob(digest)).collect();
    cluster.replica_mut(corrupt).stop();
    let mut wrong = files[0].clone();
    wrong[123_456] ^= 4;
    std::fs::write(&blob_paths[0], wrong).expect("failed to access blob file");
    // Truncate the second file.
    std::fs::write(&blob_paths[1], &files[1][..1_000]).expect("failed to access blob file");
    cluster.replica_mut(corrupt).start();
    for (blob_path, bytes) in blob_paths.iter().zip(&files) {
        let is_intact = || std::fs::read(blob_path).is_ok_and(|found| found == *bytes);
        wait_until("the file is repaired", is_intact);
        assert!(blob_path.with_extension("corrupt").exists(), "the corrupt file should be preserved");
    }
}

/// The corrupt record has already been applied durably, so the replica can compact it away.
#[test]
fn scrubber_finds_corrupt_log_record() {
    let mut cluster = counter_cluster(with_fast_scrubber());
    for _ in 0..5 {
        increment(&cluster, 1);
    }
    let corrupt = cluster.follower();
    cluster.replica_mut(corrupt).stop();
    let log = cluster.replica(corrupt).open_log();
    let sql = "UPDATE records SET entry = zeroblob(length(entry)) WHERE slot = 4";
    assert_eq!(log.execute(sql, []).expect("failed to update log"), 1);
    log.close().expect("failed to close connection");
    cluster.replica_mut(corrupt).start_ready();
    wait_until("the replica logs the problem", || {
        cluster.replica(corrupt).output().contains("compacting the log past it")
    });
    wait_until("the corrupt record is compacted", || {
        let response = cluster.replica(corrupt).get("/v1/log/4");
        response.status == 410 && response.error().code == Code::SlotCompacted
    });
    cluster.replica(corrupt).get("/v1/log/5").expect(200);
    assert!(cluster.replica(corrupt).is_ready());
    increment(&cluster, corrupt);
}

/// Runs `d3bd recover` on a replica's data directory.
fn recover(cluster: &Cluster, id: u32, yes: bool) -> Output {
    let mut command: Command = d3bd(cluster.directory());
    command.arg("recover").arg("--data-dir").arg(&cluster.replica(id).data_dir);
    if yes {
        command.arg("--yes");
    }
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("failed to run d3bd");
    // Confirmation is only accepted from a terminal.
    let _ = child.stdin.take().expect("missing pipe").write_all(b"yes\n");
    child.wait_with_output().expect("failed to wait for process")
}

#[test]
fn recover_forms_new_cluster_from_last_replica() {
    let mut cluster = counter_cluster(ClusterOptions::default());
    for _ in 0..20 {
        increment(&cluster, 1);
    }
    let old = cluster.replica(1).cluster_info();
    cluster.assert_same_everywhere();
    let survivor = cluster.follower();
    let lost = cluster.ids_except(survivor);
    let in_use = recover(&cluster, survivor, true);
    assert_eq!(in_use.status.code(), Some(1), "recovery must fail while the replica is running");
    lost.iter().for_each(|id| cluster.replica_mut(*id).kill());
    cluster.replica(survivor).wait_no_quorum();
    cluster.replica_mut(survivor).kill();

    let unconfirmed = recover(&cluster, survivor, false);
    assert_eq!(unconfirmed.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&unconfirmed.stderr).contains("--yes"));
    assert!(String::from_utf8_lossy(&unconfirmed.stdout).contains("Consequences:"));
    let done = recover(&cluster, survivor, true);
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));

    cluster.replica_mut(survivor).start_ready();
    let replica = cluster.replica(survivor);
    assert_eq!(replica.value("shop", "SELECT n FROM counter"), 30);
    increment(&cluster, survivor);
    let alone = replica.cluster_info();
    assert_ne!(alone.cluster, old.cluster);
    assert_eq!((alone.leader, alone.replicas.len()), (Some(survivor), 1));

    // The lost replicas return after all. They remain the old cluster, and the two clusters do not mix.
    lost.iter().for_each(|id| cluster.replica_mut(*id).start());
    lost.iter().for_each(|id| cluster.replica_mut(*id).wait_ready());
    increment(&cluster, lost[0]);
    increment(&cluster, lost[1]);
    increment(&cluster, lost[1]);
    assert_eq!(cluster.replica(lost[0]).value("shop", "SELECT n FROM counter"), 33);
    assert_eq!(cluster.replica(lost[0]).cluster_info().cluster, old.cluster);
    cluster.replica_mut(survivor).kill();
    cluster.replica_mut(survivor).start_ready();
    assert_eq!(cluster.replica(survivor).value("shop", "SELECT n FROM counter"), 31);
    assert_eq!(cluster.replica(survivor).cluster_info().cluster, alone.cluster);
    assert_eq!(cluster.replica(survivor).cluster_info().replicas.len(), 1);
}

#[test]
fn recover_salvages_corrupt_log_only_if_its_records_are_intact() {
    use crate::operations::lifecycle::{on_directory, startup_error};
    let mut cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(x)");
    cluster.replica(1).run("shop", "INSERT INTO t VALUES(42)");
    let old = cluster.replica(1).cluster_info().cluster;
    cluster.replica_mut(1).stop();
    let data_dir = cluster.replica(1).data_dir.clone();
    // Plain SQLite does not update the page checksums.
    let edit = |sql| rusqlite::Connection::open(data_dir.join("log.sqlite3")).unwrap().execute_batch(sql).unwrap();
    let flip_last_record = "UPDATE records SET checksum = ~checksum WHERE slot = (SELECT max(slot) FROM records)";
    edit("PRAGMA user_version = 7");
    let printed = startup_error(on_directory(&cluster, 1, &data_dir));
    assert!(printed.contains("the log is corrupt"), "{printed}");

    edit(flip_last_record);
    let refused = recover(&cluster, 1, true);
    let printed = String::from_utf8_lossy(&refused.stderr);
    assert!(refused.status.code() == Some(1) && printed.contains("the log is corrupt at slot"), "{printed}");
    assert!(data_dir.join("log-corrupt").exists());

    edit(flip_last_record);
    let done = recover(&cluster, 1, true);
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    cluster.replica_mut(1).start_ready();
    assert_ne!(cluster.replica(1).cluster_info().cluster, old);
    cluster.replica(1).run("shop", "INSERT INTO t VALUES(1)");
    assert_eq!(cluster.replica(1).value("shop", "SELECT sum(x) FROM t"), 43);
}

#[test]
fn rejects_rebuild_without_peers() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(x)");
    cluster.replica(1).post("/v1/admin/rebuild?force=true", &json!({})).expect_error(Code::Precondition);
    cluster.replica(1).get("/v1/db/shop").expect(200);
}
