//! Determines a replica's ID, role and peer addresses from its settings and its data directory.

use std::net::{SocketAddr, UdpSocket};

use d3b::ReplicaId;
use d3b::client::Endpoint;
use d3b_paxos::types::Configuration;
use itertools::Itertools as _;

use super::rejoin::stored_seeds;
use crate::fatal::ReplicaError;
use crate::net::peer::ClusterKey;
use crate::settings::{Enrollment, ReplicaSettings, is_wildcard};
use crate::storage::markers;

/// Sets the ID and the initial peers. The data directory takes precedence once it belongs to a cluster.
///
/// # Errors
///
/// Fails if the log is unreadable, or if a new read replica has no cluster to follow.
pub(crate) fn prepare(settings: &mut ReplicaSettings) -> Result<(), ReplicaError> {
    let configured = settings.id;
    let configured_entry = settings.own_entry().cloned();
    let stored = crate::storage::log::membership_of(&settings.data_dir)?;
    match (&stored, &settings.enrollment) {
        (Some((id, formed)), _) => {
            // The configured ID stays in the settings after its disk has been replaced.
            let replaces = formed.members.get(id).and_then(|member| member.replaces);
            let has_replaced = |old| old < *id && (!formed.members.contains_key(&old) || replaces == Some(old));
            if settings.configured_id.is_none_or(has_replaced) {
                settings.id = *id;
            }
        }
        (None, Enrollment::Configured) if settings.join.is_empty() && stored_seeds(&settings.data_dir).is_none() => {
            if settings.is_reader && settings.replicas.len() < 2 {
                let hint = "add --join with the peer address of any member";
                return Err(ReplicaError::Reader { reason: "no cluster to follow is configured", hint });
            }
        }
        (None, Enrollment::Founder) => {}
        (None, Enrollment::Assigned { id, members }) => {
            let address =
                |(id, peer): (&ReplicaId, &String)| (*id, settings.given_addresses.get(id).unwrap_or(peer).clone());
            settings.replicas = members.iter().map(address).collect();
            settings.id = *id;
        }
        (None, Enrollment::Configured | Enrollment::Unassigned | Enrollment::Removed) => {
            settings.enrollment = Enrollment::Unassigned;
            settings.id = ReplicaId::UNASSIGNED;
            settings.replicas.clear();
        }
    }
    // In `peer.replicas`, the entry for the configured ID is this replica's address, whichever ID it has now.
    let own = settings.given_addresses.get(&settings.id).cloned().or(configured_entry);
    settings.advertise = settings.advertise.take().or(own);
    if settings.id != configured && settings.given_addresses.is_empty() && stored.is_some() {
        settings.replicas.clear();
    }
    Ok(())
}

/// Returns the address at which other replicas reach this one. `bound` is the address of the peer listener.
pub(crate) fn own_address(settings: &ReplicaSettings, formed: Option<&Configuration>, bound: SocketAddr) -> String {
    let recorded = formed.and_then(|formed| formed.members.get(&settings.id)).filter(|_| bound.ip().is_unspecified());
    let known = settings.advertise.clone().or_else(|| recorded.map(|member| member.peer.clone()));
    let seeds = [settings.join.clone(), stored_seeds(&settings.data_dir).unwrap_or_default()].concat();
    let address = known.unwrap_or_else(|| route_to(bound, &seeds).to_string());
    if is_wildcard(&address) {
        tracing::warn!(peers = address, "other replicas cannot connect to a wildcard address; set peer.advertise");
    }
    address
}

pub(crate) fn cluster_key(settings: &ReplicaSettings) -> ClusterKey {
    match (&settings.cluster_key, &settings.peer_tls) {
        (Some(key), _) => key.clone(),
        (None, Some(certificates)) => ClusterKey::for_mutual_tls(certificates),
        (None, None) => ClusterKey::random(),
    }
}

/// Returns whether this is a read replica. The data directory is authoritative, regardless of the setting.
///
/// # Errors
///
/// Fails if `--reader` is set but the data directory was created for a voter.
pub(crate) fn is_reader(log: &crate::storage::log::OpenLog, settings: &ReplicaSettings) -> Result<bool, ReplicaError> {
    let votes = log.meta.configuration.as_ref().is_some_and(|formed| formed.votes(settings.id));
    let is_for_reader = log.meta.disk.is_for_reader();
    if settings.is_reader && !is_for_reader {
        let hint = "start it without --reader, or remove it from the cluster and rejoin with an empty data directory";
        return Err(ReplicaError::Reader { reason: "the data directory belongs to a voter", hint });
    }
    if settings.is_reader && votes {
        tracing::warn!(hint = "remove --reader from its settings", "d3bd recover has made this read replica a voter");
    }
    Ok(is_for_reader && !votes)
}

