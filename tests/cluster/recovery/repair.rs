//! Replicas whose data differs from the others, disks that change what was written, and clusters with one replica left.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::sync::atomic::Ordering;

use d3b::api::LogEntryInfo;
use d3b::{Code, Digest};
use d3b_tests::cluster::d3bd;
use d3b_tests::replica::reseal;
use d3b_tests::sample::Noise;
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use serde_json::{Value, json};

/// Replicas with a counter in the database `shop`.
fn counting(options: ClusterOptions) -> Cluster {
    let cluster = Cluster::with(options);
    cluster.create("shop");
    let replica = cluster.replica(1);
    replica.run("shop", "CREATE TABLE counter(id INTEGER PRIMARY KEY, n INTEGER, word TEXT)");
    replica.run("shop", "INSERT INTO counter VALUES(1, 10, 'precious')");
    for id in cluster.ids() {
        // Each replica has the row before a test stops it.
        assert_eq!(cluster.replica(id).value("shop", "SELECT n FROM counter"), 10);
    }
    cluster
}

/// Without the scrubber: replicas compare only what they apply.
fn without_scrubber() -> ClusterOptions {
    ClusterOptions::default().flag("--scrub-bytes-per-second", "0")
}

/// With a fast scrubber, which finds damage soon.
pub(crate) fn with_fast_scrubber() -> ClusterOptions {
    ClusterOptions::default().flag("--scrub-bytes-per-second", "4GiB")
}

fn count_up(cluster: &Cluster, id: u32) {
    cluster.replica(id).run("shop", "UPDATE counter SET n = n + 1");
}

/// The file of the database `shop`, while its replica is down. All data is in this file, and none in a write-ahead log.
fn shop_file(cluster: &Cluster, id: u32) -> PathBuf {
    let info: d3b::api::DatabaseInfo =
        cluster.replica(cluster.live()[0]).get("/v1/db/shop?level=stale").expect(200).json();
    let file = cluster.replica(id).database_file(&info.id);
    let connection = rusqlite::Connection::open(&file).expect("a database");
    connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(())).expect("no other process has it open");
    drop(connection);
    reseal(&file);
    file
}

/// Changes a row of the catalogue of a replica that is down. Nothing later corrects it.
fn spoil_catalogue(cluster: &Cluster, id: u32) {
    let catalogue = d3b::DatabaseId::catalogue().to_string();
    assert_eq!(cluster.replica(id).edit_database(&catalogue, "UPDATE tables SET owner = 'eve'"), 1);
}

fn set_counter(cluster: &Cluster, id: u32, n: u32) {
    let file = shop_file(cluster, id);
    let connection = rusqlite::Connection::open(&file).expect("a database");
    assert_eq!(connection.execute("UPDATE counter SET n = ?", [n]), Ok(1));
    drop(connection);
    reseal(&file);
}

fn replace(file: &PathBuf, old: &[u8], new: &[u8]) {
    let mut bytes = std::fs::read(file).expect("a file of the replica");
    let at = bytes.windows(old.len()).position(|window| window == old).expect("the file contains it");
    bytes[at..at + new.len()].copy_from_slice(new);
    std::fs::write(file, bytes).expect("the file can be written");
    reseal(file);
}

#[track_caller]
fn wait_quarantined(cluster: &Cluster, id: u32) {
    cluster.replica(id).wait_for_state("quarantined");
}

/// Waits until no replica sees a difference any more.
#[track_caller]
fn wait_healed(cluster: &Cluster) {
    wait_until("no data differs any more", || {
        cluster.ids().iter().all(|id| cluster.replica(*id).cluster_info().divergent.is_empty())
    });
}

/// Demands that a quarantined replica serves nothing, and says why.
#[track_caller]
fn check_quarantined(cluster: &Cluster, id: u32) {
    let replica = cluster.replica(id);
    assert!(replica.get("/readyz").expect_error(Code::Quarantined).detail.contains("a majority"));
    replica.try_sql("shop", "SELECT n FROM counter", json!([])).expect_error(Code::Quarantined);
    replica.try_sql("shop", "UPDATE counter SET n = 0", json!([])).expect_error(Code::Quarantined);
    replica.get("/v1/db?level=stale").expect_error(Code::Quarantined);
    replica.put("/v1/db/other/file", b"").expect_error(Code::Quarantined);
    assert!(replica.get("/metrics").expect(200).text().contains("\nd3b_quarantined 1\n"));
    assert!(replica.said().contains("ERROR") && replica.said().contains("is quarantined"));
}

