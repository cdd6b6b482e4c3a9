//! Writes that are under way: what each of them waits for, and when it is sent again.
//!
//! Every write has an idempotency key, from the client or made by this replica, and the engine executes a key once. So
//! if it is unclear whether a write was proposed, it is simply sent again, to the leader of that moment.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use d3b::{BlobReference, Digest, ReplicaId, Ticket};
use d3b_paxos::types::Ticks;

use crate::event::{WriteFailure, WriteRequest};

/// How many writes of its clients a replica takes at once. It refuses more.
const WRITES_MAX: usize = 16_384;
/// How many bytes of commands a replica takes at once. Its clients share less than that, and have room for small ones beside.
const BYTES_MAX: usize = 256 << 20;
/// How long the leader may take to acknowledge a write before the write is sent again.
const FORWARD_TIMEOUT: Ticks = Ticks(1_000);
/// How long a majority's confirmation that it holds a blob stays valid. A replica keeps a blob that no entry names only
/// for a grace period, and a write may have to wait longer than that for a leader.
const HELD_MAX: Ticks = Ticks(500);
/// How much time a write gets for its blob each time a peer says that it is still fetching the blob.
const FETCH_TIMEOUT: Ticks = Ticks(10_000);

/// What a write waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriteStage {
    /// It waits until a majority holds its blob.
    Offering,
    /// It waits to be handed to a leader. No leader has it at this moment, unless `in_doubt` is set.
    Routing,
    /// It was handed to a leader, which may have proposed it.
    Sent {
        to: ReplicaId,
        at: Ticks,
        /// Whether the leader has confirmed that it proposed the write.
        proposed: bool,
    },
}

/// A write of a client.
#[derive(Debug)]
struct PendingWrite {
    command: Bytes,
    blob: Option<BlobReference>,
    /// When a majority was last known to hold the blob.
    held_at: Ticks,
    deadline: Ticks,
    stage: WriteStage,
    /// Whether an earlier leader may have proposed it.
    in_doubt: bool,
}

impl PendingWrite {
    /// Whether a leader may have proposed it. If so, and if no outcome comes, its outcome is unknown.
    fn may_be_proposed(&self) -> bool {
        self.in_doubt || matches!(self.stage, WriteStage::Sent { .. })
    }

    /// Queues the write for a leader again. The last leader may have proposed it.
    fn send_again(&mut self) {
        self.stage = WriteStage::Routing;
        self.in_doubt = true;
    }
}

/// The writes of this replica's clients.
#[derive(Debug, Default)]
pub(crate) struct Writes {
    pending: BTreeMap<Ticket, PendingWrite>,
    by_deadline: BTreeSet<(Ticks, Ticket)>,
    /// Every write in [`WriteStage::Routing`] that is not in `refused`.
    routing: BTreeSet<Ticket>,
    /// Writes that a replica has refused. They wait a little before they are handed over again.
    refused: BTreeSet<Ticket>,
    /// Every write in [`WriteStage::Offering`], by its blob.
    offering: BTreeMap<Digest, BTreeSet<Ticket>>,
    bytes: usize,
}

/// What to do with the writes that waited for a leader.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Routable {
    /// Commands to hand to the leader. From here on, each may have been proposed.
    pub(crate) commands: Vec<(Ticket, Bytes)>,
    /// Blobs to offer once more, because it was too long ago that a majority said to hold them.
    pub(crate) blobs: Vec<BlobReference>,
}

impl Writes {
    /// Takes a write. It waits for its blob if it has one, else for a leader.
    ///
    /// # Errors
    /// [`WriteFailure::Overloaded`] when too much is under way.
    pub(crate) fn add(&mut self, request: WriteRequest) -> Result<(), WriteFailure> {
        if self.pending.len() >= WRITES_MAX || self.bytes + request.command.len() > BYTES_MAX {
            return Err(WriteFailure::Overloaded);
        }
        let WriteRequest { ticket, command, blob, deadline } = request;
        self.bytes += command.len();
        self.by_deadline.insert((deadline, ticket));
        let stage = match &blob {
            Some(reference) => {
                self.offering.entry(reference.digest).or_default().insert(ticket);
                WriteStage::Offering
            }
            None => {
                self.routing.insert(ticket);
                WriteStage::Routing
            }
        };
        let held_at = Ticks(0);
        self.pending.insert(ticket, PendingWrite { command, blob, held_at, deadline, stage, in_doubt: false });
        Ok(())
    }

