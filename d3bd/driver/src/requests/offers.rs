//! Blobs that this replica offers to its peers. A majority must hold a blob before the write that names it is proposed.

use std::collections::{BTreeMap, BTreeSet};

use d3b::{BlobReference, Digest, ReplicaId};
use d3b_paxos::types::{Configuration, Ticks};

/// How long an offer may stay unanswered before it is repeated. Each repetition asks all members again, because a member
/// keeps a blob that no entry names only for a grace period, and another one may take longer than that to fetch it.
const OFFER_INTERVAL: Ticks = Ticks(1_000);

/// A blob that this replica holds and has offered to its peers.
#[derive(Debug)]
struct Offer {
    reference: BlobReference,
    /// This replica, and those that have said since the last repetition that they hold the blob.
    holders: BTreeSet<ReplicaId>,
    offered_at: Ticks,
}

/// The blobs that this replica offers. An offer ends with the last write that waits for it.
#[derive(Debug, Default)]
pub(crate) struct Offers {
    offers: BTreeMap<Digest, Offer>,
}

impl Offers {
    /// Begins to offer a blob. Returns false if it is being offered already.
    pub(crate) fn begin(&mut self, reference: BlobReference, me: ReplicaId, now: Ticks) -> bool {
        if self.offers.contains_key(&reference.digest) {
            return false;
        }
        let holders = BTreeSet::from([me]);
        self.offers.insert(reference.digest, Offer { reference, holders, offered_at: now });
        true
    }

    /// Notes that a replica holds the blob. If a majority of the voters holds it now, ends the offer and returns the
    /// blob.
    pub(crate) fn held_by(
        &mut self,
        digest: &Digest,
        holder: ReplicaId,
        configuration: &Configuration,
    ) -> Option<BlobReference> {
        let offer = self.offers.get_mut(digest)?;
        offer.holders.insert(holder);
        self.enough(digest, configuration)
    }

    /// Ends the offer and returns the blob if a majority of the voters holds it. Learners do not count: a blob that
    /// only a minority of the voters holds is lost if that minority is.
    pub(crate) fn enough(&mut self, digest: &Digest, configuration: &Configuration) -> Option<BlobReference> {
        let holders = &self.offers.get(digest)?.holders;
        if configuration.voters().filter(|id| holders.contains(id)).count() < configuration.majority() {
            return None;
        }
        self.offers.remove(digest).map(|offer| offer.reference)
    }

    pub(crate) fn len(&self) -> usize {
        self.offers.len()
    }

    /// The offers to repeat. Drops the offers that no write waits for.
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
    fn a_learner_does_not_count() {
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
    fn an_offer_ends_when_a_majority_holds_the_blob() {
        let reference = BlobReference { digest: Digest::of(b"cat"), size: 3 };
        let mut offers = Offers::default();
        assert!(offers.begin(reference, ReplicaId(1), Ticks(0)));
        assert!(!offers.begin(reference, ReplicaId(1), Ticks(0)));
        assert_eq!(offers.enough(&reference.digest, &voters(3)), None);
        assert_eq!(offers.held_by(&reference.digest, ReplicaId(1), &voters(3)), None, "the same holder counts once");
        assert_eq!(offers.held_by(&reference.digest, ReplicaId(3), &voters(3)), Some(reference));
        assert_eq!(offers.held_by(&reference.digest, ReplicaId(2), &voters(3)), None);
    }

    #[test]
    fn offers_are_repeated_until_no_write_waits_for_them() {
        let reference = BlobReference { digest: Digest::of(b"cat"), size: 3 };
        let mut offers = Offers::default();
        offers.begin(reference, ReplicaId(1), Ticks(0));
        assert!(offers.due(ReplicaId(1), Ticks(999), |_| true).is_empty());
        assert_eq!(offers.due(ReplicaId(1), Ticks(1_000), |_| true), [reference]);
        assert!(offers.due(ReplicaId(1), Ticks(5_000), |_| false).is_empty());
        assert_eq!(offers.held_by(&reference.digest, ReplicaId(2), &voters(3)), None);
    }

    #[test]
    fn a_member_that_held_the_blob_at_an_earlier_offer_counts_only_if_it_says_so_again() {
        let reference = BlobReference { digest: Digest::of(b"cat"), size: 3 };
        let mut offers = Offers::default();
        offers.begin(reference, ReplicaId(1), Ticks(0));
        assert_eq!(offers.held_by(&reference.digest, ReplicaId(2), &voters(5)), None);
        offers.due(ReplicaId(1), Ticks(1_000), |_| true);
        assert_eq!(offers.held_by(&reference.digest, ReplicaId(3), &voters(5)), None);
        assert_eq!(offers.held_by(&reference.digest, ReplicaId(2), &voters(5)), Some(reference));
    }
}
