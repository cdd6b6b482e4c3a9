//! Fingerprint gossip and quarantine. A database that has diverged from the majority is taken out of service and
//! [repaired](crate::health::repair). If it is the catalogue, the whole replica is quarantined: it neither votes nor
//! serves requests until it is rebuilt from a peer.
//!
//! A database whose file is too corrupt to compute a digest is taken out of service only if another member has an
//! intact copy. Otherwise the replica keeps serving it.

use std::collections::{BTreeMap, BTreeSet};

use d3b::api::Divergence;
use d3b::{DatabaseId, ReplicaId, Slot, mutant};
use d3b_paxos::Storage;
use d3b_paxos::types::Configuration;

use crate::event::list_ids;
use crate::health::fingerprints::{ComparisonVerdict, Fingerprint, Fingerprints};
use crate::message::PeerMessage;
use crate::{CatchUp, DurabilityProof, Effect, Local, Repairs, Snapshots, Stage};

/// The number of databases whose hash chains are kept for comparison.
const CHAINS_MAX: usize = 4_096;
/// The number of hash chains kept per peer: a few seconds' worth of gossip.
const PEER_CHAINS_MAX: usize = 1_024;
/// The number of content digests kept locally and per peer. They rarely change, and are gossiped round-robin.
const CONTENTS_MAX: usize = 16_384;

/// The maximum number of corrupt databases tracked.
const CORRUPT_MAX: usize = 256;
/// The sentinel digest for a corrupt database.
const CORRUPT: [u8; 16] = [0; 16];

/// A replica's quarantine state at startup, and its rebuild policy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Repair {
    /// The reason for the quarantine, if a previous process was quarantined.
    pub quarantined: Option<String>,
    /// Whether a quarantined replica is rebuilt automatically, without an operator request.
    pub auto: bool,
}

/// The state of a quarantined replica.
pub(crate) struct Quarantine {
    pub(crate) reason: String,
    /// The last adopted configuration. Snapshots are requested from its members.
    pub(crate) configuration: Configuration,
}

/// Both kinds of database fingerprint.
#[derive(Debug)]
pub(crate) struct FingerprintStore {
    /// Hash chains over the effects of every entry. They differ if replicas executed an entry differently.
    pub(crate) chains: Fingerprints,
    /// Digests of each database's contents. They also detect disk corruption.
    contents: Fingerprints,
    /// Locally corrupt databases, each with the last slot that modified it and the error.
    corrupt: BTreeMap<DatabaseId, (Slot, String)>,
    /// See [`DriverStatus::incidents`](crate::DriverStatus::incidents).
    pub(crate) incidents: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FingerprintKind {
    Chain,
    Content,
}

impl Default for FingerprintStore {
    fn default() -> FingerprintStore {
        FingerprintStore {
            chains: Fingerprints::new(CHAINS_MAX, PEER_CHAINS_MAX),
            contents: Fingerprints::new(CONTENTS_MAX, CONTENTS_MAX),
            corrupt: BTreeMap::new(),
            incidents: 0,
        }
    }
}

impl FingerprintStore {
    /// Records a database's hash chain as of `slot`.
    pub(crate) fn record_chain(&mut self, database: DatabaseId, slot: Slot, chain: [u8; 16]) {
        self.chains.record(database, slot, chain);
    }

    /// Records a database's content digest as of `slot`.
    pub(crate) fn record_content(&mut self, database: DatabaseId, slot: Slot, digest: [u8; 16]) {
        self.contents.record_again(database, slot, digest);
        self.corrupt.remove(&database);
    }

    /// Records that a database file is corrupt.
    pub(crate) fn record_corrupt(&mut self, database: DatabaseId, slot: Slot, reason: String) {
        let known = self.contents.forget(database).max(self.chains.last(database));
        if self.corrupt.len() < CORRUPT_MAX || self.corrupt.contains_key(&database) {
            self.corrupt.insert(database, (known.unwrap_or_default().max(slot), reason));
        }
    }

    /// Discards all local fingerprints for a database.
    pub(crate) fn forget(&mut self, database: DatabaseId) {
        self.chains.forget(database);
        self.contents.forget(database);
        self.corrupt.remove(&database);
    }

