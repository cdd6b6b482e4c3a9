//! Room on the disks: a write fits before it begins.
//!
//! 1. Each member tells the others how much room its disk has, in [`PeerMessage::About`].
//! 2. The leader writes into each entry how much its operation may write ([`budget`]). So a write for which one disk has no
//!    room is refused by every replica.
//! 3. A member whose disk is full all the same, because another program has taken the room, counts like one that is down: the
//!    others go on without it if they are a majority. It votes, applies nothing, and goes on when there is room.
//! 4. The disk of a reader limits only the writes of its own clients.
//!
//! [`PeerMessage::About`]: crate::PeerMessage::About

use d3b::entry::WriteBudget;
use d3b::{CatalogueChange, InsertMode, MediaChange, Operation, ReplicaId};
use d3b_paxos::Storage;
use serde::{Deserialize, Serialize};

use crate::{DurabilityProof, Local};

/// A command is written to the log twice: to its write-ahead log, and then to its database.
const COPIES: u64 = 2;
/// Writes under way share the room: one gets a smaller part if others are before it, but never less than this part.
const SHARES_MAX: u64 = 16;
/// An operation reaches its usual limits first if the room is this, in bytes, and twice the size of the largest database.
const AMPLE: u64 = 4 << 30;

/// The disk of a replica, by its own word. In bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskRoom {
    /// What writes may still take. The log keeps some room for itself.
    pub writes: u64,
    /// What deletions may still take: as much as writes, or more.
    pub deletions: u64,
    /// The size of the largest database, or more. It says how many pages an operation can change.
    pub database: u64,
    /// What waits for room there.
    pub waits: Waits,
}

/// What waits for room on a disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Waits {
    #[default]
    Nothing,
    /// The entries of some databases. The others are applied.
    Databases,
    /// The replica applies nothing.
    Everything,
}

/// A disk that was full counts as full until writes may take this much, in bytes.
const ROOM_AGAIN: u64 = 1 << 20;

impl DiskRoom {
    /// Whether writes are refused there, or wait.
    pub(crate) fn is_full(&self) -> bool {
        self.writes == 0 || self.waits != Waits::Nothing
    }

    /// What an operation may take beside its command, whose length is `command` bytes. `None` if it needs hardly any room.
    #[must_use]
    pub fn left_for(&self, need: Need, command: usize) -> Option<u64> {
        let room = match need {
            Need::Little => return None,
            Need::Removal => self.deletions,
            Need::Write | Need::Blob { .. } => self.writes,
        };
        Some(room.saturating_sub(COPIES * command as u64))
    }
}

/// How much room an operation needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// Hardly any: it deletes a file or a database, or changes rights.
    Little,
    /// Some, for the pages from which it removes rows or tables.
    Removal,
    /// In proportion to what it writes.
    Write,
    /// The same, and for a file: `here` bytes on the replica that has received it, and `elsewhere` bytes on each other one.
    Blob { here: u64, elsewhere: u64 },
}

/// How much room an operation needs.
#[must_use]
pub fn need(operation: &Operation) -> Need {
    let removes = |sql: &str| d3b::sql::removes(sql);
    match operation {
        Operation::Sql { media: Some(MediaChange::Delete { .. }), .. }
        | Operation::Access(_)
        | Operation::Sink(_)
        | Operation::Compare { .. } => Need::Little,
        Operation::Sql { media: Some(MediaChange::Upload { blob, .. }), .. } => {
            Need::Blob { here: 0, elsewhere: blob.size }
        }
        Operation::Sql { media: None, statements, .. } if statements.iter().all(|it| removes(&it.sql)) => Need::Removal,
        Operation::KeepChanges { keep: false, .. } => Need::Removal,
        Operation::Sql { .. } | Operation::Transaction(_) | Operation::KeepChanges { keep: true, .. } => Need::Write,
        // Its rows are written to the write-ahead log, and then to the database.
        Operation::Script { .. } => {
            operation.blob().map_or(Need::Write, |blob| Need::Blob { here: blob.size, elsewhere: 2 * blob.size })
        }
        Operation::Catalogue(change) => match change {
            // Replacing a database with an empty one frees space too. If the name is new, the engine checks the budget.
            CatalogueChange::Delete { .. }
            | CatalogueChange::RawDelete { .. }
            | CatalogueChange::Upload { blob: None, mode: InsertMode::Replace, .. } => Need::Little,
            CatalogueChange::Upload { blob: Some(blob), .. }
            | CatalogueChange::RawUpload { blob, .. }
            | CatalogueChange::RestoreDatabase { blob, .. } => Need::Blob { here: blob.size, elsewhere: 2 * blob.size },
            // The restore has already checked that there is room for all of its files.
            CatalogueChange::Upload { blob: None, .. } | CatalogueChange::Restore { .. } => Need::Write,
        },
    }
}

