//! `/v1/db/{db}/import`: runs [`d3b_import`] for the web console, and finds the checkpoints of `d3bctl import`.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::api::RequestOutcome;
use d3b::api::log::{IMPORT_FILE_ID_BYTES, IMPORT_KEY};
use d3b::json::{Style, write_array};
use d3b::script::{INLINE_BYTES_MAX, ScriptText};
use d3b::{ApiError, Code, Counters, DatabaseName, IdempotencyKey, Value, ValueRef};
use d3b_import::{Batch, Diagnostic, ImportOptions, Insert, Plan, ROW_BYTES_MAX, ScriptPart, Source, TableColumn};
use d3b_replica::client::StreamContext;
use d3b_replica::{CancelToken, Services};
use futures_util::TryStreamExt as _;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::json;
use warp::reply::Response;

use super::{db, query};
use crate::api::context::{RequestContext, json};
use crate::api::openapi::AnyObject;
use crate::api::route::OCTET_STREAM;
use crate::api::router::{DatabaseRouter, WRITE, path};
use crate::api::statement;
use crate::server::body::upload;
use crate::server::memory::Memory;
use crate::{Result, bad_request};

/// Size limits for the [`ImportRequest`], the file and the resulting SQL.
const REQUEST_BYTES_MAX: u64 = 1 << 20;
const FILE_BYTES_MAX: u64 = 512 << 20;
const SCRIPT_BYTES_MAX: u64 = 2 << 30;
/// The SQL may be this many times as long as the body, plus the allowance. Names are repeated for each row.
const EXPANSION_MAX: usize = 32;
const SQL_ALLOWANCE_BYTES: usize = 16 << 20;
/// Each field is compared with all NULL markers.
const NULL_MARKERS_MAX: usize = 32;
/// The timeout for reading the file once is this, plus one second per MiB.
const PASS_TIMEOUT_MIN: Duration = Duration::from_secs(30);
/// The memory that is charged for an import: one batch, and this many copies of a row.
const BATCH_MEMORY_BYTES: usize = 16 << 20;
const ROW_COPIES: usize = 5;
/// How an import appears among the requests in progress.
const LISTED: &str = "read a file to import";
const PREVIEW_ROWS: usize = 6;
/// Longer values are abbreviated in a preview.
const PREVIEW_LENGTH_MAX: usize = 200;

pub(crate) fn routes(api: &mut DatabaseRouter) {
    api.post(path!("import"), WRITE, import, "Preview or import a file, for the web console")
        .without_timeout()
        .takes_as::<String>(OCTET_STREAM)
        .returns::<AnyObject>();
    api.get(path!("import"), WRITE, checkpoint, "Find the latest batch of an import, for d3bctl")
        .read_options()
        .returns::<RequestOutcome>();
}

#[derive(Deserialize, JsonSchema)]
struct CheckpointQuery {
    /// The hash of the file and the table
    file: String,
}

async fn checkpoint(db: DatabaseName, query: CheckpointQuery, ctx: &mut RequestContext) -> Result<Response> {
    // Padding keeps a short prefix from finding the keys of other clients.
    let prefix = format!("{IMPORT_KEY}{:0<IMPORT_FILE_ID_BYTES$}", query.file);
    let key = ctx.services().databases.latest_key(db.clone(), prefix, ctx.read_options()).await?;
    let key = key.ok_or_else(|| ApiError::new(Code::NotFound, "this file was not imported in the last 24 hours"))?;
    db::outcome(db, IdempotencyKey::new(key)?, ctx).await
}

/// The first line of the body. The file follows it.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ImportRequest {
    file: PathBuf,
    table: String,
    options: ImportOptions,
    /// The table's columns, unless it is new.
    existing: Vec<TableColumn>,
    /// Overrides the target of each column of the file.
    targets: Vec<Option<TableColumn>>,
    preview: bool,
}

