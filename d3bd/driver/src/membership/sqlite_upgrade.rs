//! Updates of SQLite. Two releases may compute different values, so the configuration names the release that counts. A
//! **witness** is a replica with that release whose databases hold what that release has computed. Only witnesses answer clients.
//! The other replicas vote, apply, and relay their clients' requests.
//!
//! 1. Before a replica applies an entry with a release that does not count for it, it stores a [`ReleaseMark`]. From then on it
//!    **doubts** every database that changes.
//! 2. When a majority of the voters has its release, or that release counts, it compares the chains of these databases with
//!    those of a witness. A database that differs is [repaired](crate::health::repair) with a copy of the witness.
//! 3. When that majority has caught up, the leader asks the witnesses for a pause, in which new requests wait. When the majority
//!    has compared every entry of the log, the leader proposes [`Change::Sqlite`]. The pause only lets the comparison end: no
//!    promise depends on it.
//! 4. If there is no witness, because all replicas were updated at once, the leader waits for every member. The one that has
//!    applied most with the old release has everything that clients were told. It becomes the first witness.
//!    The leader waits for a reader only while that keeps up with the log.

use std::collections::{BTreeMap, BTreeSet};

use d3b::entry::FingerprintRead;
use d3b::{DatabaseId, ReplicaId, Slot, SqliteVersion};
use d3b_paxos::types::{Change, Configuration, CountingRelease, Ticks};

use crate::event::{ApplyReport, Effect, ReleaseMark};
use crate::health::fingerprints::{Fingerprints, Told};
use crate::message::{PeerMessage, Standing};
use crate::peers::is_recent;

/// How often a replica compares some of the databases that it doubts.
const ROUND_INTERVAL: Ticks = Ticks(100);
/// How many databases it compares at once.
const ROUND_MAX: usize = 512;
/// The first and the longest pause. A pause that was too short for the last copies is followed by one that is twice as long.
const PAUSE: (Ticks, Ticks) = (Ticks(2_000), Ticks(64_000));
/// After such a pause, clients are served this many times as long.
const REST: u64 = 3;
/// An update goes on without a reader that is silent or lags for this long.
const READER_TIMEOUT: Ticks = Ticks(10_000);

/// Knows whether this replica is a witness, and makes it one.
#[derive(Debug)]
pub(crate) struct Releases {
    me: ReplicaId,
    own: SqliteVersion,
    mark: ReleaseMark,
    /// The mark on the disk.
    stored: ReleaseMark,
    /// `None` until the cluster is formed.
    counting: Option<CountingRelease>,
    /// The last slot that this replica has applied.
    applied: Slot,
    /// See [`ApplyReport::executed`].
    executed: Slot,
    /// [`Standing::exact`] while this replica doubts.
    exact: Slot,
    /// `None` until there is a reason to compare.
    comparison: Option<Comparison>,
    /// The replicas for which chains are being read, perhaps this one.
    reading: BTreeSet<ReplicaId>,
    /// What the other members have said last, and when.
    heard: BTreeMap<ReplicaId, (Standing, Ticks)>,
    /// See [`Standing::pause_for`].
    pause_for: Option<SqliteVersion>,
    /// The leader's attempts to make another release count.
    switch: Option<Switch>,
    /// `None` while this replica does not lead.
    reader_pace: Option<ReaderPace>,
}

/// How far readers must have applied the log to count in an update.
#[derive(Debug)]
struct ReaderPace {
    /// The end of the log at least [`READER_TIMEOUT`] ago; `None` while the leader is newer than that.
    due: Option<Slot>,
    /// The slot that is due next, and when the log ended there.
    next: (Slot, Ticks),
}

#[derive(Debug, Default)]
struct Comparison {
    doubts: BTreeMap<DatabaseId, Doubt>,
    /// Whether the doubts include the databases that changed before the comparison began.
    is_complete: bool,
    rounds: usize,
    next_at: Ticks,
}

/// A database that may differ from that of the witnesses.
#[derive(Debug)]
struct Doubt {
    /// It was right after this slot.
    exact: Slot,
    /// The last entry that may have had a wrong effect on it. An equal chain after this slot or a later one ends the doubt.
    suspect: Slot,
    /// What its file said last; `None` if it was not read yet, or cannot be.
    read: Option<(Slot, [u8; 16])>,
}

