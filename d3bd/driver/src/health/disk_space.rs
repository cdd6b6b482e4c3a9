//! Disk space admission control: a write is checked against free space before it starts.
//!
//! 1. Each member reports its free space to the others in [`PeerMessage::About`].
//! 2. The leader stamps each entry with a write [`budget`]. A write that does not fit on one member's disk is therefore
//!    rejected by every replica.
//! 3. A member whose disk fills up anyway, for example because of another program, is treated as down: the others
//!    continue without it if they form a majority. It keeps voting but stops applying entries, and resumes once space
//!    is freed.
//! 4. A read replica's disk limits only writes from its own clients.
//!
//! [`PeerMessage::About`]: crate::PeerMessage::About

use d3b::entry::{WriteBudget, WriteLimits};
use d3b::{
    BlobReference, CatalogueChange, CatalogueOperation, DatabaseOperation, InsertMode, MediaChange, Operation,
    ReplicaId, Slot,
};
use d3b_paxos::Storage;
use serde::{Deserialize, Serialize};

use crate::{DurabilityProof, Local};

/// The log writes each command twice: to its WAL, and then to its database file.
const COPIES: u64 = 2;
/// In-flight writes share the free space. Each gets a smaller share the more writes are ahead of it, but at least
/// 1/`SHARES_MAX`.
const SHARES_MAX: u64 = 16;
/// No budget is needed if the free space exceeds this multiple of [`WriteLimits::bytes`] plus twice the largest database,
/// because an operation reaches its limits first. Rows and their indexes are written to both the WAL and the database.
const AMPLE_FACTOR: u64 = 4;

/// A replica's self-reported disk space. All sizes are in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskReport {
    /// The space available to writes. It excludes the space reserved for the log.
    pub writes: u64,
    /// The space available to deletions. At least as large as `writes`.
    pub deletions: u64,
    /// An upper bound on the size of the largest database, which bounds the number of pages that an operation can
    /// modify.
    pub database: u64,
    /// The work that is blocked by a lack of space.
    pub waits: Blocked,
}

/// The work that is blocked by insufficient disk space.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Blocked {
    #[default]
    Nothing,
    /// Entries for some databases are blocked. Other entries are applied.
    Databases,
    /// No entries are applied.
    Everything,
}

/// A full disk is reported as full until this many bytes are available to writes.
const RESUME_THRESHOLD: u64 = 1 << 20;

impl DiskReport {
    /// Returns whether writes are being rejected or blocked on this disk.
    pub(crate) fn is_full(&self) -> bool {
        self.writes == 0 || self.waits != Blocked::Nothing
    }

    /// Returns the space left for an operation after logging its command of `command` bytes, or `None` if the operation
    /// needs almost no space.
    #[must_use]
    pub fn left_for(&self, need: Need, command: usize) -> Option<u64> {
        let free = match need {
            Need::Little => return None,
            Need::Removal => self.deletions,
            Need::Write | Need::Blob { .. } => self.writes,
        };
        Some(free.saturating_sub(COPIES * command as u64))
    }
}

/// The disk space requirement of an operation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Need {
    /// Negligible: the operation deletes a file or database, or changes permissions.
    Little,
    /// Enough for the pages from which the operation removes rows or tables.
    Removal,
    /// Proportional to the data written.
    #[default]
    Write,
    /// As for `Write`, plus space for a file: `here` bytes on the replica that received it, and `elsewhere` bytes on
    /// each other replica.
    Blob { here: u64, elsewhere: u64 },
}

/// The disk space requirement of an operation.
#[must_use]
pub fn need(operation: &Operation) -> Need {
    match operation {
        Operation::Database(_, operation) => database_need(operation),
        Operation::Catalogue(CatalogueOperation::Databases(change)) => match change {
            // Replacing a database with an empty one frees space too. If the name is new, the engine checks the budget.
            CatalogueChange::Delete { .. }
            | CatalogueChange::RawDelete { .. }
            | CatalogueChange::Upload { blob: None, mode: InsertMode::Replace, .. } => Need::Little,
            _ => change.blob().map_or(Need::Write, copied_blob),
        },
        // A restore has already checked that its files fit.
        Operation::Catalogue(CatalogueOperation::Restore { .. }) => Need::Write,
        Operation::Catalogue(
            CatalogueOperation::Access(_) | CatalogueOperation::Sink(_) | CatalogueOperation::Refusal { .. },
        ) => Need::Little,
    }
}

