//! Keeps the WAL of a database with open transactions bounded.
//!
//! SQLite keeps appending to a database's WAL while any reader uses an older snapshot, so overlapping transactions could
//! fill the disk (<https://www.sqlite.org/wal.html#avoiding_excessively_large_wal_files>). If the WAL is large and still
//! growing, new transactions wait briefly while the short ones finish. At a higher limit, the remaining ones are aborted.

use std::collections::{BTreeMap, BTreeSet};

use d3b::{Code, DatabaseName, Rejection};
use d3b_paxos::types::Ticks;

use super::{Host, Stage, Turn, elapsed};

/// How long short transactions get to finish.
const DRAIN_TIMEOUT: Ticks = Ticks(200);
/// A transaction whose snapshot is older than this is not expected to finish soon.
const SHORT_MAX: Ticks = Ticks(400);
/// See <https://sqlite.org/rescode.html#busy>.
const SQLITE_BUSY: i32 = 5;

#[derive(Debug, Default)]
pub(super) struct Wals {
    /// For each database, the WAL size beyond which to try the next reset.
    thresholds: BTreeMap<DatabaseName, u64>,
    resets: BTreeMap<DatabaseName, Reset>,
}

#[derive(Debug, Clone, Copy)]
struct Reset {
    started_at: Ticks,
    /// Whether transactions that do not finish are aborted.
    aborts: bool,
}

/// What the executor does next in a WAL reset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Drain {
    /// Call [`Host::drain`] again shortly.
    Wait,
    /// Checkpoint the WAL, and then call [`Host::end_wal_reset`].
    Checkpoint,
    /// A checkpoint would be pointless. Call [`Host::end_wal_reset`].
    GiveUp,
}

impl Host {
    /// Returns the databases whose WAL the executor measures after a tick. It also resolves their names, for
    /// [`Host::name_resolved`].
    pub fn wals_to_measure(&mut self) -> BTreeSet<DatabaseName> {
        let databases: BTreeSet<&DatabaseName> = self.open.values().map(|hosted| &hosted.owner.db).collect();
        self.wals.thresholds.retain(|db, _| databases.contains(db));
        databases.into_iter().cloned().collect()
    }

    /// Takes the size of a WAL. Returns true if a reset starts, which continues with [`Host::drain`].
    pub fn wal_measured(&mut self, now: Ticks, db: &DatabaseName, bytes: u64) -> bool {
        let bytes_max = self.settings.wal_bytes_max;
        // A large WAL is harmless as long as it does not grow.
        let threshold = self.wals.thresholds.entry(db.clone()).or_insert(bytes);
        if bytes <= bytes_max / 2 {
            *threshold = bytes_max / 2;
        }
        if bytes <= *threshold {
            return false;
        }
        let aborts = bytes > bytes_max;
        *threshold = if aborts { bytes } else { bytes_max.min(bytes + bytes / 4) };
        if self.wals.resets.contains_key(db) {
            return false;
        }
        self.wals.resets.insert(db.clone(), Reset { started_at: now, aborts });
        true
    }

    /// Replaces a measurement while another reader keeps the WAL from restarting. Its growth is not held against the transactions.
    pub fn wal_pinned(&mut self, db: &DatabaseName) {
        self.wals.thresholds.remove(db);
    }

    /// Waits for the transactions that use a snapshot of `db`. If the WAL is too large, aborts those that remain, except for
    /// the lock holder, which keeps the WAL from growing anyway.
    pub fn drain(&mut self, now: Ticks, db: &DatabaseName) -> Drain {
        let Reset { started_at, aborts } = self.wals.resets[db];
        let readers = self.open.iter().filter_map(|(id, hosted)| match hosted.stage {
            Stage::Attached { since, .. } if hosted.owner.db == *db => Some((*id, since)),
            Stage::New | Stage::Attached { .. } | Stage::Detached => None,
        });
        let readers: Vec<_> = readers.collect();
        if readers.is_empty() {
            return Drain::Checkpoint;
        }
        if elapsed(started_at, now) < DRAIN_TIMEOUT && readers.iter().all(|(_, since)| elapsed(*since, now) < SHORT_MAX)
        {
            return Drain::Wait;
        }
        if !aborts {
            return Drain::GiveUp;
        }
        for (id, _) in readers {
            if self.open[&id].renewed_at.is_none() {
                debug_assert_eq!(
                    self.open[&id].commits, 0,
                    "a transaction that may commit is never reported as aborted"
                );
                tracing::warn!(%db, "aborting a transaction that prevents a large write-ahead log from being reset");
                self.fail(now, id, outgrown(self.settings.wal_bytes_max));
            }
        }
        Drain::Checkpoint
    }

    /// Lets new transactions into the database again.
    pub fn end_wal_reset(&mut self, db: &DatabaseName) {
        let reset = self.wals.resets.remove(db);
        debug_assert!(reset.is_some(), "a reset ends once");
    }

    /// Whether a transaction may open an overlay. During a WAL reset, only those that already have one may. The others wait
    /// until the reset ends or their deadline passes, and then go ahead.
    #[must_use]
    pub fn may_open(&self, turn: &Turn) -> bool {
        self.open.get(&turn.id).is_none_or(|it| it.is_attached() || !self.wals.resets.contains_key(&it.owner.db))
    }
}

fn outgrown(bytes_max: u64) -> Rejection {
    let mib = bytes_max >> 20;
    let detail = format!("transaction aborted: the write-ahead log grew beyond {mib} MiB while transactions were open");
    let hint = "nothing was changed; roll back and retry the transaction, and keep transactions short";
    Rejection { sqlite_code: Some(SQLITE_BUSY), ..Rejection::new(Code::Conflict, detail).with_hint(hint) }
}
