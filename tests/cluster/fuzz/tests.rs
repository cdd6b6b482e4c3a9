//! The fixed seeds of `cargo test`, and tests of the oracles and the shrinker.

use d3b_tests::wait::WAIT_TIMEOUT;
use d3b_tests::{Cluster, ClusterOptions, wait_for};

use super::*;
use crate::failure::{Checked, Stop};
use crate::model::{Database, Model};
use crate::run::Run;
use crate::script::{
    Cause, Expect, LATIN_1, LOCAL_TIME, Mishap, Race, Request, Rival, Route, Setup, Stall, Step, TIME_ZONES,
};
use crate::system::bystander::{BYSTANDER, Bystander};
use crate::system::client::Client;

const DB: &str = generate::DATABASES[0];

const BATCH: Route = Route::Batch { deferred_foreign_keys: false };

const FIRST_SEED: u64 = 1;

/// Replays of unoptimized replicas are slow. `fuzz --replay` shrinks the printed script further.
const REPLAYS: usize = 8;

fn options() -> Options {
    Options {
        steps: 150,
        is_light: true,
        may_mount: false,
        may_partition: false,
        may_link: false,
        included: Vec::new(),
        skipped: Vec::new(),
    }
}

fn request(route: Route, sql: &str) -> Request {
    Request { db: DB.to_owned(), machine: 1, route, expect: Expect::Same, statements: vec![sql.to_owned()] }
}

fn query(sql: &str) -> Step {
    Step::Sql(request(Route::Query, sql))
}

#[test]
fn random_scripts_pass() {
    let may_link = are_met(&[d3b_tests::linked::NEEDS]);
    let mut counts = Counts::new();
    for seed in FIRST_SEED..FIRST_SEED + d3b::effort::level() {
        // The next test covers these slow steps.
        let skipped = if seed == FIRST_SEED { vec!["stuck".to_owned(), "wipe".to_owned()] } else { Vec::new() };
        if let Some(finding) = explore(seed, &Options { skipped, may_link, ..options() }, WAIT_TIMEOUT, &mut counts) {
            println!("seed {seed}: {}; shrinking", finding.failure);
            panic!("seed {seed}; save this for `fuzz --replay`:\n{}", finding.shrink(REPLAYS, WAIT_TIMEOUT));
        }
    }
    println!("{counts:#?}");
    // A cluster that refuses everything would satisfy the oracles.
    for what in [
        "results: same rows",
        "results: same error",
        "checks: contents match the model",
        "checks: restore",
        "checks: rollback",
        "races: committed",
    ] {
        assert!(counts.contains_key(what), "no {what}");
    }
}

#[test]
fn stuck_database_survives_a_backup_and_a_wipe() {
    let meanwhile = vec![Step::Compact, Step::Restore { continuous: false }, Step::Wipe { machine: 2 }];
    let counts = play_stuck(Cause::WriteErrors, meanwhile);
    assert_eq!(counts.get("checks: concurrent copy"), Some(&2));
}

/// The first compaction after a write syncs the database. Once that has failed, a replica may keep its log.
#[test]
fn failed_syncs_lose_no_write() {
    play_stuck(Cause::SyncErrors, vec![Step::Compact; 8]);
}

/// Runs the given steps concurrently with writes to a database that is stuck on all replicas.
fn play_stuck(cause: Cause, meanwhile: Vec<Step>) -> Counts {
    let tables = ["CREATE TABLE turns AS SELECT '' AS taken", "CREATE TABLE t(id INTEGER PRIMARY KEY)"];
    let race = Race {
        db: DB.to_owned(),
        requests: vec![request(BATCH, "INSERT INTO t DEFAULT VALUES RETURNING id"); 12],
        rival: Some(Rival::Branch { name: generate::DATABASES[1].to_owned() }),
        meanwhile,
    };
    let mut steps = [
        Step::Upload { db: DB.to_owned(), like: None, statements: tables.map(str::to_owned).into() },
        Step::Stuck { stall: Stall { cause, machines: vec![1, 2, 3] }, race },
    ]
    .into_iter();
    let mut counts = Counts::new();
    let setup = Setup { sink: true, ..Setup::default() };
    if let Some(failure) = play(&setup, WAIT_TIMEOUT, &mut counts, |_| steps.next()) {
        panic!("{failure}");
    }
    assert_eq!(counts.get(&format!("checks: stuck by {cause:?}")), Some(&1));
    counts
}

