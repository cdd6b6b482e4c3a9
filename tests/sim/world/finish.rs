//! The phases of a run: faults, recovery and final checks.

use std::collections::BTreeMap;

use d3b::ReplicaId;
use d3b_driver::Load;

use super::clients::{ClientStage, Fate};
use super::identity::Hosts;
use super::machine::{Audit, Machine};
use super::members::REQUEST_LIFETIME_US;
use super::oracle::{Violation, ensure};
use super::tenants;
use super::workload::Register;
use super::world::{SimEvent, World};
use d3b_tests::linearizability::{self, RegisterAction};

/// Time limit for each liveness check after healing, in simulated microseconds. A replica may wait 30 seconds just to
/// abandon a stalled snapshot transfer.
const PROGRESS_US: u64 = 100_000_000;
/// Time after which every request must have timed out, allowing for in-flight file fetches and the slowest clock.
const ALL_TIMED_OUT_US: u64 = 25_000_000;

impl<M: Machine> World<M> {
    /// Runs the whole scenario.
    pub(super) fn run_scenario(&mut self) -> Result<(), Violation> {
        let scenario = self.scenario.clone();
        self.note(0, |_| format!("{scenario:?}"));
        if !scenario.forms {
            self.form();
        }
        for id in self.ids() {
            let delay = self.random.below(50_000);
            self.after(delay, SimEvent::Start { at: id });
        }
        if M::REAL {
            self.set_up()?;
        }
        if scenario.swaps_disks {
            Hosts::of(self).attach_disks();
        }
        for index in 0..self.clients.len() {
            let delay = self.random.around(scenario.rest_us);
            if self.clients[index].script.is_none() {
                self.wake(index, delay);
            }
        }
        self.after(0, SimEvent::Fault);
        self.after(0, SimEvent::Operator);
        let end = self.time + scenario.safety_us;
        self.run_until(end, |_| false)?;
        self.recover()
    }

    /// Creates the tables before faults start.
    fn set_up(&mut self) -> Result<(), Violation> {
        let first = self.ids()[0];
        let steps = if M::REAL { 0..3 } else { 0..2 };
        let tenants = tenants::SET_UP.into_iter().filter(|_| self.scenario.has_tenants).map(Register::Tenant);
        let registers = steps.map(Register::SetUp).chain(tenants);
        self.add_scripted(first, registers.map(|register| (register, RegisterAction::Write(0))).collect());
        let end = self.time + PROGRESS_US;
        let index = self.clients.len() - 1;
        let done = self.run_until(end, |world| matches!(world.clients[index].stage, ClientStage::Done))?;
        ensure!(done, "timed out creating the tables");
        Ok(())
    }

    /// Heals a majority, optionally leaves a minority broken, and checks that the cluster makes progress.
    fn recover(&mut self) -> Result<(), Violation> {
        self.faults_enabled = false;
        self.flips_blobs = false;
        self.ambush = false;
        self.network.become_reliable();
        self.oracle.core.check_log_time()?;
        self.ids().into_iter().try_for_each(|id| self.put_back(id))?;
        for node in self.nodes.values_mut() {
            // Discard partially fetched corrupt snapshots. From here on, corruption must not spread.
            node.staged.take_if(|staged| staged.snapshot.diverged);
        }
        let healthy_ids = self.choose_healthy()?;
        let all: Vec<ReplicaId> = self.ids().into_iter().filter(|id| !self.nodes[id].stopped).collect();
        self.note(2_000, |_| format!("*** healed: {healthy_ids:?}"));
        for id in all {
            self.heal(id, healthy_ids.contains(&id))?;
        }
        if self.has_updates() {
            self.finish_update(PROGRESS_US)?;
        }
        if self.scenario.swaps_disks {
            let healed = self.progress(|world| Hosts::of(world).is_healed())?;
            let members = &self.oracle.core.last_configuration().members;
            ensure!(
                healed,
                "the cluster did not return to one member per address: {members:?}: {}",
                self.diagnostics()
            );
        }
        let healthy = self.wait_for_quiescence()?;
        self.check_responsive(&healthy)?;
        self.check_stale_disks_detected(PROGRESS_US)?;
        self.check_repairs(PROGRESS_US)?;
        self.check_version_raised(PROGRESS_US)?;
        // A rebuilt replica may now complete the replacement of another one, which is then removed.
        let serving = self.wait_for_quiescence()?;
        let rebuilt: Vec<ReplicaId> = serving.iter().copied().filter(|id| !healthy.contains(id)).collect();
        self.check_responsive(&rebuilt)?;
        let healthy = serving;
        let done = self.progress(|world| {
            let applied: Vec<_> = healthy.iter().map(|id| world.nodes[id].applied()).collect();
            let all_over = world.waiting.is_empty() && applied[0] >= world.oracle.visible_slot();
            all_over && applied.iter().all(|slot| *slot == applied[0])
        })?;
        ensure!(done, "healed replicas did not converge on the same slot");
        if self.random.percent(10) {
            self.check_no_leaks(&healthy)?;
        }
        self.check_end(&healthy)
    }

