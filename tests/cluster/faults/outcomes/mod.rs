//! Disturbs every step of a transaction, over REST, Hrana and the drop-in library. Every response must be true,
//! whether it is a success, an error or a rollback.
//!
//! Each [`Case`] has its own database. All cases stop at their step, and then meet the same fault.

mod clients;
mod keep_alive;
mod proxy;

use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::sync::mpsc::{self, Sender};
use std::time::Duration;

use d3b_tests::faults::needs::are_met;
use d3b_tests::{Cluster, ClusterOptions, Http, linked, wait_for, wait_until};
use rusqlite::config::DbConfig;
use serde_json::json;

use clients::{Claim, Connection, Protocol};
use proxy::{Intercepted, Proxy};

const TIMEOUT: Duration = Duration::from_secs(120);
const PROTOCOLS: [Protocol; 3] = [Protocol::Rest, Protocol::Hrana, Protocol::Library];

/// Clients give up on a load balancer that has lost its route.
const NO_ROUTE: &[u8] = b"HTTP/1.1 404 Not Found\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";

/// Each of these inserts its index.
const INSERTS: [&str; 2] = ["INSERT INTO t VALUES(0)", "INSERT INTO t VALUES(1)"];

#[derive(Debug, Clone)]
struct Case {
    db: String,
    protocol: Protocol,
    statements: &'static [&'static str],
    /// The index of the statement whose request meets the fault.
    step: usize,
    /// Whether the client rolls back after an error. Otherwise it carries on, and repeats its commit.
    gives_up: bool,
}

fn cases() -> Vec<Case> {
    const LOCKING: &[&str] = &["BEGIN IMMEDIATE", INSERTS[0], INSERTS[1], "COMMIT"];
    const CONCURRENT: &[&str] = &["BEGIN CONCURRENT", INSERTS[0], "COMMIT"];
    const DEFERRED: &[&str] = &["BEGIN DEFERRED", INSERTS[0], INSERTS[1], "COMMIT"];
    const CANCELLED: &[&str] = &["BEGIN DEFERRED", INSERTS[0], "ROLLBACK"];
    const AUTOCOMMIT: &[&str] = &[INSERTS[0]];
    let mut cases = Vec::new();
    for protocol in PROTOCOLS {
        for (statements, steps) in
            [(LOCKING, 0..4), (DEFERRED, 1..3), (CONCURRENT, 1..3), (CANCELLED, 1..3), (AUTOCOMMIT, 0..1)]
        {
            for step in steps {
                let case = Case { db: format!("case-{}", cases.len()), protocol, statements, step, gives_up: false };
                if statements[step] == "COMMIT" && protocol != Protocol::Library {
                    cases.push(Case { db: format!("{}-gives-up", case.db), gives_up: true, ..case.clone() });
                }
                cases.push(case);
            }
        }
    }
    cases
}

/// A response, and the rows that another client has read after it.
#[derive(Debug)]
struct Observation {
    sql: &'static str,
    claim: Claim,
    rows: Vec<usize>,
}

/// Checks a client's observations against the rows that the database has in the end.
fn check(history: &[Observation], rows: &[usize]) -> Result<(), &'static str> {
    let is_autocommit = !history[0].sql.starts_with("BEGIN");
    let claim_of = |row: usize| history.iter().rfind(|it| it.sql == INSERTS[row]).map(|it| it.claim);
    let is_complete = |rows: &[usize]| (0..2).all(|row| claim_of(row) != Some(Claim::Success) || rows.contains(&row));
    if !rows.is_sorted_by(|one, next| one < next) {
        return Err("a statement took effect twice");
    }
    if rows.iter().any(|row| !matches!(claim_of(*row), Some(Claim::Success | Claim::Unknown))) {
        return Err("a failed statement took effect");
    }
    for observation in history {
        let commits = is_autocommit || observation.sql == "COMMIT";
        let rolls_back = observation.sql == "ROLLBACK";
        let is_committed = is_complete(rows) && observation.rows == rows;
        match observation.claim {
            Claim::Success if commits && !is_committed => return Err("an acknowledged commit is missing"),
            Claim::AlreadyCommitted if !is_committed => return Err("a reported commit is missing"),
            Claim::Success if rolls_back && !rows.is_empty() => return Err("a commit was reported as rolled back"),
            Claim::Failure if commits && !rows.is_empty() => return Err("a failed commit took effect"),
            Claim::Refusal if commits && !observation.rows.is_empty() => {
                return Err("a refused commit had taken effect");
            }
            _ if !commits && !rolls_back && !observation.rows.is_empty() => return Err("uncommitted rows were read"),
            _ => {}
        }
    }
    Ok(())
}

