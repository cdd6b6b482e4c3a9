//! Write locks and `BEGIN CONCURRENT`, through the libsql protocol. Each connection uses a different replica.

use std::io::{BufRead as _, BufReader, Write as _, read_to_string};
use std::time::Duration;

use d3b::Code;
use d3b_tests::faults::needs::are_met;
use d3b_tests::linked::{self, LinkedProgram};
use d3b_tests::{Cluster, ClusterOptions, Http, wait_for, wait_until};
use rusqlite::config::DbConfig;
use serde_json::{Value, json};

use crate::cli::shell::ctl;

/// A Hrana stream.
struct Connection {
    http: Http,
    url: String,
    baton: Value,
}

impl Connection {
    fn to(cluster: &Cluster, index: usize) -> Connection {
        let ids = cluster.ids();
        let url = cluster.replica(ids[index % ids.len()]).url("/v1/db/shop/v3/pipeline?timeout=60s");
        Connection { http: Http::persistent(Duration::from_secs(90)), url, baton: Value::Null }
    }

    fn send(&mut self, request: Value) -> Value {
        let body = json!({"baton": self.baton, "requests": [request]});
        let mut response: Value = self.http.post(&self.url, &body).expect(200).json();
        self.baton = response["baton"].take();
        response["results"][0].take()
    }

    /// Returns the first value of the result, or the error's code and message.
    fn try_run(&mut self, sql: &str) -> Result<Option<i64>, String> {
        let result = self.send(json!({"type": "execute", "stmt": {"sql": sql}}));
        if let Some(message) = result["error"]["message"].as_str() {
            return Err(format!("{}: {message}", result["error"]["code"]));
        }
        Ok(result["response"]["result"]["rows"][0][0]["value"].as_str().map(|value| value.parse().unwrap()))
    }

    #[track_caller]
    fn run(&mut self, script: &str) -> Option<i64> {
        let mut value = None;
        for sql in script.split("; ") {
            value = self.try_run(sql).expect(sql);
        }
        value
    }

    #[track_caller]
    fn fails(&mut self, sql: &str, message: &str) {
        let error = self.try_run(sql).expect_err(sql);
        assert!(error.contains("SQLITE_BUSY") && error.contains(message), "{sql}: {error}");
    }

    fn in_transaction(&mut self) -> bool {
        self.send(json!({"type": "get_autocommit"}))["response"]["is_autocommit"] == false
    }
}

const LOCKED: &str = "database is locked";
const REPLACED: &str = "replaced, renamed or dropped";
const CONFLICT: &str = "serialization failure";

fn shop(lock_idle_timeout: &str) -> (Cluster, [Connection; 3]) {
    // An unplanned election would release the locks.
    let options = ClusterOptions::replicas(3).flag("--election-timeout", "1s");
    let cluster = Cluster::with(options.flag("--lock-idle-timeout", lock_idle_timeout));
    cluster.create_with("shop", "t(id INTEGER PRIMARY KEY, n)");
    cluster.replica(1).run("shop", "INSERT INTO t VALUES(1, 0)");
    let connections = [0, 1, 2].map(|index| Connection::to(&cluster, index));
    (cluster, connections)
}

#[test]
fn lock_blocks_only_writers_of_its_database() {
    let (cluster, [mut holder, mut writer, mut reader]) = shop("50s");
    cluster.create_with("other", "t(n)");
    holder.run("BEGIN IMMEDIATE; INSERT INTO t(n) VALUES(1)");
    assert_eq!(writer.run("PRAGMA busy_timeout = 0; PRAGMA busy_timeout"), Some(0));
    writer.fails("INSERT INTO t(n) VALUES(2)", LOCKED);
    writer.fails("BEGIN IMMEDIATE", LOCKED);
    assert!(!writer.in_transaction());
    writer.run("BEGIN; SELECT n FROM t WHERE id = 1");
    writer.fails("INSERT INTO t(n) VALUES(2)", LOCKED);
    writer.run("WITH q AS (SELECT replace('a', 'b', 'c')) SELECT 1 FROM q");
    writer.run("WITH q AS (SELECT 'delete' AS \"into\") SELECT /* update */ 1 FROM q");
    assert!(writer.try_run("SELEC 1").unwrap_err().contains("syntax error"));
    writer.fails("WITH q AS (SELECT 2) REPLACE INTO t(n) SELECT * FROM q", LOCKED);
    // This outlasts an unrenewed lease.
    let insert = json!({"sql": "INSERT INTO t(n) VALUES(3)"});
    cluster.replica(2).post("/v1/db/shop/query?timeout=3500ms", &insert).expect_error(Code::Busy);
    cluster.replica(2).run("other", "INSERT INTO t VALUES(1)");
    let reads = json!({"statements": [{"sql": "SELECT count(*) FROM t"}, {"sql": "SELECT max(id) FROM t"}]});
    cluster.replica(2).post("/v1/db/shop/batch", &reads).expect(200);
    assert_eq!(reader.run("BEGIN; SELECT count(*) FROM t"), Some(1));

    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| cluster.replica(3).run("shop", "UPDATE t SET n = -n WHERE id > 1"));
        holder.run("INSERT INTO t(n) VALUES(1); COMMIT");
        waiting.join().unwrap();
    });
    assert_eq!(reader.run("SELECT count(*) FROM t"), Some(1), "a reader keeps its snapshot");
    // The busy error has left this transaction usable, and its read is still valid.
    assert_eq!(writer.run("INSERT INTO t(n) VALUES(10) RETURNING id"), Some(4));
    assert_eq!(writer.run("COMMIT; SELECT sum(n) FROM t"), Some(8));
    cluster.assert_same_everywhere();
}

#[test]
fn void_in_another_database_keeps_the_leader_and_the_lock() {
    let options = ClusterOptions::default().flag("--lock-idle-timeout", "50s");
    let cluster = Cluster::with(options.environment("D3B_TEST_DEADLY", "poison"));
    ["shop", "other"].iter().for_each(|db| cluster.create_with(db, "t(n)"));
    let [mut holder, mut writer] = [0, 1].map(|index| Connection::to(&cluster, index));
    holder.run("BEGIN IMMEDIATE; SELECT count(*) FROM t");
    let ballot = cluster.replica(1).cluster_info().ballot;
    let poison = json!({ "sql": "INSERT INTO t VALUES('poison that panics')" });
    cluster.replica(1).post("/v1/db/other/query?timeout=40s", &poison).expect_error(Code::Voided);
    writer.run("PRAGMA busy_timeout = 0");
    writer.fails("INSERT INTO t VALUES(2)", LOCKED);
    holder.run("INSERT INTO t VALUES(1); COMMIT");
    assert_eq!(cluster.replica(1).cluster_info().ballot, ballot);
}

