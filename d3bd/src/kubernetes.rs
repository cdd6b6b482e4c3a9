//! `d3bd kubernetes pre-stop`: the preStop hook of the Helm chart in `packaging/helm/d3b`.
//!
//! Kubernetes stops a pod in the same way for a restart and for a scale-down, and a rolling update stops one even while
//! another is down. The hook runs while the replica still votes. It removes the member if the StatefulSet has shrunk,
//! and otherwise returns only when the quorum no longer depends on this replica.

use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::time::{Duration, Instant};

use d3b::api::ReplicaInfo;
use d3b::backoff::Backoff;
use d3b::client::{ClientError, Endpoint, HttpClient, Request};
use d3b::tls::ClientTls;
use d3b_replica::Next;
use d3b_replica::membership::MembershipClient;
use rustix::process::{Pid, Signal, kill_process};

use crate::config::{DaemonSettings, Flags};
use crate::daemon::{DaemonError, shut_down, single_threaded_runtime};

/// Where Kubernetes mounts the pod's API credentials.
const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a failing removal or an unresponsive replica may delay the pod's termination.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// A voter that is more slots behind than this is still catching up, and cannot stand in for this one.
const LAG_MAX: u64 = 10_000;

/// Subcommands of `d3bd kubernetes`.
#[derive(Debug, clap::Subcommand)]
pub enum KubernetesCommand {
    /// Leave the cluster if the StatefulSet was scaled down; otherwise wait until this pod can stop without losing quorum
    PreStop(Flags),
}

/// An error from [`pre_stop`].
#[derive(Debug, thiserror::Error)]
pub enum KubernetesError {
    #[error(transparent)]
    Setup(#[from] DaemonError),
    #[error("peer.advertise = {0:?} is not the address of a StatefulSet pod (hint: use NAME-ORDINAL.SERVICE:PORT)")]
    NotAPod(String),
    #[error("cannot set up access to the Kubernetes API (hint: run this in a pod with a service account token)")]
    Api(#[source] Box<dyn std::error::Error>),
}

/// A pod, identified by its peer address: `SET-ORDINAL.DOMAIN`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Pod<'a> {
    set: &'a str,
    ordinal: u32,
    domain: &'a str,
}

impl Pod<'_> {
    fn parse(address: &str) -> Option<Pod<'_>> {
        let (name, domain) = address.split_once('.')?;
        let (set, ordinal) = name.rsplit_once('-')?;
        Some(Pod { set, ordinal: ordinal.parse().ok()?, domain })
    }
}

/// The desired size of the pod's StatefulSet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Size {
    Pods(u32),
    Deleted,
    /// The Kubernetes API is unavailable.
    Unknown,
}

/// A member, as the terminating replica sees it.
#[derive(Debug, Clone, Copy)]
struct Member<'a> {
    address: &'a str,
    is_me: bool,
    votes: bool,
    is_reachable: bool,
    is_caught_up: bool,
}

impl Member<'_> {
    fn new(info: &ReplicaInfo, me: u32) -> Member<'_> {
        Member {
            address: &info.peer,
            is_me: info.id == me,
            votes: info.role == "voter",
            is_reachable: info.reachable,
            is_caught_up: info.lag.is_some_and(|lag| lag <= LAG_MAX) && !info.disk_full && info.stalled.is_none(),
        }
    }
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Plan<'a> {
    /// The addresses of the members to remove, in order.
    remove: Vec<&'a str>,
    /// Whether stopping now, as a member, would lose the quorum.
    is_needed: bool,
}