/// Waits until a replica serves the database `shop` again, which differs there, and checks that it is right.
#[track_caller]
fn wait_repaired(cluster: &Cluster, id: u32) {
    let replica = cluster.replica(id);
    wait_until("the database is repaired", || replica.said().contains("was repaired with the copy"));
    wait_until("the database is served", || replica.cluster_info().corrupt.is_empty());
    assert!(!replica.said().contains("is quarantined"));
    let expected = cluster.replica(cluster.ids_except(id)[0]).value("shop", "SELECT n FROM counter");
    assert_eq!(replica.value("shop", "SELECT n FROM counter"), expected);
    wait_healed(cluster);
    count_up(cluster, id);
    cluster.assert_same_everywhere();
}

/// The replicas compare what each entry did, so that they need no scrubber for this.
#[test]
fn a_database_that_differs_from_the_majority_is_repaired() {
    let mut cluster = counting(without_scrubber());
    for odd in [cluster.follower(), cluster.leader()] {
        cluster.replica_mut(odd).stop();
        set_counter(&cluster, odd, 99);
        cluster.replica_mut(odd).start_ready();
        count_up(&cluster, cluster.ids_except(odd)[0]);
        wait_repaired(&cluster, odd);
    }
}

#[test]
fn damage_that_a_read_meets_does_not_wait_for_the_round_of_the_scrubber() {
    // At this speed, the scrubber rests for minutes after each database.
    let mut cluster = counting(ClusterOptions::default().flag("--scrub-bytes-per-second", "4KiB"));
    let odd = cluster.follower();
    cluster.replica_mut(odd).stop();
    let file = shop_file(&cluster, odd);
    let mut bytes = std::fs::read(&file).expect("a file of the replica");
    let page = bytes.windows(8).rposition(|window| window == b"precious").expect("the row") / 4096 * 4096;
    bytes[page] ^= 0xff;
    std::fs::write(&file, bytes).expect("the file can be written");
    reseal(&file);
    cluster.replica_mut(odd).start_ready();
    assert_eq!(cluster.replica(odd).value("shop", "SELECT n FROM counter"), 10, "another replica answers");
    wait_repaired(&cluster, odd);
}

#[test]
fn a_replica_whose_catalogue_differs_is_quarantined() {
    let mut cluster = counting(with_fast_scrubber());
    let odd = cluster.follower();
    cluster.replica_mut(odd).stop();
    spoil_catalogue(&cluster, odd);
    cluster.replica_mut(odd).start();
    let others = cluster.ids_except(odd);
    count_up(&cluster, others[0]);
    wait_quarantined(&cluster, odd);
    check_quarantined(&cluster, odd);
    for id in &others {
        cluster.replica(*id).post("/v1/admin/rebuild", &json!({})).expect_error(Code::Precondition);
    }
    // The others go on. A restart does not end the quarantine.
    count_up(&cluster, others[1]);
    cluster.replica_mut(odd).kill();
    cluster.replica_mut(odd).start();
    wait_quarantined(&cluster, odd);
    check_quarantined(&cluster, odd);
    for id in &others {
        assert_eq!(cluster.replica(*id).value("shop", "SELECT n FROM counter"), 12);
    }
    // A quarantined replica does not vote, so the other two are needed for a quorum.
    cluster.replica_mut(others[0]).kill();
    cluster.replica(others[1]).wait_no_quorum();
    // It is rebuilt with the data of the others, and takes part again.
    cluster.replica_mut(others[0]).start_ready();
    cluster.replica(odd).post("/v1/admin/rebuild", &json!({})).expect(202);
    cluster.replica_mut(odd).wait_ready();
    assert_eq!(cluster.replica(odd).value("shop", "SELECT n FROM counter"), 12);
    count_up(&cluster, odd);
    wait_healed(&cluster);
    cluster.assert_same_everywhere();
}

#[test]
fn with_repair_auto_a_replica_that_differs_is_rebuilt() {
    let mut cluster = counting(with_fast_scrubber().flag("--repair-auto", "true"));
    let odd = cluster.follower();
    cluster.replica_mut(odd).stop();
    spoil_catalogue(&cluster, odd);
    // The quarantine may begin before the replica is ready.
    cluster.replica_mut(odd).start();
    wait_until("it is quarantined", || cluster.replica(odd).said().contains("is quarantined"));
    cluster.replica_mut(odd).wait_ready();
    wait_healed(&cluster);
    count_up(&cluster, odd);
    cluster.assert_same_everywhere();
}

