//! Executes the driver's effects in order.

use std::collections::{BTreeMap, HashSet};
use std::path::PathBuf;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use d3b::{BlobReference, ClusterId, ReplicaId};
use d3b_driver::{Effect, Event};
use d3b_engine::Readers;
use tokio::sync::watch;

use crate::apply::repair::Repairer;
use crate::apply::{ApplierRequest, ApplierRequests, EngineOrder, Work};
use crate::event_loop::replies::Replies;
use crate::event_loop::timeline::Timeline;
use crate::net::addresses::addresses;
use crate::net::peer::PeerNetwork;
use crate::storage::blobs::Fetcher;
use crate::storage::events::{DriverEvent, Events};
use crate::storage::log::{Durable, Log, LogReader};
use crate::storage::markers;
use crate::storage::snapshot::exchange::{CopyPurpose, SnapshotFetcher};
use crate::tasks::process::Stop;

/// How long a snapshot fetch waits for the local databases to become durable.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(10);

/// The components that effects act on.
pub(crate) struct EffectRunner {
    pub(crate) data_dir: PathBuf,
    pub(crate) log: Log,
    pub(crate) reader: LogReader,
    pub(crate) readers: Readers,
    /// When recent slots were written, chosen and applied.
    pub(crate) steps: Arc<Mutex<Timeline>>,
    pub(crate) peers: Arc<PeerNetwork>,
    /// Peer addresses set by the operator.
    pub(crate) given_addresses: BTreeMap<ReplicaId, String>,
    pub(crate) applier: Arc<Sender<Work>>,
    pub(crate) orders: Sender<EngineOrder>,
    pub(crate) replies: Arc<Replies>,
    pub(crate) cluster: watch::Sender<Option<ClusterId>>,
    pub(crate) events: Events,
    pub(crate) fetcher: Fetcher,
    /// Fetches snapshots for this replica.
    pub(crate) snapshots: SnapshotFetcher,
    pub(crate) repairer: Repairer,
    /// Used to ask the applier for snapshots for peers.
    pub(crate) applier_requests: ApplierRequests,
    /// Offered blobs being fetched, with the peer that offered each.
    pub(crate) fetching: Arc<Mutex<HashSet<(ReplicaId, d3b::Digest)>>>,
    pub(crate) runtime: tokio::runtime::Handle,
    pub(crate) stop: Arc<Stop>,
}

