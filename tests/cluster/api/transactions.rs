//! Interactive transactions over HTTP, with concurrent clients and replica failures.

use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use d3b::Code;
use d3b_tests::{Cluster, ClusterOptions, Http, TestResponse, wait_for, wait_until};
use serde_json::{Value, json};

/// Client handle for one transaction.
pub(crate) struct TransactionClient<'c> {
    http: &'c Http,
    db: &'static str,
    id: String,
}

impl TransactionClient<'_> {
    fn begin<'c>(http: &'c Http, url: &str) -> Option<TransactionClient<'c>> {
        TransactionClient::begin_as(http, url, "deferred")
    }

    fn begin_as<'c>(http: &'c Http, url: &str, mode: &str) -> Option<TransactionClient<'c>> {
        TransactionClient::begin_in(http, url, "shop", mode)
    }

    pub(crate) fn begin_in<'c>(
        http: &'c Http,
        url: &str,
        db: &'static str,
        mode: &str,
    ) -> Option<TransactionClient<'c>> {
        let response = http.try_post(&format!("{url}/v1/db/{db}/transactions"), None, &json!({"mode": mode})).ok()?;
        let id =
            (response.status == 201).then(|| response.json::<Value>()["transaction"].as_str().unwrap().to_owned())?;
        Some(TransactionClient { http, db, id })
    }

    /// Runs a statement through any replica.
    fn run(&self, url: &str, sql: &str, args: Value) -> Option<TestResponse> {
        let url = format!("{url}/v1/db/{}/query?transaction={}", self.db, self.id);
        self.http.try_post(&url, None, &json!({ "sql": sql, "args": args })).ok()
    }

    pub(crate) fn value(&self, url: &str, sql: &str, args: Value) -> Option<i64> {
        let response = self.run(url, sql, args)?;
        (response.status == 200).then(|| response.rows()[0][0].as_i64().unwrap())
    }

    fn commit(&self, url: &str) -> Option<TestResponse> {
        self.http.try_post(&format!("{url}/v1/db/{}/transactions/{}/commit", self.db, self.id), None, &json!({})).ok()
    }
}

#[test]
fn transaction_works_through_any_replica() {
    let cluster = Cluster::start();
    cluster.create_with("shop", "t(x)");
    let urls: Vec<String> = cluster.ids().iter().map(|id| cluster.replica(*id).url("")).collect();
    for holder in &urls {
        let client = TransactionClient::begin(&cluster.http, holder).unwrap();
        for url in &urls {
            client.run(url, "INSERT INTO t VALUES(?)", json!([url])).unwrap().expect(200);
        }
        let before = cluster.replica(1).value("shop", "SELECT count(*) FROM t").as_i64().unwrap();
        assert_eq!(client.value(&urls[0], "SELECT count(*) FROM t", json!([])), Some(before + 3));
        // Retrying the commit returns the same result.
        let slots: Vec<Value> = urls.iter().map(|url| client.commit(url).unwrap().expect(200).json()).collect();
        assert!(slots.iter().all(|slot| *slot == slots[0]), "{slots:?}");
        client.run(&urls[0], "SELECT 1", json!([])).unwrap().expect_error(Code::TransactionNotFound);
    }
    assert_eq!(cluster.replica(2).value("shop", "SELECT count(*) FROM t"), 9);
    cluster.assert_same_everywhere();
}

#[test]
fn transaction_survives_leader_failure_but_not_its_replica() {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "t(x)");
    let leader = cluster.leader();
    let others = cluster.ids_except(leader);
    let [holder, last] = [0, 1].map(|at| cluster.replica(others[at]).url(""));
    let [surviving, lost] = [&holder, &cluster.replica(leader).url("")].map(|url| {
        TransactionClient::begin_as(&cluster.http, url, if *url == holder { "immediate" } else { "concurrent" })
            .unwrap()
            .id
    });
    let http = Http::new();
    let [surviving, lost] = [surviving, lost].map(|id| TransactionClient { http: &http, db: "shop", id });
    for client in [&surviving, &lost] {
        client.run(&holder, "INSERT INTO t VALUES(1)", json!([])).unwrap().expect(200);
    }
    cluster.replica_mut(leader).kill();
    wait_until("a new leader is elected", || cluster.replica(others[0]).is_ready());
    surviving.commit(&last).unwrap().expect(200);
    lost.commit(&last).unwrap().expect_error(Code::TransactionNotFound);
    assert_eq!(cluster.replica(others[1]).value("shop", "SELECT count(*) FROM t"), 1);
}

