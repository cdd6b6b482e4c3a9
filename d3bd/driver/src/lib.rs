//! The driver: one deterministic state machine that makes every decision of a replica. Events go in, effects come out.
//! It owns no thread, socket, file or clock, so the daemon and the simulator run the same code.
//!
//! A replica is [`Phase::Forming`] until it knows the configuration of its cluster. Then it runs the consensus core.
//! The driver keeps what the core does not know: which client waits for which request, which messages must wait until a
//! batch of the log is durable, which entries the engine is applying, and which peers hold which blob.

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

use std::collections::BTreeMap;

use d3b::{BlobReference, ReplicaId, Slot, SqliteVersion, mutant};
use d3b_paxos::formation::Formation;
use d3b_paxos::starts::Starts;
use d3b_paxos::types::{Ballot, ChangeError, Configuration, Now, PersistId, Ticks};
use d3b_paxos::{CoreSettings, Input, Ready, Replica, Reply, Restored, Storage, StorageError};

pub use apply::batching::CLIENTS_STAY;
pub use event::{
    ApplyReport, Effect, Event, OwnOutcome, Process, ReadRequest, ReleaseMark, RepairFailure, TurnRequest, Unavailable,
    WriteFailure, WriteRequest,
};
pub use health::crash_loop::{Deaths, Found, Stall};
pub use health::disk_space::{DiskRoom, Need, Waits, need};
pub use health::fingerprints::Divergence;
pub use health::quarantine::Repair;
pub use health::scrub::{ComparisonPlanner, ScrubAction};
pub use log::catch_up::CatchUp;
pub use log::retention::Retention;
pub use message::{ForwardResult, MemberFailure, MemberRequest, PeerMessage, Standing, Turn};
pub use requests::serials::SerialCounter;
pub use status::{DriverStatus, Load, MemberStatus, Outline, Pending, Phase};

use active::Active;
use health::disk_space::Disks;
use health::quarantine::{Health, Quarantine, Sums};
use health::repair::Repairs;
use local::Local;
use log::catch_up::Snapshots;
use membership::formation::missing;
use membership::sqlite_upgrade::Releases;
use membership::starts::{StartBook, StartExchange};
use membership::{MEMBERS_INTERVAL, Members, Membership};
use peers::Peers;
use peers::connectivity::PeerLinks;

/// How often a forming replica says hello.
const HELLO_INTERVAL: Ticks = Ticks(200);
/// How often a replica tells the other members its last applied slot and the fingerprints of its databases.
const GOSSIP_INTERVAL: Ticks = Ticks(1_000);
/// How long a refused request waits before it is sent again.
const RETRY_INTERVAL: Ticks = Ticks(20);
/// A replica is settled only if it has heard from its leader within this time, and if no write of its log takes longer
/// than this. See [`DriverStatus::settled_at`].
const SETTLED_MAX: Ticks = Ticks(1_000);

/// Proof that a batch of the log is durable. Only the log that wrote the batch can make one.
pub trait DurabilityProof: std::fmt::Debug {
    fn id(&self) -> PersistId;
}

/// What the driver is told when a process starts: its settings, and what the disk holds.
#[derive(Debug, Clone)]
pub struct Start {
    pub settings: CoreSettings,
    /// The newest execution version that this build can apply.
    pub execution: u32,
    /// The release of SQLite in this build.
    pub sqlite: SqliteVersion,
    pub release_mark: ReleaseMark,
    /// Whether this replica joins a cluster that exists already.
    pub joins: bool,
    /// The replicas to greet while the cluster is being formed, or joined, with their peer addresses.
    pub replicas: BTreeMap<ReplicaId, String>,
    /// The configuration on disk; `None` in a fresh directory.
    pub configuration: Option<Configuration>,
    /// See [`Restored::commit_durable`].
    pub commit_durable: Slot,
    /// The highest ballot that this replica has promised.
    pub promised: Ballot,
    /// The first slot that the log holds.
    pub base: Slot,
    /// The last slot that the log holds.
    pub last: Slot,
    /// Every entry up to this slot is durably applied.
    pub applied: Slot,
    /// The starts of this replica and of others that this disk remembers. See [`d3b_paxos::starts`].
    pub starts: Starts,
    /// How long a process uses one start before it takes another. Without a new start, the other members could not
    /// recognise a copy of the disk that was made while the process ran. See [`d3b_paxos::starts`].
    pub start_lifetime: Ticks,
    /// Whether this replica is quarantined, and whether it rebuilds itself.
    pub repair: Repair,
    /// The entry that killed earlier processes of this replica, if there is one.
    pub stall: Option<Stall>,
}

