//! Starting, pausing and crashing simulated processes.

use std::collections::BTreeSet;

use d3b::{ReplicaId, Slot};
use d3b_driver::{Driver, Event, Phase, Process, Repair, SerialCounter, Start};
use d3b_paxos::CoreSettings;
use d3b_paxos::types::Ticks;

use super::disk::Disk;
use super::healing::Contacts;
use super::host::SimHost;
use super::machine::Machine;
use super::node::{Node, SimDriver, SimProcess};
use super::oracle::{Violation, ensure};
use super::poison::OPERATOR_DELAY_US;
use super::world::{SimEvent, World};

impl<M: Machine> World<M> {
    /// Writes the founding configuration to every disk, as if the cluster had formed before the run.
    pub fn form(&mut self) {
        let founding = self.oracle.core.last_configuration().clone();
        for node in self.nodes.values_mut() {
            node.disk.log.get_mut().form(founding.clone());
        }
    }

    /// Starts a process, unless one is running or the replica must stay down.
    pub(super) fn start(&mut self, id: ReplicaId) -> Result<(), Violation> {
        let seed = self.random.word();
        let incarnation = self.random.word();
        let time = self.time;
        let mutant = self.mutant;
        let node = self.node(id);
        if node.process.is_some() || node.stopped {
            return Ok(());
        }
        if !self.install(id)? {
            self.note(1_300 + u64::from(id.0), |_| format!("{id} crashes while installing a snapshot"));
            let delay = self.random.between(1_000, 500_000);
            self.after(delay, SimEvent::Start { at: id });
            return Ok(());
        }
        let copies = self.random.percent(20);
        let has_locks = self.scenario.transfers_percent > 0;
        let node = self.node(id);
        if copies && !node.is_lost() && !node.needs_rebuild() {
            node.copy = M::copy_of(&node.image).map(|image| (node.disk.copy(), image));
        }
        node.starts += 1;
        let start = node.starts;
        let lane_order = u64::from(id.0) << 32 | start;
        let mut machine = M::open(&mut node.image, id, node.execution, lane_order, mutant).map_err(Violation)?;
        let stall = node.find_stall(&mut machine);
        let last = node.disk.log.get().last();
        let applied = machine.resume_after();
        let startup = Start { stall, ..self.startup(&self.nodes[&id], &self.nodes[&id].disk, applied, seed) };
        let node = self.node(id);
        // As in `d3bd`, a reply to an earlier process must not match a new ticket. Only a request that waits for a write
        // lock gets such a late reply.
        let next_ticket = if has_locks { start << 32 } else { 0 };
        let pace = node.pace;
        let execution = node.execution;
        let corrupt = machine.corrupt();
        let now = d3b_paxos::types::Now { ticks: Ticks(0), ..node.now(time) };
        let driver = Driver::new(startup, node.disk.log.clone(), now);
        self.oracle.runs(id, execution);
        let node = self.node(id);
        let driver: SimDriver = match driver {
            Ok(driver) => driver,
            Err(error) => return self.lose(id, &error.message),
        };
        let phase = driver.status().phase;
        let is_excluded = matches!(phase, Phase::Quarantined { .. } | Phase::Evicted { .. });
        ensure!(node.quarantined.is_none() || is_excluded, "{id} is quarantined but started as a {}", phase.name());
        let retention = driver.retention();
        node.process = Some(SimProcess {
            driver,
            // A slow client outlasts only the first of these.
            transactions: SimHost::new(Ticks(if seed.is_multiple_of(3) { 1_000 } else { 4_000 })),
            machine,
            identity: Process { replica: id, incarnation },
            started_at: time,
            pace,
            writing: None,
            adopted: node.disk.log.get().configuration(),
            taking: None,
            fetches_snapshot: false,
            wanted: BTreeSet::new(),
            reported_missing: None,
            needs_scan: true,
            retention,
            reads: Vec::new(),
            to_apply: None,
            voided: Vec::new(),
            hold: d3b::entry::Hold::default(),
            tick_at: None,
            next_ticket,
            serials: SerialCounter::default(),
            unsettled: false,
            fetching: BTreeSet::new(),
            held: Vec::new(),
            paused: false,
            scrub_at: 0,
            contacts: Contacts::default(),
        });
        self.note(2 + u64::from(id.0), |_| format!("{id} starts"));
        if stall.is_some() {
            self.after(OPERATOR_DELAY_US, SimEvent::OperatorCheck { at: id, start });
        }
        // As in production, a fresh disk first scans for missing files while its databases are still empty.
        let is_fresh = self.scenario.swaps_disks && last == Slot::ZERO;
        let jitter = if is_fresh { 0 } else { self.random.below(self.scenario.maintenance_us) };
        self.after(jitter, SimEvent::Maintenance { at: id, start });
        if !corrupt.is_empty() {
            self.complete(id, Event::Corrupt(corrupt))?;
        }
        self.settle(id)
    }

