//! The course of a run: faults, recovery, and the checks at the end.

use std::collections::BTreeMap;

use d3b::ReplicaId;
use d3b_driver::Load;

use super::clients::{ClientStage, Fate};
use super::machine::{Audit, Machine};
use super::members::ASKED_US;
use super::oracle::{Violation, demand};
use super::workload::Register;
use super::world::{Happening, World};
use crate::linearizability::{self, RegisterAction};

/// How long a healed cluster may take for each demanded step, in microseconds of simulated time. One replica alone may
/// wait thirty seconds before it gives up a snapshot that makes no progress.
const PROGRESS_US: u64 = 100_000_000;
/// How long every request takes at most to time out. It allows for files that a peer is still fetching, and for the
/// slowest clock.
const FORGOTTEN_US: u64 = 25_000_000;

impl<M: Machine> World<M> {
    /// Runs the whole scenario.
    pub(super) fn live(&mut self) -> Result<(), Violation> {
        let scenario = self.scenario.clone();
        self.note(0, |_| format!("{scenario:?}"));
        if !scenario.forms {
            self.form();
        }
        for id in self.ids() {
            let delay = self.random.below(50_000);
            self.after(delay, Happening::Start { at: id });
        }
        if M::REAL {
            self.set_up()?;
        }
        for index in 0..self.clients.len() {
            let delay = self.random.around(scenario.rest_us);
            if self.clients[index].script.is_none() {
                self.wake(index, delay);
            }
        }
        self.after(0, Happening::Fault);
        self.after(0, Happening::Operator);
        let end = self.time + scenario.safety_us;
        self.run_until(end, |_| false)?;
        self.recover()
    }

    /// Creates the tables before the faults begin.
    fn set_up(&mut self) -> Result<(), Violation> {
        let first = self.ids()[0];
        let steps = if M::REAL { 0..3 } else { 0..2 };
        self.add_scripted(first, steps.map(|step| (Register::SetUp(step), RegisterAction::Write(0))).collect());
        let end = self.time + PROGRESS_US;
        let index = self.clients.len() - 1;
        let done = self.run_until(end, |world| matches!(world.clients[index].stage, ClientStage::Done))?;
        demand!(done, "the tables were not made in time");
        Ok(())
    }

    /// Heals a majority, keeps a minority broken, and demands that the cluster makes progress.
    fn recover(&mut self) -> Result<(), Violation> {
        self.is_rough = false;
        self.flips_blobs = false;
        self.ambush = false;
        self.network.become_fair();
        self.oracle.core.check_log_time()?;
        for node in self.nodes.values_mut() {
            // Drop what was fetched of corrupted snapshots. From now on, no replica may pass corrupted data on.
            node.staged.take_if(|staged| staged.snapshot.rotten);
        }
        let well = self.choose_healthy()?;
        let all: Vec<ReplicaId> = self.ids().into_iter().filter(|id| !self.nodes[id].stopped).collect();
        self.note(2_000, |_| format!("*** these are healed: {well:?}"));
        let newest = self.nodes.values().map(|node| node.execution).max().unwrap_or(1);
        for id in all {
            self.mend(id);
            if self.node(id).execution < newest && well.contains(&id) {
                self.crash(id, false)?;
                self.node(id).execution = newest;
            }
            self.after(0, Happening::Start { at: id });
            self.after(0, Happening::Resume { at: id });
        }
        if self.has_updates() {
            self.finish_update(PROGRESS_US)?;
        }
        let healthy = self.come_to_rest()?;
        self.demand_answers(&healthy)?;
        self.demand_old_disks_found(PROGRESS_US)?;
        self.demand_repairs(PROGRESS_US)?;
        self.demand_version(PROGRESS_US)?;
        // A replica that was rebuilt may now replace another one, which is removed then.
        let serving = self.come_to_rest()?;
        let rebuilt: Vec<ReplicaId> = serving.iter().copied().filter(|id| !healthy.contains(id)).collect();
        self.demand_answers(&rebuilt)?;
        let healthy = serving;
        let done = self.progress(|world| {
            let applied: Vec<_> = healthy.iter().map(|id| world.nodes[id].applied()).collect();
            let all_over = world.waiting.is_empty() && applied[0] >= world.oracle.told();
            all_over && applied.iter().all(|slot| *slot == applied[0])
        })?;
        demand!(done, "healed replicas do not come to the same slot");
        if self.random.percent(10) {
            self.check_books(&healthy)?;
        }
        self.check_end(&healthy)
    }

