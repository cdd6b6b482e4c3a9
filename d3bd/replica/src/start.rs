//! Replica startup and shutdown: opens the files, and wires the threads and connections to the driver.
//!
//! One thread runs the driver's timers (`event_loop`), one writes the log (`log`), and a pool applies entries
//! (`apply`). Tokio's threads exchange messages and files with peers.

mod catalogue;
pub(crate) mod services;

use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::sync::mpsc::{channel, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use d3b::backoff::Backoff;
use d3b::fs::{is_disk_full, parent_directory, sync_directory};
use d3b::thread::JoinHandle;
use d3b::{DiskId, Slot};
use d3b_driver::entries::chosen_entry;
use d3b_driver::{Driver, DriverStatus, Event, Phase, Process, Repair, Stall, Start, UpgradeMarker};
use d3b_engine::Engine;
use d3b_paxos::Storage as _;
use d3b_paxos::types::Ticks;
use tokio::sync::{Semaphore, mpsc, watch};

use crate::apply::crash_marker::{self, CrashMarker};
use crate::apply::repair::Repairer;
use crate::apply::watchdog::Watchdog;
use crate::apply::{self, ApplierParts, ApplierRequests, ApplierWaker, Retain};
use crate::backup::continuous;
use crate::event_loop::effects::EffectRunner;
use crate::event_loop::replies::Replies;
use crate::event_loop::{self, EventLoop};
use crate::fatal::ReplicaError;
use crate::membership::enroll::Enroller;
use crate::membership::{self, MembershipClient, identity};
use crate::net::addresses::addresses;
use crate::net::peer::{self, ConnectionPurpose, PeerConfig, PeerEvent, Timeouts};
use crate::net::tls::Certificates;
use crate::peer_service::PeerService;
use crate::resources::{connections_max, raise_file_limit};
use crate::services::cluster::backup_status::BackupState;
use crate::services::cluster::status::ClusterView;
use crate::services::driver::DriverClient;
use crate::services::reads::Reads;
use crate::services::reads::watchers::EntryWatchers;
use crate::services::request::statements::StatementList;
use crate::settings::{Enrollment, ReplicaSettings};
use crate::storage::blobs::{BlobStore, Fetcher, MediaBucket, Prefetcher};
use crate::storage::copies::OneAtATime;
use crate::storage::disk::{DiskPressure, DiskSpace};
use crate::storage::events::Events;
use crate::storage::log::{self, LogError};
use crate::storage::markers;
use crate::storage::removal::Removal;
use crate::storage::snapshot::exchange::{LocalDatabases, SnapshotFetcher, Snapshotter};
use crate::storage::snapshot::transfer::{DatabaseFetcher, DatabaseSender, SENDING_MAX};
use crate::storage::snapshot::{self, PublishedSnapshot};
use crate::storage::vacancies::Vacancies;
use crate::tasks::fair_share::PermitPool;
use crate::tasks::mailbox::Mailbox;
use crate::tasks::process::{Clock, Stop};
use crate::tasks::throttle::RateLimiter;
use crate::workers::scrub::{self, Scrubber};
use crate::workers::{backlog, disk_monitor, lost_media, media_mover, sampler};
use services::Services;

/// Maximum size of the entries that the leader has sent to a member without an acknowledgement.
const INFLIGHT_BYTES_MAX: usize = 32 << 20;
/// Maximum size of the entries in one consensus message.
const ACCEPT_BYTES_MAX: usize = 4 << 20;

/// Capacity of the driver's event queue. When it is full, clients get `overloaded` and peer messages are dropped.
const EVENTS_MAX: usize = 16_384;
/// Capacity of the [`ApplierRequest`](crate::apply::ApplierRequest) queue.
const APPLIER_REQUESTS_MAX: usize = 16;
/// Maximum number of incoming relay connections waiting to be served.
const RELAYS_MAX: usize = 64;
/// How long a leader that is shutting down waits for another replica to take over.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum delay before retrying the leadership transfer.
const TRANSFER_RETRY_DELAY: Duration = Duration::from_millis(600);
/// No further WAL checkpoints are started after this long during shutdown.
const FINAL_CHECKPOINT_MAX: Duration = Duration::from_secs(1);
/// How far log time may run ahead of the clocks of a majority, in milliseconds.
const CLOCK_AHEAD_MS_MAX: u64 = 10_000;
/// How often a running process renews its start ID. Peers detect a stale copy of this replica's disk by its older start
/// ID.
const START_LIFETIME: Ticks = Ticks(600_000);
/// Maximum number of acknowledged writes in a transaction that is kept open for batching.
const OPEN_ENTRIES_MAX: usize = 256;

/// What the hosting process provides to the replica.
pub struct Host<'a> {
    /// Runs the replica's connections and file transfers.
    pub runtime: &'a tokio::runtime::Handle,
    /// The HTTP listen address. Peers learn it and advertise it to clients.
    pub http: SocketAddr,
    /// Certificates for HTTPS, or `None` for plain HTTP.
    pub tls: Option<Arc<Certificates>>,
    /// Called about once per second while the driver is making progress.
    pub alive: fn(),
}

