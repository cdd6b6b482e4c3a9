//! Executes steps on the cluster and on the model, and compares the two.

mod contents;
mod cost;
mod databases;
mod hrana;
mod linked;
mod race;
mod sql;
mod subscribers;
mod tenants;
mod transactions;
mod writer;

use std::collections::{BTreeMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use d3b_tests::raw::exchange;
use race::Contended;
use subscribers::Subscriber;
use tenants::Tenant;
use transactions::OpenTransaction;

use crate::failure::{Checked, Failure, Oracle, Stop, code};
use crate::generate::{DATABASES, MEASURED};
use crate::model::Model;
use crate::script::{Setup, Step};
use crate::system::System;

/// Most malformed requests get no response, because the server is waiting for more input.
const MALFORMED_TIMEOUT: Duration = Duration::from_millis(150);

/// No timer of the server ends a request or a transaction sooner.
const SHORTEST_TIMEOUT: Duration = Duration::from_secs(1);

const LARGE_DATABASE_BYTES: u64 = 2 << 20;

/// How often each kind of step, outcome or check occurred, and where the time went.
pub type Counts = BTreeMap<String, u64>;

pub struct Run<'a> {
    pub system: System,
    model: Model,
    /// By database name. A subscriber stays when another database takes the name.
    subscribers: BTreeMap<String, Subscriber>,
    tenants: BTreeMap<String, Tenant>,
    open_transactions: VecDeque<OpenTransaction>,
    contended: Option<Contended>,
    /// Number of turns given out so far.
    turns: u64,
    has_default_quota: bool,
    /// Whether a database has been erased, or so large that its changes could exceed what a change feed retains.
    may_trim_feeds: bool,
    step_started: Instant,
    counts: &'a mut Counts,
}

/// Starts a cluster, executes the steps that `next` returns, and checks the final state.
pub fn play(
    setup: &Setup,
    patience: Duration,
    counts: &mut Counts,
    mut next: impl FnMut(&Model) -> Option<Step>,
) -> Option<Failure> {
    let result = Run::start(setup, patience, counts).and_then(|mut run| {
        let steps = AssertUnwindSafe(|| {
            while let Some(step) = next(&run.model) {
                run.execute(&step)?;
            }
            run.execute(&Step::Heal)?;
            run.execute(&Step::Check)
        });
        match catch_unwind(steps) {
            Ok(Err(Stop::DisksFull)) => run.free_space(),
            Ok(result) => result,
            Err(_) => Oracle::Harness.fail("the test panicked", "see its message above"),
        }
    });
    match result {
        Ok(()) => None,
        Err(Stop::Failed(failure)) => Some(failure),
        Err(Stop::DisksFull) => panic!("the disks are too small for an empty cluster"),
    }
}

