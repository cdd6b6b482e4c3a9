//! Periodic maintenance on simulated replicas: checkpoints, log compaction, and blob fetching and collection.

use std::collections::BTreeSet;

use d3b::{BlobReference, Digest, ReplicaId, Slot};
use d3b_driver::Event;
use d3b_driver::entries::{Needed, blob_named_by, operation_on_files};
use d3b_paxos::Storage;
use d3b_paxos::types::Record;

use super::SimMutant;
use super::machine::Machine;
use super::oracle::{Violation, ensure};
use super::world::{SimEvent, World};

/// Returns the blob that a record references.
pub(super) fn blob_of(record: &Record) -> Option<(Needed, BlobReference)> {
    blob_named_by(&operation_on_files(record)?)
}

impl<M: Machine> World<M> {
    pub(super) fn maintain(&mut self, id: ReplicaId) -> Result<(), Violation> {
        let time = self.time;
        let careless = self.mutant == Some(SimMutant::CarelessSweep);
        // In production the grace period is 15 minutes, far longer than a log write takes even on a slow disk.
        let grace = if careless { 0 } else { self.scenario.grace_us * self.nodes[&id].slowness };
        let pinned = self.pinned(id);
        let node = self.node(id);
        let start = node.starts;
        let now = node.now(time);
        let Some(process) = &mut node.process else { return Ok(()) };
        if !process.paused && !node.full {
            let deleted = process.machine.checkpoint().map_err(Violation)?;
            process.retention.synced(process.machine.resume_after());
            // This event has no effects. `World::event` would draw random numbers, and so change every regression seed's run.
            let event = Event::Checkpointed { durable: process.retention.durable(), deleted };
            process.driver.handle(now, event).map_err(|error| error.message)?;
        }
        let paused = process.paused;
        if !paused {
            self.fetch_missing_files(id)?;
            self.expire_offer(id);
            self.cut_if_due(id)?;
            self.scrub_if_due(id)?;
            self.report_free_space(id)?;
        }
        let node = self.node(id);
        let Some(process) = &mut node.process else { return Ok(()) };
        if !paused {
            let status = process.driver.status();
            let files_of = |record: &Record| blob_of(record).into_iter().collect();
            let retained = process.retention.files(&node.disk.log, &files_of, &status, now.ticks, None, None);
            match retained {
                Ok(Some(retained)) => {
                    let referenced: BTreeSet<_> =
                        process.machine.referenced().map_err(Violation)?.into_iter().collect();
                    let needed = |digest: &Digest| {
                        referenced.contains(digest)
                            || !careless && (retained.contains(digest) || pinned.contains(digest))
                    };
                    let dropped = node.disk.blobs.collect(needed, grace, time);
                    let members: Vec<ReplicaId> =
                        status.members.iter().filter(|it| !it.is_reader).map(|it| it.id).collect();
                    self.check_not_needed(id, &dropped, &members)?;
                }
                Ok(None) => {}
                Err(error) => return self.lose(id, &error.message),
            }
        }
        self.after(self.scenario.maintenance_us, SimEvent::Maintenance { at: id, start });
        Ok(())
    }

    /// Checks that no running member still needs one of the collected files to apply an entry.
    fn check_not_needed(
        &mut self,
        by: ReplicaId,
        dropped: &BTreeSet<Digest>,
        members: &[ReplicaId],
    ) -> Result<(), Violation> {
        if dropped.is_empty() || self.mutant == Some(SimMutant::CarelessSweep) {
            return Ok(());
        }
        let node = &self.nodes[&by];
        // Members that are behind the start of the log get a snapshot instead.
        let Some(base) = node.process.as_ref().map(|process| process.retention.base()) else { return Ok(()) };
        let Ok(records) = node.disk.log.read(base, Slot(u64::MAX), usize::MAX) else { return Ok(()) };
        for record in &records {
            let Some((Needed::ToApply, file)) = blob_of(record) else { continue };
            if !dropped.contains(&file.digest) {
                continue;
            }
            let behind = members.iter().filter_map(|id| self.nodes.get(id)).find(|node| {
                let process = node.process.as_ref();
                let is_missing = !node.is_lost() && !node.disk.blobs.holds(&file.digest);
                process.is_some_and(|process| is_missing && process.machine.applied() < record.slot)
            });
            if let Some(node) = behind {
                ensure!(
                    false,
                    "{by} collected the file of slot {}, which {} has not applied yet",
                    record.slot,
                    node.id
                );
            }
        }
        Ok(())
    }

