//! Starts and stops a replica: opens its files, and connects its threads and connections with the driver.
//!
//! One thread runs the driver's timers (`event_loop`), one writes the log (`log`), and one applies entries (`apply`).
//! Tokio's threads exchange messages and files with the peers.

use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::sync::mpsc::{channel, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use d3b::{DiskId, ReplicaId, Slot};
use d3b_driver::entries::chosen_entry;
use d3b_driver::{Driver, DriverStatus, Event, Phase, Process, ReleaseMark, Repair, Stall, Start};
use d3b_engine::Engine;
use d3b_paxos::Storage as _;
use d3b_paxos::types::Ticks;
use tokio::sync::{mpsc, watch};

use crate::api::open_transactions::{Remote, Transactions};
use crate::api::{Handle, Parts};
use crate::apply::crash_marker::{self, Marks};
use crate::apply::watchdog::Watchdog;
use crate::apply::{self, ApplierParts, ApplierRequests, ApplierWaker, Retain};
use crate::backup::BackupState;
use crate::error::ReplicaError;
use crate::net::peer::{self, Patience, PeerConfig, PeerEvent, PeerNetwork};
use crate::net::service::PeerService;
use crate::net::tls::Certificates;
use crate::resources::{clients_max, connections_max, raise_file_limit};
use crate::settings::ReplicaSettings;
use crate::storage::blobs::{self, BlobStore, Fetcher, Forwarder, MediaBucket, Prefetcher};
use crate::storage::copies::OneAtATime;
use crate::storage::disk::{Room, is_full, sync_directory};
use crate::storage::log::{self, LogError};
use crate::storage::quarantine;
use crate::storage::removal::Removal;
use crate::storage::snapshot::exchange::{SnapshotFetcher, Snapshotter};
use crate::storage::snapshot::{self, PublishedSnapshot};
use crate::tasks::disk_monitor::{self, Fullness};
use crate::tasks::event_loop::effects::EffectRunner;
use crate::tasks::event_loop::events::Events;
use crate::tasks::event_loop::replies::Replies;
use crate::tasks::event_loop::{self, EventLoop};
use crate::tasks::process::{Clock, Stop};
use crate::tasks::repair::{Copier, Repairer};
use crate::tasks::scrub::{self, Scrubber};
use crate::tasks::throttle::Rate;

/// How many events may wait for the driver. When the queue is full, clients get `overloaded` and messages of peers are
/// dropped.
const EVENTS_MAX: usize = 16_384;
/// How many [`ApplierRequest`](crate::apply::ApplierRequest)s may wait.
const APPLIER_REQUESTS_MAX: usize = 16;
/// How many connections may wait to be served on which other replicas pass requests of their clients on.
const RELAYS_MAX: usize = 64;
/// How long a stopping leader waits for another replica to take over the leadership.
const HAND_OVER_MAX: Duration = Duration::from_secs(2);
/// How long a stopping leader waits before it repeats the hand-over.
const HAND_OVER_AGAIN: Duration = Duration::from_millis(400);
/// After this long, a stopping replica starts no more WAL checkpoints.
const FINAL_CHECKPOINT_MAX: Duration = Duration::from_secs(1);
/// How far log time may run ahead of the clocks of a majority, in milliseconds.
const CLOCK_AHEAD_MS_MAX: u64 = 10_000;
/// How often a running process takes a new start id. The other replicas recognise a copy of this replica's disk if it
/// is older than the newest start.
const START_LIFETIME: Ticks = Ticks(600_000);
/// The most writes in a transaction that stays open after their clients have got answers.
const OPEN_ENTRIES_MAX: usize = 256;

/// What the process provides for its replica.
pub struct Host<'a> {
    /// Runs the connections and file transfers of the replica.
    pub runtime: &'a tokio::runtime::Handle,
    /// The address on which the process serves HTTP. The other replicas learn it and list it for clients.
    pub http: SocketAddr,
    /// The certificates with which it serves HTTPS; `None` for plain HTTP.
    pub tls: Option<Arc<Certificates>>,
    /// Called about every second as long as the driver makes progress.
    pub alive: fn(),
}