#[test]
fn repeated_commit_waits_its_turn_but_rollback_does_not() {
    let cluster = Cluster::with(ClusterOptions::replicas(1).flag("--lock-idle-timeout", "50s"));
    cluster.create_with("shop", "t(x)");
    let replica = cluster.replica(1);
    let url = replica.url("");
    let holder = TransactionClient::begin_as(&cluster.http, &url, "immediate").unwrap();
    let client = TransactionClient::begin_as(&cluster.http, &url, "concurrent").unwrap();
    client.run(&url, "INSERT INTO t VALUES(1)", json!([])).unwrap().expect(200);
    let path = format!("/v1/db/shop/transactions/{}", client.id);
    let commit = |timeout: &str| replica.post(&format!("{path}/commit?timeout={timeout}"), &json!({}));
    std::thread::scope(|scope| {
        let first = scope.spawn(|| commit("60s"));
        wait_until("the first commit is waiting for the lock", || {
            client.run(&url, "SELECT 1", json!([])).unwrap().text().contains("being committed")
        });
        let repeated = commit("100ms").expect_error(Code::OutcomeUnknown);
        assert!(repeated.detail.contains("an earlier commit"), "{repeated:?}");
        replica.delete(&path).expect(204);
        replica.delete(&format!("/v1/db/shop/transactions/{}", holder.id)).expect(204);
        first.join().unwrap().expect_error(Code::TransactionNotFound);
    });
    assert_eq!(replica.value("shop", "SELECT count(*) FROM t"), 0);
}

/// Clients transfer money between accounts and check the total while leaders are killed.
#[test]
fn bank_total_is_preserved_across_leader_failures() {
    const ACCOUNTS: u64 = 4;
    const TOTAL: i64 = 400;
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "accounts(id INTEGER PRIMARY KEY, money INTEGER CHECK(money >= 0))");
    cluster.replica(1).run("shop", "INSERT INTO accounts VALUES(0, 100), (1, 100), (2, 100), (3, 100)");
    cluster.replica(1).run("shop", "CREATE TABLE ledger(id TEXT PRIMARY KEY)");
    let urls: Vec<String> = cluster.ids().iter().map(|id| cluster.replica(*id).url("")).collect();
    let stop = AtomicBool::new(false);
    let committed = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for worker in 0..6_u64 {
            let urls = &urls;
            let stop = &stop;
            let committed = &committed;
            scope.spawn(move || {
                let http = Http::persistent(Duration::from_secs(20));
                for round in worker.. {
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }
                    let url = &urls[round as usize % urls.len()];
                    committed.fetch_add(u64::from(transfer(&http, urls, url, round).is_some()), Ordering::Relaxed);
                }
            });
        }
        for _ in 0..3 {
            let before = committed.load(Ordering::Relaxed);
            wait_until("more transactions commit", || committed.load(Ordering::Relaxed) >= before + 20);
            let leader = cluster.leader();
            cluster.replica_mut(leader).kill();
            cluster.replica_mut(leader).start_ready();
        }
        stop.store(true, Ordering::Relaxed);
    });
    for id in cluster.ids() {
        let replica = cluster.replica(id);
        assert_eq!(replica.value("shop", "SELECT sum(money) FROM accounts"), TOTAL);
        assert_eq!(replica.value("shop", "SELECT count(*) FROM ledger"), committed.load(Ordering::Relaxed));
    }
    cluster.assert_same_everywhere();

    /// Transfers money in one transaction. Returns `None` if it definitely did not commit.
    fn transfer(http: &Http, urls: &[String], url: &str, round: u64) -> Option<()> {
        let from = round % ACCOUNTS;
        let to = (round / ACCOUNTS + 1 + round) % ACCOUNTS;
        let client =
            TransactionClient::begin_as(http, url, ["deferred", "immediate", "concurrent"][(round / 3 % 3) as usize])?;
        let total = client.value(url, "SELECT sum(money) FROM accounts", json!([]))?;
        assert_eq!(total, TOTAL, "a transaction observed an inconsistent state");
        let money = client.value(url, "SELECT money FROM accounts WHERE id = ?", json!([from]))?;
        let change = "UPDATE accounts SET money = money + ? WHERE id = ?";
        for (amount, account) in [(-money / 2, from), (money / 2, to)] {
            client.run(url, change, json!([amount, account])).filter(|response| response.status == 200)?;
        }
        client
            .run(url, "INSERT INTO ledger VALUES(?)", json!([client.id]))
            .filter(|response| response.status == 200)?;
        // Retry the commit, on other replicas too, until its outcome is known.
        let mut next = std::iter::once(url).chain(urls.iter().map(String::as_str).cycle());
        let outcome = wait_for("the commit outcome is known", || {
            let response = client.commit(next.next()?)?;
            let is_busy = response.status == 409 && response.json::<Value>()["detail"] == "database is locked";
            ([200, 404, 409].contains(&response.status) && !is_busy).then_some(response.status)
        });
        (outcome == 200).then_some(())
    }
}

