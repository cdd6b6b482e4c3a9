//! Joining a running cluster: the replica fetches the member list from any member, then requests to be added.

use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use d3b::api::{AddReplica, ClusterInfo, MembersChanged};
use d3b::client::{Body, ClientError, Endpoint, HttpClient, Method, Request};
use d3b::tls::ClientTls;
use d3b::{Code, DiskId, ReplicaId};
use d3b_paxos::types::Configuration;

use crate::settings::ReplicaSettings;
use {crate::error::ReplicaError, crate::tasks::process::Stop};

/// Delay between join attempts.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Timeout for a single request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Determines a new replica's ID and the members' peer addresses before its data directory is formatted. If it is
/// already formatted, the log provides both.
///
/// # Errors
///
/// Fails if the join URL is invalid or no cluster member responds there.
pub(crate) fn prepare(settings: &mut ReplicaSettings) -> Result<(), ReplicaError> {
    if let Some(id) = formatted(&settings.data_dir)? {
        if !settings.id_given {
            settings.id = id;
        }
        return Ok(());
    }
    if settings.is_reader && settings.join.is_none() && settings.replicas.len() < 2 {
        let hint = "add --join with the URL of any member";
        return Err(ReplicaError::Reader { reason: "no cluster to follow is configured", hint });
    }
    let Some(url) = settings.join.clone() else { return Ok(()) };
    let refused = |reason: String| ReplicaError::Join { url: url.clone(), reason };
    let response =
        client(&url, settings)?.send(&Request::get(&["v1", "cluster"])).map_err(|error| refused(error.to_string()))?;
    let cluster: ClusterInfo = response.json().map_err(|error| refused(error.to_string()))?;
    if cluster.cluster.is_empty() {
        return Err(refused("that replica is not part of a cluster yet".to_owned()));
    }
    if !settings.id_given {
        settings.id = ReplicaId(cluster.next_id);
    }
    let address = |id: ReplicaId, known: String| settings.given_addresses.get(&id).cloned().unwrap_or(known);
    let members = cluster.replicas.into_iter().map(|member| (ReplicaId(member.id), member.peer));
    let members = members.map(|(id, peer)| (id, address(id, peer))).collect();
    let own = settings.replicas.remove(&settings.id);
    settings.replicas = members;
    if let Some(own) = own {
        settings.replicas.insert(settings.id, own);
    }
    Ok(())
}

/// Returns whether this is a read replica. The data directory is authoritative, regardless of the setting.
///
/// # Errors
///
/// Fails if `--reader` is set but the replica is, or will become, a voter.
pub(crate) fn is_reader(log: &crate::storage::log::OpenLog, settings: &ReplicaSettings) -> Result<bool, ReplicaError> {
    let votes = log.configuration.as_ref().is_some_and(|formed| formed.votes(settings.id));
    let is_reader = log.disk.is_for_reader() && !votes;
    if settings.is_reader && !is_reader {
        let hint = "start it without --reader, or remove it from the cluster and rejoin with an empty data directory";
        return Err(ReplicaError::Reader { reason: "the data directory belongs to a voter", hint });
    }
    Ok(is_reader)
}

/// Returns the replica ID stored in a data directory, or `None` if it is not formatted.
fn formatted(data_dir: &Path) -> Result<Option<ReplicaId>, ReplicaError> {
    Ok(crate::storage::log::replica_of(data_dir)?)
}

/// Checks the settings against the cluster stored in the data directory, which takes precedence.
///
/// # Errors
///
/// Fails if the replica would run alone although the settings describe a multi-replica cluster.
pub(crate) fn check_cluster(formed: &Configuration, settings: &ReplicaSettings) -> Result<(), ReplicaError> {
    let non_members: Vec<_> = settings.given_addresses.keys().filter(|id| !formed.members.contains_key(id)).collect();
    let listed = non_members.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    // The last remaining replica of a larger cluster may keep its old settings. A replica with peers may have been down
    // while they added members.
    if formed.members.len() == 1 {
        let alone = |setting| ReplicaError::Alone { path: settings.data_dir.clone(), replica: settings.id, setting };
        if let Some(url) = settings.join.as_ref().filter(|_| formed.epoch.0 == 0) {
            return Err(alone(format!("peer.join points to the cluster at {url}")));
        }
        if non_members.iter().any(|id| **id >= formed.next_id) {
            return Err(alone(format!("peer.replicas also lists replica {listed}")));
        }
    }
    if !non_members.is_empty() {
        tracing::warn!(
            hint = "after the first start, this setting only overrides addresses; list the members with d3bctl \
                 cluster status",
            "peer.replicas lists replica {listed}, but the cluster in the data directory has no such member"
        );
    }
    if settings.join.is_some() {
        tracing::info!(cluster = %formed.cluster, "ignoring peer.join: this replica already belongs to a cluster");
    }
    Ok(())
}

