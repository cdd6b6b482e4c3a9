//! The `cluster status`, `cluster verify` and `cluster rebuild` commands.

use d3b::api::{Certificate, ClusterInfo, Divergence, IntegrityWarning, LinkProblem, Rebuild, ReplicaInfo, Verified};
use d3b::client::{Endpoint, Request};
use d3b::sync::parallel_map;
use serde::Serialize;

use super::status::{Health, is_denial, is_quarantined};
use super::{FAN_OUT, all_agree};
use crate::cli::{Format, TIMEOUT_MAX};
use crate::error::{Exit, Result};
use crate::output::{Column, Output, cell, columns, fields, json, text};
use crate::session::{Session, print_error};

pub(super) fn status(session: &Session, output: &mut Output) -> Result<()> {
    let (cluster, body): (ClusterInfo, _) = session.send(&session.local(&["v1", "cluster"]))?.json_and_bytes()?;
    let mut members = cluster.replicas.clone();
    members.iter_mut().filter(|it| Some(it.id) == cluster.leader).for_each(|it| it.role = "leader".to_owned());
    match output.format() {
        Format::Table => {
            output.object(&[], fields(&cluster, HEAD))?;
            output.raw(b"\n")?;
            output.list(&body, MEMBER_COLUMNS, &members)?;
            remarks(session, &cluster).into_iter().try_for_each(|line| output.print(line))?;
        }
        Format::Ndjson => output.list(&body, &[], &cluster.replicas)?,
        Format::Json | Format::Csv | Format::Line => output.list(&body, MEMBER_COLUMNS, &members)?,
    }
    report_problems(&cluster);
    all_agree(!cluster.divergent.is_empty())
}

const HEAD: &[Column<ClusterInfo>] = columns![
    cluster,
    "leader" = |it| it.leader.map_or(text("none"), cell),
    ballot,
    commit,
    epoch,
    "seen by" = |it| text(format!("replica {}, {}", it.replica, it.state))
];

const MEMBER_COLUMNS: &[Column<ReplicaInfo>] = columns![
    id,
    role,
    reachable,
    applied,
    lag,
    "files missing" = |it| cell(it.files_missing.filter(|n| *n > 0)),
    http,
    peer
];

/// Returns notes on state that only each replica has: snapshot transfer progress and certificate expiry. Queries every
/// replica that may have something to report.
fn remarks(session: &Session, cluster: &ClusterInfo) -> Vec<String> {
    let ask = |replica: &ReplicaInfo| -> Option<ClusterInfo> {
        if replica.id == cluster.replica {
            return Some(cluster.clone());
        }
        let seen: ClusterInfo = session.ask(replica, Request::get(&["v1", "cluster"])).ok()?;
        Some(seen).filter(|seen| seen.replica == replica.id)
    };
    let has_certificates = !cluster.certificates.is_empty();
    let should_query =
        |it: &&ReplicaInfo| it.id == cluster.replica || it.reachable && (it.lag != Some(0) || has_certificates);
    let lines = parallel_map(FAN_OUT, cluster.replicas.iter().filter(should_query), |replica| {
        let Some(seen) = ask(replica) else { return Vec::new() };
        let remarks = seen.catching_up.iter().map(ToString::to_string).chain(expiry(&seen.certificates));
        let remarks = remarks.chain(seen.media_problem.map(|cause| format!("cannot use the media bucket: {cause}")));
        remarks.map(|remark| format!("replica {} {remark}", replica.id)).collect()
    });
    let relaying = cluster.replicas.iter().filter(|replica| replica.relays).map(|replica| {
        let id = replica.id;
        let own = replica.sqlite.as_deref().unwrap_or_default();
        let active = &cluster.sqlite;
        let reason = if own == active {
            "its databases have not been compared yet".to_owned()
        } else {
            format!("the active version is {active}")
        };
        format!("replica {id} has SQLite {own} and relays its requests: {reason}")
    });
    let replacements = cluster.replicas.iter().filter_map(|ReplicaInfo { id, replaces, replaced, .. }| {
        let pending =
            replaces.map(|old| format!("replica {id} has a new disk and replaces replica {old} once it has caught up"));
        pending.or_else(|| replaced.map(|old| format!("replica {id} has replaced replica {old} with a new disk")))
    });
    let outward = cluster.backup.iter().map(ToString::to_string).chain(cluster.sinks.iter().map(ToString::to_string));
    replacements.chain(relaying).chain(lines.into_iter().flatten()).chain(outward).collect()
}

/// Describes the earliest certificate expiry, phrased to follow the replica's name.
fn expiry(certificates: &[Certificate]) -> Option<String> {
    let Certificate { purpose, expires, days_left } = certificates.iter().min_by_key(|it| it.days_left)?;
    let day = expires.split('T').next().unwrap_or(expires);
    Some(match days_left {
        ..0 => format!("has a certificate for {purpose} that expired on {day}; renew it with d3bd cert node"),
        0..30 => format!("has a certificate for {purpose} that expires on {day}; renew it with d3bd cert node"),
        _ => format!("has certificates valid until {day}"),
    })
}