/// A replica that has opened its files and has not started yet.
pub struct OpenReplica {
    settings: ReplicaSettings,
    events: Events,
    stop: Arc<Stop>,
    log: log::OpenLog,
    engine: Engine,
    /// Why the engine is only a placeholder, if it is.
    lost_catalogue: Option<String>,
    marks: Marks,
    stall: Option<Stall>,
    release_mark: ReleaseMark,
    blobs: BlobStore,
    published: PublishedSnapshot,
    peers: TcpListener,
}

/// A running replica.
pub struct RunningReplica {
    handle: Handle,
    data_dir: std::path::PathBuf,
    events: Events,
    stop: Arc<Stop>,
    status: watch::Receiver<Arc<DriverStatus>>,
    driver: JoinHandle<Option<EventLoop>>,
    applier: JoinHandle<()>,
    scrubber: Option<JoinHandle<()>>,
}

/// How a replica ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaEnd {
    /// The process has stopped the replica.
    Stopped,
    /// The process must open the replica again, because a snapshot waits for its installation or the replica needs
    /// another id. Snapshots are only installed at a start, so that there is a single code path that replaces
    /// databases.
    Again,
}

impl OpenReplica {
    /// Locks and opens the data directory, and listens for peers. If the system chose the port for peers, it is written
    /// back to `given`, so that the replica gets the same port when it is opened again.
    ///
    /// # Errors
    /// The data directory is in use, belongs to another replica, or is damaged; the replica cannot listen on its
    /// address; or the cluster that it should join does not answer.
    pub fn open(given: &mut ReplicaSettings) -> Result<OpenReplica, ReplicaError> {
        log::corruption::check_marker(&given.data_dir)?;
        let opened = OpenReplica::open_files(given);
        log::corruption::check_reports(&given.data_dir)?;
        opened
    }

    fn open_files(given: &mut ReplicaSettings) -> Result<OpenReplica, ReplicaError> {
        let mut settings = given.clone();
        crate::net::join::prepare(&mut settings)?;
        let directory = |source| ReplicaError::Directory { path: given.data_dir.clone(), source };
        make_directory(&settings.data_dir).map_err(directory)?;
        let events = Events::new(EVENTS_MAX, event_loop::kind);
        let stop = Arc::new(Stop::default());
        let log = open_log(&settings, &events, &stop)?;
        log.configuration.as_ref().map_or(Ok(()), |formed| crate::net::join::check_cluster(formed, &settings))?;
        given.is_reader = crate::net::join::is_reader(&log, &settings)?;
        let connections_max = connections_max(settings.database_memory, raise_file_limit());
        let options = d3b_engine::Options {
            connections_max,
            readers_max: connections_max,
            memory: settings.database_memory,
            open_entries_max: OPEN_ENTRIES_MAX,
            defers_on: Some(settings.id),
            execution: execution(),
            ..d3b_engine::Options::default()
        };
        let release_mark = crate::storage::sqlite_version::open(&settings.data_dir).map_err(directory)?;
        let blobs = BlobStore::open(&settings.data_dir.join("blobs")).map_err(ReplicaError::Blobs)?;
        let (mut engine, lost_catalogue) =
            crate::storage::catalogue::open_engine(&settings.data_dir, options, &log, &blobs, release_mark)?;
        let reached = crash_marker::reached(&settings.data_dir).map_err(directory)?;
        check_end(&settings.data_dir, &log, engine.newest_slot()?.max(reached))?;
        let open_marks = || Marks::open(&settings.data_dir, engine.resume_after(), log.last);
        // On a full disk this small file takes some of the room that was kept for the log.
        let marks = open_marks().or_else(|error| {
            let has_room = is_full(&error) && log::Spare::of(&settings.data_dir).release();
            if has_room { open_marks() } else { Err(error) }
        });
        let marks = marks.map_err(directory)?;
        engine.set_possibly_applied(marks.deaths().possibly_applied());
        let stall = find_stall(&marks, &log.reader, &mut engine)?;
        let published =
            PublishedSnapshot::open(&settings.data_dir, &blobs, Instant::now()).map_err(ReplicaError::Blobs)?;
        // The directories for databases and blobs may be new.
        sync_directory(&settings.data_dir).map_err(directory)?;
        let peers = listen("peers", settings.peer_listen)?;
        settings.peer_listen = peers.local_addr().unwrap_or(settings.peer_listen);
        given.peer_listen = settings.peer_listen;
        Ok(OpenReplica {
            settings,
            events,
            stop,
            log,
            engine,
            lost_catalogue,
            marks,
            stall,
            release_mark,
            blobs,
            published,
            peers,
        })
    }