#[test]
fn killed_writes_are_missing_from_replicas_branches_and_backups() {
    let tables = ["CREATE TABLE turns AS SELECT '' AS taken", "CREATE TABLE t(id INTEGER PRIMARY KEY)"];
    let race = Race {
        db: DB.to_owned(),
        requests: vec![request(BATCH, "INSERT INTO t DEFAULT VALUES RETURNING id"); 8],
        rival: Some(Rival::Branch { name: generate::DATABASES[1].to_owned() }),
        meanwhile: vec![Step::Kill, Step::Compact],
    };
    let mut steps = [
        Step::Upload { db: DB.to_owned(), like: None, statements: tables.map(str::to_owned).into() },
        Step::Stuck { stall: Stall { cause: Cause::SlowStatement, machines: vec![1, 2, 3] }, race },
        Step::Restore { continuous: true },
    ]
    .into_iter();
    let mut counts = Counts::new();
    let setup = Setup { continuous_backup: true, ..Setup::default() };
    if let Some(failure) = play(&setup, WAIT_TIMEOUT, &mut counts, |_| steps.next()) {
        panic!("{failure}");
    }
    assert!(counts.contains_key("races: voided") && counts.contains_key("races: committed"), "{counts:#?}");
}

#[test]
fn voided_entry_stays_void_in_restores_and_rollbacks() {
    let db = || DB.to_owned();
    let mut steps = [
        Step::Upload { db: db(), like: None, statements: vec!["CREATE TABLE t(x)".to_owned()] },
        Step::Poison { db: db(), delay_ms: 20, meanwhile: vec![query("INSERT INTO t VALUES(1)")] },
        Step::Mark { db: db() },
        Step::Restore { continuous: true },
        Step::Upload { db: "next".to_owned(), like: None, statements: vec!["CREATE TABLE u(x)".to_owned()] },
        Step::ReplaceDatabase { db: "next".to_owned(), name: db(), by_rename: true },
        Step::Rollback { db: db(), mark: 0 },
    ]
    .into_iter();
    let mut counts = Counts::new();
    let setup = Setup { continuous_backup: true, ..Setup::default() };
    if let Some(failure) = play(&setup, WAIT_TIMEOUT, &mut counts, |_| steps.next()) {
        panic!("{failure}");
    }
    assert_eq!(counts.get("poison entries: voided"), Some(&1), "{counts:#?}");
    assert_eq!(counts.get("checks: replacement"), Some(&1));
    assert_eq!(counts.get("checks: rollback"), Some(&1));
}