async fn import(db: DatabaseName, ctx: &mut RequestContext) -> Result<Response> {
    let upload_max = ctx.shared.options.upload_max;
    let mut body = ctx.take_body()?;
    let charged = ctx.charged(&db).cloned();
    let mut spool = ctx.services().uploads.begin(charged.as_ref(), FILE_BYTES_MAX.min(upload_max)).await?;
    let mut size = 0;
    while let Some(chunk) = body.try_next().await? {
        size += chunk.len();
        spool.write(chunk).await?;
    }
    let (file, _charge) = spool.into_file().await?;
    // The pool for request bodies is too small for the longest row.
    let memory = ctx.result_memory();
    // An abandoned preview may still hold its share.
    let memory =
        memory.wait_for_more(BATCH_MEMORY_BYTES + ROW_COPIES * size.min(ROW_BYTES_MAX), ctx.deadline()).await?;
    let pass = PASS_TIMEOUT_MIN + Duration::from_secs(size as u64 >> 20);
    let row_sql = (2 * size).clamp(SQL_ALLOWANCE_BYTES, ROW_BYTES_MAX);
    let reads = Arc::clone(&ctx.services().reads);
    // Each step reads the file at most twice.
    let deadline = || Instant::now() + 2 * pass;

    let read = move |token: &CancelToken| {
        Ok(Import::read(file, Limits { token: token.clone(), pass, row_sql, _memory: memory }))
    };
    let mut import = reads.process_file(&db, LISTED, deadline(), read).await??;
    let notes = import.plan.settle(&import.source);
    if import.request.preview {
        return reads.process_file(&db, LISTED, deadline(), |token| Ok(import.resume(token).preview(notes))).await?;
    }
    notes.map_err(invalid)?;
    let services = Arc::clone(ctx.services());
    let bytes_max = SCRIPT_BYTES_MAX.min(upload_max).min((SQL_ALLOWANCE_BYTES + EXPANSION_MAX * size) as u64);
    let request = StreamContext::begin();
    let build = move |token: &CancelToken| {
        let import = import.resume(token);
        Ok((request.work(|| import.script(&services, charged.as_ref(), bytes_max)), import))
    };
    let (text, import) = reads.process_file(&db, LISTED, deadline(), build).await?;
    let error = match query::run_script(db.clone(), text?, Counters::default(), ctx).await {
        Err(error) => error,
        response => return response,
    };
    let unlocated = error.clone();
    let locate = |token: &CancelToken| Ok(import.resume(token).locate(error));
    Err(reads.process_file(&db, LISTED, deadline(), locate).await.unwrap_or(unlocated))
}

fn invalid(error: Diagnostic) -> ApiError {
    bad_request(format!("line {}: {}", error.line, error.reason))
}

/// Bounds the blocking work, which would otherwise outlive its request.
struct Limits {
    token: CancelToken,
    /// The timeout for reading the file once.
    pass: Duration,
    /// The maximum size of a row as SQL, in bytes. It depends on the size of the file, as the memory charge does.
    row_sql: usize,
    _memory: Memory,
}

impl Limits {
    fn observer(&self) -> impl Fn(&[u8]) -> io::Result<()> {
        let deadline = Instant::now() + self.pass;
        let is_cancelled = self.token.probe();
        move |_| {
            let is_over = is_cancelled() || Instant::now() > deadline;
            if is_over { Err(io::ErrorKind::TimedOut.into()) } else { Ok(()) }
        }
    }
}

/// A file after the first pass. Its methods block.
struct Import {
    request: ImportRequest,
    source: Source,
    plan: Plan,
    limits: Limits,
}

impl Import {
    fn read(mut file: File, limits: Limits) -> Result<Import> {
        let mut line = String::new();
        let read = BufReader::new((&file).take(REQUEST_BYTES_MAX)).read_line(&mut line);
        read.and_then(|length| file.seek(SeekFrom::Start(length as u64)))
            .map_err(|error| bad_request(format!("invalid request body: {error}")))?;
        let request: ImportRequest = statement::read(&line)?;
        if request.options.null.len() > NULL_MARKERS_MAX {
            return Err(bad_request(format!("an import can have at most {NULL_MARKERS_MAX} NULL markers")));
        }
        let source = Source::detect(file, &request.file, &request.options, &limits.observer()).map_err(invalid)?;
        let mut plan = Plan::read(&source, &request.table, &request.options, limits.observer()).map_err(invalid)?;
        if !request.options.create {
            plan.match_columns(&request.existing);
        }
        for (column, target) in plan.columns.iter_mut().zip(&request.targets) {
            column.target.clone_from(target);
        }
        Ok(Import { request, source, plan, limits })
    }

    /// Continues under the token of the next step.
    fn resume(mut self, token: &CancelToken) -> Import {
        self.limits.token = token.clone();
        self
    }

    fn inserts(&self) -> Result<impl Iterator<Item = Result<Insert, Diagnostic>>> {
        let rows = self.source.rows(self.limits.observer()).map_err(invalid)?;
        Ok(self.plan.inserts(rows).map(|row| row?.within(self.limits.row_sql)))
    }

