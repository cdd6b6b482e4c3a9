//! Gets the cluster past an entry that kills the processes that apply it.
//!
//! 1. A replica is stalled at an entry after two of its processes died there ([`Deaths`](crate::Deaths)). It still
//!    votes and accepts. It applies nothing from that slot on, and tells the other members so.
//! 2. If a member has applied the entry, the entry counts, because its client may have been answered. The stalled
//!    replica takes a snapshot from that member.
//! 3. If every member is stalled there, no client was answered. The leader proposes [`Change::Void`]: a configuration
//!    that voids the slot. Each replica then refuses the entry instead of executing it, and goes on.
//! 4. If a member is missing, or may have lost in a power cut that it applied the entry, an operator decides. The
//!    leader then accepts [`Change::Void`] from the operator, unless it knows of a member that has applied the entry,
//!    or may do so soon.
//!
//! The same rules void an entry that returns an unexpected error or panics ([`FailedEntry`]). Only its database waits for that,
//! and step 2 is a repair of that database.
//!
//! Readers count as members here, because they answer clients.
//!
//! A member's word that it is stalled stays true as long as its process lives: a stalled replica gets past the slot
//! only by a void, or by a snapshot from a member that was never stalled there.

use d3b::entry::FailedEntry;
use d3b::{ReplicaId, Slot, mutant};
use d3b_paxos::types::{Change, Configuration, Voided};
use d3b_paxos::{Replica, Storage};

use crate::active::{Active, Context};
use crate::message::{MemberFailure, PeerMessage};
use crate::{Driver, DurabilityProof, Effect, Local, Stall, Start, Unavailable, Waits};

impl Start {
    /// Returns the stall found at startup, unless its entry has since been applied or voided.
    pub(crate) fn pending_stall(&self, applied: Slot, voided: Option<&Voided>) -> Option<Stall> {
        self.stall.filter(|stall| stall.slot > applied && !voided.is_some_and(|voided| voided.contains(stall.slot)))
    }
}

impl<S: Storage + Clone, D: DurabilityProof> Local<S, D> {
    /// The entry at which this replica is stalled; `None` once it is applied or voided.
    pub(crate) fn stalled(&self) -> Option<Stall> {
        self.start.pending_stall(self.applied, self.voided())
    }

    /// The voided entries, which no replica executes; `None` while the consensus core does not run.
    pub(crate) fn voided(&self) -> Option<&Voided> {
        self.core().map(|core| &core.configuration().voided)
    }

    /// Why this replica answers no clients; `None` if it does. Unlike [`Local::unavailable`], this covers a replica
    /// that is stalled, or applies nothing because its disk is full.
    pub(crate) fn unanswering(&self) -> Option<Unavailable> {
        let stalled = || self.stalled().map(|Stall { slot, .. }| Unavailable::Stalled { slot });
        let applies_nothing = self.disks.disk.is_some_and(|disk| disk.waits == Waits::Everything);
        self.unavailable().or_else(stalled).or(applies_nothing.then_some(Unavailable::DiskFull))
    }

    /// A member tells that it is stalled.
    pub(crate) fn handle_stalled(&mut self, from: ReplicaId, stall: Stall) {
        if self.peers.entry(from).stall.replace(stall).is_none_or(|before| before.slot != stall.slot) {
            tracing::warn!(peer = %from, slot = %stall.slot, "a peer is stalled: the entry at this slot ended its processes");
        }
    }

    /// Where a member is stalled, as far as this replica knows.
    pub(crate) fn stall_of(&self, id: ReplicaId) -> Option<Stall> {
        if id == self.me() {
            return self.stalled();
        }
        self.peers.get(id)?.stall.filter(|stall| !self.has_applied(id, stall.slot))
    }

    /// Takes the engine's list of failed entries.
    pub(crate) fn handle_failed(&mut self, entries: Vec<FailedEntry>) {
        // The engine got an entry before it was voided, and has only reached it now.
        let is_voided = |entry: &FailedEntry| self.voided().is_some_and(|voided| voided.contains(entry.slot));
        let (voided, failed): (Vec<FailedEntry>, Vec<FailedEntry>) = entries.into_iter().partition(is_voided);
        self.effects.extend(voided.into_iter().map(Effect::Void));
        self.failed = failed;
        self.tell_failed();
    }

