//! Planted bugs: rules that a mutation test makes the driver break, to see that the test finds it.

use d3b_paxos::Storage;

use super::{Driver, Local};
use crate::DurabilityProof;

/// A rule to break.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Planted {
    /// The execution version rises when a majority of the members has it, instead of all.
    ExecutionOfMajority,
    /// The execution version does not rise while a reader is away.
    ExecutionWaitsForReaders,
    /// A quarantined replica answers reads.
    QuarantinedAnswers,
    /// A quarantined replica gives snapshots of what it holds.
    QuarantinedGives,
    /// The log is cut above what is durable in the databases.
    CutAboveDurable,
    /// The file of an uploaded database is dropped when this replica has applied the upload, although other members
    /// have not.
    FileDroppedBeforeAll,
    /// An entry is voided when a majority is stalled there, though another member may have applied it.
    VoidByMajority,
    /// The turn of a transaction lasts until the transaction ends.
    TurnsWithoutEnd,
    /// Another release of SQLite counts as soon as a majority has it, whatever their databases hold.
    ReleaseWithoutComparison,
    /// Replicas whose release of SQLite does not count tell their fingerprints, and so outvote one whose release does.
    OtherReleaseOutvotes,
}

impl Planted {
    /// Every planted bug.
    pub const ALL: [Planted; 10] = [
        Planted::ExecutionOfMajority,
        Planted::ExecutionWaitsForReaders,
        Planted::QuarantinedAnswers,
        Planted::QuarantinedGives,
        Planted::CutAboveDurable,
        Planted::FileDroppedBeforeAll,
        Planted::VoidByMajority,
        Planted::TurnsWithoutEnd,
        Planted::ReleaseWithoutComparison,
        Planted::OtherReleaseOutvotes,
    ];
}

impl<S: Storage + Clone, D: DurabilityProof> Driver<S, D> {
    /// Breaks one rule of the driver, for a mutation test.
    pub fn mislead(&mut self, planted: Planted) {
        self.local.misled = Some(planted);
    }
}

impl<S: Storage + Clone, D: DurabilityProof> Local<S, D> {
    pub(super) fn breaks(&self, planted: Planted) -> bool {
        self.misled == Some(planted)
    }
}