    /// Demands that each of these replicas answers writes and reads.
    fn demand_answers(&mut self, replicas: &[ReplicaId]) -> Result<(), Violation> {
        let files = (0..self.scenario.registers).map(|file| (Register::File(file), RegisterAction::Read));
        let rows = (0..self.scenario.registers).map(|row| (Register::Row(row), RegisterAction::Read));
        let looks: Vec<_> = files.chain(rows).chain([(Register::Database, RegisterAction::Read)]).collect();
        for id in replicas {
            let mut todo =
                vec![(Register::Row(0), RegisterAction::Write(0)), (Register::File(0), RegisterAction::Write(0))];
            todo.extend(looks.iter().copied());
            if self.scenario.transfers_percent > 0 {
                todo.extend([
                    (Register::Accounts, RegisterAction::Write(0)),
                    (Register::Accounts, RegisterAction::Read),
                ]);
            }
            self.add_scripted(*id, todo);
        }
        let done = self.progress(|world| {
            let scripted = world.clients.iter().filter(|client| client.script.is_some());
            scripted.into_iter().all(|client| matches!(client.stage, ClientStage::Done))
        })?;
        demand!(done, "{replicas:?} are healthy, and do not answer: {}", self.complaints());
        Ok(())
    }

    /// Runs until the step is done, and returns whether that was in time. The time begins anew with each entry that is
    /// voided, because the operator takes a while for that.
    fn progress(&mut self, mut done: impl FnMut(&mut World<M>) -> bool) -> Result<bool, Violation> {
        loop {
            let voided = self.oracle.core.last_configuration().voided.clone();
            if self.run_until(self.time + PROGRESS_US, &mut done)? {
                return Ok(true);
            }
            if self.oracle.core.last_configuration().voided == voided {
                return Ok(false);
            }
        }
    }

    /// Demands that the drivers keep no request whose time-out is over.
    fn check_books(&mut self, healthy: &[ReplicaId]) -> Result<(), Violation> {
        self.run_until(self.time + FORGOTTEN_US, |_| false)?;
        for id in healthy {
            let load = self.nodes[id].process.as_ref().map(|process| process.driver.load()).unwrap_or_default();
            let empty = load == Load { batches: load.batches, ..Load::default() };
            demand!(empty, "every request has timed out, and replica {id} still keeps {load:?}");
        }
        Ok(())
    }

    /// Waits until the changes of the members have ended. Returns the healthy voters and readers.
    fn come_to_rest(&mut self) -> Result<Vec<ReplicaId>, Violation> {
        let end = self.time + ASKED_US;
        self.run_until(end, |world| !world.operator.waits(world.time))?;
        let rests = self.progress(|world| world.is_at_rest() && world.ignorant().is_empty())?;
        let last = self.oracle.core.last_configuration();
        let well = self.well();
        let serving = well.into_iter().filter(|id| last.votes(*id) || last.is_reader(*id));
        let members = &last.members;
        let serving = serving.collect();
        demand!(
            rests,
            "a healed majority of {members:?} ({:?}) does not end what it has begun, or {:?} does not learn of it: {}",
            last.epoch,
            self.ignorant(),
            self.complaints()
        );
        self.note(2_001, |_| format!("*** these serve: {serving:?}"));
        Ok(serving)
    }