/// A replica that has been opened but not started.
pub struct OpenReplica {
    settings: ReplicaSettings,
    events: Events,
    stop: Arc<Stop>,
    log: log::OpenLog,
    engine: Engine,
    /// The reason why the engine is only a placeholder, if it is one.
    lost_catalogue: Option<String>,
    marks: CrashMarker,
    stall: Option<Stall>,
    upgrade_marker: UpgradeMarker,
    blobs: BlobStore,
    published: PublishedSnapshot,
    peers: TcpListener,
}

/// A running replica.
pub struct RunningReplica {
    pub services: Arc<Services>,
    data_dir: std::path::PathBuf,
    stop: Arc<Stop>,
    driver: JoinHandle<Option<EventLoop>>,
    applier: JoinHandle<()>,
    scrubber: Vec<JoinHandle<()>>,
}

/// Why a replica stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaEnd {
    /// The process stopped it.
    Stopped,
    /// The process must reopen the replica, to install a snapshot or to change its ID. Snapshots are installed only at
    /// startup, so that a single code path replaces databases.
    Again,
}

impl OpenReplica {
    /// Locks and opens the data directory, and binds the peer listener. An OS-assigned port is written back to `given`,
    /// so that reopening uses the same port.
    ///
    /// # Errors
    ///
    /// Fails if the data directory is in use, belongs to another replica or is corrupt, or if the listen address cannot
    /// be bound.
    pub fn open(given: &mut ReplicaSettings) -> Result<OpenReplica, ReplicaError> {
        if membership::rejoin::move_aside_if_requested(&given.data_dir)? {
            given.enrollment = Enrollment::Unassigned;
        }
        log::corruption::check_marker(&given.data_dir)?;
        let opened = OpenReplica::open_files(given);
        log::corruption::check_reports(&given.data_dir)?;
        opened
    }