impl<'a> Run<'a> {
    pub fn start(setup: &Setup, patience: Duration, counts: &'a mut Counts) -> Checked<Run<'a>> {
        let system = System::start(setup, patience)?;
        Ok(Run {
            system,
            model: Model::new(),
            subscribers: BTreeMap::new(),
            tenants: BTreeMap::new(),
            open_transactions: VecDeque::new(),
            contended: None,
            turns: 0,
            has_default_quota: false,
            may_trim_feeds: false,
            step_started: Instant::now(),
            counts,
        })
    }

    pub fn execute(&mut self, step: &Step) -> Checked {
        self.count(format!("steps: {}", step.kind()));
        let started = Instant::now();
        self.step_started = started;
        let result = self.dispatch(step);
        self.may_trim_feeds |= self.model.values().any(|database| database.size() > LARGE_DATABASE_BYTES);
        *self.counts.entry(format!("time in ms: {}", step.kind())).or_default() += started.elapsed().as_millis() as u64;
        // A replica's log is closer to the cause than the response that a client got.
        self.system.watch().and(result)
    }

    fn dispatch(&mut self, step: &Step) -> Checked {
        if step.request().is_some_and(|it| !self.model.contains_key(&it.db) || it.statements.is_empty()) {
            return Ok(());
        }
        if step.is_disruptive() {
            self.open_transactions.iter_mut().for_each(|open| open.may_be_lost = true);
        }
        match step {
            Step::Sql(request) => self.sql_as_tenant(request),
            Step::Erase(request) => {
                self.may_trim_feeds = true;
                self.sql(request)
            }
            Step::Measure(request) => self.measure(request),
            Step::ReadWhileLocked(request) => self.read_while_locked(request),
            Step::Begin(request) => self.begin(request),
            Step::Commit { machine, statements } => self.commit(*machine, statements),
            Step::Race(race) => self.race(race, None),
            Step::Stuck { stall, race } => self.race(race, Some(stall)),
            Step::Poison { db, delay_ms, meanwhile } => self.poison(db, Duration::from_millis(*delay_ms), meanwhile),
            Step::Kill => self.kill(),
            Step::Malformed { machine, bytes, half_close } => self.malformed(*machine, bytes, *half_close),
            Step::Upload { db, like, statements } => self.upload(db, like.as_deref(), statements),
            Step::Download { db } => self.download(db),
            Step::Mark { db } => self.mark(db),
            Step::Branch { db, name, mark } => self.branch(db, name, *mark),
            Step::Rollback { db, mark } => self.rollback(db, *mark),
            Step::ReplaceDatabase { db, name, by_rename } => self.replace_database(db, name, *by_rename),
            Step::Rename { db, name } => self.rename(db, name),
            Step::Drop { db } => self.drop_database(db),
            Step::TimeZone { db, zone } => self.set_time_zone(db, zone.as_deref()),
            Step::Suspend { db } => self.suspend(db),
            Step::Quota { db, size } => self.set_quota(db.as_deref(), *size),
            Step::PutMedia { db, id, size } => self.put_media(db, id, *size),
            Step::DeleteMedia { db, id } => self.delete_media(db, id),
            Step::Subscribe { db, table, below } => self.subscribe(db, table, *below),
            Step::Fault { machine, fault } => self.system.impair(*machine, *fault),
            Step::Heal => self.system.heal(),
            Step::Clock { machine, seconds } => {
                self.system.skew_clock(*machine, *seconds);
                Ok(())
            }
            Step::CrashAll => self.system.crash_all(),
            Step::Wipe { machine } => self.system.wipe(*machine),
            Step::Disaster { mishaps } => {
                self.system.heal()?;
                self.check()?;
                self.subscribers.clear();
                self.open_transactions.clear();
                self.model.values_mut().for_each(|database| database.marks.clear());
                self.system.disaster(*mishaps)?;
                self.check()
            }
            Step::Join => {
                let machine = self.system.join()?;
                self.check()?;
                self.system.remove(machine)
            }
            Step::TransferLeadership => {
                self.system.transfer_leadership();
                Ok(())
            }
            Step::Compact => self.system.compact(),
            Step::Restore { continuous } => self.restore(*continuous),
            Step::Check => self.check(),
        }
    }

    fn count(&mut self, what: impl Into<String>) {
        *self.counts.entry(what.into()).or_default() += 1;
    }

    /// Whether an error code refuses a write to `db` for lack of space. The model does not predict sizes, but the
    /// request must have no effect on any replica.
    fn lacks_space(&self, db: &str, code: &str) -> bool {
        match code {
            "quota-exceeded" => self.has_default_quota || self.model.get(db).is_some_and(|it| it.may_have_quota),
            "disk-full" => self.system.has_own_disks(),
            _ => false,
        }
    }

    /// Whether a timeout or a fault can explain that a request of this step got no result.
    fn may_be_unavailable(&self) -> bool {
        self.step_started.elapsed() >= SHORTEST_TIMEOUT || self.system.is_impaired()
    }

    fn poison(&mut self, db: &str, delay: Duration, meanwhile: &[Step]) -> Checked {
        let request = self.system.send_poison(db)?;
        let sent = Instant::now();
        while sent.elapsed() < delay && !request.is_finished() {
            d3b_tests::wait::back_off();
        }
        meanwhile.iter().try_for_each(|step| self.execute(step))?;
        let code = self.system.wait_for_void(request)?;
        self.count(format!("poison entries: {code}"));
        Ok(())
    }

    fn malformed(&mut self, machine: u32, text: &str, half_close: bool) -> Checked {
        if !self.system.healthy().contains(&machine) {
            return Ok(());
        }
        let bytes: Vec<u8> = text.chars().map(|it| it as u8).collect();
        let response = exchange(self.system.cluster.replica(machine).address(), &bytes, half_close, MALFORMED_TIMEOUT);
        if response.status() == Some(500) {
            return Oracle::Response.fail("internal error", String::from_utf8_lossy(&response.bytes));
        }
        Ok(())
    }

    /// Dropping databases must succeed on full disks, and make the cluster writable again.
    fn free_space(&mut self) -> Checked {
        self.count("checks: drop on full disks");
        self.system.is_freeing_space = true;
        for db in DATABASES.into_iter().chain([MEASURED]) {
            self.system.wait("a database is dropped on full disks", |system| {
                let response = system.write("DELETE", &format!("/v1/db/{db}"), b"")?;
                Ok(if matches!(&*code(&response), "" | "db-not-found") { Ok(()) } else { Err(response.text()) })
            })?;
        }
        self.system.wait_for_bystander().map(drop)
    }
}
