//! Linearizable reads and exactly-once writes.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use d3b::Code;
use d3b::api::RequestOutcome;
use d3b_tests::workers::SetOnDrop;
use d3b_tests::{Cluster, Http, wait_until};
use serde_json::{Value, json};

/// Creates a database that holds a single number.
fn make_register(cluster: &Cluster) {
    cluster.create_with("register", "register(n INTEGER)");
    cluster.replica(1).run("register", "INSERT INTO register VALUES(0)");
}

fn read(http: &Http, url: &str) -> Option<i64> {
    let url = format!("{url}/v1/db/register/query?timeout=5s");
    let response = http.try_post(&url, None, &json!({"sql": "SELECT n FROM register"})).ok()?;
    match response.status {
        200 => response.rows()[0][0].as_i64(),
        503 | 504 => None,
        other => panic!("read failed with {other}: {}", response.text()),
    }
}

#[test]
fn paused_leader_serves_no_stale_reads() {
    let cluster = Cluster::start();
    make_register(&cluster);
    for round in 1..=4 {
        let paused = cluster.leader();
        let other = cluster.follower();
        let replica = cluster.replica(paused);
        assert_eq!(read(&cluster.http, &replica.url("")), Some(round - 1));
        replica.pause();
        wait_until("the others have elected a new leader", || {
            cluster.replica(other).leader().is_some_and(|leader| leader != paused)
        });
        cluster.replica(other).sql("register", "UPDATE register SET n = ?", json!([round]));
        std::thread::scope(|scope| {
            // These reads start after the write was acknowledged. The old leader handles them on resuming, before it
            // learns that it was replaced.
            let (connected, connections) = std::sync::mpsc::channel();
            let reads: Vec<_> = (0..8)
                .map(|_| {
                    let connected = connected.clone();
                    let http = Http::new();
                    let url = replica.url("");
                    scope.spawn(move || {
                        connected.send(()).expect("channel closed");
                        read(&http, &url)
                    })
                })
                .collect();
            (0..8).for_each(|_| connections.recv().expect("reader thread exited early"));
            replica.resume();
            for read in reads {
                let value = read.join().expect("reader thread panicked");
                assert!(value.is_none_or(|value| value == round), "round {round}: stale read returned {value:?}");
            }
        });
        wait_until("the old leader has caught up", || read(&cluster.http, &replica.url("")) == Some(round));
    }
    cluster.assert_same_everywhere();
}

/// Increments the number exactly once, retrying as needed, and returns the new value.
fn increment(http: &Http, endpoints: &[String], first: usize) -> i64 {
    let key = uuid::Uuid::now_v7().to_string();
    let body = json!({"sql": "UPDATE register SET n = n + 1 RETURNING n"});
    for attempt in 0..10_000 {
        let url = format!("{}/v1/db/register/query?timeout=3s", endpoints[(first + attempt) % endpoints.len()]);
        match http.try_post(&url, Some(&key), &body) {
            Ok(response) if response.status == 200 => {
                return response.rows()[0][0].as_i64().expect("expected a number");
            }
            Ok(response) if matches!(response.status, 429 | 503 | 504) => {}
            Ok(response) => panic!("increment failed with {}: {}", response.status, response.text()),
            Err(_) => {}
        }
    }
    panic!("increment never completed");
}

/// Once a client has seen a value, no later read returns a smaller one.
#[test]
fn reads_are_monotonic_across_leader_changes() {
    let mut cluster = Cluster::start();
    make_register(&cluster);
    let endpoints = cluster.endpoints();
    let stop = AtomicBool::new(false);
    let floor = AtomicI64::new(0);
    let reads = AtomicI64::new(0);
    let made = std::sync::Mutex::new(BTreeSet::new());
    std::thread::scope(|scope| {
        let stopping = SetOnDrop(&stop);
        for worker in 0..3 {
            let stop = &stop;
            let floor = &floor;
            let reads = &reads;
            let made = &made;
            let endpoints = &endpoints;
            scope.spawn(move || {
                let http = Http::persistent(Duration::from_secs(15));
                while !stop.load(Ordering::Acquire) {
                    let before = floor.load(Ordering::Acquire);
                    let value = increment(&http, endpoints, worker);
                    assert!(made.lock().expect("mutex poisoned").insert(value), "two increments returned {value}");
                    // A retry may return a value that is older than the retry itself.
                    floor.fetch_max(value, Ordering::AcqRel);
                    assert!(value > before || before == 0, "an increment returned {value} after {before} was observed");
                }
            });
            scope.spawn(move || {
                let http = Http::persistent(Duration::from_secs(15));
                while !stop.load(Ordering::Acquire) {
                    let before = floor.load(Ordering::Acquire);
                    let Some(value) = read(&http, &endpoints[worker]) else { continue };
                    assert!(value >= before, "replica {} returned {value} after {before} was observed", worker + 1);
                    floor.fetch_max(value, Ordering::AcqRel);
                    reads.fetch_add(1, Ordering::AcqRel);
                }
            });
        }
        let wait_for_more = |count: i64| {
            let made_now = floor.load(Ordering::Acquire);
            let read_now = reads.load(Ordering::Acquire);
            wait_until("reads and increments make progress", || {
                floor.load(Ordering::Acquire) >= made_now + count && reads.load(Ordering::Acquire) >= read_now + count
            });
        };
        for _ in 0..2 {
            wait_for_more(50);
            let leader = cluster.leader();
            cluster.replica(leader).pause();
            wait_for_more(20);
            cluster.replica(leader).resume();
            wait_for_more(50);
            let leader = cluster.leader();
            cluster.replica_mut(leader).kill();
            wait_for_more(20);
            cluster.replica_mut(leader).start_ready();
        }
        drop(stopping);
    });
    let made = made.into_inner().expect("mutex poisoned");
    for id in cluster.ids() {
        let n = cluster.replica(id).value("register", "SELECT n FROM register");
        assert_eq!(n, made.len(), "every acknowledged increment must be applied exactly once");
    }
    cluster.assert_same_everywhere();
}

