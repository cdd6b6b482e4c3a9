//! Cluster-wide recovery from poison entries, which crash the processes that apply them.
//!
//! 1. A replica stalls at an entry after crashing on it twice (see [`CrashHistory`](crate::CrashHistory)). It still votes and
//!    accepts entries, but applies nothing from that slot onward, and reports the stall to the other members.
//! 2. If any member has applied the entry, it must stand, because its client may have received a response. The stalled
//!    replica installs a snapshot from that member.
//! 3. If every member is stalled at the entry, no client received a response. The leader proposes [`Change::Void`], a
//!    configuration that voids the slot. Each replica then rejects the entry instead of executing it, and resumes.
//! 4. If a member is unreachable, or may have applied the entry and lost it in a power failure, an operator must
//!    decide. The leader accepts the operator's [`Change::Void`] unless it knows of a member that has applied the entry
//!    or may soon do so.
//!
//! The same rules apply to an entry that panics or returns an unexpected error ([`FailedEntry`]). Only the affected
//! database is blocked in that case, and step 2 becomes a repair of that database.
//!
//! Read replicas are included in these rules, because they also respond to clients.
//!
//! A stall report remains valid for the lifetime of the reporting process: a stalled replica can pass the slot only if
//! it is voided, or by installing a snapshot from a member that never stalled there. The next process may retry
//! the entry, so each [`About`](crate::message::About) replaces the report, and it expires with a silent member.

use d3b::entry::FailedEntry;
use d3b::{ReplicaId, Slot, mutant};
use d3b_paxos::types::{Change, Configuration, Void, Voided};
use d3b_paxos::{Replica, Storage};

use crate::active::{Active, Context};
use crate::message::{MemberFailure, PeerMessage};
use crate::{Blocked, Driver, DurabilityProof, Effect, Local, Stall, Start, Unavailable};

impl Start {
    /// Lowers a slot that has not advanced since the start, so that it excludes the parked entries. The engine only begins
    /// with them when it gets its first range.
    pub(crate) fn before_parked(&self, slot: Slot) -> Slot {
        if slot > self.applied { slot } else { self.durable }
    }

    /// Returns the stall found at startup, unless its entry has since been applied or voided.
    pub(crate) fn pending_stall(&self, applied: Slot, voided: Option<&Voided>) -> Option<Stall> {
        let executed = self.before_parked(applied);
        self.stall.filter(|stall| stall.slot > executed && !voided.is_some_and(|voided| voided.contains(stall.slot)))
    }
}

impl<S: Storage + Clone, D: DurabilityProof> Local<S, D> {
    /// Returns the entry at which this replica is stalled, or `None` once it is applied or voided.
    pub(crate) fn stalled(&self) -> Option<Stall> {
        self.start.pending_stall(self.applied, self.voided())
    }

    /// Returns the voided slots, or `None` if the consensus core is not running.
    pub(crate) fn voided(&self) -> Option<&Voided> {
        self.core().map(|core| &core.configuration().voided)
    }

    /// Returns the reason that this replica cannot serve clients, if any. Unlike [`Local::unavailable`], this also
    /// covers a stall and a full disk.
    pub(crate) fn serving_blocker(&self) -> Option<Unavailable> {
        let stalled = || self.stalled().map(|Stall { slot, .. }| Unavailable::Stalled { slot });
        let applies_nothing = self.disks.disk.is_some_and(|disk| disk.waits == Blocked::Everything);
        self.unavailable().or_else(stalled).or(applies_nothing.then_some(Unavailable::DiskFull))
    }

    /// Returns a member's current stall, as far as this replica knows.
    pub(crate) fn stall_of(&self, id: ReplicaId) -> Option<Stall> {
        if id == self.me() { self.stalled() } else { self.peers.stall(id, self.now.ticks) }
    }

    /// Whether a peer has committed an entry, and not only deferred or parked it.
    pub(crate) fn has_executed(&self, id: ReplicaId, slot: Slot) -> bool {
        self.peers.applied(id) >= Some(slot) && self.peers.about(id).is_none_or(|about| about.sqlite.executed >= slot)
    }

