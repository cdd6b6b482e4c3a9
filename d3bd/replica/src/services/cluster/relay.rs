//! Support for the HTTP server to relay requests to another replica.

use std::sync::Arc;

use d3b::{DatabaseName, ReplicaId};
use tokio::sync::mpsc;

use crate::net::http_client::PeerConnector;
use crate::net::peer::PeerStream;
use crate::services::driver::DriverClient;
use crate::services::reads::Reads;
use crate::services::request::client;

/// Relays requests to other replicas and accepts requests relayed by them.
pub struct Relay {
    pub(crate) driver: Arc<DriverClient>,
    pub(crate) reads: Arc<Reads>,
    /// Opens connections for relaying requests.
    pub connector: PeerConnector,
    /// Connections on which other replicas relay requests. The HTTP server holds the lock while it runs.
    pub incoming: tokio::sync::Mutex<mpsc::Receiver<PeerStream>>,
}

impl Relay {
    /// Returns whether this replica can serve requests relayed by other replicas.
    pub async fn can_serve_relayed(&self, db: Option<&DatabaseName>) -> bool {
        self.driver.check_quarantine().is_ok()
            && self.driver.takes_requests()
            && self.driver.status().leader.is_some()
            && self.reads.serves(db).await
    }

    /// Returns the reachable peers in order of preference: the leader first, because it responds fastest, and read
    /// replicas last.
    #[must_use]
    pub fn relay_targets(&self) -> Vec<ReplicaId> {
        let status = self.driver.status();
        let others = status.members.iter().filter(|member| member.id != self.driver.replica && member.reachable);
        let others = others.filter(|member| member.sqlite.is_none_or(|standing| standing.takes_requests()));
        let mut others: Vec<ReplicaId> = others.map(|member| member.id).collect();
        others.sort_by_key(|id| (status.leader != Some(*id), status.is_reader(*id)));
        others
    }

    /// Waits until `other` becomes unreachable or the current client disconnects.
    pub fn lost(&self, other: ReplicaId) -> impl Future<Output = ()> + Send + use<> {
        let unreachable = self.driver.unreachable(other);
        let request = client::current();
        async move {
            tokio::select! {
                () = unreachable => {}
                () = client::gone(request.as_deref()) => {}
            }
        }
    }
}