impl EffectRunner {
    /// Executes one effect, returning its result as an event if it is available immediately. Must not block on the log,
    /// because the log thread runs the driver when it sends an event.
    pub(crate) fn execute(&mut self, effect: Effect<Durable>) -> Option<DriverEvent> {
        match effect {
            Effect::Persist(batch) => self.log.persist(batch),
            Effect::PersistConfiguration(configuration) => {
                let cluster = self.cluster.clone();
                let events = self.events.clone();
                self.log.persist_configuration(configuration, move |configuration| {
                    tracing::info!(cluster = %configuration.cluster, "the cluster is formed");
                    cluster.send_replace(Some(configuration.cluster));
                    events.send(Event::ConfigurationPersisted(configuration));
                });
            }
            Effect::PersistStarts(starts) => {
                let events = self.events.clone();
                self.log.persist_starts(starts, move |starts| events.send(Event::StartsPersisted(starts)));
            }
            Effect::Send { to, message } => self.peers.send(to, &message),
            Effect::SendDependent { proof, messages } => self.peers.send_dependent(&proof, messages),
            // These may depend on a marker that could not be written.
            Effect::Apply(_) | Effect::InstallSnapshot { .. } if self.stop.asked() && self.stop.cause().is_some() => {}
            // The driver sends the next range only after the previous one, so the queue stays short. The applier may
            // have exited.
            Effect::Apply(range) => drop(self.applier.send(Work::Apply(range))),
            Effect::FetchBlob { from, reference } => return self.fetch(from, reference),
            Effect::PersistQuarantine(reason) => {
                if let Err(error) = markers::QUARANTINED.write(&self.data_dir, &reason) {
                    self.stop.fatal(format!("cannot write the quarantine marker: {error}"));
                }
            }
            Effect::PersistUpgradeMarker(mark) => {
                if let Err(error) = crate::storage::sqlite_version::write(&self.data_dir, mark) {
                    self.stop.fatal(format!("cannot write the SQLite version marker: {error}"));
                }
            }
            Effect::ReadChains { asker, databases } => {
                let readers = self.readers.clone();
                let events = self.events.clone();
                self.runtime.spawn_blocking(move || {
                    events.send(Event::ChainsRead { asker, found: readers.scrubber.chains(databases) })
                });
            }
            Effect::StopServing { database, reason } => self.order(EngineOrder::StopServing { database, reason }),
            Effect::Void(entry) => self.order(EngineOrder::Void(entry)),
            Effect::Hold { hold, voided } => self.order(EngineOrder::Hold { hold, voided }),
            Effect::RepairDatabase { database, from } => {
                self.runtime.spawn(self.repairer.clone().run(database, from));
            }
            Effect::CheckDatabase { database } => self.readers.pool.suspect(database),
            Effect::ServeRemains { database } => self.readers.pool.allow_degraded_reads(database),
            Effect::Connect(configuration) => {
                self.peers.connect_with(&addresses(&configuration, &self.given_addresses, self.peers.replica()));
                self.peers.set_configuration(configuration);
            }
            Effect::RestartWith(configuration) => {
                let stop = Arc::clone(&self.stop);
                self.log.persist_configuration(configuration, move |_| stop.request_restart());
            }
            Effect::TakeSnapshot { to, configuration, above } => {
                let request = ApplierRequest::Copy(CopyPurpose::Snapshot { to, configuration, above });
                if self.applier_requests.try_send(request).is_err() {
                    let result = Err("too many snapshot requests are queued".to_owned());
                    return Some(Event::SnapshotTaken { to, result });
                }
            }
            Effect::FetchSnapshot { from, manifest, rebuild } => self.fetch_snapshot(from, manifest, rebuild),
            Effect::InstallSnapshot { manifest } => match self.snapshots.schedule_install(manifest) {
                Ok(()) => self.stop.request_restart(),
                Err(reason) => return Some(Event::SnapshotStaged { manifest, result: Err(reason.into()) }),
            },
            Effect::MemberRequestDone { ticket, result } => self.replies.member_requests.done(ticket, result),
            Effect::CompactLog(base) => self.log.cut(base),
            Effect::WriteDone { ticket, result } => self.replies.write_done(ticket, result),
            Effect::LockDone { ticket, result } => self.replies.locks.done(ticket, result),
            Effect::ReadDone { ticket, result } => self.replies.reads.done(ticket, result),
        }
        None
    }

    fn order(&self, order: EngineOrder) {
        // The applier may have exited.
        let _ = self.orders.send(order);
        let _ = self.applier.send(Work::Wake);
    }

    fn fetch_snapshot(&self, from: ReplicaId, manifest: BlobReference, rebuild: bool) {
        let mut snapshots = self.snapshots.clone();
        let applier = self.applier_requests.clone();
        self.runtime.spawn(async move {
            if rebuild {
                snapshots.local = None;
            } else {
                // Only durable databases are reused. If there is no checkpoint, more of them are fetched.
                let _ = tokio::time::timeout(CHECKPOINT_TIMEOUT, applier.ask(ApplierRequest::Checkpoint)).await;
            }
            snapshots.run(from, manifest).await;
        });
    }

    /// Fetches a blob offered by a peer, and notifies the driver once it is durable locally.
    fn fetch(&self, from: ReplicaId, reference: BlobReference) -> Option<DriverEvent> {
        if !self.fetching.lock().expect("mutex poisoned").insert((from, reference.digest)) {
            // The peer repeated its offer while the fetch is in flight. The driver reports that to the peer.
            return Some(Event::BlobFetching { from, reference });
        }
        let fetcher = self.fetcher.clone();
        let events = self.events.clone();
        let fetching = Arc::clone(&self.fetching);
        self.runtime.spawn(async move {
            let result = fetcher.hold(reference, from).await.map_err(|error| error.to_string());
            let was_fetching = fetching.lock().expect("mutex poisoned").remove(&(from, reference.digest));
            debug_assert!(was_fetching, "only one task fetches an offered blob");
            let _ = events.try_send(Event::BlobFetched { from, reference, result });
        });
        None
    }
}
