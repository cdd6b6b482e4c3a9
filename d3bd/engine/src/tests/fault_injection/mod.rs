//! Fails the fallible calls on the apply path one at a time, as SQLite's own tests do (<https://www.sqlite.org/testing.html#anomaly>).
//!
//! After each fault the engine must keep running unless its catalogue has failed, serve another database, acknowledge nothing but
//! the right outcomes, and end with the same contents as an engine without the fault.
//!
//! By default each kind of fault is injected at a sample of the calls. `D3B_EFFORT=10` injects it at every call.

pub(super) mod injector;

use d3b::access::PasswordHash;
use d3b::script::ScriptText;
use d3b::{AccessChange, AccountName, Identity, ResultParts, Rights};

use super::crash::content;
use super::*;
use crate::overlay::StepStamp;
use crate::schedule::failure::VOID_TIMEOUT;
use injector::Fault;

const OPTIONS: fn() -> Options = || Options { open_entries_max: 16, ..Options::default() };

/// Entries that are applied together, starting from the files left by the earlier stages.
struct Stage {
    name: &'static str,
    /// Whether a persistent fault may be injected. With one, a drop or replacement abandons the failing database, which
    /// changes the contents.
    allows_persistent_fault: bool,
    files_before: TempDir,
    log: Vec<Entry>,
    results: Vec<Applied>,
    content: Vec<String>,
}

/// A fault-free run that records the stages.
struct Reference {
    lab: Lab,
    bystander: DatabaseId,
    stages: Vec<Stage>,
}

impl Reference {
    fn new() -> Reference {
        let mut lab = Lab::in_memory(OPTIONS());
        let bystander = catalogue_result(&lab.one(create("bystander"))).0;
        results(&lab.one(sql("bystander", &["CREATE TABLE t(x)"])));
        settled_content(&mut lab);
        let mut reference = Reference { lab, bystander, stages: Vec::new() };
        reference.add_stages();
        reference
    }

    fn add_stages(&mut self) {
        self.stage("upload", false, |lab| {
            let image = lab.blob(&database_file(
                "CREATE TABLE parent(id INTEGER PRIMARY KEY, name UNIQUE); CREATE INDEX by_name ON parent(lower(name));
                 CREATE TABLE child(parent REFERENCES parent DEFERRABLE INITIALLY DEFERRED);
                 CREATE TRIGGER adopt AFTER INSERT ON parent BEGIN INSERT INTO child VALUES(new.id); END;
                 INSERT INTO parent(name) VALUES('first')",
            ));
            lab.append(upload("shop", Some(image), InsertMode::CreateOnly));
            lab.append(DatabaseOperation::KeepChanges { keep: true }.on(name("shop")));
        });
        self.stage("writes in an open transaction", true, |lab| {
            lab.append_keyed("once", sql("shop", &["INSERT INTO parent(name) VALUES(hex(randomblob(4))) RETURNING *"]));
            lab.append(sql("shop", &["INSERT INTO child VALUES(99)"]));
            lab.append(sql("shop", &["UPDATE parent SET name = name || '!' WHERE id = 2"]));
            lab.append(sql("shop", &["INSERT OR ROLLBACK INTO parent(name) VALUES('first')"]));
            let blob = BlobReference { digest: Digest::of(b"photo"), size: 5 };
            let change = MediaChange::Upload { file_id: file_id("photo"), blob, media_type: String::new() };
            lab.append(with_media(sql("shop", &[]), change));
        });
        self.stage("interactive transaction", true, |lab| {
            let mut overlay = lab.begin("shop", true);
            for text in ["SELECT count(*) FROM parent", "INSERT INTO parent(name) VALUES('third')"] {
                let stamp = StepStamp { time_ms: START_MS, seed: 7 };
                overlay
                    .run(statement(text, vec![]), ResultParts::ALL, stamp, std::time::Duration::from_secs(60))
                    .result
                    .unwrap();
            }
            lab.append(commit_of(overlay));
        });
        self.stage("vacuum", true, |lab| lab.append(sql("shop", &["VACUUM"])));
        self.stage("script with schema changes", true, |lab| {
            let text = b"BEGIN; CREATE VIRTUAL TABLE words USING fts5(x); INSERT INTO words SELECT name FROM parent;
                         ALTER TABLE child ADD COLUMN note DEFAULT 'none'; COMMIT; SELECT * FROM words('first');";
            let blob = lab.blob(text);
            lab.append(DatabaseOperation::Script(ScriptText::Blob(blob)).on(name("shop")));
        });
        self.stage("replace", false, |lab| {
            lab.append(upload("shop", None, InsertMode::Replace));
            lab.append_keyed("once", sql("shop", &["INSERT INTO parent(name) VALUES(hex(randomblob(4))) RETURNING *"]));
        });
        self.stage("replace by a rename", false, |lab| {
            lab.append(create("next"));
            lab.append(rename_over("next", "shop"));
        });
        self.stage("drop and create", false, |lab| {
            lab.append(delete("shop"));
            lab.append(create("shop"));
        });
        self.stage("account", false, |lab| {
            let name = AccountName::new("root").unwrap();
            let password = PasswordHash("a hash".to_owned());
            lab.append(Operation::from(AccessChange::CreateAccount { name, password, rights: Rights::ADMIN }));
        });
    }

