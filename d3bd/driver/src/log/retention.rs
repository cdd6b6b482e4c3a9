//! Retention policy for log records and files that other members may still need.
//!
//! 1. The log keeps every record that is not yet durable in all local databases. It also keeps the record at each
//!    published snapshot's slot, because a replica that installs the snapshot starts its log with that record.
//! 2. A file that no row references is kept while any entry that references it is not yet durably applied locally.
//! 3. A file that is required to apply an entry, such as an uploaded database, is kept until every member has applied
//!    that entry, since no other replica may have it. It may be deleted earlier if the entry has been compacted,
//!    because lagging members then install a snapshot. Read replicas are not waited for: they install a snapshot if the
//!    file is gone, so it is also kept while a published snapshot precedes its entry. A backup needs all files for the
//!    entries that it has yet to copy.
//! 4. Only a [settled](DriverStatus::settled_at) replica deletes files. On any other replica, an entry that references
//!    a file may still be in flight.

use std::collections::{BTreeMap, HashSet};

use d3b::{BlobReference, Digest, ReplicaId, Slot, mutant};
use d3b_paxos::types::{Record, Ticks};
use d3b_paxos::{Storage, StorageError};

use crate::DriverStatus;
use crate::entries::Needed;

/// The size of each log read, in bytes.
const CHUNK_BYTES: usize = 4 << 20;
/// The maximum number of log bytes that one call to [`Retention::files`] scans for rule 3.
const SCAN_BYTES: usize = 32 << 20;

/// Returns the files that a record references.
pub type FilesOf<'a> = &'a dyn Fn(&Record) -> Vec<(Needed, BlobReference)>;

/// The retention policy, with cached log scan results.
#[derive(Debug)]
pub struct Retention {
    me: ReplicaId,
    /// Every entry up to this slot is durable in every local database.
    durable: Slot,
    /// The first slot in the log, after any compaction in progress.
    base: Slot,
    /// The files that each entry references. Covers slots above `after`, up to and including `upto`.
    referenced: BTreeMap<Slot, Vec<(Needed, BlobReference)>>,
    after: Slot,
    upto: Slot,
}

impl Retention {
    pub(crate) fn new(me: ReplicaId, base: Slot, durable: Slot) -> Retention {
        Retention { me, durable, base, referenced: BTreeMap::new(), after: Slot::ZERO, upto: Slot::ZERO }
    }

    /// Every entry up to this slot is durable in every local database.
    #[must_use]
    pub fn durable(&self) -> Slot {
        self.durable
    }

    /// The first slot in the log, after any compaction in progress.
    #[must_use]
    pub fn base(&self) -> Slot {
        self.base
    }

    /// Records that the databases were synced up to `durable`.
    pub fn synced(&mut self, durable: Slot) {
        self.durable = durable;
    }

    /// Advances the log base as close to `wanted` as is safe. Returns the new base, or `None` if the log cannot be
    /// compacted. `published` is the lowest slot of any snapshot that is published or in progress.
    pub fn cut(&mut self, wanted: Slot, published: Option<Slot>) -> Option<Slot> {
        let durable = if mutant!(TruncateAboveDurable) { Slot(self.durable.0 + 10) } else { self.durable };
        let base = wanted.min(durable).min(published.unwrap_or(durable));
        if base <= self.base {
            return None;
        }
        self.base = base;
        Some(base)
    }

    /// Returns the slot up to which all other members, except read replicas, are known to have applied the log.
    #[must_use]
    pub fn applied_by_others(&self, status: &DriverStatus) -> Slot {
        let others = status.members.iter().filter(|member| member.id != self.me && !member.is_reader);
        others.map(|member| member.applied.unwrap_or(Slot::ZERO)).min().unwrap_or(Slot(u64::MAX))
    }

    /// Returns the [durable](Self::durable) slot if all other members, including read replicas, have applied it. None of
    /// them then needs a record that this replica could compact now, or the file of an entry that is not parked.
    #[must_use]
    pub fn caught_up(&self, status: &DriverStatus) -> Option<Slot> {
        let mut others = status.members.iter().filter(|member| member.id != self.me);
        others.all(|member| member.applied >= Some(self.durable)).then_some(self.durable)
    }

