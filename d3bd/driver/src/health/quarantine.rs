//! Gossip about the data of the replicas, and quarantine. If a database differs from that of the majority, it leaves service
//! here and is [repaired](crate::health::repair). If that is the catalogue, the replica neither votes nor answers until it is rebuilt
//! from a peer.
//!
//! If the file of a database is broken, so that it has no digest, it leaves service only while another member has it whole.
//! Without a better copy, the replica goes on serving it.

use std::collections::{BTreeMap, BTreeSet};

use d3b::{DatabaseId, ReplicaId, Slot, mutant};
use d3b_paxos::Storage;
use d3b_paxos::types::Configuration;

use crate::health::fingerprints::{ComparisonVerdict, Divergence, Fingerprints, Place, Told};
use crate::message::PeerMessage;
use crate::{CatchUp, DurabilityProof, Effect, Local, Repairs, Snapshots, Stage};

/// How many databases' chains are kept for comparison.
const CHAINS_MAX: usize = 4_096;
/// How many chains of each peer are kept: as many as it sends in a few seconds.
const CHAINS_HEARD_MAX: usize = 1_024;
/// How many digests of contents are kept, of this replica and of each peer. They change rarely, and are sent in turn.
const CONTENTS_MAX: usize = 16_384;

/// How many broken databases are remembered.
const BROKEN_MAX: usize = 256;
/// Stands for the digest of a broken database.
const BROKEN: [u8; 16] = [0; 16];

/// Whether a replica is quarantined when it starts, and how it leaves the quarantine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Repair {
    /// Why the replica was quarantined before this start, if it was.
    pub quarantined: Option<String>,
    /// Whether a quarantined replica rebuilds itself, without a request of an operator.
    pub auto: bool,
}

/// The state of a quarantined replica.
pub(crate) struct Quarantine {
    pub(crate) reason: String,
    /// The last configuration that this replica has adopted. Its members are asked for a snapshot.
    pub(crate) configuration: Configuration,
    /// The first slot of the log. A snapshot that ends before it is of no use.
    pub(crate) base: Slot,
}

/// The two kinds of fingerprints.
#[derive(Debug)]
pub(crate) struct Sums {
    /// Chains over what every entry did to a database. They differ if replicas executed an entry differently.
    pub(crate) chains: Fingerprints,
    /// Digests of what each database holds. They differ also if a disk has changed something.
    contents: Fingerprints,
    /// Databases whose files are broken here: the last slot that changed each, and the problem.
    broken: BTreeMap<DatabaseId, (Slot, String)>,
    /// See [`DriverStatus::incidents`](crate::DriverStatus::incidents).
    pub(crate) incidents: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SumKind {
    Chain,
    Content,
}

impl Default for Sums {
    fn default() -> Sums {
        Sums {
            chains: Fingerprints::new(CHAINS_MAX, CHAINS_HEARD_MAX),
            contents: Fingerprints::new(CONTENTS_MAX, CONTENTS_MAX),
            broken: BTreeMap::new(),
            incidents: 0,
        }
    }
}

impl Sums {
    /// Notes the chain of a database after a slot.
    pub(crate) fn record_chain(&mut self, database: DatabaseId, slot: Slot, chain: [u8; 16]) {
        self.chains.record(database, slot, chain);
    }

    /// Notes the digest of a database's content after a slot.
    pub(crate) fn record_content(&mut self, database: DatabaseId, slot: Slot, digest: [u8; 16]) {
        self.contents.record_again(database, slot, digest);
        self.broken.remove(&database);
    }

    /// Notes that the file of a database is broken.
    pub(crate) fn record_broken(&mut self, database: DatabaseId, slot: Slot, problem: String) {
        let known = self.contents.forget(database).max(self.chains.last(database));
        if self.broken.len() < BROKEN_MAX || self.broken.contains_key(&database) {
            self.broken.insert(database, (known.unwrap_or_default().max(slot), problem));
        }
    }