    fn stage(&mut self, name: &'static str, allows_persistent_fault: bool, append: impl FnOnce(&mut Lab)) {
        let lab = &mut self.lab;
        let files_before = directory_in_memory();
        copy_directory(&lab.databases(), files_before.path());
        lab.restart();
        append(lab);
        lab.append(sql("bystander", &["INSERT INTO t VALUES(1)"]));
        let bytes = lab.log.last_mut().unwrap().command.as_mut().unwrap();
        let author = d3b::Author {
            identity: Identity::Operator,
            address: None,
            proof: d3b::access::Proof::None,
            checked_at: Slot::ZERO,
            is_exempt: false,
            may_overdraw: false,
            is_latency_bound: false,
        };
        *bytes = command::encode(&Command { author: Some(author), ..command::decode(bytes).unwrap() });
        let results = lab.catch_up(100);
        let content = settled_content(lab);
        self.stages.push(Stage { name, allows_persistent_fault, files_before, log: lab.log.clone(), results, content });
    }
}

fn settled_content(lab: &mut Lab) -> Vec<String> {
    lab.engine().checkpoint().unwrap();
    lab.engine = None;
    content(lab)
}

/// One run of a stage with one fault.
struct Trial<'a> {
    stage: &'a Stage,
    bystander: DatabaseId,
    lab: &'a mut Lab,
    acknowledged: Vec<Applied>,
    /// Whether the fault hit the job of a database other than the catalogue.
    has_hit_database: bool,
}

