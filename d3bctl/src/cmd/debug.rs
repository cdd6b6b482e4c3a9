//! The `debug bundle` command: collects diagnostics for a bug report in one file.

use std::path::Path;

use d3b::api::{DebugInfo, LogPage};
use d3b::client::Request;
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
    let mut failures = Vec::new();
    let sources: Vec<_> = match session.cluster() {
        Ok(cluster) => cluster.replicas.iter().map(|it| (format!("replica-{}", it.id), session.member(it))).collect(),
        Err(error) => {
            failures.push(format!("replica list: {error}"));
            let endpoints = (1..).zip(session.client.endpoints());
            endpoints.map(|(number, it)| (format!("endpoint-{number}"), Ok(session.only(it)))).collect()
        }
    };
    let collected = parallel_map(FAN_OUT, sources, |(name, replica)| match replica {
        Ok(replica) => collect(&name, &replica),
        Err(error) => vec![(name, Err(error))],
    });
    let mut tar = tar::Builder::new(zstd::Encoder::new(Vec::new(), 0).map_err(at(file))?);
    let mut append = |name: &str, content: &[u8]| {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(d3b::time::now_ms() / 1_000);
        tar.append_data(&mut header, format!("d3b-debug/{name}"), content).map_err(at(file))
    };
    for (name, content) in collected.into_iter().flatten() {
        match content {
            Ok(content) => append(&name, &content)?,
            Err(error) => failures.push(format!("{name}: {error}")),
        }
    }
    append("d3bctl.txt", format!("d3bctl {}\n", env!("CARGO_PKG_VERSION")).as_bytes())?;
    append("missing.txt", failures.iter().map(|failure| format!("{failure}\n")).collect::<String>().as_bytes())?;
    let bytes = tar.into_inner().and_then(zstd::Encoder::finish).map_err(at(file))?;
    target.write(&bytes)?;
    target.finish(&Expected::default())?;
    failures.iter().for_each(|failure| session.note(&format!("missing: {failure}")));
    session.note(&format!("wrote {} bytes to {}; review it before sharing", bytes.len(), file.display()));
    Ok(())
}

/// Collects one replica's files, each with its content or the error that prevented fetching it.
fn collect(name: &str, session: &Session) -> Vec<(String, Result<Vec<u8>>)> {
    let mut collected = Vec::new();
    let mut add = |file: &str, content| collected.push((format!("{name}/{file}"), content));
    let get = |request: Request| session.send(&session.quick(request));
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
