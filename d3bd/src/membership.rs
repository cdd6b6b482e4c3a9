//! `d3bd init`, `d3bd leave` and `d3bd rejoin`. They contact running replicas on the peer port, with a replica's credentials.

use std::time::{Duration, Instant};

use d3b::backoff::Backoff;
use d3b::{ApiError, Code, Reason};
use d3b_replica::membership::{Initialized, MembershipClient, Rejoin, known_seeds, request_rejoin};
use d3b_replica::{ReplicaSettings, is_wildcard};

use crate::config::Flags;
use crate::config::parse::{parse_duration, parse_seed};
use crate::daemon::{DaemonError, shut_down, single_threaded_runtime, use_default_key};

const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The arguments of `d3bd init` and `d3bd leave`.
#[derive(Debug, clap::Args)]
pub struct MembershipArguments {
    /// Peer addresses; init defaults to peer.join, and leave to this replica's address
    #[arg(value_name = "HOST:PORT", value_parser = parse_seed)]
    addresses: Vec<String>,
    /// How long to keep retrying
    #[arg(long, value_name = "DURATION", default_value = "2min", value_parser = parse_duration)]
    timeout: Duration,
    /// Settings that provide the peer certificate or the cluster key.
    #[command(flatten)]
    pub flags: Flags,
}

/// The arguments of `d3bd rejoin`.
#[derive(Debug, clap::Args)]
pub struct RejoinArguments {
    /// Peer addresses of the cluster; defaults to those in the settings and the data directory
    #[arg(value_name = "HOST:PORT", value_parser = parse_seed)]
    addresses: Vec<String>,
    /// Delete the old data instead of keeping it in a subdirectory
    #[arg(long)]
    discard: bool,
    /// The replica's settings.
    #[command(flatten)]
    pub flags: Flags,
}