fn database_need(operation: &DatabaseOperation) -> Need {
    use DatabaseOperation as D;
    match operation {
        D::Sql(batch) => match &batch.media {
            Some(MediaChange::Delete { .. }) if batch.statements.is_empty() => Need::Little,
            Some(MediaChange::Upload { blob, .. }) => Need::Blob { here: 0, elsewhere: blob.size },
            _ if batch.statements.iter().all(|it| it.sql.info().may_run_on_full_disk()) => Need::Removal,
            _ => Need::Write,
        },
        D::Compare | D::ReserveRowids { .. } | D::ChangeSettings(_) => Need::Little,
        D::KeepChanges { keep: false } => Need::Removal,
        // An abort. A client must be able to end a lost transaction before it can delete rows.
        D::Transaction(transaction) if transaction.steps.is_empty() => Need::Removal,
        D::Transaction(_) | D::KeepChanges { keep: true } => Need::Write,
        D::Script(_) | D::Large { .. } => operation.blob().map_or(Need::Write, copied_blob),
    }
}

/// The requirement of a blob whose contents are copied into a database.
fn copied_blob(blob: BlobReference) -> Need {
    Need::Blob { here: blob.size, elsewhere: 2 * blob.size }
}

/// Returns the member with the least free space, and its disk. Full disks are ignored if a majority of voters has
/// space.
pub(crate) fn least(
    members: impl Iterator<Item = (ReplicaId, bool, DiskReport)>,
    majority: usize,
) -> Option<(ReplicaId, DiskReport)> {
    let members: Vec<_> = members.collect();
    let has_space = |disk: &DiskReport| disk.writes > 0 && disk.waits != Blocked::Everything;
    let suffices = members.iter().filter(|(_, votes, disk)| *votes && has_space(disk)).count() >= majority;
    let counted = members.iter().filter(|(_, _, disk)| !suffices || has_space(disk));
    let database = counted.clone().map(|(_, _, disk)| disk.database).max()?;
    let (id, _, disk) = counted.min_by_key(|(id, _, disk)| (disk.writes, disk.deletions, *id))?;
    Some((*id, DiskReport { database, ..*disk }))
}

/// Returns one operation's share of the free space, or `None` if its limits are lower.
fn budget(free: u64, database: u64, in_flight: u64, limits: WriteLimits) -> Option<WriteBudget> {
    let ample = limits.bytes.saturating_mul(AMPLE_FACTOR);
    let bytes = free / (1 + in_flight.min(SHARES_MAX - 1));
    (bytes < ample.saturating_add(database.saturating_mul(2))).then_some(WriteBudget { bytes, database })
}

/// The disk state of this replica, and the cluster-wide limit on writes.
#[derive(Debug, Default)]
pub(crate) struct Disks {
    /// The number of files that this replica still has to fetch, or `None` if unknown.
    pub(crate) missing_files: Option<u64>,
    /// The applied slot when the last complete scan for missing files started.
    pub(crate) files_scanned: Slot,
    /// Whether the engine has looked for missing databases.
    pub(crate) is_audited: bool,
    /// Local disk space, or `None` before the first measurement.
    pub(crate) disk: Option<DiskReport>,
    /// Whether the local disk is full, causing writes to be rejected or blocked.
    pub(crate) is_disk_full: bool,
    /// The local disk space last reported to the other members.
    pub(crate) disk_reported: Option<DiskReport>,
    /// The member whose disk limits writes.
    pub(crate) limiting_disk: Option<(ReplicaId, DiskReport)>,
}

impl Disks {
    /// Returns the write budget for a command that has `in_flight` entries ahead of it. This runs on the consensus thread, so it
    /// must not look at the SQL.
    pub(crate) fn budget_of(&self, command: &[u8], need: Need, in_flight: u64) -> Option<WriteBudget> {
        let (_, disk) = self.limiting_disk?;
        let kind = || d3b::command::target(command).map(|target| target.kind);
        // A script's default limits grow with its length, so it always needs a budget.
        if let Need::Blob { here, .. } = need
            && kind() == Some(d3b::command::Kind::Script)
        {
            return Some(WriteBudget { bytes: disk.writes.saturating_sub(here), database: disk.database });
        }
        let limits = d3b::command::limits(command);
        budget(disk.writes, disk.database, in_flight, limits)?;
        let is_of_catalogue = !d3b::command::has_serial(command) && kind().is_none();
        let of_catalogue = is_of_catalogue.then(|| d3b::command::decode(command).ok()).flatten();
        if let Some(Operation::Catalogue(CatalogueOperation::Databases(_) | CatalogueOperation::Restore { .. })) =
            of_catalogue.map(|command| command.keyed.operation)
        {
            // The budget limits the idempotency keys that a replacement or drop carries over, so it is not shared.
            let free = if need == Need::Little { disk.deletions } else { disk.left_for(need, command.len())? };
            return budget(free, disk.database, 0, WriteLimits::DEFAULT);
        }
        budget(disk.left_for(need, command.len())?, disk.database, in_flight, limits)
    }
}