fn read_rows(replica: SocketAddr, db: &str) -> Vec<usize> {
    let url = format!("http://{replica}/v1/db/{db}/query");
    let read = || Http::new().try_post(&url, None, &json!({"sql": "SELECT n FROM t ORDER BY n"})).ok();
    let response = wait_for("the rows can be read", || read().filter(|response| response.status == 200));
    serde_json::from_value::<Vec<[usize; 1]>>(response.rows()).unwrap().concat()
}

struct Client {
    case: Case,
    connection: Connection,
    /// A replica that survives the fault.
    survivor: SocketAddr,
    history: Vec<Observation>,
}

impl Client {
    fn run(&mut self, sql: &'static str) -> Claim {
        let (claim, response) = (self.connection)(sql);
        println!("{}: {sql}: {claim:?} {}", self.case.db, response.trim());
        self.history.push(Observation { sql, claim, rows: read_rows(self.survivor, &self.case.db) });
        claim
    }

    /// Continues after the last statement, until the outcome is known.
    fn settle(&mut self, sql: &'static str, mut claim: Claim) {
        if INSERTS.contains(&sql) {
            // Only this client has an idempotency key of its own.
            if self.case.protocol == Protocol::Rest {
                wait_until("the write has an outcome", || matches!(self.run(sql), Claim::Success | Claim::Failure));
            }
            return;
        }
        if claim == Claim::Unknown && !self.case.gives_up {
            claim = wait_for("the outcome is known", || Some(self.run(sql)).filter(|claim| *claim != Claim::Unknown));
        }
        if claim != Claim::Success {
            wait_until("the rollback ends", || {
                matches!(self.run("ROLLBACK"), Claim::Success | Claim::AlreadyCommitted)
            });
        }
    }
}

fn run_case(case: &Case, host: SocketAddr, survivor: SocketAddr, test: &Sender<Intercepted>) -> Vec<Observation> {
    let proxy = Proxy::start(host);
    let connection = clients::connect(case.protocol, &proxy.url, &case.db);
    let mut client = Client { case: case.clone(), connection, survivor, history: Vec::new() };
    for (step, sql) in case.statements.iter().enumerate() {
        if step == case.step {
            proxy.intercept(test.clone(), survivor);
        }
        let claim = client.run(sql);
        if step + 1 == case.statements.len() {
            client.settle(sql, claim);
        } else if step == 0 && claim != Claim::Success {
            wait_until("a transaction starts", || client.run(sql) == Claim::Success);
        }
    }
    client.history
}

/// A cluster in which every client waits for a response from `host`, the leader.
struct Scene {
    cluster: Cluster,
    host: u32,
    survivor: u32,
    requests: Vec<Intercepted>,
}

impl Scene {
    /// Lets the host handle the requests, and loses the responses.
    fn deliver(&self) {
        let connections: Vec<_> = self.requests.iter().map(|request| request.deliver().unwrap()).collect();
        connections.into_iter().for_each(|mut connection| assert!(connection.read(&mut [0]).unwrap() > 0));
    }

    /// Takes the write locks that are free, until the idle timeout.
    fn lock_all(&self) {
        let requests =
            ["PRAGMA busy_timeout = 0", "BEGIN IMMEDIATE"].map(|sql| json!({"type": "execute", "stmt": {"sql": sql}}));
        for Case { db, .. } in cases() {
            let path = format!("/v1/db/{db}/v3/pipeline");
            self.cluster.replica(self.survivor).post(&path, &json!({"requests": requests})).expect(200);
        }
    }
}

