//! Model checker scenes: which events may happen, and how often.

use std::collections::BTreeSet;

use d3b::ReplicaId;
use d3b::mutants::Mutant;
use d3b_paxos::message::{Envelope, Message};
use d3b_paxos::types::Change;

/// Bounds on each kind of event, which keep the state space finite.
#[derive(Debug, Clone)]
pub struct Scene {
    pub replicas: u32,
    /// Number of initial voters. The other replicas are learners.
    pub founders: u32,
    /// Membership changes, in order.
    pub changes: Vec<Change>,
    /// Maximum number of restarts with a configuration adopted by another replica.
    pub configurations_learned: u8,
    /// Maximum number of campaigns.
    pub campaigns: u8,
    /// The replicas that may campaign after an election timeout.
    pub candidates: BTreeSet<ReplicaId>,
    /// Maximum number of proposals.
    pub proposals: u8,
    /// Maximum number of reads.
    pub reads: u8,
    /// Maximum number of crashes. A crashed replica keeps either all or none of its applied state.
    pub crashes: u8,
    /// Maximum number of disk wipes.
    pub wipes: u8,
    /// Maximum number of disk rollbacks to before the replica's first start.
    pub old_disks: u8,
    /// Maximum number of heartbeats, excluding those for reads.
    pub heartbeats: u8,
    /// Maximum number of leadership transfers.
    pub transfers: u8,
    /// Whether pre-votes are real messages that can be dropped or delayed.
    pub pre_votes: bool,
    /// Whether each Promise and Accept is limited to one entry.
    pub chunks: bool,
    /// Whether heartbeats and catch-up requests are dropped.
    pub quiet: bool,
    /// Whether Nacks are delivered.
    pub nacks: bool,
    /// Whether writes become durable immediately.
    pub fast_disks: bool,
    /// Whether messages may be redelivered after they can no longer have an effect.
    pub late: bool,
    pub mutant: Option<Mutant>,
}

impl Scene {
    /// A minimal scene with the given number of replicas.
    pub fn of(replicas: u32) -> Scene {
        Scene {
            replicas,
            founders: replicas,
            changes: Vec::new(),
            configurations_learned: 0,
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
            nacks: true,
            fast_disks: false,
            late: false,
            mutant: None,
        }
    }

    /// Whether the network delivers this message.
    pub fn carries(&self, envelope: &Envelope) -> bool {
        match &envelope.message {
            // A leader's first heartbeat does not confirm any read.
            Message::Accept { entries, round, .. } => !self.quiet || !entries.is_empty() || *round > 1,
            Message::Nack { ballot, promised, .. } => {
                if promised > ballot {
                    self.nacks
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
            | Message::Superseded { .. }
            | Message::Receiving { .. } => true,
        }
    }
}
