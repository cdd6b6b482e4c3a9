//! Membership changes and leadership transfer: `cluster add`, `remove`, `replace` and `transfer`.

use std::time::Duration;

use d3b::ReplicaId;
use d3b::api::{AddReplica, ClusterInfo, MembersChanged, TransferRequest};
use d3b::client::{ClientError, Endpoint, Method, Request};

use super::{confirm, wait_until};
use crate::error::{CliError, Exit, Result};
use crate::output::{Output, columns, fields, json, progress};
use crate::session::Session;

/// Default timeout for a new replica to catch up.
const CATCH_UP_MAX: Duration = Duration::from_secs(24 * 3600);

/// Adds a replica, then waits until it is serving and any replica it replaces has been removed.
pub(super) fn add(id: u32, url: &str, replaces: Option<u32>, session: &Session, output: &mut Output) -> Result<()> {
    let hint = "start the new replica first with d3bd --id ID --join URL, where URL is any member";
    let invalid = |cause: String| Exit::Usage.with_hint(cause, hint);
    let endpoint: Endpoint = url.parse().map_err(|error: d3b::InvalidId| invalid(error.to_string()))?;
    let probe = session.quick(Request::get(&["v1", "cluster"]));
    // A replica with `--join` restarts its listener once the cluster has assigned its ID.
    let fresh = wait_until(session.settings.wait(), || {
        let response = session.client.only(&endpoint).send(&probe).and_then(|response| response.json::<ClusterInfo>());
        match response {
            Ok(fresh) if fresh.replica == ReplicaId::UNASSIGNED.0 => {
                Err(format!("{endpoint} has not joined; check its log"))
            }
            Ok(fresh) if fresh.replica == id && fresh.replicas.iter().all(|replica| replica.id != id) => {
                Err(format!("{endpoint} is not among the members that it knows; check its log"))
            }
            Err(error @ ClientError::Unreachable(_)) => Err(error.to_string()),
            response => Ok(response),
        }
    })??;
    if fresh.replica != id {
        return Err(invalid(format!("{endpoint} is replica {}, not {id}", fresh.replica)));
    }
    let peer = fresh.replicas.iter().find(|replica| replica.id == id).map(|replica| replica.peer.clone());
    let Some(peer) = peer.filter(|_| !fresh.disk.is_empty()) else {
        return Err(invalid(format!("{endpoint} has no disk ID or peer address yet")));
    };
    let new = AddReplica { id, disk: fresh.disk, peer, replaces };
    let request = Request::post(&["v1", "cluster", "replicas"]);
    let Some(cluster) = send_change(request.json(&new), session)? else { return Ok(()) };
    // If the replica was already a member, the cluster did not record which member it replaces.
    let recorded = |old: &u32| cluster.replicas.iter().any(|it| it.id == id && it.replaces == Some(*old));
    let removed_by_leader = replaces.filter(recorded);
    let removed_here = replaces.filter(|old| !recorded(old));
    let mut joined = wait_until_serving(id, removed_by_leader, cluster, session)?;
    if let Some(old) = removed_here {
        joined = send_change(removal(old), session)?.unwrap_or(joined);
    }
    let is_reader = joined.replicas.iter().any(|replica| replica.id == id && replica.is_reader());
    let role = if is_reader { "is a read replica" } else { "is a voter" };
    report(&format!("replica {id} {role} (epoch {})", joined.epoch), &joined, output)
}

/// Waits until a learner has been promoted to voter, or a read replica has caught up, and the replaced replica has been
/// removed.
fn wait_until_serving(id: u32, replaces: Option<u32>, cluster: ClusterInfo, session: &Session) -> Result<ClusterInfo> {
    let progress = progress::waiting(&session.settings, format!("replica {id} is catching up"));
    let added_at = cluster.commit;
    let mut latest = Some(cluster);
    let joined = wait_until(session.settings.wait_or(CATCH_UP_MAX), || {
        let cluster = latest.take().map_or_else(|| session.cluster(), Ok).map_err(|error| error.to_string())?;
        let Some(replica) = cluster.replicas.iter().find(|replica| replica.id == id) else { return Ok(None) };
        let replaced = replaces.is_none_or(|old| cluster.replicas.iter().all(|replica| replica.id != old));
        let serves = replica.role == "voter" || replica.is_reader() && replica.applied >= Some(added_at);
        if serves && replaced {
            return Ok(Some(cluster));
        }
        let state = format!("replica {id} is at slot {} of {}", replica.applied.unwrap_or(0), cluster.commit);
        progress.set_message(state.clone());
        Err(format!("{state} and is still catching up; see d3bctl cluster status"))
    })?;
    joined.ok_or_else(|| CliError::timed_out(&format!("replica {id} is no longer a member")))
}

pub(super) fn remove(id: u32, session: &Session, output: &mut Output) -> Result<()> {
    confirm(session, &format!("remove replica {id} from the cluster"))?;
    change(removal(id), &format!("removed replica {id}"), session, output)
}

fn removal(id: u32) -> Request {
    Request::new(Method::DELETE, &["v1", "cluster", "replicas", &id.to_string()])
}

pub(super) fn transfer(to: Option<u32>, session: &Session, output: &mut Output) -> Result<()> {
    let request = Request::post(&["v1", "cluster", "transfer"]).json(&TransferRequest { to });
    change(request, "transferred leadership", session, output)
}

fn change(request: Request, done: &str, session: &Session, output: &mut Output) -> Result<()> {
    let Some(cluster) = send_change(request, session)? else { return Ok(()) };
    let leader =
        cluster.leader.map_or_else(|| "there is no leader".to_owned(), |id| format!("replica {id} is the leader"));
    report(&format!("{done}; {leader}"), &cluster, output)
}

/// Sends a change and returns the resulting cluster, or `None` with `--dry-run`.
fn send_change(request: Request, session: &Session) -> Result<Option<ClusterInfo>> {
    let response = session.write(&request.waiting(session.settings.wait(), true))?;
    Ok(response.map(|response| response.json::<MembersChanged>()).transpose()?.map(|changed| changed.cluster))
}

fn report(message: &str, cluster: &ClusterInfo, output: &mut Output) -> Result<()> {
    output.change(&json(cluster), message, fields(cluster, columns![epoch, leader]))
}