/// Runs all cases. `fault` precedes the loss of the clients' connections, and `afterwards` follows their last responses.
fn run(fault: impl FnOnce(&mut Scene), afterwards: impl FnOnce(&Scene)) {
    if !are_met(&[linked::NEEDS]) {
        return;
    }
    let cluster = Cluster::with(ClusterOptions::replicas(3));
    cases().iter().for_each(|case| cluster.create_with(&case.db, "t(n)"));
    let host = cluster.leader();
    let survivor = cluster.ids_except(host)[0];
    let [first, next] = [host, survivor].map(|id| cluster.replica(id).address());
    let mut scene = Scene { cluster, host, survivor, requests: Vec::new() };
    let mut clients = Vec::new();
    for case in cases() {
        let (sender, intercepted) = mpsc::channel();
        clients.push((std::thread::spawn(move || run_case(&case, first, next, &sender)), intercepted));
    }
    scene.requests.extend(clients.iter().map(|(_, intercepted)| intercepted.recv_timeout(TIMEOUT).unwrap()));
    fault(&mut scene);
    scene.requests.iter_mut().for_each(|request| request.client = None);
    let histories: Vec<_> = clients.into_iter().map(|(client, _)| client.join().unwrap()).collect();
    afterwards(&scene);
    scene.cluster.start_all();
    let mut lies = Vec::new();
    for (case, history) in cases().iter().zip(&histories) {
        let rows = read_rows(next, &case.db);
        lies.extend(check(history, &rows).err().map(|lie| format!("{lie}: {case:?}, {history:?}, rows {rows:?}")));
    }
    assert!(lies.is_empty(), "{}", lies.join("\n"));
    for protocol in PROTOCOLS {
        let mut own = cases().into_iter().filter(|case| case.protocol == protocol && case.statements.len() > 1);
        assert!(own.any(|case| !read_rows(next, &case.db).is_empty()), "no {protocol:?} transaction has committed");
    }
    scene.cluster.assert_same_everywhere();
}

#[test]
fn responses_are_lost_and_retries_meet_a_lock() {
    let fault = |scene: &mut Scene| {
        scene.deliver();
        scene.lock_all();
    };
    run(fault, |_| {});
}

#[test]
fn requests_arrive_after_their_retries() {
    run(|scene| scene.lock_all(), Scene::deliver);
}

#[test]
fn responses_are_lost_with_the_host() {
    let fault = |scene: &mut Scene| {
        scene.deliver();
        scene.cluster.replica_mut(scene.host).kill();
    };
    run(fault, |_| {});
}

/// The leader proposes without a quorum. Its proposals are chosen later only if it survives.
fn propose_alone(scene: &mut Scene, is_lost: bool) {
    let followers = scene.cluster.ids_except(scene.host);
    followers.iter().for_each(|id| scene.cluster.replica(*id).pause());
    let _connections: Vec<_> = scene.requests.iter().map(|request| request.deliver().unwrap()).collect();
    scene.cluster.replica(scene.host).wait_no_quorum();
    if is_lost {
        scene.cluster.kill_all();
        followers.iter().for_each(|id| scene.cluster.replica_mut(*id).start());
    } else {
        followers.iter().for_each(|id| scene.cluster.replica(*id).resume());
    }
    followers.iter().for_each(|id| scene.cluster.replica_mut(*id).wait_ready());
}

#[test]
fn proposals_are_lost() {
    run(|scene| propose_alone(scene, true), |_| {});
}

#[test]
fn proposals_are_chosen_under_the_next_leader() {
    run(|scene| propose_alone(scene, false), |_| {});
}