/// Checks the settings against the cluster stored in the data directory, which takes precedence.
///
/// # Errors
///
/// Fails if the replica would run alone although the settings describe a multi-replica cluster.
pub(crate) fn check_cluster(formed: &Configuration, settings: &ReplicaSettings) -> Result<(), ReplicaError> {
    let is_member = |id: &ReplicaId, address: &String| {
        formed.members.iter().any(|(other, member)| other == id || member.peer == *address)
    };
    let non_members = settings.given_addresses.iter().filter(|(id, address)| !is_member(id, address));
    let non_members: Vec<_> = non_members.map(|(id, _)| id).collect();
    let listed = non_members.iter().join(", ");
    // The last remaining replica of a larger cluster may keep its old settings. A replica with peers may have been down
    // while they added members.
    if formed.members.len() == 1 {
        let alone = |setting| ReplicaError::Alone { path: settings.data_dir.clone(), replica: settings.id, setting };
        let is_founder = matches!(markers::FOUNDER.read(&settings.data_dir), Ok(Some(_)));
        if !settings.join.is_empty() && formed.epoch.0 == 0 && !is_founder {
            return Err(alone(format!("peer.join points to the cluster at {}", settings.join.join(", "))));
        }
        if non_members.iter().any(|id| **id >= formed.next_id) {
            return Err(alone(format!("peer.replicas also lists replica {listed}")));
        }
    }
    let listed_at =
        formed.members.get(&settings.id).map(|own| settings.given_addresses.get(&settings.id).unwrap_or(&own.peer));
    if let (Some(listed), Some(advertised)) = (listed_at, &settings.advertise)
        && listed != advertised
        && formed.members.len() > 1
    {
        tracing::warn!(
            hint = "to change the address, run d3bd leave, and restart with an empty data directory",
            "peer.advertise is {advertised}, but the other replicas connect to this one at {listed}"
        );
    }
    if !non_members.is_empty() {
        tracing::warn!(
            hint = "after the first start, this setting only overrides addresses; list the members with d3bctl \
                 cluster status",
            "peer.replicas lists replica {listed}, but the cluster in the data directory has no such member"
        );
    }
    Ok(())
}

/// For a wildcard listener, returns the local address that is used to reach one of `seeds`.
fn route_to(listening: SocketAddr, seeds: &[String]) -> SocketAddr {
    if !listening.ip().is_unspecified() {
        return listening;
    }
    let local_address = |seed: &String| {
        let socket = UdpSocket::bind((listening.ip(), 0)).ok()?;
        // Connecting a UDP socket sends nothing; it only performs a route lookup.
        if seed.contains("://") {
            socket.connect((seed.parse::<Endpoint>().ok()?.host().trim_matches(['[', ']']), 9)).ok()?;
        } else {
            socket.connect(seed).ok()?;
        }
        Some(socket.local_addr().ok()?.ip().to_canonical())
    };
    // The seeds may include this host's own name, which Debian maps to a loopback address.
    let mut routes = seeds.iter().filter_map(local_address).peekable();
    let first = routes.peek().copied();
    routes.find(|ip| !ip.is_loopback()).or(first).map_or(listening, |ip| SocketAddr::new(ip, listening.port()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolves_wildcard_listen_address() {
        let check = |listening: &str, seed: Option<&str>, expected: &str| {
            let seeds = Vec::from_iter(seed.map(str::to_owned));
            assert_eq!(route_to(listening.parse().unwrap(), &seeds).to_string(), expected);
        };
        check("0.0.0.0:7", Some("http://127.0.0.1:8055"), "127.0.0.1:7");
        check("127.0.0.2:7", Some("http://127.0.0.1:8055"), "127.0.0.2:7");
        check("0.0.0.0:7", Some("127.0.0.1:8124"), "127.0.0.1:7");
        check("0.0.0.0:7", None, "0.0.0.0:7");
        if UdpSocket::bind("[::1]:0").is_ok() {
            check("[::]:7", Some("127.0.0.1:8124"), "127.0.0.1:7");
            check("[::]:7", Some("http://[::1]:8055"), "[::1]:7");
        }
    }
}