    /// Starts the threads and connections of the replica.
    ///
    /// # Errors
    /// The log cannot be read, or the system refuses a thread.
    pub fn start(self, host: &Host<'_>) -> Result<RunningReplica, ReplicaError> {
        let OpenReplica {
            settings,
            events,
            stop,
            log,
            engine,
            lost_catalogue,
            marks,
            stall,
            release_mark,
            blobs,
            published,
            peers,
        } = self;
        let clock = Clock { started: Instant::now() };
        let log::OpenLog {
            log,
            reader,
            disk,
            configuration,
            commit_durable,
            promised,
            starts,
            base,
            last,
            snapshot_applied_max: _,
        } = log;
        let is_new = configuration.is_none();
        let bound = peers.local_addr().unwrap_or(settings.peer_listen);
        let bound = crate::net::join::reachable(bound, settings.join.as_deref());
        // The cluster may know an address of a replica that listens on all.
        let known = configuration.as_ref().and_then(|formed| formed.members.get(&settings.id));
        let known = known.filter(|_| bound.ip().is_unspecified()).map(|member| member.peer.clone());
        let given = settings.given_addresses.get(&settings.id).cloned();
        let peer_address = given.or(known).unwrap_or_else(|| bound.to_string());
        if peer_address.parse().is_ok_and(|address: SocketAddr| address.ip().is_unspecified()) {
            tracing::warn!(
                peers = peer_address,
                "no other replica can connect to this address: name this replica in --replicas"
            );
        }
        let (cluster, cluster_watch) = watch::channel(configuration.as_ref().map(|formed| formed.cluster));
        if let Some(media) = settings.media.clone() {
            blobs.set_bucket(MediaBucket::new(media, settings.blob_grace, cluster_watch.clone()));
        }
        let http_address = http_url(host, &peer_address);
        // All work for snapshots shares this limit.
        let rate = Arc::new(Rate::new(settings.snapshot_bytes_per_second));
        let transactions = Transactions::new(settings.id);
        let copier = Copier {
            data_dir: settings.data_dir.clone(),
            readers: engine.readers(),
            blobs: blobs.clone(),
            rate: Arc::clone(&rate),
            busy: OneAtATime::default(),
        };
        let backup = Arc::new(BackupState::new(settings.backup.clone(), reader.clone(), engine.readers()));
        // Until the leader has told how far the backup is, the whole log stays.
        let held = settings.backup.as_ref().map(|_| (published.clone(), published.reserve(Slot::ZERO)));
        let history = Arc::default();
        let (relays, relayed) = mpsc::channel(RELAYS_MAX);
        let removal = Removal::open(&settings.data_dir)
            .map(Arc::new)
            .map_err(|source| ReplicaError::Directory { path: settings.data_dir.clone(), source })?;
        let peers = peer::start(
            PeerConfig {
                replica: settings.id,
                version: peer::VERSION,
                listener: peers,
                peers: configuration.as_ref().map_or_else(
                    || settings.replicas.clone(),
                    |configuration| crate::net::join::addresses(configuration, &settings.given_addresses),
                ),
                key: cluster_key(&settings)?,
                tls: settings.peer_tls.clone(),
                http_address: http_address.clone(),
                cluster: cluster_watch,
                patience: Patience::for_elections(settings.election_timeout),
                on_stream: peer_service(&blobs, &transactions, &published, &rate, copier, &backup, &history),
                relays,
            },
            peer_events(&events, Arc::clone(&removal)),
            host.runtime,
        );
        let fetcher = Fetcher::new(blobs.clone(), connect(&peers));
        let snapshotter = Snapshotter {
            log: reader.clone(),
            blobs: blobs.clone(),
            published: published.clone(),
            events: events.clone(),
            stop: Arc::clone(&stop),
            configuration: configuration.clone(),
            busy: OneAtATime::default(),
            rate,
            refused: Arc::default(),
        };
        let start = Start {
            settings: core_settings(&settings, disk)?,
            execution: execution(),
            sqlite: d3b_engine::release::own(),
            release_mark,
            joins: settings.join.is_some(),
            replicas: settings.replicas.clone(),
            configuration,
            commit_durable,
            promised,
            base,
            last,
            applied: engine.resume_after(),
            starts,
            start_lifetime: START_LIFETIME,
            repair: Repair {
                quarantined: quarantine::read(&settings.data_dir)
                    .map_err(|source| ReplicaError::Directory { path: settings.data_dir.clone(), source })?
                    .or(lost_catalogue.clone())
                    .or_else(|| quarantine::catalogue_regression(engine.resume_after(), base)),
                // A checksum mismatch proves that this replica is the one at fault.
                auto: settings.repair_auto || lost_catalogue.is_some(),
            },
            stall,
        };
        let driver = Driver::new(start, reader.clone(), clock.now())
            .map_err(|error| ReplicaError::Poisoned(error.to_string()))?;
        let (status, status_watch) = watch::channel(Arc::new(driver.status()));
        let (progress, progress_watch) = watch::channel(engine.applied());
        let incarnation = random_u64()?;
        let replies = Arc::new(Replies::default());
        let readers = engine.readers();
        let sources = sources(settings.id, &status_watch);
        let (ask_applier, requests) = sync_channel(APPLIER_REQUESTS_MAX);
        let (orders, engine_orders) = channel();
        let marks = Arc::new(marks);
        let watched = reader.clone();
        let retained = settings.log_retain_bytes;
        let retained = Room::of(&settings.data_dir).map_or(retained, |disk| disk.for_log(retained));
        let fullness = Arc::new(Fullness::new(log.waits()));
        let applier = ApplierParts {
            engine,
            has_catalogue: lost_catalogue.is_none(),
            data_dir: settings.data_dir.clone(),
            marks: Arc::clone(&marks),
            log: reader.clone(),
            blobs: blobs.clone(),
            fetcher: fetcher.clone(),
            prefetcher: Prefetcher::start(fetcher.clone(), Arc::clone(&sources), host.runtime),
            runtime: host.runtime.clone(),
            process: Process { replica: settings.id, incarnation },
            sources: Arc::clone(&sources),
            requests,
            snapshotter,
            grace: settings.blob_grace,
            published,
            retention: driver.retention(),
            retain: Retain { bytes: retained, age: settings.log_retain_age },
            clock,
            progress,
            events: events.clone(),
            status: status_watch.clone(),
            orders: engine_orders,
            fullness: Arc::clone(&fullness),
            spare: log::Spare::of(&settings.data_dir),
            stop: Arc::clone(&stop),
        };
        let (applier, applier_thread) =
            apply::spawn(applier).map_err(|source| ReplicaError::System { what: "a thread", source })?;
        let applier_requests = ApplierRequests { requests: ask_applier, waker: ApplierWaker(Arc::downgrade(&applier)) };
        let repairer = Repairer {
            readers: readers.clone(),
            fetcher: fetcher.clone(),
            directory: settings.data_dir.join("databases"),
            blobs: blobs.clone(),
            applier_requests: applier_requests.clone(),
            events: events.clone(),
        };
        let steps = Arc::default();
        let handle = Handle::new(Parts {
            replica: settings.id,
            clients_max: clients_max(settings.database_memory, raise_file_limit()),
            incarnation,
            started: clock.started,
            events: events.clone(),
            replies: Arc::clone(&replies),
            status: status_watch.clone(),
            progress: progress_watch,
            readers: readers.clone(),
            log: reader.clone(),
            steps: Arc::clone(&steps),
            blobs: blobs.clone(),
            fetcher: fetcher.clone(),
            forwarder: Forwarder { connect: connect(&peers), others: without_readers(sources, status_watch.clone()) },
            peers: peers.clone(),
            relayed: Mutex::new(Some(relayed)),
            transactions,
            remote_transactions: Remote::new(connect(&peers)),
            http_address,
            given_addresses: settings.given_addresses.clone(),
            certificates: host.tls.iter().chain(&settings.peer_tls).cloned().collect(),
            execution: execution(),
            applier_requests: applier_requests.clone(),
            slow: settings.slow,
            removal,
            backup,
            history,
        });
        let scrubber = Scrubber {
            replica: settings.id,
            handle: handle.clone(),
            bytes_per_second: settings.scrub_bytes_per_second,
            log: reader.clone(),
            readers,
            blobs: blobs.clone(),
            fetcher: fetcher.clone(),
            runtime: host.runtime.clone(),
            events: events.clone(),
            status: status_watch.clone(),
            applier_requests: applier_requests.clone(),
            stop: Arc::clone(&stop),
        };
        host.runtime.spawn(crate::tasks::sampler::run(handle.clone(), Arc::clone(&stop)));
        if let Some((published, held)) = held {
            host.runtime.spawn(crate::backup::continuous::watch(handle.clone(), published, held, Arc::clone(&stop)));
        }
        crate::tasks::media_mover::spawn(&handle, &stop, host.runtime)?;
        let effects = EffectRunner {
            orders,
            data_dir: settings.data_dir.clone(),
            log,
            reader,
            steps,
            peers,
            given_addresses: settings.given_addresses.clone(),
            applier,
            replies,
            cluster,
            events: events.clone(),
            snapshots: SnapshotFetcher {
                data_dir: settings.data_dir.clone(),
                blobs: blobs.clone(),
                fetcher: fetcher.clone(),
                events: events.clone(),
                staged: Arc::default(),
                busy: OneAtATime::default(),
            },
            repairer,
            applier_requests,
            fetcher,
            blobs,
            fetching: Arc::default(),
            runtime: host.runtime.clone(),
            stop: Arc::clone(&stop),
        };
        let watchdog = Watchdog::new(marks, watched);
        disk_monitor::watch(&settings.data_dir, fullness, events.clone(), Arc::clone(&stop))
            .map_err(|source| ReplicaError::System { what: "a thread", source })?;
        let event_loop = EventLoop::new(driver, effects, watchdog, clock, status, Arc::clone(&stop), host.alive);
        let ended = Arc::clone(&stop);
        let driver = events
            .start("d3bd-driver", event_loop, move || ended.asked())
            .map_err(|source| ReplicaError::System { what: "a thread", source })?;
        let scrubber = (settings.scrub_bytes_per_second > 0).then(|| scrub::spawn(scrubber)).transpose();
        let scrubber = scrubber.map_err(|source| ReplicaError::System { what: "a thread", source })?;
        if is_new {
            crate::net::join::ask(&settings, disk, peer_address, &stop)?;
        }
        let data_dir = settings.data_dir;
        Ok(RunningReplica {
            handle,
            data_dir,
            events,
            stop,
            status: status_watch,
            driver,
            applier: applier_thread,
            scrubber,
        })
    }
}