#[test]
fn program_keeps_its_transaction_when_a_response_is_lost() {
    if !are_met(&[linked::NEEDS]) {
        return;
    }
    // With these pauses, the long statement takes twice the request timeout. An election would release the lock.
    let options = ClusterOptions::replicas(3).environment("D3B_TEST_PAUSE", "25").flag("--request-timeout", "2s");
    let cluster = Cluster::with(options.flag("--election-timeout", "1s"));
    let long = "WITH RECURSIVE s(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM s LIMIT 10000) SELECT max(i) FROM s";
    cluster.create_with("shop", "t(n UNIQUE)");
    let host = cluster.replica(1);
    let proxy = Proxy::start(host.address());
    // The statement, the replica that gets its retry, a part of its result, and how the transaction ends.
    for (sql, next, expected, end) in [
        ("INSERT INTO t SELECT count(*) FROM t RETURNING 'row ' || n", 1, "row 0", "COMMIT"),
        ("INSERT INTO t SELECT count(*) FROM t RETURNING 'row ' || n", 2, "row 1", "COMMIT"),
        ("INSERT OR FAIL INTO t VALUES(2), (0)", 1, "SQLITE_CONSTRAINT_UNIQUE", "COMMIT"),
        ("INSERT OR ROLLBACK INTO t VALUES(3), (0)", 1, "SQLITE_BUSY_SNAPSHOT", "ROLLBACK"),
        (long, 2, "10000", "ROLLBACK"),
        ("SELECT hex(zeroblob(32500))", 1, "0000", "ROLLBACK"),
        ("SELECT hex(zeroblob(33000))", 1, "SQLITE_BUSY_SNAPSHOT", "ROLLBACK"),
    ] {
        let mut program = linked::LinkedProgram::start(&[proxy.url.clone(), cluster.replica(next).url("")], "shop");
        // A replay would get another result.
        program.run_all("BEGIN IMMEDIATE; SELECT random(), count(*) FROM t");
        let (sender, intercepted) = mpsc::channel();
        proxy.intercept(sender, host.address());
        let result = std::thread::scope(|scope| {
            let statement = scope.spawn(|| program.run(sql));
            let request = intercepted.recv_timeout(TIMEOUT).unwrap();
            let response = request.deliver().unwrap();
            response.set_nonblocking(true).unwrap();
            wait_until("the statement has ended, or the long one is running", || {
                response.peek(&mut [0]).is_ok() || host.has_statement("RECURSIVE")
            });
            drop((request, response));
            statement.join().unwrap()
        });
        assert!(format!("{result:?}").contains(expected), "{sql}: {result:?}");
        if result.is_ok() {
            let (claim, response) = clients::connect(Protocol::Hrana, &host.url(""), "shop")("DELETE FROM t");
            assert!(claim == Claim::Refusal && response.contains("SQLITE_BUSY"), "{sql}: {response}");
        }
        program.run_all(end);
    }
    assert_eq!(read_rows(host.address(), "shop"), [0, 1, 2]);
}

#[test]
fn program_waits_for_the_lock_of_its_own_lost_transaction() {
    if !are_met(&[linked::NEEDS]) {
        return;
    }
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(n)");
    let replica = cluster.replica(1).address();
    let proxy = Proxy::start(replica);
    let mut program = linked::LinkedProgram::start(std::slice::from_ref(&proxy.url), "shop");
    program.run_all("PRAGMA busy_timeout = 0; SELECT * FROM t; BEGIN");
    let (sender, intercepted) = mpsc::channel();
    proxy.intercept(sender, replica);
    std::thread::scope(|scope| {
        scope.spawn(|| program.run_all(INSERTS[0]));
        assert!(intercepted.recv_timeout(TIMEOUT).unwrap().deliver().unwrap().read(&mut [0]).unwrap() > 0);
    });
    program.run_all("COMMIT");
    assert_eq!(read_rows(replica, "shop"), [0]);
}

#[test]
fn lost_round_of_function_calls_leaves_no_doubt() {
    if !are_met(&[linked::NEEDS]) {
        return;
    }
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(n UNIQUE)");
    let replica = cluster.replica(1).address();
    let proxy = Proxy::start(replica);
    let mut program = linked::LinkedProgram::start(std::slice::from_ref(&proxy.url), "shop");
    program.run_all("SELECT * FROM t");
    let results = [(); 2].map(|()| {
        let (sender, intercepted) = mpsc::channel();
        proxy.intercept(sender.clone(), replica);
        std::thread::scope(|scope| {
            let statement = scope.spawn(|| program.run("INSERT INTO t VALUES(twice(1))"));
            let mut first = intercepted.recv_timeout(TIMEOUT).unwrap();
            proxy.intercept(sender, replica);
            std::io::copy(&mut first.deliver().unwrap(), &mut first.client.take().unwrap()).unwrap();
            assert!(intercepted.recv_timeout(TIMEOUT).unwrap().deliver().unwrap().read(&mut [0]).unwrap() > 0);
            statement.join().unwrap()
        })
    });
    assert_eq!(results, [Ok(vec![]), Err("SQLITE_CONSTRAINT_UNIQUE: UNIQUE constraint failed: t.n".to_owned())]);
    assert_eq!(read_rows(replica, "shop"), [2]);
}

