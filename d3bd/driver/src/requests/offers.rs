//! Blob replication. A majority must store a blob before the write that references it is proposed.

use std::collections::{BTreeMap, BTreeSet};

use d3b::{BlobReference, Digest, ReplicaId};
use d3b_paxos::types::{Configuration, Ticks};

/// The interval at which an incomplete offer is repeated. Every member must confirm again each time, because a member
/// keeps an unreferenced blob only for a grace period, and another may take longer than that to fetch it.
const OFFER_INTERVAL: Ticks = Ticks(1_000);

/// A local blob that is on offer to the peers.
#[derive(Debug)]
struct Offer {
    reference: BlobReference,
    /// This replica, plus the peers that have confirmed the blob since the offer was last repeated.
    holders: BTreeSet<ReplicaId>,
    offered_at: Ticks,
}

/// The blobs on offer. An offer is withdrawn when no write is waiting for it.
#[derive(Debug, Default)]
pub(crate) struct Offers {
    offers: BTreeMap<Digest, Offer>,
}

impl Offers {
    /// Starts offering a blob. Returns false if it is already on offer.
    pub(crate) fn begin(&mut self, reference: BlobReference, me: ReplicaId, now: Ticks) -> bool {
        if self.offers.contains_key(&reference.digest) {
            return false;
        }
        let holders = BTreeSet::from([me]);
        self.offers.insert(reference.digest, Offer { reference, holders, offered_at: now });
        true
    }

    /// Records that a replica has stored the blob. If a majority of voters now has it, completes the offer and returns
    /// the blob.
    pub(crate) fn held_by(
        &mut self,
        digest: &Digest,
        holder: ReplicaId,
        configuration: &Configuration,
    ) -> Option<BlobReference> {
        let holders = &mut self.offers.get_mut(digest)?.holders;
        holders.insert(holder);
        // Learners do not count: a blob on only a minority of voters is lost if that minority fails.
        if configuration.voters().filter(|id| holders.contains(id)).count() < configuration.majority() {
            return None;
        }
        self.offers.remove(digest).map(|offer| offer.reference)
    }

    pub(crate) fn len(&self) -> usize {
        self.offers.len()
    }

    /// Returns the offers to repeat, and drops those that no write is waiting for.
    pub(crate) fn due(
        &mut self,
        me: ReplicaId,
        now: Ticks,
        wanted: impl Fn(&BlobReference) -> bool,
    ) -> Vec<BlobReference> {
        self.offers.retain(|_, offer| wanted(&offer.reference));
        let mut due = Vec::new();
        for offer in self.offers.values_mut() {
            if now.0 >= offer.offered_at.0 + OFFER_INTERVAL.0 {
                offer.offered_at = now;
                offer.holders.retain(|id| *id == me);
                due.push(offer.reference);
            }
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use d3b::{ClusterId, DiskId, Slot};
    use d3b_paxos::types::{Change, Member};

    use super::*;

    fn voters(count: u8) -> Configuration {
        let member = |n: u8| (ReplicaId(n.into()), Member::voter(DiskId([n; 16]), String::new()));
        Configuration::founding(ClusterId([7; 16]), (1..=count).map(member).collect())
    }

    #[test]
    fn ignores_learners() {
        let add =
            Change::Add { id: ReplicaId(4), disk: DiskId([4; 16]), peer: String::new(), replaces: Some(ReplicaId(3)) };
        let configuration = voters(3).changed(&add, Slot(9)).unwrap();
        let reference = BlobReference { digest: Digest::of(b"cat"), size: 3 };
        let mut offers = Offers::default();
        offers.begin(reference, ReplicaId(1), Ticks(0));
        assert_eq!(offers.held_by(&reference.digest, ReplicaId(4), &configuration), None);
        assert_eq!(offers.held_by(&reference.digest, ReplicaId(2), &configuration), Some(reference));
    }

    #[test]
    fn completes_when_majority_stores_blob() {
        let reference = BlobReference { digest: Digest::of(b"cat"), size: 3 };
        let mut offers = Offers::default();
        assert!(offers.begin(reference, ReplicaId(1), Ticks(0)));
        assert!(!offers.begin(reference, ReplicaId(1), Ticks(0)));
        assert_eq!(offers.held_by(&reference.digest, ReplicaId(1), &voters(3)), None);
        assert_eq!(offers.held_by(&reference.digest, ReplicaId(1), &voters(3)), None, "a holder is counted only once");
        assert_eq!(offers.held_by(&reference.digest, ReplicaId(3), &voters(3)), Some(reference));
        assert_eq!(offers.held_by(&reference.digest, ReplicaId(2), &voters(3)), None);
    }

    #[test]
    fn repeats_offer_while_write_is_waiting() {
        let reference = BlobReference { digest: Digest::of(b"cat"), size: 3 };
        let mut offers = Offers::default();
        offers.begin(reference, ReplicaId(1), Ticks(0));
        assert!(offers.due(ReplicaId(1), Ticks(999), |_| true).is_empty());
        assert_eq!(offers.due(ReplicaId(1), Ticks(1_000), |_| true), [reference]);
        assert!(offers.due(ReplicaId(1), Ticks(5_000), |_| false).is_empty());
        assert_eq!(offers.held_by(&reference.digest, ReplicaId(2), &voters(3)), None);
    }

    #[test]
    fn repeated_offer_requires_new_confirmation() {
        let reference = BlobReference { digest: Digest::of(b"cat"), size: 3 };
        let mut offers = Offers::default();
        offers.begin(reference, ReplicaId(1), Ticks(0));
        assert_eq!(offers.held_by(&reference.digest, ReplicaId(2), &voters(5)), None);
        offers.due(ReplicaId(1), Ticks(1_000), |_| true);
        assert_eq!(offers.held_by(&reference.digest, ReplicaId(3), &voters(5)), None);
        assert_eq!(offers.held_by(&reference.digest, ReplicaId(2), &voters(5)), Some(reference));
    }
}
