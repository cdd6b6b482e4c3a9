//! Joins a running cluster: the replica asks any member for the list of members, and then asks to be added.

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

/// Back-off before the replica asks again to be added.
const AGAIN: Duration = Duration::from_secs(1);
/// How long one request may take.
const WAIT: Duration = Duration::from_secs(15);

/// Finds out what a new replica needs before it formats its data directory: its id and the peer addresses of the
/// members. In a formatted directory, the log has both.
///
/// # Errors
/// The URL is not valid, or no member of a cluster answers there.
pub(crate) fn prepare(settings: &mut ReplicaSettings) -> Result<(), ReplicaError> {
    if let Some(id) = formatted(&settings.data_dir)? {
        if !settings.id_given {
            settings.id = id;
        }
        return Ok(());
    }
    if settings.is_reader && settings.join.is_none() && settings.replicas.len() < 2 {
        let hint = "add --join with the URL of any member";
        return Err(ReplicaError::Reader { problem: "it knows no cluster to follow", hint });
    }
    let Some(url) = settings.join.clone() else { return Ok(()) };
    let refused = |problem: String| ReplicaError::Join { url: url.clone(), problem };
    let response =
        client(&url, settings)?.send(&Request::get(&["v1", "cluster"])).map_err(|error| refused(error.to_string()))?;
    let cluster: ClusterInfo = response.json().map_err(|error| refused(error.to_string()))?;
    if cluster.cluster.is_empty() {
        return Err(refused("that replica belongs to no cluster yet".to_owned()));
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

/// Whether the replica with this log is a reader. The data directory decides that, with or without the setting.
///
/// # Errors
/// The setting asks for a reader, and the replica votes or is going to.
pub(crate) fn is_reader(log: &crate::storage::log::OpenLog, settings: &ReplicaSettings) -> Result<bool, ReplicaError> {
    let votes = log.configuration.as_ref().is_some_and(|formed| formed.votes(settings.id));
    let is_reader = log.disk.is_for_reader() && !votes;
    if settings.is_reader && !is_reader {
        let hint = "start it without --reader, or remove it from the cluster and let it join with an empty directory";
        return Err(ReplicaError::Reader { problem: "its data directory is that of a voter", hint });
    }
    Ok(is_reader)
}

/// The id of the replica to which a data directory belongs; `None` if it is not formatted.
fn formatted(data_dir: &Path) -> Result<Option<ReplicaId>, ReplicaError> {
    Ok(crate::storage::log::replica_of(data_dir)?)
}

/// Compares the cluster in the data directory with the one that the settings describe. The data directory counts.
///
/// # Errors
/// The replica would serve alone, although the settings make it one of several.
pub(crate) fn check_cluster(formed: &Configuration, settings: &ReplicaSettings) -> Result<(), ReplicaError> {
    let strangers: Vec<_> = settings.given_addresses.keys().filter(|id| !formed.members.contains_key(id)).collect();
    let listed = strangers.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    // A replica that is the last one of a larger cluster may keep its old settings. One that has other members may have
    // been down while they added more.
    if formed.members.len() == 1 {
        let alone = |setting| ReplicaError::Alone { path: settings.data_dir.clone(), replica: settings.id, setting };
        if let Some(url) = settings.join.as_ref().filter(|_| formed.epoch.0 == 0) {
            return Err(alone(format!("peer.join names the cluster at {url}")));
        }
        if strangers.iter().any(|id| **id >= formed.next_id) {
            return Err(alone(format!("peer.replicas also names replica {listed}")));
        }
    }
    if !strangers.is_empty() {
        tracing::warn!(
            hint = "the setting gives only addresses now; d3bctl cluster status shows the members",
            "peer.replicas names replica {listed}, but the cluster in the data directory has no such member"
        );
    }
    if settings.join.is_some() {
        tracing::info!(cluster = %formed.cluster, "peer.join has no effect, because this replica has a cluster");
    }
    Ok(())
}

/// Starts a thread that asks the cluster to add this replica, until it has done so or the process stops.
///
/// If two new replicas join at the same time, they may choose the same id. The one that is refused starts again with
/// another id, unless the operator has set its id.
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
        let mut told = String::new();
        while !stop.asked() {
            match send(&client, &add) {
                Ok(changed) => {
                    tracing::info!(replica = %id, epoch = changed.cluster.epoch, "the cluster has added this replica");
                    return;
                }
                Err(ClientError::ApiError { problem, .. }) if may_change_id && problem.code == Code::Exists => {
                    tracing::info!(replica = %id, problem = problem.detail, "another replica has this id");
                    stop.ask_for_id();
                    return;
                }
                Err(error) => {
                    let problem = error.to_string();
                    if problem != told {
                        tracing::warn!(url, problem, "the cluster has not added this replica yet");
                        told = problem;
                    }
                    std::thread::sleep(AGAIN);
                }
            }
        }
    };
    let spawned = std::thread::Builder::new().name("d3bd-join".to_owned()).spawn(work);
    spawned.map(|_| ()).map_err(|source| ReplicaError::System { what: "a thread", source })
}

fn send(client: &HttpClient, add: &AddReplica) -> Result<MembersChanged, ClientError> {
    let body = serde_json::to_vec(add).expect("numbers and texts can be written as JSON");
    let request = Request::new(Method::POST, &["v1", "cluster", "replicas"])
        .body("application/json", Body::bytes(body))
        .waiting(WAIT, true);
    client.send(&request)?.json()
}

/// A client for the cluster to join. With certificates for peers, it shows this replica's, and trusts their CA.
fn client(url: &str, settings: &ReplicaSettings) -> Result<HttpClient, ReplicaError> {
    let failed = |problem: String| ReplicaError::Join { url: url.to_owned(), problem };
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

/// The address at which the other replicas reach this one. If it listens on all addresses, that is the one from which it
/// reaches the cluster.
pub(crate) fn reachable(listening: SocketAddr, url: Option<&str>) -> SocketAddr {
    if !listening.ip().is_unspecified() {
        return listening;
    }
    let found = || {
        let endpoint: Endpoint = url?.parse().ok()?;
        let socket = UdpSocket::bind((listening.ip(), 0)).ok()?;
        // This sends nothing: the system only looks for the way.
        socket.connect((endpoint.host(), 9)).ok()?;
        socket.local_addr().ok()
    };
    found().map_or(listening, |own| SocketAddr::new(own.ip(), listening.port()))
}

/// The peer addresses of the members of a configuration. Those that the operator has given for this start count more: a
/// replica may have moved to another machine.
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
    fn a_replica_that_listens_everywhere_finds_its_address() {
        let check = |listening: &str, url: Option<&str>, expected: &str| {
            assert_eq!(reachable(listening.parse().unwrap(), url).to_string(), expected);
        };
        check("0.0.0.0:7", Some("http://127.0.0.1:8055"), "127.0.0.1:7");
        check("127.0.0.2:7", Some("http://127.0.0.1:8055"), "127.0.0.2:7");
        check("0.0.0.0:7", None, "0.0.0.0:7");
    }
}