impl<S: Storage + Clone, D: DurabilityProof> Local<S, D> {
    /// Handles a new local disk measurement, and reports it immediately if it may soon affect other members.
    pub(crate) fn handle_disk(&mut self, disk: DiskReport) {
        debug_assert!(disk.writes <= disk.deletions, "deletions must have at least as much space as writes");
        let was_full = self.disks.is_disk_full;
        self.disks.is_disk_full = disk.is_full() || was_full && disk.writes < RESUME_THRESHOLD;
        match (was_full, self.disks.is_disk_full) {
            (false, true) => tracing::error!(
                "the disk is full: this replica keeps voting, but rejects writes until space is freed (see \
                 d3b-recovery(7))"
            ),
            (true, false) => tracing::info!("disk space is available again"),
            _ => {}
        }
        self.disks.disk = Some(disk);
        self.update_limiting_disk();
        if let Some(reported) = self.disks.disk_reported
            && (disk.writes < reported.writes / 8 * 7 || disk.waits != reported.waits)
            && budget(reported.writes.min(disk.writes), disk.database, 0, WriteLimits::DEFAULT).is_some()
        {
            self.broadcast_about();
        }
    }

    /// Returns whether a member's disk is full, causing writes to be rejected or blocked.
    pub(crate) fn is_disk_full(&self, id: ReplicaId) -> bool {
        if id == self.me() {
            return self.disks.is_disk_full;
        }
        self.peers.about(id).and_then(|about| about.disk).is_some_and(|disk| disk.is_full())
    }

    /// Recomputes which disk limits writes. Call this when a member reports its disk space or may have become
    /// unreachable.
    pub(crate) fn update_limiting_disk(&mut self) {
        let Some(core) = self.core() else { return };
        let configuration = core.configuration();
        let present = configuration.without_readers().filter(|id| self.is_present(*id));
        let members = present.filter_map(|id| Some((id, configuration.votes(id), self.about_member(id)?.disk?)));
        self.disks.limiting_disk = least(members, configuration.majority());
    }

    /// Returns the member whose disk limits writes from local clients: the cluster-wide limit or the local disk,
    /// whichever is lower.
    pub(crate) fn client_limiting_disk(&self) -> Option<(ReplicaId, DiskReport)> {
        let own = self.disks.disk.map(|disk| (self.me(), disk));
        self.disks.limiting_disk.into_iter().chain(own).min_by_key(|(_, disk)| disk.writes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn disk(writes: u64) -> DiskReport {
        DiskReport { writes: writes * MIB, deletions: writes * MIB + MIB, database: 100 * MIB, waits: Blocked::Nothing }
    }

    #[track_caller]
    fn check_least(free_mib: &[u64], expected_id: u32, expected_mib: u64) {
        let members = free_mib.iter().zip(1..).map(|(free, id)| (ReplicaId(id), true, disk(*free)));
        let (id, found) = least(members, free_mib.len() / 2 + 1).unwrap();
        assert_eq!((id.0, found.writes / MIB), (expected_id, expected_mib), "{free_mib:?}");
    }

    #[test]
    fn limit_is_smallest_disk_that_is_not_full() {
        check_least(&[9, 5, 7], 2, 5);
        check_least(&[9, 0, 7], 3, 7);
        check_least(&[9, 0, 0], 2, 0);
        check_least(&[0], 1, 0);
        assert_eq!(least(std::iter::empty(), 1), None, "no member has reported yet");
    }

    #[test]
    fn statements_of_a_media_delete_need_space() {
        let need_of = |statements: &[&str]| {
            let statements = statements.iter().map(|sql| d3b::Statement::new(*sql)).collect();
            let media = Some(MediaChange::Delete { file_id: d3b::FileId::new("cat").unwrap() });
            need(&d3b::Batch { statements, media, ..d3b::Batch::default() }.on("shop".parse().unwrap()))
        };
        assert_eq!(need_of(&[]), Need::Little);
        assert_eq!(need_of(&["DELETE FROM t"]), Need::Removal);
        assert_eq!(need_of(&["INSERT INTO t VALUES(1)"]), Need::Write);
    }

    #[test]
    fn in_flight_writes_share_free_space() {
        let raised = WriteLimits { bytes: 1 << 39, ..WriteLimits::DEFAULT };
        assert_eq!(budget(1 << 40, 0, 0, raised), Some(WriteBudget { bytes: 1 << 40, database: 0 }));
        let budget = |free, database, in_flight| budget(free, database, in_flight, WriteLimits::DEFAULT);
        assert_eq!(budget(1 << 40, 1 << 38, 0), None);
        assert_eq!(budget(80 * MIB, 10 * MIB, 0), Some(WriteBudget { bytes: 80 * MIB, database: 10 * MIB }));
        assert_eq!(budget(80 * MIB, 0, 9).unwrap().bytes, 8 * MIB);
        assert_eq!(budget(0, 0, 0), Some(WriteBudget { bytes: 0, database: 0 }));
    }
}
