//! Lets a data directory that cannot be a member any more join the cluster as a new replica.
//!
//! `DATA/rejoin` asks for that. A running replica notices it and restarts, and at startup the data is moved aside. `DATA/seeds`
//! lists peer addresses of the cluster. It stays until the replica has joined, so that the empty directory forms no cluster of its own.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use d3b::api::{ByteSize, ReplicaInfo};
use d3b::{ApiError, Code};

use super::{Description, MembershipClient};
use crate::error::io_error;
use crate::settings::ReplicaSettings;
use crate::storage::disk::{DiskSpace, remove_directory};
use crate::storage::log::{self, LogError};
use crate::storage::markers;

/// The contents of [`markers::REJOIN`] if the old data is to be deleted.
const DISCARD: &str = "discard";

/// An accepted [request](request_rejoin).
#[derive(Debug)]
pub struct Rejoin {
    /// The ID of the cluster to join.
    pub cluster: String,
    /// Whether the directory has data to give up.
    pub has_data: bool,
}

/// Returns the addresses in `DATA/seeds`, or `None` if there is no such file.
pub(super) fn stored_seeds(data_dir: &Path) -> Option<Vec<String>> {
    Some(markers::SEEDS.read(data_dir).ok()??.lines().map(str::to_owned).collect())
}

/// Returns the peer addresses in the settings, in `DATA/seeds` and in `members`, without duplicates.
pub fn known_seeds(settings: &ReplicaSettings, members: impl Iterator<Item = String>) -> Vec<String> {
    let stored = stored_seeds(&settings.data_dir).unwrap_or_default();
    let configured = settings.join.iter().chain(settings.given_addresses.values()).cloned();
    let seeds: BTreeSet<String> = configured.chain(stored).chain(members).collect();
    seeds.into_iter().collect()
}

/// Moves the data aside if that was requested, and returns whether it was. Must be called before the directory is opened.
///
/// # Errors
///
/// Fails if the directory is locked or a file cannot be renamed.
pub(crate) fn move_aside_if_requested(data_dir: &Path) -> Result<bool, LogError> {
    // Other errors concern the directory and are reported when it is opened.
    let Ok(Some(request)) = markers::REJOIN.read(data_dir) else { return Ok(false) };
    let moved = log::move_aside(data_dir)?;
    if request == DISCARD {
        match remove_directory(&moved) {
            Ok(()) => tracing::info!(directory = %moved.display(), "deleted the old data, as requested"),
            Err(error) => tracing::warn!(directory = %moved.display(), %error, "cannot delete the old data"),
        }
    }
    markers::REJOIN.remove(data_dir).map(|()| true).map_err(log::io(data_dir, "finishing a rejoin"))
}