    /// Forgets what this replica's database held.
    pub(crate) fn forget(&mut self, database: DatabaseId) {
        self.chains.forget(database);
        self.contents.forget(database);
        self.broken.remove(&database);
    }

    /// How many of `others` hold other data in a database than `replica`, as far as this is known.
    pub(crate) fn opponents(&self, database: DatabaseId, replica: ReplicaId, others: &[ReplicaId]) -> usize {
        let count = |sums: &Fingerprints| sums.opponents(database, replica, others);
        count(&self.chains).max(count(&self.contents))
    }

    pub(crate) fn divergences(&self) -> Vec<Divergence> {
        self.chains.divergences().chain(self.contents.divergences()).cloned().collect()
    }

    /// See [`DriverStatus::disputed`](crate::DriverStatus::disputed).
    pub(crate) fn disputed(&self, me: ReplicaId, voters: &[ReplicaId]) -> BTreeSet<DatabaseId> {
        self.chains.disputed(me, voters).chain(self.contents.disputed(me, voters)).collect()
    }

    /// How many databases are known to be the same on a peer and here. There may be more.
    pub(crate) fn agreed(&self, replica: ReplicaId) -> usize {
        self.chains.agreed(replica).max(self.contents.agreed(replica))
    }

    fn of(&mut self, kind: SumKind) -> &mut Fingerprints {
        match kind {
            SumKind::Chain => &mut self.chains,
            SumKind::Content => &mut self.contents,
        }
    }
}

/// Compares this replica's databases with those of its peers, and repairs them.
pub(crate) struct Health<'a, S, D> {
    pub(crate) local: &'a mut Local<S, D>,
    pub(crate) fingerprints: &'a mut Sums,
    pub(crate) repairs: &'a mut Repairs,
    pub(crate) catch_up: &'a mut Option<CatchUp>,
}