    /// Returns the files that must be kept even though no row references them. Returns `None` if no file may be deleted
    /// now, or if the log scan is incomplete, in which case the next call resumes it. `copied` is the first slot needed
    /// by a log copy in progress, and `published` the slot of the published snapshot.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be read.
    pub fn files(
        &mut self,
        log: &impl Storage,
        files_of: FilesOf<'_>,
        status: &DriverStatus,
        now: Ticks,
        copied: Option<Slot>,
        published: Option<Slot>,
    ) -> Result<Option<HashSet<Digest>>, StorageError> {
        if !status.is_settled(now) {
            return Ok(None);
        }
        // During a SQLite upgrade, the driver may compact less than was requested.
        let base = if status.sqlite.is_authoritative { self.base } else { status.base };
        let after = self.applied_by_others(status).max(base.previous());
        let after = copied.into_iter().chain(published).fold(after, |after, slot| after.min(slot.max(base).previous()));
        let after = if mutant!(UploadDeletedEarly) { self.durable } else { after };
        if !self.scan(log, files_of, after)? {
            return Ok(None);
        }
        let mut retained = HashSet::new();
        for (slot, files) in &self.referenced {
            let is_copied = copied.is_some_and(|first| first <= *slot);
            let kept = files.iter().filter(|(needed, _)| is_copied || *needed == Needed::ToApply);
            retained.extend(kept.map(|(_, file)| file.digest));
        }
        let mut next = self.durable.next();
        loop {
            let records = log.read(next, Slot(u64::MAX), CHUNK_BYTES)?;
            let Some(last) = records.last().map(|record| record.slot) else { return Ok(Some(retained)) };
            retained.extend(records.iter().flat_map(files_of).map(|(_, file)| file.digest));
            next = last.next();
        }
    }

    /// Collects the files for rule 3 from entries above `after`, skipping entries that an earlier call has scanned.
    /// Returns false if the scan limit was reached.
    fn scan(&mut self, log: &impl Storage, files_of: FilesOf<'_>, after: Slot) -> Result<bool, StorageError> {
        if after >= self.durable {
            self.referenced.clear();
            self.after = self.durable;
            self.upto = self.durable;
            return Ok(true);
        }
        if after < self.after || after > self.upto {
            // The cache covers a different range, for example because a member that is further behind has reported in.
            self.referenced.clear();
            self.upto = after;
        }
        self.after = after;
        self.referenced = self.referenced.split_off(&after.next());
        let mut remaining = SCAN_BYTES;
        while self.upto < self.durable {
            if remaining == 0 {
                return Ok(false);
            }
            let records = log.read(self.upto.next(), self.durable, CHUNK_BYTES)?;
            let Some(last) = records.last().map(|record| record.slot) else { break };
            for record in &records {
                remaining = remaining.saturating_sub(record.entry.size());
                let files = files_of(record);
                self.referenced.extend((!files.is_empty()).then_some((record.slot, files)));
            }
            self.upto = last;
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use d3b_paxos::types::{Ballot, Entry, Payload, Stamp};

    use super::*;

    /// A log in which every third entry needs a file.
    struct Uploads;

    fn file(slot: Slot) -> BlobReference {
        BlobReference { digest: Digest::of(&slot.0.to_le_bytes()), size: 8 }
    }

    fn files_of(record: &Record) -> Vec<(Needed, BlobReference)> {
        if record.slot.0.is_multiple_of(3) { vec![(Needed::ToApply, file(record.slot))] } else { Vec::new() }
    }

    impl Storage for Uploads {
        fn read(&self, from: Slot, upto: Slot, _: usize) -> Result<Vec<Record>, StorageError> {
            let entry = Entry { stamp: Stamp::default(), payload: Payload::Noop };
            let record = |slot| Record { slot: Slot(slot), ballot: Ballot::ZERO, entry: entry.clone() };
            Ok((from.0..=upto.0).take(4).map(record).collect())
        }
    }

    #[track_caller]
    fn check(retention: &mut Retention, after: u64, durable: u64, expected: &[u64]) {
        retention.synced(Slot(durable));
        assert!(retention.scan(&Uploads, &files_of, Slot(after)).unwrap());
        assert_eq!(retention.referenced.keys().map(|slot| slot.0).collect::<Vec<_>>(), expected);
        assert!(retention.referenced.iter().all(|(slot, found)| *found == [(Needed::ToApply, file(*slot))]));
    }

    #[test]
    fn finds_files_for_entries_not_applied_everywhere() {
        let mut retention = Retention::new(ReplicaId(1), Slot(1), Slot::ZERO);
        check(&mut retention, 0, 10, &[3, 6, 9]);
        check(&mut retention, 0, 12, &[3, 6, 9, 12]);
        check(&mut retention, 6, 12, &[9, 12]);
        check(&mut retention, 20, 12, &[]);
        check(&mut retention, 15, 20, &[18]);
        check(&mut retention, 7, 20, &[9, 12, 15, 18]);
        check(&mut retention, u64::MAX, 20, &[]);
    }

    #[test]
    fn compaction_respects_durable_slot_and_snapshots() {
        let mut retention = Retention::new(ReplicaId(1), Slot(1), Slot(10));
        assert_eq!(retention.cut(Slot(20), Some(Slot(7))), Some(Slot(7)));
        assert_eq!(retention.cut(Slot(6), None), None);
        assert_eq!(retention.cut(Slot(20), None), Some(Slot(10)));
        assert_eq!(retention.cut(Slot(20), None), None);
    }
}