impl RunningReplica {
    #[must_use]
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Whether the process should stop the replica, because of a fatal error or to open it again.
    #[must_use]
    pub fn must_end(&self) -> bool {
        self.stop.asked()
    }

    /// Whether it ends only to start again in the same process.
    #[must_use]
    pub fn starts_again(&self) -> bool {
        self.stop.restart_requested() && self.stop.cause().is_none()
    }

    /// If this replica leads, hands the leadership over before it stops, so that the cluster is not without a leader
    /// for long. If the other replicas are slow, this one may win the next election itself. Then it repeats the
    /// hand-over.
    pub async fn hand_over(&self) {
        tracing::info!("stopping: handing over, then draining");
        let me = self.handle.replica();
        let mut status = self.status.clone();
        let deadline = tokio::time::Instant::now() + HAND_OVER_MAX;
        let mut asked = false;
        while tokio::time::Instant::now() < deadline {
            let (leads, others) = {
                let status = status.borrow();
                let others = status.members.iter().any(|member| member.id != me && member.votes && member.reachable);
                (status.phase == Phase::Leader, others)
            };
            if leads && others {
                asked |= self.events.try_send(Event::HandOver).is_ok();
            }
            // If all replicas stop at the same time, no replica is left that could take over.
            if !asked || !others {
                return;
            }
            let handed_over = status.wait_for(|status| status.leader.is_some_and(|leader| leader != me));
            if tokio::time::timeout(HAND_OVER_AGAIN, handed_over).await.is_ok() {
                return;
            }
        }
        tracing::warn!("no other replica took over in {HAND_OVER_MAX:?}");
    }