    fn open_files(given: &mut ReplicaSettings) -> Result<OpenReplica, ReplicaError> {
        if given.enrollment == Enrollment::Removed {
            log::move_aside(&given.data_dir)?;
            given.enrollment = Enrollment::Unassigned;
        }
        let mut settings = given.clone();
        identity::prepare(&mut settings)?;
        let directory = |source| ReplicaError::Directory { path: given.data_dir.clone(), source };
        make_directory(&settings.data_dir).map_err(directory)?;
        let events = Mailbox::new(EVENTS_MAX, event_loop::kind);
        let stop = Arc::new(Stop::default());
        let log = open_log(&settings, &events, &stop)?;
        log.meta.configuration.as_ref().map_or(Ok(()), |formed| identity::check_cluster(formed, &settings))?;
        if settings.enrollment == Enrollment::Founder {
            markers::FOUNDER.write(&settings.data_dir, "chosen by d3bd init").map_err(directory)?;
        }
        // This may fail on a full disk, which must not keep the replica from starting.
        match (markers::BUCKET.read(&settings.data_dir), &settings.media) {
            (Ok(None), Some(_)) => drop(markers::BUCKET.write(&settings.data_dir, "media.url is set")),
            (Ok(Some(_)), None) => drop(markers::BUCKET.remove(&settings.data_dir)),
            _ => {}
        }
        given.is_reader = identity::is_reader(&log, &settings)?;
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
        let upgrade_marker = crate::storage::sqlite_version::open(&settings.data_dir).map_err(directory)?;
        let blobs = BlobStore::open(&settings.data_dir.join("blobs")).map_err(ReplicaError::Blobs)?;
        let (mut engine, lost_catalogue) =
            catalogue::open_engine(&settings.data_dir, options, &log, &blobs, upgrade_marker)?;
        let reached = crash_marker::reached(&settings.data_dir).map_err(directory)?;
        check_end(&settings.data_dir, &log, &mut engine, reached)?;
        let open_marks = || CrashMarker::open(&settings.data_dir, engine.durable(), log.last);
        // On a full disk, take space for this small file from the log's reserve.
        let marks = open_marks().or_else(|error| {
            let has_space = is_disk_full(&error) && log::Reserve::of(&settings.data_dir).release();
            if has_space { open_marks() } else { Err(error) }
        });
        let marks = marks.map_err(directory)?;
        engine.scheduler.failures.possibly_applied = marks.crash_history().possibly_applied();
        engine.scheduler.failures.acknowledged = marks.acknowledged_out_of_order();
        let stall = find_stall(&marks, &log.reader, &mut engine)?;
        let published =
            PublishedSnapshot::open(&settings.data_dir, &blobs, Instant::now()).map_err(ReplicaError::Blobs)?;
        // The database and blob directories may have just been created.
        sync_directory(&settings.data_dir).map_err(directory)?;
        let peers = listen("peer.listen", settings.peer_listen)?;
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
            upgrade_marker,
            blobs,
            published,
            peers,
        })
    }

    /// Starts the replica's threads and connections.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be read or a thread cannot be spawned.
    pub fn start(self, host: &Host<'_>) -> Result<RunningReplica, ReplicaError> {
        let OpenReplica { mut settings, events, stop, engine, lost_catalogue, blobs, published, .. } = self;
        let clock = Clock { started: Instant::now() };
        let log::OpenLog { log, reader, meta, last } = self.log;
        let log::LogMeta { disk, configuration, commit_durable, promised, starts, base, .. } = meta;
        let is_new = configuration.is_none();
        let peer_address = identity::own_address(&settings, configuration.as_ref(), settings.peer_listen);
        match settings.enrollment {
            Enrollment::Founder if is_new => settings.replicas = [(settings.id, peer_address.clone())].into(),
            Enrollment::Assigned { .. } if is_new => drop(settings.replicas.insert(settings.id, peer_address.clone())),
            _ => {}
        }
        let (cluster, cluster_watch) = watch::channel(configuration.as_ref().map(|formed| formed.cluster));
        if let Some(media) = settings.media.clone() {
            blobs.set_bucket(MediaBucket::new(media, settings.blob_grace, cluster_watch.clone()));
        }
        d3b_engine::overlay::set_page_memory(settings.transaction_memory);
        let backup = Arc::new(BackupState::new(settings.backup.clone(), reader.clone(), engine.readers()));
        // Retain the entire log until the leader has reported the backup's progress.
        let held = settings.backup.as_ref().map(|_| (published.clone(), published.reserve(Slot::ZERO)));
        let (relays, relayed) = mpsc::channel(RELAYS_MAX);
        let directory = |source| ReplicaError::Directory { path: settings.data_dir.clone(), source };
        let removal = Arc::new(Removal::open(&settings.data_dir).map_err(directory)?);
        let config = PeerConfig {
            replica: settings.id,
            version: peer::VERSION,
            key: identity::cluster_key(&settings),
            tls: settings.peer_tls.clone(),
            http_address: http_url(host, &peer_address),
            cluster: cluster_watch,
            timeouts: Timeouts::for_elections(settings.election_timeout),
        };
        let peers = peer::start(config, peer_events(&events, Arc::clone(&removal)), host.runtime);
        let members = configuration.as_ref().map(|formed| addresses(formed, &settings.given_addresses, settings.id));
        let fetcher = Fetcher::new(blobs.clone(), peers.connector(ConnectionPurpose::Http));
        let databases = DatabaseFetcher { connect: peers.connector(ConnectionPurpose::Database), blobs: blobs.clone() };
        let snapshotter = Snapshotter {
            log: reader.clone(),
            blobs: blobs.clone(),
            published: published.clone(),
            events: events.clone(),
            stop: Arc::clone(&stop),
            configuration: configuration.clone(),
            busy: OneAtATime::default(),
        };
        let joins = !matches!(settings.enrollment, Enrollment::Configured | Enrollment::Founder);
        let start = Start {
            settings: core_settings(&settings, disk),
            execution: execution(),
            sqlite: d3b_engine::release::own(),
            upgrade_marker: self.upgrade_marker,
            joins,
            replicas: settings.replicas.clone(),
            configuration,
            commit_durable,
            promised,
            base,
            last,
            applied: engine.resume_after(),
            durable: engine.durable(),
            starts,
            start_lifetime: START_LIFETIME,
            repair: Repair {
                quarantined: markers::QUARANTINED
                    .read(&settings.data_dir)
                    .map_err(directory)?
                    .or(lost_catalogue.clone())
                    .or_else(|| markers::catalogue_regression(engine.resume_after(), base)),
                // A checksum mismatch proves that the fault is local.
                auto: settings.repair_auto || lost_catalogue.is_some(),
            },
            stall: self.stall,
        };
        let driver = Driver::new(start, reader.clone(), clock.now())
            .map_err(|error| ReplicaError::Poisoned(error.to_string()))?;
        let (status, status_watch) = watch::channel(Arc::new(driver.status()));
        let (progress, progress_watch) = watch::channel(engine.applied());
        let incarnation = u64::from_le_bytes(d3b::random_bytes());
        let replies = Arc::new(Replies::default());
        let readers = engine.readers();
        let (ask_applier, requests) = sync_channel(APPLIER_REQUESTS_MAX);
        let (orders, engine_orders) = channel();
        let heartbeats = Arc::default();
        let watchdog = Watchdog::new(Arc::clone(&heartbeats));
        let retained = settings.log_retain_bytes;
        let retained = DiskSpace::of(&settings.data_dir).map_or(retained, |disk| disk.for_log(retained));
        let disk_pressure = Arc::new(DiskPressure::new(log.waits()));
        let applier = ApplierParts {
            engine,
            has_catalogue: lost_catalogue.is_none(),
            data_dir: settings.data_dir.clone(),
            heartbeats,
            marks: self.marks,
            log: reader.clone(),
            blobs: blobs.clone(),
            fetcher: fetcher.clone(),
            prefetcher: Prefetcher::new(fetcher.clone(), settings.id, status_watch.clone(), host.runtime.clone()),
            runtime: host.runtime.clone(),
            process: Process { replica: settings.id, incarnation },
            requests,
            snapshotter,
            grace: settings.blob_grace,
            published: published.clone(),
            retention: driver.retention(),
            retain: Retain { bytes: retained, age: settings.log_retain_age },
            clock,
            progress,
            events: events.clone(),
            status: status_watch.clone(),
            orders: engine_orders,
            disk_pressure: Arc::clone(&disk_pressure),
            spare: log::Reserve::of(&settings.data_dir),
            stop: Arc::clone(&stop),
        };
        let lost_files = applier.prefetcher.lost();
        let (applier, applier_thread) = apply::spawn(applier).map_err(ReplicaError::Thread)?;
        let applier_requests = ApplierRequests { requests: ask_applier, waker: ApplierWaker(Arc::downgrade(&applier)) };
        let repairer = Repairer {
            fetcher: databases.clone(),
            data_dir: settings.data_dir.clone(),
            applier_requests: applier_requests.clone(),
            events: events.clone(),
        };
        let driver_client = Arc::new(DriverClient {
            log_time: Arc::default(),
            replica: settings.id,
            incarnation,
            clock,
            events: events.clone(),
            replies: Arc::clone(&replies),
            status: status_watch.clone(),
            // Start at a random ticket, because peers may still respond to the previous process's requests.
            next_ticket: (incarnation >> 1).into(),
            local_read_due: 0.into(),
        });
        readers.activity.throttle.enable();
        readers.activity.set_process(settings.id, incarnation);
        let reads = Arc::new(Reads {
            driver: Arc::clone(&driver_client),
            watchers: EntryWatchers::of(&readers.progress),
            readers: readers.clone(),
            progress: progress_watch,
            permits: PermitPool::new("read permits", d3b::pools::READS),
            statements: Arc::new(StatementList::new(settings.slow)),
        });
        let view = Arc::new(ClusterView {
            driver: driver_client,
            reads,
            blobs: blobs.clone(),
            backup: Arc::clone(&backup),
            peers: Arc::clone(&peers),
            given_addresses: settings.given_addresses.clone(),
            certificates: host.tls.iter().chain(&settings.peer_tls).cloned().collect(),
            address: peer_address.clone(),
            has_seeds: !settings.join.is_empty() || settings.given_addresses.len() > 1,
            removal,
            vacancies: Vacancies::open(&settings.data_dir).map_err(directory)?,
            claim: Mutex::default(),
            occupants: Mutex::default(),
            recovered_from: markers::RECOVERED.read(&settings.data_dir).map_err(directory)?,
            data_dir: std::path::absolute(&settings.data_dir).map_err(directory)?.display().to_string(),
            lost_media: Mutex::default(),
            joins,
            join_error: Mutex::default(),
            has_caught_up: watch::Sender::new(false),
        });
        let effects = EffectRunner {
            orders,
            data_dir: settings.data_dir.clone(),
            log,
            reader: reader.clone(),
            readers: readers.clone(),
            steps: Arc::default(),
            peers: Arc::clone(&peers),
            given_addresses: settings.given_addresses.clone(),
            applier,
            replies,
            cluster,
            events: events.clone(),
            snapshots: SnapshotFetcher {
                data_dir: settings.data_dir.clone(),
                blobs: blobs.clone(),
                fetcher: fetcher.for_snapshot(),
                databases,
                events: events.clone(),
                local: Some(LocalDatabases {
                    readers: readers.clone(),
                    status: status_watch.clone(),
                    stop: Arc::clone(&stop),
                }),
                staged: Arc::default(),
                busy: OneAtATime::default(),
            },
            repairer,
            applier_requests: applier_requests.clone(),
            fetcher: fetcher.clone(),
            fetching: Arc::default(),
            runtime: host.runtime.clone(),
            stop: Arc::clone(&stop),
        };
        host.runtime.spawn(stop.cancels(effects.snapshots.clone().clean_up(status_watch.clone())));
        let services = Arc::new(Services::new(&settings, &view, &effects, published.clone(), relayed));
        let enroller = Arc::new(Enroller {
            driver: Arc::clone(&services.driver),
            cluster: view,
            members: Arc::clone(&services.members),
            stop: Arc::clone(&stop),
            address: peer_address,
            settings: settings.clone(),
            disk,
            log: reader.clone(),
            client: MembershipClient::new(&settings),
            sees_cluster: true.into(),
            requests: Semaphore::new(membership::server::REQUESTS_MAX),
        });
        let peer_service = Arc::new(PeerService {
            blobs: blobs.clone(),
            transactions: Arc::clone(&services.transactions.executor),
            databases: DatabaseSender {
                readers: readers.clone(),
                published,
                status: status_watch,
                rate: RateLimiter::new(settings.snapshot_bytes_per_second),
                permits: Arc::new(Semaphore::new(SENDING_MAX)),
            },
            reads: Arc::clone(&services.reads),
            backup: Arc::clone(&backup),
            monitor: Arc::clone(&services.monitor),
            enroller: Arc::clone(&enroller),
            relays,
        });
        peers.connect_with(members.as_ref().unwrap_or(&settings.replicas));
        peers.listen(
            self.peers,
            Arc::new(move |purpose, peer, stream| Box::pin(Arc::clone(&peer_service).serve(purpose, peer, stream))),
        );
        disk_monitor::watch(&settings.data_dir, disk_pressure, readers.clone(), events.clone(), &stop)
            .map_err(ReplicaError::Thread)?;
        let now = clock.now().ticks;
        let event_loop = EventLoop {
            driver,
            effects,
            watchdog,
            clock,
            status,
            log_time: Arc::clone(&services.driver.log_time),
            alive: host.alive,
            alive_at: now,
            published_at: now,
        };
        let ended = Arc::clone(&stop);
        let driver = events.start("d3bd-driver", event_loop, move || ended.asked()).map_err(ReplicaError::Thread)?;
        host.runtime.spawn(stop.cancels(backlog::run(Arc::clone(&enroller.cluster))));
        host.runtime.spawn(stop.cancels(lost_media::run(Arc::clone(&enroller.cluster), lost_files)));
        host.runtime.spawn(stop.cancels(Arc::clone(&enroller).invite_missing()));
        host.runtime.spawn(stop.cancels(Arc::clone(&enroller).watch_markers()));
        host.runtime.spawn(stop.cancels(enroller.run(is_new)));
        host.runtime.spawn(stop.cancels(sampler::run(Arc::clone(&services.monitor), backup, fetcher.peers.clone())));
        if let Some((published, held)) = held {
            let watch = continuous::watch(Arc::clone(&services.backups), published, held, Arc::clone(&stop));
            host.runtime.spawn(stop.cancels(watch));
        }
        host.runtime.spawn(stop.cancels(Arc::clone(&services.requests).end_revoked()));
        host.runtime.spawn(stop.cancels(Arc::clone(&services.requests).void_abandoned()));
        media_mover::spawn(&services.reads, blobs.clone(), &stop, host.runtime)?;
        let scrubber = Scrubber {
            driver: Arc::clone(&services.driver),
            writes: Arc::clone(&services.writes),
            bytes_per_second: settings.scrub_bytes_per_second,
            log: reader,
            readers,
            blobs,
            fetcher,
            runtime: host.runtime.clone(),
            applier_requests,
            stop: Arc::clone(&stop),
        };
        let scrubber = scrub::spawn(scrubber).map_err(ReplicaError::Thread)?;
        Ok(RunningReplica { services, data_dir: settings.data_dir, stop, driver, applier: applier_thread, scrubber })
    }
}