    /// Handles the engine's list of failed entries.
    pub(crate) fn handle_failed(&mut self, entries: Vec<FailedEntry>) {
        // The engine may only now have reached an entry that was dispatched before it was voided.
        let is_voided = |entry: &FailedEntry| self.voided().is_some_and(|voided| voided.contains(entry.slot));
        let (voided, failed): (Vec<FailedEntry>, Vec<FailedEntry>) = entries.into_iter().partition(is_voided);
        self.effects.extend(voided.into_iter().map(Effect::Void));
        self.failed = failed;
        self.broadcast_failed();
    }

    pub(crate) fn broadcast_failed(&mut self) {
        if !self.failed.is_empty() {
            self.send_to_members(&PeerMessage::FailedEntries(self.failed.clone()));
        }
    }

    /// The entries that a member keeps failing to apply, in slot order.
    pub(crate) fn failed_on(&self, id: ReplicaId) -> &[FailedEntry] {
        if id == self.me() { &self.failed } else { self.peers.failed(id, self.now.ticks) }
    }

    fn failed_at(&self, id: ReplicaId, slot: Slot) -> Option<&FailedEntry> {
        let entries = self.failed_on(id);
        entries.binary_search_by_key(&slot, |entry| entry.slot).ok().map(|at| &entries[at])
    }

    /// Returns the stall if a member is blocked at `slot`, because the entry crashes it or keeps failing.
    fn stall_at(&self, id: ReplicaId, slot: Slot) -> Option<Stall> {
        let failed = self.failed_at(id, slot).map(|entry| Stall { slot, certain: entry.is_promised });
        failed.or_else(|| self.stall_of(id).filter(|stall| stall.slot == slot))
    }

    fn has_applied(&self, id: ReplicaId, slot: Slot) -> bool {
        let applied = if id == self.me() { Some(self.applied) } else { self.peers.applied(id) };
        // A deferred or parked entry is reported as applied, but can still fail later.
        applied >= Some(slot) && self.stall_at(id, slot).is_none()
    }

    /// Returns a change that voids an entry automatically. Every member must be certain that it never applied the
    /// entry, so that no client received a response.
    pub(crate) fn next_void(&self, replica: &Replica<S>) -> Option<Change> {
        let configuration = replica.configuration();
        let own = self.stalled().map(|stall| stall.slot).into_iter().chain(self.failed.iter().map(|entry| entry.slot));
        let mut candidates = own.filter(|slot| !configuration.voided.contains(*slot));
        let slot = candidates.find(|slot| self.is_unapplied_everywhere(configuration, *slot))?;
        (configuration.voided.capacity(self.lowest_log_base()) > 0).then(|| self.void_change(slot))
    }

    /// Returns the change that voids the entry in `slot`.
    pub(crate) fn void_change(&self, slot: Slot) -> Change {
        let has_promised = |id| self.failed_at(id, slot).is_some_and(|entry| entry.is_promised);
        let members = self.core().into_iter().flat_map(|core| core.configuration().members.keys().copied());
        let void = Void { slot, unpromised: members.filter(|id| !has_promised(*id)).collect() };
        Change::Void { voids: vec![void], log_base: self.lowest_log_base() }
    }

    fn is_unapplied_everywhere(&self, configuration: &Configuration, slot: Slot) -> bool {
        let never_applied = |id: &&ReplicaId| self.stall_at(**id, slot).is_some_and(|stall| stall.certain);
        let count = configuration.members.keys().filter(never_applied).count();
        if mutant!(VoidByMajority) && count >= configuration.majority() {
            return true;
        }
        // A member that has since been removed may have applied the entry.
        count == configuration.members.len() && slot > configuration.left_at()
    }