#[derive(Debug)]
struct Switch {
    release: SqliteVersion,
    /// The next pause begins when a majority has compared everything up to this slot.
    goal: Slot,
    /// The length of the last pause, and its end.
    pause: Ticks,
    until: Ticks,
}

impl Releases {
    /// `applied` is the slot up to which the databases are durable.
    pub(crate) fn new(me: ReplicaId, own: SqliteVersion, stored: ReleaseMark, applied: Slot) -> Releases {
        let mut mark = stored;
        if stored.release != Some(own) {
            // The entries after `applied` are applied again, and with another release.
            let exact = if stored.doubts { stored.exact.min(applied) } else { applied };
            mark = ReleaseMark { release: Some(own), exact, ..stored };
        }
        Releases {
            me,
            own,
            mark,
            stored,
            counting: None,
            applied,
            executed: applied,
            exact: mark.exact,
            comparison: None,
            reading: BTreeSet::new(),
            heard: BTreeMap::new(),
            pause_for: None,
            switch: None,
            reader_pace: None,
        }
    }

    pub(crate) fn is_witness(&self) -> bool {
        !self.mark.doubts
    }

    pub(crate) fn standing(&self) -> Standing {
        let Releases { own: release, applied, exact, pause_for, .. } = *self;
        let exact = if self.is_witness() { applied.max(self.mark.exact) } else { exact };
        Standing { release, is_witness: self.is_witness(), applied, executed: self.executed, exact, pause_for }
    }

    /// What a member has said last.
    pub(crate) fn standing_of(&self, id: ReplicaId) -> Option<Standing> {
        if id == self.me { Some(self.standing()) } else { Some(self.heard.get(&id)?.0) }
    }

    pub(crate) fn hear(&mut self, from: ReplicaId, standing: Standing, now: Ticks) {
        self.heard.insert(from, (standing, now));
    }

    pub(crate) fn forget_silent(&mut self, now: Ticks) {
        self.heard.retain(|_, (_, at)| is_recent(Some(*at), now));
    }

    /// Whether a replica has said lately that it is no witness, or has a release that does not count any more.
    pub(crate) fn is_doubted(&self, id: ReplicaId) -> bool {
        let is_outdated = |release| self.is_witness() && release != self.own;
        self.standing_of(id).is_some_and(|standing| !standing.is_witness || is_outdated(standing.release))
    }

    /// The other replicas that have said lately that they are witnesses.
    fn witnesses(&self) -> Vec<ReplicaId> {
        self.heard.iter().filter(|(_, (standing, _))| standing.is_witness).map(|(id, _)| *id).collect()
    }

    /// The release that a majority of the voters has.
    fn of_majority(&self, configuration: &Configuration) -> Option<SqliteVersion> {
        let releases = || configuration.voters().filter_map(|id| Some(self.standing_of(id)?.release));
        releases().find(|one| releases().filter(|other| other == one).count() >= configuration.majority())
    }

    /// Whether this replica is on its way to become a witness. Without that prospect, it would copy the same databases again
    /// and again.
    pub(crate) fn is_comparing(&self, configuration: &Configuration) -> bool {
        self.mark.doubts
            && self.mark.release.is_some()
            && (self.own == configuration.sqlite.release || self.of_majority(configuration) == Some(self.own))
    }

    pub(crate) fn next_deadline(&self) -> Option<Ticks> {
        self.comparison.as_ref().map(|comparison| comparison.next_at)
    }

    /// Follows the configuration and the leader, and goes on with the comparison. The driver calls this before it has an entry
    /// of a new configuration applied. Returns whether the other members should learn the standing at once.
    pub(crate) fn review<D>(
        &mut self,
        configuration: &Configuration,
        leader: Option<ReplicaId>,
        now: Ticks,
        effects: &mut Vec<Effect<D>>,
    ) -> bool {
        let before = self.standing();
        if self.counting != Some(configuration.sqlite) {
            self.adopt(configuration.sqlite);
        }
        if leader == Some(self.me) {
            self.pause_for = self.switch.as_ref().filter(|switch| now < switch.until).map(|switch| switch.release);
        } else {
            self.pause_for = leader.and_then(|id| self.standing_of(id)?.pause_for);
            self.switch = None;
            self.reader_pace = None;
        }
        if self.mark.doubts && self.next_deadline().is_none_or(|at| at <= now) {
            self.compare(configuration, now, effects);
        }
        self.store(effects);
        self.standing() != before
    }

