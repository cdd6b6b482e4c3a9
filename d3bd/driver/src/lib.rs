//! The driver: a deterministic state machine that makes all of a replica's decisions. It consumes [`Event`]s and
//! produces [`Effect`]s. It owns no threads, sockets, files or clocks, so the daemon and the simulator run the same
//! code.
//!
//! A replica is [`Phase::Forming`] until it has a cluster configuration, and then starts the consensus core. The driver
//! tracks the state around the core:
//!
//! - `requests`: client writes and their cancellation, reads, write locks, and blob replication.
//! - `apply`: dispatching chosen entries to the engine.
//! - `membership`: bootstrap, membership changes, disk rollback detection and SQLite upgrades.
//! - `health`: divergence, corruption, poison entries and disk space.
//! - `log`: retention and snapshot catch-up.
//! - `peers`: peer liveness, connectivity and the current leader.
//!
//! [`transactions`] is a second state machine, which hosts interactive transactions and uses the driver like a client.

mod active;
mod apply;
pub mod entries;
mod event;
mod health;
mod local;
mod log;
mod membership;
mod message;
mod peers;
mod requests;
mod status;
pub mod transactions;

use std::collections::{BTreeMap, VecDeque};

use d3b::entry::HoldReport;
use d3b::{ReplicaId, Slot, SqliteVersion, mutant};
use d3b_paxos::formation::Formation;
use d3b_paxos::starts::Starts;
use d3b_paxos::types::{Ballot, ChangeError, Configuration, Now, PersistId, Ticks};
use d3b_paxos::{CoreSettings, Input, Ready, Replica, Reply, Restored, Storage, StorageError};

pub use apply::batching::CLIENT_ACTIVITY_WINDOW;
pub use apply::precedes_key_lookup;
pub use event::{
    ApplyRange, ApplyReport, DialFailure, Effect, Event, LockFailure, LockRequest, OwnOutcome, Process, ReadRequest,
    RepairFailure, Unavailable, UpgradeMarker, WriteFailure, WriteRequest,
};
pub use health::crash_loop::{CrashEvidence, CrashHistory, Stall};
pub use health::disk_space::{Blocked, DiskReport, Need, need};
pub use health::quarantine::Repair;
pub use health::scrub::{ComparisonPlanner, ScrubAction};
pub use log::retention::Retention;
pub use membership::join::{DiskState, bootstrap_target};
pub use message::{
    ForwardResult, HeldLock, JoinRequest, LockGrant, LockOwner, LockResult, LockUpdate, MemberFailure, MemberRequest,
    PeerMessage, UpgradeStatus,
};
pub use requests::locks::LOCK_LEASE;
pub use requests::serials::SerialCounter;
pub use status::{DriverStatus, Load, MemberStatus, Outline, Pending, Phase};

use active::Active;
use health::disk_space::Disks;
use health::quarantine::{FingerprintStore, Health, Quarantine};
use health::repair::Repairs;
use local::{Local, LogState};
use log::catch_up::{CatchUp, Snapshots};
use membership::formation::missing;
use membership::sqlite_upgrade::SqliteUpgrade;
use membership::starts::{StartExchange, StartState};
use membership::{MEMBERS_INTERVAL, Members, Membership, removal_reason};
use peers::Peers;
use peers::connectivity::PeerLinks;
use requests::locks::PendingCommand;

/// The interval between hello messages while the cluster is forming.
const HELLO_INTERVAL: Ticks = Ticks(200);
/// The interval at which a replica gossips its applied slot and database fingerprints.
const GOSSIP_INTERVAL: Ticks = Ticks(1_000);
/// The delay before a rejected request is resent.
const RETRY_INTERVAL: Ticks = Ticks(20);
/// A replica is settled only if it has heard from the leader within this time, and no log write has been pending for
/// longer. See [`DriverStatus::settled_at`].
const SETTLED_MAX: Ticks = Ticks(1_000);

/// Proof that a log batch is durable. Only the log that wrote the batch can construct one.
pub trait DurabilityProof: std::fmt::Debug {
    fn id(&self) -> PersistId;
}

