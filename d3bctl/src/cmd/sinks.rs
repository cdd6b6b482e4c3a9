//! The `sink` commands, which manage webhooks for change data capture.

use std::collections::BTreeMap;
use std::path::Path;

use d3b::Code;
use d3b::api::ByteSize;
use d3b::api::sinks::{SinkChanged, SinkInfo, SinkList, SinkPause};
use d3b::client::{Method, Request, Response};
use d3b::sink::SinkTarget;

use crate::cli::{Format, SinkAdd, SinkCommand, SinkId};
use crate::error::{Exit, Result, at, usage};
use crate::output::{Column, Output, columns, fields, text};
use crate::session::{CATALOGUE, Session};

const TABLE: &[Column<SinkInfo>] =
    columns![id, db, table, url, state, "backlog" = |it| text(ByteSize(it.backlog_bytes).to_string()), gaps, problem,];

const ALL: &[Column<SinkInfo>] =
    columns![id, db, table, url, format, signed, state, next, backlog_bytes, backlog_since, gaps, problem,];

pub(super) fn run(command: &SinkCommand, session: &Session, output: &mut Output) -> Result<()> {
    let change = |request| session.write(&session.change(request, CATALOGUE));
    let request = |method, id: &u64| Request::new(method, &["v1", "sinks", &id.to_string()]);
    let pause = |id, paused| change(request(Method::PATCH, id).json(&SinkPause { paused }));
    match command {
        SinkCommand::Add(arguments) => report(add(arguments, session)?, "added", output),
        SinkCommand::List { db } => {
            let request = session.read(&["v1", "sinks"]).optional("db", db.as_ref());
            let (list, body): (SinkList, _) = session.send(&request)?.json_and_bytes()?;
            output.list(&body, if output.format() == Format::Table { TABLE } else { ALL }, &list.sinks)
        }
        SinkCommand::Pause(SinkId { id }) => report(pause(id, true)?, "paused", output),
        SinkCommand::Resume(SinkId { id }) => report(pause(id, false)?, "resumed", output),
        SinkCommand::Remove(SinkId { id }) => report(change(request(Method::DELETE, id))?, "removed", output),
    }
}

fn add(arguments: &SinkAdd, session: &Session) -> Result<Option<Response>> {
    let SinkAdd { db, url, format, table, headers, secret_file, receiver_ca } = arguments;
    let target = SinkTarget {
        url: url.clone(),
        format: *format,
        table: table.clone(),
        headers: read_headers(headers)?,
        secret: secret_file.as_deref().map(read).transpose()?,
        ca: receiver_ca.as_deref().map(read).transpose()?,
    };
    let request = session.change(Request::post(&["v1", "db", db, "sinks"]).json(&target), db);
    // Omit the body from the curl command, because it contains secrets.
    match session.write_with(&request, &["-d", "@-"]) {
        Err(error) if error.is(Code::Exists) => Err(Exit::Conflict.with_hint(error, "see d3bctl sink list")),
        sent => sent,
    }
}

fn read_headers(arguments: &[String]) -> Result<BTreeMap<String, String>> {
    let mut headers = BTreeMap::new();
    for argument in arguments {
        let lines = argument.strip_prefix('@').map_or_else(|| Ok(argument.clone()), |file| read(Path::new(file)))?;
        for line in lines.lines().filter(|line| !line.trim().is_empty()) {
            let (name, value) = line.split_once(':').ok_or(usage("headers must have the form NAME: VALUE"))?;
            if headers.insert(name.trim().to_ascii_lowercase(), value.trim().to_owned()).is_some() {
                return Err(usage(format!("duplicate header {name}")));
            }
        }
    }
    Ok(headers)
}

fn read(file: &Path) -> Result<String> {
    Ok(std::fs::read_to_string(file).map_err(at(file))?.trim().to_owned())
}

fn report(response: Option<Response>, verb: &str, output: &mut Output) -> Result<()> {
    let Some(response) = response else { return Ok(()) };
    let (changed, body): (SinkChanged, _) = response.json_and_bytes()?;
    output.change(&body, &format!("{verb} sink {}", changed.id), fields(&changed, columns![id, slot]))
}