    /// A majority holds the blob: the writes that waited for it may be proposed. Writes without a command are done with
    /// this; they are removed and returned.
    pub(crate) fn blob_held_by_majority(&mut self, held: &BlobReference, now: Ticks) -> Vec<Ticket> {
        let mut over = Vec::new();
        for ticket in self.offering.remove(&held.digest).unwrap_or_default() {
            if let Some(pending) = self.pending.get_mut(&ticket) {
                if pending.command.is_empty() {
                    over.push(ticket);
                }
                pending.stage = WriteStage::Routing;
                pending.held_at = now;
                self.routing.insert(ticket);
            }
        }
        for ticket in &over {
            self.remove(*ticket);
        }
        over
    }

    /// A peer is still fetching the blob. The writes that wait for it get more time, so that a blob of any size can be
    /// written.
    pub(crate) fn blob_under_way(&mut self, digest: &Digest, now: Ticks) {
        for ticket in self.offering.get(digest).into_iter().flatten() {
            if let Some(pending) = self.pending.get_mut(ticket) {
                self.by_deadline.remove(&(pending.deadline, *ticket));
                pending.deadline = pending.deadline.max(Ticks(now.0 + FETCH_TIMEOUT.0));
                self.by_deadline.insert((pending.deadline, *ticket));
            }
        }
    }

    /// Whether any write still waits for this blob.
    pub(crate) fn wants_blob(&self, reference: &BlobReference) -> bool {
        self.offering.contains_key(&reference.digest)
    }

    /// Takes the writes that wait for a leader.
    pub(crate) fn take_routable(&mut self, leader: ReplicaId, now: Ticks) -> Routable {
        let mut routable = Routable::default();
        for ticket in std::mem::take(&mut self.routing) {
            let Some(pending) = self.pending.get_mut(&ticket) else { continue };
            match pending.blob {
                Some(reference) if now.0 > pending.held_at.0 + HELD_MAX.0 => {
                    pending.stage = WriteStage::Offering;
                    self.offering.entry(reference.digest).or_default().insert(ticket);
                    if !routable.blobs.contains(&reference) {
                        routable.blobs.push(reference);
                    }
                }
                Some(_) | None => {
                    pending.stage = WriteStage::Sent { to: leader, at: now, proposed: false };
                    routable.commands.push((ticket, pending.command.clone()));
                }
            }
        }
        routable
    }

    /// How many writes are under way.
    pub(crate) fn len(&self) -> usize {
        self.pending.len()
    }

    /// Whether any write waits for a leader.
    pub(crate) fn has_routable(&self) -> bool {
        !self.routing.is_empty() || !self.refused.is_empty()
    }

    /// The replica that a write was handed to has proposed it.
    pub(crate) fn proposed(&mut self, ticket: Ticket, by: ReplicaId) {
        if let Some(PendingWrite { stage: WriteStage::Sent { to, proposed, .. }, .. }) = self.pending.get_mut(&ticket)
            && *to == by
        {
            *proposed = true;
        }
    }

    /// The replica that a write was handed to did not propose it, and never will. An answer from another replica
    /// belongs to an earlier hand-over, and is ignored.
    pub(crate) fn not_proposed(&mut self, ticket: Ticket, by: ReplicaId) {
        let Some(pending) = self.pending.get_mut(&ticket) else { return };
        if let WriteStage::Sent { to, proposed: false, .. } = pending.stage
            && to == by
        {
            pending.stage = WriteStage::Routing;
            self.refused.insert(ticket);
        }
    }

