//! Periodic work of simulated replicas: they sync the state machine, cut the log, and fetch and drop blobs.

use std::collections::BTreeSet;

use d3b::{BlobReference, Digest, ReplicaId, Slot};
use d3b_driver::Event;
use d3b_driver::entries::{Needed, blob_of};
use d3b_paxos::Storage;
use d3b_paxos::types::Record;

use super::SimBug;
use super::machine::Machine;
use super::oracle::{Violation, demand};
use super::world::{Happening, World};

impl<M: Machine> World<M> {
    pub(super) fn upkeep(&mut self, id: ReplicaId) -> Result<(), Violation> {
        let time = self.time;
        let careless = self.planted == Some(SimBug::CarelessSweep);
        // That of real replicas is 15 minutes: far longer than the log takes to write a record, also on a slow disk.
        let grace = if careless { 0 } else { self.scenario.grace_us * self.nodes[&id].slowness };
        let pinned = self.pinned(id);
        let node = self.node(id);
        let start = node.starts;
        let now = node.now(time).ticks;
        let Some(process) = &mut node.process else { return Ok(()) };
        if !process.paused && !node.full {
            process.machine.checkpoint().map_err(Violation)?;
            process.retention.synced(process.machine.resume_after());
        }
        let paused = process.paused;
        if !paused {
            self.look_for_files(id)?;
            self.expire_offer(id);
            self.cut_if_due(id)?;
            self.scrub_if_due(id)?;
            self.tell_room(id)?;
        }
        let node = self.node(id);
        let Some(process) = &mut node.process else { return Ok(()) };
        if !paused {
            let status = process.driver.status();
            let files_of = |record: &Record| blob_of(record).into_iter().collect();
            let kept = process.retention.files(&node.disk.log, &files_of, (&status, now), None);
            match kept {
                Ok(Some(kept)) => {
                    let referenced: BTreeSet<_> =
                        process.machine.referenced().map_err(Violation)?.into_iter().collect();
                    let needed = |digest: &Digest| {
                        referenced.contains(digest) || !careless && (kept.contains(digest) || pinned.contains(digest))
                    };
                    let dropped = node.disk.blobs.collect(needed, grace, time);
                    let members: Vec<ReplicaId> =
                        status.members.iter().filter(|it| !it.is_reader).map(|it| it.id).collect();
                    self.demand_not_needed(id, &dropped, &members)?;
                }
                Ok(None) => {}
                Err(error) => return self.lose(id, &error.message),
            }
        }
        self.after(self.scenario.upkeep_us, Happening::Upkeep { at: id, start });
        Ok(())
    }

    /// Demands that the members that run have applied every entry that needs one of the dropped files, or have the file.
    fn demand_not_needed(
        &mut self,
        by: ReplicaId,
        dropped: &BTreeSet<Digest>,
        members: &[ReplicaId],
    ) -> Result<(), Violation> {
        if dropped.is_empty() || self.planted == Some(SimBug::CarelessSweep) {
            return Ok(());
        }
        let node = &self.nodes[&by];
        // Members that are behind the beginning of the log get a snapshot.
        let Some(base) = node.process.as_ref().map(|process| process.retention.base()) else { return Ok(()) };
        let Ok(records) = node.disk.log.read(base, Slot(u64::MAX), usize::MAX) else { return Ok(()) };
        for record in &records {
            let Some((Needed::ToApply, file)) = blob_of(record) else { continue };
            if !dropped.contains(&file.digest) {
                continue;
            }
            let behind = members.iter().filter_map(|id| self.nodes.get(id)).find(|node| {
                let process = node.process.as_ref();
                let lacks = !node.is_lost() && !node.disk.blobs.holds(&file.digest);
                process.is_some_and(|process| lacks && process.machine.applied() < record.slot)
            });
            if let Some(node) = behind {
                demand!(false, "{by} drops the file of slot {}, which {} has yet to apply", record.slot, node.id);
            }
        }
        Ok(())
    }

    /// Tells the driver how many files are missing here, and fetches them. After a start, and on a learner, it searches
    /// the databases for them. Otherwise it knows the files that are being fetched.
    fn look_for_files(&mut self, id: ReplicaId) -> Result<(), Violation> {
        let node = self.node(id);
        let Some(process) = &mut node.process else { return Ok(()) };
        let has_role = process.driver.status().has_its_role(id);
        // A file that was overwritten or deleted meanwhile is not needed any more.
        let referenced: BTreeSet<Digest> = process.machine.referenced().map_err(Violation)?.into_iter().collect();
        process.wanted.retain(|digest| !node.disk.blobs.holds(digest) && referenced.contains(digest));
        let missing: Vec<Digest> = if process.look_up || !has_role {
            referenced.into_iter().filter(|digest| !node.disk.blobs.holds(digest)).collect()
        } else {
            process.wanted.iter().copied().collect()
        };
        process.look_up &= !(missing.is_empty() && has_role);
        let count = missing.len() as u64;
        let news = process.told_wanting.replace(count) != Some(count);
        for digest in missing {
            self.prefetch(id, BlobReference { digest, size: 8 })?;
        }
        if news { self.event(id, Event::MissingFiles(Some(count))) } else { Ok(()) }
    }

    /// Asks the driver to cut the log if it holds more than it has to.
    fn cut_if_due(&mut self, id: ReplicaId) -> Result<(), Violation> {
        let Some(retain) = self.scenario.retain else { return Ok(()) };
        let offered = self.offered_slot(id);
        let node = self.node(id);
        let Some(process) = &mut node.process else { return Ok(()) };
        let wanted = Slot(node.disk.log.get().last().0.saturating_sub(retain));
        let Some(base) = process.retention.cut(wanted, offered) else { return Ok(()) };
        self.event(id, Event::CutDue(base))
    }

    /// Fetches a file that an entry names from any replica that has it.
    pub(super) fn prefetch(&mut self, id: ReplicaId, reference: BlobReference) -> Result<(), Violation> {
        let holders = self.nodes.values().filter(|node| node.id != id && node.disk.blobs.holds(&reference.digest));
        let holders: Vec<ReplicaId> = holders.map(|node| node.id).collect();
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
            return self.answer(id, Event::BlobFetched { from, reference, result: Ok(()) });
        }
        let Some(process) = &mut node.process else { return Ok(()) };
        if !process.fetching.insert((from, reference.digest)) {
            if offered {
                return self.answer(id, Event::BlobUnderWay { from, reference });
            }
        } else {
            let delay = 2 * self.network.delay() + self.random.around(2_000);
            self.after(delay, Happening::Fetched { at: id, start, from, reference, offered });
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
        let up = self.network.is_up((id, from), time) && self.network.is_up((from, id), time);
        let held = self.nodes[&from].process.is_some() && self.nodes[&from].disk.blobs.holds(&reference.digest);
        let node = self.node(id);
        let result = if !up || !held {
            Err("the connection failed".to_owned())
        } else if flipped {
            Err("the digest does not match".to_owned())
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
