//! Mutants: deliberate bugs that tests enable to prove that their checks can fail.
//!
//! Production code marks each mutation point with [`mutant!`](crate::mutant). Without the `mutants` feature, which only
//! dev-dependencies enable, this module is not compiled and the macro expands to `false`.
//!
//! A test enables a mutant in one of two scopes:
//!
//! * [`Mutant::enable`] affects the current thread, so tests can run in parallel.
//! * The [`ENV_VAR`] environment variable affects a whole process. Use it for code that spawns threads, such as the
//!   engine.

use std::cell::Cell;
use std::marker::PhantomData;
use std::sync::LazyLock;

/// The environment variable that enables a [`Mutant`], by name, for the whole process.
pub const ENV_VAR: &str = "D3B_MUTANT";

static PROCESS_MUTANT: LazyLock<Option<Mutant>> = LazyLock::new(|| {
    let name = std::env::var(ENV_VAR).ok()?;
    let mutant = Mutant::ALL.iter().find(|mutant| format!("{mutant:?}") == name);
    Some(*mutant.unwrap_or_else(|| panic!("unknown mutant {name:?} in {ENV_VAR}")))
});

thread_local! {
    static THREAD_MUTANT: Cell<Option<Mutant>> = const { Cell::new(None) };
}

/// Returns the mutant that is enabled for the current thread, if any.
///
/// # Panics
/// Panics if [`ENV_VAR`] is set to an unknown name.
#[inline]
pub fn enabled() -> Option<Mutant> {
    THREAD_MUTANT.get().or_else(|| *PROCESS_MUTANT)
}

/// Restores the thread's previous mutant when dropped.
#[derive(Debug)]
#[must_use = "the mutant is disabled when the guard is dropped"]
pub struct MutantGuard {
    previous: Option<Mutant>,
    not_send: PhantomData<*const ()>,
}

impl Drop for MutantGuard {
    fn drop(&mut self) {
        THREAD_MUTANT.set(self.previous);
    }
}

impl Mutant {
    /// Enables this mutant on the current thread until the guard is dropped.
    pub fn enable(self) -> MutantGuard {
        MutantGuard { previous: THREAD_MUTANT.replace(Some(self)), not_send: PhantomData }
    }
}