/// Every transaction observes the next rowid while other transactions and non-transactional writes insert rows between
/// its statements.
#[test]
fn concurrent_inserts_all_commit() {
    const CLIENTS: usize = 32;
    const ROUNDS: usize = 3;
    let cluster = Cluster::start();
    cluster.create_with("shop", "orders(id INTEGER PRIMARY KEY, x)");
    cluster.replica(1).run("shop", "CREATE TABLE birds(name)");
    let urls: Vec<String> = cluster.ids().iter().map(|id| cluster.replica(*id).url("")).collect();
    let begin = Barrier::new(CLIENTS);
    std::thread::scope(|scope| {
        let mut workers = Vec::new();
        for worker in 0..CLIENTS {
            let urls = &urls;
            let begin = &begin;
            workers.push(scope.spawn(move || {
                let http = Http::persistent(Duration::from_secs(60));
                let url = &urls[worker % urls.len()];
                begin.wait();
                for round in 0..ROUNDS {
                    let client = TransactionClient::begin(&http, url).unwrap();
                    // A transaction may read before it writes, and may be committed through another replica.
                    if round == 1 {
                        assert_eq!(client.value(url, "SELECT count(*) FROM birds", json!([])), Some(0));
                    }
                    let insert = "INSERT INTO orders(x) VALUES(?) RETURNING id";
                    client.value(url, insert, json!([worker])).unwrap();
                    client.commit(&urls[(worker + round) % urls.len()]).unwrap().expect(200);
                }
            }));
        }
        while !workers.iter().all(|worker| worker.is_finished()) {
            cluster.replica(2).run("shop", "INSERT INTO orders(x) VALUES('plain')");
        }
    });
    let count = "SELECT count(*) FROM orders WHERE x <> 'plain'";
    assert_eq!(cluster.replica(3).value("shop", count), CLIENTS * ROUNDS);
    cluster.assert_same_everywhere();
}

/// An always-open transaction would prevent the WAL from being reset.
#[test]
fn aborts_transactions_when_wal_grows_too_large() {
    let cluster = Cluster::with(ClusterOptions::replicas(1).environment("D3B_TEST_LOG_MAX", "1000000"));
    cluster.create_with("shop", "t(x)");
    let url = cluster.replica(1).url("");
    let [reader, writer] = [(); 2].map(|()| TransactionClient::begin_as(&cluster.http, &url, "concurrent").unwrap());
    reader.value(&url, "SELECT count(*) FROM t", json!([])).unwrap();
    writer.value(&url, "INSERT INTO t VALUES(1) RETURNING x", json!([])).unwrap();
    let error = wait_for("the transaction is aborted", || {
        cluster.replica(1).run("shop", "INSERT INTO t VALUES(randomblob(100000))");
        let response = reader.run(&url, "SELECT 1", json!([])).unwrap();
        (response.status != 200).then(|| response.expect_error(Code::Conflict))
    });
    assert!(error.detail.contains("write-ahead log") && error.hint.is_some(), "{error:?}");
    wait_until("the other transaction is aborted too", || {
        writer.run(&url, "SELECT 1", json!([])).unwrap().status == 409
    });
    reader.commit(&url).unwrap().expect_error(Code::Conflict);
    cluster.replica(1).delete(&format!("/v1/db/shop/transactions/{}", reader.id)).expect(204);
    let next = TransactionClient::begin(&cluster.http, &url).unwrap();
    next.value(&url, "SELECT count(*) FROM t", json!([])).unwrap();
    next.commit(&url).unwrap().expect(200);
}

#[test]
fn one_client_gets_half_of_transaction_permits() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(x)");
    let url = cluster.replica(1).url("");
    let read =
        || TransactionClient::begin(&cluster.http, &url).unwrap().run(&url, "SELECT * FROM t", json!([])).unwrap();
    let rejected = std::iter::repeat_with(read).take(200).find(|response| response.status != 200).unwrap();
    let rejected = rejected.expect_error(Code::Overloaded);
    assert!(rejected.detail.contains("holds 128 of 256"), "{rejected:?}");
}
