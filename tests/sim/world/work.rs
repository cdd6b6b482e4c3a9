//! Simulates a replica's log writer and state machine: persists batches and applies chosen entries.

use d3b::{ReplicaId, Slot};
use d3b_driver::entries::{Needed, chosen_entry};
use d3b_driver::{ApplyReport, Event};
use d3b_paxos::Storage;

use super::blobs::blob_of;
use super::machine::Machine;
use super::node::Node;
use super::oracle::{Violation, ensure};
use super::snapshots::configuration_of;
use super::tenants::HeldBlobs;
use super::upgrades::executed_by;
use super::world::{SimEvent, World};

/// Retry interval for an entry that is waiting for a file.
const FETCH_RETRY_US: u64 = 20_000;

/// Interval between free space checks on a full disk.
const DISK_FULL_RETRY_US: u64 = 20_000;

impl<M: Machine> World<M> {
    // The log.

    pub(super) fn written(&mut self, id: ReplicaId) -> Result<(), Violation> {
        let node = self.node(id);
        if node.log_waits {
            // The log retries until there is free space.
            return Ok(());
        }
        if node.fails_next_sync {
            // After a failed sync, the disk contents are unknown. The process must exit instead of retrying.
            node.fails_next_sync = false;
            self.note(500 + u64::from(id.0), |_| format!("{id} exits after a failed sync"));
            self.crash(id, false)?;
            let delay = self.random.between(10_000, 1_000_000);
            self.after(delay, SimEvent::Start { at: id });
            return Ok(());
        }
        let Some(process) = &mut node.process else { return Ok(()) };
        let Some(batch) = process.writing.take() else { return Ok(()) };
        let proof = node.disk.log.write(&batch);
        // Records on a stale disk do not count as accepted.
        let chosen = if node.outdated { None } else { self.oracle.written(id, &batch)? };
        if let Some(ballot) = chosen.filter(|_| std::mem::take(&mut self.ambush)) {
            self.kill_leader_on_choice(ballot.replica)?;
        }
        let voids = batch.configuration.as_ref().is_some_and(|adopted| adopted.voided.slots().next().is_some());
        self.event(id, Event::Durable(proof))?;
        // The replica has learned of a voided entry, and must reject it even if it crashes before the rejection is
        // durable.
        if voids && self.random.percent(30) {
            self.crash(id, false)?;
            let delay = self.random.between(1_000, 100_000);
            self.after(delay, SimEvent::Start { at: id });
        }
        Ok(())
    }

    // The state machine.

    pub(super) fn apply_later(&mut self, id: ReplicaId) {
        let delay = self.random.around(self.scenario.apply_us);
        let start = self.node(id).starts;
        self.after(delay, SimEvent::Apply { at: id, start });
    }