#[test]
fn a_leader_whose_catalogue_differs_is_quarantined_and_replaced() {
    let mut cluster = counting(with_fast_scrubber());
    let odd = cluster.leader();
    for id in cluster.ids() {
        cluster.replica_mut(id).stop();
    }
    spoil_catalogue(&cluster, odd);
    cluster.start_all();
    wait_quarantined(&cluster, odd);
    let others = cluster.ids_except(odd);
    cluster.leader_among(&others);
    count_up(&cluster, others[0]);
    assert_eq!(cluster.replica(others[1]).value("shop", "SELECT n FROM counter"), 11);
}

#[test]
fn without_an_agreeing_majority_no_replica_is_quarantined() {
    let mut cluster = counting(ClusterOptions { replicas: 2, ..without_scrubber() });
    cluster.replica_mut(2).stop();
    set_counter(&cluster, 2, 11);
    cluster.replica_mut(2).start_ready();
    count_up(&cluster, 1);
    for id in cluster.ids() {
        wait_until("it says so", || cluster.replica(id).said().contains("no majority of them agrees"));
        assert!(cluster.replica(id).is_ready());
    }
}

/// Makes a table of several pages.
fn fill(cluster: &Cluster) {
    let rows = "INSERT INTO big WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 2000) SELECT 'filling ' || i FROM n";
    ["CREATE TABLE big(x)", rows].iter().for_each(|sql| drop(cluster.replica(1).run("shop", sql)));
    cluster.assert_same_everywhere();
}

/// Destroys a page of the table that [`fill`] makes.
fn tear(file: &PathBuf) {
    let mut bytes = std::fs::read(file).expect("the database's file");
    let row = b"filling 1000";
    let at = bytes.windows(row.len()).position(|window| window == row).expect("the file contains it") / 4096 * 4096;
    bytes[at..at + 64].fill(0xa5);
    std::fs::write(file, bytes).expect("the file can be written");
}

/// SQLite cannot notice that a row has changed.
#[test]
fn the_scrubber_finds_a_row_that_the_disk_has_changed() {
    let mut cluster = counting(with_fast_scrubber());
    let odd = cluster.follower();
    cluster.replica_mut(odd).stop();
    replace(&shop_file(&cluster, odd), b"precious", b"Precious");
    cluster.replica_mut(odd).start_ready();
    wait_repaired(&cluster, odd);
    assert_eq!(cluster.replica(odd).value("shop", "SELECT word FROM counter"), "precious");
}

/// The row is changed through SQLite, so the file is intact, and no write touches it, so the fingerprints agree.
#[test]
fn a_busy_database_is_compared_at_a_slot_that_the_log_names() {
    let mut cluster = counting(ClusterOptions::default().flag("--scrub-bytes-per-second", "1GiB"));
    fill(&cluster);
    let odd = cluster.follower();
    cluster.replica_mut(odd).stop();
    set_counter(&cluster, odd, 99);
    let writer = cluster.replica(cluster.ids_except(odd)[0]).url("/v1/db/shop/query");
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
        cluster.replica_mut(odd).start_ready();
        wait_until("the database is repaired", || cluster.replica(odd).said().contains("was repaired with the copy"));
        is_busy.store(false, Ordering::Relaxed);
    });
    let log: Value = cluster.replica(odd).get("/v1/log?from=1&limit=1000").expect(200).json();
    assert!(log["entries"].as_array().expect("a list").iter().any(|entry| entry["kind"] == "compare"));
    assert_eq!(cluster.replica(odd).value("shop", "SELECT n FROM counter"), 10);
}