impl Trial<'_> {
    /// Applies the rest of the log one entry at a time, then checkpoints. The bystander's jobs never fail. A persistent
    /// fault belongs to one database, so it spares the catalogue.
    fn apply(&mut self, is_persistent: bool) -> Result<(), Fatal> {
        let engine = self.lab.engine.as_mut().unwrap();
        fn shared<T>(is_persistent: bool, work: impl FnOnce() -> T) -> T {
            if is_persistent { work() } else { injector::counting(work) }
        }
        loop {
            let next = self.stage.log.get(engine.queued().0 as usize);
            match next {
                Some(entry) => _ = shared(is_persistent, || engine.queue([entry.borrow()]))?,
                None => _ = engine.scheduler.request_flush_all(engine.queued()),
            }
            while let Some(mut job) = shared(is_persistent, || engine.next_job())? {
                let had_fired = injector::has_fired();
                if job.database() == self.bystander {
                    job.run(&self.lab.files);
                } else {
                    injector::counting(|| job.run(&self.lab.files));
                }
                self.has_hit_database |=
                    job.database() != DatabaseId::catalogue() && injector::has_fired() && !had_fired;
                shared(is_persistent, || engine.end_job(job))?;
                self.acknowledged.extend(engine.publish().applied);
            }
            if next.is_none() || engine.queued() < next.unwrap().slot {
                return shared(is_persistent, || engine.checkpoint()).map(drop);
            }
        }
    }

    /// Returns how many calls were counted, and whether the catalogue failed.
    fn run(mut self, fault: Fault, at: u64, is_persistent: bool) -> (u64, bool) {
        let context = format!("{}: {fault:?} at call {at}, persistent: {is_persistent}", self.stage.name);
        self.lab.restart_from(self.stage.files_before.path());
        injector::arm(fault, at, is_persistent);
        let stopped = self.apply(is_persistent).err();
        let calls = injector::disarm();
        if let Some(fatal) = &stopped {
            let is_catalogue = match fatal {
                Fatal::Sqlite { database, .. } | Fatal::State { database, .. } => *database == DatabaseId::catalogue(),
                Fatal::Io { path, .. } => *path == self.lab.databases(),
                Fatal::Execution { .. } | Fatal::Gap { .. } => false,
            };
            assert!(is_catalogue && !self.has_hit_database, "{context}: the replica stops: {fatal:?}");
            self.lab.restart();
        } else {
            let last = self.stage.results.last().unwrap();
            assert!(self.acknowledged.contains(last), "{context}: the bystander was not served");
        }
        // The fault is gone. The first round may only re-execute the acknowledged entries.
        for _ in 0..2 {
            self.lab.engine().scheduler.retry_suspended(true);
            self.apply(false).unwrap();
        }
        assert!(
            self.lab.engine().in_need_of_repair().is_empty(),
            "{context}: {:?}",
            self.lab.engine().scheduler.corrupt()
        );
        assert_eq!(self.lab.engine().resume_after().0, self.stage.log.len() as u64, "{context}");
        for applied in self.acknowledged.iter().filter(|applied| applied.outcome.is_some()) {
            let expected = self.stage.results.iter().find(|expected| expected.slot == applied.slot).unwrap();
            assert_eq!(applied.outcome, expected.outcome, "{context}: slot {}", applied.slot);
        }
        assert_eq!(settled_content(self.lab), self.stage.content, "{context}");
        (calls, stopped.is_some())
    }
}

/// Injects a fault at every `stride`-th call of every stage.
fn inject(fault: Fault, is_persistent: bool, stride: usize) {
    let stride = d3b::effort::size(stride, 1);
    let reference = Reference::new();
    let mut lab = Lab::in_memory(OPTIONS()).with_log_of(&reference.lab);
    let mut points = 0;
    let mut trials = 0;
    let mut catalogue_failures = 0;
    for stage in reference.stages.iter().filter(|stage| stage.allows_persistent_fault || !is_persistent) {
        let mut run = |at| {
            let bystander = reference.bystander;
            let trial = Trial { stage, bystander, lab: &mut lab, acknowledged: Vec::new(), has_hit_database: false };
            trial.run(fault, at, is_persistent)
        };
        let (calls, _) = run(u64::MAX);
        assert!(calls > 0, "{}: no call was intercepted", stage.name);
        points += calls;
        for at in (0..calls).step_by(stride) {
            trials += 1;
            catalogue_failures += u64::from(run(at).1);
        }
    }
    println!(
        "{fault:?} (persistent: {is_persistent}): {points} injection points, {trials} tried, {catalogue_failures} failed the catalogue"
    );
}

#[test]
fn contains_failed_sqlite_call() {
    inject(Fault::SqliteCall, false, 7);
}

#[test]
fn contains_failed_allocation() {
    inject(Fault::Allocation, false, 151);
}

#[test]
fn contains_io_error() {
    inject(Fault::Io, false, 5);
}

#[test]
fn contains_disk_full_error() {
    inject(Fault::DiskFull, false, 5);
}

#[test]
fn recovers_when_persistent_fault_ends() {
    inject(Fault::Allocation, true, 151);
    inject(Fault::Io, true, 5);
    inject(Fault::DiskFull, true, 5);
}

/// Applies all queued work, with a persistent fault in the jobs of one database. Returns the results.
fn apply_with_fault(lab: &mut Lab, victim: DatabaseId, fault: Fault) -> Vec<Applied> {
    injector::arm(fault, 0, true);
    let applied =
        apply_jobs(
            lab,
            |job, files| {
                if job.database() == victim { injector::counting(|| job.run(files)) } else { job.run(files) }
            },
        );
    injector::disarm();
    applied
}

