//! What the server of HTTP needs to have a request answered by another replica.

use d3b::{ApiError, Code, DatabaseName, ReplicaId};
use d3b_driver::Unavailable;
use tokio::sync::mpsc;

use super::{Handle, client, unavailable};
use crate::net::peer::PeerStream;
use crate::tasks::blocking::blocking;

/// Passes requests on to other replicas, and takes theirs.
#[derive(Clone, Copy)]
pub struct RelayApi<'h> {
    pub(super) handle: &'h Handle,
}

impl RelayApi<'_> {
    /// Whether no database is damaged here.
    #[must_use]
    pub fn serves_all(self) -> bool {
        self.handle.parts().readers.corrupt().is_empty()
    }

    /// Whether this replica serves a database, or all of them without `db`. It does not serve one that is under repair.
    pub async fn serves(self, db: Option<&DatabaseName>) -> bool {
        if self.serves_all() {
            return true;
        }
        let readers = self.handle.parts().readers.clone();
        let Some(db) = db.cloned() else { return false };
        let checked = blocking(move || readers.check_served(&db)).await;
        !matches!(checked, Ok(Err(rejection)) if rejection.code == Code::DatabaseFenced)
    }

    /// Whether this replica may answer clients of others, too.
    pub async fn may_stand_in(self, db: Option<&DatabaseName>) -> bool {
        self.handle.check_quarantine().is_ok()
            && self.handle.takes_requests()
            && self.handle.status().leader.is_some()
            && self.serves(db).await
    }

    /// The other replicas that can be reached, the leader first: it answers soonest. Readers come last.
    #[must_use]
    pub fn stand_ins(self) -> Vec<ReplicaId> {
        let status = self.handle.status();
        let others = status.members.iter().filter(|member| member.id != self.handle.replica() && member.reachable);
        let others = others.filter(|member| member.sqlite.is_none_or(|standing| standing.takes_requests()));
        let mut others: Vec<ReplicaId> = others.map(|member| member.id).collect();
        others.sort_by_key(|id| (status.leader != Some(*id), status.is_reader(*id)));
        others
    }

    /// Opens a connection on which another replica answers requests of this one's clients.
    ///
    /// # Errors
    /// The other replica cannot be reached.
    pub async fn open_relay(self, to: ReplicaId) -> std::io::Result<PeerStream> {
        self.handle.parts().peers.open_relay(to).await
    }

    /// Waits until another replica cannot be reached any more, or until the client of this task has gone.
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

    /// The connections on which other replicas pass requests of their clients on. Only one server can have them.
    ///
    /// # Panics
    /// Another one has them.
    #[must_use]
    pub fn take_relayed(self) -> mpsc::Receiver<PeerStream> {
        self.handle.parts().relayed.lock().expect("no panic while held").take().expect("one server serves a replica")
    }
}

impl Handle {
    /// Whether this replica begins to answer requests. During an update of SQLite they may have to wait, or go to another one.
    #[must_use]
    pub fn takes_requests(&self) -> bool {
        self.parts().status.borrow().sqlite.takes_requests()
    }

    /// Refuses to show data that a release of SQLite may have computed which does not count.
    pub(crate) fn check_release(&self) -> Result<(), ApiError> {
        if self.parts().status.borrow().sqlite.is_witness { Ok(()) } else { Err(unavailable(Unavailable::Release)) }
    }
}