    /// Stops the replica. The caller must not send requests any more.
    ///
    /// # Errors
    /// The replica had a fatal error.
    pub fn stop(self) -> Result<ReplicaEnd, ReplicaError> {
        let RunningReplica { data_dir, stop, status, driver, applier: applier_thread, scrubber, .. } = self;
        // The driver ends first: dropping its effects ends the applier, which syncs the databases.
        stop.ask();
        driver.thread().unpark();
        let event_loop = driver.join().ok().flatten();
        let event_loop = event_loop.ok_or_else(|| ReplicaError::Poisoned("the driver panicked".to_owned()))?;
        let EffectRunner { replies, log, applier, .. } = event_loop.into_effects();
        // The driver answers no more requests. This wakes the clients that still wait, so that they need not wait for
        // their deadlines.
        replies.close();
        if let Some(Err(_)) = scrubber.map(JoinHandle::join) {
            tracing::error!("the scrubber panicked");
        }
        drop(applier);
        applier_thread.join().map_err(|_| ReplicaError::Poisoned("the applier panicked".to_owned()))?;
        if stop.cause().is_none() && !stop.restart_requested() {
            d3b_engine::checkpoint_all(&data_dir.join("databases"), Instant::now() + FINAL_CHECKPOINT_MAX);
        }
        log.close();
        log::corruption::check_reports(&data_dir)?;
        match stop.cause() {
            Some(cause) => Err(ReplicaError::Poisoned(cause)),
            // If it has a cluster now, the cluster has added it after all, and only the answer was lost.
            None if stop.is_id_taken() && status.borrow().cluster.is_none() => {
                log::forget(&data_dir)?;
                tracing::info!("restarts with another id");
                Ok(ReplicaEnd::Again)
            }
            None if stop.restart_requested() => {
                tracing::info!("restarts");
                Ok(ReplicaEnd::Again)
            }
            None => Ok(ReplicaEnd::Stopped),
        }
    }
}