    pub(crate) fn tell_failed(&mut self) {
        if !self.failed.is_empty() {
            self.send_to_members(|_| true, &PeerMessage::FailedEntries(self.failed.clone()));
        }
    }

    pub(crate) fn failed_on(&self, id: ReplicaId) -> &[FailedEntry] {
        if id == self.me() { &self.failed } else { self.peers.failed(id, self.now.ticks) }
    }

    /// Whether a member cannot get past a slot, because the entry there crashed it or keeps failing.
    fn stall_at(&self, id: ReplicaId, slot: Slot) -> Option<Stall> {
        let failed = self.failed_on(id).iter().find(|entry| entry.slot == slot);
        let failed = failed.map(|entry| Stall { slot, certain: entry.is_promised });
        failed.or_else(|| self.stall_of(id).filter(|stall| stall.slot == slot))
    }

    fn has_applied(&self, id: ReplicaId, slot: Slot) -> bool {
        let applied = if id == self.me() { Some(self.applied) } else { self.peers.applied(id) };
        // A deferred entry counts as applied, and may fail later.
        applied.is_some_and(|applied| applied >= slot) && self.failed_on(id).iter().all(|entry| entry.slot != slot)
    }

    /// The entry that the leader voids by itself. Every member is certain that it never applied it, so no client was
    /// answered.
    pub(crate) fn next_void(&self, replica: &Replica<S>) -> Option<Change> {
        let configuration = replica.configuration();
        let own = self.stalled().map(|stall| stall.slot).into_iter().chain(self.failed.iter().map(|entry| entry.slot));
        let mut candidates = own.filter(|slot| !configuration.voided.contains(*slot));
        candidates.find(|slot| self.is_unapplied_everywhere(configuration, *slot)).map(|slot| Change::Void { slot })
    }

    fn is_unapplied_everywhere(&self, configuration: &Configuration, slot: Slot) -> bool {
        let never_applied = |id: &&ReplicaId| self.stall_at(**id, slot).is_some_and(|stall| stall.certain);
        let count = configuration.members.keys().filter(never_applied).count();
        if mutant!(VoidByMajority) && count >= configuration.majority() {
            return true;
        }
        // A member that was removed since may have applied the entry.
        count == configuration.members.len() && slot > configuration.left_at()
    }

    /// Checks whether an entry may be voided on an operator's request.
    pub(crate) fn check_void(&self, configuration: &Configuration, slot: Slot) -> Result<(), MemberFailure> {
        let members = configuration.members.keys().copied();
        // A member may have deferred the entry, and then died of it for good. Only the operator can decide about that.
        let is_unsure =
            |id| !self.is_reachable(id) && self.peers.about(id).is_some_and(|about| about.sqlite.executed < slot);
        if let Some(id) = members.clone().find(|id| self.has_applied(*id, slot) && !is_unsure(*id)) {
            return Err(MemberFailure::Applied(id, slot));
        }
        if !members.clone().any(|id| self.stall_at(id, slot).is_some()) {
            return Err(MemberFailure::NotStalled(slot));
        }
        // A member that takes part will reach the entry soon, perhaps before it hears that the entry is voided.
        let is_stuck = |id| self.stall_of(id).is_some() || self.stall_at(id, slot).is_some();
        if let Some(id) = members.clone().find(|id| self.peers.takes_part(*id, self.now.ticks) && !is_stuck(*id)) {
            return Err(MemberFailure::OnItsWay(id, slot));
        }
        Ok(())
    }
}

impl<S: Storage + Clone, D: DurabilityProof> Driver<S, D> {
    /// Tells the other members where this replica is stalled, and asks a member that has applied the entry for a
    /// snapshot.
    pub(crate) fn tell_stalled(&mut self) {
        let Some(stall) = self.local.stalled() else { return };
        self.local.send_to_members(|_| true, &PeerMessage::Stalled { slot: stall.slot, certain: stall.certain });
        if self.local.applied == stall.slot.previous() {
            self.snapshots().skip_by_snapshot(stall.slot);
        }
    }

    /// Checks a configuration that was chosen. If it voids an entry that this replica has executed, this replica's data
    /// differs from that of the others, and it is quarantined. Only an operator can have caused that, while this
    /// replica was missing.
    pub(crate) fn check_voided(&mut self, chosen: &Configuration) {
        if let Some((active, mut ctx)) = self.local.active()
            && let Err(slot) = active.void_entries(&mut ctx, chosen)
        {
            self.snapshots().quarantine(format!("it has applied slot {slot}, which the cluster has voided"));
        }
    }
}