/// The settings and persistent state that the driver needs at startup.
#[derive(Debug, Clone)]
pub struct Start {
    pub settings: CoreSettings,
    /// The newest execution version that this build can apply.
    pub execution: u32,
    /// The SQLite version in this build.
    pub sqlite: SqliteVersion,
    pub upgrade_marker: UpgradeMarker,
    /// Whether this replica is joining an existing cluster.
    pub joins: bool,
    /// The replicas to contact when forming or joining the cluster, with their peer addresses.
    pub replicas: BTreeMap<ReplicaId, String>,
    /// The stored configuration, or `None` for a new data directory.
    pub configuration: Option<Configuration>,
    /// See [`Restored::commit_durable`].
    pub commit_durable: Slot,
    /// The highest ballot that this replica has promised.
    pub promised: Ballot,
    /// The first slot in the log.
    pub base: Slot,
    /// The last slot in the log.
    pub last: Slot,
    /// Every entry up to this slot is durably applied, or the engine has parked a copy of it.
    pub applied: Slot,
    /// Every entry up to this slot is durably applied.
    pub durable: Slot,
    /// The stored start IDs of this replica and its peers. See [`d3b_paxos::starts`].
    pub starts: Starts,
    /// How often a process renews its start ID. Without renewal, other members could not detect a disk copy that was
    /// made while the process was running. See [`d3b_paxos::starts`].
    pub start_lifetime: Ticks,
    /// The quarantine state and rebuild policy.
    pub repair: Repair,
    /// The poison entry that crashed previous processes, if any.
    pub stall: Option<Stall>,
}

enum Stage<S> {
    /// Waiting to hear from all initial members.
    Forming(Box<Formation>),
    /// Persisting the configuration.
    Adopting,
    /// The consensus core is running.
    Active(Box<Active<S>>),
    /// The replica is not a member and never votes. Contains the reason.
    Evicted(String),
    /// The replica has diverged from the majority. It neither votes nor serves requests until it is rebuilt.
    Quarantined(Box<Quarantine>),
}

impl<S> Stage<S> {
    fn as_active(&self) -> Option<&Active<S>> {
        if let Stage::Active(active) = self { Some(active) } else { None }
    }

    fn core(&self) -> Option<&Replica<S>> {
        self.as_active().map(|active| &active.core)
    }
}

/// The next deadline for each periodic task.
struct Timers {
    hello_at: Ticks,
    gossip_at: Ticks,
    retry_at: Ticks,
}

/// The decision logic of one replica. `S` reads the log, and `D` is the proof that a log batch is durable.
///
/// Pass events to [`Driver::handle`]. Then call [`Driver::decide`] and execute the returned effects, repeating until
/// there are none.
pub struct Driver<S, D> {
    local: Local<S, D>,
    storage: S,
    timers: Timers,
    /// The log base of a compaction that a SQLite upgrade has delayed.
    deferred_compaction: Option<Slot>,
    members: Members,
    starts: StartState,
    fingerprints: FingerprintStore,
    repairs: Repairs,
    /// The snapshot that this replica has requested or is downloading.
    catch_up: Option<CatchUp>,
}

impl<S: Storage + Clone, D: DurabilityProof> Driver<S, D> {
    /// Creates the driver at process startup.
    ///
    /// # Errors
    ///
    /// Fails if the log is unreadable or inconsistent.
    pub fn new(start: Start, storage: S, now: Now) -> Result<Driver<S, D>, StorageError> {
        let mut driver = Driver {
            storage,
            deferred_compaction: None,
            timers: Timers { hello_at: now.ticks, gossip_at: now.ticks, retry_at: now.ticks },
            members: Members::default(),
            starts: StartState::new(start.starts.clone()),
            fingerprints: FingerprintStore::default(),
            repairs: Repairs::default(),
            catch_up: None,
            local: Local {
                stage: Stage::Adopting,
                inactive_log: LogState { promised: start.promised, base: start.base, last: start.last },
                now,
                effects: Vec::new(),
                peers: Peers::default(),
                links: PeerLinks::new(start.settings.id),
                disks: Disks::default(),
                upgrade: SqliteUpgrade::new(start.settings.id, start.sqlite, start.upgrade_marker, start.durable),
                first_with_members: None,
                applied: start.applied,
                failed: Vec::new(),
                hold_report: HoldReport::default(),
                unserved: 0,
                has_heard: false,
                snapshot_failure: None,
                start,
            },
        };
        match driver.local.start.configuration.clone() {
            Some(configuration) => driver.run(configuration)?,
            None => {
                let Start { settings, replicas, joins, execution, sqlite, .. } = &driver.local.start;
                let formation = if *joins || settings.disk.is_for_reader() {
                    Formation::join(settings.id, settings.disk, replicas.clone())
                } else {
                    Formation::new(settings.id, settings.disk, replicas.clone(), settings.seed, *execution, *sqlite)
                };
                driver.local.stage = Stage::Forming(Box::new(formation));
                driver.follow_formation();
            }
        }
        Ok(driver)
    }