/// Spawns a thread that asks the cluster to add this replica, retrying until it succeeds or the process stops.
///
/// Two replicas that join concurrently may pick the same ID. The rejected one restarts with a new ID, unless its ID was
/// set explicitly.
pub(crate) fn ask(
    settings: &ReplicaSettings,
    disk: DiskId,
    peer: String,
    stop: &Arc<Stop>,
) -> Result<(), ReplicaError> {
    let Some(url) = settings.join.clone() else { return Ok(()) };
    let client = client(&url, settings)?;
    let id = settings.id;
    let stop = Arc::clone(stop);
    let may_change_id = !settings.id_given;
    let add = AddReplica { id: id.0, disk: disk.to_string(), peer, replaces: None };
    let work = move || {
        let mut last_logged = String::new();
        while !stop.asked() {
            match send(&client, &add) {
                Ok(changed) => {
                    tracing::info!(replica = %id, epoch = changed.cluster.epoch, "joined the cluster");
                    return;
                }
                Err(ClientError::ApiError { error, .. }) if may_change_id && error.code == Code::Exists => {
                    tracing::info!(replica = %id, error = error.detail, "replica ID is already in use");
                    stop.request_new_id();
                    return;
                }
                Err(error) => {
                    let reason = error.to_string();
                    if reason != last_logged {
                        tracing::warn!(url, reason, "failed to join the cluster; will retry");
                        last_logged = reason;
                    }
                    std::thread::sleep(RETRY_DELAY);
                }
            }
        }
    };
    let spawned = std::thread::Builder::new().name("d3bd-join".to_owned()).spawn(work);
    spawned.map(|_| ()).map_err(ReplicaError::no_thread)
}

fn send(client: &HttpClient, add: &AddReplica) -> Result<MembersChanged, ClientError> {
    let body = serde_json::to_vec(add).expect("numbers and strings always serialize to JSON");
    let request = Request::new(Method::POST, &["v1", "cluster", "replicas"])
        .body("application/json", Body::bytes(body))
        .waiting(REQUEST_TIMEOUT, true);
    client.send(&request)?.json()
}

/// Builds an HTTP client for the cluster to join. With peer TLS, it presents this replica's certificate and trusts the
/// peer CA.
fn client(url: &str, settings: &ReplicaSettings) -> Result<HttpClient, ReplicaError> {
    let failed = |reason: String| ReplicaError::Join { url: url.to_owned(), reason };
    let endpoint: Endpoint = url.parse().map_err(|error: d3b::InvalidId| failed(error.to_string()))?;
    let tls = settings.peer_tls.as_ref().map_or_else(|| Ok(ClientTls::default()), |tls| tls.for_client());
    let agent = concat!("d3bd/", env!("CARGO_PKG_VERSION"));
    let tls = tls.map_err(|error| failed(error.to_string()))?;
    let client = HttpClient::new(vec![endpoint], &tls, agent);
    match &settings.join_token {
        None => Ok(client),
        Some(token) => client.with_authorization(&format!("Bearer {token}")).map_err(|error| failed(error.to_string())),
    }
}

/// Returns the address to advertise to other replicas. For a wildcard listener, this is the local address used to reach
/// the cluster.
pub(crate) fn reachable(listening: SocketAddr, url: Option<&str>) -> SocketAddr {
    if !listening.ip().is_unspecified() {
        return listening;
    }
    let found = || {
        let endpoint: Endpoint = url?.parse().ok()?;
        let socket = UdpSocket::bind((listening.ip(), 0)).ok()?;
        // Connecting a UDP socket sends nothing; it only performs a route lookup.
        socket.connect((endpoint.host(), 9)).ok()?;
        socket.local_addr().ok()
    };
    found().map_or(listening, |own| SocketAddr::new(own.ip(), listening.port()))
}

/// Returns the members' peer addresses. Addresses set by the operator take precedence, because a replica may have
/// moved.
pub(crate) fn addresses(
    configuration: &Configuration,
    given: &BTreeMap<ReplicaId, String>,
) -> BTreeMap<ReplicaId, String> {
    configuration.members.iter().map(|(id, member)| (*id, given.get(id).unwrap_or(&member.peer).clone())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolves_wildcard_listen_address() {
        let check = |listening: &str, url: Option<&str>, expected: &str| {
            assert_eq!(reachable(listening.parse().unwrap(), url).to_string(), expected);
        };
        check("0.0.0.0:7", Some("http://127.0.0.1:8055"), "127.0.0.1:7");
        check("127.0.0.2:7", Some("http://127.0.0.1:8055"), "127.0.0.2:7");
        check("0.0.0.0:7", None, "0.0.0.0:7");
    }
}