#[test]
fn requests_with_same_key_execute_once() {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "orders(id INTEGER PRIMARY KEY, what TEXT)");
    let key = uuid::Uuid::now_v7().to_string();
    let send = |url: String, what: &str| {
        let body = json!({"sql": "INSERT INTO orders(what) VALUES(?) RETURNING id", "args": [what]});
        Http::new().post_keyed(&url, &key, &body)
    };
    let url = |cluster: &Cluster, id: u32| cluster.replica(id).url("/v1/db/shop/query");

    // Concurrently, through every replica.
    let mut responses: Vec<Value> = std::thread::scope(|scope| {
        let requests: Vec<_> = (0..12)
            .map(|n| {
                let send = &send;
                let url = url(&cluster, n % 3 + 1);
                scope.spawn(move || send(url, "tea").expect(200).json::<Value>())
            })
            .collect();
        requests.into_iter().map(|request| request.join().expect("no response")).collect()
    });
    // Only the request that was executed reports its work.
    let written = responses.iter_mut().filter_map(|it| std::mem::replace(&mut it["rows_written"], json!(0)).as_u64());
    assert_eq!(written.sum::<u64>(), 1);
    let first = &responses[0];
    assert!(responses.iter().all(|response| response == first), "{responses:?}");

    // After killing the leader, and after killing all replicas.
    let leader = cluster.leader();
    cluster.replica_mut(leader).kill();
    for id in cluster.live() {
        cluster.replica_mut(id).wait_ready();
        assert_eq!(&send(url(&cluster, id), "tea").expect(200).json::<Value>(), first);
    }
    cluster.replica_mut(leader).start_ready();
    cluster.kill_all();
    cluster.start_all();
    for id in cluster.ids() {
        assert_eq!(&send(url(&cluster, id), "tea").expect(200).json::<Value>(), first);
        send(url(&cluster, id), "coffee").expect_error(Code::KeyReused);
        let outcome: RequestOutcome =
            cluster.replica(id).get(&format!("/v1/db/shop/requests/{key}")).expect(200).json();
        assert_eq!((outcome.key.as_str(), outcome.outcome.as_str()), (key.as_str(), "ok"));
        assert_eq!(Some(outcome.slot), first["slot"].as_u64());
        cluster.replica(id).get("/v1/db/shop/requests/never-used").expect(404);
        assert_eq!(cluster.replica(id).run("shop", "SELECT id, what FROM orders"), json!([[1, "tea"]]));
    }
    cluster.assert_same_everywhere();
}

#[test]
fn time_and_random_values_match_on_all_replicas() {
    let cluster = Cluster::start();
    cluster.create("dice");
    let replica = cluster.replica(2);
    replica.sql(
        "dice",
        "CREATE TABLE rolls(id INTEGER PRIMARY KEY, at TEXT DEFAULT CURRENT_TIMESTAMP, n INTEGER DEFAULT (random()), \
         b BLOB DEFAULT (randomblob(8)), day REAL DEFAULT (julianday('now')))",
        json!([]),
    );
    for id in [1, 2, 3, 1, 2, 3] {
        cluster.replica(id).run("dice", "INSERT INTO rolls DEFAULT VALUES");
    }
    replica.run("dice", "CREATE TABLE mixed AS SELECT id, n FROM rolls ORDER BY random()");
    let everything = "SELECT * FROM rolls UNION ALL SELECT rowid, id, n, NULL, NULL FROM mixed";
    let first = cluster.replica(1).run("dice", everything);
    assert_eq!(first.as_array().map(Vec::len), Some(12));
    for id in [2, 3] {
        assert_eq!(cluster.replica(id).run("dice", everything), first);
    }
    cluster.assert_same_everywhere();
}
