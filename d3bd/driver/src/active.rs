//! The state of a replica whose consensus core runs. It is dropped as a whole when the replica is quarantined or leaves
//! the cluster.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use d3b::Slot;
use d3b_paxos::Replica;
use d3b_paxos::message::Envelope;
use d3b_paxos::types::{PersistId, ProposalId, Ticks};

use crate::gathering::Gathering;
use crate::leadership::Leadership;
use crate::offers::Offers;
use crate::reads::Reads;
use crate::turns::{TurnRequests, Turns};
use crate::writes::{Source, Writes};

/// The consensus core, and the requests that are under way.
pub(crate) struct Active<S> {
    pub(crate) core: Replica<S>,
    /// Why this replica is no member any more; set when it adopts a configuration without itself. Its core keeps
    /// running, to tell other replicas of that configuration.
    pub(crate) removed: Option<String>,
    pub(crate) leadership: Leadership,
    pub(crate) writes: Writes,
    pub(crate) reads: Reads,
    pub(crate) offers: Offers,
    /// The turns that this replica gives while it leads.
    pub(crate) turns: Turns,
    pub(crate) turn_requests: TurnRequests,
    /// Proposals that the core has not answered yet, and where each came from.
    pub(crate) proposals: BTreeMap<ProposalId, Source>,
    last_proposal: u64,
    /// Messages that must wait until a batch of the log is durable.
    pub(crate) dependent: BTreeMap<PersistId, Vec<Envelope>>,
    /// When the log began the write that is under way; `None` while there is none.
    pub(crate) writing_since: Option<Ticks>,
    /// Chosen entries that the engine has not been given yet.
    pub(crate) to_apply: Option<RangeInclusive<Slot>>,
    pub(crate) gathering: Gathering,
    /// The end of the last range that the engine has taken. It gets the next one when this equals `handed`.
    pub(crate) taken: Slot,
    /// The last slot that the engine was given, or that was applied before this process started.
    pub(crate) handed: Slot,
}

impl<S> Active<S> {
    pub(crate) fn new(core: Replica<S>, applied: Slot) -> Active<S> {
        Active {
            core,
            removed: None,
            leadership: Leadership::new(),
            writes: Writes::default(),
            reads: Reads::default(),
            offers: Offers::default(),
            turns: Turns::default(),
            turn_requests: TurnRequests::default(),
            proposals: BTreeMap::new(),
            last_proposal: 0,
            dependent: BTreeMap::new(),
            writing_since: None,
            to_apply: None,
            gathering: Gathering::default(),
            taken: applied,
            handed: applied,
        }
    }

    pub(crate) fn next_proposal(&mut self) -> ProposalId {
        self.last_proposal += 1;
        ProposalId(self.last_proposal)
    }
}