#[test]
fn idle_holder_is_evicted_and_then_validated() {
    let (_cluster, [mut holder, mut writer, _]) = shop("300ms");
    holder.run("BEGIN IMMEDIATE; UPDATE t SET n = n + 1");
    writer.run("UPDATE t SET n = n + 10");
    assert_eq!(holder.run("COMMIT; SELECT n FROM t"), Some(11));

    holder.run("BEGIN IMMEDIATE; UPDATE t SET n = n + 1 RETURNING n");
    writer.run("BEGIN IMMEDIATE; UPDATE t SET n = 0; COMMIT");
    holder.fails("COMMIT", CONFLICT);
}

#[test]
fn only_rollback_succeeds_after_a_serialization_failure() {
    let (_cluster, [mut client, mut writer, _]) = shop("50s");
    for (start, failing) in [
        ("BEGIN; SELECT n FROM t", "UPDATE t SET n = -1"),
        ("BEGIN CONCURRENT; SELECT n FROM t; UPDATE t SET n = -1", "COMMIT"),
    ] {
        client.run(start);
        writer.run("UPDATE t SET n = n + 1");
        for sql in [failing, "COMMIT", "SELECT 1", "SAVEPOINT s", "INSERT INTO t(n) VALUES(-1)", "COMMIT"] {
            client.fails(sql, CONFLICT);
            assert!(client.in_transaction(), "{sql}");
        }
        assert_eq!(client.run("ROLLBACK; SELECT count(*) FROM t WHERE n < 0"), Some(0));
    }
}

#[test]
fn concurrent_transactions_overlap_with_each_other_and_with_a_lock_holder() {
    let (cluster, [mut first, mut second, mut holder]) = shop("50s");
    let work = "UPDATE t SET n = n + 1 WHERE id = 1; INSERT INTO t(n) VALUES(0) RETURNING id";
    let mut ids = vec![first.run(&format!("BEGIN CONCURRENT; {work}"))];
    ids.push(holder.run(&format!("BEGIN IMMEDIATE; {work}")));
    ids.push(second.run(&format!("BEGIN CONCURRENT; {work}")));
    first.run("PRAGMA busy_timeout = 0");
    first.fails("COMMIT", LOCKED);
    holder.run("COMMIT");
    ids.push(first.run(work));
    ids.push(holder.run("INSERT INTO t(n) VALUES(0) RETURNING id"));
    second.run("COMMIT");
    first.run("COMMIT");
    assert_eq!(ids[..2], [Some(2), Some(3)]);
    for id in &ids {
        assert_eq!(holder.run(&format!("SELECT count(*) FROM t WHERE id = {}", id.unwrap())), Some(1));
    }
    assert_eq!(holder.run("SELECT count(*) FROM t"), Some(6));
    assert_eq!(holder.run("SELECT n FROM t WHERE id = 1"), Some(4));
    cluster.assert_same_everywhere();
}

#[test]
fn rollback_ends_a_statement_that_waits_for_the_lock() {
    let (cluster, [mut client, _, mut holder]) = shop("50s");
    holder.run("BEGIN IMMEDIATE");
    // Without the rollback, the statement would outlast the HTTP client.
    client.run("PRAGMA busy_timeout = 600000; BEGIN");
    let mut abandoned = Connection { baton: client.baton.clone(), ..Connection::to(&cluster, 0) };
    std::thread::scope(|scope| {
        let waiting = scope.spawn(move || abandoned.try_run("UPDATE t SET n = 1"));
        let replica = cluster.replica(cluster.ids()[0]);
        wait_for("the statement has arrived", || replica.has_statement("UPDATE t").then_some(()));
        client.run("ROLLBACK");
        assert!(waiting.join().unwrap().unwrap_err().contains("transaction not found"));
    });
    assert_eq!(holder.run("COMMIT; SELECT n FROM t"), Some(0));
}

/// Posts to a Hrana route of `shop` on replica 1, and half-closes the connection. The server treats that as a disconnect.
fn send_and_disconnect(cluster: &Cluster, path: &str, body: &Value) -> std::net::TcpStream {
    let body = body.to_string();
    let mut socket = std::net::TcpStream::connect(cluster.replica(1).address()).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(90))).unwrap();
    let head = format!("POST /v1/db/shop/v3/{path} HTTP/1.1\r\nhost: localhost\r\nconnection: close");
    write!(socket, "{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).unwrap();
    socket.shutdown(std::net::Shutdown::Write).unwrap();
    socket
}

#[test]
fn complete_write_that_waits_for_the_lock_survives_a_disconnect() {
    let (cluster, [mut client, _, mut holder]) = shop("50s");
    let add = |n: u32| format!("UPDATE t SET n = n + {n}");
    let execute = |sql: &str| json!({"type": "execute", "stmt": {"sql": sql}});
    let pipeline = |baton: &Value, request: Value| {
        let requests = [execute("PRAGMA busy_timeout = 40000"), request];
        send_and_disconnect(&cluster, "pipeline?timeout=60s", &json!({"baton": baton, "requests": requests}))
    };
    client.run(&format!("BEGIN CONCURRENT; {}", add(1)));
    holder.run("BEGIN IMMEDIATE");
    let steps = ["BEGIN", &add(100), "COMMIT"].map(|sql| json!({"stmt": {"sql": sql}}));
    let writes = [
        pipeline(&client.baton, execute("COMMIT")),
        pipeline(&Value::Null, execute(&add(10))),
        pipeline(&Value::Null, json!({"type": "batch", "batch": {"steps": steps}})),
    ];
    // Waiting for the cancellation of a later request gives the server time to cancel the writes too.
    let cancelled = read_to_string(pipeline(&Value::Null, execute("BEGIN IMMEDIATE"))).unwrap();
    assert!(cancelled.contains("the client stopped waiting"), "{cancelled}");
    assert_eq!(cluster.replica(1).value("shop", "SELECT n FROM t"), 0);
    holder.run("COMMIT");
    let responses = writes.map(|socket| read_to_string(socket).unwrap());
    assert_eq!(holder.run("SELECT n FROM t"), Some(111), "{responses:#?}");
}