    /// Lets refused writes be handed over again.
    pub(crate) fn retry_refused(&mut self) {
        self.routing.append(&mut self.refused);
    }

    /// The queue of the replica that a write was handed to is full. The write fails if it is certain that it was never
    /// proposed. Otherwise it stays.
    pub(crate) fn overloaded(&mut self, ticket: Ticket, by: ReplicaId) -> Option<WriteFailure> {
        let pending = self.pending.get(&ticket)?;
        match pending.stage {
            WriteStage::Sent { to, proposed: false, .. } if to == by && !pending.in_doubt => {
                self.remove(ticket);
                Some(WriteFailure::Overloaded)
            }
            WriteStage::Offering | WriteStage::Routing | WriteStage::Sent { .. } => None,
        }
    }

    /// There is another leader, or the same one with another ballot. Writes that the old one was given may be lost, so
    /// they are handed over again.
    pub(crate) fn leader_changed(&mut self) {
        self.retry_refused();
        for (ticket, pending) in &mut self.pending {
            if matches!(pending.stage, WriteStage::Sent { .. }) {
                pending.send_again();
                self.routing.insert(*ticket);
            }
        }
    }

    /// Lets writes be handed over again that the leader has not acknowledged in time.
    pub(crate) fn retry_unacknowledged(&mut self, now: Ticks) {
        for (ticket, pending) in &mut self.pending {
            let WriteStage::Sent { at, proposed: false, .. } = pending.stage else { continue };
            if now.0 >= at.0 + FORWARD_TIMEOUT.0 {
                pending.send_again();
                self.routing.insert(*ticket);
            }
        }
    }

    /// Removes a write that is done. Returns false if it is not known, or no longer.
    pub(crate) fn remove(&mut self, ticket: Ticket) -> bool {
        let Some(pending) = self.pending.remove(&ticket) else { return false };
        self.bytes -= pending.command.len();
        self.by_deadline.remove(&(pending.deadline, ticket));
        self.routing.remove(&ticket);
        self.refused.remove(&ticket);
        if let (WriteStage::Offering, Some(reference)) = (pending.stage, pending.blob)
            && let Some(waiting) = self.offering.get_mut(&reference.digest)
        {
            waiting.remove(&ticket);
            if waiting.is_empty() {
                self.offering.remove(&reference.digest);
            }
        }
        true
    }

    /// Removes and returns the writes that have timed out, with the failure of each.
    pub(crate) fn take_expired(&mut self, now: Ticks) -> Vec<(Ticket, WriteFailure)> {
        let mut expired = Vec::new();
        while let Some(&(deadline, ticket)) = self.by_deadline.first() {
            if deadline > now {
                break;
            }
            let pending = self.pending.get(&ticket).expect("a deadline belongs to a pending write");
            let failure = if pending.may_be_proposed() {
                WriteFailure::OutcomeUnknown
            } else if pending.stage == WriteStage::Offering {
                WriteFailure::BlobNotHeld
            } else {
                crate::event::Unavailable::NoQuorum.into()
            };
            self.remove(ticket);
            expired.push((ticket, failure));
        }
        expired
    }

    /// Removes and returns every write, with its failure, because this replica has become unavailable.
    pub(crate) fn take_all(&mut self, unavailable: &crate::event::Unavailable) -> Vec<(Ticket, WriteFailure)> {
        let all = std::mem::take(self);
        let failure = |pending: &PendingWrite| match pending.may_be_proposed() {
            true => WriteFailure::OutcomeUnknown,
            false => unavailable.clone().into(),
        };
        all.pending.iter().map(|(ticket, pending)| (*ticket, failure(pending))).collect()
    }

    /// When the next write times out.
    pub(crate) fn next_deadline(&self) -> Option<Ticks> {
        self.by_deadline.first().map(|(deadline, _)| *deadline)
    }
}