    /// Chooses the members to heal: all that can be healed, or a majority. The others stay down, paused or cut off.
    fn choose_healthy(&mut self) -> Result<Vec<ReplicaId>, Violation> {
        let mut missing = self.lost();
        let members: Vec<ReplicaId> = self.oracle.core.last_configuration().members.keys().copied().collect();
        while self.is_formed() && !self.has_updates() && self.random.percent(50) {
            let able: Vec<ReplicaId> = members.iter().copied().filter(|id| !missing.contains(id)).collect();
            if able.is_empty() {
                break;
            }
            let broken = *self.random.pick(&able);
            missing.insert(broken);
            if !self.tolerates(&missing) {
                missing.remove(&broken);
                break;
            }
            match self.random.below(3) {
                0 => self.crash(broken, false)?,
                1 => self.network.isolate(broken),
                _ => {
                    if let Some(process) = &mut self.node(broken).process {
                        process.paused = true;
                    }
                }
            }
            self.node(broken).stopped = true;
        }
        Ok(members.into_iter().filter(|id| !missing.contains(id)).collect())
    }

    /// The unanswered requests and the state of every replica, for error messages.
    pub(super) fn complaints(&self) -> String {
        let mut lines = Vec::new();
        for client in self.clients.iter().filter(|client| client.script.is_some()) {
            if let ClientStage::Sending(request) | ClientStage::Waiting { request, .. } = &client.stage {
                let replica = client.script.as_ref().map(|(replica, _)| *replica);
                lines.push(format!("{replica:?} {:?} {:?} x{}", request.action, request.register, request.attempts));
            }
        }
        for node in self.nodes.values() {
            let status = node.process.as_ref().map(|process| process.driver.status());
            let told = status.map(|status| {
                let at = (status.commit, status.applied, status.last);
                format!("{} leader {:?} ballot {} {at:?}", status.phase.name(), status.leader, status.ballot)
            });
            lines.push(format!("replica {}: {}", node.id, told.unwrap_or_else(|| "down".to_owned())));
        }
        lines.join("; ")
    }

    fn check_end(&mut self, healthy: &[ReplicaId]) -> Result<(), Violation> {
        self.oracle.core.check_log_time()?;
        self.abandon_everything();
        let mut audits: BTreeMap<ReplicaId, Audit> = BTreeMap::new();
        for id in healthy {
            let Some(process) = &self.node(*id).process else { continue };
            audits.insert(*id, process.machine.audit().map_err(Violation)?);
            self.read_accounts(*id)?;
        }
        let Some((first, audit)) = audits.first_key_value() else { return Ok(()) };
        for (id, other) in &audits {
            demand!(
                audit.contents == other.contents,
                "{first} and {id} differ:\n{}\n{}",
                audit.contents,
                other.contents
            );
        }
        self.check_exactly_once(audit)?;
        self.check_transfers(audit)?;
        self.check_files(healthy, *first)?;
        for (register, operations) in &self.history.operations {
            if let Err(error) = linearizability::check(operations) {
                return Err(Violation(format!("{register:?}: {error}")));
            }
        }
        Ok(())
    }

    fn check_exactly_once(&self, audit: &Audit) -> Result<(), Violation> {
        for (token, fate) in &self.history.fates {
            let count = audit.tokens.get(token).copied().unwrap_or(0);
            let right = match fate {
                Fate::Acknowledged => count == 1,
                Fate::Refused => count == 0,
                Fate::Unknown => count <= 1,
            };
            demand!(right, "request {token}, {fate:?}, has taken effect {count} times");
        }
        for (token, count) in &audit.tokens {
            demand!(*count <= 1, "request {token} has taken effect {count} times");
        }
        Ok(())
    }

    /// Demands that a healthy voter holds each file that the databases name.
    fn check_files(&self, healthy: &[ReplicaId], any: ReplicaId) -> Result<(), Violation> {
        let Some(process) = &self.nodes[&any].process else { return Ok(()) };
        for digest in process.machine.referenced().map_err(Violation)? {
            let mut voters = healthy.iter().filter(|id| self.oracle.core.last_configuration().votes(**id));
            let held = voters.any(|id| self.nodes[id].disk.blobs.holds(&digest));
            demand!(held, "no healthy replica holds the file {digest}");
        }
        Ok(())
    }
}