    /// Creates the retention policy for this process's log records and files.
    #[must_use]
    pub fn retention(&self) -> Retention {
        Retention::new(self.local.me(), self.local.start.base, self.local.start.applied)
    }

    /// Starts the core with the stored configuration, unless it lists a different disk for this replica. A removed
    /// replica also starts its core, because it may be the only one that can inform others of the new configuration.
    fn run(&mut self, configuration: Configuration) -> Result<(), StorageError> {
        let me = self.local.me();
        if let Some(reason) = self.starts.outdated().cloned() {
            tracing::error!(reason, "this replica is evicted (see d3b-recovery(7))");
            self.local.stage = Stage::Evicted(reason);
            return Ok(());
        }
        let own_disk = configuration.members.get(&me).map(|member| member.disk);
        let quarantined = self.local.start.repair.quarantined.is_some();
        let is_evicted =
            own_disk.map_or(quarantined, |disk| disk != self.local.start.settings.disk) && !mutant!(WipedDiskVotes);
        if is_evicted {
            let reason = match own_disk {
                Some(_) => format!("replica {me} is registered with a different disk, so it cannot vote"),
                None => removal_reason(me, &configuration),
            };
            self.local.stage = Stage::Evicted(reason);
            return Ok(());
        }
        if let Some(reason) = self.local.start.repair.quarantined.clone() {
            tracing::error!(
                reason,
                "this replica is quarantined and will not vote or serve requests (see d3b-recovery(7))"
            );
            self.local.stage = Stage::Quarantined(Box::new(Quarantine { reason, configuration }));
            self.snapshots().rebuild_if_automatic();
            return Ok(());
        }
        self.local.upgrade.review(&configuration, None, self.local.now.ticks, &mut self.local.effects);
        let Start { commit_durable, promised, base, last, .. } = self.local.start;
        let restored = Restored { configuration, commit_durable, promised, base, last, applied: self.local.applied };
        let replica = Replica::new(self.local.start.settings.clone(), restored, self.storage.clone(), self.local.now);
        self.local.stage = Stage::Active(Box::new(Active::new(replica, self.local.applied)));
        if let Some(Stall { slot, .. }) = self.local.stalled() {
            tracing::error!(
                %slot,
                "this replica is stalled: the entry in this slot repeatedly crashed it, so it has stopped \
                 applying entries (see d3b-recovery(7))"
            );
        }
        self.start_exchange().begin_start()
    }