    fn adopt(&mut self, counting: CountingRelease) {
        let CountingRelease { release, since, source, exact } = counting;
        // After a restart, the source may have other databases than those that the leader has chosen.
        let is_source = self.counting.replace(counting).is_some() && source == self.me && self.exact >= exact;
        if is_source && self.mark.release == Some(release) {
            self.end_doubts(since);
        } else if self.is_witness() && (self.own != release || self.mark.exact.max(self.applied) < since) {
            tracing::warn!(own = %self.own, counts = %release, "SQLite is being updated: other replicas answer for this one");
            self.exact = self.mark.exact.max(self.applied);
            self.mark.exact = self.exact;
            self.mark.doubts = true;
        }
    }

    fn end_doubts(&mut self, exact: Slot) {
        tracing::info!(release = %self.own, "the SQLite of this replica counts, and it answers its clients");
        self.mark.exact = exact;
        self.mark.doubts = false;
        self.comparison = None;
    }

    fn store<D>(&mut self, effects: &mut Vec<Effect<D>>) {
        if std::mem::replace(&mut self.stored, self.mark) != self.mark {
            effects.push(Effect::PersistReleaseMark(self.mark));
        }
    }

    // The comparison.

    /// Begins a round: this replica reads its own chains, which also has deferred entries applied. Then it asks a witness.
    fn compare<D>(&mut self, configuration: &Configuration, now: Ticks, effects: &mut Vec<Effect<D>>) {
        let is_comparing = self.is_comparing(configuration);
        if !is_comparing && self.comparison.is_none() {
            return;
        }
        let Comparison { doubts, is_complete, rounds, next_at } = self.comparison.get_or_insert_default();
        *next_at = Ticks(now.0 + ROUND_INTERVAL.0);
        if *is_complete {
            self.exact = doubts.values().map(|doubt| doubt.exact).fold(self.executed, Slot::min).max(self.exact);
        }
        if *is_complete
            && doubts.is_empty()
            && self.own == configuration.sqlite.release
            && self.executed >= configuration.sqlite.since
        {
            self.end_doubts(self.applied);
        } else if is_comparing && self.reading.insert(self.me) {
            *rounds += 1;
            let some = doubts.keys().cycle().skip(*rounds * ROUND_MAX % doubts.len().max(1));
            let databases = is_complete.then(|| some.take(ROUND_MAX.min(doubts.len())).copied().collect());
            effects.push(Effect::ReadChains { asker: self.me, databases });
        }
    }

    /// Notes which databases the applied entries have changed.
    pub(crate) fn note_applied(&mut self, report: &ApplyReport) {
        self.applied = report.applied;
        self.executed = self.executed.max(report.executed);
        let (Some(comparison), Some(counting)) = (&mut self.comparison, self.counting) else { return };
        for &(database, slot, _) in &report.fingerprints {
            if slot > self.mark.exact && (self.own != counting.release || slot <= counting.since) {
                let new = Doubt { exact: slot.previous(), suspect: slot, read: None };
                let doubt = comparison.doubts.entry(database).or_insert(new);
                doubt.suspect = doubt.suspect.max(slot);
            }
        }
    }

    /// A copy after this slot has replaced a database. It is compared as well, because its giver may have been updated meanwhile.
    pub(crate) fn note_copy(&mut self, database: DatabaseId, slot: Slot) {
        if let Some(comparison) = &mut self.comparison {
            let suspect = comparison.doubts.get(&database).map_or(slot, |doubt| doubt.suspect);
            comparison.doubts.insert(database, Doubt { exact: slot.previous(), suspect, read: None });
        }
    }

    /// Another replica asks for the chains of some databases.
    pub(crate) fn handle_request<D>(&mut self, asker: ReplicaId, databases: Vec<DatabaseId>) -> Option<Effect<D>> {
        (self.is_witness() && asker != self.me && databases.len() <= ROUND_MAX && self.reading.insert(asker))
            .then_some(Effect::ReadChains { asker, databases: Some(databases) })
    }

