//! Parsers for setting values.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use d3b::ReplicaId;
use d3b_replica::{ClusterKey, is_address, is_wildcard};

use crate::api::parameters::TIMEOUT_MAX;

/// Upper limit for durations, to avoid overflow in time arithmetic.
const DURATION_MAX: Duration = Duration::from_secs(366 * 24 * 3600);
/// A file must survive from the time its upload is acknowledged until the log references it.
const GRACE_MIN: Duration = Duration::from_secs(1);

/// Below this rate, nine replicas sharing the limit would time out waiting for data.
const SNAPSHOT_RATE_MIN: u64 = 1 << 20;

pub(super) fn list(text: &str) -> Vec<String> {
    text.split(',').map(str::trim).filter(|part| !part.is_empty()).map(str::to_owned).collect()
}

pub(super) fn parse_origins(text: &str) -> Result<Vec<String>, String> {
    let parse = |text: String| match text.split_once("://") {
        Some(("http" | "https", host)) if !host.is_empty() && !host.contains(['/', '*']) => {
            Ok(text.to_ascii_lowercase())
        }
        _ => Err(format!("{text:?} must be a web origin, such as https://app.example")),
    };
    list(text).into_iter().map(parse).collect()
}

pub(super) fn parse_domain(text: &str) -> Result<String, String> {
    let domain = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    let is_label =
        |label: &str| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if !domain.split('.').all(is_label) || !domain.contains(char::is_alphabetic) {
        return Err("must be a host name without a scheme, port or wildcard, such as db.example".to_owned());
    }
    Ok(domain)
}

pub(super) fn parse_address(text: &str) -> Result<SocketAddr, String> {
    text.parse().map_err(|_| "must be an IP address and port, such as 127.0.0.1:8055 or [::1]:8055".to_owned())
}

pub(super) fn parse_replicas(text: &str) -> Result<BTreeMap<ReplicaId, String>, String> {
    let mut replicas = BTreeMap::new();
    for part in list(text) {
        let (id, address) = part.split_once('=').ok_or_else(|| format!("{part:?} must be ID=ADDR:PORT"))?;
        let id: ReplicaId = id.trim().parse().map_err(|error: d3b::InvalidId| error.to_string())?;
        let address = address.trim();
        if !is_address(address) {
            return Err(format!("{address:?} must be HOST:PORT"));
        }
        if replicas.insert(id, address.to_owned()).is_some() {
            return Err(format!("replica {id} is listed twice"));
        }
        if replicas.values().filter(|other| *other == address).count() > 1 {
            return Err(format!("two replicas have the address {address}"));
        }
    }
    if replicas.len() > 9 {
        return Err(format!("too many replicas: {} exceeds the limit of 9", replicas.len()));
    }
    Ok(replicas)
}

pub(super) fn parse_advertise(text: &str) -> Result<String, &'static str> {
    let is_valid = is_address(text) && !is_wildcard(text) && !text.contains('/');
    let hint = "must be an address that other replicas can connect to, such as db1.example:8124";
    if is_valid { Ok(text.to_owned()) } else { Err(hint) }
}

pub(crate) fn parse_seed(text: &str) -> Result<String, String> {
    let is_valid = if text.contains("://") { text.parse::<d3b::client::Endpoint>().is_ok() } else { is_address(text) };
    let hint = "must be a peer address such as db1.example:8124, or a replica's HTTP URL";
    if is_valid { Ok(text.to_owned()) } else { Err(hint.to_owned()) }
}

pub(super) fn parse_join(text: &str) -> Result<Vec<String>, String> {
    list(text).iter().map(|seed| parse_seed(seed)).collect()
}

pub(super) fn read_key(path: &str) -> Result<ClusterKey, String> {
    let contents = std::fs::read(path).map_err(|error| format!("cannot read the file: {error}"))?;
    ClusterKey::parse(&contents).map_err(|error| error.to_string())
}

/// Settings require a unit: `50` could be meant as either seconds or milliseconds.
fn duration_with_unit(text: &str) -> Option<Duration> {
    d3b::parse_duration(text).filter(|_| text.parse::<i64>().is_err())
}

pub(super) fn parse_retention(text: &str) -> Result<Duration, &'static str> {
    duration_with_unit(text).filter(|keep| keep.as_secs() > 0).ok_or("must be a duration such as 30d or 12h")
}

pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    duration_with_unit(text)
        .filter(|duration| !duration.is_zero() && *duration <= DURATION_MAX)
        .ok_or_else(|| "must be a duration greater than zero and up to 366 days, such as 50ms, 2s or 15min".to_owned())
}

/// Parses a duration, where 0 means `None`.
pub(super) fn parse_duration_or_none(text: &str) -> Result<Option<Duration>, String> {
    if matches!(text, "0" | "0s" | "0ms") { Ok(None) } else { parse_duration(text).map(Some) }
}

pub(super) fn parse_connections(text: &str) -> Result<u64, String> {
    text.parse().ok().filter(|count| *count >= 16).ok_or_else(|| "must be an integer of at least 16".to_owned())
}

pub(super) fn parse_steps(text: &str) -> Result<u64, &'static str> {
    let steps = text.parse().ok().filter(|steps| (1_000_000..=500_000_000_000).contains(steps));
    steps.ok_or("must be an integer from 1000000 to 500000000000")
}

pub(super) fn parse_request_timeout(text: &str) -> Result<Duration, String> {
    let timeout = parse_duration(text)?;
    if timeout > TIMEOUT_MAX { Err(format!("must be at most {TIMEOUT_MAX:?}")) } else { Ok(timeout) }
}

pub(super) fn parse_size_within(text: &str, min_mib: u64, max_mib: u64) -> Result<u64, String> {
    let size = parse_size(text)?;
    let is_valid = (min_mib << 20..=max_mib << 20).contains(&size);
    if is_valid { Ok(size) } else { Err(format!("must be from {min_mib}MiB to {max_mib}MiB")) }
}

pub(super) fn parse_grace(text: &str) -> Result<Duration, String> {
    let grace = parse_duration(text)?;
    if grace < GRACE_MIN { Err(format!("must be at least {GRACE_MIN:?}")) } else { Ok(grace) }
}

/// Parses a non-zero [`ByteSize`](d3b::api::ByteSize::parse).
pub(super) fn parse_size(text: &str) -> Result<u64, String> {
    let bytes = d3b::api::ByteSize::parse(text).map(|size| size.0).filter(|bytes| *bytes > 0);
    bytes.ok_or_else(|| "must be a number of bytes greater than zero, such as 500MiB or 64GiB".to_owned())
}

/// Parses bytes per second. Unlike [`parse_size`], accepts 0.
pub(super) fn parse_rate(text: &str) -> Result<u64, String> {
    if text == "0" { Ok(0) } else { parse_size(text) }
}

/// Like [`parse_rate`], but with a minimum, because a replica abandons a snapshot that arrives too slowly.
pub(super) fn parse_snapshot_rate(text: &str) -> Result<u64, String> {
    match parse_rate(text)? {
        rate if rate > 0 && rate < SNAPSHOT_RATE_MIN => Err("must be 0 or at least 1MiB".to_owned()),
        rate => Ok(rate),
    }
}
