//! Connects the services to each other, and sizes their permit pools. A single client gets about half of each pool.

use std::sync::Arc;

use d3b::api::Version;
use d3b::pools;
use tokio::sync::mpsc;

use crate::backup::api::{Backups, Restores};
use crate::backup::branches::Branches;
use crate::event_loop::effects::EffectRunner;
use crate::net::http_client::PeerConnector;
use crate::net::peer::{ConnectionPurpose, PeerStream};
use crate::resources::{clients_max, raise_file_limit};
use crate::services::catalogue::databases::Databases;
use crate::services::catalogue::quotas::Quotas;
use crate::services::catalogue::sinks::Sinks;
use crate::services::cluster::history::SampleRing;
use crate::services::cluster::maintenance::Maintenance;
use crate::services::cluster::members::Members;
use crate::services::cluster::metrics::Monitor;
use crate::services::cluster::relay::Relay;
use crate::services::cluster::status::ClusterView;
use crate::services::driver::DriverClient;
use crate::services::files::media::Media;
use crate::services::files::upload::Uploads;
use crate::services::limiter::Limiter;
use crate::services::log::LogBrowser;
use crate::services::queries::Queries;
use crate::services::reads::Reads;
use crate::services::requests::Requests;
use crate::services::transactions::Transactions;
use crate::services::transactions::executor::Executor;
use crate::services::writes::Writes;
use crate::settings::ReplicaSettings;
use crate::storage::copies::OneAtATime;
use crate::storage::snapshot::PublishedSnapshot;
use crate::tasks::fair_share::PermitPool;

/// A running replica's interface.
pub struct Services {
    pub driver: Arc<DriverClient>,
    pub reads: Arc<Reads>,
    pub writes: Arc<Writes>,
    pub limiter: Arc<Limiter>,
    pub queries: Queries,
    pub transactions: Arc<Transactions>,
    pub requests: Arc<Requests>,
    pub uploads: Arc<Uploads>,
    pub databases: Arc<Databases>,
    pub quotas: Arc<Quotas>,
    pub backups: Arc<Backups>,
    pub cluster: Arc<ClusterView>,
    pub media: Media,
    pub sinks: Sinks,
    pub restores: Restores,
    pub branches: Branches,
    pub members: Arc<Members>,
    pub relay: Relay,
    pub log: LogBrowser,
    pub maintenance: Maintenance,
    pub monitor: Arc<Monitor>,
    pub version: Version,
    /// Maximum number of client connections allowed by the file descriptor limit.
    pub clients_max: u64,
}