#[test]
fn writes_of_a_linked_program_survive_a_restore_and_a_rollback() {
    if !are_met(&[d3b_tests::linked::NEEDS]) {
        return;
    }
    let db = || DB.to_owned();
    let mut statements = vec![format!("{LATIN_1}INSERT INTO t VALUES('caf\u{e9}')"), "BEGIN".to_owned()];
    statements.extend(vec!["INSERT INTO t VALUES(1)".to_owned(); 8]);
    statements.extend([format!("INSERT INTO t VALUES({LOCAL_TIME})"), "COMMIT".to_owned()]);
    let length = statements.len() as u64;
    let mut steps = [
        Step::Upload { db: db(), like: None, statements: vec!["CREATE TABLE t(x)".to_owned()] },
        Step::TimeZone { db: db(), zone: Some(TIME_ZONES[0].0.to_owned()) },
        Step::Sql(Request { statements, ..request(Route::Linked { hours: 9 }, "") }),
        Step::Sql(request(Route::Stream { functions: Vec::new() }, "SELECT * FROM t")),
        Step::Mark { db: db() },
        Step::Rollback { db: db(), mark: 0 },
        Step::Upload { db: db(), like: Some(db()), statements: Vec::new() },
        Step::Restore { continuous: true },
    ]
    .into_iter();
    let mut counts = Counts::new();
    let setup = Setup { continuous_backup: true, accounts: true, ..Setup::default() };
    if let Some(failure) = play(&setup, WAIT_TIMEOUT, &mut counts, |_| steps.next()) {
        panic!("{failure}");
    }
    assert_eq!(counts.get("results: same rows"), Some(&(length + 1)), "{counts:#?}");
    assert_eq!(counts.get("checks: rollback"), Some(&1));
}

#[test]
fn operator_follows_status_out_of_a_disaster() {
    let mut steps = [
        Step::Upload { db: DB.to_owned(), like: None, statements: vec!["CREATE TABLE t AS SELECT 1".to_owned()] },
        Step::PutMedia { db: DB.to_owned(), id: "a".to_owned(), size: 1 << 18 },
        Step::Disaster { mishaps: [Mishap::CorruptCatalogue, Mishap::Down, Mishap::OldCopy] },
        query("INSERT INTO t VALUES(2)"),
        Step::Disaster { mishaps: [Mishap::CorruptLog, Mishap::LostDisk, Mishap::Down] },
        // Only the read replica survives.
        Step::Disaster { mishaps: [Mishap::LostDisk; 3] },
    ]
    .into_iter();
    let setup = Setup { continuous_backup: true, read_replica: true, accounts: true, sink: true, ..Setup::default() };
    if let Some(failure) = play(&setup, WAIT_TIMEOUT, &mut Counts::new(), |_| steps.next()) {
        panic!("{failure}");
    }
}

#[track_caller]
pub fn assert_fails(result: Checked, oracle: Oracle, symptom: &str) {
    let Err(Stop::Failed(failure)) = result else { panic!("{oracle:?} missed the fault: {result:?}") };
    assert!(failure.oracle == oracle && failure.symptom.contains(symptom), "{failure}");
}

/// Runs another bystander until it fails.
fn first_complaint(endpoint: &str, patience: Duration) -> Checked {
    let bystander = Bystander::start(&Client::new(WAIT_TIMEOUT), vec![endpoint.to_owned()], patience, 0);
    Err(wait_for("the bystander fails", || bystander.check().err()))
}