impl<S: Storage + Clone, D: DurabilityProof> Health<'_, S, D> {
    /// Sends the other members the last applied slot and the fingerprints of some databases. Compares those with what
    /// the members have sent.
    pub(crate) fn gossip(&mut self) {
        if !matches!(self.local.stage, Stage::Active(_)) || self.local.is_removed() {
            return;
        }
        let tells = self.local.releases.is_witness() || mutant!(InactiveVersionOutvotes);
        if !tells {
            // A majority with a new release of SQLite must not outvote the replica that has answered the clients.
            let message = PeerMessage::Gossip { applied: self.local.applied, fingerprints: Vec::new() };
            return self.local.send_to_members(|_| true, &message);
        }
        self.judge_broken();
        let chains = self.fingerprints.chains.tell();
        let contents = self.fingerprints.contents.tell();
        // A reader compares its sums with those of the voters, and tells none. What is wrong there concerns no other replica.
        let (fingerprints, mut digests) =
            if self.local.is_reader(self.local.me()) { Default::default() } else { (chains.clone(), contents.clone()) };
        digests.extend(self.fingerprints.broken.iter().map(|(database, (slot, _))| (*database, *slot, BROKEN)));
        digests.extend(self.repairs.corrupt().map(|database| (database, Slot::ZERO, BROKEN)));
        self.local.send_to_members(|_| true, &PeerMessage::Gossip { applied: self.local.applied, fingerprints });
        if !digests.is_empty() {
            self.local.send_to_members(|_| true, &PeerMessage::Contents { digests });
        }
        // A peer may have sent its sum of a slot before this replica had one, so that they were never compared.
        self.judge(SumKind::Chain, &chains);
        self.judge(SumKind::Content, &contents);
    }

    pub(crate) fn handle_gossip(&mut self, from: ReplicaId, applied: Slot, told: &[Told]) {
        self.local.peers.gossip(from, applied, self.local.now.ticks);
        self.hear(SumKind::Chain, from, told);
    }

    pub(crate) fn handle_contents(&mut self, from: ReplicaId, told: &[Told]) {
        let (broken, whole): (Vec<Told>, Vec<Told>) =
            told.iter().copied().partition(|(_, _, digest)| *digest == BROKEN);
        for (database, slot, _) in broken.into_iter().take(BROKEN_MAX) {
            self.fingerprints.contents.unhear(from, database);
            if self.fingerprints.contents.last(database) < Some(slot)
                && !self.fingerprints.broken.contains_key(&database)
            {
                self.local.effects.push(Effect::CheckDatabase { database });
            }
        }
        self.hear(SumKind::Content, from, &whole);
    }

    /// Replaces the databases in which another release of SQLite has computed something else than a witness holds.
    pub(crate) fn handle_chains(&mut self, from: ReplicaId, told: &[Told]) {
        self.repair_next();
        for &(database, slot, chain) in told {
            if self.repairs.has(database)
                || !self.local.releases.differs((database, slot, chain), &self.fingerprints.chains)
            {
                continue;
            }
            let reason = format!(
                "after slot {slot} database {database} differs from that of replica {from}, whose SQLite counts"
            );
            if database == DatabaseId::catalogue() {
                return self.snapshots().quarantine(reason);
            }
            self.stop_serving(database, reason);
        }
    }

    /// Stops serving the broken databases that a voter or learner has whole.
    fn judge_broken(&mut self) {
        let Some(core) = self.local.core() else { return };
        let members = &core.configuration().members;
        let Sums { contents, broken, .. } = &self.fingerprints;
        let is_present = |peer: &ReplicaId| members.contains_key(peer) && self.local.is_reachable(*peer);
        let whole_on = |database: DatabaseId, slot: Slot| contents.known_by(database, slot).find(is_present);
        let found = broken.iter().filter_map(|(database, (slot, _))| Some((*database, whole_on(*database, *slot)?)));
        for (database, peer) in found.collect::<Vec<_>>() {
            let Some((_, problem)) = self.fingerprints.broken.remove(&database) else { continue };
            let problem = format!("{problem}; replica {peer} has it whole");
            if database == DatabaseId::catalogue() {
                // Without it a replica can serve nothing.
                return self.snapshots().quarantine(format!("its catalogue is broken: {problem}"));
            }
            self.stop_serving(database, problem);
        }
    }

    fn hear(&mut self, kind: SumKind, from: ReplicaId, told: &[Told]) {
        let Some(core) = self.local.core() else { return };
        if !core.configuration().members.contains_key(&from)
            || self.local.is_removed()
            || !self.local.releases.is_witness()
        {
            return;
        }
        for Divergence { database, slot, .. } in self.fingerprints.of(kind).hear(from, told) {
            tracing::error!(peer = %from, %database, %slot, ?kind, "this replica's data differs from a peer's");
            self.fingerprints.incidents += 1;
        }
        self.judge(kind, told);
    }

    /// Takes a database out of service if a majority agrees on other data than this replica holds in it.
    fn judge(&mut self, kind: SumKind, told: &[Told]) {
        for &(database, slot, _) in told {
            let Some(core) = self.local.core() else { return };
            let voters: Vec<ReplicaId> = core.configuration().voters().collect();
            let me = self.local.me();
            match self.fingerprints.of(kind).judge((database, slot), me, &voters) {
                Some(ComparisonVerdict::Minority { majority, here, there }) => {
                    let reason = reason(kind, (database, slot), &majority, here, there);
                    if database == DatabaseId::catalogue() {
                        self.snapshots().quarantine(reason);
                    } else {
                        self.stop_serving(database, reason);
                    }
                }
                Some(ComparisonVerdict::Split) => tracing::error!(
                    %database,
                    %slot,
                    ?kind,
                    "the replicas hold different data, and no majority of them agrees, so all of them go on \
                     (see d3b-recovery(7))"
                ),
                None => {}
            }
        }
    }

    fn snapshots(&mut self) -> Snapshots<'_, S, D> {
        Snapshots { local: self.local, catch_up: self.catch_up }
    }
}