impl RunningReplica {
    /// Returns whether the process should stop the replica, after a fatal error or in order to reopen it.
    #[must_use]
    pub fn should_stop(&self) -> bool {
        self.stop.asked()
    }

    /// Returns whether the replica is stopping only to restart in the same process.
    #[must_use]
    pub fn is_restarting(&self) -> bool {
        self.stop.restart_requested() && self.stop.cause().is_none()
    }

    /// Transfers leadership before shutdown, if this replica is the leader, to minimize the time without one. Retries
    /// if this replica wins the next election itself because the others are slow.
    pub async fn hand_over(&self) {
        let driver = &self.services.driver;
        let handed_over = |status: &DriverStatus| status.leader.is_some_and(|leader| leader != driver.replica);
        let deadline = Instant::now() + TRANSFER_TIMEOUT;
        let mut backoff = Backoff::new(TRANSFER_RETRY_DELAY, TRANSFER_RETRY_DELAY);
        let mut asked = false;
        while Instant::now() < deadline {
            let status = Arc::clone(&driver.status.borrow());
            // If all replicas stop at once, none is left to take over.
            if !status.members.iter().any(|member| member.id != driver.replica && member.votes && member.reachable) {
                return;
            }
            asked |= status.phase == Phase::Leader && driver.send(Event::TransferLeadership).is_ok();
            let retry_at = deadline.min(Instant::now() + backoff.next_delay());
            if !asked || driver.wait_for(retry_at, handed_over).await != Ok(false) {
                return;
            }
        }
        tracing::warn!("leadership transfer timed out after {TRANSFER_TIMEOUT:?}");
    }