/// The disk with the least room among those that count, and its replica.
pub(crate) fn least(
    members: impl Iterator<Item = (ReplicaId, bool, DiskRoom)>,
    majority: usize,
) -> Option<(ReplicaId, DiskRoom)> {
    let members: Vec<_> = members.collect();
    let has_room = |disk: &DiskRoom| disk.writes > 0 && disk.waits != Waits::Everything;
    let suffices = members.iter().filter(|(_, votes, disk)| *votes && has_room(disk)).count() >= majority;
    let counted = members.iter().filter(|(_, _, disk)| !suffices || has_room(disk));
    let database = counted.clone().map(|(_, _, disk)| disk.database).max()?;
    let (id, _, disk) = counted.min_by_key(|(id, _, disk)| (disk.writes, disk.deletions, *id))?;
    Some((*id, DiskRoom { database, ..*disk }))
}

/// What an operation may take if the disks have so much room. `None` if its usual limits are lower.
fn budget(room: u64, database: u64, under_way: u64) -> Option<WriteBudget> {
    let bytes = room / (1 + under_way.min(SHARES_MAX - 1));
    (bytes < AMPLE.saturating_add(database.saturating_mul(2))).then_some(WriteBudget { bytes, database })
}

/// What this replica knows of its disk and of those of the others.
#[derive(Debug, Default)]
pub(crate) struct Disks {
    /// How many files this replica has yet to fetch; `None` while it does not know.
    pub(crate) missing_files: Option<u64>,
    /// The room on this replica's disk; `None` until the replica has looked.
    pub(crate) disk: Option<DiskRoom>,
    /// Whether writes are refused or wait because of it.
    pub(crate) is_disk_full: bool,
    /// What the other members were last told of it.
    pub(crate) disk_told: Option<DiskRoom>,
    /// The disk that limits writes, and its replica.
    pub(crate) least_room: Option<(ReplicaId, DiskRoom)>,
}

impl Disks {
    /// How much room the operation of a command may take, with `under_way` entries ahead of it.
    pub(crate) fn budget_of(&self, command: &[u8], under_way: u64) -> Option<WriteBudget> {
        let (_, disk) = self.least_room?;
        // Most commands need not be decoded.
        let is_usual = d3b::command::first_sql(command).is_some_and(|sql| !d3b::sql::removes(sql));
        // The usual limits of a long script grow with its length, so no room is ample for it.
        if !is_usual
            && d3b::command::is_script(command)
            && let Some(blob) = d3b::command::decode(command).ok()?.keyed.operation.blob()
        {
            return Some(WriteBudget { bytes: disk.writes.saturating_sub(blob.size), database: disk.database });
        }
        budget(disk.writes, disk.database, under_way)?;
        let decoded = if is_usual { None } else { d3b::command::decode(command).ok() };
        let operation = decoded.map(|command| command.keyed.operation);
        let need = operation.as_ref().map_or(Need::Write, need);
        if let Some(Operation::Catalogue(_)) = operation {
            // The budget limits the idempotency keys that a replacement or drop carries over, so it is not shared.
            let room = if need == Need::Little { disk.deletions } else { disk.left_for(need, command.len())? };
            return budget(room, disk.database, 0);
        }
        budget(disk.left_for(need, command.len())?, disk.database, under_way)
    }
}