/// Random bytes of the operating system.
fn random<const N: usize>() -> Result<[u8; N], ReplicaError> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(|error| ReplicaError::System {
        what: "random bytes",
        source: std::io::Error::other(error.to_string()),
    })?;
    Ok(bytes)
}

fn random_u64() -> Result<u64, ReplicaError> {
    Ok(u64::from_le_bytes(random()?))
}

/// The newest execution version that this replica applies. In a build with debug assertions, an environment variable
/// can set another one, because tests of upgrades have no newer build.
fn execution() -> u32 {
    let told = if cfg!(debug_assertions) { std::env::var("D3B_TEST_EXECUTION").ok() } else { None };
    told.and_then(|told| told.parse().ok()).unwrap_or(d3b_engine::EXECUTION)
}

/// Creates a directory and its missing parents, durably. If a power cut removed the directory, the synced files in it
/// would be lost too. Other users cannot read it: the data has the passwords' hashes.
fn make_directory(path: &Path) -> std::io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    make_directory(parent)?;
    match std::fs::DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists || !path.is_dir() => Err(error),
        Ok(()) | Err(_) => sync_directory(parent),
    }
}

/// Installs a snapshot if one is waiting for that, and opens the log.
fn open_log(settings: &ReplicaSettings, events: &Events, stop: &Arc<Stop>) -> Result<log::OpenLog, ReplicaError> {
    let events = events.clone();
    let stop = Arc::clone(stop);
    let on_durable = Box::new(move |result: Result<log::Durable, LogError>| match result {
        Ok(proof) => events.send(Event::Durable(proof)),
        Err(error) => stop.fatal(format!("the log cannot be written: {error}")),
    });
    let disk = DiskId(random()?);
    let disk = if settings.is_reader { disk.for_reader() } else { disk };
    let mut locked = log::lock(&settings.data_dir, settings.id, disk)?;
    // This process has locked the directory now, and has not opened the log or the databases yet.
    snapshot::install(&mut locked)?;
    Ok(locked.start(on_durable)?)
}

