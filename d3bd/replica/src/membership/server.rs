//! Serves membership requests from authenticated peers.

use std::time::{Duration, Instant};

use d3b::{ApiError, Code, ReplicaId};
use d3b_driver::DiskState;
use serde_json::json;

use super::enroll::Enroller;
use super::protocol::{CHANGE_TIMEOUT, Description, MembershipRequest};
use crate::net::peer::{self, PeerStream};
use crate::settings::Enrollment;

/// Maximum number of requests in progress.
pub(crate) const REQUESTS_MAX: usize = 256;
/// Time limit for a whole connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(2 * CHANGE_TIMEOUT.as_secs());

/// Serves one request. If too many are in progress, closes the stream, and the client retries.
pub(crate) async fn serve(enroller: &Enroller, stream: PeerStream) {
    let Ok(_permit) = enroller.requests.try_acquire() else { return };
    let exchange = peer::respond(stream, |request| handle_request(enroller, request));
    if let Ok(Err(error)) = tokio::time::timeout(CONNECTION_TIMEOUT, exchange).await {
        tracing::debug!(%error, "membership request failed");
    }
}

async fn handle_request(enroller: &Enroller, request: MembershipRequest) -> Result<serde_json::Value, ApiError> {
    let deadline = Instant::now() + CHANGE_TIMEOUT;
    match request {
        MembershipRequest::Describe => Ok(json!(describe(enroller).await)),
        MembershipRequest::Bootstrap(disk) if enroller.disk_state() == DiskState::Empty(disk) => {
            tracing::info!("forming a new cluster, as requested by d3bd init");
            enroller.stop.request_enrollment(Enrollment::Founder);
            Ok(json!(()))
        }
        MembershipRequest::Bootstrap(_) => Err(ApiError::new(Code::Precondition, "the replica is no longer empty")),
        MembershipRequest::Join(request) => Ok(json!(enroller.members.join(request, deadline).await?)),
        MembershipRequest::Invite(invitation) => Ok(json!(enroller.handle_invitation(invitation).await?)),
        MembershipRequest::Leave(address) => {
            // A stale member list could omit the member.
            enroller.cluster.ready().await?;
            let members = enroller.cluster.describe().replicas.into_iter().filter(|member| member.peer == address);
            let ids: Vec<ReplicaId> = members.map(|member| ReplicaId(member.id)).collect();
            for id in &ids {
                enroller.members.remove_replica(*id, deadline).await?;
            }
            Ok(json!(ids))
        }
    }
}

async fn describe(enroller: &Enroller) -> Description {
    let is_ready = enroller.driver.cluster_id().is_some() && enroller.cluster.ready().await.is_ok();
    Description {
        cluster: enroller.cluster.describe(),
        is_ready,
        peer: enroller.address.clone(),
        disk: enroller.disk_state(),
        disks: enroller.driver.status().members.iter().filter_map(|member| Some((member.id, member.disk?))).collect(),
        observed: enroller.cluster.peers.observed(),
    }
}