    /// Returns how many of `others` are known to disagree with `replica` about a database.
    pub(crate) fn opponents(&self, database: DatabaseId, replica: ReplicaId, others: &[ReplicaId]) -> usize {
        let count = |fingerprints: &Fingerprints| fingerprints.opponents(database, replica, others);
        count(&self.chains).max(count(&self.contents))
    }

    pub(crate) fn divergences(&self) -> Vec<Divergence> {
        self.chains.divergences().chain(self.contents.divergences()).cloned().collect()
    }

    /// See [`DriverStatus::disputed`](crate::DriverStatus::disputed).
    pub(crate) fn disputed(&self, me: ReplicaId, voters: &[ReplicaId]) -> BTreeSet<DatabaseId> {
        self.chains.disputed(me, voters).chain(self.contents.disputed(me, voters)).collect()
    }

    fn of(&mut self, kind: FingerprintKind) -> &mut Fingerprints {
        match kind {
            FingerprintKind::Chain => &mut self.chains,
            FingerprintKind::Content => &mut self.contents,
        }
    }
}

/// Compares local databases with the peers' copies, and repairs them.
pub(crate) struct Health<'a, S, D> {
    pub(crate) local: &'a mut Local<S, D>,
    pub(crate) fingerprints: &'a mut FingerprintStore,
    pub(crate) repairs: &'a mut Repairs,
    pub(crate) catch_up: &'a mut Option<CatchUp>,
}