/// One of many databases is broken, and clients of the others notice nothing.
#[test]
fn a_broken_database_is_repaired_while_the_others_are_used() {
    let mut cluster = counting(with_fast_scrubber());
    let databases: Vec<String> = (0..20).map(|number| format!("other-{number}")).collect();
    databases.iter().for_each(|db| cluster.create_with(db, "t(x)"));
    fill(&cluster);
    let corrupt = cluster.follower();
    cluster.replica_mut(corrupt).stop();
    tear(&shop_file(&cluster, corrupt));
    cluster.replica_mut(corrupt).start_ready();
    let replica = cluster.replica(corrupt);
    let mut written = 0;
    while !replica.said().contains("was repaired with the copy") {
        // Each answer must be a good one. If the replica cannot give it, another one does.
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

/// The replicas send its copy so slowly that the repair takes seconds.
#[test]
fn another_replica_answers_for_a_database_that_is_under_repair() {
    let options = with_fast_scrubber().flag("--snapshot-bytes-per-second", "1MiB");
    let mut options = options.flag("--trusted-proxies", "127.0.0.0/8");
    options.flags.push("--insecure".to_owned());
    let mut cluster = counting(options);
    fill(&cluster);
    let wide = "INSERT INTO wide WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 4000) SELECT zeroblob(4000) FROM n";
    ["CREATE TABLE wide(x)", wide].iter().for_each(|sql| drop(cluster.replica(1).run("shop", sql)));
    let corrupt = cluster.follower();
    cluster.replica_mut(corrupt).stop();
    tear(&shop_file(&cluster, corrupt));
    cluster.replica_mut(corrupt).start_ready();
    let replica = cluster.replica(corrupt);
    let is_corrupt = || !replica.cluster_info().corrupt.is_empty();
    wait_until("the damage is found", is_corrupt);

    count_up(&cluster, corrupt);
    assert_eq!(replica.value("shop", "SELECT n FROM counter"), 11);
    assert!(replica.get("/v1/db/shop/file").expect(200).body.starts_with(b"SQLite format 3"));
    let cat = Noise::new(1, 300_000).bytes();
    replica.put("/v1/db/shop/media/cat", &cat).expect(201);
    assert!(replica.get("/v1/db/shop/media/cat").expect(200).body == cat);
    let begun: Value = replica.post("/v1/db/shop/transactions", &json!({})).expect(201).json();
    let id = begun["transaction"].as_str().expect("its id");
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
    replica.try_sql("shop", "SELECT * FROM missing", json!([])).expect_error(Code::SqlError);

    // The other replica learns who the client is from this one, and not from the client.
    let sender =
        json!({"address": "6.6.6.6", "server": null, "is_local": true, "is_operator": true, "is_encrypted": true});
    let forged = json!({"sender": sender, "request_id": "forged"}).to_string();
    let headers =
        [("content-type", "application/json"), ("x-forwarded-for", "203.0.113.9"), ("d3b-relayed-for", &*forged)];
    let url = replica.url("/v1/db/shop/query");
    let answer = cluster.http.send("POST", &url, &headers, update.to_string().as_bytes()).expect(200);
    let path = format!("/v1/log/{}", answer.slot());
    wait_until("the entry reaches this replica", || replica.get(&path).status == 200);
    let entry: LogEntryInfo = replica.get(&path).expect(200).json();
    assert_eq!(entry.address.as_deref(), Some("203.0.113.9"));
    assert!(is_corrupt(), "all this was during the repair");
}

/// No replica has a page of the database, so there is nothing to repair it with.
#[test]
fn what_is_left_of_a_database_that_is_damaged_everywhere_can_be_read() {
    let mut cluster = counting(without_scrubber());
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
    files.iter().for_each(tear);
    cluster.start_all();
    // Other tables can be written.
    count_up(&cluster, 1);
    cluster.replica(1).try_sql("shop", "UPDATE big SET x = x || 'y'", json!([])).expect_error(Code::OutcomeUnknown);
    for id in cluster.ids() {
        let replica = cluster.replica(id);
        let query = json!({ "sql": "SELECT n FROM counter" });
        wait_until("what is left is served", || replica.post("/v1/db/shop/query?level=stale", &query).status == 200);
        let refused = replica.post("/v1/db/shop/query", &query).expect_error(Code::DatabaseFenced);
        assert!(refused.hint.unwrap_or_default().contains("level=stale"));
        replica.try_sql("shop", "UPDATE counter SET n = 0", json!([])).expect_error(Code::DatabaseFenced);
    }
}

#[test]
fn the_scrubber_replaces_a_media_file_that_the_disk_has_changed() {
    let mut cluster = counting(with_fast_scrubber());
    let files: Vec<Vec<u8>> = (0..2).map(|seed| Noise::new(seed, 200_000).bytes()).collect();
    for (index, bytes) in files.iter().enumerate() {
        cluster.replica(1).put(&format!("/v1/db/shop/media/{index}"), bytes).expect(201);
    }
    let corrupt = cluster.follower();
    let digests: Vec<Digest> = files.iter().map(|bytes| Digest::of(bytes)).collect();
    digests.iter().for_each(|digest| cluster.replica(corrupt).wait_for_blob(digest));
    let places: Vec<PathBuf> = digests.iter().map(|digest| cluster.replica(corrupt).blob(digest)).collect();
    cluster.replica_mut(corrupt).stop();
    let mut wrong = files[0].clone();
    wrong[123_456] ^= 4;
    std::fs::write(&places[0], wrong).expect("the blob's file");
    // The second file is too short.
    std::fs::write(&places[1], &files[1][..1_000]).expect("the blob's file");
    cluster.replica_mut(corrupt).start();
    for (place, bytes) in places.iter().zip(&files) {
        let whole = || std::fs::read(place).is_ok_and(|found| found == *bytes);
        wait_until("it is whole again", whole);
        assert!(place.with_extension("damaged").exists(), "the damaged file is kept aside");
    }
}

/// The databases have applied the damaged record durably, so the replica does not need it, and cuts it away.
#[test]
fn the_scrubber_finds_a_damaged_record_of_the_log() {
    let mut cluster = counting(with_fast_scrubber());
    for _ in 0..5 {
        count_up(&cluster, 1);
    }
    let corrupt = cluster.follower();
    cluster.replica_mut(corrupt).stop();
    let log = cluster.replica(corrupt).open_log();
    let sql = "UPDATE records SET entry = zeroblob(length(entry)) WHERE slot = 4";
    assert_eq!(log.execute(sql, []).expect("the log can be written"), 1);
    log.close().expect("it can be closed");
    cluster.replica_mut(corrupt).start_ready();
    wait_until("it says so", || cluster.replica(corrupt).said().contains("it is cut above it"));
    wait_until("the log begins after it", || {
        let answer = cluster.replica(corrupt).get("/v1/log/4");
        answer.status == 410 && answer.problem().code == Code::SlotCompacted
    });
    cluster.replica(corrupt).get("/v1/log/5").expect(200);
    assert!(cluster.replica(corrupt).is_ready());
    count_up(&cluster, corrupt);
}

/// Runs `d3bd recover` on the data of a replica.
fn recover(cluster: &Cluster, id: u32, yes: bool) -> Output {
    let mut command: Command = d3bd(cluster.directory());
    command.arg("recover").arg("--data-dir").arg(&cluster.replica(id).data_dir);
    if yes {
        command.arg("--yes");
    }
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("d3bd");
    // Only an answer from a terminal would count.
    let _ = child.stdin.take().expect("a pipe").write_all(b"yes\n");
    child.wait_with_output().expect("it ends")
}

#[test]
fn the_last_replica_becomes_a_new_cluster_with_its_data() {
    let mut cluster = counting(ClusterOptions::default());
    for _ in 0..20 {
        count_up(&cluster, 1);
    }
    let old = cluster.replica(1).cluster_info();
    cluster.assert_same_everywhere();
    let survivor = cluster.follower();
    let lost = cluster.ids_except(survivor);
    let in_use = recover(&cluster, survivor, true);
    assert_eq!(in_use.status.code(), Some(1), "it is refused while the replica runs");
    lost.iter().for_each(|id| cluster.replica_mut(*id).kill());
    cluster.replica(survivor).wait_no_quorum();
    cluster.replica_mut(survivor).kill();

    let unasked = recover(&cluster, survivor, false);
    assert_eq!(unasked.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&unasked.stderr).contains("--yes"));
    assert!(String::from_utf8_lossy(&unasked.stdout).contains("What may be lost"));
    let done = recover(&cluster, survivor, true);
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));

    cluster.replica_mut(survivor).start_ready();
    let replica = cluster.replica(survivor);
    assert_eq!(replica.value("shop", "SELECT n FROM counter"), 30);
    count_up(&cluster, survivor);
    let alone = replica.cluster_info();
    assert_ne!(alone.cluster, old.cluster);
    assert_eq!((alone.leader, alone.replicas.len()), (Some(survivor), 1));

    // The other replicas come back all the same. They are the old cluster, and the two clusters do not mix.
    lost.iter().for_each(|id| cluster.replica_mut(*id).start());
    lost.iter().for_each(|id| cluster.replica_mut(*id).wait_ready());
    count_up(&cluster, lost[0]);
    count_up(&cluster, lost[1]);
    count_up(&cluster, lost[1]);
    assert_eq!(cluster.replica(lost[0]).value("shop", "SELECT n FROM counter"), 33);
    assert_eq!(cluster.replica(lost[0]).cluster_info().cluster, old.cluster);
    cluster.replica_mut(survivor).kill();
    cluster.replica_mut(survivor).start_ready();
    assert_eq!(cluster.replica(survivor).value("shop", "SELECT n FROM counter"), 31);
    assert_eq!(cluster.replica(survivor).cluster_info().cluster, alone.cluster);
    assert_eq!(cluster.replica(survivor).cluster_info().replicas.len(), 1);
}

#[test]
fn a_replica_without_others_is_not_rebuilt() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(x)");
    cluster.replica(1).post("/v1/admin/rebuild?force=true", &json!({})).expect_error(Code::Precondition);
    cluster.replica(1).get("/v1/db/shop").expect(200);
}