    /// Chains were read from the files. Returns the answer to another replica, or the question to a witness.
    pub(crate) fn handle_read<D>(
        &mut self,
        asker: ReplicaId,
        found: Option<Vec<(DatabaseId, FingerprintRead)>>,
        chains: &Fingerprints,
    ) -> Option<Effect<D>> {
        self.reading.remove(&asker);
        let found = found?;
        if asker != self.me {
            let mut told = Vec::new();
            for (database, read) in found {
                if let FingerprintRead::After(slot, chain) = read {
                    // Under load, only marks are of slots that both replicas remember.
                    told.extend(chains.marks(database).chain([(database, slot, chain)]));
                }
            }
            return self.is_witness().then_some(Effect::Send { to: asker, message: PeerMessage::Chains(told) });
        }
        let witnesses = self.witnesses();
        let Comparison { doubts, is_complete, rounds, .. } = self.comparison.as_mut()?;
        let mut databases = Vec::new();
        for (database, read) in found {
            if !*is_complete && !matches!(read, FingerprintRead::After(slot, _) if slot <= self.mark.exact) {
                let new = Doubt { exact: Slot::ZERO, suspect: Slot::ZERO, read: None };
                doubts.entry(database).or_insert(new).exact = self.mark.exact;
            }
            match (read, doubts.get_mut(&database)) {
                (FingerprintRead::Gone, _) => drop(doubts.remove(&database)),
                (FingerprintRead::After(slot, chain), Some(doubt)) => {
                    if doubt.read.replace((slot, chain)).is_none() {
                        doubt.suspect = doubt.suspect.max(slot);
                    }
                    databases.push(database);
                }
                (FingerprintRead::Unserved, Some(doubt)) => doubt.read = None,
                (_, None) => {}
            }
        }
        *is_complete = true;
        databases.truncate(ROUND_MAX);
        let to = *witnesses.get(*rounds % witnesses.len().max(1))?;
        Some(Effect::Send { to, message: PeerMessage::ChainsRequest(databases) })
    }

    /// Compares a chain of a witness with that of this replica. Returns whether they differ.
    pub(crate) fn differs(&mut self, (database, slot, there): Told, chains: &Fingerprints) -> bool {
        let Some(Comparison { doubts, .. }) = &mut self.comparison else { return false };
        let Some(Doubt { exact, suspect, read: Some(read) }) = doubts.get_mut(&database) else { return false };
        let Some(here) = (read.0 == slot).then_some(read.1).or_else(|| chains.find((database, slot))) else {
            return false;
        };
        if here == there && slot >= *suspect {
            doubts.remove(&database);
        } else if here == there {
            *exact = slot.max(*exact);
        }
        here != there
    }

    // Snapshots. One replica may be the only one that holds what clients were told. No snapshot may replace its databases.

    /// Where this replica may cut its log if it wants to at `base`. A witness must not need a snapshot of doubted databases.
    pub(crate) fn bound_cut(&self, base: Slot) -> Option<Slot> {
        let witnesses = self.heard.values().filter(|(standing, _)| standing.is_witness);
        if self.is_witness() { Some(base) } else { witnesses.map(|(standing, _)| standing.applied.min(base)).max() }
    }

    /// The replica to ask for a snapshot instead of one that is doubted: the one whose databases are right for longest.
    pub(crate) fn giver(&self, first: ReplicaId) -> ReplicaId {
        let best = self.heard.iter().max_by_key(|(_, (standing, _))| (standing.exact, standing.is_witness));
        best.filter(|_| self.is_doubted(first)).map_or(first, |(id, _)| *id)
    }

    /// Whether another replica holds everything right that this one does.
    pub(crate) fn is_covered_by(&self, id: ReplicaId) -> bool {
        self.standing_of(id).is_some_and(|standing| standing.exact >= self.standing().exact)
    }

    /// The release of this replica, if it was a witness while it took the snapshot of this slot.
    pub(crate) fn vouches_for(&self, slot: Slot) -> Option<SqliteVersion> {
        (self.is_witness() && slot > self.mark.exact).then_some(self.own)
    }