/// Checks that a cluster at one of `addresses`, or one that the data directory or the settings know, can do without this disk,
/// and requests the change.
///
/// # Errors
///
/// Returns `no-quorum` if no such cluster is ready, or `precondition` if the replica is a running voter, or the disk is too
/// small to keep the old data and `discards` is not set. Nothing is changed then.
pub async fn request_rejoin(
    client: &MembershipClient,
    settings: &ReplicaSettings,
    addresses: &[String],
    discards: bool,
) -> Result<Rejoin, ApiError> {
    let data_dir = &settings.data_dir;
    let unusable = |error: io::Error| {
        let directory = data_dir.display();
        ApiError::new(Code::Precondition, format!("cannot use {directory}: {error}")).with_hint(format!(
            "pass the replica's --data-dir, and run this as its user; on a new disk, first run sudo install -d -o d3b -m 700 {directory}"
        ))
    };
    let bytes = data_bytes(data_dir).map_err(unusable)?;
    let is_corrupt = matches!(markers::LOG_CORRUPT.read(data_dir), Ok(Some(_)));
    // Without its disk ID, a voter would pass for another replica.
    let stored = log::membership_of(data_dir).or_else(|error| if is_corrupt { Ok(None) } else { Err(error) });
    let stored = stored.map_err(|error| {
        ApiError::new(Code::Precondition, error.to_string()).with_hint("start the replica, stop it, and try again")
    })?;
    let own = stored.as_ref().and_then(|(id, configuration)| configuration.members.get(id)).map(|member| member.disk);
    let members = stored.iter().flat_map(|(_, it)| it.members.values().map(|member| member.peer.clone()));
    let seeds = if addresses.is_empty() { known_seeds(settings, members) } else { addresses.to_vec() };
    let is_stopped = !log::is_locked(data_dir);
    let reports = client.describe_all(&seeds).await;
    let members = reports.iter().flatten().filter(|it| it.has_cluster());
    let (namesakes, others): (Vec<_>, Vec<_>) =
        members.partition(|it| member_with(it, own) == Some(it.cluster.replica));
    // If another process works as this replica, this directory is a copy.
    let original = namesakes.into_iter().find(|it| is_stopped && it.is_ready);
    // A corrupt log can never vote, so the others need no quorum as long as its data is kept.
    let other = others.iter().find(|it| it.is_ready).or(others.first().filter(|_| is_corrupt && !discards));
    let Some(report) = original.or(other.copied()) else {
        let hint = "start the other replicas, or pass the peer address of one; if a majority of the disks is lost, run \
                    d3bd recover on a replica with an intact log, or restore a backup";
        return Err(ApiError::new(Code::NoQuorum, "no cluster was found that has a quorum without this replica")
            .with_hint(hint));
    };
    // Otherwise each of the members could rely on the others.
    let is_this_voter = |it: &ReplicaInfo| it.reachable && it.is_voter() && Some(it.id) == member_with(report, own);
    if original.is_none() && report.cluster.replicas.iter().any(is_this_voter) {
        let detail = format!("this replica is a running voter of the cluster at {}", report.peer);
        return Err(ApiError::new(Code::Precondition, detail)
            .with_hint("stop it first, or pass a peer address of another cluster"));
    }
    let shortage = DiskSpace::of(data_dir).map_err(io_error)?.shortage(bytes);
    // Without a quorum, keeping the data is the only choice. The operator deletes it once the cluster works again.
    if shortage > 0 && !discards && report.is_ready {
        let detail = format!("the disk is {} too small to keep the old data next to the new", ByteSize(shortage));
        return Err(ApiError::new(Code::Precondition, detail)
            .with_hint("copy the data directory elsewhere if you need it, and run d3bd rejoin --discard"));
    }
    let members: Vec<&str> = report.cluster.replicas.iter().map(|member| member.peer.as_str()).collect();
    let has_data = bytes > 0 || stored.is_some() || is_corrupt;
    let request = || {
        markers::SEEDS.write(data_dir, &members.join("\n"))?;
        if has_data { markers::REJOIN.replace(data_dir, if discards { DISCARD } else { "keep" }) } else { Ok(()) }
    };
    let failed = |error: io::Error| {
        if error.kind() == io::ErrorKind::PermissionDenied { unusable(error) } else { io_error(error) }
    };
    log::Reserve::of(data_dir).if_needed(request).map_err(failed)?;
    Ok(Rejoin { cluster: report.cluster.cluster.clone(), has_data })
}

/// Returns the ID of the member that has a disk.
fn member_with(report: &Description, disk: Option<d3b::DiskId>) -> Option<u32> {
    report.disks.iter().find(|(_, its)| Some(**its) == disk).map(|(id, _)| id.0)
}

/// Returns the size of the databases and blobs, which the replica will fetch again.
fn data_bytes(data_dir: &Path) -> io::Result<u64> {
    fn size(path: &Path, depth: u32) -> u64 {
        match std::fs::read_dir(path) {
            Ok(entries) if depth > 0 => entries.flatten().map(|entry| size(&entry.path(), depth - 1)).sum(),
            _ => path.metadata().map_or(0, |file| file.len()),
        }
    }
    std::fs::read_dir(data_dir)?;
    Ok(size(&data_dir.join("databases"), 1) + size(&data_dir.join("blobs"), 2))
}