/// Checks that the log has not lost its end. Such a log looks like a shorter one, and a replica that voted with it
/// would have forgotten entries that it accepted.
///
/// Invariant: only entries that are durable in the log are applied. So a log that ends before `newest`, the newest entry
/// that this replica has applied, proves the loss. The exception are databases from a snapshot, which may be ahead up to
/// the slot `opened.snapshot_applied_max`.
fn check_end(data_dir: &Path, opened: &log::OpenLog, newest: Slot) -> Result<(), LogError> {
    if newest <= opened.last.max(opened.snapshot_applied_max) || newest.next() <= opened.base {
        return Ok(());
    }
    let problem = format!(
        "it ends at slot {}, but this replica has applied slot {newest}, so acknowledged entries are lost",
        opened.last
    );
    Err(log::corruption::record(data_dir, problem))
}

/// Finds the entry that ended earlier processes of this replica, if there is one. The last of them may have applied the
/// entry just before it died. Then the entry is no obstacle.
fn find_stall(marks: &Marks, log: &log::LogReader, engine: &mut Engine) -> Result<Option<Stall>, ReplicaError> {
    let Some(stall) = marks.deaths().stall() else { return Ok(None) };
    let records = log.read(stall.slot, stall.slot, 0).map_err(|error| ReplicaError::Poisoned(error.to_string()))?;
    let applied = records.first().map(|record| engine.has_applied(&chosen_entry(record, false))).transpose()?;
    Ok((applied != Some(true)).then_some(stall))
}

fn listen(what: &'static str, address: SocketAddr) -> Result<TcpListener, ReplicaError> {
    let failed = |source| ReplicaError::Listen { what, address: address.to_string(), source };
    let listener = TcpListener::bind(address).map_err(failed)?;
    listener.set_nonblocking(true).map_err(failed)?;
    Ok(listener)
}

/// Returns a function that gives the current other members.
fn sources(me: ReplicaId, status: &watch::Receiver<Arc<DriverStatus>>) -> blobs::Sources {
    let status = status.clone();
    Arc::new(move || status.borrow().others(me))
}

/// Readers fetch a file when its entry comes, so that an upload shares no bandwidth with them.
fn without_readers(all: blobs::Sources, status: watch::Receiver<Arc<DriverStatus>>) -> blobs::Sources {
    Arc::new(move || all().into_iter().filter(|id| !status.borrow().is_reader(*id)).collect())
}

