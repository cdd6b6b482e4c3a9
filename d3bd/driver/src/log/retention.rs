//! Decides which part of its log, and which files, a replica keeps for the other members although it does not need them
//! itself.
//!
//! 1. The log keeps every record that is not durable in all databases here, and the record at the slot of each
//!    published snapshot: a replica that installs the snapshot begins its log with that record.
//! 2. A file that no row names is kept while an entry names it that is not durably applied here.
//! 3. A file without which an entry cannot be applied, such as an uploaded database, is kept until every member has
//!    applied that entry. It may be dropped earlier if the log begins after the entry, because members that lack the
//!    entry then take a snapshot. No other replica may have the file.
//!    A reader is not waited for: it takes a snapshot if the file is gone.
//!    A backup needs all files of the entries that it has yet to copy.
//! 4. Only a replica that is [settled](DriverStatus::settled_at) drops files. On any other, the entry that names a file
//!    may still be on its way.

use std::collections::{BTreeMap, HashSet};

use d3b::{BlobReference, Digest, ReplicaId, Slot, mutant};
use d3b_paxos::types::{Record, Ticks};
use d3b_paxos::{Storage, StorageError};

use crate::DriverStatus;
use crate::entries::Needed;

/// How many bytes of the log are read at once.
const CHUNK_BYTES: usize = 4 << 20;
/// How many bytes of the log one call of [`Retention::files`] looks through for the third rule.
const SCAN_BYTES: usize = 32 << 20;

/// Returns the files that a record names.
pub type FilesOf<'a> = &'a dyn Fn(&Record) -> Vec<(Needed, BlobReference)>;

/// The rules, and what the last calls have found in the log.
#[derive(Debug)]
pub struct Retention {
    me: ReplicaId,
    /// Every entry up to this slot is durable in every database of this replica.
    durable: Slot,
    /// The first slot of the log, now or after the cut that is under way.
    base: Slot,
    /// By slot, the files without which an entry cannot be applied. Covers the entries above `after` and up to `upto`.
    needed_to_apply: BTreeMap<Slot, Vec<Digest>>,
    /// The same for media files.
    media: BTreeMap<Slot, Vec<Digest>>,
    after: Slot,
    upto: Slot,
}

impl Retention {
    pub(crate) fn new(me: ReplicaId, base: Slot, durable: Slot) -> Retention {
        Retention {
            me,
            durable,
            base,
            needed_to_apply: BTreeMap::new(),
            media: BTreeMap::new(),
            after: Slot::ZERO,
            upto: Slot::ZERO,
        }
    }

    /// Every entry up to this slot is durable in every database of this replica.
    #[must_use]
    pub fn durable(&self) -> Slot {
        self.durable
    }

    /// The first slot of the log, now or after the cut that is under way.
    #[must_use]
    pub fn base(&self) -> Slot {
        self.base
    }

    /// Notes that the databases were synced.
    pub fn synced(&mut self, durable: Slot) {
        self.durable = durable;
    }

    /// Returns where the log may begin if it is to begin at `wanted`, or `None` if it cannot be cut. `published` is the
    /// lowest slot of a snapshot that is being taken or is published.
    pub fn cut(&mut self, wanted: Slot, published: Option<Slot>) -> Option<Slot> {
        let durable = if mutant!(TruncateAboveDurable) { Slot(self.durable.0 + 10) } else { self.durable };
        let base = wanted.min(durable).min(published.unwrap_or(durable));
        if base <= self.base {
            return None;
        }
        self.base = base;
        Some(base)
    }

    /// Returns the files that must be kept although no row names them. Returns `None` if no file may be dropped now, or
    /// if the search of the log is not finished; then the next call goes on with it. `copied` is the first slot that is
    /// needed by a copy of the log which is being made.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn files(
        &mut self,
        log: &impl Storage,
        files_of: FilesOf<'_>,
        (status, now): (&DriverStatus, Ticks),
        copied: Option<Slot>,
    ) -> Result<Option<HashSet<Digest>>, StorageError> {
        if !status.is_settled(now) {
            return Ok(None);
        }
        let others = status.members.iter().filter(|member| member.id != self.me && !member.is_reader);
        let applied = others.map(|member| member.applied.unwrap_or(Slot::ZERO)).min().unwrap_or(Slot(u64::MAX));
        // During an update of SQLite, the driver may cut less than this has asked for.
        let base = if status.sqlite.is_witness { self.base } else { status.base };
        let after = applied.max(base.previous());
        let after = copied.map_or(after, |slot| after.min(slot.max(base).previous()));
        let after = if mutant!(UploadDeletedEarly) { self.durable } else { after };
        if !self.look_through(log, files_of, after)? {
            return Ok(None);
        }
        let mut kept: HashSet<Digest> = self.needed_to_apply.values().flatten().copied().collect();
        kept.extend(copied.into_iter().flat_map(|slot| self.media.range(slot..)).flat_map(|(_, files)| files));
        let mut next = self.durable.next();
        loop {
            let records = log.read(next, Slot(u64::MAX), CHUNK_BYTES)?;
            let Some(last) = records.last().map(|record| record.slot) else { return Ok(Some(kept)) };
            kept.extend(records.iter().flat_map(files_of).map(|(_, file)| file.digest));
            next = last.next();
        }
    }

    /// Finds the files of the third rule in entries above `after`. Entries that an earlier call has searched are not
    /// read again. Returns false if more is left to search than one call may.
    fn look_through(&mut self, log: &impl Storage, files_of: FilesOf<'_>, after: Slot) -> Result<bool, StorageError> {
        self.media.retain(|slot, _| *slot > after);
        if after >= self.durable {
            self.needed_to_apply.clear();
            self.after = self.durable;
            self.upto = self.durable;
            return Ok(true);
        }
        if after < self.after || after > self.upto {
            // The known files are of another part of the log. For example, a member was heard from that is further
            // behind.
            self.needed_to_apply.clear();
            self.upto = after;
        }
        self.after = after;
        self.needed_to_apply = self.needed_to_apply.split_off(&after.next());
        let mut left = SCAN_BYTES;
        while self.upto < self.durable {
            if left == 0 {
                return Ok(false);
            }
            let records = log.read(self.upto.next(), self.durable, CHUNK_BYTES)?;
            let Some(last) = records.last().map(|record| record.slot) else { break };
            for record in &records {
                left = left.saturating_sub(record.entry.size());
                let files = files_of(record);
                for (kind, found) in [(Needed::ToApply, &mut self.needed_to_apply), (Needed::Later, &mut self.media)] {
                    let digests: Vec<Digest> = files.iter().filter(|it| it.0 == kind).map(|it| it.1.digest).collect();
                    found.extend((!digests.is_empty()).then_some((record.slot, digests)));
                }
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
        assert!(retention.look_through(&Uploads, &files_of, Slot(after)).unwrap());
        assert_eq!(retention.needed_to_apply.keys().map(|slot| slot.0).collect::<Vec<_>>(), expected);
        assert!(retention.needed_to_apply.iter().all(|(slot, found)| *found == [file(*slot).digest]));
    }

    #[test]
    fn files_of_entries_that_a_member_has_yet_to_apply_are_found() {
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
    fn the_log_begins_no_later_than_databases_and_snapshots_need() {
        let mut retention = Retention::new(ReplicaId(1), Slot(1), Slot(10));
        assert_eq!(retention.cut(Slot(20), Some(Slot(7))), Some(Slot(7)));
        assert_eq!(retention.cut(Slot(6), None), None);
        assert_eq!(retention.cut(Slot(20), None), Some(Slot(10)));
        assert_eq!(retention.cut(Slot(20), None), None);
    }
}