macro_rules! define_mutants {
    ($($(#[$group_doc:meta])* $group:ident { $($(#[$doc:meta])* $name:ident,)* })*) => {
        /// A deliberate bug. Each variant describes the incorrect behavior.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Mutant {
            $($($(#[$doc])* $name,)*)*
        }

        impl Mutant {
            const ALL: &[Mutant] = &[$($(Mutant::$name,)*)*];
            $($(#[$group_doc])* pub const $group: &[Mutant] = &[$(Mutant::$name),*];)*
        }
    };
}

define_mutants! {
    /// Mutants of the consensus protocol.
    PAXOS {
        /// An acceptor accepts a ballot lower than the one it promised.
        NoPromiseCheck,
        /// Entries are acknowledged before they are durable, so a crash loses acknowledged entries.
        AckBeforeDurable,
        /// Phase 1 picks the value with the lowest ballot instead of the highest.
        AnyValueInPhaseOne,
        /// Entries that a quorum accepted at older ballots are treated as chosen.
        CommitAcrossBallots,
        /// A leader confirms reads before its barrier entry is chosen.
        ReadBeforeBarrier,
        /// A leader confirms reads without a heartbeat round.
        ReadWithoutRound,
        /// A follower's read-index request confirms itself even if a quorum needs more than two voters.
        ReadIndexWithoutQuorum,
        /// After a restart, a replica campaigns with its promised ballot again.
        BallotReusedAfterRestart,
        /// A replica applies entries that it accepted only at an older ballot.
        ApplyBeyondDurableUpto,
        /// A replica adopts the leader's commit index unchecked, and starts its runs there.
        LeaderCommitUnchecked,
        /// Messages that depend on a log write are sent before the write is durable.
        SendBeforePersist,
        /// A replica votes with a disk that is not in the configuration.
        WipedDiskVotes,
        /// A replica votes with a stale copy of its disk, even though other members have detected it.
        OldDiskVotes,
        /// A configuration is adopted as soon as it is accepted, before it is chosen.
        ConfigurationAdoptedUnchosen,
        /// A leader proposes entries after a configuration that is not yet chosen.
        ProposalsAfterConfiguration,
        /// A leader that found a configuration in phase 1 keeps its ballot, although it has ignored the later slots.
        BallotKeptWithoutBarrier,
    }

    /// Mutants of the driver.
    DRIVER {
        /// The execution version is raised once a majority of members supports it, instead of all.
        ExecutionUpgradeByMajority,
        /// The execution version is not raised while a read replica is unreachable.
        ExecutionWaitsForReaders,
        /// A process adds its start before any member has checked its disk.
        StartAddedUnchecked,
        /// A process that no member has reached sends every kind of message.
        CopySpeaksForOriginal,
        /// A process that no member has reached announces configurations that it has chosen alone.
        CopyAnnouncesOwnConfiguration,
        /// A quarantined replica serves reads.
        QuarantinedServesReads,
        /// A quarantined replica serves snapshots.
        QuarantinedServesSnapshots,
        /// The log is compacted past the slot that is durable in the databases.
        TruncateAboveDurable,
        /// An uploaded database file is deleted once this replica has applied the upload, before other members have.
        UploadDeletedEarly,
        /// An entry is voided once a majority is stalled on it, even though another member may have applied it.
        VoidByMajority,
        /// A write is cancelled once a majority has promised not to apply it.
        CancelledByMajority,
        /// A write lock is held until its transaction ends, without a time limit.
        WriteLockNeverExpires,
        /// A write lock is granted although another transaction holds it.
        WriteLockGrantedTwice,
        /// A lock grant omits the writes that are proposed but not yet chosen.
        GrantOmitsProposals,
        /// A leadership transfer drops the write locks.
        LocksNotHandedOver,
        /// A write fails with `busy` although an earlier attempt may have been proposed.
        BusyWhileInDoubt,
        /// A new SQLite version is activated once a majority runs it, without comparing their databases.
        SqliteUpgradeUnverified,
        /// Replicas on an inactive SQLite version gossip fingerprints, and outvote a replica on the active version.
        InactiveVersionOutvotes,
    }

    /// Mutants of the transaction host.
    HOST {
        /// A transaction takes its first snapshot without waiting for a read index.
        SnapshotWithoutReadIndex,
        /// A transaction that has already read stays on its snapshot when it is granted the write lock.
        LockHolderKeepsSnapshot,
        /// A rollback succeeds although a commit request may still take effect.
        RollbackIgnoresCommit,
        /// A repeated commit that is refused is reported as having had no effect.
        RefusedCommitIsFinal,
    }

    /// Mutants of joining, and of replacing the member at an address.
    IDENTITY {
        /// A fresh disk gets the ID after the highest member's, which may belong to a removed member.
        JoinReusesId,
        /// A fresh disk is admitted although the member at its address responds.
        JoinIgnoresLiveMember,
        /// A member is replaced although it responds.
        LiveMemberReplaced,
        /// A member counts as silent as soon as a connection to it fails.
        ResetCountsAsSilence,
        /// A process that has just started considers every member silent that it has not heard from yet.
        SilentFromStart,
        /// A member is removed before its replacement has caught up with the log.
        ReplacedBeforeCatchUp,
        /// A member is removed while its replacement reports missing files.
        ReplacedWithoutFiles,
        /// A learner reports no missing files based on a scan from before it caught up.
        StaleFileCount,
        /// A learner is promoted while the old voter at its address is still a member.
        PromotedBeforeRemoval,
        /// A lost learner stays a member after the old disk has returned to its address.
        LostLearnerKept,
        /// `d3bd init` ignores replicas that do not respond.
        BootstrapIgnoresSilence,
        /// `d3bd init` forms a cluster if a majority of disks is empty.
        BootstrapByMajority,
    }

    /// Mutants of the SQL engine.
    ENGINE {
        /// The applied slot is written after the transaction commits.
        AppliedSlotOutsideTransaction,
        /// Idempotency keys and their outcomes are written after the transaction commits.
        KeysOutsideTransaction,
        /// Idempotency keys expire by the replica's wall clock instead of log time.
        KeysExpireByWallClock,
        /// SQL sees the replica's wall clock instead of log time.
        WallClockInSql,
        /// The RNG seed depends on the replica's wall clock.
        WallClockSeedsRng,
        /// `changes()` and similar functions see earlier operations.
        ConnectionStateKept,
        /// The schema is not reloaded after it changes.
        SchemaKeptInMemory,
        /// A database does not inherit the idempotency keys of the database it replaces.
        KeysLostOnReplace,
        /// A write from a transaction or stream reaches a later database with the same name.
        BoundWriteFollowsName,
        /// The fingerprint omits rows inserted by `CREATE TABLE AS`.
        CreatedRowsOutsideChain,
        /// Virtual table modules keep in-memory state between operations.
        ModulesKeptInMemory,
        /// Virtual tables do not flush their buffers at the end of an operation.
        VirtualTablesNotFlushed,
        /// Operations are not re-executed after a later operation aborts their shared transaction.
        RolledBackBatchNotReplayed,
        /// Deferred foreign keys are not checked at the end of an operation.
        DeferredKeysUnchecked,
        /// Database names are resolved against the current catalogue instead of at the entry's slot.
        NamesResolvedAsOfNow,
        /// Entries applied by a previous process are assumed to be durable.
        PreviousProcessAssumedSynced,
        /// The step counter of a cached statement is not reset.
        StepCounterNotReset,
        /// The maximum rowid is allowed, so the next rowid is random.
        MaxRowidAllowed,
        /// Files of dropped databases are removed while a snapshot is in progress.
        DroppedFilesRemovedUnderSnapshot,
        /// The catalogue in a snapshot keeps its own durable watermark instead of the snapshot's slot.
        StaleWatermarkInSnapshot,
        /// The outcome of a rejected request is not stored under its idempotency key.
        RejectionsNotStored,
        /// A transaction commits even though its statements return different results than the client saw.
        ResultsNotCompared,
        /// A transaction's reads are not replayed even though the database has changed.
        ReadsNotReplayed,
        /// The durable watermark advances past entries that a job is still applying.
        WatermarkPassesJob,
        /// Entries for a database do not wait for a pending change that replaces or drops it.
        PendingChangeOvertaken,
        /// A change does not wait for pending entries of the database that it replaces or drops.
        ReplacedBeforeItsEntries,
        /// A write without an idempotency key is executed again when its replica resends it.
        SerialsIgnored,
        /// Entries replayed after a restart are deduplicated against all serials seen before the restart.
        SerialsRecheckedOnReplay,
        /// The catalogue in a snapshot keeps the serials from its own durable watermark.
        StaleSerialsInSnapshot,
        /// A read does not wait for the engine to commit applied entries.
        OpenTransactionNotAwaited,
        /// A read does not wait for deferred entries.
        DeferredNotAwaited,
        /// The durable watermark advances past entries that are deferred or not yet committed.
        WatermarkPassesDeferred,
        /// A repair accepts a copy that is missing entries.
        OldCopyAccepted,
        /// Each part of a shape's initial copy is read at the latest slot instead of a common one.
        ShapePartsReadAtLatest,
        /// A rowid reservation ignores earlier reservations.
        RowidReservedTwice,
        /// A pinned rowid that is in use does not fail the commit. In the simulator's fake, `OR REPLACE` overwrites its row.
        PinnedRowidOverwrites,
    }

    /// Mutants of backup and restore.
    BACKUP {
        /// A restore assumes a single uploader, and applies entries twice if a paused uploader and its successor both
        /// stored them.
        OneUploaderAssumed,
        /// A restore skips over a gap in the log.
        GapIgnored,
        /// The retention task releases the log as soon as the object store acknowledges it.
        SettledAtOnce,
        /// The retention task deletes objects that a restore is reading.
        ReaderIgnored,
        /// A restore does not compare checksums, and mixes the histories of a cluster and its clone.
        ForkIgnored,
    }
}

#[cfg(test)]
mod tests {
    use super::Mutant;
    use crate::mutant;

    #[test]
    fn guard_enables_one_mutant_on_one_thread() {
        let guard = Mutant::NoPromiseCheck.enable();
        assert!(mutant!(NoPromiseCheck) && mutant!(any PAXOS));
        assert!(!mutant!(OldDiskVotes) && !mutant!(any DRIVER));
        assert!(!std::thread::spawn(|| mutant!(NoPromiseCheck)).join().unwrap());
        drop(guard);
        assert!(!mutant!(NoPromiseCheck));
    }
}