    /// Checks whether an operator may void the entry in `slot`.
    pub(crate) fn check_void(&self, configuration: &Configuration, slot: Slot) -> Result<(), MemberFailure> {
        let members = configuration.members.keys().copied();
        // An unreachable member may have only deferred the entry, and then been permanently brought down by it. Only an
        // operator can judge that.
        let is_unsure =
            |id| !self.is_reachable(id) && self.peers.about(id).is_some_and(|about| about.sqlite.executed < slot);
        if let Some(id) = members.clone().find(|id| self.has_applied(*id, slot) && !is_unsure(*id)) {
            return Err(MemberFailure::Applied(id, slot));
        }
        if !members.clone().any(|id| self.stall_at(id, slot).is_some()) {
            return Err(MemberFailure::NotStalled(slot));
        }
        // An active member will reach the entry soon, possibly before it learns that the entry is voided.
        let blocks = |stall: Stall| stall.slot < slot && !configuration.voided.contains(stall.slot);
        let is_stuck = |id| self.stall_at(id, slot).is_some() || self.stall_of(id).is_some_and(blocks);
        let is_active = |id| id == self.me() || self.peers.is_active(id, self.now.ticks);
        if let Some(id) = members.clone().find(|id| is_active(*id) && !is_stuck(*id)) {
            return Err(MemberFailure::NotReached(id, slot));
        }
        Ok(())
    }
}

impl<S: Storage + Clone, D: DurabilityProof> Driver<S, D> {
    /// If this replica is stalled, requests a snapshot from any member that has applied the entry.
    pub(crate) fn skip_stall(&mut self) {
        let Some(stall) = self.local.stalled() else { return };
        if self.local.applied >= stall.slot.previous() {
            self.snapshots().skip_by_snapshot(stall.slot);
        }
    }

    /// Quarantines this replica if a newly chosen configuration voids an entry up to `reached`, since its data has then
    /// diverged. This happens only if an operator voided the entry while this replica was unreachable or starting. A database may
    /// be ahead of `reached`, after a crash or next to a slow one. Only the fingerprints reveal that.
    pub(crate) fn check_voided(&mut self, chosen: &Configuration, reached: Slot) {
        if let Some((active, mut ctx)) = self.local.active()
            && let Err(slot) = active.void_entries(&mut ctx, chosen, reached)
        {
            let reason = format!("the replica may have applied slot {slot}, which the cluster has voided");
            self.snapshots().quarantine(reason);
        }
    }
}

impl<S: Storage> Active<S> {
    /// Whether a void is chosen but not adopted yet. An entry that was dispatched now would escape it.
    pub(crate) fn awaits_void(&self) -> bool {
        let adopted = self.core.configuration();
        self.checked.epoch > adopted.epoch && self.checked.voided.since(&adopted.voided).next().is_some()
    }