#[test]
fn client_that_disconnects_leaves_the_queue_for_the_lock() {
    let (cluster, [_, mut writer, mut holder]) = shop("50s");
    holder.run("BEGIN IMMEDIATE");
    // Replica 1 forwards the statements of this transaction.
    let mut remote = Connection::to(&cluster, 1);
    remote.run("PRAGMA busy_timeout = 40000; BEGIN; SELECT 1");
    let update = "UPDATE t SET n = 1";
    let slow_read = "WITH s(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM s LIMIT 100000000) SELECT max(i) FROM s";
    let abandon = |path: &str, body: Value| {
        let response = read_to_string(send_and_disconnect(&cluster, path, &body)).unwrap();
        assert!(response.contains("the client stopped waiting"), "{response}");
        assert_eq!(response.matches("an earlier statement of this request was cancelled").count(), 2, "{response}");
    };
    for (baton, sql) in [
        (None, slow_read),
        (None, "BEGIN IMMEDIATE"),
        (None, &format!("BEGIN; {update}")),
        (Some(&remote.baton), update),
    ] {
        let requests = [sql, "DELETE FROM t", "COMMIT"].map(|sql| json!({"type": "sequence", "sql": sql}));
        abandon("pipeline", json!({"baton": baton, "requests": requests}));
    }
    for first in [&[slow_read][..], &["BEGIN", slow_read, "COMMIT"]] {
        let steps = first.iter().chain(&["SELECT 1", "SELECT 2"]).map(|sql| json!({"stmt": {"sql": sql}}));
        abandon("cursor", json!({"batch": {"steps": Value::from_iter(steps)}}));
    }
    assert_eq!(remote.run("SELECT n FROM t"), Some(0));
    holder.run("COMMIT");
    assert_eq!(writer.run("PRAGMA busy_timeout = 2000; BEGIN IMMEDIATE; SELECT n FROM t"), Some(0));
}

#[test]
fn transaction_stops_waiting_for_the_lock_on_a_replica_without_a_leader() {
    let (mut cluster, [mut writer, _, mut holder]) = shop("50s");
    let leader = cluster.leader();
    let followers = cluster.ids_except(leader);
    let host = cluster.replica(followers[0]);
    holder.url = cluster.replica(leader).url("/v1/db/shop/v3/pipeline");
    holder.run("BEGIN IMMEDIATE");
    writer.url = host.url("/v1/db/shop/v3/pipeline");
    // This is longer than the client waits for a response.
    writer.run("PRAGMA busy_timeout = 300000; BEGIN; SELECT n FROM t");
    writer.url += "?timeout=2s";
    let update = std::thread::spawn(move || writer.try_run("UPDATE t SET n = 1"));
    wait_until("the statement waits", || host.has_statement("UPDATE"));
    // In the other order, a new leader could grant the lock.
    cluster.replica_mut(followers[1]).kill();
    cluster.replica_mut(leader).kill();
    let error = update.join().unwrap().unwrap_err();
    assert!(error.contains("NO_QUORUM"), "{error}");
}

#[test]
fn rollback_cancels_a_commit_that_waits_for_the_lock() {
    let (cluster, [mut client, _, mut holder]) = shop("50s");
    holder.run("BEGIN IMMEDIATE");
    client.run("BEGIN CONCURRENT");
    // Its statements are out of sequence, so they never run.
    let mut probe = Connection { baton: client.baton.clone(), ..Connection::to(&cluster, 0) };
    client.run("UPDATE t SET n = 1");
    let mut abandoned = Connection { baton: client.baton.clone(), ..Connection::to(&cluster, 0) };
    std::thread::scope(|scope| {
        let commit = scope.spawn(move || abandoned.try_run("COMMIT"));
        wait_for("the commit is waiting", || {
            probe.try_run("SELECT 1").err().filter(|error| error.contains("being committed"))
        });
        client.run("ROLLBACK");
        holder.run("COMMIT");
        commit.join().unwrap().unwrap_err();
    });
    assert_eq!(holder.run("SELECT n FROM t"), Some(0));
}

#[test]
fn setting_makes_plain_begin_concurrent() {
    let (cluster, [mut first, mut second, _]) = shop("50s");
    let settings = |arguments: &[&str]| {
        let printed = ctl(&cluster, 0, &[&["-o", "json", "settings", "shop"], arguments].concat(), "");
        serde_json::from_str::<Value>(&printed.out).unwrap()
    };
    assert_eq!(settings(&[]), json!({"begin_concurrent": false, "time_zone": null}));
    for concurrent in [false, true, false] {
        settings(&["--begin-concurrent", &concurrent.to_string()]);
        assert_eq!(settings(&[]), json!({"begin_concurrent": concurrent, "time_zone": null}));
        first.run("BEGIN; INSERT INTO t(n) VALUES(1)");
        second.run("PRAGMA busy_timeout = 200; BEGIN");
        assert_eq!(second.try_run("INSERT INTO t(n) VALUES(2)").is_ok(), concurrent);
        first.run("COMMIT");
        second.run("COMMIT");
    }
    assert_eq!(first.run("SELECT sum(n) FROM t"), Some(5));
}

#[test]
fn lock_survives_leadership_transfers_and_membership_changes() {
    let (mut cluster, [mut holder, mut writer, _]) = shop("600s");
    holder.run("BEGIN IMMEDIATE; UPDATE t SET n = n + 1 RETURNING n");
    writer.run("PRAGMA busy_timeout = 0");
    for leader in ["1", "2", "3", "1"] {
        ctl(&cluster, 0, &["cluster", "transfer", leader], "");
        writer.fails("BEGIN IMMEDIATE", LOCKED);
    }
    cluster.replica_mut(3).stop();
    cluster.replica_mut(3).start();
    let mut transfer = cluster.d3bctl_at(&[1]);
    transfer.args(["cluster", "transfer", "3"]);
    wait_until("the replica that is starting takes over", || transfer.output().unwrap().status.success());
    writer.fails("BEGIN IMMEDIATE", LOCKED);
    let joined = cluster.join();
    cluster.wait_until_votes(joined);
    writer.fails("BEGIN IMMEDIATE", LOCKED);
    holder.run("COMMIT");
    assert_eq!(writer.run("BEGIN IMMEDIATE; SELECT n FROM t"), Some(1));
}

#[test]
fn removal_of_a_replica_ends_its_transactions() {
    let (cluster, [_, mut writer, mut holder]) = shop("600s");
    holder.run("BEGIN IMMEDIATE; UPDATE t SET n = 1");
    ctl(&cluster, 0, &["--yes", "cluster", "remove", "3"], "");
    writer.run("UPDATE t SET n = n + 2");
    let mut holder = Connection { baton: holder.baton, ..Connection::to(&cluster, 0) };
    let error = holder.try_run("COMMIT").unwrap_err();
    assert!(error.contains("TRANSACTION_TIMEOUT"), "{error}");
    assert_eq!(holder.run("ROLLBACK; SELECT n FROM t"), Some(2));
}