#[test]
fn write_in_doubt_waits_for_the_lock_without_the_busy_handler() {
    if !are_met(&[linked::NEEDS]) {
        return;
    }
    let cluster = Cluster::with(ClusterOptions::replicas(1).flag("--lock-idle-timeout", "600s"));
    cluster.create_with("shop", "t(n)");
    let replica = cluster.replica(1).address();
    let proxy = Proxy::start(replica);
    let mut holder = clients::connect(Protocol::Hrana, &cluster.replica(1).url(""), "shop");
    holder("BEGIN IMMEDIATE");
    let mut program = linked::LinkedProgram::start(std::slice::from_ref(&proxy.url), "shop");
    program.run_all(".busy; PRAGMA foreign_keys = ON");
    assert!(program.run(INSERTS[0]).unwrap_err().starts_with("SQLITE_BUSY"));
    let (sender, intercepted) = mpsc::channel();
    proxy.intercept(sender.clone(), replica);
    std::thread::scope(|scope| {
        scope.spawn(|| program.run_all(INSERTS[1]));
        let lost = intercepted.recv_timeout(TIMEOUT).unwrap();
        proxy.intercept(sender, replica);
        drop(lost);
        let retry = intercepted.recv_timeout(TIMEOUT).unwrap();
        let response = std::io::read_to_string(retry.deliver().unwrap()).unwrap();
        assert!(response.contains("database is locked"), "{response}");
        retry.client.unwrap().write_all(response.as_bytes()).unwrap();
        holder("COMMIT");
    });
    assert_eq!(program.run(".busy"), Ok(vec![json!("1")]), "only the first insert calls the handler");
    assert_eq!(read_rows(replica, "shop"), [1]);
}

/// Returns a program whose transaction has committed without its knowledge.
fn program_in_doubt(begin: &str, commit: &str) -> (linked::LinkedProgram, Proxy, Cluster) {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(n)");
    let replica = cluster.replica(1).address();
    let proxy = Proxy::start(replica);
    let mut program = linked::LinkedProgram::start(std::slice::from_ref(&proxy.url), "shop");
    program.run_all(&format!("{begin}; INSERT INTO t VALUES(0); CREATE TABLE u(n); SELECT * FROM u"));
    let (sender, intercepted) = mpsc::channel();
    proxy.intercept(sender.clone(), replica);
    std::thread::scope(|scope| {
        let commit = scope.spawn(|| program.run(commit));
        let first = intercepted.recv_timeout(TIMEOUT).unwrap();
        assert!(first.deliver().unwrap().read(&mut [0]).unwrap() > 0);
        proxy.intercept(sender.clone(), replica);
        drop(first);
        let second = intercepted.recv_timeout(TIMEOUT).unwrap();
        proxy.intercept(sender, replica);
        second.client.unwrap().write_all(NO_ROUTE).unwrap();
        intercepted.recv_timeout(TIMEOUT).unwrap().client.unwrap().write_all(NO_ROUTE).unwrap();
        assert!(commit.join().unwrap().unwrap_err().contains("may or may not have committed"));
    });
    assert!(program.in_transaction);
    assert_eq!(program.run("SELECT n FROM t"), Ok(vec![json!("0")]));
    assert!(program.run(INSERTS[1]).unwrap_err().contains("outcome of COMMIT is unknown"));
    (program, proxy, cluster)
}

#[test]
fn program_settles_an_unknown_commit_later() {
    if !are_met(&[linked::NEEDS]) {
        return;
    }
    {
        let (mut program, _proxy, _cluster) = program_in_doubt("SAVEPOINT a", "RELEASE a");
        program.run_all("RELEASE a");
        assert_eq!(program.run("SELECT last_insert_rowid()"), Ok(vec![json!("1")]));
    }
    let (mut program, _proxy, _cluster) = program_in_doubt("BEGIN", "COMMIT");
    assert!(program.run("ROLLBACK").unwrap_err().contains("the transaction was committed"));
    program.run_all("INSERT INTO u VALUES(1)");
    assert!(!program.in_transaction);
}

