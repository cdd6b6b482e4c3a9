//! The `debug bundle` command: collects diagnostics for a bug report in one file.

use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use d3b::api::{DebugInfo, LogPage};
use d3b::client::{HttpClient, Request};
use d3b::sync::parallel_map;

use super::FAN_OUT;
use crate::error::{Result, at};
use crate::output::json;
use crate::session::Session;
use crate::transfer::{Expected, OutputFile};

/// Number of recent log entries included per replica.
const ENTRIES: &str = "200";
/// Maximum length of each statement, in bytes.
const STATEMENT_BYTES_MAX: usize = 4_000;

pub(super) fn bundle(file: &Path, session: &Session) -> Result<()> {
    let mut target = OutputFile::create(file)?;
    let (sources, failure) = sources(session);
    let collected = parallel_map(FAN_OUT, sources, |(name, client)| match client {
        Ok(client) => collect(&name, &client, session),
        Err(error) => vec![(name, Err(error))],
    });
    let mut failures: Vec<String> = failure.into_iter().collect();
    let mut tar = tar::Builder::new(zstd::Encoder::new(Vec::new(), 0).map_err(at(file))?);
    for (name, content) in collected.into_iter().flatten() {
        match content {
            Ok(content) => append(&mut tar, &name, &content).map_err(at(file))?,
            Err(error) => failures.push(format!("{name}: {error}")),
        }
    }
    let versions = format!("d3bctl {}\n", env!("CARGO_PKG_VERSION"));
    append(&mut tar, "d3bctl.txt", versions.as_bytes()).map_err(at(file))?;
    let lines: String = failures.iter().map(|failure| format!("{failure}\n")).collect();
    append(&mut tar, "missing.txt", lines.as_bytes()).map_err(at(file))?;
    let bytes = tar.into_inner().and_then(zstd::Encoder::finish).map_err(at(file))?;
    target.write(&bytes)?;
    target.finish(&Expected::default())?;
    failures.iter().for_each(|failure| session.note(&format!("missing: {failure}")));
    session.note(&format!("wrote {} bytes to {}; review it before sharing", bytes.len(), file.display()));
    Ok(())
}

/// Returns a client for each replica. If the membership is unavailable, returns the configured endpoints and the error
/// instead.
fn sources(session: &Session) -> (Vec<(String, Result<HttpClient>)>, Option<String>) {
    match session.cluster() {
        Ok(cluster) => {
            let sources = cluster.replicas.iter().map(|it| (format!("replica-{}", it.id), session.client_of(it)));
            (sources.collect(), None)
        }
        Err(error) => {
            let endpoints = session.client.endpoints().iter().enumerate();
            let sources = endpoints.map(|(at, it)| (format!("endpoint-{}", at + 1), Ok(session.client.only(it))));
            (sources.collect(), Some(format!("replica list: {error}")))
        }
    }
}

/// Collects one replica's files, each with its content or the error that prevented fetching it.
fn collect(name: &str, client: &HttpClient, session: &Session) -> Vec<(String, Result<Vec<u8>>)> {
    let mut collected = Vec::new();
    let mut add = |file: &str, content| collected.push((format!("{name}/{file}"), content));
    let get = |request: Request| session.send_with(client, &session.quick(request));
    let bytes = |path: &[&str]| Ok(get(Request::get(path))?.read_all()?);
    add("cluster.json", bytes(&["v1", "cluster"]));
    add("version.json", bytes(&["version"]));
    add("readyz.txt", bytes(&["readyz"]));
    add("metrics.txt", bytes(&["metrics"]));
    match get(Request::get(&["v1", "admin", "debug"])).and_then(|response| Ok(response.json::<DebugInfo>()?)) {
        Ok(info) => {
            add("settings.txt", Ok(info.settings.into_bytes()));
            add("log.txt", Ok((info.log.join("\n") + "\n").into_bytes()));
        }
        Err(error) => add("settings.txt and log.txt", Err(error)),
    }
    let entries = get(Request::get(&["v1", "log"]).parameter("limit", ENTRIES));
    add("entries.json", entries.and_then(|response| Ok(json(&without_values(response.json()?)))));
    collected
}

/// Redacts user data: SQL values, idempotency keys, accounts and addresses.
fn without_values(mut page: LogPage) -> LogPage {
    for entry in &mut page.entries {
        for sql in &mut entry.sql {
            *sql = d3b::sql::without_values(sql, STATEMENT_BYTES_MAX);
        }
        entry.key = None;
        entry.account = None;
        entry.address = None;
    }
    page
}

fn append(tar: &mut tar::Builder<zstd::Encoder<'static, Vec<u8>>>, name: &str, content: &[u8]) -> std::io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_size(content.len() as u64);
    header.set_mode(0o600);
    header.set_mtime(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs());
    tar.append_data(&mut header, format!("d3b-debug/{name}"), content)
}