impl<S: Storage + Clone, D: DurabilityProof> Snapshots<'_, S, D> {
    /// Quarantines this replica: it answers its clients, writes the reason to disk, and neither votes nor answers any
    /// more.
    pub(crate) fn quarantine(&mut self, reason: String) {
        let Some(core) = self.local.core() else { return };
        tracing::error!(reason, "this replica is quarantined: it votes and answers no more (see d3b-recovery(7))");
        let configuration = core.configuration().clone();
        let base = core.status().base;
        self.local.effects.push(Effect::PersistQuarantine(reason.clone()));
        self.local.end_active(Stage::Quarantined(Box::new(Quarantine { reason, configuration, base })));
        self.rebuild_by_itself();
    }

    /// Begins to rebuild a quarantined replica, if that needs no request of an operator.
    pub(crate) fn rebuild_by_itself(&mut self) {
        if (self.local.start.repair.auto || !self.local.releases.is_witness())
            && matches!(self.local.stage, Stage::Quarantined(_))
        {
            self.rebuild_from_after(self.local.me());
        }
    }

    /// An operator wants this replica to be rebuilt. With `force`, a replica that takes part is quarantined first.
    pub(crate) fn handle_rebuild(&mut self, force: bool) {
        if force && !self.local.is_removed() {
            self.quarantine("an operator asked for it to be rebuilt".to_owned());
        }
        if matches!(self.local.stage, Stage::Quarantined(_)) {
            self.rebuild_from_after(self.local.me());
        }
    }

    /// The replicas to ask for a snapshot to rebuild from. It is the first of these groups that is not empty:
    ///
    /// 1. the voters that send gossip, which only replicas do that take part;
    /// 2. all replicas but readers that send gossip: they may have joined after this replica was quarantined;
    /// 3. the voters that can be reached;
    /// 4. the voters;
    /// 5. the readers: the only voter has no other source.
    pub(crate) fn healthy_members(&self) -> Vec<ReplicaId> {
        let configuration = match &self.local.stage {
            Stage::Active(active) => active.core.configuration(),
            Stage::Quarantined(quarantine) => &quarantine.configuration,
            Stage::Forming(_) | Stage::Adopting | Stage::Evicted(_) => return Vec::new(),
        };
        let others: Vec<ReplicaId> = configuration.voters().filter(|id| *id != self.local.me()).collect();
        let is_heard = |id: &ReplicaId| *id != self.local.me() && self.local.is_reachable(*id);
        let heard: Vec<ReplicaId> = others.iter().copied().filter(is_heard).collect();
        let is_reader = |id: &ReplicaId| configuration.is_reader(*id);
        let telling: Vec<ReplicaId> =
            self.local.peers.gossiping().filter(|id| is_heard(id) && !is_reader(id)).collect();
        let mut readers: Vec<ReplicaId> = configuration.members.keys().copied().filter(is_reader).collect();
        if readers.iter().any(is_heard) {
            readers.retain(is_heard);
        }
        let both = telling.iter().copied().filter(|id| others.contains(id)).collect();
        [both, telling, heard, others, readers].into_iter().find(|some| !some.is_empty()).unwrap_or_default()
    }
}

/// Why a database is wrong here, as operators read it.
fn reason(kind: SumKind, (database, slot): Place, majority: &[ReplicaId], here: [u8; 16], there: [u8; 16]) -> String {
    let hex = |sum: [u8; 16]| format!("{:032x}", u128::from_be_bytes(sum));
    let what = match kind {
        SumKind::Chain => "fingerprint",
        SumKind::Content => "content",
    };
    let majority: Vec<String> = majority.iter().map(ToString::to_string).collect();
    format!(
        "after slot {slot} the {what} of database {database} is {} here, and {} on replicas {}, a majority",
        hex(here),
        hex(there),
        majority.join(", ")
    )
}