fn plan<'a>(pod: Pod<'_>, is_reader: bool, size: Size, members: &[Member<'a>]) -> Plan<'a> {
    let pods = match size {
        Size::Pods(pods) if pods > 0 || is_reader => pods,
        // The whole cluster is stopping. It resumes from its volumes, with the same members.
        Size::Pods(_) | Size::Deleted => return Plan::default(),
        Size::Unknown => u32::MAX,
    };
    let is_surplus = |member: &Member<'_>| {
        Pod::parse(member.address).is_some_and(|it| it.set == pod.set && it.domain == pod.domain && it.ordinal >= pods)
    };
    let voters: Vec<&Member<'_>> = members.iter().filter(|member| member.votes).collect();
    let has_quorum = is_majority(&voters, |voter| voter.is_reachable);

    // A pod that is down runs no hook. It goes first, because its removal can only improve the quorum.
    let down = members.iter().filter(|member| has_quorum && !member.is_reachable);
    let me = members.iter().filter(|member| member.is_me);
    let remove = down.chain(me).filter(|member| is_surplus(member)).map(|member| member.address).collect();

    let Some(me) = voters.iter().find(|voter| voter.is_me && has_quorum) else {
        return Plan { remove, is_needed: false };
    };
    let stands_in = |voter: &Member<'_>| !voter.is_me && voter.is_reachable && voter.is_caught_up;
    if is_surplus(me) {
        return Plan { remove, is_needed: !is_majority(&voters, stands_in) };
    }
    // Surplus voters may leave at any moment, so the quorum must hold both with and without them.
    let staying: Vec<&Member<'_>> = voters.iter().copied().filter(|voter| !is_surplus(voter)).collect();
    let is_redundant = is_majority(&voters, stands_in) && is_majority(&staying, stands_in);
    // Fewer than three voters never tolerate a failure, so there is nothing to wait for.
    let eventual_voters = if size == Size::Unknown { voters.len() } else { pods as usize };
    Plan { remove, is_needed: !is_redundant && eventual_voters >= 3 }
}

fn is_majority<'a>(voters: &[&Member<'a>], counts: impl Fn(&Member<'a>) -> bool) -> bool {
    voters.iter().filter(|voter| counts(voter)).count() > voters.len() / 2
}

/// Sends this process's stderr to the container's log, because Kubernetes discards the output of a successful hook.
pub fn log_to_container() {
    if std::env::var_os("KUBERNETES_SERVICE_HOST").is_some()
        && let Ok(log) = std::fs::OpenOptions::new().append(true).open("/proc/1/fd/2")
    {
        // SAFETY: both descriptors are open, and stderr stays valid.
        unsafe { libc::dup2(log.as_raw_fd(), libc::STDERR_FILENO) };
    }
}

/// Returns when the pod may stop. The kubelet enforces the time limit, `terminationGracePeriodSeconds`.
///
/// # Errors
///
/// Fails if this is not a StatefulSet pod with a service account.
pub fn pre_stop(settings: &DaemonSettings) -> Result<(), KubernetesError> {
    let address = settings.replica.advertise.clone().unwrap_or_default();
    let pod = Pod::parse(&address).ok_or_else(|| KubernetesError::NotAPod(address.clone()))?;
    let client = MembershipClient::new(&settings.replica);
    let runtime = single_threaded_runtime()?;
    let seeds = [&settings.replica.join[..], std::slice::from_ref(&address)].concat();
    let mut drain_delay = settings.shutdown_delay;
    // Logs the cause of a failure.
    let mut step = |size| -> Result<Next, ()> {
        let unresponsive =
            |error: d3b::ApiError| tracing::warn!(error = error.detail, "the terminating replica does not respond");
        let cluster = runtime.block_on(client.describe(&address)).map_err(unresponsive)?.cluster;
        let members: Vec<_> = cluster.replicas.iter().map(|it| Member::new(it, cluster.replica)).collect();
        let Plan { remove, is_needed } = plan(pod, settings.replica.is_reader, size, &members);
        let is_leaving = remove.contains(&address.as_str());
        if is_leaving
            && let Some(delay) = drain_delay.take()
            && drain_clients()
        {
            // The StatefulSet may grow again in the meantime.
            return Ok(Next::After(delay));
        }
        let removed = remove.iter().try_for_each(|member| runtime.block_on(leave(&client, &seeds, member)));
        if !is_needed || is_leaving && removed.is_ok() {
            return removed.map(|()| Next::Done);
        }
        tracing::warn!(
            recurring = true,
            "delaying termination: the cluster would lose its quorum without this replica; repair or delete the pods \
             that are not ready"
        );
        Ok(Next::After(POLL_INTERVAL))
    };
    loop {
        // A pod without access to the Kubernetes API is not retried.
        let attempt = || read_size(pod.set).map_or_else(|error| Ok(Err(error)), |size| step(size).map(Ok));
        let backoff = Backoff::new(POLL_INTERVAL, POLL_INTERVAL);
        let Ok(next) = backoff.retry_until(Instant::now() + RETRY_TIMEOUT, attempt) else {
            tracing::warn!("stopping anyway; if this pod was scaled away, run `d3bd leave {address}` in another pod");
            break;
        };
        let Next::After(pause) = next.map_err(KubernetesError::Api)? else { break };
        std::thread::sleep(pause);
    }
    shut_down(runtime);
    Ok(())
}

