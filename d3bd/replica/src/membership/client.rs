//! The client for membership requests, and the procedures behind `d3bd init` and `d3bd leave`.

use std::sync::Arc;
use std::time::Duration;

use d3b::api::Version;
use d3b::client::{Endpoint, HttpClient, Request};
use d3b::tls::ClientTls;
use d3b::{ApiError, Code, DiskId, ReplicaId};
use d3b_driver::{DiskState, JoinRequest, bootstrap_target};
use futures_util::future::join_all;
use serde::de::DeserializeOwned;

use super::protocol::{CHANGE_TIMEOUT, Description, Invitation, MembershipRequest};
use crate::net::peer::{self, ClusterKey};
use crate::net::tls::Certificates;
use crate::services::cluster::status::Occupant;
use crate::settings::ReplicaSettings;
use crate::tasks::blocking::blocking;

/// Timeout for connecting and for requests that change nothing.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

/// Sends membership requests to replicas. An address is a peer address (`HOST:PORT`) or a replica's HTTP URL.
///
/// No method retries. Errors may be transient, except with [`d3b::Reason::LastVoter`].
#[derive(Debug, Clone)]
pub struct MembershipClient {
    key: ClusterKey,
    tls: Option<Arc<Certificates>>,
}

/// The result of [`MembershipClient::init`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Initialized {
    /// A cluster with this ID already existed.
    Existing(String),
    /// This disk was permitted to form a cluster, which has not been observed yet.
    Permitted(DiskId),
}

impl MembershipClient {
    /// Creates a client that authenticates with the peer certificate or cluster key in `settings`.
    #[must_use]
    pub fn new(settings: &ReplicaSettings) -> MembershipClient {
        MembershipClient { key: super::identity::cluster_key(settings), tls: settings.peer_tls.clone() }
    }

    /// Returns the report of the replica at `address`.
    ///
    /// # Errors
    ///
    /// Fails if the replica is unreachable or rejects the credentials.
    pub async fn describe(&self, address: &str) -> Result<Description, ApiError> {
        self.call(address, &MembershipRequest::Describe, REQUEST_TIMEOUT).await
    }

    /// Calls [`Self::describe`] for all addresses concurrently.
    pub async fn describe_all(&self, addresses: &[String]) -> Vec<Result<Description, ApiError>> {
        join_all(addresses.iter().map(|address| self.describe(address))).await
    }

    /// Permits one of the replicas to form a cluster, unless one exists. `permitted` is the disk that an earlier call
    /// chose: it may already hold the cluster, so no other disk is permitted.
    ///
    /// # Errors
    ///
    /// Fails unless every replica responds and has an empty disk, or one has a cluster.
    pub async fn init(&self, addresses: &[String], permitted: Option<DiskId>) -> Result<Initialized, ApiError> {
        let reports = self.describe_all(addresses).await;
        if let Some(member) = reports.iter().flatten().find(|report| report.has_cluster()) {
            return Ok(Initialized::Existing(member.cluster.cluster.clone()));
        }
        let states: Vec<DiskState> =
            reports.into_iter().map(|report| Ok(report?.disk)).collect::<Result<_, ApiError>>()?;
        let target = bootstrap_target(&states).filter(|disk| permitted.is_none_or(|permitted| permitted == *disk));
        let chosen = addresses.iter().zip(&states).find(|(_, state)| Some(**state) == target.map(DiskState::Empty));
        let (Some(disk), Some((address, _))) = (target, chosen) else {
            let detail =
                "a replica is already joining a cluster, is forming one from peer.replicas, or is a read replica";
            return Err(ApiError::new(Code::Precondition, detail).with_hint("check the log of each replica"));
        };
        self.call::<()>(address, &MembershipRequest::Bootstrap(disk), REQUEST_TIMEOUT).await?;
        Ok(Initialized::Permitted(disk))
    }

    /// Removes the members at the peer address `address` and returns their IDs. Idempotent. The request goes to one of
    /// `seeds` that is ready.
    ///
    /// # Errors
    ///
    /// Fails if no seed is ready, or if the removal would cost the quorum.
    pub async fn leave(&self, seeds: &[String], address: &str) -> Result<Vec<ReplicaId>, ApiError> {
        let reports = self.describe_all(seeds).await;
        let ready = seeds.iter().zip(&reports).filter_map(|(seed, report)| Some((seed, report.as_ref().ok()?)));
        // A replica that is being removed may stop receiving the log before it learns the outcome.
        let best = ready.filter(|(_, report)| report.is_ready).min_by_key(|(_, report)| report.peer == address);
        let Some((seed, _)) = best else {
            let cause = reports.iter().find_map(|report| report.as_ref().err());
            let detail = cause.map_or("the cluster has no quorum", |error| &error.detail);
            return Err(ApiError::new(Code::NoQuorum, format!("no replica is ready: {detail}")));
        };
        self.call(seed, &MembershipRequest::Leave(address.to_owned()), CHANGE_TIMEOUT + REQUEST_TIMEOUT).await
    }

    pub(super) async fn join(&self, seed: &str, request: JoinRequest) -> Result<ReplicaId, ApiError> {
        self.call(seed, &MembershipRequest::Join(request), CHANGE_TIMEOUT + REQUEST_TIMEOUT).await
    }

    pub(super) async fn invite(&self, invitation: Invitation) -> Result<Occupant, ApiError> {
        let address = invitation.address.clone();
        self.call(&address, &MembershipRequest::Invite(invitation), REQUEST_TIMEOUT).await
    }

    async fn call<T: DeserializeOwned>(
        &self,
        address: &str,
        request: &MembershipRequest,
        timeout: Duration,
    ) -> Result<T, ApiError> {
        let exchange = async {
            let peer = self.resolve(address).await?;
            let call = peer::call::<_, Result<T, ApiError>>(&peer, &self.key, self.tls.as_deref(), request);
            call.await.map_err(std::io::Error::other)
        };
        let response = tokio::time::timeout(timeout, exchange).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        response.map_err(|error| ApiError::new(Code::NotReady, format!("cannot reach {address}: {error}")))?
    }

    /// Converts an HTTP URL to a peer address on the same host.
    async fn resolve(&self, address: &str) -> std::io::Result<String> {
        use std::io::Error;
        if !address.contains("://") {
            return Ok(address.to_owned());
        }
        let endpoint: Endpoint = address.parse().map_err(Error::other)?;
        let tls = self.tls.clone();
        let lookup = blocking(move || {
            let tls = tls.map_or_else(|| Ok(ClientTls::default()), |tls| tls.for_client()).map_err(Error::other)?;
            let client = HttpClient::new(vec![endpoint.clone()], &tls, concat!("d3bd/", env!("CARGO_PKG_VERSION")));
            let request = Request::get(&["version"]).waiting(REQUEST_TIMEOUT, false).once();
            let version: Version = client.send(&request).and_then(|it| it.json()).map_err(Error::other)?;
            let host = endpoint.host().trim_matches(['[', ']']);
            let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
            Ok(format!("{host}:{}", version.peer_port))
        });
        lookup.await.map_err(Error::other)?
    }
}