#[cfg(test)]
pub(crate) mod tests {
    use d3b::{ClusterId, DiskId};
    use d3b_paxos::types::{Ballot, Member, Now, PersistId, Record, Ticks};
    use d3b_paxos::{CoreSettings, StorageError};

    use super::*;
    use crate::{Driver, Event, Phase, ReadRequest, Start, Unavailable};

    /// A log without a record.
    #[derive(Debug, Clone)]
    pub(crate) struct Empty;

    impl Storage for Empty {
        fn read(&self, _: Slot, _: Slot, _: usize) -> Result<Vec<Record>, StorageError> {
            Ok(Vec::new())
        }
    }

    #[derive(Debug)]
    pub(crate) struct Written;

    impl DurabilityProof for Written {
        fn id(&self) -> PersistId {
            PersistId(1)
        }
    }

    pub(crate) const DISK: DiskId = DiskId([1; 16]);
    const PLACE_SLOT: Slot = Slot(5);

    pub(crate) fn now(ticks: u64) -> Now {
        Now { ticks: Ticks(ticks), clock_ms: ticks }
    }

    fn shop() -> DatabaseId {
        DatabaseId::derive(&d3b::DatabaseName::new("shop").unwrap(), "")
    }

    /// What replica 1 starts with in a cluster with this number of voters.
    pub(crate) fn start(voters: u32, repair: Repair) -> Start {
        let member = |id: u32| (ReplicaId(id), Member::voter(DiskId([id.to_le_bytes()[0]; 16]), format!("peer:{id}")));
        let members: BTreeMap<ReplicaId, Member> = (1..=voters).map(member).collect();
        let settings = CoreSettings {
            id: ReplicaId(1),
            disk: DISK,
            heartbeat: Ticks(50),
            election_timeout_min: Ticks(300),
            election_timeout_max: Ticks(600),
            seed: 7,
            inflight_bytes_max: 1 << 20,
            message_bytes_max: 1 << 20,
            clock_ahead_ms_max: 1_000,
        };
        Start {
            settings,
            execution: 1,
            sqlite: d3b::SqliteVersion::FIRST,
            release_mark: crate::ReleaseMark::FIRST,
            joins: false,
            replicas: BTreeMap::new(),
            configuration: Some(Configuration::founding(ClusterId([7; 16]), members)),
            commit_durable: Slot::ZERO,
            promised: Ballot::ZERO,
            base: Slot(1),
            last: Slot::ZERO,
            applied: Slot::ZERO,
            starts: d3b_paxos::starts::Starts::default(),
            start_lifetime: Ticks(10_000),
            repair,
            stall: None,
        }
    }

    /// The driver of replica 1, whose catalogue has the sums `[1; 16]`.
    fn driver(voters: u32, repair: Repair) -> Driver<Empty, Written> {
        let mut driver = Driver::new(start(voters, repair), Empty, now(0)).unwrap();
        driver.fingerprints.record_chain(DatabaseId::catalogue(), PLACE_SLOT, [1; 16]);
        driver.fingerprints.record_content(DatabaseId::catalogue(), PLACE_SLOT, [1; 16]);
        driver
    }

    fn asks_for_snapshot(effect: &Effect<Written>) -> bool {
        matches!(effect, Effect::Send { message: PeerMessage::SnapshotRequest, .. })
    }

    fn tell(driver: &mut Driver<Empty, Written>, from: u32, sum: u8) {
        tell_at(driver, 1, from, sum);
    }

    fn tell_at(driver: &mut Driver<Empty, Written>, ticks: u64, from: u32, sum: u8) {
        let message = PeerMessage::Gossip {
            applied: PLACE_SLOT,
            fingerprints: vec![(DatabaseId::catalogue(), PLACE_SLOT, [sum; 16])],
        };
        driver.handle(now(ticks), Event::Peer { from: ReplicaId(from), message }).unwrap();
    }

    fn is_quarantined(driver: &Driver<Empty, Written>) -> bool {
        matches!(driver.status().phase, Phase::Quarantined { .. })
    }