    /// A snapshot is about to be installed. Unless a witness with the same release has taken it, the next process doubts all
    /// its databases, and makes their indexes anew.
    pub(crate) fn begin_install<D>(&mut self, vouched: Option<SqliteVersion>, effects: &mut Vec<Effect<D>>) {
        if vouched != Some(self.own) {
            self.mark = ReleaseMark { release: None, exact: Slot::ZERO, doubts: true };
            self.exact = Slot::ZERO;
            self.comparison = None;
            self.store(effects);
        }
    }

    pub(crate) fn cancel_install(&mut self) {
        self.mark.release = Some(self.own);
    }

    // The leader.

    /// Whether the replica with the best databases needs entries before `base`. It takes no snapshot, so it needs another leader.
    pub(crate) fn strands_best(&self, base: Slot) -> bool {
        let best = self.standing_of(self.giver(self.me));
        best.is_some_and(|best| best.exact > self.standing().exact && best.applied.next() < base)
    }

    /// The members that an update waits for: all but the readers that do not keep up with the log, which ends at `last`.
    fn awaited(&mut self, configuration: &Configuration, last: Slot, now: Ticks) -> Vec<ReplicaId> {
        let pace = self.reader_pace.get_or_insert(ReaderPace { due: None, next: (last, now) });
        if now.0 >= pace.next.1.0 + READER_TIMEOUT.0 {
            *pace = ReaderPace { due: Some(pace.next.0), next: (last, now) };
        }
        let due = pace.due;
        let keeps_up = |id| self.standing_of(id).map(|standing| standing.applied) >= due;
        configuration.members.keys().copied().filter(|id| !configuration.is_reader(*id) || keeps_up(*id)).collect()
    }

    /// The change that makes a release count, if it is due. `last` is the slot before the one that it would get.
    pub(crate) fn next_change(&mut self, configuration: &Configuration, last: Slot, now: Ticks) -> Option<Change> {
        let awaited = self.awaited(configuration, last, now);
        let known = awaited.iter().filter_map(|id| Some((*id, self.standing_of(*id)?)));
        let known: Vec<(ReplicaId, Standing)> = known.collect();
        let wanted = self.of_majority(configuration);
        let change = |&(source, Standing { release, exact, .. }): &(_, _)| Change::Sqlite { release, source, exact };
        let exact_upto = |slot: Slot| {
            let voters = known.iter().filter(|(id, _)| configuration.votes(*id));
            voters.filter(move |(_, it)| Some(it.release) == wanted && it.exact >= slot)
        };
        let mut witnesses = known.iter().filter(|(_, it)| it.is_witness).peekable();
        if witnesses.peek().is_none() {
            // A member that is silent or lags may have answered more than the others know.
            let all = known.iter().filter(|(_, it)| it.applied >= last).count() == awaited.len();
            let best = known
                .iter()
                .max_by_key(|(id, it)| (it.exact, Some(it.release) == wanted, !configuration.is_reader(*id)));
            return exact_upto(last).next().or(best.filter(|_| all)).map(change);
        }
        let Some(release) = wanted.filter(|wanted| *wanted != configuration.sqlite.release) else {
            // The pause outlasts the change, of which the old witnesses may not know yet.
            self.switch.take_if(|switch| switch.until <= now);
            return None;
        };
        self.switch.take_if(|switch| switch.release != release);
        let switch = self.switch.get_or_insert(Switch { release, goal: last, pause: Ticks(0), until: now });
        let is_compared = |slot: Slot| exact_upto(slot).count() >= configuration.majority();
        if now < switch.until {
            switch.goal = last;
            let is_due =
                witnesses.all(|(id, it)| it.pause_for == wanted || configuration.is_reader(*id)) && is_compared(last);
            return exact_upto(last).next().filter(|_| is_due).map(change);
        }
        if now.0 >= switch.until.0 + REST * switch.pause.0 && is_compared(switch.goal) {
            switch.pause = Ticks(2 * switch.pause.0).clamp(PAUSE.0, PAUSE.1);
            switch.until = Ticks(now.0 + switch.pause.0);
            tracing::info!(%release, ms_max = switch.pause.0, "requests wait while another release of SQLite takes over");
        }
        None
    }
}