    /// Gets a replica running on a working disk, optionally with the newest execution version.
    pub(super) fn heal(&mut self, id: ReplicaId, upgrades: bool) -> Result<(), Violation> {
        let newest = self.nodes.values().map(|node| node.execution).max().unwrap_or(1);
        self.restore_disk(id);
        if self.node(id).execution < newest && upgrades {
            self.crash(id, false)?;
            self.node(id).execution = newest;
        }
        self.after(0, SimEvent::Start { at: id });
        self.after(0, SimEvent::Resume { at: id });
        Ok(())
    }

    /// Checks that each of these replicas serves writes and reads.
    fn check_responsive(&mut self, replicas: &[ReplicaId]) -> Result<(), Violation> {
        let files = (0..self.scenario.registers).map(|file| (Register::File(file), RegisterAction::Read));
        let rows = (0..self.scenario.registers).map(|row| (Register::Row(row), RegisterAction::Read));
        let reads: Vec<_> = files.chain(rows).chain([(Register::Database, RegisterAction::Read)]).collect();
        for id in replicas {
            let mut todo =
                vec![(Register::Row(0), RegisterAction::Write(0)), (Register::File(0), RegisterAction::Write(0))];
            todo.extend(reads.iter().copied());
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
        ensure!(done, "healthy replicas {replicas:?} did not respond: {}", self.diagnostics());
        Ok(())
    }

    /// Runs until `done` holds, and returns false on timeout. The timeout restarts whenever an entry is voided, because
    /// that involves the operator.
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

    /// Checks that the drivers do not leak timed-out requests.
    fn check_no_leaks(&mut self, healthy: &[ReplicaId]) -> Result<(), Violation> {
        self.run_until(self.time + ALL_TIMED_OUT_US, |_| false)?;
        for id in healthy {
            let load = self.nodes[id].process.as_ref().map(|process| process.driver.load()).unwrap_or_default();
            let empty = load == Load { batches: load.batches, ..Load::default() };
            ensure!(empty, "replica {id} leaked timed-out requests: {load:?}");
        }
        Ok(())
    }

    /// Waits until all membership changes have completed. Returns the healthy voters and read replicas.
    fn wait_for_quiescence(&mut self) -> Result<Vec<ReplicaId>, Violation> {
        let end = self.time + REQUEST_LIFETIME_US;
        self.run_until(end, |world| !world.operator.waits(world.time))?;
        let is_quiescent = self.progress(|world| world.is_quiescent() && world.unaware_of_removal().is_empty())?;
        let last = self.oracle.core.last_configuration();
        let healthy_ids = self.healthy_members();
        let serving = healthy_ids.into_iter().filter(|id| last.votes(*id) || last.is_reader(*id));
        let members = &last.members;
        let serving = serving.collect();
        ensure!(
            is_quiescent,
            "a healed majority of {members:?} ({:?}) did not complete its membership changes, or {:?} did not \
             learn of their removal: {}",
            last.epoch,
            self.unaware_of_removal(),
            self.diagnostics()
        );
        self.note(2_001, |_| format!("*** serving: {serving:?}"));
        Ok(serving)
    }

    /// Chooses which members to heal: at least a majority. The others stay down, paused or partitioned.
    fn choose_healthy(&mut self) -> Result<Vec<ReplicaId>, Violation> {
        let mut missing = self.lost();
        let members: Vec<ReplicaId> = self.oracle.core.last_configuration().members.keys().copied().collect();
        let needs_all = self.has_updates() || self.scenario.swaps_disks;
        while !needs_all && self.is_formed() && self.random.percent(50) {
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
            self.operator.left_broken.push(broken);
        }
        Ok(members.into_iter().filter(|id| !missing.contains(id)).collect())
    }

    /// Describes the pending requests and every replica's state, for failure messages.
    pub(super) fn diagnostics(&self) -> String {
        let mut lines = Vec::new();
        for client in self.clients.iter().filter(|client| client.script.is_some()) {
            if let ClientStage::Sending(request) | ClientStage::Waiting { request, .. } = &client.stage {
                let replica = client.script.as_ref().map(|(replica, _)| *replica);
                lines.push(format!("{replica:?} {:?} {:?} x{}", request.action, request.register, request.attempts));
            }
        }
        for node in self.nodes.values() {
            let status = node.process.as_ref().map(|process| process.driver.status());
            let state = status.map(|status| {
                let at = (status.commit, status.applied, status.last);
                format!("{} leader {:?} ballot {} {at:?}", status.phase.name(), status.leader, status.ballot)
            });
            lines.push(format!("replica {}: {}", node.id, state.unwrap_or_else(|| "down".to_owned())));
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
            ensure!(
                audit.contents == other.contents,
                "{first} and {id} differ:\n{}\n{}",
                audit.contents,
                other.contents
            );
        }
        let mut tokens = audit.tokens.clone();
        if self.scenario.has_tenants {
            // Branches duplicate a tenant's tokens and rollbacks remove them, so the model determines which took effect.
            let chosen = self.oracle.core.chosen().range(..=self.nodes[first].applied());
            tokens.extend(self.tenants.check(chosen, &audit.tenants)?.into_iter().map(|token| (token, 1)));
        }
        self.check_exactly_once(&tokens)?;
        self.check_transfers(audit)?;
        self.check_files(healthy, *first)?;
        for (register, operations) in &self.history.operations {
            if let Err(error) = linearizability::check(operations) {
                return Err(Violation(format!("{register:?}: {error}")));
            }
        }
        Ok(())
    }

    fn check_exactly_once(&self, tokens: &BTreeMap<u64, u32>) -> Result<(), Violation> {
        for (token, fate) in &self.history.fates {
            let count = tokens.get(token).copied().unwrap_or(0);
            let right = match fate {
                Fate::Acknowledged => count == 1,
                Fate::Refused => count == 0,
                Fate::Unknown => count <= 1,
            };
            ensure!(right, "request {token} ({fate:?}) took effect {count} times");
        }
        for (token, count) in tokens {
            ensure!(*count <= 1, "request {token} took effect {count} times");
        }
        Ok(())
    }

    /// Checks that every file referenced by the databases exists on a healthy voter.
    fn check_files(&self, healthy: &[ReplicaId], any: ReplicaId) -> Result<(), Violation> {
        let Some(process) = &self.nodes[&any].process else { return Ok(()) };
        for digest in process.machine.referenced().map_err(Violation)? {
            let mut voters = healthy.iter().filter(|id| self.oracle.core.last_configuration().votes(**id));
            let held = voters.any(|id| self.nodes[id].disk.blobs.holds(&digest));
            ensure!(held, "no healthy replica has file {digest}");
        }
        Ok(())
    }
}