impl<S: Storage + Clone, D: DurabilityProof> Local<S, D> {
    /// This replica has looked at its disk. The others are told at once if that may matter to them soon.
    pub(crate) fn handle_disk(&mut self, disk: DiskRoom) {
        debug_assert!(disk.writes <= disk.deletions, "deletions go on when writes are refused");
        let was_full = self.disks.is_disk_full;
        self.disks.is_disk_full = disk.is_full() || was_full && disk.writes < ROOM_AGAIN;
        match (was_full, self.disks.is_disk_full) {
            (false, true) => tracing::error!(
                "the disk is full: this replica votes, and refuses writes until there is room (see d3b-recovery(7))"
            ),
            (true, false) => tracing::info!("the disk has room again"),
            _ => {}
        }
        self.disks.disk = Some(disk);
        self.find_least_room();
        let told = self.disks.disk_told;
        let has_shrunk = told.is_some_and(|told| disk.writes < told.writes / 8 * 7 || disk.waits != told.waits);
        if has_shrunk && told.is_some_and(|told| budget(told.writes.min(disk.writes), disk.database, 0).is_some()) {
            self.tell_about();
        }
    }

    /// Whether writes are refused at a member or wait, because its disk is full.
    pub(crate) fn is_disk_full(&self, id: ReplicaId) -> bool {
        if id == self.me() {
            return self.disks.is_disk_full;
        }
        self.peers.about(id).and_then(|about| about.disk).is_some_and(|disk| disk.is_full())
    }

    /// Finds the disk that limits writes. To be called when a member has told of its disk, or may have gone.
    pub(crate) fn find_least_room(&mut self) {
        let Some(core) = self.core() else { return };
        let configuration = core.configuration();
        let members = configuration.without_readers().filter_map(|id| {
            let disk = if id == self.me() {
                self.disks.disk
            } else {
                self.peers.about(id).and_then(|about| about.disk).filter(|_| self.is_reachable(id))
            };
            Some((id, configuration.votes(id), disk?))
        });
        self.disks.least_room = least(members, configuration.majority());
    }

    /// The disk that limits the writes of this replica's clients, and its replica: the one with the least room, or its own.
    pub(crate) fn room_for_clients(&self) -> Option<(ReplicaId, DiskRoom)> {
        let own = self.disks.disk.map(|disk| (self.me(), disk));
        self.disks.least_room.into_iter().chain(own).min_by_key(|(_, disk)| disk.writes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn disk(writes: u64) -> DiskRoom {
        DiskRoom { writes: writes * MIB, deletions: writes * MIB + MIB, database: 100 * MIB, waits: Waits::Nothing }
    }

    #[track_caller]
    fn check_least(rooms: &[u64], expected: (u32, u64)) {
        let members = rooms.iter().zip(1..).map(|(room, id)| (ReplicaId(id), true, disk(*room)));
        let (id, found) = least(members, rooms.len() / 2 + 1).unwrap();
        assert_eq!((id.0, found.writes / MIB), expected, "{rooms:?}");
    }

    #[test]
    fn a_write_must_fit_on_every_disk_that_is_not_full() {
        check_least(&[9, 5, 7], (2, 5));
        check_least(&[9, 0, 7], (3, 7));
        check_least(&[9, 0, 0], (2, 0));
        check_least(&[0], (1, 0));
        assert_eq!(least(std::iter::empty(), 1), None, "no member has told yet");
    }

    #[test]
    fn writes_under_way_leave_room_for_others() {
        assert_eq!(budget(1 << 40, 1 << 38, 0), None);
        assert_eq!(budget(80 * MIB, 10 * MIB, 0), Some(WriteBudget { bytes: 80 * MIB, database: 10 * MIB }));
        assert_eq!(budget(80 * MIB, 0, 9).unwrap().bytes, 8 * MIB);
        assert_eq!(budget(0, 0, 0), Some(WriteBudget { bytes: 0, database: 0 }));
    }
}