fn apply_jobs(lab: &mut Lab, run: impl Fn(&mut Job, &Files)) -> Vec<Applied> {
    let engine = lab.engine.as_mut().unwrap();
    loop {
        engine.queue(lab.log[engine.queued().0 as usize..].iter().map(Entry::borrow)).unwrap();
        let Some(mut job) = engine.next_job().unwrap() else { return engine.publish().applied };
        run(&mut job, &lab.files);
        engine.end_job(job).unwrap();
    }
}

/// Only the preupdate hook reads the contents of the deleted row, and it cannot fail the statement.
#[test]
fn read_error_in_preupdate_hook_does_not_change_the_fingerprint() {
    let mut lab = Lab::in_memory(Options::default());
    catalogue_result(&lab.one(create("shop")));
    results(&lab.one(sql("shop", &["CREATE TABLE t(x)", "INSERT INTO t VALUES(zeroblob(20480))"])));
    settled_content(&mut lab);
    let files_before = directory_in_memory();
    copy_directory(&lab.databases(), files_before.path());
    lab.append(sql("shop", &["DELETE FROM t WHERE rowid = 1"]));
    let mut run = |at: u64| {
        lab.restart_from(files_before.path());
        injector::arm(Fault::Io, at, false);
        apply_jobs(&mut lab, |job, files| injector::counting(|| job.run(files)));
        (injector::disarm(), lab.fingerprints())
    };
    let (calls, expected) = run(u64::MAX);
    assert!(calls > 5, "only {calls} calls were intercepted");
    // The hook reads five overflow pages in a row, so the sample includes one.
    for at in (0..calls).step_by(d3b::effort::size(4, 1)) {
        assert_eq!(run(at).1, expected, "EIO at call {at}");
    }
    assert_eq!(count(&mut lab), Value::Integer(0));
}

#[test]
fn missing_features_are_listed_completely_or_not_at_all() {
    let mut lab = Lab::in_memory(Options::default());
    catalogue_result(&lab.one(create("shop")));
    // Each function is found by only one statement.
    for text in [
        "CREATE TABLE t(x)",
        "CREATE VIRTUAL TABLE words USING fts5(x)",
        "CREATE TRIGGER a AFTER INSERT ON t BEGIN SELECT other() FROM words; END",
        "CREATE TRIGGER b AFTER UPDATE ON t BEGIN SELECT own(); END",
    ] {
        results(&lab.one(sql("shop", &[text])));
    }
    settled_content(&mut lab);
    lab.restart();
    let readers = lab.engine().readers().clone();
    let missing = || readers.metadata.missing(&name("shop"), &soon());
    let expected = ["function other", "function own"];
    for (fault, stride) in [(Fault::Allocation, 7), (Fault::Io, 1)] {
        let run = |at| {
            // This also reopens the pooled connection after a failure, so that every run makes the same calls.
            assert_eq!(missing().unwrap(), expected);
            injector::arm(fault, at, false);
            if let Ok(found) = injector::counting(missing) {
                assert_eq!(found, expected, "{fault:?} at call {at}");
            }
            injector::disarm()
        };
        let calls = run(u64::MAX);
        assert!(calls > 0, "{fault:?}: no call was intercepted");
        for at in (0..calls).step_by(d3b::effort::size(stride, 1)) {
            run(at);
        }
    }
}

#[test]
fn replacing_or_dropping_failing_database_preserves_its_keys() {
    for fault in [Fault::DiskFull, Fault::Allocation] {
        for removal in [
            vec![upload("busy", None, InsertMode::Replace)],
            vec![delete("busy"), create("busy")],
            vec![rename_over("shop", "busy")],
        ] {
            let mut lab = Lab::with_tables(Options::default(), ["busy", "shop"]);
            let busy = lab.id("busy");
            lab.append_keyed("once", sql("busy", &["INSERT INTO t VALUES(1)"]));
            removal.into_iter().for_each(|operation| lab.append(operation));
            lab.append(sql("busy", &["CREATE TABLE t(x)"]));
            lab.append_keyed("once", sql("busy", &["INSERT INTO t VALUES(1)"]));
            let applied = apply_with_fault(&mut lab, busy, fault);
            check_code(&applied[0], Code::DatabaseFenced);
            assert_eq!(applied.last().unwrap().executed_at, Slot(5), "other replicas may have executed it");
            assert!(lab.engine().in_need_of_repair().is_empty());
            assert_eq!(lab.engine().checkpoint().unwrap().0, lab.log.len() as u64);
            assert!(!crate::database::path(&lab.databases(), busy).exists());
            assert_eq!(lab.fingerprints(), lab.replica(100).fingerprints());
        }
    }
}