fn report_problems(cluster: &ClusterInfo) {
    for Divergence { id, replica, slot, .. } in &cluster.divergent {
        print_error(&format!("database {id} has diverged from replica {replica} at slot {slot}"));
    }
    for it in &cluster.out_of_service {
        print_error(&format!("database {} is out of service on replica {}: {}", it.id, cluster.replica, it.problem));
    }
    for (name, IntegrityWarning { problem, hint }) in &cluster.integrity_warnings {
        print_error(&format!("integrity check failed for database {name}: {problem}"));
        print_error(&format!("hint: {hint}"));
    }
    for replica in &cluster.replicas {
        if let Some(LinkProblem { problem, hint }) = &replica.link {
            print_error(problem);
            print_error(&format!("hint: {hint}"));
        }
        if replica.disk_full {
            print_error(&format!("replica {} is out of disk space; see d3b-recovery(7)", replica.id));
        }
        for slot in &replica.failed {
            print_error(&format!("replica {} cannot apply slot {slot}; see d3b-recovery(7)", replica.id));
        }
        if let Some(slot) = replica.stalled {
            print_error(&format!("replica {} is stalled at slot {slot}; see d3b-recovery(7)", replica.id));
        }
    }
    if !cluster.out_of_service.is_empty() {
        print_error("hint: the replica should repair it from another replica's copy; if not, see d3b-recovery(7)");
    }
}

/// A member's own report of how it compares with its peers.
#[derive(Debug, Default, Serialize)]
struct Comparison {
    id: u32,
    state: Option<String>,
    applied: Option<u64>,
    databases: Option<u64>,
    /// The number of databases that it has compared with every peer.
    compared: Option<u64>,
    /// IDs of databases that differ from another replica's.
    divergent: Vec<String>,
    problem: Option<String>,
}

const COMPARISON_COLUMNS: &[Column<Comparison>] =
    columns![id, state, applied, databases, compared, "divergent" = |it| text(it.divergent.join(" ")), problem,];

pub(super) fn verify(session: &Session, output: &mut Output) -> Result<()> {
    let replicas = session.cluster()?.replicas;
    let comparisons = parallel_map(FAN_OUT, &replicas, |replica| compare(replica, session));
    let comparisons = comparisons.into_iter().collect::<Result<Vec<_>>>()?;
    output.list(&json(&comparisons), COMPARISON_COLUMNS, &comparisons)?;
    all_agree(comparisons.iter().any(|it| !it.divergent.is_empty()))?;
    let is_incomplete = replicas.iter().zip(&comparisons).any(|(of, it)| !of.is_reader() && it.problem.is_some());
    Health::check(session).report()?;
    if is_incomplete {
        let hint = "run d3bctl cluster verify again, with a route to the HTTP address of every replica";
        return Err(Exit::Unhealthy.with_hint("not all databases were compared", hint));
    }
    Ok(())
}

/// Fails only if this client may not compare.
fn compare(replica: &ReplicaInfo, session: &Session) -> Result<Comparison> {
    let id = replica.id;
    let request = Request::post(&["v1", "admin", "verify"]);
    let request = request.waiting(session.settings.wait_or(TIMEOUT_MAX), false).probing("livez").once();
    let verified = match session.member(replica).and_then(|member| member.fetch(&request)) {
        Ok(verified) => verified,
        Err(error) if is_denial(&error) => return Err(error),
        Err(error) => return Ok(Comparison { id, problem: Some(error.to_string()), ..Comparison::default() }),
    };
    let Verified { state, applied, databases, compared, divergent, .. } = verified;
    let problem = if matches!(state.as_str(), "quarantined" | "evicted") {
        Some(format!("replica is {state}"))
    } else {
        let mut peers = compared.iter();
        peers.find_map(|it| Some(format!("not compared with replica {}: {}", it.replica, it.problem.as_ref()?)))
    };
    Ok(Comparison {
        id,
        state: Some(state),
        applied: Some(applied),
        databases: Some(databases),
        compared: compared.iter().map(|it| it.databases).min().or(Some(databases)),
        divergent: divergent.into_iter().map(|divergence| divergence.id).collect(),
        problem,
    })
}

/// Rebuilds every quarantined endpoint.
pub(super) fn rebuild(session: &Session, output: &mut Output) -> Result<()> {
    let endpoints = session.client.endpoints();
    let quarantined = parallel_map(FAN_OUT, endpoints, |it| is_quarantined(session, it).then_some(it));
    let mut chosen: Vec<&Endpoint> = quarantined.into_iter().flatten().collect();
    if chosen.is_empty() {
        // Send the request anyway, so that the first endpoint explains why it cannot be rebuilt.
        chosen.push(&endpoints[0]);
    }
    for endpoint in chosen {
        let request = Request::post(&["v1", "admin", "rebuild"]).waiting(session.settings.wait(), false).once();
        let Some(response) = session.only(endpoint).write(&request)? else { continue };
        let (rebuild, body): (Rebuild, _) = response.json_and_bytes()?;
        let message = format!("rebuilding replica {}; follow its progress with d3bctl status", rebuild.replica);
        output.change(&body, &message, fields(&rebuild, columns![replica]))?;
    }
    Ok(())
}