/// Moves clients to other pods, because a removed replica rejects their requests. Returns whether that has begun.
fn drain_clients() -> bool {
    let is_daemon = std::fs::read_to_string("/proc/1/comm").is_ok_and(|name| name.trim() == "d3bd");
    is_daemon && kill_process(Pid::INIT, Signal::USR1).is_ok()
}

/// Succeeds if no member has the address any more. Logs the outcome.
async fn leave(client: &MembershipClient, seeds: &[String], address: &str) -> Result<(), ()> {
    let left = client.leave(seeds, address).await;
    left.map(|_| tracing::info!(address, "removed a member, because its StatefulSet was scaled down"))
        .map_err(|error| tracing::warn!(address, error = error.detail, "cannot remove a member yet"))
}

/// Asks the Kubernetes API for the size of a StatefulSet. Reads the token each time, because the kubelet rotates it.
fn read_size(set: &str) -> Result<Size, Box<dyn std::error::Error>> {
    let directory = Path::new(SERVICE_ACCOUNT);
    let token = std::fs::read_to_string(directory.join("token"))?;
    let namespace = std::fs::read_to_string(directory.join("namespace"))?;
    let host = std::env::var("KUBERNETES_SERVICE_HOST")?;
    let host = if host.contains(':') { format!("[{host}]") } else { host };
    let endpoint: Endpoint = format!("https://{host}:{}", std::env::var("KUBERNETES_SERVICE_PORT")?).parse()?;
    let tls = ClientTls::read(Some(&directory.join("ca.crt")), None)?;
    let client = HttpClient::new(vec![endpoint], &tls, concat!("d3bd/", env!("CARGO_PKG_VERSION")))
        .with_authorization(&format!("Bearer {}", token.trim()))?;
    let request = Request::get(&["apis", "apps", "v1", "namespaces", namespace.trim(), "statefulsets", set]);
    match client.send(&request).and_then(|response| response.json::<serde_json::Value>()) {
        Ok(object) if object["metadata"].get("deletionTimestamp").is_some() => Ok(Size::Deleted),
        Ok(object) => Ok(Size::Pods(serde_json::from_value(object["spec"]["replicas"].clone())?)),
        // An uninstall also deletes the service account and its role.
        Err(ClientError::Foreign { status: 401 | 403 | 404, .. }) => Ok(Size::Deleted),
        Err(error) => {
            tracing::warn!(%error, "cannot read the StatefulSet; assuming that this pod will come back");
            Ok(Size::Unknown)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plans the termination of a pod. `states` has one character per ordinal: `+` for a healthy voter, `-` for one that
    /// is down, `~` for one that is catching up, `L` for a learner, and `R` or `r` for a read replica that is up or down.
    /// Returns the ordinals to remove, and whether the quorum needs the pod.
    fn stop(ordinal: usize, size: Size, states: &str) -> (Vec<usize>, bool) {
        let is_reader = |state: char| state.eq_ignore_ascii_case(&'r');
        let address = |(at, state)| format!("db{}-{at}.db-peers:8124", if is_reader(state) { "-read" } else { "" });
        let addresses: Vec<String> = states.char_indices().map(address).collect();
        let member = |(at, state): (usize, char)| Member {
            address: &addresses[at],
            is_me: at == ordinal,
            votes: "+-~".contains(state),
            is_reachable: !"-r".contains(state),
            is_caught_up: state != '~',
        };
        let members: Vec<_> = states.char_indices().map(member).collect();
        let pod = Pod::parse(&addresses[ordinal]).unwrap();
        let plan = plan(pod, pod.set == "db-read", size, &members);
        let removed = plan.remove.iter().map(|address| addresses.iter().position(|it| it == address).unwrap());
        (removed.collect(), plan.is_needed)
    }

    const STOP: (Vec<usize>, bool) = (Vec::new(), false);
    const WAIT: (Vec<usize>, bool) = (Vec::new(), true);

    #[test]
    fn restart_waits_only_while_quorum_needs_this_voter() {
        assert_eq!(stop(2, Size::Pods(3), "+++"), STOP);
        assert_eq!(stop(2, Size::Pods(3), "-++"), WAIT);
        assert_eq!(stop(2, Size::Pods(3), "~++"), WAIT);
        assert_eq!(stop(2, Size::Pods(3), "L++"), WAIT);
        assert_eq!(stop(2, Size::Pods(3), "-++RR"), WAIT);
        assert_eq!(stop(4, Size::Pods(5), "-++++"), STOP);
        assert_eq!(stop(4, Size::Pods(5), "--+++"), WAIT);
        assert_eq!(stop(2, Size::Pods(3), "--+"), STOP, "there is no quorum to lose");
        assert_eq!(stop(0, Size::Pods(3), "L++"), STOP);
        assert_eq!(stop(3, Size::Pods(4), "-++R"), STOP);
    }

    #[test]
    fn small_clusters_never_wait() {
        assert_eq!(stop(0, Size::Pods(1), "+"), STOP);
        assert_eq!(stop(1, Size::Pods(2), "++"), STOP);
        assert_eq!(stop(1, Size::Unknown, "++"), STOP);
    }

    #[test]
    fn scale_down_removes_surplus_members() {
        assert_eq!(stop(4, Size::Pods(3), "+++++"), (vec![4], false));
        assert_eq!(stop(3, Size::Pods(3), "++++-"), (vec![4, 3], false));
        assert_eq!(stop(3, Size::Pods(3), "+++L"), (vec![3], false));
        assert_eq!(stop(2, Size::Pods(2), "-++"), (vec![2], true), "it must keep voting if the removal is refused");
        assert_eq!(stop(3, Size::Pods(0), "+++Rr"), (vec![4, 3], false));
        assert_eq!(stop(2, Size::Pods(3), "+++r"), STOP, "read replicas belong to another StatefulSet");
    }

    #[test]
    fn restart_does_not_rely_on_surplus_voters() {
        assert_eq!(stop(2, Size::Pods(3), "-++++"), WAIT);
        assert_eq!(stop(2, Size::Pods(3), "+++--"), (vec![3, 4], true));
        assert_eq!(stop(0, Size::Pods(1), "+--"), STOP, "nothing can be removed without a quorum");
    }

    #[test]
    fn stopping_the_cluster_removes_nobody() {
        assert_eq!(stop(2, Size::Pods(0), "-++"), STOP);
        assert_eq!(stop(2, Size::Deleted, "-++"), STOP);
        assert_eq!(stop(3, Size::Deleted, "+++R"), STOP);
    }

    #[test]
    fn unknown_size_is_treated_as_restart() {
        assert_eq!(stop(4, Size::Unknown, "+++-+"), STOP);
        assert_eq!(stop(2, Size::Unknown, "-++"), WAIT);
    }
}