#[test]
fn unapplied_write_passes_on_its_key_only_if_it_would_have_been_stored() {
    let write = |value: u8| sql("busy", &[&format!("INSERT INTO t VALUES({value})")]);
    let future = "7fffffff-ffff-7000-8000-000000000000";
    for key in ["expired", "applied", "queued", future] {
        for removal in [
            vec![upload("busy", None, InsertMode::Replace)],
            vec![delete("busy"), create("busy")],
            vec![rename_over("shop", "busy")],
        ] {
            let mut lab = Lab::with_tables(Options::default(), ["busy", "shop"]);
            let busy = lab.id("busy");
            lab.one_keyed("expired", write(1));
            lab.clock_ms += 2 * crate::database::keys::requests::KEY_RETENTION_MS;
            lab.one_keyed("applied", write(1));
            lab.append_keyed("queued", write(1));
            lab.append_keyed(key, write(2));
            removal.into_iter().for_each(|operation| lab.append(operation));
            lab.append_keyed(key, write(2));
            check_code(&apply_with_fault(&mut lab, busy, Fault::DiskFull)[0], Code::DatabaseFenced);
            assert_eq!(lab.fingerprints(), lab.replica(100).fingerprints(), "{key}");
        }
    }
}

fn upload_media(id: &str, statements: &[&str]) -> Operation {
    let blob = BlobReference { digest: Digest::of(id.as_bytes()), size: 1 };
    with_media(sql("busy", statements), MediaChange::Upload { file_id: file_id(id), blob, media_type: String::new() })
}

#[test]
fn replacement_waits_for_the_changes_that_it_inherits() {
    let mut lab = Lab::with_tables(Options::default(), ["busy", "shop"]);
    let busy = lab.id("busy");
    lab.one(upload_media("old", &[]));
    lab.append(with_media(sql("busy", &[]), MediaChange::Delete { file_id: file_id("old") }));
    lab.append(upload_media("new", &[]));
    lab.append(DatabaseOperation::KeepChanges { keep: true }.on(name("busy")));
    lab.append(upload("busy", None, InsertMode::Replace));
    assert_eq!(apply_with_fault(&mut lab, busy, Fault::DiskFull), [], "a quota could still reject the upload");
    lab.engine().scheduler.retry_suspended(true);
    catalogue_result(lab.catch_up(100).last().unwrap());
    let inherited = |lab: &mut Lab| {
        let mut rows = settled_content(lab);
        rows.retain(|row| row.contains(" sqlite_d3b_media ") || row.contains(" sqlite_d3b_changes "));
        rows
    };
    let expected = inherited(&mut lab.replica(100));
    assert_eq!(expected.len(), 2);
    assert_eq!(inherited(&mut lab), expected);
}

#[test]
fn unapplied_media_change_blocks_replacement_but_not_drop() {
    let mut lab = Lab::with_tables(Options::default(), ["busy", "shop"]);
    let busy = lab.id("busy");
    lab.append(upload_media("new", &["INSERT INTO t VALUES(1)"]));
    lab.append(upload("busy", None, InsertMode::Replace));
    assert_eq!(apply_with_fault(&mut lab, busy, Fault::DiskFull), []);
    lab.append(delete("busy"));
    catalogue_result(apply_with_fault(&mut lab, busy, Fault::DiskFull).last().unwrap());
    assert_eq!(lab.engine().checkpoint().unwrap(), Slot(7));
}

