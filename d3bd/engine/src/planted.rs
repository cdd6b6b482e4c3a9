//! Planted bugs: rules of the engine that mutation tests break, to show that other tests find it. Without the feature
//! `planted-bugs` no rule can be broken, and the checks compile to nothing.
//!
//! An environment variable names the broken rule, for the whole process. The tests open engines on many threads and in
//! child processes, and all of them must break the same rule.

use rusqlite::Connection;

/// The environment variable with the name of a [`Planted`] rule.
#[cfg(feature = "planted-bugs")]
pub const VARIABLE: &str = "D3B_PLANTED";

macro_rules! planted {
    ($($(#[$doc:meta])* $rule:ident,)*) => {
        /// A planted bug, named and documented by what goes wrong.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Planted {
            $($(#[$doc])* $rule,)*
        }

        #[cfg(feature = "planted-bugs")]
        impl Planted {
            pub const ALL: &'static [Planted] = &[$(Planted::$rule),*];
        }
    };
}

planted! {
    /// The applied slot is written after the effects are committed.
    AppliedSlotOutsideTransaction,
    /// Keys and their outcomes are written after the effects are committed.
    KeysOutsideTransaction,
    /// Keys expire by the replica's clock instead of log time.
    KeysExpireByWallClock,
    /// SQL sees the replica's clock instead of log time.
    ReplicasClockInSql,
    /// The seed of random values depends on the replica's clock.
    ReplicasDiceInSql,
    /// `changes()` and similar functions see earlier operations.
    ConnectionStateKept,
    /// The schema is not read again after it has changed.
    SchemaKeptInMemory,
    /// A database does not inherit the keys of the one that it replaces.
    KeysLostOnReplace,
    /// The fingerprint leaves out the rows of CREATE TABLE AS.
    CreatedRowsOutsideChain,
    /// Modules of virtual tables keep their memory between operations.
    ModulesKeptInMemory,
    /// Virtual tables write their buffers at the next savepoint or COMMIT, instead of at the end of the operation.
    EffectsHeldBack,
    /// Operations in a transaction that another operation has ended are not executed again.
    EndedTransactionNotDoneAgain,
    /// Deferred foreign keys are not checked at the end of an operation.
    DeferredKeysUnchecked,
    /// An entry uses the database that has its name now, not the one that had it at the entry's slot.
    NamesResolvedAsOfNow,
    /// What an earlier process has applied is assumed to be durable.
    EarlierProcessTakenForSynced,
    /// A cached statement continues to count its steps.
    StepsOfKeptStatements,
    /// The greatest rowid is allowed, and the next one is random.
    GreatestRowidAllowed,
    /// Files of dropped databases are removed while a snapshot is taken.
    DroppedFilesRemovedUnderSnapshot,
    /// The catalogue in a snapshot keeps its own durable mark instead of the snapshot's slot.
    MarkOfSnapshotLeftAsItIs,
    /// The copy of a database has another schema version.
    SchemaVersionOfCopyChanged,
    /// The outcome of a rejected request is not stored under its key.
    RefusalsNotKept,
    /// A transaction is committed although its statements answer something else than the client saw.
    AnswersNotCompared,
    /// The reads of a transaction are not run again although the database has changed.
    ReadsNotReplayed,
    /// The durable mark passes entries that a job is applying.
    MarkPassesJob,
    /// Entries for a database do not wait for the change that replaces or drops it.
    WaitingChangePassed,
    /// A change does not wait for the entries of the database that it replaces or drops.
    ReplacedBeforeItsEntries,
    /// A write without a key is executed again when its replica repeats it.
    SerialsIgnored,
    /// Entries that are taken in again after a restart are judged by all serials that were known before.
    SerialsJudgedAgain,
    /// The catalogue in a snapshot keeps the serials of its own durable mark.
    SerialsOfSnapshotLeftAsTheyAre,
    /// A read does not wait until the engine has committed what it has applied.
    OpenTransactionNotAwaited,
    /// A read does not wait for deferred entries.
    DeferredNotAwaited,
    /// The durable mark passes entries that are deferred, or whose transaction is open.
    MarkPassesPutOff,
    /// A repair takes a copy that lacks entries.
    OldCopyAccepted,
    /// Each part of the copy of a shape has the rows as they are when it is read.
    PartsOfCopyAsOfNow,
}

/// Whether this process breaks a rule.
#[cfg(feature = "planted-bugs")]
pub(crate) fn breaks(rule: Planted) -> bool {
    static BROKEN: std::sync::OnceLock<Option<Planted>> = std::sync::OnceLock::new();
    let broken = BROKEN.get_or_init(|| {
        let name = std::env::var(VARIABLE).ok()?;
        let known = Planted::ALL.iter().find(|rule| format!("{rule:?}") == name);
        Some(*known.unwrap_or_else(|| panic!("{VARIABLE} names no planted bug: {name}")))
    });
    *broken == Some(rule)
}

/// No rule is broken without the feature.
#[cfg(not(feature = "planted-bugs"))]
#[inline]
pub(crate) const fn breaks(_rule: Planted) -> bool {
    false
}

/// The log time in milliseconds since 1970, or the replica's own time if the rule is broken.
pub(crate) fn time_ms(rule: Planted, log_time_ms: u64) -> u64 {
    if !breaks(rule) {
        return log_time_ms;
    }
    std::time::SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_millis() as u64)
}

/// Moves the keys of the open transaction to a temporary table.
pub(crate) fn set_keys_aside(connection: &Connection, committed: d3b::Slot) -> rusqlite::Result<()> {
    connection.execute_batch(&format!(
        "CREATE TEMP TABLE aside AS SELECT * FROM main.sqlite_d3b_requests WHERE slot > {committed};
         DELETE FROM main.sqlite_d3b_requests WHERE slot > {committed};"
    ))
}

/// Writes the keys back after the transaction.
pub(crate) fn bring_keys_back(connection: &Connection) -> rusqlite::Result<()> {
    let sql = "INSERT OR REPLACE INTO main.sqlite_d3b_requests SELECT * FROM temp.aside; DROP TABLE temp.aside;";
    connection.execute_batch(sql)
}