    /// Stops the replica. The caller must not send any further requests. A change of identity is written back to
    /// `settings` for the next start.
    ///
    /// # Errors
    ///
    /// Fails if the replica had a fatal error.
    pub fn stop(self, settings: &mut ReplicaSettings) -> Result<ReplicaEnd, ReplicaError> {
        let RunningReplica { data_dir, stop, driver, applier: applier_thread, scrubber, .. } = self;
        // Stop the driver first. Dropping its effects stops the applier, which syncs the databases.
        stop.ask();
        driver.thread().unpark();
        // Drop everything else now: that wakes the tasks that watch the status, and closes the log's readers before the log.
        let parts = driver.join().ok().flatten().map(|event_loop| (event_loop.effects, event_loop.watchdog));
        let (EffectRunner { replies, log, applier, .. }, watchdog) =
            parts.ok_or_else(|| ReplicaError::Poisoned("the driver panicked".to_owned()))?;
        // Wake the clients that are still waiting on the driver, so that they fail now instead of timing out.
        replies.close();
        for _ in scrubber.into_iter().filter_map(|thread| thread.join().err()) {
            tracing::error!("the scrubber panicked");
        }
        drop(applier);
        if !watchdog.wait_for(&applier_thread) {
            let hang = "a write hangs, so the process exits without a final checkpoint";
            return Err(ReplicaError::Poisoned(stop.cause().unwrap_or_else(|| hang.to_owned())));
        }
        applier_thread.join().map_err(|_| ReplicaError::Poisoned("the applier panicked".to_owned()))?;
        if stop.cause().is_none() && !stop.restart_requested() {
            d3b_engine::checkpoint_all(&data_dir.join("databases"), Instant::now() + FINAL_CHECKPOINT_MAX);
        }
        log.close();
        log::corruption::check_reports(&data_dir)?;
        match stop.cause() {
            Some(cause) => Err(ReplicaError::Poisoned(cause)),
            None if stop.restart_requested() => {
                if let Some(enrollment) = stop.enrollment() {
                    settings.enrollment = enrollment;
                }
                tracing::info!("restarting the replica");
                Ok(ReplicaEnd::Again)
            }
            None => Ok(ReplicaEnd::Stopped),
        }
    }
}