#[test]
fn oracles_notice_what_the_script_did_not_do() {
    let mut counts = Counts::new();
    let mut run = Run::start(&Setup::default(), WAIT_TIMEOUT, &mut counts).unwrap();
    let tables = generate::relational::TABLES.map(|it| format!("CREATE TABLE {it}(id INTEGER PRIMARY KEY, r, v INT)"));
    run.execute(&Step::Upload { db: DB.to_owned(), like: None, statements: tables.into() }).unwrap();
    run.execute(&Step::Check).unwrap();

    run.system.cluster.replica(1).run(DB, "INSERT INTO a VALUES(1, 1, 1)");
    assert_fails(run.execute(&query("SELECT * FROM a")), Oracle::Model, "a result differs");
    assert_fails(run.execute(&Step::Check), Oracle::Model, "the contents differ");
    let subscribe = Step::Subscribe { db: DB.to_owned(), table: "a".to_owned(), below: 5 };
    assert_fails(run.execute(&subscribe), Oracle::Subscriber, "a shape differs");
    assert_fails(run.execute(&query("INSERT INTO a VALUES(1, 1, 1)")), Oracle::Model, "constraint instead of");
    assert_fails(run.execute(&query("ATTACH '' AS other")), Oracle::Response, "statement-denied");
    run.execute(&Step::Check).unwrap();

    // The trigger stands for bookkeeping that plain SQLite does not have.
    let scan = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 1000000) SELECT count(*) FROM n";
    run.system.cluster.replica(1).run(DB, &format!("CREATE TRIGGER costly AFTER INSERT ON b BEGIN {scan}; END"));
    let measure = Step::Measure(request(BATCH, "INSERT INTO b VALUES(1, 1, 1)"));
    assert_fails(run.execute(&measure), Oracle::Cost, "INSERT INTO is too expensive");
    run.system.cluster.replica(1).run(DB, "DROP TRIGGER costly");

    // Without accounts, every client reaches every database.
    let client = run.system.client.clone();
    assert_fails(run.system.check_denied(&client, DB), Oracle::Access, "reaches another database");

    let mut restored = Cluster::with(ClusterOptions::replicas(1));
    restored.create(DB);
    assert_fails(run.check_restored(&restored.replica(1).url(""), 0), Oracle::Restore, "a restored database differs");
    let endpoint = restored.replica(1).url("");
    assert_fails(first_complaint(&endpoint, WAIT_TIMEOUT), Oracle::Bystander, "db-not-found");
    restored.kill_all();
    assert_fails(first_complaint(&endpoint, Duration::ZERO), Oracle::Bystander, "no response");
    drop(restored);

    let replica = run.system.cluster.replica_mut(3);
    let id = replica.databases().into_iter().find(|database| database.name == DB).unwrap().id;
    replica.request_stop();
    let watch = |run: &mut Run<'_>| run.system.wait("an oracle fails", |_| Ok(Err(String::new())));
    assert_fails(watch(&mut run), Oracle::Health, "a replica exited");

    let replica = run.system.cluster.replica_mut(3);
    assert_eq!(replica.edit_database(&id, "UPDATE a SET v = 2"), 1);
    replica.flags.push("--scrub-bytes-per-second=0".to_owned());
    replica.start_ready();
    assert_fails(run.execute(&Step::Check), Oracle::Agreement, "replicas diverged");

    run.system.cluster.replica(1).run(BYSTANDER, "DELETE FROM t");
    assert_fails(watch(&mut run), Oracle::Bystander, "acknowledged rows are missing");
}

/// Generates a script without running it.
fn generated(seed: u64) -> Script {
    let options = options();
    let mut planner = Planner::new(seed, &options);
    let model = Model::from([(DB.to_owned(), Database::new(b""))]);
    Script { setup: planner.setup.clone(), steps: std::iter::from_fn(|| planner.next(&model)).collect() }
}

#[test]
fn a_printed_finding_is_the_script_of_its_seed() {
    let failure = Failure { oracle: Oracle::Model, symptom: "wrong".to_owned(), detail: "two\nlines".to_owned() };
    let printed = Finding { script: generated(1), failure }.to_string();
    assert_eq!(printed.parse::<Script>().unwrap(), generated(1));
}

#[test]
fn shrinking_keeps_only_what_the_failure_needs() {
    let mut script = generated(1);
    script.steps.insert(20, query("first"));
    script.steps.insert(60, query("second"));
    script.steps[60].lists()[0].extend(["unrelated".to_owned(), "statements".to_owned()]);
    let fails = |script: &Script| {
        let mut statements = script.steps.iter().filter_map(Step::request).flat_map(|request| &request.statements);
        statements.any(|sql| sql == "first")
            && statements.any(|sql| sql == "second")
            && script.setup.settings.contains_key("write-max")
    };
    assert_eq!(shrink::shrink(script.clone(), 0, fails), script);
    let shrunk = shrink::shrink(script, 100, fails);
    assert_eq!(shrunk.steps, [query("first"), query("second")]);
    assert!(shrunk.setup.settings.keys().eq(["write-max"]));
}