/// Where a proposal came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    /// A client of this replica.
    Client(Ticket),
    /// A peer, which forwarded it under this number.
    Peer(ReplicaId, Ticket),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::Unavailable;

    fn request(ticket: u64, deadline: u64) -> WriteRequest {
        WriteRequest {
            ticket: Ticket(ticket),
            command: Bytes::from_static(b"command"),
            blob: None,
            deadline: Ticks(deadline),
        }
    }

    const LEADER: ReplicaId = ReplicaId(1);

    fn tickets(routable: &Routable) -> Vec<u64> {
        routable.commands.iter().map(|(ticket, _)| ticket.0).collect()
    }

    #[test]
    fn a_write_that_was_sent_times_out_as_unknown() {
        let mut writes = Writes::default();
        writes.add(request(1, 10)).unwrap();
        assert_eq!(writes.take_expired(Ticks(10)), [(Ticket(1), Unavailable::NoQuorum.into())]);
        writes.add(request(2, 10)).unwrap();
        writes.take_routable(LEADER, Ticks(1));
        assert_eq!(writes.take_expired(Ticks(10)), [(Ticket(2), WriteFailure::OutcomeUnknown)]);
    }

    #[test]
    fn writes_are_sent_again_when_the_leader_changes() {
        let mut writes = Writes::default();
        writes.add(request(1, 10)).unwrap();
        writes.add(request(2, 10)).unwrap();
        assert_eq!(tickets(&writes.take_routable(LEADER, Ticks(0))), [1, 2]);
        writes.proposed(Ticket(1), LEADER);
        writes.leader_changed();
        assert_eq!(tickets(&writes.take_routable(LEADER, Ticks(1))), [1, 2]);
    }

    #[test]
    fn a_refused_write_was_certainly_not_proposed_unless_an_earlier_leader_has_it() {
        let mut writes = Writes::default();
        writes.add(request(1, 10)).unwrap();
        writes.take_routable(LEADER, Ticks(0));
        writes.not_proposed(Ticket(1), LEADER);
        assert_eq!(writes.take_expired(Ticks(10)), [(Ticket(1), Unavailable::NoQuorum.into())]);
        writes.add(request(2, 10)).unwrap();
        writes.take_routable(LEADER, Ticks(0));
        writes.leader_changed();
        writes.take_routable(ReplicaId(2), Ticks(1));
        writes.not_proposed(Ticket(2), ReplicaId(2));
        assert_eq!(writes.take_expired(Ticks(10)), [(Ticket(2), WriteFailure::OutcomeUnknown)]);
    }

    #[test]
    fn a_full_leader_ends_a_write_unless_an_earlier_leader_may_have_it() {
        let mut writes = Writes::default();
        writes.add(request(1, 10)).unwrap();
        writes.take_routable(LEADER, Ticks(0));
        assert_eq!(writes.overloaded(Ticket(1), LEADER), Some(WriteFailure::Overloaded));
        writes.add(request(2, 10)).unwrap();
        writes.take_routable(LEADER, Ticks(0));
        writes.leader_changed();
        writes.take_routable(LEADER, Ticks(0));
        assert_eq!(writes.overloaded(Ticket(2), LEADER), None);
    }

    #[test]
    fn an_unacknowledged_write_is_sent_again_after_a_while() {
        let mut writes = Writes::default();
        writes.add(request(1, 5_000)).unwrap();
        writes.take_routable(LEADER, Ticks(0));
        writes.retry_unacknowledged(Ticks(999));
        assert!(!writes.has_routable());
        writes.retry_unacknowledged(Ticks(1_000));
        assert!(writes.has_routable());
    }

    #[test]
    fn the_number_of_writes_is_bounded() {
        let mut writes = Writes::default();
        for ticket in 0..WRITES_MAX as u64 {
            writes.add(request(ticket, 10)).unwrap();
        }
        assert_eq!(writes.add(request(u64::MAX, 10)), Err(WriteFailure::Overloaded));
        assert!(writes.remove(Ticket(0)));
        assert!(writes.add(request(u64::MAX, 10)).is_ok());
    }

    fn with_blob(ticket: u64, deadline: u64) -> (WriteRequest, BlobReference) {
        let reference = BlobReference { digest: Digest::of(b"cat"), size: 3 };
        (WriteRequest { blob: Some(reference), ..request(ticket, deadline) }, reference)
    }

    #[test]
    fn a_blob_that_was_acknowledged_long_ago_is_offered_again_before_its_write_is_proposed() {
        let mut writes = Writes::default();
        let (write, reference) = with_blob(1, 60_000);
        writes.add(write).unwrap();
        assert_eq!(writes.take_routable(LEADER, Ticks(0)), Routable::default(), "no other replica holds it");
        writes.blob_held_by_majority(&reference, Ticks(1_000));
        // There was no leader for long, so the replicas may have dropped the blob since.
        let routable = writes.take_routable(LEADER, Ticks(1_501));
        assert_eq!(routable, Routable { commands: Vec::new(), blobs: vec![reference] });
        assert!(writes.wants_blob(&reference) && !writes.has_routable());
        writes.blob_held_by_majority(&reference, Ticks(1_600));
        assert_eq!(tickets(&writes.take_routable(LEADER, Ticks(1_700))), [1]);
        // The same holds when the write is sent again to another leader.
        writes.leader_changed();
        assert!(tickets(&writes.take_routable(LEADER, Ticks(5_000))).is_empty());
        assert_eq!(writes.take_expired(Ticks(60_000)), [(Ticket(1), WriteFailure::OutcomeUnknown)]);
        assert!(!writes.wants_blob(&reference));
    }

    #[test]
    fn a_write_without_a_command_ends_when_its_blob_is_held() {
        let mut writes = Writes::default();
        let (write, reference) = with_blob(1, 10_000);
        writes.add(WriteRequest { command: Bytes::new(), ..write }).unwrap();
        assert_eq!(writes.blob_held_by_majority(&reference, Ticks(1)), [Ticket(1)]);
        assert_eq!(writes.take_routable(LEADER, Ticks(1)), Routable::default());
        assert_eq!(writes.len(), 0);
        let (write, _) = with_blob(2, 10_000);
        writes.add(WriteRequest { command: Bytes::new(), ..write }).unwrap();
        assert_eq!(writes.take_expired(Ticks(10_000)), [(Ticket(2), WriteFailure::BlobNotHeld)]);
    }

    #[test]
    fn a_write_waits_for_its_blob_as_long_as_a_peer_is_fetching_it() {
        let mut writes = Writes::default();
        let (write, reference) = with_blob(1, 10_000);
        writes.add(write).unwrap();
        writes.blob_under_way(&reference.digest, Ticks(9_000));
        assert!(writes.take_expired(Ticks(18_999)).is_empty());
        assert_eq!(writes.take_expired(Ticks(19_000)), [(Ticket(1), WriteFailure::BlobNotHeld)]);
        writes.blob_under_way(&reference.digest, Ticks(19_000));
        assert_eq!(writes.next_deadline(), None);
    }

    #[test]
    fn the_answer_of_another_replica_is_ignored() {
        let mut writes = Writes::default();
        writes.add(request(1, 10)).unwrap();
        writes.take_routable(LEADER, Ticks(0));
        writes.not_proposed(Ticket(1), ReplicaId(2));
        assert_eq!(writes.overloaded(Ticket(1), ReplicaId(2)), None);
        assert!(!writes.has_routable(), "the replica that has it may still propose it");
        assert_eq!(writes.take_expired(Ticks(10)), [(Ticket(1), WriteFailure::OutcomeUnknown)]);
    }

    #[test]
    fn a_refused_write_waits_before_it_is_sent_again() {
        let mut writes = Writes::default();
        writes.add(request(1, 100)).unwrap();
        writes.take_routable(LEADER, Ticks(0));
        writes.not_proposed(Ticket(1), LEADER);
        assert!(tickets(&writes.take_routable(LEADER, Ticks(1))).is_empty());
        writes.retry_refused();
        assert_eq!(tickets(&writes.take_routable(LEADER, Ticks(20))), [1]);
    }
}