#[test]
fn stopping_replica_lets_its_transactions_finish_elsewhere() {
    if !are_met(&[linked::NEEDS]) {
        return;
    }
    let (mut cluster, [_, mut writer, _]) = shop("50s");
    ctl(&cluster, 0, &["cluster", "transfer", "1"], "");
    let mut program = LinkedProgram::start(&cluster.endpoints(), "shop");
    // A replay would get another result.
    program.run_all("BEGIN IMMEDIATE; UPDATE t SET n = 1 RETURNING random()");
    cluster.replica(1).request_stop();
    wait_until("the replica refuses clients", || std::net::TcpStream::connect(cluster.replica(1).address()).is_err());
    writer.run("PRAGMA busy_timeout = 2500");
    writer.fails("BEGIN IMMEDIATE", LOCKED);
    program.run_all("UPDATE t SET n = n + 1; COMMIT");
    assert!(cluster.replica_mut(1).wait_for_exit().success());
    assert_eq!(writer.run("SELECT n FROM t"), Some(2));
}

#[test]
fn stopping_replica_does_not_wait_forever_for_a_live_program() {
    if !are_met(&[linked::NEEDS]) {
        return;
    }
    let (mut cluster, [_, mut writer, _]) = shop("50s");
    let mut program = LinkedProgram::start(&cluster.endpoints(), "shop");
    program.run_all("BEGIN IMMEDIATE; UPDATE t SET n = 1");
    cluster.replica_mut(1).stop();
    assert!(cluster.replica(1).output().contains("transactions still open after 8s"));
    assert_eq!(writer.run("BEGIN IMMEDIATE; SELECT n FROM t"), Some(0));
}

#[test]
fn heartbeat_thread_ends_after_the_transaction() {
    if !are_met(&[linked::NEEDS]) {
        return;
    }
    let (cluster, _) = shop("50s");
    let mut program = LinkedProgram::start(&cluster.endpoints(), "shop");
    for end in ["COMMIT", "ROLLBACK"] {
        program.run_all("BEGIN IMMEDIATE");
        wait_until("the thread starts", || program.has_thread("d3b-heartbeat"));
        program.run_all(end);
        wait_until("the thread ends", || !program.has_thread("d3b-heartbeat"));
    }
}

#[test]
fn stopping_replica_that_becomes_leader_hands_over_again() {
    if !are_met(&[linked::NEEDS]) {
        return;
    }
    let (mut cluster, [_, mut holder, mut writer]) = shop("50s");
    ctl(&cluster, 0, &["cluster", "transfer", "2"], "");
    holder.run("BEGIN IMMEDIATE");
    let mut reader = LinkedProgram::start(&cluster.endpoints(), "shop");
    reader.run_all("BEGIN; SELECT n FROM t");
    cluster.replica(1).request_stop();
    wait_until("the replica refuses clients", || std::net::TcpStream::connect(cluster.replica(1).address()).is_err());
    ctl(&cluster, 0, &["cluster", "transfer", "1"], "");
    reader.run_all("COMMIT");
    assert!(cluster.replica_mut(1).wait_for_exit().success());
    writer.run("PRAGMA busy_timeout = 0");
    writer.fails("BEGIN IMMEDIATE", LOCKED);
}

#[test]
fn program_keeps_its_lock_until_it_dies() {
    if !are_met(&[linked::NEEDS]) {
        return;
    }
    let (cluster, [_, mut writer, _]) = shop("3s");
    let mut program = LinkedProgram::start(&cluster.endpoints(), "shop");
    program.run_all("BEGIN IMMEDIATE");
    writer.run("PRAGMA busy_timeout = 5000");
    writer.fails("BEGIN IMMEDIATE", LOCKED);
    drop(program);
    writer.run("PRAGMA busy_timeout = 50000; BEGIN IMMEDIATE");
}

#[test]
fn program_keeps_its_lock_during_statements_that_do_not_reach_its_transaction() {
    if !are_met(&[linked::NEEDS]) {
        return;
    }
    let (cluster, [_, mut writer, _]) = shop("3s");
    let mut program = LinkedProgram::start(&cluster.endpoints(), "shop");
    writer.run("PRAGMA busy_timeout = 100");
    for (begin, sql, end) in [
        ("BEGIN IMMEDIATE", "PRAGMA foreign_keys", "COMMIT"),
        ("INSERT INTO t(n) VALUES(nested())", "SELECT count(*) FROM t", ".return"),
    ] {
        program.run_all(begin);
        for _ in 0..40 {
            program.run_all(sql);
            writer.fails("BEGIN IMMEDIATE", LOCKED);
        }
        program.run_all(end);
    }
    assert_eq!(writer.run("SELECT count(*) FROM t"), Some(2));
}

#[test]
fn nested_query_with_its_own_transaction_releases_the_lock() {
    if !are_met(&[linked::NEEDS]) {
        return;
    }
    let (cluster, [_, mut writer, _]) = shop("600s");
    for (setup, query) in [("SELECT 1", "SELECT twice(n) FROM t"), ("CREATE TEMP TABLE u(n)", "SELECT * FROM t, u")] {
        let mut program = LinkedProgram::start(&cluster.endpoints(), "shop");
        program.run_all(&format!("{setup}; INSERT INTO t(n) VALUES(coalesce(nested(), 1))"));
        writer.run("PRAGMA busy_timeout = 0");
        writer.fails("BEGIN IMMEDIATE", LOCKED);
        program.run_all(query);
        writer.run("PRAGMA busy_timeout = 40000; INSERT INTO t(n) VALUES(10)");
        program.run_all(".return");
    }
    assert_eq!(writer.run("SELECT sum(n) FROM t"), Some(22));
}

/// The statement takes about 17 seconds, and the library gives up on a replica that is silent for 15.
#[test]
fn programs_outwait_a_long_statement() {
    if !are_met(&[linked::NEEDS]) {
        return;
    }
    let options = ClusterOptions::replicas(1).flag("--lock-idle-timeout", "50s");
    let cluster = Cluster::with(options.environment(crate::limits::slow_queries::PAUSE_VARIABLE, "100"));
    cluster.create_with("shop", "t(n)");
    let [mut holder, mut patient, mut impatient] = [(); 3].map(|()| LinkedProgram::start(&cluster.endpoints(), "shop"));
    // Neither a replay nor a repeated reply could save this transaction.
    holder.run_all("BEGIN IMMEDIATE; SELECT random()");
    let long = "WITH RECURSIVE s(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM s LIMIT 10000) \
                SELECT max(i), zeroblob(70000) FROM s";
    std::thread::scope(|scope| {
        scope.spawn(|| patient.run_all("PRAGMA busy_timeout = 120000; INSERT INTO t VALUES(1)"));
        impatient.run_all("PRAGMA busy_timeout = 16000");
        let refused = scope.spawn(|| impatient.run("INSERT INTO t VALUES(2)"));
        holder.run_all(long);
        assert_eq!(refused.join().unwrap(), Err(format!("SQLITE_BUSY: {LOCKED}")));
        holder.run_all("ROLLBACK");
    });
    assert_eq!(holder.run("SELECT n FROM t"), Ok(vec![json!("1")]));
}