    /// Fetches missing files and reports their number to the driver. Scans the databases after a restart and on a
    /// learner; otherwise uses the list of pending fetches.
    fn fetch_missing_files(&mut self, id: ReplicaId) -> Result<(), Violation> {
        let node = self.node(id);
        let Some(process) = &mut node.process else { return Ok(()) };
        let has_role = process.driver.status().has_final_role(id);
        // Files that have since been overwritten or deleted are no longer needed.
        let referenced: BTreeSet<Digest> = process.machine.referenced().map_err(Violation)?.into_iter().collect();
        process.wanted.retain(|digest| !node.disk.blobs.holds(digest) && referenced.contains(digest));
        let missing: Vec<Digest> = if process.needs_scan || !has_role {
            referenced.into_iter().filter(|digest| !node.disk.blobs.holds(digest)).collect()
        } else {
            process.wanted.iter().copied().collect()
        };
        process.needs_scan &= !(missing.is_empty() && has_role);
        let count = missing.len() as u64;
        // The driver uses the slot only on a learner.
        let scanned = if has_role { Slot::ZERO } else { process.machine.applied() };
        let changed = process.reported_missing.replace((count, scanned)) != Some((count, scanned));
        for digest in missing {
            self.prefetch(id, BlobReference { digest, size: 8 })?;
        }
        if changed {
            self.event(id, Event::MissingFiles { count: Some(count), scanned, is_audited: true })
        } else {
            Ok(())
        }
    }

    /// Asks the driver to compact the log if it exceeds the retention limit.
    fn cut_if_due(&mut self, id: ReplicaId) -> Result<(), Violation> {
        let Some(retain) = self.scenario.retain else { return Ok(()) };
        let offered = self.offered_slot(id);
        let node = self.node(id);
        let Some(process) = &mut node.process else { return Ok(()) };
        let wanted = Slot(node.disk.log.get().last().0.saturating_sub(retain));
        let Some(base) = process.retention.cut(wanted, offered) else { return Ok(()) };
        self.event(id, Event::CompactionDue(base))
    }

    /// Fetches a file from any replica that has it.
    pub(super) fn prefetch(&mut self, id: ReplicaId, reference: BlobReference) -> Result<(), Violation> {
        let holders = self.nodes.values().filter(|node| node.id != id && node.disk.blobs.holds(&reference.digest));
        let holders: Vec<ReplicaId> =
            holders.map(|node| node.id).filter(|holder| self.network.is_addressable(*holder)).collect();
        if holders.is_empty() {
            return Ok(());
        }
        let from = *self.random.pick(&holders);
        self.fetch(id, from, reference, false)
    }

    pub(super) fn fetch(
        &mut self,
        id: ReplicaId,
        from: ReplicaId,
        reference: BlobReference,
        offered: bool,
    ) -> Result<(), Violation> {
        let time = self.time;
        let node = self.node(id);
        let start = node.starts;
        if offered && !node.full && node.disk.blobs.renew(&reference.digest, time) {
            return self.complete(id, Event::BlobFetched { from, reference, result: Ok(()) });
        }
        let Some(process) = &mut node.process else { return Ok(()) };
        if !process.fetching.insert((from, reference.digest)) {
            if offered {
                return self.complete(id, Event::BlobFetching { from, reference });
            }
        } else {
            let usual = if offered { 2_000 } else { self.scenario.prefetch_us };
            let delay = 2 * self.network.delay() + self.random.around(usual);
            self.after(delay, SimEvent::Fetched { at: id, start, from, reference, offered });
        }
        Ok(())
    }

    pub(super) fn fetched(
        &mut self,
        id: ReplicaId,
        from: ReplicaId,
        reference: BlobReference,
        offered: bool,
    ) -> Result<(), Violation> {
        let time = self.time;
        let flipped = self.flips_blobs && self.random.percent(30);
        let up = self.network.is_connected(id, from, time);
        let held = self.nodes[&from].process.is_some() && self.nodes[&from].disk.blobs.holds(&reference.digest);
        let node = self.node(id);
        let result = if !up || !held {
            Err("the connection failed".to_owned())
        } else if flipped {
            Err("digest mismatch".to_owned())
        } else if node.full {
            Err("the disk is full".to_owned())
        } else {
            node.disk.blobs.put(reference, time);
            Ok(())
        };
        if let Some(process) = &mut node.process {
            process.fetching.remove(&(from, reference.digest));
        }
        if offered { self.event(id, Event::BlobFetched { from, reference, result }) } else { Ok(()) }
    }
}