impl<S: Storage> Active<S> {
    /// Tells the engine to skip newly voided entries that it has already received. Fails with the first such slot that it has applied.
    fn void_entries<D>(&self, ctx: &mut Context<'_, D>, chosen: &Configuration) -> Result<(), Slot> {
        let known = &self.core.configuration().voided;
        for slot in chosen.voided.slots().filter(|slot| !known.contains(*slot) && *slot <= self.handed) {
            let failed = ctx.failed.iter().find(|entry| entry.slot == slot).ok_or(slot)?;
            ctx.effects.push(Effect::Void(*failed));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::quarantine::tests::{Empty, Written, now, start};
    use crate::{Event, Phase, Repair, Stage};

    const SLOT: Slot = Slot(5);

    /// The driver of replica 1 of three. It has applied everything before [`SLOT`], and is stalled there.
    fn stalled(voided: &[Slot]) -> Driver<Empty, Written> {
        let mut start = start(3, Repair::default());
        start.applied = SLOT.previous();
        start.last = Slot(9);
        start.stall = Some(Stall { slot: SLOT, certain: true });
        let configuration = start.configuration.take().expect("it is formed");
        start.configuration = Some(voided.iter().fold(configuration, void));
        Driver::new(start, Empty, now(0)).unwrap()
    }

    fn void(configuration: Configuration, slot: &Slot) -> Configuration {
        configuration.changed(&Change::Void { slot: *slot }, Slot(8)).unwrap()
    }

    fn hear(driver: &mut Driver<Empty, Written>, from: u32, message: PeerMessage) {
        driver.handle(now(1), Event::Peer { from: ReplicaId(from), message }).unwrap();
    }

    fn is_voided_by_itself(driver: &Driver<Empty, Written>) -> bool {
        driver.local.next_void(driver.local.core().unwrap()) == Some(Change::Void { slot: SLOT })
    }

    #[test]
    fn an_entry_is_voided_when_every_member_is_certain_that_it_never_applied_it() {
        let stalled_at = |slot, certain| PeerMessage::Stalled { slot, certain };
        let applied = |applied| PeerMessage::Gossip { applied, fingerprints: Vec::new() };
        let check = |last: Vec<PeerMessage>, expected: bool| {
            let mut driver = stalled(&[]);
            hear(&mut driver, 2, stalled_at(SLOT, true));
            assert!(!is_voided_by_itself(&driver), "nothing is known of replica 3");
            let said = format!("{last:?}");
            last.into_iter().for_each(|message| hear(&mut driver, 3, message));
            assert_eq!(is_voided_by_itself(&driver), expected, "{said}");
        };
        check(vec![stalled_at(SLOT, true)], true);
        check(vec![stalled_at(SLOT, false)], false);
        check(vec![stalled_at(SLOT.next(), true)], false);
        check(vec![applied(SLOT.previous())], false);
        // Replica 3 has taken a snapshot since.
        check(vec![stalled_at(SLOT, true), applied(SLOT)], false);
    }

    #[test]
    fn an_operator_may_void_an_entry_that_no_member_is_known_to_have_applied() {
        let check = |message: Option<PeerMessage>, slot: Slot, expected: Result<(), MemberFailure>| {
            let mut driver = stalled(&[]);
            message.into_iter().for_each(|message| hear(&mut driver, 2, message));
            let configuration = driver.local.core().unwrap().configuration().clone();
            assert_eq!(driver.local.check_void(&configuration, slot), expected);
        };
        check(None, SLOT, Ok(()));
        check(None, SLOT.next(), Err(MemberFailure::NotStalled(SLOT.next())));
        check(None, SLOT.previous(), Err(MemberFailure::Applied(ReplicaId(1), SLOT.previous())));
        let gossip = PeerMessage::Gossip { applied: SLOT, fingerprints: Vec::new() };
        check(Some(gossip), SLOT, Err(MemberFailure::Applied(ReplicaId(2), SLOT)));
        let behind = PeerMessage::Gossip { applied: Slot(1), fingerprints: Vec::new() };
        check(Some(behind), SLOT, Err(MemberFailure::OnItsWay(ReplicaId(2), SLOT)));
        check(Some(PeerMessage::Stalled { slot: SLOT, certain: false }), SLOT, Ok(()));
    }

    #[test]
    fn an_operator_may_void_an_entry_that_a_missing_member_has_only_deferred() {
        let refused = Err(MemberFailure::Applied(ReplicaId(2), SLOT));
        for (executed, expected) in [(SLOT.previous(), Ok(())), (SLOT, refused.clone())] {
            let mut driver = stalled(&[]);
            let sqlite = crate::message::Standing { executed, ..driver.local.releases.standing() };
            let about = crate::message::About { execution: 1, missing_files: None, disk: None, sqlite };
            hear(&mut driver, 2, PeerMessage::About(about));
            hear(&mut driver, 2, PeerMessage::Gossip { applied: SLOT, fingerprints: Vec::new() });
            let configuration = driver.local.core().unwrap().configuration().clone();
            assert_eq!(
                driver.local.check_void(&configuration, SLOT),
                refused,
                "it may execute the entry at any moment"
            );
            driver.local.now = now(60_000);
            assert_eq!(driver.local.check_void(&configuration, SLOT), expected);
        }
    }

    #[test]
    fn nothing_is_applied_from_the_slot_on_until_it_is_voided() {
        let apply = |voided: &[Slot]| {
            let mut driver = stalled(voided);
            let Stage::Active(active) = &mut driver.local.stage else { panic!("it takes part") };
            active.to_apply = Some(SLOT..=Slot(7));
            driver.local.with_active(Active::apply_next);
            std::mem::take(&mut driver.local.effects).into_iter().find_map(|effect| match effect {
                Effect::Apply { range, voided } => Some((range, voided)),
                _ => None,
            })
        };
        assert_eq!(apply(&[]), None);
        assert_eq!(apply(&[SLOT]), Some((SLOT..=Slot(7), vec![SLOT])));
    }

    fn failed(is_promised: bool) -> Vec<FailedEntry> {
        vec![FailedEntry { database: d3b::DatabaseId(d3b::Digest([7; 32])), slot: SLOT, is_promised }]
    }

    /// The driver of replica 1 of three, whose engine has deferred the entry at [`SLOT`] and then failed to apply it.
    fn failing(is_promised: bool) -> Driver<Empty, Written> {
        let mut start = start(3, Repair::default());
        start.applied = Slot(7);
        start.last = Slot(9);
        let mut driver = Driver::new(start, Empty, now(0)).unwrap();
        driver.handle(now(1), Event::FailedEntries(failed(is_promised))).unwrap();
        driver
    }

    #[test]
    fn a_failed_entry_is_voided_automatically_only_if_every_member_has_promised() {
        let promised = PeerMessage::FailedEntries(failed(true));
        for (own, third, expected) in [
            (true, promised.clone(), true),
            (true, PeerMessage::Stalled { slot: SLOT, certain: true }, true),
            (true, PeerMessage::FailedEntries(failed(false)), false),
            (true, PeerMessage::Gossip { applied: Slot(1), fingerprints: Vec::new() }, false),
            (false, promised.clone(), false),
        ] {
            let mut driver = failing(own);
            hear(&mut driver, 2, promised.clone());
            hear(&mut driver, 3, third.clone());
            assert_eq!(is_voided_by_itself(&driver), expected, "{own}, {third:?}");
        }
    }

    #[test]
    fn voiding_a_failed_entry_goes_to_the_engine_without_a_quarantine() {
        let mut driver = failing(false);
        let configuration = driver.local.core().unwrap().configuration().clone();
        assert_eq!(driver.local.check_void(&configuration, SLOT), Ok(()), "an operator may void it");
        driver.check_voided(&void(configuration, &SLOT));
        assert!(driver.local.effects.iter().any(|effect| matches!(effect, Effect::Void(entry) if entry.slot == SLOT)));
        assert!(!matches!(driver.status().phase, Phase::Quarantined { .. }));
    }

    #[test]
    fn a_replica_that_has_executed_what_is_voided_is_quarantined() {
        let check = |slot: Slot, expected: bool| {
            let mut driver = stalled(&[]);
            let chosen = void(driver.local.core().unwrap().configuration().clone(), &slot);
            driver.check_voided(&chosen);
            assert_eq!(matches!(driver.status().phase, Phase::Quarantined { .. }), expected, "slot {slot}");
        };
        check(SLOT, false);
        check(SLOT.previous(), true);
    }
}