/// Returns the highest execution version that this replica can apply. In builds with debug assertions, upgrade tests
/// can override it with an environment variable.
fn execution() -> u32 {
    d3b::test_override("D3B_TEST_EXECUTION").unwrap_or(d3b_engine::EXECUTION)
}

/// Creates a directory and its missing parents durably, since losing the directory in a power failure would lose the
/// synced files in it. It is private to the user, because the data includes password hashes.
fn make_directory(path: &Path) -> std::io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    let parent = parent_directory(path);
    make_directory(parent)?;
    match std::fs::DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists || !path.is_dir() => Err(error),
        Ok(()) | Err(_) => sync_directory(parent),
    }
}

/// Installs a pending snapshot, if any, and opens the log.
fn open_log(settings: &ReplicaSettings, events: &Events, stop: &Arc<Stop>) -> Result<log::OpenLog, ReplicaError> {
    let events = events.clone();
    let stop = Arc::clone(stop);
    let on_durable = Box::new(move |result: Result<log::Durable, LogError>| match result {
        Ok(proof) => events.send(Event::Durable(proof)),
        Err(error) => stop.fatal(format!("cannot write the log: {error}")),
    });
    let disk = DiskId(d3b::random_bytes());
    let disk = if settings.is_reader { disk.for_reader() } else { disk };
    let mut locked = log::lock(&settings.data_dir, settings.id, disk)?;
    // The directory is now locked, and neither the log nor the databases are in use yet.
    snapshot::install(&mut locked)?;
    Ok(locked.start(on_durable)?)
}