    /// Handles one event. Call [`Driver::decide`] afterwards to collect the effects; several events may be handled
    /// first.
    ///
    /// # Errors
    ///
    /// Fails if the log is unreadable or inconsistent. The replica must stop.
    pub fn handle(&mut self, now: Now, event: Event<D>) -> Result<(), StorageError> {
        self.local.now = now;
        match event {
            Event::Peer { from, message } => self.handle_peer(from, message)?,
            Event::ConnectionReset(peer) => {
                self.local.peers.lose(peer);
                self.starts.lose(peer);
                self.local.with_active(|active, _| active.lose_locks(peer));
                self.local.step(Input::ConnectionReset(peer))?;
            }
            Event::Receiving(peer) => {
                self.hear_from(peer);
                self.local.with_active(|active, _| active.note_transfer(peer, now.ticks));
                self.local.step(Input::Receiving(peer))?;
            }
            Event::Dialed { peer, address, failure } => {
                self.local.links.record_dial(peer, address, failure, now.ticks);
                self.start_exchange().review_start()?;
            }
            Event::Durable(proof) => {
                // A new configuration may add members that also need to record the start ID.
                if self.local.try_with_active(|active, ctx| active.handle_durable(ctx, proof))? {
                    self.start_exchange().review_start()?;
                }
            }
            Event::ConfigurationPersisted(configuration) => self.run(configuration)?,
            Event::StartsPersisted(starts) => self.start_exchange().handle_starts_persisted(*starts)?,
            Event::Applied(report) => self.handle_applied(report)?,
            Event::FileUnavailable(slot) => self.snapshots().skip_by_snapshot(slot),
            Event::BlobFetched { result: Ok(()), .. } if !self.has_current_disk() => {}
            Event::BlobFetched { from, reference, result } => self.local.reply_to_offer(from, reference, result),
            Event::BlobFetching { from, reference } => {
                self.local.send(from, PeerMessage::BlobFetching { digest: reference.digest })
            }
            Event::Write(request) => self.local.begin_write(request),
            Event::Read(request) => self.local.begin_read(&request),
            Event::LocalRead => self.local.with_active(|active, _| active.batching.suspend(now.ticks)),
            Event::CancelLockWait(ticket) => self.local.with_active(|active, _| active.writes.cancel_lock_wait(ticket)),
            Event::Lock(request) => self.local.request_lock(request),
            Event::LockUpdate(owner, update) => {
                self.local.with_active(|active, ctx| active.update_lock(ctx, owner, update))
            }
            Event::TransferLeadership => self.local.step(Input::Transfer(None))?,
            Event::Rebuild { force } => self.snapshots().handle_rebuild(force),
            Event::Corrupt(databases) => self.health().handle_corrupt(&databases),
            Event::FailedEntries(entries) => self.local.handle_failed(entries),
            Event::HoldReport(report) => {
                self.local.hold_report = report;
                self.local.broadcast_hold_report();
            }
            Event::AccountsChanged(slot) => self.local.send_to_members(&PeerMessage::AccountsChanged(slot)),
            Event::DatabaseRepaired { database, result } => self.health().handle_repaired(database, result),
            Event::ChainsRead { .. } if self.local.core().is_none() => {}
            Event::ChainsRead { asker, found } => {
                self.local.effects.extend(self.local.upgrade.handle_read(asker, found, &self.fingerprints.chains));
            }
            // The result predates the database going out of service.
            Event::ContentRead { database, .. } if self.repairs.has(database) => {}
            Event::ContentRead { database, slot, chain, digest } => {
                self.fingerprints.record_chain(database, slot, chain);
                self.fingerprints.record_content(database, slot, digest);
            }
            Event::DatabaseCorrupt { database, slot, reason } => {
                self.fingerprints.record_corrupt(database, slot, reason);
            }
            Event::MemberRequest { ticket, request, deadline } => {
                self.membership().begin_member_request(ticket, request, deadline)?
            }
            Event::MissingFiles { count, scanned, is_audited } => {
                self.local.disks.is_audited = is_audited;
                self.local.disks.missing_files = count;
                self.local.disks.files_scanned = scanned;
            }
            Event::Disk(disk) => self.local.handle_disk(disk),
            Event::SnapshotTaken { to, result } => self.snapshots().reply_to_snapshot_request(to, result),
            Event::SnapshotProgress { manifest, here, of } => {
                self.snapshots().handle_snapshot_progress(manifest, here, of)
            }
            Event::SnapshotStaged { manifest, result } => self.snapshots().handle_snapshot_staged(manifest, result),
            Event::CompactionDue(base) => self.compact(base)?,
            Event::Checkpointed { durable, deleted } => {
                self.local.upgrade.record_durable(durable);
                deleted.into_iter().for_each(|database| self.fingerprints.forget(database));
            }
        }
        Ok(())
    }

    /// Compacts the log as close to `wanted` as a SQLite upgrade allows, and defers the rest.
    fn compact(&mut self, wanted: Slot) -> Result<(), StorageError> {
        // A quarantined replica does not compact its log, because the rebuild snapshot must not end before the log
        // starts. The log does not grow during a quarantine.
        if matches!(self.local.stage, Stage::Quarantined(_)) {
            return Ok(());
        }
        let allowed = self.local.upgrade.limit_compaction(wanted);
        self.deferred_compaction = (allowed != Some(wanted)).then_some(wanted);
        let is_useful =
            |base: &Slot| *base == wanted || self.local.core().is_some_and(|core| core.status().base < *base);
        let Some(base) = allowed.filter(is_useful) else { return Ok(()) };
        // Notify the core first, so that it directs members that need older records to a snapshot.
        self.local.step(Input::Compact(base))?;
        self.local.effects.push(Effect::CompactLog(base));
        Ok(())
    }

