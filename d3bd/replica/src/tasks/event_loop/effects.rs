//! Carries out the driver's effects, in their order.

use std::collections::{BTreeMap, HashSet};
use std::path::PathBuf;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex};

use d3b::{BlobReference, ClusterId, ReplicaId};
use d3b_driver::{Effect, Event};
use tokio::sync::watch;

use crate::apply::{ApplierRequest, ApplierRequests, ApplyRange, EngineOrder, Work};
use crate::net::peer::PeerNetwork;
use crate::storage::blobs::{BlobStore, Fetcher};
use crate::storage::log::{Durable, Log, LogReader};
use crate::storage::quarantine;
use crate::storage::snapshot::exchange::{CopyPurpose, SnapshotFetcher};
use crate::tasks::blocking::blocking;
use crate::tasks::event_loop::events::{DriverEvent, Events};
use crate::tasks::event_loop::replies::Replies;
use crate::tasks::event_loop::timeline::Steps;
use crate::tasks::process::Stop;
use crate::tasks::repair::Repairer;

/// The parts of the replica that effects use.
pub(crate) struct EffectRunner {
    pub(crate) data_dir: PathBuf,
    pub(crate) log: Log,
    pub(crate) reader: LogReader,
    /// When this replica reached which slots.
    pub(crate) steps: Arc<Mutex<Steps>>,
    pub(crate) peers: PeerNetwork,
    /// The peer addresses that the operator has given.
    pub(crate) given_addresses: BTreeMap<ReplicaId, String>,
    pub(crate) applier: Arc<Sender<Work>>,
    pub(crate) orders: Sender<EngineOrder>,
    pub(crate) replies: Arc<Replies>,
    pub(crate) cluster: watch::Sender<Option<ClusterId>>,
    pub(crate) events: Events,
    pub(crate) blobs: BlobStore,
    pub(crate) fetcher: Fetcher,
    /// Fetches snapshots for this replica.
    pub(crate) snapshots: SnapshotFetcher,
    pub(crate) repairer: Repairer,
    /// The applier takes snapshots for peers.
    pub(crate) applier_requests: ApplierRequests,
    /// The offered blobs that are being fetched, each with the peer that offers it.
    pub(crate) fetching: Arc<Mutex<HashSet<(ReplicaId, d3b::Digest)>>>,
    pub(crate) runtime: tokio::runtime::Handle,
    pub(crate) stop: Arc<Stop>,
}

impl EffectRunner {
    /// Carries out one effect. If the result is known at once, returns it as an event. This must not wait for the log:
    /// the log thread itself runs the driver when it sends an event.
    pub(crate) fn carry_out(&mut self, effect: Effect<Durable>) -> Option<DriverEvent> {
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
            // They may depend on a mark that could not be written.
            Effect::Apply { .. } | Effect::InstallSnapshot { .. }
                if self.stop.asked() && self.stop.cause().is_some() => {}
            // The driver sends the next range of entries only when the last one is applied, so the queue is short. The
            // applier may have ended.
            Effect::Apply { range, voided } => {
                drop(self.applier.send(Work::Apply(ApplyRange { slots: range, voided })))
            }
            Effect::FetchBlob { from, reference } => return self.fetch(from, reference),
            Effect::PersistQuarantine(reason) => {
                if let Err(error) = quarantine::write(&self.data_dir, &reason) {
                    self.stop.fatal(format!("the quarantine of this replica cannot be written to disk: {error}"));
                }
            }
            Effect::PersistReleaseMark(mark) => {
                if let Err(error) = crate::storage::sqlite_version::write(&self.data_dir, mark) {
                    self.stop.fatal(format!("the release of SQLite cannot be written to disk: {error}"));
                }
            }
            Effect::ReadChains { asker, databases } => {
                let readers = self.repairer.readers.clone();
                let events = self.events.clone();
                self.runtime
                    .spawn_blocking(move || events.send(Event::ChainsRead { asker, found: readers.chains(databases) }));
            }
            Effect::StopServing { database, problem } => self.order(EngineOrder::StopServing { database, problem }),
            Effect::Void(entry) => self.order(EngineOrder::Void(entry)),
            Effect::RepairDatabase { database, from } => {
                self.runtime.spawn(self.repairer.clone().run(database, from));
            }
            Effect::CheckDatabase { database } => self.repairer.readers.suspect(database),
            Effect::ServeRemains { database } => self.repairer.readers.serve_remains(database),
            Effect::Connect(configuration) => {
                self.peers.connect_with(&crate::net::join::addresses(&configuration, &self.given_addresses));
                self.peers.set_configuration(configuration);
            }
            Effect::StartOver(configuration) => {
                let stop = Arc::clone(&self.stop);
                self.log.persist_configuration(configuration, move |_| stop.request_restart());
            }
            Effect::TakeSnapshot { to, configuration, above } => {
                if self
                    .applier_requests
                    .try_send(ApplierRequest::Copy(CopyPurpose::Snapshot { to, configuration, above }))
                    .is_err()
                {
                    let result = Err("too many requests for snapshots are waiting".to_owned());
                    return Some(Event::SnapshotTaken { to, result });
                }
            }
            Effect::FetchSnapshot { from, manifest } => {
                self.runtime.spawn(self.snapshots.clone().run(from, manifest));
            }
            Effect::InstallSnapshot { manifest } => match self.snapshots.schedule_install(manifest) {
                Ok(()) => self.stop.request_restart(),
                Err(reason) => {
                    return Some(Event::SnapshotStaged { manifest, result: Err(reason) });
                }
            },
            Effect::MemberRequestDone { ticket, result } => self.replies.member_requests.done(ticket, result),
            Effect::CutLog(base) => self.log.cut(base),
            Effect::WriteDone { ticket, result } => self.replies.write_done(ticket, result),
            Effect::TurnDone { ticket, result } => self.replies.turns.done(ticket, result),
            Effect::ReadDone { ticket, result } => self.replies.reads.done(ticket, result),
        }
        None
    }

    fn order(&self, order: EngineOrder) {
        // The applier may have ended.
        let _ = self.orders.send(order);
        let _ = self.applier.send(Work::Look);
    }

    /// Fetches a blob that a peer offers, and tells the driver when it is durable on this disk.
    fn fetch(&self, from: ReplicaId, reference: BlobReference) -> Option<DriverEvent> {
        if !self.fetching.lock().expect("no panic while held").insert((from, reference.digest)) {
            // The peer has repeated its offer, and the fetch is still under way. The driver tells the peer so.
            return Some(Event::BlobUnderWay { from, reference });
        }
        let blobs = self.blobs.clone();
        let fetcher = self.fetcher.clone();
        let events = self.events.clone();
        let fetching = Arc::clone(&self.fetching);
        self.runtime.spawn(async move {
            let result = take_over(&blobs, &fetcher, from, reference).await;
            fetching.lock().expect("no panic while held").remove(&(from, reference.digest));
            let _ = events.try_send(Event::BlobFetched { from, reference, result });
        });
        None
    }
}

/// Makes sure that a blob is durable on this disk, and restarts its grace period.
async fn take_over(
    blobs: &BlobStore,
    fetcher: &Fetcher,
    from: ReplicaId,
    reference: BlobReference,
) -> Result<(), String> {
    let store = blobs.clone();
    let digest = reference.digest;
    let renewed = blocking(move || store.renew(&digest)).await?;
    if renewed.map_err(|error| error.to_string())? {
        return Ok(());
    }
    fetcher.fetch(reference, &[from]).await.map_err(|error| error.to_string())
}