/// Checks that the log has not been truncated. A replica that voted with a truncated log would have forgotten entries
/// that it accepted.
///
/// Only entries that are durable in the log are applied, so a log that ends before an applied slot has lost entries. The
/// exception is databases installed from a snapshot, which may be ahead up to `opened.meta.snapshot_applied_max`.
///
/// `reached` comes from the crash marker, and covers every database unless a power failure has lost its last update. For that
/// case, the engine also checks each database when it opens it.
fn check_end(data_dir: &Path, opened: &log::OpenLog, engine: &mut Engine, reached: Slot) -> Result<(), LogError> {
    let end = opened.last.max(opened.meta.snapshot_applied_max).max(opened.meta.base.previous());
    engine.set_log_end(end);
    let newest = engine.catalogue_slot().max(reached);
    log::corruption::check_truncation(data_dir, (newest > end).then_some(newest))
}

/// Returns the poison entry that crashed earlier processes, if any. It is ignored if the last of them managed to apply
/// it before crashing.
fn find_stall(marks: &CrashMarker, log: &log::LogReader, engine: &mut Engine) -> Result<Option<Stall>, ReplicaError> {
    let Some(stall) = marks.crash_history().stall() else { return Ok(None) };
    let records = if stall.slot > engine.resume_after() {
        log.read(stall.slot, stall.slot, 0).map_err(|error| ReplicaError::Poisoned(error.to_string()))?
    } else {
        let parked = engine.parked().filter(|slot| *slot == stall.slot);
        parked.map(|slot| engine.parked_record(slot)).collect::<Result<_, _>>()?
    };
    match records.first().map(|record| engine.has_applied(&chosen_entry(record, false))).transpose() {
        // The running replica receives the report, and restarts to recover its catalogue.
        Err(d3b_engine::Fatal::Sqlite { source, .. }) if d3b_engine::is_checksum_mismatch(&source) => Ok(Some(stall)),
        applied => Ok((!applied?.unwrap_or(stall.slot <= engine.resume_after())).then_some(stall)),
    }
}