    #[test]
    fn the_minority_is_quarantined_and_answers_its_clients() {
        let mut driver = driver(3, Repair::default());
        driver.handle(now(1), Event::Read(ReadRequest { ticket: d3b::Ticket(1), deadline: Ticks(9_000) })).unwrap();
        tell(&mut driver, 2, 2);
        assert!(!is_quarantined(&driver), "one against one decides nothing");
        tell(&mut driver, 3, 2);
        assert!(is_quarantined(&driver));
        let effects = std::mem::take(&mut driver.local.effects);
        assert!(effects.iter().any(|effect| matches!(effect, Effect::PersistQuarantine(_))));
        let told = |effect: &Effect<Written>| {
            matches!(effect, Effect::ReadDone { result: Err(Unavailable::Quarantined { .. }), .. })
        };
        assert!(effects.iter().any(told));
        assert!(!effects.iter().any(asks_for_snapshot), "no operator has asked for a rebuild");
        // It sends nothing and writes nothing, however much time passes.
        for ticks in (0..20_000).step_by(50) {
            assert!(driver.decide(now(ticks)).unwrap().is_empty());
        }
        driver
            .handle(now(20_000), Event::Read(ReadRequest { ticket: d3b::Ticket(2), deadline: Ticks(30_000) }))
            .unwrap();
        assert!(std::mem::take(&mut driver.local.effects).iter().any(told));
    }

    #[test]
    fn a_difference_in_contents_quarantines_as_well() {
        let mut driver = driver(3, Repair::default());
        for from in [2, 3] {
            let message = PeerMessage::Contents { digests: vec![(DatabaseId::catalogue(), PLACE_SLOT, [2; 16])] };
            driver.handle(now(1), Event::Peer { from: ReplicaId(from), message }).unwrap();
        }
        assert!(is_quarantined(&driver));
    }

    /// Whether replica 1 stops serving its broken database after the others have told these digests of it.
    fn stops_serving(told: &[(u32, Slot, [u8; 16])]) -> bool {
        let mut driver = driver(3, Repair::default());
        let broken = Event::DatabaseBroken { database: shop(), slot: PLACE_SLOT, problem: "torn".to_owned() };
        driver.handle(now(1), broken).unwrap();
        for (from, slot, digest) in told {
            let message = PeerMessage::Contents { digests: vec![(shop(), *slot, *digest)] };
            driver.handle(now(1), Event::Peer { from: ReplicaId(*from), message }).unwrap();
        }
        driver.health().gossip();
        assert!(!is_quarantined(&driver));
        let effects = std::mem::take(&mut driver.local.effects);
        effects.iter().any(|effect| matches!(effect, Effect::StopServing { database, .. } if *database == shop()))
    }

    #[test]
    fn a_broken_database_leaves_service_only_while_another_replica_has_it_whole() {
        let before = PLACE_SLOT.previous();
        let later = PLACE_SLOT.next();
        assert!(!stops_serving(&[]));
        assert!(stops_serving(&[(2, PLACE_SLOT, [3; 16])]));
        assert!(stops_serving(&[(2, PLACE_SLOT, BROKEN), (3, later, [3; 16])]));
        assert!(!stops_serving(&[(2, before, [3; 16])]), "the entry after it may have broken it everywhere");
        assert!(!stops_serving(&[(2, PLACE_SLOT, BROKEN), (3, PLACE_SLOT, BROKEN)]));
        assert!(!stops_serving(&[(2, PLACE_SLOT, [3; 16]), (2, PLACE_SLOT, BROKEN)]), "it has found the damage later");
    }

