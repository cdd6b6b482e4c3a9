//! The scenes of the model checker: what may happen in one, and how often.

use std::collections::BTreeSet;

use d3b::ReplicaId;
use d3b::mutants::Mutant;
use d3b_paxos::message::{Envelope, Message};
use d3b_paxos::types::Change;

/// Limits for what may happen. They make the number of states finite.
#[derive(Debug, Clone)]
pub struct Scene {
    pub replicas: u32,
    /// How many replicas vote at the start. The others are learners.
    pub founders: u32,
    /// The changes of the configuration, in order.
    pub changes: Vec<Change>,
    /// How many times a replica may restart with a configuration that another one has adopted.
    pub configurations_told: u8,
    /// How many campaigns there may be.
    pub campaigns: u8,
    /// The replicas that may campaign after an election timeout.
    pub candidates: BTreeSet<ReplicaId>,
    /// How many values clients may propose.
    pub proposals: u8,
    /// How many reads clients may send.
    pub reads: u8,
    /// How many crashes there may be. After one, a replica has applied what it had applied before, or nothing.
    pub crashes: u8,
    /// How many times a replica may lose its disk.
    pub wipes: u8,
    /// How many times a disk may go back to its state before the first start of its replica.
    pub old_disks: u8,
    /// How many heartbeats leaders may send, apart from those for reads.
    pub heartbeats: u8,
    /// How many times a leader may be asked to hand over.
    pub transfers: u8,
    /// Whether pre-votes are messages that can be lost or late.
    pub pre_votes: bool,
    /// Whether a Promise contains one record, and an Accept one entry.
    pub chunks: bool,
    /// Whether heartbeats and requests for missed entries are lost.
    pub quiet: bool,
    /// Whether refusals are delivered.
    pub refusals: bool,
    /// Whether writes are durable at once.
    pub fast_disks: bool,
    /// Whether messages may come again when they can no longer change anything.
    pub late: bool,
    pub planted: Option<Mutant>,
}

impl Scene {
    /// A scene in which nothing happens yet.
    pub fn of(replicas: u32) -> Scene {
        Scene {
            replicas,
            founders: replicas,
            changes: Vec::new(),
            configurations_told: 0,
            campaigns: 0,
            candidates: (1..=replicas).map(ReplicaId).collect(),
            proposals: 0,
            reads: 0,
            crashes: 0,
            wipes: 0,
            old_disks: 0,
            heartbeats: 0,
            transfers: 0,
            pre_votes: false,
            chunks: false,
            quiet: false,
            refusals: true,
            fast_disks: false,
            late: false,
            planted: None,
        }
    }

    /// Whether the network delivers a message, or loses it.
    pub fn carries(&self, envelope: &Envelope) -> bool {
        match &envelope.message {
            // The first heartbeat of a leader confirms no read.
            Message::Accept { entries, round, .. } => !self.quiet || !entries.is_empty() || *round > 1,
            Message::Nack { ballot, promised, .. } => {
                if promised > ballot {
                    self.refusals
                } else {
                    !self.quiet
                }
            }
            Message::PreVote { .. } | Message::PreVoteReply { .. } => self.pre_votes,
            Message::Prepare { .. }
            | Message::Promise { .. }
            | Message::PromiseMore { .. }
            | Message::Accepted { .. }
            | Message::ReadIndex { .. }
            | Message::ReadIndexReply { .. }
            | Message::TimeoutNow { .. }
            | Message::Behind { .. }
            | Message::Superseded { .. } => true,
        }
    }
}