#[test]
fn failed_commit_leaves_a_program_with_a_usable_connection() {
    if !are_met(&[linked::NEEDS]) {
        return;
    }
    let (cluster, [_, mut writer, _]) = shop("300ms");
    let mut program = LinkedProgram::start(&cluster.endpoints(), "shop");
    for (mode, next) in [("IMMEDIATE", "BEGIN; COMMIT"), ("DEFERRED", "UPDATE t SET n = n"), ("IMMEDIATE", "ROLLBACK")]
    {
        program.run_all(&format!("BEGIN {mode}; UPDATE t SET n = n + 100 RETURNING n"));
        program.freeze(|| _ = writer.run("UPDATE t SET n = n + 1"));
        for _ in 0..2 {
            assert!(program.run("COMMIT").unwrap_err().starts_with("SQLITE_ABORT_ROLLBACK") && !program.in_transaction);
        }
        program.run_all(next);
    }
    // These programs expect conflicts, and roll back.
    ctl(&cluster, 0, &["settings", "shop", "--begin-concurrent", "true"], "");
    program.run_all("BEGIN; UPDATE t SET n = n + 100 RETURNING n");
    writer.run("UPDATE t SET n = n + 1");
    assert!(program.run("COMMIT").unwrap_err().starts_with("SQLITE_BUSY") && program.in_transaction);
    program.run_all("ROLLBACK");
    assert_eq!(writer.run("SELECT n FROM t"), Some(4));
}

#[test]
fn setting_does_not_keep_a_program_from_rolling_back() {
    if !are_met(&[linked::NEEDS]) {
        return;
    }
    let (cluster, [_, mut writer, _]) = shop("50s");
    let mut program = LinkedProgram::start(&cluster.endpoints(), "shop");
    program.run_all("BEGIN; SELECT n FROM t");
    writer.run("UPDATE t SET n = 1");
    assert!(program.run("UPDATE t SET n = 2").unwrap_err().starts_with("SQLITE_BUSY_SNAPSHOT"));
    assert!(!program.enable(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY), "it would have no effect");
    assert!(program.enable(DbConfig::SQLITE_DBCONFIG_LEGACY_ALTER_TABLE));
    program.run_all("ROLLBACK");
    assert_eq!(program.run("PRAGMA legacy_alter_table"), Ok(vec![json!("1")]));
}

#[test]
fn rollback_after_a_failed_commit_keeps_later_settings() {
    if !are_met(&[linked::NEEDS]) {
        return;
    }
    let (cluster, [_, mut writer, _]) = shop("300ms");
    let mut program = LinkedProgram::start(&cluster.endpoints(), "shop");
    program.run_all("PRAGMA foreign_keys = OFF; BEGIN IMMEDIATE; UPDATE t SET n = n + 1 RETURNING n");
    program.freeze(|| _ = writer.run("UPDATE t SET n = 7"));
    assert!(program.run("COMMIT").unwrap_err().starts_with("SQLITE_ABORT_ROLLBACK"));
    program.run_all("PRAGMA foreign_keys = ON; SELECT 1; ROLLBACK");
    assert_eq!(program.run("PRAGMA foreign_keys"), Ok(vec![json!("1")]));
}

#[test]
fn settings_but_not_counters_outlast_a_transaction_that_ends_without_the_cluster() {
    if !are_met(&[linked::NEEDS]) {
        return;
    }
    let mut cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(n)");
    for (sql, end) in [("SELECT 1", "COMMIT"), ("INSERT INTO t VALUES(2)", "ROLLBACK")] {
        let mut program = LinkedProgram::start(&cluster.endpoints(), "shop");
        program.run_all(&format!("INSERT INTO t VALUES(1); BEGIN; {sql}"));
        program.run_all("PRAGMA query_only = 1; PRAGMA foreign_keys = 1; PRAGMA legacy_alter_table = 0");
        assert!(program.enable(DbConfig::SQLITE_DBCONFIG_LEGACY_ALTER_TABLE));
        cluster.kill_all();
        program.run_all(end);
        cluster.start_all();
        for (name, expected) in [("query_only", "1"), ("foreign_keys", "0"), ("legacy_alter_table", "1")] {
            assert_eq!(program.run(&format!("PRAGMA {name}")), Ok(vec![json!(expected)]), "{end}: {name}");
        }
        assert_eq!(program.run("SELECT total_changes()"), Ok(vec![json!("1")]), "{end}");
    }
}

#[test]
fn repeated_commit_with_temporary_objects_is_not_reported_as_lost() {
    let (cluster, [mut client, ..]) = shop("50s");
    client.run("CREATE TEMP TABLE u(a); BEGIN; UPDATE t SET n = 1");
    let mut retry = Connection { baton: client.baton.clone(), ..Connection::to(&cluster, 1) };
    client.run("COMMIT");
    assert!(retry.try_run("COMMIT").unwrap_err().contains("\"PRECONDITION\": the transaction was committed"));
    assert!(!retry.in_transaction());
}

/// The next holder already has its read index, so a leader that has just lost its quorum can still grant it the lock.
#[test]
fn next_holder_does_not_see_a_commit_that_is_only_proposed() {
    let (mut cluster, [mut holder, ..]) = shop("50s");
    ctl(&cluster, 0, &["cluster", "transfer", "1"], "");
    let mut next = Connection::to(&cluster, 0);
    holder.run("BEGIN IMMEDIATE; INSERT INTO t VALUES(2, 0)");
    next.run("PRAGMA busy_timeout = 3000; BEGIN; SELECT n FROM t WHERE id = 1");
    [&mut holder, &mut next].into_iter().for_each(|it| it.url = it.url.replace("60s", "1s"));
    [2, 3].into_iter().for_each(|id| cluster.replica_mut(id).kill());
    std::thread::scope(|scope| {
        scope.spawn(|| holder.try_run("COMMIT").unwrap_err());
        let error = next.try_run("INSERT INTO t VALUES(2, 0)").unwrap_err();
        assert!(!error.contains("UNIQUE"), "{error}");
    });
}