    #[test]
    fn only_the_database_that_differs_leaves_service() {
        let mut driver = driver(3, Repair::default());
        driver.fingerprints.record_chain(shop(), PLACE_SLOT, [1; 16]);
        for _ in 0..2 {
            for from in [2, 3].map(ReplicaId) {
                let fingerprints = vec![(shop(), PLACE_SLOT, [2; 16])];
                let message = PeerMessage::Gossip { applied: PLACE_SLOT, fingerprints };
                driver.handle(now(1), Event::Peer { from, message }).unwrap();
            }
        }
        assert!(!is_quarantined(&driver));
        let stopped =
            |effect: &&Effect<Written>| matches!(effect, Effect::StopServing { database, .. } if *database == shop());
        assert_eq!(driver.local.effects.iter().filter(stopped).count(), 1);
    }

    #[test]
    fn without_a_majority_against_it_a_replica_goes_on() {
        let check = |voters: u32, told: &[u8]| {
            let mut driver = driver(voters, Repair::default());
            for (from, sum) in (2..).zip(told) {
                tell(&mut driver, from, *sum);
            }
            assert!(!is_quarantined(&driver), "{told:?}");
            assert!(!driver.status().divergences.is_empty(), "{told:?} is shown all the same");
        };
        check(3, &[1, 2]);
        check(4, &[1, 2, 2]);
        check(3, &[2, 3]);
        check(2, &[2]);
        check(5, &[1, 1, 2, 2]);
    }

    #[test]
    fn replicas_that_are_no_members_do_not_count() {
        let mut driver = driver(3, Repair::default());
        for stranger in 4..8 {
            tell(&mut driver, stranger, 2);
        }
        assert!(!is_quarantined(&driver));
    }

    #[test]
    fn a_quarantine_outlives_a_restart() {
        let quarantined = Repair { quarantined: Some("it differs".to_owned()), auto: false };
        let driver = driver(3, quarantined);
        assert_eq!(driver.status().phase, Phase::Quarantined { reason: "it differs".to_owned() });
        assert_eq!(driver.status().members.len(), 3);
    }

    #[test]
    fn a_rebuild_begins_on_request_or_by_itself() {
        let rebuilds = |driver: &mut Driver<Empty, Written>| {
            std::mem::take(&mut driver.local.effects).iter().filter(|effect| asks_for_snapshot(effect)).count()
        };
        let mut by_itself = driver(3, Repair { quarantined: None, auto: true });
        tell(&mut by_itself, 2, 2);
        tell(&mut by_itself, 3, 2);
        assert_eq!(rebuilds(&mut by_itself), 1);
        let mut after_restart = driver(3, Repair { quarantined: Some("it differs".to_owned()), auto: true });
        assert_eq!(rebuilds(&mut after_restart), 1);
        let mut healthy = driver(3, Repair::default());
        healthy.handle(now(1), Event::Rebuild { force: false }).unwrap();
        assert_eq!(rebuilds(&mut healthy), 0);
        healthy.handle(now(1), Event::Rebuild { force: true }).unwrap();
        assert!(is_quarantined(&healthy));
        assert_eq!(rebuilds(&mut healthy), 1);
    }

    #[test]
    fn peers_that_all_refuse_are_asked_at_intervals() {
        let mut driver = driver(3, Repair { quarantined: Some("it differs".to_owned()), auto: true });
        let mut asked = Vec::new();
        for ticks in 0..10_000 {
            for from in [ReplicaId(2), ReplicaId(3)].into_iter().filter(|_| ticks % 50 == 0) {
                let message = PeerMessage::Gossip { applied: Slot(1), fingerprints: Vec::new() };
                driver.handle(now(ticks), Event::Peer { from, message }).unwrap();
            }
            for effect in driver.decide(now(ticks)).unwrap() {
                let Effect::Send { to, message: PeerMessage::SnapshotRequest } = effect else { continue };
                asked.push(to.0);
                let message = PeerMessage::SnapshotRefused { reason: "another one is being taken".to_owned() };
                driver.handle(now(ticks), Event::Peer { from: to, message }).unwrap();
            }
        }
        assert!((5..=11).contains(&asked.len()), "{asked:?}");
        assert!(asked.contains(&2) && asked.contains(&3), "{asked:?}");
    }

