//! Support for the HTTP server to relay requests to another replica.

use d3b::{ApiError, Code, DatabaseName, ReplicaId};
use d3b_driver::Unavailable;
use tokio::sync::mpsc;

use crate::net::peer::PeerStream;
use crate::services::{Handle, client, unavailable};
use crate::tasks::blocking::blocking;

/// Relays requests to other replicas and accepts requests relayed by them.
#[derive(Clone, Copy)]
pub struct RelayApi<'h> {
    pub(crate) handle: &'h Handle,
}

impl RelayApi<'_> {
    /// Returns `true` if no local database is corrupt.
    #[must_use]
    pub fn serves_all(self) -> bool {
        self.handle.parts().readers.corrupt().is_empty()
    }

    /// Returns whether this replica can serve `db` (or every database, if `None`). A database under repair is not
    /// served.
    pub async fn serves(self, db: Option<&DatabaseName>) -> bool {
        if self.serves_all() {
            return true;
        }
        let readers = self.handle.parts().readers.clone();
        let Some(db) = db.cloned() else { return false };
        let checked = blocking(move || readers.check_served(&db)).await;
        !matches!(checked, Ok(Err(rejection)) if rejection.code == Code::DatabaseFenced)
    }

    /// Returns whether this replica can serve requests relayed by other replicas.
    pub async fn can_serve_relayed(self, db: Option<&DatabaseName>) -> bool {
        self.handle.check_quarantine().is_ok()
            && self.handle.takes_requests()
            && self.handle.status().leader.is_some()
            && self.serves(db).await
    }

    /// Returns the reachable peers in order of preference: the leader first, because it responds fastest, and read
    /// replicas last.
    #[must_use]
    pub fn relay_targets(self) -> Vec<ReplicaId> {
        let status = self.handle.status();
        let others = status.members.iter().filter(|member| member.id != self.handle.replica() && member.reachable);
        let others = others.filter(|member| member.sqlite.is_none_or(|standing| standing.takes_requests()));
        let mut others: Vec<ReplicaId> = others.map(|member| member.id).collect();
        others.sort_by_key(|id| (status.leader != Some(*id), status.is_reader(*id)));
        others
    }

    /// Opens a connection for relaying client requests to another replica.
    ///
    /// # Errors
    ///
    /// Fails if the replica is unreachable.
    pub async fn open_relay(self, to: ReplicaId) -> std::io::Result<PeerStream> {
        self.handle.parts().peers.open_relay(to).await
    }

    /// Waits until `other` becomes unreachable or the current client disconnects.
    pub fn lost(self, other: ReplicaId) -> impl Future<Output = ()> + Send + use<> {
        let mut status = self.handle.parts().status.clone();
        let request = client::current();
        async move {
            let is_lost =
                status.wait_for(|now| !now.members.iter().any(|member| member.id == other && member.reachable));
            tokio::select! {
                _ = is_lost => {}
                () = client::gone(request.as_deref()) => {}
            }
        }
    }

    /// Takes the receiver of incoming relay connections.
    ///
    /// # Panics
    ///
    /// Panics if called more than once.
    #[must_use]
    pub fn take_relayed(self) -> mpsc::Receiver<PeerStream> {
        self.handle
            .parts()
            .relayed
            .lock()
            .expect("mutex poisoned")
            .take()
            .expect("the relay receiver is taken only once")
    }
}

impl Handle {
    /// Returns whether this replica accepts new requests. During a SQLite upgrade, requests may have to wait or be
    /// relayed.
    #[must_use]
    pub fn takes_requests(&self) -> bool {
        self.parts().status.borrow().sqlite.takes_requests()
    }

    /// Fails unless this replica's data is known to come from the active SQLite version.
    pub(crate) fn check_release(&self) -> Result<(), ApiError> {
        if self.parts().status.borrow().sqlite.is_authoritative {
            Ok(())
        } else {
            Err(unavailable(Unavailable::SqliteUpgrade))
        }
    }
}