/// Each holder is granted the lock while the previous commit is still in flight.
#[test]
fn contended_lock_holders_never_conflict() {
    const CLIENTS: usize = 9;
    const ROUNDS: i64 = 15;
    let (cluster, [mut reader, ..]) = shop("50s");
    std::thread::scope(|scope| {
        for index in 0..CLIENTS {
            let mut client = Connection::to(&cluster, index);
            scope.spawn(move || {
                for round in 0..ROUNDS {
                    let n = client.run("BEGIN IMMEDIATE; SELECT n FROM t WHERE id = 1").unwrap() + 1;
                    if round % 5 > 0 {
                        client.run(&format!("UPDATE t SET n = {n} WHERE id = 1"));
                        assert_eq!(client.run("INSERT INTO t(n) VALUES(0) RETURNING id"), Some(n + 1));
                    }
                    client.run("COMMIT");
                }
            });
        }
    });
    assert_eq!(reader.run("SELECT n FROM t WHERE id = 1"), Some(CLIENTS as i64 * ROUNDS * 4 / 5));
    cluster.assert_same_everywhere();
}

/// Loses transactions until the connection's replica locks the predicate of `read`, which must return the `n` of row 1.
fn make_contended(client: &mut Connection, writer: &mut Connection, read: &str) {
    for _ in 0..3 {
        client.run(&format!("BEGIN CONCURRENT; {read}; UPDATE t SET n = n WHERE id = 1"));
        writer.run("UPDATE t SET n = n + 1 WHERE id = 1");
        client.fails("COMMIT", CONFLICT);
        client.run("ROLLBACK");
    }
}

#[test]
fn contended_statement_moves_to_a_new_snapshot_only_if_earlier_results_hold() {
    let (_cluster, [mut client, mut writer, _]) = shop("50s");
    writer.run("INSERT INTO t VALUES(2, 0)");
    let read = "SELECT n FROM t WHERE id = 1";
    make_contended(&mut client, &mut writer, read);
    // An older transaction takes no predicate lock, and the machine may be slow.
    wait_until("the statement sees the later write", || {
        client.run("BEGIN CONCURRENT; UPDATE t SET n = n + 1 WHERE id = 2 RETURNING n");
        let written = writer.run("UPDATE t SET n = n + 1 WHERE id = 1 RETURNING n");
        let has_moved = client.run(read) == written;
        client.run(if has_moved { "COMMIT" } else { "ROLLBACK" });
        has_moved
    });
    assert_eq!(writer.run("SELECT n FROM t WHERE id = 2"), Some(1));

    let before = writer.run(read);
    client.run("BEGIN CONCURRENT; SELECT sum(n) FROM t");
    writer.run("UPDATE t SET n = n + 1");
    assert_eq!(client.run(read), before);
    client.run("COMMIT");
}

/// Without locks, nearly every transaction would lose against the clients on the other replicas.
#[test]
fn concurrent_transactions_queue_for_a_hot_row() {
    const CLIENTS: usize = 6;
    const ROUNDS: usize = 30;
    let (cluster, [mut reader, ..]) = shop("50s");
    let increment = |client: &mut Connection| {
        let n = client.run("BEGIN CONCURRENT; SELECT n FROM t WHERE id = 1").unwrap() + 1;
        client.run(&format!("UPDATE t SET n = {n} WHERE id = 1"));
        let is_lost = client.try_run("COMMIT").is_err_and(|error| error.contains(CONFLICT));
        is_lost.then(|| client.run("ROLLBACK")).is_none()
    };
    let retries: usize = std::thread::scope(|scope| {
        let run =
            |mut client| (0..ROUNDS).map(|_| (0..100).position(|_| increment(&mut client)).unwrap()).sum::<usize>();
        let clients = (0..CLIENTS).map(|index| Connection::to(&cluster, index));
        let threads: Vec<_> = clients.map(|client| scope.spawn(move || run(client))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).sum()
    });
    assert_eq!(reader.run("SELECT n FROM t"), Some((CLIENTS * ROUNDS) as i64));
    assert!(retries < CLIENTS * ROUNDS / 3, "{retries} retries");
}

#[test]
fn concurrent_transaction_that_keeps_losing_gets_the_write_lock() {
    let (cluster, [_, mut writer, _]) = shop("50s");
    writer.run("PRAGMA busy_timeout = 0");
    for setting in [false, true] {
        ctl(&cluster, 0, &["settings", "shop", "--begin-concurrent", &setting.to_string()], "");
        let begin = if setting { "BEGIN; SELECT max(n) FROM t" } else { "BEGIN CONCURRENT; SELECT min(n) FROM t" };
        // Like the JavaScript client, this uses a new stream for each attempt.
        let attempt = |number: &i64| {
            let mut client = Connection::to(&cluster, 0);
            client.run(&format!("PRAGMA recursive_triggers = ON; {begin}; INSERT INTO t(n) VALUES({number})"));
            let is_locked = writer.try_run("UPDATE t SET n = n + 1").is_err_and(|error| error.contains(LOCKED));
            assert_eq!(client.try_run("COMMIT").is_ok(), is_locked);
            is_locked
        };
        assert_eq!((1..=30).find(attempt), Some(5));
    }
    cluster.assert_same_everywhere();
}

#[test]
fn transaction_gets_priority_at_the_statement_that_keeps_losing() {
    let (cluster, [mut client, mut writer, _]) = shop("50s");
    let mut winner = Connection::to(&cluster, 0);
    writer.run("PRAGMA busy_timeout = 0; CREATE TABLE log(n)");
    let start = "BEGIN CONCURRENT; SELECT id FROM t WHERE id = 1; INSERT INTO log VALUES(0)";
    let attempt = |_: &i64| {
        client.run(&format!("{start}; SELECT sum(n) FROM t; INSERT INTO log VALUES(1)"));
        let is_locked = writer.try_run("UPDATE t SET n = n + 1").is_err_and(|error| error.contains(LOCKED));
        assert_eq!(client.try_run("COMMIT").is_ok(), is_locked);
        if !is_locked {
            client.run("ROLLBACK");
            (0..3).for_each(|_| _ = winner.run(&format!("{start}; COMMIT")));
        }
        is_locked
    };
    assert_eq!((1..=30).find(attempt), Some(5));
    assert_eq!(writer.run("SELECT count(*) FROM log"), Some(4 * 3 + 2));
    cluster.assert_same_everywhere();
}