    /// Runs expired timers and returns the effects to execute, in order. Execute them and call this again until the
    /// result is empty.
    ///
    /// # Errors
    ///
    /// Fails if the log is unreadable or inconsistent. The replica must stop.
    pub fn decide(&mut self, now: Now) -> Result<Vec<Effect<D>>, StorageError> {
        self.local.now = now;
        if now.ticks >= self.next_deadline() {
            self.tick()?;
        }
        self.local.with_active(Active::update_leadership);
        self.local.try_with_active(Active::route_requests)?;
        if let Stage::Active(active) = &mut self.local.stage {
            let ready = active.core.ready()?;
            if self.local.upgrade.review(
                active.core.configuration(),
                active.leadership.leader,
                now.ticks,
                &mut self.local.effects,
            ) {
                self.local.broadcast_about();
            }
            self.follow_core(ready);
        }
        self.membership().handle_new_configuration();
        self.local.with_active(|active, ctx| {
            active.update_leadership(ctx);
            active.leadership.settle(&active.core, active.writing_since, now.ticks);
            // The engine stops before a poison entry, and can resume if the cluster has since voided it.
            active.apply_next(ctx);
        });
        Ok(self.local.take_effects())
    }

    /// Returns when [`Driver::decide`] is next due, assuming no further events.
    #[must_use]
    pub fn next_deadline(&self) -> Ticks {
        let Timers { hello_at, gossip_at, retry_at } = self.timers;
        let mut next = self.members.next_deadline().map_or(gossip_at, |at| gossip_at.min(at));
        match &self.local.stage {
            Stage::Active(active) => {
                let Active { core, writes, reads, locks, lock_requests, leadership, .. } = &**active;
                let retries = writes.has_routable() || reads.has_queued() || self.starts.is_waiting();
                let is_leader = leadership.leader == Some(self.local.me());
                let own = [
                    retries.then_some(retry_at),
                    is_leader.then_some(self.members.next_check_at),
                    self.local.upgrade.next_deadline(),
                    active.to_apply.as_ref().map(|_| active.batching.until).filter(|at| *at > self.local.now.ticks),
                ];
                let others = [core.next_deadline(), writes.next_deadline(), reads.deadlines.next_deadline()];
                let locks = [locks.next_deadline(), lock_requests.pending.next_deadline()];
                next = own.into_iter().chain(others).chain(locks).flatten().fold(next, Ticks::min);
            }
            Stage::Forming(_) | Stage::Adopting | Stage::Evicted(_) => next = next.min(hello_at),
            Stage::Quarantined(_) => {}
        }
        next
    }

    fn tick(&mut self) -> Result<(), StorageError> {
        let now = self.local.now;
        self.local.try_with_active(|active, _| active.core.tick(now))?;
        let is_repairing = self.repairs.corrupt().next().is_some();
        self.local.with_active(|active, ctx| active.expire_requests(ctx, is_repairing));
        self.membership().expire_member_requests();
        self.snapshots().expire_catch_up();
        if let Some(wanted) = self.deferred_compaction {
            self.compact(wanted)?;
        }
        if now.ticks >= self.members.next_check_at {
            self.members.next_check_at = now.ticks.after(MEMBERS_INTERVAL);
            self.membership().notify_unresponsive_members();
            self.membership().propose_automatic_change()?;
        }
        if now.ticks >= self.timers.retry_at {
            self.timers.retry_at = now.ticks.after(RETRY_INTERVAL);
            self.local.with_active(Active::retry_writes);
            if self.starts.is_waiting() {
                self.start_exchange().announce_start();
                self.start_exchange().review_start()?;
            }
        }
        if now.ticks >= self.timers.hello_at {
            self.timers.hello_at = now.ticks.after(HELLO_INTERVAL);
            self.send_hellos();
        }
        if now.ticks >= self.timers.gossip_at {
            self.timers.gossip_at = now.ticks.after(GOSSIP_INTERVAL);
            self.local.upgrade.expire_peers(now.ticks);
            // Peers remember how far a replica has come, and would hold that against the disk that is put back.
            let applied_max = if self.starts.is_unchecked() { self.local.start.last } else { Slot(u64::MAX) };
            self.health().gossip(applied_max);
            self.health().repair_next();
            self.local.update_limiting_disk();
            self.local.broadcast_about();
            self.start_exchange().renew_start();
            self.start_exchange().announce_start();
            self.skip_stall();
            self.local.broadcast_failed();
            self.local.broadcast_hold_report();
            self.local.links.report(self.local.unavailable().is_none(), now.ticks);
        }
        Ok(())
    }