    /// Returns what a driver finds at startup on `disk`, whose state machine has applied this much.
    pub(super) fn startup(&self, node: &Node<M>, disk: &Disk, applied: Slot, seed: u64) -> Start {
        let settings = CoreSettings {
            id: node.id,
            disk: disk.id,
            heartbeat: Ticks(50),
            election_timeout_min: Ticks(300),
            election_timeout_max: Ticks(600),
            seed,
            inflight_bytes_max: self.scenario.inflight_bytes_max,
            message_bytes_max: self.scenario.message_bytes_max,
            clock_ahead_ms_max: 10_000,
        };
        Start {
            settings,
            execution: node.execution,
            sqlite: node.release,
            upgrade_marker: node.upgrade_marker,
            joins: node.joins,
            repair: Repair { quarantined: node.quarantined.clone(), auto: self.scenario.auto_rebuild },
            replicas: node.seed_peers.clone(),
            configuration: disk.log.get().configuration(),
            commit_durable: disk.log.get().held(),
            promised: disk.log.get().promised(),
            base: disk.log.get().base(),
            last: disk.log.get().last(),
            applied,
            durable: applied,
            starts: disk.starts.clone(),
            start_lifetime: Ticks(2_000),
            stall: None,
        }
    }

    /// Kills a process. The in-flight log batch may or may not reach the disk. A power failure may also lose the state
    /// machine's unsynced data.
    pub(super) fn crash(&mut self, id: ReplicaId, power_cut: bool) -> Result<(), Violation> {
        let written = self.random.percent(50);
        let mut random = self.random.fork();
        let node = self.node(id);
        node.mark = if power_cut { None } else { node.applying() };
        node.boots += u64::from(power_cut);
        let Some(process) = node.process.take() else { return Ok(()) };
        node.answered = process.machine.applied();
        node.forced = false;
        drop(process.transactions);
        process.machine.crash(&mut node.image, power_cut, &mut random);
        if let Some(batch) = process.writing.filter(|_| written) {
            let _ = node.disk.log.write(&batch);
            if !node.outdated {
                self.oracle.written(id, &batch)?;
            }
        }
        self.note(100 + u64::from(id.0), |_| {
            format!("{id} crashes{}", if power_cut { " (power failure)" } else { "" })
        });
        self.connections_break(id);
        self.abandon_clients(id);
        Ok(())
    }

    /// Most reachable peers soon see their connection to the crashed process reset.
    fn connections_break(&mut self, id: ReplicaId) {
        for peer in self.ids().into_iter().filter(|peer| *peer != id) {
            if self.network.is_up((id, peer), self.time) && self.random.percent(70) {
                let delay = self.network.delay();
                self.after(delay, SimEvent::Reset { at: peer, peer: id });
            }
        }
    }

    /// Stops a replica permanently because it cannot read its log. It must not vote as if the log were empty.
    pub(super) fn lose(&mut self, id: ReplicaId, why: &str) -> Result<(), Violation> {
        let why = why.to_owned();
        ensure!(self.node(id).corrupt, "{id} failed to read an intact log: {why}");
        self.node(id).stopped = true;
        self.note(200 + u64::from(id.0), |_| format!("{id} stops permanently: {why}"));
        self.crash(id, false)
    }

    pub(super) fn resume(&mut self, id: ReplicaId) -> Result<(), Violation> {
        let node = self.node(id);
        let Some(process) = node.process.as_mut().filter(|process| process.paused) else { return Ok(()) };
        process.paused = false;
        let held = std::mem::take(&mut process.held);
        self.note(300 + u64::from(id.0), |_| format!("{id} resumes"));
        for event in held {
            self.event(id, event)?;
        }
        self.settle(id)
    }
}