impl Services {
    pub(super) fn new(
        settings: &ReplicaSettings,
        cluster: &Arc<ClusterView>,
        effects: &EffectRunner,
        published: PublishedSnapshot,
        relayed: mpsc::Receiver<PeerStream>,
    ) -> Services {
        let ClusterView { driver, reads, backup, blobs, .. } = &**cluster;
        let EffectRunner { reader: log, peers, fetcher, applier_requests: applier, .. } = effects;
        let remote = PermitPool::new("peer request permits", pools::PEER_REQUESTS);
        let exports = PermitPool::new("export permits", pools::EXPORTS);
        let limiter = Arc::<Limiter>::default();
        let uploads = Arc::new(Uploads {
            driver: Arc::clone(driver),
            reads: Arc::clone(reads),
            blobs: blobs.clone(),
            grace: settings.blob_grace,
            recent: Default::default(),
            permits: PermitPool::new("upload permits", pools::UPLOADS),
            bucket_uploads: PermitPool::new("bucket upload permits", pools::BUCKET_UPLOADS),
        });
        let writes = Arc::new(Writes {
            driver: Arc::clone(driver),
            reads: Arc::clone(reads),
            uploads: Arc::clone(&uploads),
            blobs: blobs.clone(),
            memory: PermitPool::new("KiB of in-flight writes", pools::WRITE_KIB),
            limiter: Arc::clone(&limiter),
            limits: settings.write_limits,
        });
        let transactions = Arc::new(Transactions {
            driver: Arc::clone(driver),
            reads: Arc::clone(reads),
            writes: Arc::clone(&writes),
            executor: Executor::new(settings, &writes),
            peers: fetcher.peers.clone(),
            remote: remote.clone(),
            committing: Arc::default(),
        });
        let members = Arc::new(Members { driver: Arc::clone(driver), cluster: Arc::clone(cluster) });
        let requests = Arc::new(Requests {
            members: Arc::clone(&members),
            driver: Arc::clone(driver),
            reads: Arc::clone(reads),
            executor: Arc::clone(&transactions.executor),
        });
        let quotas = Arc::new(Quotas { reads: Arc::clone(reads), blobs: blobs.clone() });
        let databases = Arc::new(Databases {
            reads: Arc::clone(reads),
            writes: Arc::clone(&writes),
            quotas: Arc::clone(&quotas),
            blobs: blobs.clone(),
            exports: exports.clone(),
            checks: PermitPool::new("database validation permits", pools::VALIDATIONS),
        });
        let backups = Arc::new(Backups {
            driver: Arc::clone(driver),
            reads: Arc::clone(reads),
            cluster: Arc::clone(cluster),
            backup: Arc::clone(backup),
            log: log.clone(),
            blobs: blobs.clone(),
            fetcher: fetcher.clone(),
            applier: applier.clone(),
            stores: PermitPool::new("backup store permits", pools::BACKUP_STORES),
            taking: OneAtATime::default(),
        });
        Services {
            queries: Queries {
                driver: Arc::clone(driver),
                reads: Arc::clone(reads),
                writes: Arc::clone(&writes),
                streams: PermitPool::new("streaming read permits", pools::STREAMS),
            },
            media: Media {
                driver: Arc::clone(driver),
                reads: Arc::clone(reads),
                blobs: blobs.clone(),
                fetcher: fetcher.clone(),
                remote,
                bucket_reads: PermitPool::new("bucket read permits", pools::BUCKET_READS),
            },
            sinks: Sinks {
                driver: Arc::clone(driver),
                reads: Arc::clone(reads),
                writes: Arc::clone(&writes),
                permits: PermitPool::new("sink read permits", 8),
            },
            restores: Restores {
                reads: Arc::clone(reads),
                writes: Arc::clone(&writes),
                databases: Arc::clone(&databases),
                quotas: Arc::clone(&quotas),
                backups: Arc::clone(&backups),
                staged: Arc::default(),
                restoring: OneAtATime::default(),
            },
            branches: Branches {
                reads: Arc::clone(reads),
                writes: Arc::clone(&writes),
                quotas: Arc::clone(&quotas),
                backups: Arc::clone(&backups),
                exports,
            },
            limiter,
            members,
            relay: Relay {
                driver: Arc::clone(driver),
                reads: Arc::clone(reads),
                connector: PeerConnector(peers.connector(ConnectionPurpose::Relay)),
                incoming: relayed.into(),
            },
            log: LogBrowser {
                driver: Arc::clone(driver),
                reads: Arc::clone(reads),
                log: log.clone(),
                steps: Arc::clone(&effects.steps),
            },
            maintenance: Maintenance {
                peers: fetcher.peers.clone(),
                driver: Arc::clone(driver),
                reads: Arc::clone(reads),
                cluster: Arc::clone(cluster),
                log: log.clone(),
                applier: applier.clone(),
                published,
                log_eraser: effects.log.eraser(),
                log_check: OneAtATime::default(),
            },
            monitor: Arc::new(Monitor {
                driver: Arc::clone(driver),
                reads: Arc::clone(reads),
                transactions: Arc::clone(&transactions),
                blobs: blobs.clone(),
                log: log.clone(),
                history: SampleRing::default(),
            }),
            version: Version {
                version: env!("CARGO_PKG_VERSION").to_owned(),
                sqlite: d3b_engine::release::own().to_string(),
                execution: super::execution(),
                peer_port: settings.peer_listen.port(),
            },
            clients_max: clients_max(settings.database_memory, raise_file_limit()),
            driver: Arc::clone(driver),
            reads: Arc::clone(reads),
            cluster: Arc::clone(cluster),
            writes,
            transactions,
            requests,
            uploads,
            databases,
            quotas,
            backups,
        }
    }
}