impl<S: Storage + Clone, D: DurabilityProof> Health<'_, S, D> {
    /// Gossips the applied slot, up to `applied_max`, and a subset of fingerprints, and compares the same subset with those received from
    /// other members.
    pub(crate) fn gossip(&mut self, applied_max: Slot) {
        let applied = self.local.applied.min(applied_max);
        if !matches!(self.local.stage, Stage::Active(_)) || self.local.is_removed() {
            return;
        }
        if let Some(core) = self.local.core() {
            let is_member = |id: &ReplicaId| core.configuration().members.contains_key(id);
            self.fingerprints.chains.retain_members(is_member);
            self.fingerprints.contents.retain_members(is_member);
        }
        let sends_fingerprints = self.local.upgrade.is_authoritative() || mutant!(InactiveVersionOutvotes);
        if !sends_fingerprints {
            // A majority on a new SQLite version must not outvote the replica whose results clients received.
            let message = PeerMessage::Gossip { applied, fingerprints: Vec::new() };
            return self.local.send_to_members(&message);
        }
        self.review_corrupt();
        let chains = self.fingerprints.chains.next_gossip();
        let contents = self.fingerprints.contents.next_gossip();
        // A read replica compares its fingerprints with the voters' but does not send its own. Its divergence is
        // irrelevant to other replicas.
        let (fingerprints, mut digests) =
            if self.local.is_reader(self.local.me()) { Default::default() } else { (chains.clone(), contents.clone()) };
        digests.extend(self.fingerprints.corrupt.iter().map(|(database, (slot, _))| (*database, *slot, CORRUPT)));
        digests.extend(self.repairs.corrupt().map(|database| (database, Slot::ZERO, CORRUPT)));
        self.local.send_to_members(&PeerMessage::Gossip { applied, fingerprints });
        if !digests.is_empty() {
            self.local.send_to_members(&PeerMessage::Contents { digests });
        }
        // A peer's fingerprint for a slot may have arrived before the local one was available, and so was never
        // compared.
        self.evaluate(FingerprintKind::Chain, &chains);
        self.evaluate(FingerprintKind::Content, &contents);
    }

    pub(crate) fn handle_gossip(&mut self, from: ReplicaId, applied: Slot, reported: &[Fingerprint]) {
        self.local.peers.gossip(from, applied, self.local.now.ticks);
        self.observe(FingerprintKind::Chain, from, reported);
    }

    pub(crate) fn handle_contents(&mut self, from: ReplicaId, reported: &[Fingerprint]) {
        let (corrupt, intact): (Vec<Fingerprint>, Vec<Fingerprint>) =
            reported.iter().copied().partition(|(_, _, digest)| *digest == CORRUPT);
        for (database, slot, _) in corrupt.into_iter().take(CORRUPT_MAX) {
            self.fingerprints.contents.forget_peer(from, database);
            if self.fingerprints.contents.last(database) < Some(slot)
                && !self.fingerprints.corrupt.contains_key(&database)
            {
                self.local.effects.push(Effect::CheckDatabase { database });
            }
        }
        self.observe(FingerprintKind::Content, from, &intact);
    }

    /// Repairs the databases in which a different SQLite version produced different results than an authoritative
    /// replica.
    pub(crate) fn handle_chains(&mut self, from: ReplicaId, reported: &[Fingerprint]) {
        self.repair_next();
        for &(database, slot, chain) in reported {
            if self.repairs.has(database)
                || !self.local.upgrade.differs(database, slot, chain, &self.fingerprints.chains)
            {
                continue;
            }
            let reason = format!(
                "at slot {slot}, database {database} differs from the copy on replica {from}, which runs the \
                 active SQLite version"
            );
            if database == DatabaseId::catalogue() {
                return self.snapshots().quarantine(reason);
            }
            self.stop_serving(database, reason);
        }
    }

    /// Stops serving each corrupt database for which another member has an intact copy.
    fn review_corrupt(&mut self) {
        let Some(core) = self.local.core() else { return };
        let members = &core.configuration().members;
        let FingerprintStore { contents, corrupt, .. } = &self.fingerprints;
        let is_present = |peer: &ReplicaId| members.contains_key(peer) && self.local.is_reachable(*peer);
        let intact_on = |database: DatabaseId, slot: Slot| contents.known_by(database, slot).find(is_present);
        let found = corrupt.iter().filter_map(|(database, (slot, _))| Some((*database, intact_on(*database, *slot)?)));
        for (database, peer) in found.collect::<Vec<_>>() {
            let Some((_, reason)) = self.fingerprints.corrupt.remove(&database) else { continue };
            let reason = format!("{reason}; replica {peer} has an intact copy");
            if database == DatabaseId::catalogue() {
                // A replica cannot serve any request without its catalogue.
                return self.snapshots().quarantine(format!("the catalogue is corrupt: {reason}"));
            }
            self.stop_serving(database, reason);
        }
    }

    fn observe(&mut self, kind: FingerprintKind, from: ReplicaId, reported: &[Fingerprint]) {
        let Some(core) = self.local.core() else { return };
        if !core.configuration().members.contains_key(&from)
            || self.local.is_removed()
            || !self.local.upgrade.is_authoritative()
        {
            return;
        }
        for Divergence { id: database, slot, .. } in self.fingerprints.of(kind).observe(from, reported) {
            tracing::error!(peer = %from, %database, %slot, ?kind, "database has diverged from a peer's copy");
            self.fingerprints.incidents += 1;
        }
        self.evaluate(kind, reported);
    }

    /// Takes a database out of service if a majority agrees on a different fingerprint.
    fn evaluate(&mut self, kind: FingerprintKind, reported: &[Fingerprint]) {
        for &(database, slot, _) in reported {
            let Some(core) = self.local.core() else { return };
            let voters: Vec<ReplicaId> = core.configuration().voters().collect();
            let me = self.local.me();
            match self.fingerprints.of(kind).evaluate((database, slot), me, &voters) {
                Some(ComparisonVerdict::Minority { majority, here, there }) => {
                    let [here, there] = [here, there].map(u128::from_be_bytes);
                    let what = if kind == FingerprintKind::Chain { "fingerprint" } else { "content" };
                    let majority = list_ids(majority);
                    let reason = format!(
                        "at slot {slot}, the {what} of database {database} is {here:032x} on this replica but \
                         {there:032x} on a majority (replicas {majority})"
                    );
                    if database == DatabaseId::catalogue() {
                        return self.snapshots().quarantine(reason);
                    }
                    self.stop_serving(database, reason);
                }
                Some(ComparisonVerdict::Split) => tracing::error!(
                    %database,
                    %slot,
                    ?kind,
                    "replicas have diverged and no majority agrees; all of them continue to serve the database \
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
    /// Quarantines this replica: fails its in-flight requests, persists the reason, and stops voting and serving.
    pub(crate) fn quarantine(&mut self, reason: String) {
        let Some(core) = self.local.core() else { return };
        tracing::error!(
            reason,
            "this replica is quarantined and has stopped voting and serving requests (see d3b-recovery(7))"
        );
        let configuration = core.configuration().clone();
        self.local.effects.push(Effect::PersistQuarantine(reason.clone()));
        self.local.end_active(Stage::Quarantined(Box::new(Quarantine { reason, configuration })));
        self.rebuild_if_automatic();
    }

    /// Starts rebuilding a quarantined replica, unless that requires an operator request.
    pub(crate) fn rebuild_if_automatic(&mut self) {
        if (self.local.start.repair.auto || !self.local.upgrade.is_authoritative())
            && matches!(self.local.stage, Stage::Quarantined(_))
        {
            self.rebuild_from_after(self.local.me());
        }
    }

    /// Handles an operator's rebuild request. With `force`, an active replica is quarantined first.
    pub(crate) fn handle_rebuild(&mut self, force: bool) {
        if force && !self.local.is_removed() {
            self.quarantine("an operator requested a rebuild".to_owned());
        }
        if matches!(self.local.stage, Stage::Quarantined(_)) {
            self.rebuild_from_after(self.local.me());
        }
    }

    /// Returns the candidate snapshot sources for a rebuild, which is the first non-empty group of:
    ///
    /// 1. voters that are gossiping, which only active replicas do;
    /// 2. any gossiping replicas other than read replicas, since they may have joined after the quarantine;
    /// 3. gossiping read replicas, which after a SQLite upgrade may have the only usable copies;
    /// 4. reachable voters;
    /// 5. all voters;
    /// 6. read replicas, since a sole voter has no other source.
    ///
    /// Gossip counts only if its sender has reached the start of this replica's log. Without a quorum, it cannot catch up.
    pub(crate) fn healthy_members(&self) -> Vec<ReplicaId> {
        let Stage::Quarantined(quarantine) = &self.local.stage else { return Vec::new() };
        let configuration = &quarantine.configuration;
        let base = self.local.inactive_log.base;
        let others: Vec<ReplicaId> = configuration.voters().filter(|id| *id != self.local.me()).collect();
        let is_heard = |id: &ReplicaId| *id != self.local.me() && self.local.is_reachable(*id);
        let heard: Vec<ReplicaId> = others.iter().copied().filter(is_heard).collect();
        let is_reader = |id: &ReplicaId| configuration.is_reader(*id);
        let can_serve = |id: &ReplicaId| is_heard(id) && self.local.peers.applied(*id) >= Some(base);
        let (gossiping_readers, gossiping): (Vec<_>, Vec<_>) =
            self.local.peers.gossiping().filter(can_serve).partition(is_reader);
        let mut readers: Vec<ReplicaId> = configuration.members.keys().copied().filter(is_reader).collect();
        if readers.iter().any(is_heard) {
            readers.retain(is_heard);
        }
        let both = gossiping.iter().copied().filter(|id| others.contains(id)).collect();
        [both, gossiping, gossiping_readers, heard, others, readers]
            .into_iter()
            .find(|some| !some.is_empty())
            .unwrap_or_default()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use d3b::{ClusterId, DiskId};
    use d3b_paxos::types::{Ballot, Change, Member, Now, PersistId, Record, Ticks};
    use d3b_paxos::{CoreSettings, StorageError};

    use super::*;
    use crate::{Driver, Event, Phase, ReadRequest, Start, Unavailable};

    /// An empty log.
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
    const SLOT: Slot = Slot(5);

    pub(crate) fn now(ticks: u64) -> Now {
        Now { ticks: Ticks(ticks), clock_ms: ticks }
    }

    fn shop() -> DatabaseId {
        DatabaseId::derive(&d3b::DatabaseName::new("shop").unwrap(), "")
    }

    /// Returns the startup state of replica 1 in a cluster with the given number of voters.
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
            upgrade_marker: crate::UpgradeMarker::FIRST,
            joins: false,
            replicas: BTreeMap::new(),
            configuration: Some(Configuration::founding(ClusterId([7; 16]), members)),
            commit_durable: Slot::ZERO,
            promised: Ballot::ZERO,
            base: Slot(1),
            last: Slot::ZERO,
            applied: Slot::ZERO,
            durable: Slot::ZERO,
            starts: d3b_paxos::starts::Starts::default(),
            start_lifetime: Ticks(10_000),
            repair,
            stall: None,
        }
    }

    /// Returns the driver for replica 1, whose catalogue fingerprints are `[1; 16]`.
    fn driver(voters: u32, repair: Repair) -> Driver<Empty, Written> {
        let mut driver = Driver::new(start(voters, repair), Empty, now(0)).unwrap();
        driver.fingerprints.record_chain(DatabaseId::catalogue(), SLOT, [1; 16]);
        driver.fingerprints.record_content(DatabaseId::catalogue(), SLOT, [1; 16]);
        driver
    }

    fn is_snapshot_request(effect: &Effect<Written>) -> bool {
        matches!(effect, Effect::Send { message: PeerMessage::SnapshotRequest, .. })
    }

    fn gossip_from(driver: &mut Driver<Empty, Written>, from: u32, fingerprint: u8) {
        gossip_from_at(driver, 1, from, fingerprint);
    }

    fn gossip_from_at(driver: &mut Driver<Empty, Written>, ticks: u64, from: u32, fingerprint: u8) {
        let message = PeerMessage::Gossip {
            applied: SLOT,
            fingerprints: vec![(DatabaseId::catalogue(), SLOT, [fingerprint; 16])],
        };
        driver.handle(now(ticks), Event::Peer { from: ReplicaId(from), message }).unwrap();
    }

    fn is_quarantined(driver: &Driver<Empty, Written>) -> bool {
        matches!(driver.status().phase, Phase::Quarantined { .. })
    }

    #[test]
    fn quarantines_minority_and_fails_its_requests() {
        let mut driver = driver(3, Repair::default());
        driver.handle(now(1), Event::Read(ReadRequest { ticket: d3b::Ticket(1), deadline: Ticks(9_000) })).unwrap();
        gossip_from(&mut driver, 2, 2);
        assert!(!is_quarantined(&driver), "one against one is not a majority");
        gossip_from(&mut driver, 3, 2);
        assert!(is_quarantined(&driver));
        let effects = std::mem::take(&mut driver.local.effects);
        assert!(effects.iter().any(|effect| matches!(effect, Effect::PersistQuarantine(_))));
        let reported = |effect: &Effect<Written>| {
            matches!(effect, Effect::ReadDone { result: Err(Unavailable::Quarantined { .. }), .. })
        };
        assert!(effects.iter().any(reported));
        assert!(!effects.iter().any(is_snapshot_request), "no rebuild was requested");
        // A quarantined replica never sends or writes anything.
        for ticks in (0..20_000).step_by(50) {
            assert!(driver.decide(now(ticks)).unwrap().is_empty());
        }
        driver
            .handle(now(20_000), Event::Read(ReadRequest { ticket: d3b::Ticket(2), deadline: Ticks(30_000) }))
            .unwrap();
        assert!(std::mem::take(&mut driver.local.effects).iter().any(reported));
    }

    #[test]
    fn divergence_ends_when_the_other_replica_is_no_longer_a_member() {
        let mut driver = driver(3, Repair::default());
        let differing = [(DatabaseId::catalogue(), SLOT, [2; 16])];
        for kind in [FingerprintKind::Chain, FingerprintKind::Content] {
            for replica in [ReplicaId(3), ReplicaId(4)] {
                assert_eq!(driver.fingerprints.of(kind).observe(replica, &differing).len(), 1);
            }
        }
        driver.health().gossip(SLOT);
        let others: Vec<u32> = driver.status().divergences.iter().map(|divergence| divergence.replica).collect();
        assert_eq!(others, [3, 3]);
        let known: Vec<ReplicaId> = driver.fingerprints.chains.known_by(DatabaseId::catalogue(), SLOT).collect();
        assert_eq!(known, [ReplicaId(3)]);
    }

    #[test]
    fn content_mismatch_causes_quarantine() {
        let mut driver = driver(3, Repair::default());
        for from in [2, 3] {
            let message = PeerMessage::Contents { digests: vec![(DatabaseId::catalogue(), SLOT, [2; 16])] };
            driver.handle(now(1), Event::Peer { from: ReplicaId(from), message }).unwrap();
        }
        assert!(is_quarantined(&driver));
    }

    /// Returns whether replica 1 stops serving its corrupt database after receiving these digests.
    fn stops_serving(reported: &[(u32, Slot, [u8; 16])]) -> bool {
        let mut driver = driver(3, Repair::default());
        let corrupt = Event::DatabaseCorrupt { database: shop(), slot: SLOT, reason: "torn".to_owned() };
        driver.handle(now(1), corrupt).unwrap();
        for (from, slot, digest) in reported {
            let message = PeerMessage::Contents { digests: vec![(shop(), *slot, *digest)] };
            driver.handle(now(1), Event::Peer { from: ReplicaId(*from), message }).unwrap();
        }
        driver.health().gossip(SLOT);
        assert!(!is_quarantined(&driver));
        let effects = std::mem::take(&mut driver.local.effects);
        effects.iter().any(|effect| matches!(effect, Effect::StopServing { database, .. } if *database == shop()))
    }

    #[test]
    fn stops_serving_corrupt_database_only_if_intact_copy_exists() {
        let before = SLOT.previous();
        let later = SLOT.next();
        assert!(!stops_serving(&[]));
        assert!(stops_serving(&[(2, SLOT, [3; 16])]));
        assert!(stops_serving(&[(2, SLOT, CORRUPT), (3, later, [3; 16])]));
        assert!(!stops_serving(&[(2, before, [3; 16])]), "the next entry may have corrupted every copy");
        assert!(!stops_serving(&[(2, SLOT, CORRUPT), (3, SLOT, CORRUPT)]));
        assert!(!stops_serving(&[(2, SLOT, [3; 16]), (2, SLOT, CORRUPT)]), "the peer found the corruption later");
    }

    #[test]
    fn stops_serving_only_diverged_database() {
        let mut driver = driver(3, Repair::default());
        driver.fingerprints.record_chain(shop(), SLOT, [1; 16]);
        for _ in 0..2 {
            for from in [2, 3].map(ReplicaId) {
                let fingerprints = vec![(shop(), SLOT, [2; 16])];
                let message = PeerMessage::Gossip { applied: SLOT, fingerprints };
                driver.handle(now(1), Event::Peer { from, message }).unwrap();
            }
        }
        assert!(!is_quarantined(&driver));
        let stopped =
            |effect: &&Effect<Written>| matches!(effect, Effect::StopServing { database, .. } if *database == shop());
        assert_eq!(driver.local.effects.iter().filter(stopped).count(), 1);
    }

    #[test]
    fn no_quarantine_without_opposing_majority() {
        let check = |voters: u32, reported: &[u8]| {
            let mut driver = driver(voters, Repair::default());
            for (from, fingerprint) in (2..).zip(reported) {
                gossip_from(&mut driver, from, *fingerprint);
            }
            assert!(!is_quarantined(&driver), "{reported:?}");
            assert!(!driver.status().divergences.is_empty(), "the divergence {reported:?} must still be reported");
        };
        check(3, &[1, 2]);
        check(4, &[1, 2, 2]);
        check(3, &[2, 3]);
        check(2, &[2]);
        check(5, &[1, 1, 2, 2]);
    }

    #[test]
    fn ignores_gossip_from_non_members() {
        let mut driver = driver(3, Repair::default());
        for non_member in 4..8 {
            gossip_from(&mut driver, non_member, 2);
        }
        assert!(!is_quarantined(&driver));
    }

    #[test]
    fn quarantine_survives_restart() {
        let quarantined = Repair { quarantined: Some("diverged".to_owned()), auto: false };
        let driver = driver(3, quarantined);
        assert_eq!(driver.status().phase, Phase::Quarantined { reason: "diverged".to_owned() });
        assert_eq!(driver.status().members.len(), 3);
    }

    #[test]
    fn rebuild_starts_on_request_or_automatically() {
        let rebuilds = |driver: &mut Driver<Empty, Written>| {
            std::mem::take(&mut driver.local.effects).iter().filter(|effect| is_snapshot_request(effect)).count()
        };
        let mut automatic = driver(3, Repair { quarantined: None, auto: true });
        gossip_from(&mut automatic, 2, 2);
        gossip_from(&mut automatic, 3, 2);
        assert_eq!(rebuilds(&mut automatic), 1);
        let mut after_restart = driver(3, Repair { quarantined: Some("diverged".to_owned()), auto: true });
        assert_eq!(rebuilds(&mut after_restart), 1);
        let mut healthy = driver(3, Repair::default());
        healthy.handle(now(1), Event::Rebuild { force: false }).unwrap();
        assert_eq!(rebuilds(&mut healthy), 0);
        healthy.handle(now(1), Event::Rebuild { force: true }).unwrap();
        assert!(is_quarantined(&healthy));
        assert_eq!(rebuilds(&mut healthy), 1);
    }

    #[test]
    fn rate_limits_rejected_snapshot_requests() {
        let mut driver = driver(3, Repair { quarantined: Some("diverged".to_owned()), auto: true });
        let mut requested = Vec::new();
        for ticks in 0..10_000 {
            for from in [ReplicaId(2), ReplicaId(3)].into_iter().filter(|_| ticks % 50 == 0) {
                let message = PeerMessage::Gossip { applied: Slot(1), fingerprints: Vec::new() };
                driver.handle(now(ticks), Event::Peer { from, message }).unwrap();
            }
            for effect in driver.decide(now(ticks)).unwrap() {
                let Effect::Send { to, message: PeerMessage::SnapshotRequest } = effect else { continue };
                requested.push(to.0);
                let message = PeerMessage::SnapshotUnavailable { reason: "another snapshot is in progress".to_owned() };
                driver.handle(now(ticks), Event::Peer { from: to, message }).unwrap();
            }
        }
        assert!((5..=11).contains(&requested.len()), "{requested:?}");
        assert!(requested.contains(&2) && requested.contains(&3), "{requested:?}");
    }

    #[test]
    fn skips_snapshot_older_than_log_base() {
        let check = |slot: u64, fetched: bool| {
            let mut start = start(3, Repair { quarantined: Some("diverged".to_owned()), auto: true });
            start.base = Slot(10);
            start.last = Slot(12);
            start.applied = Slot(12);
            start.durable = start.applied;
            let mut driver: Driver<Empty, Written> = Driver::new(start, Empty, now(0)).unwrap();
            let reference = d3b::BlobReference { digest: d3b::Digest([1; 32]), size: 1 };
            let message = PeerMessage::SnapshotReady { slot: Slot(slot), manifest: reference, vouched: None };
            driver.handle(now(1), Event::Peer { from: ReplicaId(2), message }).unwrap();
            let effects = std::mem::take(&mut driver.local.effects);
            let fetches = |effect: &Effect<Written>| matches!(effect, Effect::FetchSnapshot { .. });
            assert_eq!(effects.iter().any(fetches), fetched, "snapshot at slot {slot}");
        };
        check(9, false);
        check(10, true);
        check(11, true);
    }

    #[test]
    fn quarantined_replica_does_not_compact_log() {
        let check = |quarantined: bool| {
            let mut driver = driver(3, Repair::default());
            if quarantined {
                gossip_from(&mut driver, 2, 2);
                gossip_from(&mut driver, 3, 2);
            }
            driver.local.effects.clear();
            driver.handle(now(2), Event::CompactionDue(Slot(2))).unwrap();
            let cuts = |effect: &Effect<Written>| matches!(effect, Effect::CompactLog(Slot(2)));
            assert_eq!(std::mem::take(&mut driver.local.effects).iter().any(cuts), !quarantined);
        };
        check(false);
        check(true);
    }

    #[test]
    fn does_not_offer_snapshot_after_quarantine() {
        let check = |quarantined: bool| {
            let mut driver = driver(3, Repair::default());
            driver.handle(now(1), Event::Peer { from: ReplicaId(3), message: PeerMessage::SnapshotRequest }).unwrap();
            if quarantined {
                gossip_from(&mut driver, 2, 2);
                gossip_from(&mut driver, 3, 2);
            }
            driver.local.effects.clear();
            let manifest = d3b::BlobReference { digest: d3b::Digest([1; 32]), size: 1 };
            let result = Ok((SLOT, manifest));
            driver.handle(now(2), Event::SnapshotTaken { to: ReplicaId(3), result }).unwrap();
            let is_offer = |effect: &Effect<Written>| {
                matches!(effect, Effect::Send { message: PeerMessage::SnapshotReady { .. }, .. })
            };
            assert_eq!(std::mem::take(&mut driver.local.effects).iter().any(is_offer), !quarantined);
        };
        check(false);
        check(true);
    }

    #[test]
    fn rebuilds_from_new_members_if_all_peers_were_replaced() {
        let mut driver = driver(3, Repair { quarantined: Some("diverged".to_owned()), auto: true });
        driver.local.effects.clear();
        let mut requested = Vec::new();
        for ticks in 0..70_000 {
            if ticks % 1_000 == 0 {
                gossip_from_at(&mut driver, ticks, 4, 2);
            }
            let effects = driver.decide(now(ticks)).unwrap();
            requested.extend(effects.into_iter().filter_map(|effect| match effect {
                Effect::Send { to, message: PeerMessage::SnapshotRequest } => Some(to.0),
                _ => None,
            }));
        }
        assert!(requested.contains(&4), "{requested:?}");
    }

    #[test]
    fn rebuilds_from_read_replica_only_if_no_voter_can_serve() {
        let sources = |gossip: &[(u32, u64)]| {
            let mut start = start(3, Repair { quarantined: Some("diverged".to_owned()), auto: true });
            let disk = DiskId([4; 16]).for_reader();
            let add = Change::Add { id: ReplicaId(4), disk, peer: String::new(), replaces: None };
            start.configuration = start.configuration.map(|voters| voters.changed(&add, Slot::ZERO).unwrap());
            start.base = Slot(10);
            start.last = Slot(12);
            start.applied = Slot(12);
            start.durable = start.applied;
            let mut driver: Driver<Empty, Written> = Driver::new(start, Empty, now(0)).unwrap();
            for &(from, applied) in gossip {
                let message = PeerMessage::Gossip { applied: Slot(applied), fingerprints: Vec::new() };
                driver.handle(now(1), Event::Peer { from: ReplicaId(from), message }).unwrap();
            }
            driver.snapshots().healthy_members()
        };
        assert_eq!(sources(&[(2, 10), (4, 12)]), [ReplicaId(2)]);
        assert_eq!(sources(&[(2, 9), (4, 12)]), [ReplicaId(4)], "the voter's snapshot would end before the log");
        assert_eq!(sources(&[(4, 12)]), [ReplicaId(4)], "the other voters are quarantined too");
    }

    #[test]
    fn unverified_snapshot_must_not_pass_the_authoritative_voters() {
        for (durable, expected) in [(Slot(8), false), (Slot(9), true)] {
            let mut driver = driver(3, Repair { quarantined: Some("a test".to_owned()), auto: true });
            let sqlite = crate::message::UpgradeStatus { durable, ..driver.local.upgrade.standing() };
            let about = crate::message::About { sqlite, ..driver.local.about() };
            let manifest = d3b::BlobReference { digest: d3b::Digest([1; 32]), size: 1 };
            let ready = PeerMessage::SnapshotReady { slot: Slot(9), manifest, vouched: None };
            for event in [
                Event::Peer { from: ReplicaId(2), message: ready },
                Event::Peer { from: ReplicaId(3), message: PeerMessage::About(about) },
                Event::SnapshotStaged { manifest: manifest.digest, result: Ok(Slot(9)) },
            ] {
                driver.handle(now(1), event).unwrap();
            }
            let installs = driver.local.effects.iter().any(|effect| matches!(effect, Effect::InstallSnapshot { .. }));
            assert_eq!(installs, expected, "durable up to {durable}");
        }
    }

    #[test]
    fn rebuild_preempts_catch_up() {
        let mut driver = driver(3, Repair { quarantined: None, auto: true });
        driver.snapshots().begin_catch_up(ReplicaId(3), false);
        driver.local.effects.clear();
        gossip_from(&mut driver, 2, 2);
        gossip_from(&mut driver, 3, 2);
        assert!(std::mem::take(&mut driver.local.effects).iter().any(is_snapshot_request));
    }
}