/// Binds a non-blocking listener. `what` names the setting that holds the address.
///
/// # Errors
///
/// Fails if the address cannot be bound.
pub fn listen(what: &'static str, address: SocketAddr) -> Result<TcpListener, ReplicaError> {
    let failed = |source| ReplicaError::Listen { what, address: address.to_string(), source };
    let listener = TcpListener::bind(address).map_err(failed)?;
    listener.set_nonblocking(true).map_err(failed)?;
    Ok(listener)
}

fn core_settings(settings: &ReplicaSettings, disk: DiskId) -> d3b_paxos::CoreSettings {
    let ticks = |duration: Duration| Ticks(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX).max(1));
    d3b_paxos::CoreSettings {
        id: settings.id,
        disk,
        heartbeat: ticks(settings.heartbeat),
        election_timeout_min: ticks(settings.election_timeout),
        election_timeout_max: ticks(settings.election_timeout * 2),
        seed: u64::from_le_bytes(d3b::random_bytes()),
        inflight_bytes_max: INFLIGHT_BYTES_MAX,
        message_bytes_max: ACCEPT_BYTES_MAX,
        clock_ahead_ms_max: CLOCK_AHEAD_MS_MAX,
    }
}

/// Returns a callback that queues peer events for the driver. Events are dropped if the queue is full; the protocol
/// tolerates message loss.
fn peer_events(events: &Events, removal: Arc<Removal>) -> peer::OnEvent {
    let events = events.clone();
    Arc::new(move |event| {
        let event = match event {
            PeerEvent::Message { from, message } => Event::Peer { from, message },
            PeerEvent::Receiving(from) => Event::Receiving(from),
            PeerEvent::Reset(replica) => Event::ConnectionReset(replica),
            PeerEvent::Removed => {
                let removal = Arc::clone(&removal);
                return drop(tokio::task::spawn_blocking(move || removal.record()));
            }
            // Failures recur, but a success is reported only once and must not be dropped.
            PeerEvent::Dialed { peer, address, failure: None } => {
                return events.send(Event::Dialed { peer, address, failure: None });
            }
            PeerEvent::Dialed { peer, address, failure } => Event::Dialed { peer, address, failure },
        };
        let _ = events.try_send(event);
    })
}

/// Returns the URL to advertise to clients. For a wildcard HTTP listener, the host is taken from the peer address.
fn http_url(host: &Host<'_>, peer_address: &str) -> String {
    let scheme = if host.tls.is_some() { "https" } else { "http" };
    match peer_address.rsplit_once(':') {
        Some((name, _)) if host.http.ip().is_unspecified() => format!("{scheme}://{name}:{}", host.http.port()),
        Some(_) | None => format!("{scheme}://{}", host.http),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn creates_missing_parent_directories() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a/b/c");
        make_directory(&path).unwrap();
        make_directory(&path).unwrap();
        assert!(path.is_dir());
        std::fs::write(directory.path().join("file"), b"").unwrap();
        assert!(make_directory(&directory.path().join("file")).is_err());
    }
}
