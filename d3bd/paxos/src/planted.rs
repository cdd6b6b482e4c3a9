//! Planted bugs: each switches one rule of the protocol off, and the tests must notice. They exist only with the
//! feature `planted-bugs`; without it the compiler removes every check for them.

/// A planted bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CoreBug {
    /// An acceptor accepts below its promise.
    NoPromiseCheck,
    /// Entries are acknowledged before they are durable, so that a crash loses acknowledged entries.
    LoseAcknowledgedEntryAtCrash,
    /// Phase one takes the value of the lowest ballot instead of the highest.
    AnyValueInPhaseOne,
    /// Entries that a quorum holds at older ballots count as chosen.
    CommitAcrossBallots,
    /// A leader confirms reads before its barrier is chosen.
    ReadBeforeBarrier,
    /// A leader confirms reads without a heartbeat round.
    ReadWithoutRound,
    /// A follower's read-index request confirms itself even where a quorum is more than two voters.
    QuestionConfirmsAlone,
    /// After a restart a replica campaigns with its promised ballot again.
    BallotReusedAfterRestart,
    /// A replica applies entries that it holds only at an older ballot.
    ApplyBeyondDurableUpto,
    /// A replica takes the commit that it heard for its own, and begins its runs there.
    CommitBelievedAsHeard,
    /// Messages that depend on a write are sent before it is durable.
    SendBeforePersist,
    /// A replica votes on a disk that the configuration does not name.
    WipedDiskVotes,
    /// A replica votes on an old copy of its disk, although other members have recognised it.
    OldDiskVotes,
    /// A configuration is adopted when it is accepted, chosen or not.
    ConfigurationAdoptedUnchosen,
    /// A leader proposes entries after a configuration that is not chosen yet.
    ProposalsAfterConfiguration,
}

#[cfg(feature = "planted-bugs")]
impl CoreBug {
    pub const ALL: [CoreBug; 15] = [
        CoreBug::NoPromiseCheck,
        CoreBug::LoseAcknowledgedEntryAtCrash,
        CoreBug::AnyValueInPhaseOne,
        CoreBug::CommitAcrossBallots,
        CoreBug::ReadBeforeBarrier,
        CoreBug::ReadWithoutRound,
        CoreBug::QuestionConfirmsAlone,
        CoreBug::BallotReusedAfterRestart,
        CoreBug::ApplyBeyondDurableUpto,
        CoreBug::CommitBelievedAsHeard,
        CoreBug::SendBeforePersist,
        CoreBug::WipedDiskVotes,
        CoreBug::OldDiskVotes,
        CoreBug::ConfigurationAdoptedUnchosen,
        CoreBug::ProposalsAfterConfiguration,
    ];
}

/// The planted bug of this replica, if any. Without the feature it takes no space.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct Mutation {
    #[cfg(feature = "planted-bugs")]
    planted: Option<CoreBug>,
}

impl Mutation {
    #[cfg(feature = "planted-bugs")]
    pub(crate) fn plant(&mut self, planted: CoreBug) {
        self.planted = Some(planted);
    }

    /// Whether any rule is broken. Then no invariant is asserted: the tests must notice the bug by what it does.
    #[inline]
    pub(crate) fn is_planted(self) -> bool {
        #[cfg(feature = "planted-bugs")]
        let planted = self.planted.is_some();
        #[cfg(not(feature = "planted-bugs"))]
        let planted = false;
        planted
    }

    #[inline]
    pub(crate) fn breaks(self, rule: CoreBug) -> bool {
        #[cfg(feature = "planted-bugs")]
        let broken = self.planted == Some(rule);
        #[cfg(not(feature = "planted-bugs"))]
        let broken = {
            let _ = rule;
            false
        };
        broken
    }
}