    /// Processes the core's output.
    fn follow_core(&mut self, ready: Ready) {
        if let Some(chosen) = ready.persist.as_ref().and_then(|batch| batch.configuration.as_ref())
            && let Some(active) = self.local.stage.as_active()
        {
            self.check_voided(chosen, self.local.start.before_parked(active.dispatched));
        }
        if let Some((active, mut ctx)) = self.local.active() {
            for reply in active.handle_ready(&mut ctx, ready) {
                self.handle_reply(reply);
            }
        }
    }

    // Peers.

    /// Returns whether the members have found no fault with this disk. Until then it may be an old copy that will be put aside,
    /// so it must not count toward the majority that stores a file, whether it offers or fetches it. Offers are repeated.
    /// A sole voter needs no confirmations, and so is not held back.
    fn has_current_disk(&self) -> bool {
        self.local.core().is_some() && !self.starts.is_unchecked()
    }

    /// Records that data has arrived from a peer.
    fn hear_from(&mut self, from: ReplicaId) {
        self.local.has_heard = true;
        self.local.links.record_message(from, self.local.now.ticks);
        if self.local.peers.observe(from, self.local.now.ticks) {
            self.local.send_about(from);
            self.starts.meet(from);
            self.start_exchange().announce_start();
        }
    }

    fn handle_peer(&mut self, from: ReplicaId, message: PeerMessage) -> Result<(), StorageError> {
        self.hear_from(from);
        if let Stage::Active(active) = &mut self.local.stage
            && active.leadership.leader == Some(from)
            && active.removed.is_none()
        {
            active.leadership.heard_at = Some(self.local.now.ticks);
        }
        match message {
            PeerMessage::Paxos(envelope) => {
                self.local.try_with_active(|active, ctx| active.handle_paxos(ctx, from, envelope))?
            }
            PeerMessage::Formation(message) => self.handle_formation(from, message),
            PeerMessage::Forward { ticket, command, need, hold_ms } => self
                .local
                .handle_forward(PendingCommand { source: (from, ticket), command, need }, hold_ms.map(Ticks))?,
            PeerMessage::ForwardReply { ticket, result } => {
                self.local.with_active(|active, ctx| active.handle_forward_reply(ctx, from, ticket, result))
            }
            PeerMessage::LockRequest { ticket, owner, timeout_ms } => {
                self.local.with_active(|active, ctx| active.queue_lock_request(ctx, (from, ticket), owner, timeout_ms))
            }
            PeerMessage::LockReply { ticket, result } => {
                self.local.with_active(|active, ctx| active.handle_lock_reply(ctx, from, ticket, result))
            }
            PeerMessage::LockUpdate(owner, update) => {
                self.local.with_active(|active, ctx| active.locks.update(&owner, update, ctx.now.ticks))
            }
            PeerMessage::LocksHandedOver(locks) => {
                self.local.with_active(|active, ctx| active.locks.inherit(locks, ctx.now.ticks))
            }
            PeerMessage::HandedOverLockEnded(lock) => self.local.with_active(|active, _| active.locks.forget(&lock)),
            PeerMessage::BlobOffer(reference) => self.local.effects.push(Effect::FetchBlob { from, reference }),
            PeerMessage::BlobHeld { .. } if !self.has_current_disk() => {}
            PeerMessage::BlobHeld { digest } => {
                self.local.with_active(|active, ctx| active.handle_blob_held(ctx, from, &digest))
            }
            PeerMessage::BlobFetching { digest } => {
                self.local.with_active(|active, ctx| active.writes.extend_blob_deadline(&digest, ctx.now.ticks));
            }
            PeerMessage::BlobFetchFailed { digest, reason } => {
                tracing::warn!(peer = %from, %digest, reason, "peer failed to fetch a blob");
            }
            PeerMessage::Gossip { applied, fingerprints } => self.health().handle_gossip(from, applied, &fingerprints),
            PeerMessage::Contents { digests } => self.health().handle_contents(from, &digests),
            PeerMessage::About(about) => self.membership().handle_about(from, about),
            PeerMessage::MemberRequest { ticket, request } => {
                self.membership().handle_member_request((from, ticket), request)?
            }
            PeerMessage::MemberReply { ticket, result } => self.membership().handle_member_reply(ticket, result),
            PeerMessage::SnapshotRequest => self.snapshots().handle_snapshot_request(from),
            PeerMessage::SnapshotReady { slot, manifest, vouched } => {
                self.snapshots().handle_snapshot_ready(from, slot, manifest, vouched);
            }
            PeerMessage::SnapshotUnavailable { reason } => self.snapshots().handle_snapshot_unavailable(from, &reason),
            PeerMessage::Start { message, checksum } => {
                self.start_exchange().handle_start_message(from, message, checksum)?
            }
            PeerMessage::FailedEntries(entries) => {
                self.local.peers.entry(from).failed = Some((entries, self.local.now.ticks));
            }
            PeerMessage::HoldReport(report) => self.local.peers.entry(from).hold_report = report,
            PeerMessage::AccountsChanged(slot) => self.local.peers.entry(from).accounts_changed = slot,
            PeerMessage::ChainsRequest(_) if self.local.core().is_none() => {}
            PeerMessage::ChainsRequest(databases) => {
                self.local.effects.extend(self.local.upgrade.handle_request(from, databases))
            }
            PeerMessage::Chains(chains) => self.health().handle_chains(from, &chains),
        }
        Ok(())
    }