#[test]
fn rollback_ends_a_transaction_whose_outcome_was_erased() {
    if !are_met(&[linked::NEEDS]) {
        return;
    }
    let (mut program, _proxy, cluster) = program_in_doubt("BEGIN", "COMMIT");
    cluster.replica(1).run("shop", "VACUUM ERASE");
    for (sql, stays_open) in [("COMMIT", true), ("ROLLBACK", false)] {
        let error = program.run(sql).unwrap_err();
        assert!(error.starts_with("SQLITE_IOERR") && error.contains("VACUUM ERASE"), "{sql}: {error}");
        assert_eq!(program.in_transaction, stays_open, "{sql}");
    }
    program.run_all(INSERTS[1]);
    assert_eq!(read_rows(cluster.replica(1).address(), "shop"), [0, 1]);
}

#[test]
fn setting_waits_until_an_unknown_commit_is_settled_or_abandoned() {
    if !are_met(&[linked::NEEDS]) {
        return;
    }
    for (begin, commit, next) in
        [("BEGIN", "COMMIT", "COMMIT"), ("BEGIN", "COMMIT", "BEGIN"), ("SAVEPOINT a", "RELEASE a", "SAVEPOINT b")]
    {
        let (mut program, _proxy, _cluster) = program_in_doubt(begin, commit);
        // This one would have no effect inside the next transaction.
        assert!(program.enable(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY));
        program.run_all(&format!("SELECT n FROM t; {next}"));
        assert_eq!(program.run("PRAGMA foreign_keys"), Ok(vec![json!("1")]), "{next}");
    }
}

#[test]
fn reads_keep_their_settings_while_a_commit_is_unknown() {
    if !are_met(&[linked::NEEDS]) {
        return;
    }
    let (mut program, _proxy, _cluster) = program_in_doubt("PRAGMA case_sensitive_like = ON; BEGIN", "COMMIT");
    for next in ["SELECT 1", "COMMIT"] {
        program.run_all(next);
        assert_eq!(program.run("SELECT 'a' LIKE 'A'"), Ok(vec![json!("0")]), "{next}");
    }
}

#[test]
fn shell_does_not_call_an_unknown_commit_rolled_back() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(n)");
    let replica = cluster.replica(1).address();
    let proxy = Proxy::start(replica);
    let (sender, intercepted) = mpsc::channel();
    proxy.intercept(sender.clone(), replica);
    let input = cluster.directory().join("input.sql");
    // A command after a query keeps the shell from sending the transaction as one script.
    std::fs::write(&input, "BEGIN;\nINSERT INTO t VALUES(0);\nSELECT n FROM t;\n.timer off\nCOMMIT;\n").unwrap();
    let mut shell = d3b_tests::cluster::d3bctl(cluster.directory());
    shell.args(["-e", &proxy.url, "shell", "shop"]).stdin(std::fs::File::open(input).unwrap());
    let shell = std::thread::spawn(move || shell.output().unwrap());
    wait_until("the shell exits", || {
        for mut request in intercepted.try_iter() {
            proxy.intercept(sender.clone(), replica);
            let mut response = Vec::new();
            request.deliver().unwrap().read_to_end(&mut response).unwrap();
            let response = if request.request_line().contains("/commit") { NO_ROUTE } else { &response };
            request.client.take().unwrap().write_all(response).unwrap();
        }
        shell.is_finished()
    });
    let output = shell.join().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && errors.contains("the last COMMIT may have taken effect"), "{errors}");
    assert_eq!(read_rows(replica, "shop"), [0]);
}

#[test]
fn checker_judges_successes_errors_and_rollbacks() {
    let judge = |insert, sql, claim, rows: &[usize]| {
        let steps = [("BEGIN", Claim::Success, &[][..]), (INSERTS[0], insert, &[]), (sql, claim, rows)];
        check(&steps.map(|(sql, claim, rows)| Observation { sql, claim, rows: rows.to_vec() }), rows).is_ok()
    };
    for (sql, claim, is_committed) in [
        ("COMMIT", Claim::Success, true),
        ("COMMIT", Claim::Failure, false),
        ("COMMIT", Claim::Refusal, false),
        ("ROLLBACK", Claim::Success, false),
        ("ROLLBACK", Claim::AlreadyCommitted, true),
        ("SELECT 1", Claim::Success, false),
    ] {
        let verdicts = [&[0][..], &[], &[0, 0]].map(|rows| judge(Claim::Success, sql, claim, rows));
        assert_eq!(verdicts, [is_committed, !is_committed, false], "{sql}: {claim:?}");
    }
    assert!(!judge(Claim::Refusal, "COMMIT", Claim::Success, &[0]));
}