    pub(super) fn apply(&mut self, id: ReplicaId) -> Result<(), Violation> {
        let count = self.random.between(1, 20);
        let node = self.nodes.get_mut(&id).expect("unknown replica");
        let Some(process) = node.process.as_mut().filter(|process| !process.paused) else {
            // The process is paused; retry later.
            self.after(20_000, SimEvent::Apply { at: id, start: self.nodes[&id].starts });
            return Ok(());
        };
        let Some(end) = process.to_apply else { return Ok(()) };
        if node.full {
            self.after(DISK_FULL_RETRY_US, SimEvent::Apply { at: id, start: self.nodes[&id].starts });
            return Ok(());
        }
        let next = process.machine.applied().next();
        let held = process.hold.slots.iter().filter(|slot| **slot >= next).min();
        let unheld = held.map_or(end, |held| end.min(held.previous()));
        if unheld < next {
            self.apply_later(id);
            return Ok(());
        }
        let upto = node.deaths.together(next, unheld.min(Slot(next.0 + count - 1)));
        let records = match node.disk.log.read(next, upto, usize::MAX) {
            Ok(records) => records,
            Err(error) => return self.lose(id, &error.message),
        };
        ensure!(
            records.len() as u64 == upto.0 + 1 - next.0,
            "{id} must apply slots {next} to {upto}, but some are missing from its log"
        );
        for record in &records {
            self.oracle.core.applies(id, record)?;
        }
        let entries = records.iter().map(|record| chosen_entry(record, process.voided.contains(&record.slot)));
        let interval = self.scenario.differing_interval;
        let mut entries: Vec<_> = entries.map(|entry| executed_by(node.release, interval, entry)).collect();
        match entries
            .iter()
            .position(|entry| !node.immune_to.contains(&entry.slot) && process.machine.is_poison(entry, id))
        {
            Some(0) => return self.crash_on_poison(id, next..=upto),
            // A later entry is poison; apply the entries before it.
            Some(before) => entries.truncate(before),
            None => {}
        }
        let blobs = HeldBlobs { disk: &node.disk.blobs, tenants: &self.tenants };
        let progress = match process.machine.apply(&entries, &blobs) {
            Ok(progress) => progress,
            Err(why) => return self.exit_for_upgrade(id, &why),
        };
        let applied = process.machine.applied();
        let newest = entries.iter().filter(|entry| entry.command.is_some() && entry.slot <= applied);
        let newest = newest.map(|entry| entry.execution).max().unwrap_or(0);
        ensure!(
            newest <= node.execution,
            "{id} applied an entry of version {newest} but only supports {}",
            node.execution
        );
        records.iter().filter_map(configuration_of).filter(|it| it.slot <= applied).for_each(|it| process.learn(&it));
        let finished = applied >= end;
        if finished {
            process.to_apply = None;
        }
        let settled = process.machine.settled();
        let report =
            ApplyReport::new(process.identity, settled, process.machine.committed(), progress.applied, finished);
        let diverged = node.diverged;
        for (database, slot, chain) in report.fingerprints.iter().filter(|_| !diverged && interval.is_none()) {
            self.oracle.fingerprint(id, *database, *slot, *chain)?;
        }
        let needs = progress.needs_blob.map(|(_, file)| file);
        let named = records.iter().filter(|record| record.slot <= applied).filter_map(blob_of);
        let missing = named.filter(|(needed, _)| *needed == Needed::Later).map(|(_, reference)| reference);
        let missing: Vec<_> = missing.filter(|reference| !node.disk.blobs.holds(&reference.digest)).collect();
        process.wanted.extend(missing.iter().map(|reference| reference.digest));
        for reference in missing {
            self.prefetch(id, reference)?;
        }
        self.event(id, Event::Applied(report))?;
        let reads = self.node(id).process.as_mut().map(|process| std::mem::take(&mut process.reads));
        for (ticket, slot) in reads.unwrap_or_default() {
            let result = if self.node(id).awaits_rebuild { Err(d3b_driver::Unavailable::NoQuorum) } else { Ok(slot) };
            self.read_done(id, ticket, result)?;
        }
        match needs {
            // The engine resumes once the file has been fetched from a peer.
            Some(file) => {
                let can_serve = |node: &Node<M>| {
                    let is_reachable =
                        node.id != id && node.is_awake() && self.network.is_connected(id, node.id, self.time);
                    is_reachable && node.disk.blobs.holds(&file.digest)
                };
                let held = self.nodes.values().any(can_serve);
                if held {
                    self.prefetch(id, file)?;
                } else {
                    self.event(id, Event::FileUnavailable(applied.next()))?;
                }
                let start = self.node(id).starts;
                self.after(FETCH_RETRY_US, SimEvent::Apply { at: id, start });
            }
            None if !finished => self.apply_later(id),
            None => {}
        }
        Ok(())
    }

    /// Exits because this build cannot apply an entry, then restarts with a newer build.
    fn exit_for_upgrade(&mut self, id: ReplicaId, why: &str) -> Result<(), Violation> {
        let newest = self.nodes.values().map(|node| node.execution).max().unwrap_or(1);
        ensure!(self.node(id).execution < newest, "{id} failed to apply a chosen entry: {why}");
        let why = why.to_owned();
        self.note(600 + u64::from(id.0), |_| format!("{id} stops: {why}"));
        self.crash(id, false)?;
        self.node(id).execution = newest;
        let delay = self.random.between(10_000, 500_000);
        self.after(delay, SimEvent::Start { at: id });
        Ok(())
    }
}