    /// Routes a reply from the core to the proposal, membership change or read that it belongs to.
    pub(crate) fn handle_reply(&mut self, reply: Reply) {
        let (id, result) = match reply {
            Reply::Proposed { id, slot, .. } if self.members.owns_proposal(id) => {
                return self.membership().end_change(id, Ok(slot));
            }
            Reply::NotLeader { id, .. } | Reply::Overloaded { id } if self.members.owns_proposal(id) => {
                return self.membership().end_change(id, Err(MemberFailure::NoLeader));
            }
            Reply::Rejected { id, error: ChangeError::InProgress } => {
                return self.membership().end_change(id, Err(MemberFailure::InProgress));
            }
            Reply::Rejected { id, error } => {
                return self.membership().end_change(id, Err(MemberFailure::Rejected(error)));
            }
            Reply::Behind { peer, .. } => return self.snapshots().begin_catch_up(peer, false),
            Reply::Superseded { configuration } => return self.handle_superseded(&configuration),
            Reply::Proposed { id, slot, .. } => (id, ForwardResult::Proposed { slot }),
            Reply::NotLeader { id, .. } => (id, ForwardResult::NotLeader),
            Reply::Overloaded { id } => (id, ForwardResult::Overloaded),
            Reply::ReadFailed { id } => return self.local.with_active(|active, _| active.reads.fail(id)),
            Reply::TransferEnded { .. } => return,
        };
        self.local.with_active(|active, ctx| active.end_proposal(ctx, id, result));
    }

    // Subsystem views. Each borrows only the state that it may modify.

    fn snapshots(&mut self) -> Snapshots<'_, S, D> {
        Snapshots { local: &mut self.local, catch_up: &mut self.catch_up }
    }

    fn membership(&mut self) -> Membership<'_, S, D> {
        Membership { local: &mut self.local, members: &mut self.members }
    }

    fn health(&mut self) -> Health<'_, S, D> {
        let Driver { local, fingerprints, repairs, catch_up, .. } = self;
        Health { local, fingerprints, repairs, catch_up }
    }

    fn start_exchange(&mut self) -> StartExchange<'_, S, D> {
        StartExchange { local: &mut self.local, starts: &mut self.starts }
    }
}

/// Appends to a queue of at most `max` items. Returns the oldest item if it had to be evicted.
fn push_bounded<T>(queue: &mut VecDeque<T>, item: T, max: usize) -> Option<T> {
    let evicted = if queue.len() >= max { queue.pop_front() } else { None };
    queue.push_back(item);
    evicted
}
