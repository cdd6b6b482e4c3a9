//! Serves membership requests from authenticated peers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::{ApiError, Code, ReplicaId};
use d3b_driver::DiskState;
use serde_json::json;
use tokio::sync::{Semaphore, mpsc};

use super::enroll::Enroller;
use super::protocol::{CHANGE_TIMEOUT, Description, MembershipRequest};
use crate::net::peer::{self, PeerStream};
use crate::settings::Enrollment;

/// Maximum number of requests in progress, and of those queued behind them.
pub(crate) const REQUESTS_MAX: usize = 128;
/// Time limit for a whole connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(2 * CHANGE_TIMEOUT.as_secs());

pub(crate) async fn serve(enroller: Arc<Enroller>, mut streams: mpsc::Receiver<PeerStream>) {
    let permits = Arc::new(Semaphore::new(REQUESTS_MAX));
    while let Ok(permit) = Arc::clone(&permits).acquire_owned().await
        && let Some(stream) = streams.recv().await
    {
        let enroller = Arc::clone(&enroller);
        tokio::spawn(async move {
            let exchange = peer::respond(stream, |request| handle_request(&enroller, request));
            if let Ok(Err(error)) = tokio::time::timeout(CONNECTION_TIMEOUT, exchange).await {
                tracing::debug!(%error, "membership request failed");
            }
            drop(permit);
        });
    }
}

async fn handle_request(enroller: &Enroller, request: MembershipRequest) -> Result<serde_json::Value, ApiError> {
    let handle = &enroller.handle;
    let deadline = Instant::now() + CHANGE_TIMEOUT;
    match request {
        MembershipRequest::Describe => Ok(json!(describe(enroller).await)),
        MembershipRequest::Bootstrap(disk) if enroller.disk_state() == DiskState::Empty(disk) => {
            tracing::info!("forming a new cluster, as requested by d3bd init");
            enroller.stop.request_enrollment(Enrollment::Founder);
            Ok(json!(()))
        }
        MembershipRequest::Bootstrap(_) => Err(ApiError::new(Code::Precondition, "the replica is no longer empty")),
        MembershipRequest::Join(request) => Ok(json!(handle.members().join(request, deadline).await?)),
        MembershipRequest::Leave(address) => {
            // A stale member list could omit the member.
            handle.ready().await?;
            let members = handle.cluster().replicas.into_iter().filter(|member| member.peer == address);
            let ids: Vec<ReplicaId> = members.map(|member| ReplicaId(member.id)).collect();
            for id in &ids {
                handle.members().remove_replica(*id, deadline).await?;
            }
            Ok(json!(ids))
        }
    }
}

async fn describe(enroller: &Enroller) -> Description {
    let handle = &enroller.handle;
    let is_ready = handle.members().cluster().is_some() && handle.ready().await.is_ok();
    Description {
        cluster: handle.cluster(),
        is_ready,
        peer: enroller.address.clone(),
        disk: enroller.disk_state(),
        disks: handle.status().members.iter().filter_map(|member| Some((member.id, member.disk?))).collect(),
        observed: handle.parts().peers.observed(),
    }
}