    /// An error in `notes` is part of the preview, because the user needs the columns to correct it.
    fn preview(&self, notes: Result<Vec<Diagnostic>, Diagnostic>) -> Result<Response> {
        let plan = &self.plan;
        let mut first = Vec::new();
        for insert in self.inserts()?.take(PREVIEW_ROWS) {
            let Insert { columns, values, .. } = insert.map_err(invalid)?;
            let mut row = Vec::new();
            write_array(&mut row, &values.iter().map(abbreviated).collect::<Vec<_>>(), Style::default());
            // As a string, so that JavaScript does not round the numbers.
            first.push(json!({ "columns": columns, "values": String::from_utf8_lossy(&row) }));
        }
        let columns =
            plan.columns.iter().map(|it| json!({ "name": it.name, "inferred": it.inferred(), "target": it.target }));
        Ok(json(&json!({
            "rows": plan.rows,
            "delimiter": self.source.delimiter(),
            "columns": Vec::from_iter(columns),
            "first": first,
            "create": self.request.options.create.then(|| plan.create()),
            "insert": plan.insert_sql(&Vec::from_iter(0..plan.columns.len()), &["..."]),
            "notes": notes.as_ref().ok(),
            "error": notes.as_ref().err(),
        })))
    }

    /// Returns the statements before the inserts. Foreign keys are deferred, because a row may reference a later one.
    fn preamble(&self) -> impl Iterator<Item = String> {
        let create = self.request.options.create.then(|| self.plan.create());
        ["BEGIN", "PRAGMA defer_foreign_keys = ON"].map(str::to_owned).into_iter().chain(create)
    }

    fn batches(&self) -> Result<impl Iterator<Item = Result<Vec<ScriptPart>>>> {
        let mut inserts = self.inserts()?;
        let batches = std::iter::repeat_with(move || Batch::read_script(&mut inserts, &self.plan).map_err(invalid));
        Ok(batches.take_while(|batch| !batch.as_ref().is_ok_and(Vec::is_empty)))
    }

    /// Builds the script, in the blob store if it is too long for the log.
    fn script(&self, services: &Services, charged: Option<&DatabaseName>, bytes_max: u64) -> Result<ScriptText> {
        let mut start: String = self.preamble().map(|sql| sql + ";\n").collect();
        let inserts = self.batches()?.map(|batch| Ok(batch?.into_iter().map(|part| part.sql + ";\n").collect()));
        let mut rest = inserts.chain([Result::<String>::Ok("COMMIT;\n".to_owned())]);
        while start.len() as u64 <= INLINE_BYTES_MAX {
            let Some(text) = rest.next() else { return Ok(ScriptText::Inline(start.into())) };
            start.push_str(&text?);
        }
        let chunks =
            futures_util::stream::iter(std::iter::once(Ok(start)).chain(rest).map(|text| text.map(Into::into)));
        let store = async { upload(chunks, services, charged, bytes_max).await?.finish().await };
        tokio::runtime::Handle::current().block_on(store).map(ScriptText::Blob).map_err(|error| match error.code {
            Code::TooLarge => {
                ApiError::new(Code::TooLarge, format!("the statements for this file exceed {bytes_max} bytes"))
                    .with_hint("use d3bctl import, or shorter table and column names")
            }
            _ => error,
        })
    }

    /// Replaces an error's location in the script with its lines in the file.
    fn locate(&self, error: ApiError) -> ApiError {
        let index = error.statement.and_then(|index| (index as usize).checked_sub(self.preamble().count()));
        let part = index.and_then(|index| self.batches().ok()?.map_while(Result::ok).flatten().nth(index));
        let lines = match part.map(|part| part.lines.into_inner()) {
            Some((first, last)) if first < last => format!("lines {first} to {last}: "),
            Some((line, _)) => format!("line {line}: "),
            None => String::new(),
        };
        ApiError { detail: lines + &error.detail, statement: None, line: None, offset: None, ..error }
    }
}

fn abbreviated(value: &Value) -> ValueRef<'_> {
    match value {
        Value::Text(text) => ValueRef::Text(d3b::shortened(text, PREVIEW_LENGTH_MAX).into()),
        Value::Blob(bytes) if bytes.len() > PREVIEW_LENGTH_MAX => {
            ValueRef::Text(format!("BLOB of {} bytes", bytes.len()).into())
        }
        other => other.as_ref(),
    }
}