/// An error from [`init`], [`leave`] or [`rejoin`].
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    #[error(transparent)]
    Setup(#[from] DaemonError),
    #[error("no address given (hint: pass peer addresses as arguments, or set {0})")]
    NoAddress(&'static str),
    /// The last attempt before the timeout failed with this error.
    #[error("timed out: {}", with_hint(.0))]
    TimedOut(Box<ApiError>),
    #[error("nothing was changed: {}", with_hint(.0))]
    Refused(Box<ApiError>),
    #[error("{0} (hint: add another replica and wait until it votes, or stop this one to end the cluster)")]
    LastVoter(String),
}

fn with_hint(error: &ApiError) -> String {
    format!("{}{}", error.detail, error.hint.as_ref().map(|hint| format!(" (hint: {hint})")).unwrap_or_default())
}

/// Makes a replica give up its data and its ID, and join as a new one. Returns a message for the user.
///
/// # Errors
///
/// Fails if the cluster needs this disk, or if the old data is to be kept and does not fit.
pub fn rejoin(arguments: &RejoinArguments, mut settings: ReplicaSettings) -> Result<String, MembershipError> {
    use_default_key(&mut settings)?;
    let client = MembershipClient::new(&settings);
    let runtime = single_threaded_runtime()?;
    let requested = runtime.block_on(request_rejoin(&client, &settings, &arguments.addresses, arguments.discard));
    shut_down(runtime);
    let Rejoin { cluster, has_data } = requested.map_err(|error| MembershipError::Refused(Box::new(error)))?;
    let fate = if !has_data {
        format!(
            "{} has no data; if the replica uses another directory, repeat this with that one",
            settings.data_dir.display()
        )
    } else if arguments.discard {
        "its old data is deleted".to_owned()
    } else {
        format!("its old data is kept in {}", settings.data_dir.join("removed-TIME").display())
    };
    Ok(format!("this replica joins cluster {cluster} with a new ID; start it unless it is running\n{fate}\n"))
}

/// Forms a cluster if all replicas are empty, and waits until they vote. Returns a message for the user.
///
/// # Errors
///
/// Fails if, until the timeout, a replica does not respond and no other one has a cluster, or a replica does not join.
pub fn init(arguments: &MembershipArguments, settings: ReplicaSettings) -> Result<String, MembershipError> {
    let addresses = if arguments.addresses.is_empty() { settings.join.clone() } else { arguments.addresses.clone() };
    if addresses.is_empty() {
        return Err(MembershipError::NoAddress("peer.join"));
    }
    let mut permitted = None;
    retry(arguments.timeout, settings, async |client| {
        let cluster = match client.init(&addresses, permitted).await? {
            Initialized::Existing(cluster) => cluster,
            Initialized::Permitted(disk) => {
                permitted = Some(disk);
                return Err(ApiError::new(Code::NotReady, "the first replica has not formed the cluster yet"));
            }
        };
        if permitted.is_none() {
            return Ok(format!("cluster {cluster} already exists; nothing was changed\n"));
        }
        for (address, report) in addresses.iter().zip(client.describe_all(&addresses).await) {
            if !report?.is_ready {
                let detail = format!("cluster {cluster} was created, but {address} has not joined it");
                return Err(ApiError::new(Code::NotReady, detail).with_hint("check that replica's log"));
            }
        }
        Ok(format!("created cluster {cluster}\n"))
    })
}

/// Removes the members at the given addresses. Returns a message for the user.
///
/// # Errors
///
/// Fails if, until the timeout, the cluster has no quorum or would lose it. Fails at once for the last voter.
pub fn leave(arguments: &MembershipArguments, settings: ReplicaSettings) -> Result<String, MembershipError> {
    let listen = settings.peer_listen.to_string();
    let own = settings.advertise.as_ref().or(settings.own_entry()).unwrap_or(&listen);
    let own = Vec::from_iter(Some(own).filter(|address| !is_wildcard(address)).cloned());
    let addresses = if arguments.addresses.is_empty() { &own } else { &arguments.addresses };
    if addresses.is_empty() {
        return Err(MembershipError::NoAddress("peer.advertise"));
    }
    let seeds = known_seeds(&settings, own.iter().chain(addresses).cloned());
    let mut report = String::new();
    let mut remaining = addresses.as_slice();
    retry(arguments.timeout, settings, async |client| {
        while let [address, rest @ ..] = remaining {
            let mut address = address.clone();
            // The cluster may list this replica under another address than its settings do.
            if arguments.addresses.is_empty()
                && let Ok(own) = client.describe(&address).await
                && let Some(listed) = own.cluster.replicas.iter().find(|member| member.id == own.cluster.replica)
            {
                address.clone_from(&listed.peer);
            }
            let removed = client.leave(&seeds, &address).await?;
            report.extend(removed.iter().map(|id| format!("removed replica {id} at {address}\n")));
            if removed.is_empty() {
                report.push_str(&format!("no member has the address {address}\n"));
            }
            remaining = rest;
        }
        Ok(std::mem::take(&mut report))
    })
}

/// Repeats `attempt` until it succeeds, fails permanently, or `timeout` has passed.
fn retry(
    timeout: Duration,
    mut settings: ReplicaSettings,
    mut attempt: impl AsyncFnMut(&MembershipClient) -> Result<String, ApiError>,
) -> Result<String, MembershipError> {
    use_default_key(&mut settings)?;
    let client = MembershipClient::new(&settings);
    let runtime = single_threaded_runtime()?;
    let backoff = Backoff::new(RETRY_DELAY, RETRY_DELAY);
    let result = backoff.retry_until(Instant::now() + timeout, || match runtime.block_on(attempt(&client)) {
        Err(error) if error.reason == Some(Reason::LastVoter) => Ok(Err(MembershipError::LastVoter(error.detail))),
        result => result.map(Ok),
    });
    shut_down(runtime);
    result.map_err(|error| MembershipError::TimedOut(Box::new(error)))?
}