    /// Tells the engine to reject newly voided entries that were already dispatched to it. Fails with the first such
    /// slot that it has applied.
    fn void_entries<D>(&mut self, ctx: &mut Context<'_, D>, chosen: &Configuration, reached: Slot) -> Result<(), Slot> {
        if chosen.epoch <= self.checked.epoch {
            return Ok(());
        }
        let known = std::mem::replace(&mut self.checked, chosen.clone()).voided;
        for void in chosen.voided.since(&known).filter(|void| void.slot <= reached) {
            match ctx.failed.iter().find(|entry| entry.slot == void.slot) {
                Some(failed) => ctx.effects.push(Effect::Void(*failed)),
                None if void.unpromised.contains(&ctx.me()) => return Err(void.slot),
                // The engine has kept its promise. It holds the entry, or has discarded it, for example with its dropped database.
                None => {}
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::quarantine::tests::{Empty, Written, now, start};
    use crate::message::{About, UpgradeStatus};
    use crate::{Event, Phase, Repair, Stage};

    const SLOT: Slot = Slot(5);

    /// Returns the driver for replica 1 of three, which has applied everything before [`SLOT`] and is stalled there.
    fn stalled(voided: &[Slot]) -> Driver<Empty, Written> {
        let mut start = start(3, Repair::default());
        start.applied = SLOT.previous();
        start.durable = start.applied;
        start.last = Slot(9);
        start.stall = Some(Stall { slot: SLOT, certain: true });
        let configuration = start.configuration.take().expect("the cluster is formed");
        start.configuration = Some(voided.iter().fold(configuration, void));
        Driver::new(start, Empty, now(0)).unwrap()
    }

    fn void(configuration: Configuration, slot: &Slot) -> Configuration {
        let unpromised = configuration.members.keys().copied().collect();
        configuration.changed(&Change::void(*slot, unpromised), Slot(8)).unwrap()
    }

    fn receive(driver: &mut Driver<Empty, Written>, from: u32, message: PeerMessage) {
        driver.handle(now(1), Event::Peer { from: ReplicaId(from), message }).unwrap();
    }

    fn about() -> About {
        About { stall: None, ..stalled(&[]).local.about() }
    }

    fn stalled_at(slot: Slot, certain: bool) -> PeerMessage {
        PeerMessage::About(About { stall: Some(Stall { slot, certain }), ..about() })
    }

    fn is_voided_automatically(driver: &Driver<Empty, Written>) -> bool {
        matches!(driver.local.next_void(driver.local.core().unwrap()), Some(Change::Void { voids, .. }) if voids[0].slot == SLOT)
    }

    #[test]
    fn voids_entry_if_no_member_can_have_applied_it() {
        let applied = |applied| PeerMessage::Gossip { applied, fingerprints: Vec::new() };
        let check = |last: Vec<PeerMessage>, expected: bool| {
            let mut driver = stalled(&[]);
            receive(&mut driver, 2, stalled_at(SLOT, true));
            assert!(!is_voided_automatically(&driver), "replica 3 has not reported");
            let messages = format!("{last:?}");
            last.into_iter().for_each(|message| receive(&mut driver, 3, message));
            assert_eq!(is_voided_automatically(&driver), expected, "{messages}");
        };
        check(vec![stalled_at(SLOT, true)], true);
        check(vec![stalled_at(SLOT, false)], false);
        check(vec![stalled_at(SLOT.next(), true)], false);
        check(vec![applied(SLOT.previous())], false);
        // Replica 3 has since installed a snapshot.
        check(vec![stalled_at(SLOT, true), applied(SLOT), PeerMessage::About(about())], false);
    }

    #[test]
    fn stall_report_of_a_silent_member_expires() {
        let mut driver = stalled(&[]);
        (2..=3).for_each(|from| receive(&mut driver, from, stalled_at(SLOT, true)));
        assert!(is_voided_automatically(&driver));
        driver.local.now = now(60_000);
        assert!(!is_voided_automatically(&driver));
    }

    #[test]
    fn later_or_voided_stall_does_not_keep_a_member_from_the_entry() {
        for slot in [Slot(2), SLOT.next()] {
            let mut driver = stalled(&[Slot(2)]);
            receive(&mut driver, 2, PeerMessage::Gossip { applied: Slot(1), fingerprints: Vec::new() });
            receive(&mut driver, 2, stalled_at(slot, true));
            let checked = driver.local.check_void(driver.local.core().unwrap().configuration(), SLOT);
            assert_eq!(checked, Err(MemberFailure::NotReached(ReplicaId(2), SLOT)), "stalled at {slot}");
        }
    }

    #[test]
    fn stall_report_ends_with_its_process() {
        let peer = ReplicaId(2);
        // A reset is not always noticed.
        for restart in [Event::ConnectionReset(peer), Event::Peer { from: peer, message: PeerMessage::About(about()) }]
        {
            let mut driver = stalled(&[]);
            let configuration = driver.local.core().unwrap().configuration().clone();
            receive(&mut driver, 2, PeerMessage::Gossip { applied: Slot(1), fingerprints: Vec::new() });
            receive(&mut driver, 2, stalled_at(Slot(2), true));
            assert_eq!(driver.local.check_void(&configuration, SLOT), Ok(()));
            driver.handle(now(2), restart).unwrap();
            assert_eq!(driver.local.check_void(&configuration, SLOT), Err(MemberFailure::NotReached(peer, SLOT)));
        }
    }

    #[test]
    fn operator_can_void_entry_not_known_to_be_applied() {
        let check = |message: Option<PeerMessage>, slot: Slot, expected: Result<(), MemberFailure>| {
            let mut driver = stalled(&[]);
            message.into_iter().for_each(|message| receive(&mut driver, 2, message));
            let configuration = driver.local.core().unwrap().configuration().clone();
            assert_eq!(driver.local.check_void(&configuration, slot), expected);
        };
        check(None, SLOT, Ok(()));
        check(None, SLOT.next(), Err(MemberFailure::NotStalled(SLOT.next())));
        check(None, SLOT.previous(), Err(MemberFailure::Applied(ReplicaId(1), SLOT.previous())));
        let gossip = PeerMessage::Gossip { applied: SLOT, fingerprints: Vec::new() };
        check(Some(gossip), SLOT, Err(MemberFailure::Applied(ReplicaId(2), SLOT)));
        let behind = PeerMessage::Gossip { applied: Slot(1), fingerprints: Vec::new() };
        check(Some(behind), SLOT, Err(MemberFailure::NotReached(ReplicaId(2), SLOT)));
        check(Some(stalled_at(SLOT, false)), SLOT, Ok(()));
    }

    #[test]
    fn operator_cannot_void_entry_that_this_replica_has_yet_to_reach() {
        let mut driver = Driver::new(start(3, Repair::default()), Empty, now(0)).unwrap();
        receive(&mut driver, 2, stalled_at(SLOT, true));
        let configuration = driver.local.core().unwrap().configuration();
        assert_eq!(driver.local.check_void(configuration, SLOT), Err(MemberFailure::NotReached(ReplicaId(1), SLOT)));
    }

    #[test]
    fn operator_can_void_entry_deferred_by_unreachable_member() {
        let rejected = Err(MemberFailure::Applied(ReplicaId(2), SLOT));
        for (executed, expected) in [(SLOT.previous(), Ok(())), (SLOT, rejected.clone())] {
            let mut driver = stalled(&[]);
            let sqlite = UpgradeStatus { executed, ..driver.local.upgrade.standing() };
            receive(&mut driver, 2, PeerMessage::About(About { sqlite, ..about() }));
            receive(&mut driver, 2, PeerMessage::Gossip { applied: SLOT, fingerprints: Vec::new() });
            let configuration = driver.local.core().unwrap().configuration().clone();
            assert_eq!(
                driver.local.check_void(&configuration, SLOT),
                rejected,
                "a reachable member may execute the entry at any time"
            );
            driver.local.now = now(60_000);
            assert_eq!(driver.local.check_void(&configuration, SLOT), expected);
        }
    }

    #[test]
    fn stuck_database_on_a_peer_does_not_prevent_a_snapshot_past_a_missing_file() {
        for (mut driver, expected) in [(failing(false), true), (stalled(&[]), false)] {
            let sqlite = UpgradeStatus { executed: Slot(1), ..driver.local.upgrade.standing() };
            receive(&mut driver, 2, PeerMessage::About(About { sqlite, ..about() }));
            receive(&mut driver, 2, PeerMessage::Gossip { applied: Slot(9), fingerprints: Vec::new() });
            driver.handle(now(1), Event::FileUnavailable(SLOT)).unwrap();
            assert_eq!(driver.snapshots().catch_up.is_some(), expected);
        }
    }

    #[test]
    fn stall_blocks_apply_until_voided() {
        let apply = |voided: &[Slot]| {
            let mut driver = stalled(voided);
            let Stage::Active(active) = &mut driver.local.stage else { panic!("the replica is not active") };
            active.to_apply = Some(SLOT..=Slot(7));
            driver.local.with_active(Active::apply_next);
            std::mem::take(&mut driver.local.effects).into_iter().find_map(|effect| match effect {
                Effect::Apply(crate::ApplyRange { slots: range, voided }) => Some((range, voided)),
                _ => None,
            })
        };
        assert_eq!(apply(&[]), None);
        assert_eq!(apply(&[SLOT]), Some((SLOT..=Slot(7), vec![SLOT])));
    }

    fn failed(is_promised: bool) -> Vec<FailedEntry> {
        vec![FailedEntry { database: d3b::DatabaseId(d3b::Digest([7; 32])), slot: SLOT, is_promised }]
    }

    /// Returns the driver for replica 1 of three, whose engine deferred the entry at [`SLOT`] and then failed to apply
    /// it.
    fn failing(is_promised: bool) -> Driver<Empty, Written> {
        let mut start = start(3, Repair::default());
        start.applied = Slot(7);
        start.durable = start.applied;
        start.last = Slot(9);
        let mut driver = Driver::new(start, Empty, now(0)).unwrap();
        driver.handle(now(1), Event::FailedEntries(failed(is_promised))).unwrap();
        driver
    }

    #[test]
    fn voids_failed_entry_only_if_all_members_promised() {
        let promised = PeerMessage::FailedEntries(failed(true));
        for (own, third, expected) in [
            (true, promised.clone(), true),
            (true, stalled_at(SLOT, true), true),
            (true, PeerMessage::FailedEntries(failed(false)), false),
            (true, PeerMessage::Gossip { applied: Slot(1), fingerprints: Vec::new() }, false),
            (false, promised.clone(), false),
        ] {
            let mut driver = failing(own);
            receive(&mut driver, 2, promised.clone());
            receive(&mut driver, 3, third.clone());
            assert_eq!(is_voided_automatically(&driver), expected, "{own}, {third:?}");
        }
    }

    #[test]
    fn voiding_failed_entry_does_not_quarantine() {
        let mut driver = failing(false);
        let configuration = driver.local.core().unwrap().configuration().clone();
        assert_eq!(driver.local.check_void(&configuration, SLOT), Ok(()), "an operator may void it");
        driver.check_voided(&void(configuration, &SLOT), driver.local.applied);
        assert!(driver.local.effects.iter().any(|effect| matches!(effect, Effect::Void(entry) if entry.slot == SLOT)));
        assert!(!matches!(driver.status().phase, Phase::Quarantined { .. }));
    }

    #[test]
    fn void_is_checked_once() {
        let mut driver = failing(false);
        let chosen = void(driver.local.core().unwrap().configuration().clone(), &SLOT);
        driver.check_voided(&chosen, driver.local.applied);
        driver.handle(now(1), Event::FailedEntries(Vec::new())).unwrap();
        driver.check_voided(&chosen, driver.local.applied);
        assert!(!matches!(driver.status().phase, Phase::Quarantined { .. }));
    }

    #[test]
    fn nothing_is_dispatched_until_a_chosen_void_is_adopted() {
        let mut driver = failing(false);
        let slot = Slot(8);
        let unpromised = vec![ReplicaId(1)];
        let chosen = driver.local.core().unwrap().configuration().changed(&Change::void(slot, unpromised), Slot(9));
        driver.check_voided(&chosen.unwrap(), driver.local.applied);
        driver.local.with_active(|active, ctx| {
            active.to_apply = Some(slot..=slot);
            active.apply_next(ctx);
        });
        assert!(!driver.local.effects.iter().any(|effect| matches!(effect, Effect::Apply(_))));
    }

    #[test]
    fn promise_prevents_quarantine_after_the_entry_has_left_its_queue() {
        for is_promised in [true, false] {
            let mut driver = failing(is_promised);
            let change = driver.local.void_change(SLOT);
            let chosen = driver.local.core().unwrap().configuration().changed(&change, Slot(8)).unwrap();
            driver.handle(now(1), Event::FailedEntries(Vec::new())).unwrap();
            driver.check_voided(&chosen, driver.local.applied);
            assert_eq!(matches!(driver.status().phase, Phase::Quarantined { .. }), !is_promised);
        }
    }

    #[test]
    fn configuration_from_a_peer_is_checked_for_voids_before_a_restart() {
        for (slot, restarts) in [(SLOT, true), (SLOT.previous(), false)] {
            let mut driver = stalled(&[]);
            // As after only one crash on the entry.
            driver.local.with_active(|active, _| active.dispatched = SLOT);
            driver.handle_superseded(&void(driver.local.core().unwrap().configuration().clone(), &slot));
            assert_eq!(driver.local.effects.iter().any(|it| matches!(it, Effect::RestartWith(_))), restarts);
            assert_eq!(matches!(driver.status().phase, Phase::Quarantined { .. }), !restarts);
        }
    }

    #[test]
    fn quarantines_replica_that_executed_voided_entry() {
        let check = |slot: Slot, expected: bool| {
            let mut driver = stalled(&[]);
            let chosen = void(driver.local.core().unwrap().configuration().clone(), &slot);
            driver.check_voided(&chosen, driver.local.applied);
            assert_eq!(matches!(driver.status().phase, Phase::Quarantined { .. }), expected, "slot {slot}");
        };
        check(SLOT, false);
        check(SLOT.previous(), true);
    }
}