#[test]
fn rename_over_an_unapplied_change_waits_for_space_but_not_for_a_repair() {
    for fault in [Fault::DiskFull, Fault::Allocation] {
        let mut lab = Lab::with_tables(Options::default(), ["busy", "shop"]);
        let [busy, shop] = ["busy", "shop"].map(|database| lab.id(database));
        lab.append(DatabaseOperation::KeepChanges { keep: true }.on(name("busy")));
        lab.append(rename_over("shop", "busy"));
        let waits = matches!(fault, Fault::DiskFull);
        assert_eq!(apply_with_fault(&mut lab, busy, fault).is_empty(), waits);
        assert_eq!(lab.engine().in_need_of_repair().contains(&shop), !waits);
    }
}

#[test]
fn drop_of_a_failing_replacement_does_not_pass_on_incomplete_keys() {
    let mut lab = Lab::with_tables(Options::default(), ["busy", "shop"]);
    let busy = lab.id("busy");
    lab.append(sql("busy", &["INSERT INTO t VALUES(1)"]));
    [rename_over("busy", "shop"), delete("shop"), create("shop")].into_iter().for_each(|it| lab.append(it));
    let (next, _) = catalogue_result(apply_with_fault(&mut lab, busy, Fault::DiskFull).last().unwrap());
    assert_eq!(lab.engine().in_need_of_repair(), [next].into());
}

#[test]
fn drop_frees_space_for_waiting_database() {
    let mut lab = Lab::with_tables(Options::default(), ["large", "shop"]);
    let large = lab.id("large");
    let shop = lab.id("shop");
    lab.append(sql("shop", &["INSERT INTO t VALUES(1)"]));
    lab.append(sql("large", &["INSERT INTO t VALUES(1)"]));
    lab.append(delete("large"));
    assert_eq!(apply_with_fault(&mut lab, shop, Fault::DiskFull).len(), 2);
    assert_eq!(lab.engine().checkpoint().unwrap(), Slot(4), "the waiting write holds back the durable mark");
    assert!(!crate::database::path(&lab.databases(), large).exists());
    lab.restart();
    lab.catch_up(100);
    lab.engine().checkpoint().unwrap();
    assert!(lab.engine().in_need_of_repair().is_empty());
    assert_eq!(lab.fingerprints(), lab.replica(100).fingerprints());
}

/// A blob store with a bug.
struct PanickingBlobs;

impl Blobs for PanickingBlobs {
    fn path(&self, _: &Digest) -> Option<PathBuf> {
        panic!("panic requested by a test")
    }

    fn set_aside(&self, _: &Digest) {}
}

/// A lab whose database `busy` has a write at slot 5, an entry that panics at slot 6, and a write at slot 7.
fn with_poison_entry(possibly_applied: Slot) -> Lab {
    let mut lab = Lab::with_tables(Options::default(), ["busy", "shop"]);
    lab.engine().scheduler.failures.possibly_applied = possibly_applied;
    let blob = lab.blob(b"INSERT INTO t VALUES('poison')");
    lab.append(sql("busy", &["INSERT INTO t VALUES('before')"]));
    lab.append(DatabaseOperation::Script(ScriptText::Blob(blob)).on(name("busy")));
    lab.append(sql("busy", &["INSERT INTO t VALUES('after')"]));
    lab.append(sql("shop", &["INSERT INTO t VALUES(1)"]));
    let applied = apply_jobs(&mut lab, |job, _| job.run(&PanickingBlobs));
    assert_eq!(applied.iter().map(|applied| applied.slot.0).collect::<Vec<_>>(), [5, 8]);
    assert_eq!(lab.engine().readers().catalogue.check_served(&name("busy")).unwrap_err().code, Code::DatabaseFenced);
    lab
}