#[test]
fn lock_of_a_crashed_replica_is_released() {
    let (mut cluster, _) = shop("50s");
    let leader = cluster.leader();
    let follower = cluster.ids_except(leader)[0];
    let index = |id| cluster.ids().iter().position(|known| *known == id).unwrap();
    let [mut holder, mut writer] = [follower, leader].map(|id| Connection::to(&cluster, index(id)));
    holder.run("BEGIN IMMEDIATE; UPDATE t SET n = 1");
    cluster.replica_mut(follower).kill();
    let n = wait_for("the lock is free", || writer.try_run("UPDATE t SET n = n + 10 RETURNING n").ok());
    assert_eq!(n, Some(10));
}

#[test]
fn transaction_does_not_continue_in_the_next_database_with_its_name() {
    let (cluster, [mut writer, ..]) = shop("60s");
    writer.run("BEGIN; INSERT INTO t(n) VALUES(-5)");
    cluster.create_with("next", "t(n)");
    ctl(&cluster, 0, &["rename", "shop", "old"], "");
    ctl(&cluster, 0, &["rename", "next", "shop"], "");
    let count = || cluster.replica(cluster.ids()[0]).run("shop", "SELECT count(*) FROM t");
    assert_eq!(count(), json!([[0]]));
    for sql in ["SELECT 1 FROM t", "INSERT INTO t(n) VALUES(5)", "COMMIT"] {
        assert!(writer.try_run(sql).unwrap_err().contains("replaced, renamed or dropped"), "{sql}");
    }
    writer.run("ROLLBACK");
    assert_eq!(count(), json!([[0]]));
    writer.fails("SELECT count(*) FROM t", REPLACED);
    assert_eq!(writer.run("SELECT count(*) FROM t"), Some(0));
}

#[test]
fn idle_stream_ends_with_its_database() {
    let (cluster, [mut idle, mut begun, _]) = shop("60s");
    let replica = cluster.replica(1);
    let rename = || drop(ctl(&cluster, 0, &["rename", "shop", "old"], ""));
    let delete = || drop(replica.delete("/v1/db/shop").expect(200));
    idle.run("PRAGMA foreign_keys = OFF");
    for release_name in [&rename as &dyn Fn(), &delete, &|| {}] {
        idle.run("CREATE TEMP TABLE copy AS SELECT n FROM t; INSERT INTO t(n) VALUES(1)");
        begun.run("SELECT 1 FROM t; BEGIN");
        release_name();
        replica.put("/v1/db/shop/file", b"");
        replica.run("shop", "CREATE TABLE t(n)");

        idle.fails("INSERT INTO t SELECT 1 FROM copy", REPLACED);
        assert_eq!(idle.run("SELECT last_insert_rowid()"), Some(0));
        assert!(idle.try_run("SELECT 1 FROM copy").unwrap_err().contains("no such table"));
        assert_eq!(idle.run("PRAGMA foreign_keys"), Some(0));

        begun.fails("INSERT INTO t VALUES(1)", REPLACED);
        assert!(begun.try_run("INSERT INTO t VALUES(2)").is_err() && begun.try_run("COMMIT").is_err());
        assert_eq!(begun.run("ROLLBACK; SELECT count(*) FROM t"), Some(0));
    }
}

#[test]
fn any_first_use_binds_a_stream() {
    let (cluster, _) = shop("60s");
    let replacement = d3b_tests::sample::database_bytes("CREATE TABLE t(id INTEGER PRIMARY KEY, n)");
    let kept = "INSERT OR FAIL INTO t VALUES(7, 0), (7, 0)";
    for first in ["SELECT 1 FROM t", "INSERT INTO t(n) VALUES(1)", kept, "BEGIN; SELECT 1 FROM t; ROLLBACK"] {
        let mut stream = Connection::to(&cluster, 1);
        first.split("; ").for_each(|sql| assert_eq!(stream.try_run(sql).is_err(), sql == kept, "{sql}"));
        cluster.replica(1).put("/v1/db/shop/file", &replacement).expect(200);
        stream.fails("INSERT INTO t(n) VALUES(2)", REPLACED);
        assert_eq!(stream.run("SELECT count(*) FROM t"), Some(0));
    }
}

#[test]
fn waiting_write_does_not_reach_the_next_database() {
    let (cluster, [mut holder, mut writer, mut reader]) = shop("60s");
    let replacement = d3b_tests::sample::database_bytes("CREATE TABLE t(n)");
    writer.run("SELECT 1 FROM t");
    holder.run("BEGIN IMMEDIATE; INSERT INTO t(n) VALUES(1)");
    std::thread::scope(|scope| {
        scope.spawn(|| writer.fails("INSERT INTO t(n) VALUES(2)", REPLACED));
        d3b_tests::wait_until("the write is waiting", || cluster.replica(2).has_statement("INSERT INTO t"));
        cluster.replica(1).put("/v1/db/shop/file", &replacement).expect(200);
    });
    assert_eq!(reader.run("SELECT count(*) FROM t"), Some(0));
    writer.run("INSERT INTO t VALUES(3)");
}

#[test]
fn ended_stream_fails_the_whole_cursor_but_not_a_retried_write() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(n)");
    let replica = cluster.replica(1);
    // Returns the next baton, and the number of steps that report the end of the stream.
    let cursor = |baton: &Value, headers: &[(&str, &str)], statements: &[&str]| {
        let steps: Vec<Value> = statements.iter().map(|sql| json!({"stmt": {"sql": sql}})).collect();
        let body = json!({"baton": baton, "batch": {"steps": steps}}).to_string();
        let text = cluster.http.send("POST", &replica.url("/v1/db/shop/v3/cursor"), headers, body).expect(200).text();
        let mut state: Value = serde_json::from_str(text.lines().next().unwrap()).unwrap();
        (state["baton"].take(), text.lines().filter(|line| line.contains(REPLACED)).count())
    };
    let insert = "INSERT INTO t VALUES(1)";
    let keyed = |key| [("d3b-extensions", "library"), ("idempotency-key", key)];
    let (old, _) = cursor(&Value::Null, &[], &["SELECT n FROM t"]);
    cursor(&old, &keyed("before"), &[insert]);
    ctl(&cluster, 0, &["rename", "shop", "old"], "");
    cluster.create_with("shop", "t(n)");

    assert_eq!(cursor(&old, &keyed("before"), &[insert]).1, 0);
    assert_eq!(cursor(&old, &keyed("after"), &[insert]).1, 1);
    for statements in [&["SELECT n FROM t"][..], &["BEGIN", insert, "COMMIT", insert, "SELECT n FROM t"]] {
        let (new, failed) = cursor(&old, &[], statements);
        assert_eq!(failed, statements.len());
        assert_eq!(cursor(&new, &[], &["SELECT n FROM t"]).1, 0);
    }
    assert_eq!(replica.run("shop", "SELECT count(*) FROM t"), json!([[0]]));
}