enum Stage<S> {
    /// The replica waits until it has met every founding member.
    Forming(Box<Formation>),
    /// The configuration is being written to disk.
    Adopting,
    /// The consensus core runs.
    Active(Box<Active<S>>),
    /// This disk belongs to no member, so the replica never votes. Holds the reason.
    Evicted(String),
    /// The replica holds other data than the majority. It neither votes nor answers until it is rebuilt.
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

/// When each periodic task is due next.
struct Timers {
    hello_at: Ticks,
    gossip_at: Ticks,
    retry_at: Ticks,
}

/// Makes every decision of one replica. `S` reads its log, `D` proves that a batch of the log is durable.
///
/// The owner passes events to [`Driver::handle`]. Then it calls [`Driver::decide`] and carries out the effects, again
/// and again until there are none.
pub struct Driver<S, D> {
    local: Local<S, D>,
    storage: S,
    timers: Timers,
    members: Members,
    starts: StartBook,
    fingerprints: Sums,
    repairs: Repairs,
    /// The snapshot that this replica waits for, or fetches.
    catch_up: Option<CatchUp>,
}

impl<S: Storage + Clone, D: DurabilityProof> Driver<S, D> {
    /// The driver of a process that has just started.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn new(start: Start, storage: S, now: Now) -> Result<Driver<S, D>, StorageError> {
        let mut driver = Driver {
            storage,
            timers: Timers { hello_at: now.ticks, gossip_at: now.ticks, retry_at: now.ticks },
            members: Members::default(),
            starts: StartBook::new(start.starts.clone()),
            fingerprints: Sums::default(),
            repairs: Repairs::default(),
            catch_up: None,
            local: Local {
                stage: Stage::Adopting,
                now,
                effects: Vec::new(),
                peers: Peers::default(),
                links: PeerLinks::new(start.settings.id),
                disks: Disks::default(),
                releases: Releases::new(start.settings.id, start.sqlite, start.release_mark, start.applied),
                applied: start.applied,
                failed: Vec::new(),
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

    /// Decides which records and files this process keeps.
    #[must_use]
    pub fn retention(&self) -> Retention {
        Retention::new(self.local.me(), self.local.start.base, self.local.start.applied)
    }

    /// Starts the core with the configuration on disk, unless that configuration knows this replica by another disk. A
    /// replica that was removed starts its core as well: it may be the only one that can tell others of the new
    /// configuration.
    fn run(&mut self, configuration: Configuration) -> Result<(), StorageError> {
        let me = self.local.me();
        if let Some(reason) = self.starts.outdated().cloned() {
            tracing::error!(reason, "this replica takes no part");
            self.local.stage = Stage::Evicted(reason);
            return Ok(());
        }
        let own_disk = configuration.members.get(&me).map(|member| member.disk);
        let quarantined = self.local.start.repair.quarantined.is_some();
        let foreign =
            own_disk.map_or(quarantined, |disk| disk != self.local.start.settings.disk) && !mutant!(WipedDiskVotes);
        if foreign {
            let reason = match own_disk {
                Some(_) => format!("the cluster knows replica {me} with another disk than this one, so it never votes"),
                None => format!("replica {me} was removed from the cluster (epoch {})", configuration.epoch.0),
            };
            self.local.stage = Stage::Evicted(reason);
            return Ok(());
        }
        if let Some(reason) = self.local.start.repair.quarantined.clone() {
            tracing::error!(reason, "this replica is quarantined: it does not vote or answer (see d3b-recovery(7))");
            self.local.stage =
                Stage::Quarantined(Box::new(Quarantine { reason, configuration, base: self.local.start.base }));
            self.snapshots().rebuild_by_itself();
            return Ok(());
        }
        self.local.releases.review(&configuration, None, self.local.now.ticks, &mut self.local.effects);
        let restored = Restored {
            configuration,
            commit_durable: self.local.start.commit_durable,
            promised: self.local.start.promised,
            base: self.local.start.base,
            last: self.local.start.last,
            applied: self.local.applied,
        };
        let replica = Replica::new(self.local.start.settings.clone(), restored, self.storage.clone(), self.local.now);
        self.local.stage = Stage::Active(Box::new(Active::new(replica, self.local.applied)));
        if let Some(Stall { slot, .. }) = self.local.stalled() {
            tracing::error!(
                %slot,
                "this replica is stalled: the entry at this slot ended its processes, and it applies nothing from there on (see \
                 d3b-recovery(7))"
            );
        }
        self.start_exchange().begin_start()
    }

    /// Takes one event. [`Driver::decide`] decides what follows from it. The owner may pass several events before it
    /// calls that.
    ///
    /// # Errors
    /// The log cannot be read: the replica must stop.
    pub fn handle(&mut self, now: Now, event: Event<D>) -> Result<(), StorageError> {
        self.local.now = now;
        match event {
            Event::Peer { from, message } => self.handle_peer(from, message)?,
            Event::ConnectionReset(peer) => {
                self.local.peers.lose(peer);
                self.starts.lose(peer);
                self.local.with_active(|active, _| active.lose_turns(peer));
                self.local.step(Input::ConnectionReset(peer))?;
            }
            Event::Dialed { peer, address, failure } => self.local.links.note_dial(peer, address, failure, now.ticks),
            Event::Durable(proof) => {
                // A new configuration can have members that must know of this start, too.
                if self.local.try_with_active(|active, ctx| active.handle_durable(ctx, proof))? {
                    self.start_exchange().review_start()?;
                }
            }
            Event::ConfigurationPersisted(configuration) => self.run(configuration)?,
            Event::StartsPersisted(starts) => self.start_exchange().handle_starts_persisted(*starts)?,
            Event::Applied(report) => self.handle_applied(report)?,
            Event::FileUnavailable(slot) => self.snapshots().skip_by_snapshot(slot),
            Event::BlobFetched { from, reference, result } => self.local.answer_offer(from, reference, result),
            Event::BlobUnderWay { from, reference } => {
                let message = PeerMessage::BlobUnderWay { digest: reference.digest };
                self.local.effects.push(Effect::Send { to: from, message });
            }
            Event::Write(request) => self.local.begin_write(request),
            Event::Read(request) => self.local.begin_read(&request),
            Event::LocalRead => self.local.with_active(|active, _| active.gathering.hurry(now.ticks)),
            Event::Turn(request) => self.local.ask_turn(request),
            Event::TurnEnd { turn, committed } => {
                self.local.with_active(|active, ctx| active.end_turn(ctx, turn, committed))
            }
            Event::HandOver => self.local.step(Input::Transfer(None))?,
            Event::Rebuild { force } => self.snapshots().handle_rebuild(force),
            Event::Corrupt(databases) => self.health().handle_corrupt(&databases),
            Event::FailedEntries(entries) => self.local.handle_failed(entries),
            Event::AccountsChanged(slot) => self.local.send_to_members(|_| true, &PeerMessage::AccountsChanged(slot)),
            Event::DatabaseRepaired { database, result } => self.health().handle_repaired(database, result),
            Event::ChainsRead { .. } if self.local.core().is_none() => {}
            Event::ChainsRead { asker, found } => {
                self.local.effects.extend(self.local.releases.handle_read(asker, found, &self.fingerprints.chains));
            }
            // It was read before the database left service.
            Event::ContentRead { database, .. } if self.repairs.has(database) => {}
            Event::ContentRead { database, slot, chain, digest } => {
                self.fingerprints.record_chain(database, slot, chain);
                self.fingerprints.record_content(database, slot, digest);
            }
            Event::DatabaseBroken { database, slot, problem } => {
                self.fingerprints.record_broken(database, slot, problem);
            }
            Event::MemberRequest { ticket, request, deadline } => {
                self.membership().begin_member_request(ticket, request, deadline)?
            }
            Event::MissingFiles(count) => self.local.disks.missing_files = count,
            Event::Disk(disk) => self.local.handle_disk(disk),
            Event::SnapshotTaken { to, result } => self.snapshots().answer_snapshot_request(to, result),
            Event::SnapshotProgress { manifest, here, of } => {
                self.snapshots().handle_snapshot_progress(manifest, here..of)
            }
            Event::SnapshotStaged { manifest, result } => self.snapshots().handle_snapshot_staged(manifest, result),
            // A quarantined replica does not cut its log: the snapshot that it is rebuilt from must not end before the
            // log begins. Its log does not grow meanwhile.
            Event::CutDue(_) if matches!(self.local.stage, Stage::Quarantined(_)) => {}
            Event::CutDue(base) => {
                let is_useful =
                    |bound: &Slot| *bound == base || self.local.core().is_some_and(|core| core.status().base < *bound);
                let Some(base) = self.local.releases.bound_cut(base).filter(is_useful) else { return Ok(()) };
                // Tell the core first: from here on it refers members that need older records to a snapshot.
                self.local.step(Input::Cut(base))?;
                self.local.effects.push(Effect::CutLog(base));
            }
        }
        Ok(())
    }

    /// Runs the timers that are due, and returns the effects to carry out, in order. The caller carries them out and
    /// calls again, until there are none.
    ///
    /// # Errors
    /// The log cannot be read: the replica must stop.
    pub fn decide(&mut self, now: Now) -> Result<Vec<Effect<D>>, StorageError> {
        self.local.now = now;
        if now.ticks >= self.next_deadline() {
            self.tick()?;
        }
        self.local.with_active(Active::update_leadership);
        self.local.try_with_active(Active::route_requests)?;
        if let Stage::Active(active) = &mut self.local.stage {
            let ready = active.core.ready()?;
            if self.local.releases.review(
                active.core.configuration(),
                active.leadership.leader,
                now.ticks,
                &mut self.local.effects,
            ) {
                self.local.tell_about();
            }
            self.follow_core(ready);
        }
        self.membership().notice_configuration();
        self.local.with_active(|active, ctx| {
            active.update_leadership(ctx);
            active.leadership.settle(&active.core, active.writing_since, now.ticks);
            // The engine stops before a stalled entry. If the cluster has voided that entry since, it can go on.
            active.apply_next(ctx);
        });
        Ok(std::mem::take(&mut self.local.effects))
    }

    /// When to call [`Driver::decide`] next if no event comes before.
    #[must_use]
    pub fn next_deadline(&self) -> Ticks {
        let Timers { hello_at, gossip_at, retry_at } = self.timers;
        let mut next = self.members.next_deadline().map_or(gossip_at, |at| gossip_at.min(at));
        match &self.local.stage {
            Stage::Active(active) => {
                let Active { core, writes, reads, turns, turn_requests, leadership, .. } = &**active;
                let retries = writes.has_routable() || reads.has_arrived() || self.starts.is_waiting();
                let leads = leadership.leader == Some(self.local.me());
                let own = [
                    retries.then_some(retry_at),
                    leads.then_some(self.members.look_at),
                    self.local.releases.next_deadline(),
                    active.to_apply.as_ref().map(|_| active.gathering.until).filter(|at| *at > self.local.now.ticks),
                ];
                let others = [core.next_deadline(), writes.next_deadline(), reads.next_deadline()];
                let turns = [turns.next_deadline(), turn_requests.next_deadline()];
                next = own.into_iter().chain(others).chain(turns).flatten().fold(next, Ticks::min);
            }
            Stage::Forming(_) | Stage::Adopting | Stage::Evicted(_) => next = next.min(hello_at),
            Stage::Quarantined(_) => {}
        }
        next
    }

    fn tick(&mut self) -> Result<(), StorageError> {
        let now = self.local.now;
        self.local.try_with_active(|active, _| active.core.tick(now))?;
        self.local.with_active(Active::expire_requests);
        self.membership().expire_member_requests();
        self.snapshots().expire_catch_up();
        if now.ticks >= self.members.look_at {
            self.members.look_at = Ticks(now.ticks.0 + MEMBERS_INTERVAL.0);
            self.membership().tell_silent_members();
            self.membership().look_after_members()?;
        }
        if now.ticks >= self.timers.retry_at {
            self.timers.retry_at = Ticks(now.ticks.0 + RETRY_INTERVAL.0);
            self.local.with_active(Active::retry_writes);
            if self.starts.is_waiting() {
                self.start_exchange().tell_start();
                self.start_exchange().review_start()?;
            }
        }
        if now.ticks >= self.timers.hello_at {
            self.timers.hello_at = Ticks(now.ticks.0 + HELLO_INTERVAL.0);
            self.say_hello();
        }
        if now.ticks >= self.timers.gossip_at {
            self.timers.gossip_at = Ticks(now.ticks.0 + GOSSIP_INTERVAL.0);
            self.local.releases.forget_silent(now.ticks);
            self.health().gossip();
            self.health().repair_next();
            self.local.find_least_room();
            self.local.tell_about();
            self.start_exchange().renew_start();
            self.start_exchange().tell_start();
            self.tell_stalled();
            self.local.tell_failed();
            self.local.links.report(self.local.unavailable().is_none(), now.ticks);
        }
        Ok(())
    }

    /// Processes the core's output.
    fn follow_core(&mut self, ready: Ready) {
        if let Some(chosen) = ready.persist.as_ref().and_then(|batch| batch.configuration.as_ref()) {
            self.check_voided(chosen);
        }
        if let Some((active, mut ctx)) = self.local.active() {
            for reply in active.handle_ready(&mut ctx, ready) {
                self.handle_reply(reply);
            }
        }
    }

    // Peers.

    fn handle_peer(&mut self, from: ReplicaId, message: PeerMessage) -> Result<(), StorageError> {
        self.local.links.note_message(from, self.local.now.ticks);
        if self.local.peers.hear(from, self.local.now.ticks) {
            self.local.tell_about_to(from);
            self.starts.meet(from);
            self.start_exchange().tell_start();
        }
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
            PeerMessage::Forward { ticket, command } => self.local.handle_forward(from, ticket, command)?,
            PeerMessage::ForwardReply { ticket, result } => {
                self.local.with_active(|active, ctx| active.handle_forward_reply(ctx, from, ticket, result))
            }
            PeerMessage::TurnRequest { ticket, turn, timeout_ms } => {
                self.local.with_active(|active, ctx| active.queue_turn(ctx, from, ticket, turn, timeout_ms))
            }
            PeerMessage::TurnReply { ticket, slot } => {
                self.local.with_active(|active, ctx| active.handle_turn_reply(ctx, ticket, slot))
            }
            PeerMessage::TurnEnd { turn, committed } => {
                self.local.with_active(|active, ctx| active.turns.end(&turn, committed, ctx.now.ticks))
            }
            PeerMessage::BlobOffer { digest, size } => {
                self.local.effects.push(Effect::FetchBlob { from, reference: BlobReference { digest, size } });
            }
            PeerMessage::BlobHeld { digest } => {
                self.local.with_active(|active, ctx| active.handle_blob_held(ctx, from, &digest))
            }
            PeerMessage::BlobUnderWay { digest } => {
                self.local.with_active(|active, ctx| active.writes.blob_under_way(&digest, ctx.now.ticks));
            }
            PeerMessage::BlobRefused { digest, reason } => {
                tracing::warn!(peer = %from, %digest, reason, "a peer could not fetch a blob");
            }
            PeerMessage::Gossip { applied, fingerprints } => self.health().handle_gossip(from, applied, &fingerprints),
            PeerMessage::Contents { digests } => self.health().handle_contents(from, &digests),
            PeerMessage::About(about) => self.membership().handle_about(from, about),
            PeerMessage::MemberRequest { ticket, request } => {
                self.membership().handle_member_request(from, ticket, request)?
            }
            PeerMessage::MemberReply { ticket, result } => self.membership().handle_member_reply(ticket, result),
            PeerMessage::SnapshotRequest => self.snapshots().handle_snapshot_request(from),
            PeerMessage::SnapshotReady { slot, digest, size, vouched } => {
                self.snapshots().handle_snapshot_ready(from, slot, BlobReference { digest, size }, vouched);
            }
            PeerMessage::SnapshotRefused { reason } => self.snapshots().handle_snapshot_refused(from, &reason),
            PeerMessage::Start { message, checksum } => {
                self.start_exchange().handle_start_message(from, message, checksum)?
            }
            PeerMessage::Stalled { slot, certain } => self.local.handle_stalled(from, Stall { slot, certain }),
            PeerMessage::FailedEntries(entries) => {
                self.local.peers.entry(from).failed = Some((entries, self.local.now.ticks));
            }
            PeerMessage::AccountsChanged(slot) => self.local.peers.entry(from).accounts_changed = slot,
            PeerMessage::ChainsRequest(_) if self.local.core().is_none() => {}
            PeerMessage::ChainsRequest(databases) => {
                self.local.effects.extend(self.local.releases.handle_request(from, databases))
            }
            PeerMessage::Chains(told) => self.health().handle_chains(from, &told),
        }
        Ok(())
    }

    /// The core has answered a proposal, a change of the configuration or a read, or has news for the driver.
    pub(crate) fn handle_reply(&mut self, reply: Reply) {
        let (id, result) = match reply {
            Reply::Proposed { id, slot, .. } if self.members.is_ours(id) => {
                return self.membership().end_change(id, Ok(slot));
            }
            Reply::NotLeader { id, .. } | Reply::Overloaded { id } if self.members.is_ours(id) => {
                return self.membership().end_change(id, Err(MemberFailure::NoLeader));
            }
            Reply::Refused { id, error: ChangeError::UnderWay } => {
                return self.membership().end_change(id, Err(MemberFailure::UnderWay));
            }
            Reply::Refused { id, error } => {
                return self.membership().end_change(id, Err(MemberFailure::Refused(error)));
            }
            Reply::Behind { peer, .. } => return self.snapshots().begin_catch_up(peer, false),
            Reply::Superseded { configuration } => return self.membership().handle_superseded(&configuration),
            Reply::Proposed { id, slot, .. } => (id, ForwardResult::Proposed { slot }),
            Reply::NotLeader { id, leader } => (id, ForwardResult::NotLeader { leader }),
            Reply::Overloaded { id } => (id, ForwardResult::Overloaded),
            Reply::ReadFailed { id } => return self.local.with_active(|active, _| active.reads.fail(id)),
            Reply::TransferEnded { .. } => return,
        };
        self.local.with_active(|active, ctx| active.end_proposal(ctx, id, result));
    }

    // The parts. Each borrows only the state that it may change.

    fn snapshots(&mut self) -> Snapshots<'_, S, D> {
        Snapshots { local: &mut self.local, catch_up: &mut self.catch_up }
    }

    fn membership(&mut self) -> Membership<'_, S, D> {
        Membership { local: &mut self.local, members: &mut self.members, starts: &mut self.starts }
    }

    fn health(&mut self) -> Health<'_, S, D> {
        Health {
            local: &mut self.local,
            fingerprints: &mut self.fingerprints,
            repairs: &mut self.repairs,
            catch_up: &mut self.catch_up,
        }
    }

    fn start_exchange(&mut self) -> StartExchange<'_, S, D> {
        StartExchange { local: &mut self.local, starts: &mut self.starts }
    }
}