fn core_settings(settings: &ReplicaSettings, disk: DiskId) -> Result<d3b_paxos::CoreSettings, ReplicaError> {
    let ticks = |duration: Duration| Ticks(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX).max(1));
    Ok(d3b_paxos::CoreSettings {
        id: settings.id,
        disk,
        heartbeat: ticks(settings.heartbeat),
        election_timeout_min: ticks(settings.election_timeout),
        election_timeout_max: ticks(settings.election_timeout * 2),
        seed: random_u64()?,
        inflight_bytes_max: 32 << 20,
        message_bytes_max: 4 << 20,
        clock_ahead_ms_max: CLOCK_AHEAD_MS_MAX,
    })
}

/// Returns a function that puts the messages of peers into the driver's queue. If the queue is full, it drops them. The
/// protocol tolerates lost messages.
fn peer_events(events: &Events, removal: Arc<Removal>) -> peer::OnEvent {
    let events = events.clone();
    Arc::new(move |event| {
        let event = match event {
            PeerEvent::Message { from, message } => Event::Peer { from, message },
            PeerEvent::Reset { replica } => Event::ConnectionReset(replica),
            PeerEvent::Removed => {
                let removal = Arc::clone(&removal);
                return drop(tokio::task::spawn_blocking(move || removal.record()));
            }
            // Failures are repeated. A success is not, so it must not be dropped.
            PeerEvent::Dialed { peer, address, failure: None } => {
                return events.send(Event::Dialed { peer, address, failure: None });
            }
            PeerEvent::Dialed { peer, address, failure } => Event::Dialed { peer, address, failure },
        };
        let _ = events.try_send(event);
    })
}

fn cluster_key(settings: &ReplicaSettings) -> Result<peer::ClusterKey, ReplicaError> {
    match (&settings.cluster_key, &settings.peer_tls) {
        (Some(key), _) => Ok(key.clone()),
        (None, Some(certificates)) => Ok(peer::ClusterKey::for_mutual_tls(certificates)),
        (None, None) => {
            peer::ClusterKey::random().map_err(|source| ReplicaError::System { what: "random bytes", source })
        }
    }
}

/// Returns a function that answers requests of peers. A fetch from the published snapshot keeps that longer, and is
/// sent at the limited rate.
fn peer_service(
    blobs: &BlobStore,
    transactions: &Arc<Transactions>,
    published: &PublishedSnapshot,
    rate: &Arc<Rate>,
    copier: Copier,
    backup: &Arc<BackupState>,
    history: &Arc<crate::tasks::history::SampleRing>,
) -> peer::OnStream {
    let published = published.clone();
    let rate = Arc::clone(rate);
    let on_served: blobs::OnServed =
        Arc::new(move |digest| published.fetched(digest, Instant::now()).then(|| Arc::clone(&rate)));
    let service = PeerService {
        blobs: blobs.clone(),
        on_served,
        transactions: Arc::clone(transactions),
        copier: Some(copier),
        backup: Some(Arc::clone(backup)),
        history: Arc::clone(history),
    };
    Arc::new(move |stream| Box::pin(service.clone().serve(stream)))
}

/// The URL at which clients reach this replica. If it serves HTTP on all addresses, the host is that of its address for
/// peers, which they reach too.
fn http_url(host: &Host<'_>, peer_address: &str) -> String {
    let scheme = if host.tls.is_some() { "https" } else { "http" };
    match peer_address.rsplit_once(':') {
        Some((name, _)) if host.http.ip().is_unspecified() => format!("{scheme}://{name}:{}", host.http.port()),
        Some(_) | None => format!("{scheme}://{}", host.http),
    }
}

/// Returns a function that opens a stream to a peer, over which this replica fetches blobs.
fn connect(peers: &PeerNetwork) -> blobs::Connect {
    let peers = peers.clone();
    Arc::new(move |replica| {
        let peers = peers.clone();
        Box::pin(async move { peers.open_stream(replica).await })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_are_created_with_their_parents() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a/b/c");
        make_directory(&path).unwrap();
        make_directory(&path).unwrap();
        assert!(path.is_dir());
        std::fs::write(directory.path().join("file"), b"").unwrap();
        assert!(make_directory(&directory.path().join("file")).is_err());
    }
}