#[test]
fn cursor_reports_a_replacement_only_for_later_steps() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(n)");
    let replica = cluster.replica(1);
    // This result exceeds all buffers, so whatever follows it waits for the client.
    let large = "WITH c(x) AS (SELECT 1 UNION ALL SELECT x FROM c LIMIT 400) SELECT zeroblob(65536) FROM c";
    let fails_late = format!("{large} UNION ALL SELECT json('{{')");
    for (steps, schema, expected) in [
        (vec![large, "SELECT n FROM t"], "CREATE TABLE t(n)", REPLACED),
        (vec![large, "SELECT n FROM t"], "CREATE TABLE other(n)", REPLACED),
        (vec![&fails_late], "CREATE TABLE t(n)", "malformed JSON"),
    ] {
        let steps: Vec<_> = steps.iter().map(|sql| json!({"stmt": {"sql": sql}})).collect();
        let body = json!({"batch": {"steps": steps}}).to_string();
        let request = ureq::post(replica.url("/v1/db/shop/v3/cursor")).content_type("application/json");
        let mut entries = BufReader::new(request.send(&body).unwrap().into_body().into_reader()).lines();
        assert!(entries.nth(1).unwrap().unwrap().contains("step_begin"));
        replica.put("/v1/db/shop/file", &d3b_tests::sample::database_bytes(schema)).expect(200);
        let last = entries.map(Result::unwrap).last().unwrap();
        assert!(last.contains(expected), "{schema}: {last}");
    }
}

#[test]
fn lock_holder_does_not_block_the_next_database_with_its_name() {
    let (cluster, [mut first, mut second, mut third]) = shop("60s");
    first.run("BEGIN IMMEDIATE; INSERT INTO t(n) VALUES(1)");
    ctl(&cluster, 0, &["rename", "shop", "old"], "");
    cluster.create_with("shop", "t(n)");
    second.run("BEGIN IMMEDIATE; INSERT INTO t(n) VALUES(2)");
    cluster.replica(1).delete("/v1/db/shop").expect(200);
    cluster.create_with("shop", "t(n)");
    assert_eq!(third.run("INSERT INTO t(n) VALUES(4); SELECT sum(n) FROM t"), Some(4));
    for mut ended in [first, second] {
        ended.fails("COMMIT", "replaced, renamed or dropped");
    }
}

#[test]
fn statement_without_effect_needs_the_lock_only_if_it_does_in_sqlite() {
    let (cluster, [mut holder, mut other, _]) = shop("600s");
    let directory = tempfile::tempdir().unwrap();
    let [plain_holder, plain] = [(); 2].map(|()| rusqlite::Connection::open(directory.path().join("shop")).unwrap());
    plain_holder.execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE t(n)").unwrap();
    let set_up = "CREATE INDEX i ON t(n); CREATE VIEW v AS SELECT 1; BEGIN IMMEDIATE";
    plain_holder.execute_batch(set_up).unwrap();
    holder.run(set_up);
    plain.busy_timeout(Duration::ZERO).unwrap();
    other.run("PRAGMA busy_timeout = 0");
    let statements = [
        "CREATE TABLE IF NOT EXISTS t(n)",
        "CREATE TABLE IF NOT EXISTS u(n)",
        "CREATE UNIQUE INDEX IF NOT EXISTS i ON t(n)",
        "CREATE VIEW IF NOT EXISTS v AS SELECT 2",
        "DROP TABLE IF EXISTS u",
        "DROP TRIGGER IF EXISTS g",
        "DROP INDEX IF EXISTS i",
        "DELETE FROM t WHERE false",
    ];
    for sql in statements {
        let is_free = plain.execute_batch(sql).is_ok();
        // Without foreign keys, an autocommit write runs in a transaction of its own.
        for (before, after) in
            [("SELECT 1", "SELECT 1"), ("BEGIN", "COMMIT"), ("PRAGMA foreign_keys = 0", "PRAGMA foreign_keys = 1")]
        {
            other.run(before);
            if is_free {
                other.run(sql);
            } else {
                other.fails(sql, LOCKED);
            }
            other.run(after);
        }
        if is_free {
            let url = cluster.replica(2).url("/v1/db/shop/script");
            cluster.http.send("POST", &url, &[], format!("SELECT 1; {sql}").as_bytes()).expect(200);
        }
    }
    holder.run("INSERT INTO t(n) VALUES(1); COMMIT");
    other.run("PRAGMA busy_timeout = 60000; BEGIN; CREATE TABLE IF NOT EXISTS u(n); COMMIT; SELECT * FROM u");
    other.run("BEGIN; DROP TABLE IF EXISTS w");
    holder.run("CREATE TABLE w(n)");
    assert!(other.try_run("INSERT INTO u VALUES(1)").unwrap_err().contains("serialization failure"));
    other.run("ROLLBACK; SELECT * FROM w");
    cluster.assert_same_everywhere();
}

/// See `docs/reference/differences-from-sqlite.md`.
#[test]
fn statements_without_effect_differ_from_sqlite_as_documented() {
    const NO_OP: &str = "DROP TABLE IF EXISTS u";
    let (cluster, [mut holder, mut other, _]) = shop("600s");
    let replica = cluster.replica(2);
    let batch = |count, timeout: &str| {
        let body = json!({"statements": vec![json!({"sql": NO_OP}); count]});
        replica.post(&format!("/v1/db/shop/batch?timeout={timeout}"), &body)
    };
    let script = |bytes: usize, timeout: &str| {
        let url = replica.url(&format!("/v1/db/shop/script?timeout={timeout}"));
        cluster.http.send("POST", &url, &[], format!("{NO_OP:bytes$}").as_bytes())
    };
    holder.run("BEGIN IMMEDIATE");
    batch(256, "20s").expect(200);
    script(16 << 10, "20s").expect(200);
    batch(257, "3500ms").expect_error(Code::Busy);
    holder.run("SELECT 1");
    script((16 << 10) + 1, "3500ms").expect_error(Code::Busy);
    other.run("PRAGMA busy_timeout = 0; BEGIN");
    other.fails("INSERT INTO u VALUES(1)", LOCKED);
    assert_eq!(other.run("ROLLBACK; PRAGMA defer_foreign_keys = 1; SELECT 1; PRAGMA defer_foreign_keys"), Some(0));
    other.run("PRAGMA query_only = 1");
    assert!(other.try_run(NO_OP).unwrap_err().contains("readonly"));
}