#[test]
fn poison_entry_is_not_retried_after_restart_and_can_be_voided() {
    let mut lab = with_poison_entry(Slot::ZERO);
    let failed = d3b::entry::FailedEntry { database: lab.id("busy"), slot: Slot(6), is_promised: true };
    assert_eq!(lab.engine().scheduler.failures.entries(), [failed]);
    lab.restart();
    assert_eq!(lab.engine().scheduler.failures.entries(), [failed]);
    // It would succeed now.
    assert!(lab.catch_up(100).iter().all(|applied| ![6, 7].contains(&applied.slot.0)));
    lab.engine().void(failed).unwrap();
    check_code(&lab.finish()[0], Code::Voided);
    assert!(lab.engine().scheduler.failures.entries().is_empty() && lab.engine().in_need_of_repair().is_empty());
    assert_eq!(lab.value("busy", "SELECT group_concat(x) FROM t"), Value::Text("before,after".to_owned()));
    lab.log[5].voided = true;
    assert_eq!(lab.fingerprints(), lab.replica(100).fingerprints());
}

#[test]
fn entry_acknowledged_out_of_order_before_a_restart_is_not_promised() {
    let mut lab = Lab::with_tables(Options::default(), ["busy", "shop"]);
    lab.engine().scheduler.failures.acknowledged = vec![Slot(6)];
    let blob = lab.blob(b"INSERT INTO t VALUES('poison')");
    for database in ["busy", "shop"] {
        lab.append(DatabaseOperation::Script(ScriptText::Blob(blob)).on(name(database)));
    }
    apply_jobs(&mut lab, |job, _| job.run(&PanickingBlobs));
    let failed = lab.engine().scheduler.failures.entries();
    assert_eq!(
        failed.iter().map(|entry| (entry.slot.0, entry.is_promised)).collect::<Vec<_>>(),
        [(5, true), (6, false)]
    );
}

/// A snapshot would otherwise fail, or a backup omit the database, depending on when it looks.
#[test]
fn failing_database_is_never_taken_for_corrupt() {
    let mut lab = Lab::with_tables(Options::default(), ["busy", "shop"]);
    let id = lab.id("busy");
    let pool = lab.engine().readers().pool.clone();
    let blob = lab.blob(b"INSERT INTO t VALUES('poison')");
    for _ in 0..20 {
        lab.append(DatabaseOperation::Script(ScriptText::Blob(blob)).on(name("busy")));
        let mut is_distrusted = false;
        std::thread::scope(|scope| {
            let failing = scope.spawn(|| apply_jobs(&mut lab, |job, _| job.run(&PanickingBlobs)));
            while !failing.is_finished() {
                is_distrusted |= pool.distrusted(id).is_some();
            }
        });
        assert!(pool.fenced(id).is_some() && !is_distrusted);
        let failed = lab.engine().scheduler.failures.entries()[0];
        lab.engine().void(failed).unwrap();
        check_code(&lab.finish()[0], Code::Voided);
    }
}

#[test]
fn drop_waits_for_a_void_and_keeps_the_keys_of_a_queued_rename() {
    let mut lab = with_poison_entry(Slot::ZERO);
    let failed = lab.engine().scheduler.failures.entries()[0];
    [rename("busy", "renamed"), delete("renamed"), create("busy")].into_iter().for_each(|it| lab.append(it));
    // However slowly this test runs.
    lab.engine().scheduler.failures.poisoned.values_mut().for_each(|promise| promise.since += 100 * VOID_TIMEOUT);
    assert_eq!(apply_jobs(&mut lab, |job, files| job.run(files)), []);
    lab.engine().void(failed).unwrap();
    lab.finish();
    results(&lab.one(sql("busy", &["CREATE TABLE t(x)"])));
    lab.log[5].voided = true;
    assert_eq!(lab.fingerprints(), lab.replica(100).fingerprints());
}

#[test]
fn drop_proceeds_if_no_void_comes() {
    let mut lab = with_poison_entry(Slot::ZERO);
    lab.append(delete("busy"));
    lab.engine().scheduler.failures.poisoned.values_mut().for_each(|promise| promise.since -= VOID_TIMEOUT);
    catalogue_result(apply_jobs(&mut lab, |job, files| job.run(files)).last().unwrap());
    assert_eq!(lab.engine().checkpoint().unwrap(), Slot(9));
}

