//! The `quota` and `limits` commands.

use d3b::api::limits::{LimitChanges, Limits};
use d3b::api::usage::{Quota, QuotaInfo, QuotaSetting};
use d3b::client::{Method, Request, Response};

use super::database::for_each;
use crate::cli;
use crate::error::{Result, usage};
use crate::output::{Output, cell, columns, escaped, fields, text};
use crate::session::{CATALOGUE, Session, print_error};

pub(super) fn run(arguments: &cli::Quota, session: &Session, output: &mut Output) -> Result<()> {
    let Some(db) = &arguments.db else { return run_default(arguments.size, session, output) };
    let Some(response) = send(&["v1", "db", db, "quota"], arguments.size, session)? else { return Ok(()) };
    let (quota, body): (QuotaInfo, _) = response.json_and_bytes()?;
    if let Some(warning) = &quota.warning {
        print_error(&format!("warning: {}", escaped(warning, false)));
    }
    output.object(&body, fields(&quota, columns!["size" = |quota| limit(quota.size), is_default, used]))
}

fn run_default(setting: Option<QuotaSetting>, session: &Session, output: &mut Output) -> Result<()> {
    if setting == Some(QuotaSetting::Default) {
        return Err(usage("the default quota must be a size, or unlimited"));
    }
    let Some(response) = send(&["v1", "quota"], setting, session)? else { return Ok(()) };
    let (quota, body): (Quota, _) = response.json_and_bytes()?;
    output.object(&body, vec![("size", limit(quota.size))])?;
    if !matches!(setting, Some(QuotaSetting::AtMost(_))) {
        return Ok(());
    }
    let mut over = Vec::new();
    for_each(session, None, |info| {
        over.extend(info.usage.quota.is_some_and(|quota| info.usage.stored() > quota).then_some(info.name));
        Ok(())
    })?;
    if !over.is_empty() {
        let names = super::some_names(&over);
        print_error(&format!("warning: writes that add data will fail in databases that exceed their quota: {names}"));
    }
    Ok(())
}

/// Reads or changes a quota. Returns `None` in a dry run.
fn send(path: &[&str], setting: Option<QuotaSetting>, session: &Session) -> Result<Option<Response>> {
    let db = if let ["v1", "db", db, _] = path { db } else { CATALOGUE };
    let size = match setting {
        None => return session.send(&session.read(path)).map(Some),
        Some(QuotaSetting::Default) => return session.delete(path, db),
        Some(QuotaSetting::Unlimited) => None,
        Some(QuotaSetting::AtMost(bytes)) => Some(bytes),
    };
    session.write(&session.change(Request::new(Method::PUT, path).json(&Quota { size }), db))
}

pub(super) fn limits(arguments: &cli::Limits, session: &Session, output: &mut Output) -> Result<()> {
    let cli::Limits { access, timeout_max, concurrency, rate, .. } = *arguments;
    let changes = LimitChanges { access, timeout_ms: timeout_max, concurrency, rate };
    let path = arguments.db.as_deref().map_or(vec!["v1", "limits"], |db| vec!["v1", "db", db, "limits"]);
    let db = arguments.db.as_deref().unwrap_or(CATALOGUE);
    let response = if changes == LimitChanges::default() {
        Some(session.send(&session.read(&path))?)
    } else {
        session.write(&session.change(Request::new(Method::PATCH, &path).json(&changes), db))?
    };
    let Some(response) = response else { return Ok(()) };
    let (limits, body): (Limits, _) = response.json_and_bytes()?;
    let shown = vec![
        ("access", text(limits.access.to_string())),
        ("timeout_ms", limit(limits.timeout_ms)),
        ("concurrency", limit(limits.concurrency)),
        ("rate", limit(limits.rate)),
    ];
    output.object(&body, shown)
}

fn limit(value: Option<u64>) -> d3b::Value {
    value.map_or_else(|| text("unlimited"), cell)
}