    #[test]
    fn a_snapshot_that_ends_before_the_log_begins_is_not_fetched() {
        let check = |slot: u64, fetched: bool| {
            let mut start = start(3, Repair { quarantined: Some("it differs".to_owned()), auto: true });
            start.base = Slot(10);
            start.last = Slot(12);
            start.applied = Slot(12);
            let mut driver: Driver<Empty, Written> = Driver::new(start, Empty, now(0)).unwrap();
            let reference = d3b::BlobReference { digest: d3b::Digest([1; 32]), size: 1 };
            let message = PeerMessage::SnapshotReady {
                slot: Slot(slot),
                digest: reference.digest,
                size: reference.size,
                vouched: None,
            };
            driver.handle(now(1), Event::Peer { from: ReplicaId(2), message }).unwrap();
            let effects = std::mem::take(&mut driver.local.effects);
            let fetches = |effect: &Effect<Written>| matches!(effect, Effect::FetchSnapshot { .. });
            assert_eq!(effects.iter().any(fetches), fetched, "of slot {slot}");
        };
        check(9, false);
        check(10, true);
        check(11, true);
    }

    #[test]
    fn a_quarantined_replica_does_not_cut_its_log() {
        let check = |quarantined: bool| {
            let mut driver = driver(3, Repair::default());
            if quarantined {
                tell(&mut driver, 2, 2);
                tell(&mut driver, 3, 2);
            }
            driver.local.effects.clear();
            driver.handle(now(2), Event::CutDue(Slot(2))).unwrap();
            let cuts = |effect: &Effect<Written>| matches!(effect, Effect::CutLog(Slot(2)));
            assert_eq!(std::mem::take(&mut driver.local.effects).iter().any(cuts), !quarantined);
        };
        check(false);
        check(true);
    }

    #[test]
    fn a_snapshot_is_not_given_after_a_quarantine() {
        let check = |quarantined: bool| {
            let mut driver = driver(3, Repair::default());
            driver.handle(now(1), Event::Peer { from: ReplicaId(3), message: PeerMessage::SnapshotRequest }).unwrap();
            if quarantined {
                tell(&mut driver, 2, 2);
                tell(&mut driver, 3, 2);
            }
            driver.local.effects.clear();
            let manifest = d3b::BlobReference { digest: d3b::Digest([1; 32]), size: 1 };
            let result = Ok((PLACE_SLOT, manifest));
            driver.handle(now(2), Event::SnapshotTaken { to: ReplicaId(3), result }).unwrap();
            let gives = |effect: &Effect<Written>| {
                matches!(effect, Effect::Send { message: PeerMessage::SnapshotReady { .. }, .. })
            };
            assert_eq!(std::mem::take(&mut driver.local.effects).iter().any(gives), !quarantined);
        };
        check(false);
        check(true);
    }

    #[test]
    fn a_replica_whose_peers_were_all_replaced_asks_the_new_members() {
        let mut driver = driver(3, Repair { quarantined: Some("it differs".to_owned()), auto: true });
        driver.local.effects.clear();
        let mut asked = Vec::new();
        for ticks in 0..70_000 {
            if ticks % 1_000 == 0 {
                tell_at(&mut driver, ticks, 4, 2);
            }
            let effects = driver.decide(now(ticks)).unwrap();
            asked.extend(effects.into_iter().filter_map(|effect| match effect {
                Effect::Send { to, message: PeerMessage::SnapshotRequest } => Some(to.0),
                _ => None,
            }));
        }
        assert!(asked.contains(&4), "{asked:?}");
    }

    #[test]
    fn an_earlier_catch_up_does_not_keep_a_rebuild_from_beginning() {
        let mut driver = driver(3, Repair { quarantined: None, auto: true });
        driver.snapshots().begin_catch_up(ReplicaId(3), false);
        driver.local.effects.clear();
        tell(&mut driver, 2, 2);
        tell(&mut driver, 3, 2);
        assert!(std::mem::take(&mut driver.local.effects).iter().any(asks_for_snapshot));
    }
}