#[test]
fn replay_does_not_wait_for_a_void() {
    let mut lab = with_poison_entry(Slot::ZERO);
    lab.append(upload("busy", None, InsertMode::Replace));
    let entries: Vec<_> = lab.log.iter().map(Entry::borrow).collect();
    let directory = directory_in_memory();
    let mut replay = crate::Replay::open(directory.path(), crate::ReplayScope::All, Options::default()).unwrap();
    replay.apply(&entries, |_| None, &PanickingBlobs).unwrap();
    replay.finish(&PanickingBlobs).unwrap();
    assert_eq!(replay.mismatches, [].into());
}

#[test]
fn replaced_file_is_kept_for_as_long_as_recovery_needs_it() {
    let mut lab = with_poison_entry(Slot::ZERO);
    let replaced = crate::database::path(&lab.databases(), lab.id("shop"));
    lab.append(upload("shop", None, InsertMode::Replace));
    lab.append(sql("shop", &["CREATE TABLE t(x)"]));
    for is_parked in [false, true] {
        lab.pull(100);
        lab.engine().checkpoint().unwrap();
        lab.engine().park(|_| false, |slot| is_parked.then(|| parked(slot))).unwrap();
        lab.engine().checkpoint().unwrap();
        assert_eq!(replaced.exists(), !is_parked);
        lab.restart();
        lab.pull(100);
        assert!(lab.engine().scheduler.corrupt().is_empty());
    }
}

#[test]
fn entry_voided_during_a_retry_needs_no_further_backoff() {
    let mut lab = with_poison_entry(Slot::ZERO);
    let engine = lab.engine();
    engine.scheduler.retry_suspended(true);
    let mut retry = engine.next_job().unwrap().unwrap();
    engine.void(engine.scheduler.failures.entries()[0]).unwrap();
    retry.run(&PanickingBlobs);
    engine.end_job(retry).unwrap();
    check_code(&apply_jobs(&mut lab, |job, files| job.run(files))[0], Code::Voided);
}

#[test]
fn no_promise_for_possibly_acknowledged_entry() {
    let mut lab = with_poison_entry(Slot(6));
    assert!(matches!(lab.engine().scheduler.failures.entries()[..], [entry] if !entry.is_promised));
    lab.engine().scheduler.retry_suspended(true);
    results(&lab.finish()[0]);
    assert!(lab.engine().in_need_of_repair().is_empty());
}

#[test]
fn no_promise_for_environment_failure() {
    for fault in [Fault::Allocation, Fault::Io, Fault::DiskFull] {
        let mut lab = Lab::with_tables(Options::default(), ["busy", "shop"]);
        let busy = lab.id("busy");
        lab.append(sql("busy", &["INSERT INTO t VALUES(1)"]));
        assert_eq!(apply_with_fault(&mut lab, busy, fault), []);
        assert!(lab.engine().scheduler.failures.entries().iter().all(|entry| !entry.is_promised), "{fault:?}");
    }
}

#[test]
fn failing_database_is_a_repair_source_except_during_its_own_repair() {
    let mut lab = with_poison_entry(Slot::ZERO);
    let busy = lab.id("busy");
    let readers = lab.engine().readers();
    let is_source = || readers.images.repair_source(busy, Slot::ZERO).is_some();
    assert!(is_source());
    let after = lab.engine().begin_repair(busy).unwrap().unwrap();
    assert!(!is_source());
    assert_eq!(lab.engine().end_repair(busy, after, None).unwrap(), None);
    assert!(is_source());
}

#[test]
fn peer_copy_repairs_persistently_failing_database() {
    let mut lab = with_poison_entry(Slot::ZERO);
    let busy = lab.id("busy");
    let after = lab.engine().begin_repair(busy).unwrap().unwrap();
    let copy = lab.databases().join("copy.tmp");
    let mut peer = lab.replica(100);
    peer.engine().readers().images.copy_database(busy, after, &copy, &mut |_| Ok(())).unwrap().unwrap();
    assert!(lab.engine().end_repair(busy, after, Some(&copy)).unwrap().is_some());
    results(&lab.finish()[0]);
    assert!(lab.engine().scheduler.failures.entries().is_empty() && lab.engine().in_need_of_repair().is_empty());
    assert_eq!(lab.fingerprints(), peer.fingerprints());
}
