//! The `media get` command: downloads one file, or every file returned by a query.
//!
//! The first request, a HEAD or the query, is linearizable. It guarantees that the responding replica is up to date, so
//! the files can then be downloaded from it with plain GETs.

use std::path::{Path, PathBuf};
use std::time::Duration;

use d3b::Value;
use d3b::client::{ClientError, Endpoint, Request, Response};
use d3b::sync::parallel_map;
use itertools::Itertools as _;

use super::{from_headers, head};
use crate::cli::MediaGet;
use crate::error::{CliError, Result, at, usage};
use crate::output::progress::{self, ProgressBar};
use crate::session::{Session, print_error};
use crate::sql::arguments::statement;
use crate::sql::results::ResultReader;
use crate::transfer::names::file_name;
use crate::transfer::{Expected, OutputFile, default_target, digest_rest, is_standard_stream};

/// Number of concurrent downloads.
const PARALLEL: usize = 4;
/// Default timeout per file. The replica may first have to fetch it from a peer.
const GET_WAIT: Duration = Duration::from_secs(30);

pub(in crate::cmd) fn run(get: &MediaGet, session: &Session) -> Result<()> {
    if let Some(sql) = &get.all {
        let directory = get.dir.as_ref().ok_or(usage("--all requires --dir"))?;
        return fetch_all(get, &statement(sql)?, directory, session);
    }
    let id = get.id.as_deref().unwrap_or_default();
    let path = match (&get.dir, &get.file) {
        (Some(directory), _) => {
            std::fs::create_dir_all(directory).map_err(at(directory))?;
            directory.join(file_name(id))
        }
        (None, Some(file)) if get.resume && is_standard_stream(file) => {
            return Err(usage("--continue requires a file, not standard output"));
        }
        (None, Some(file)) => file.clone(),
        (None, None) if get.resume => PathBuf::from(file_name(id)),
        (None, None) => default_target(PathBuf::from(file_name(id)))?,
    };
    let mut session = session.clone();
    let mut others = session.client.endpoints().len() - 1;
    let length = loop {
        let response = session.send(&head(&get.db, id, &session))?;
        let expected = announced(id, &response)?;
        let progress = progress::bytes(&session.settings, format!("fetching {id}"), expected.size);
        let file = FetchedFile { db: &get.db, id, path: &path, resume: get.resume, expected: Some(expected) };
        match file.fetch(&session.only(response.endpoint()), &progress) {
            // Every replica has the same bytes, so fail over.
            Err(error) if others > 0 && !is_standard_stream(&path) && is_connection_error(&error) => {
                others -= 1;
                session.client = session.client.avoiding(response.endpoint());
            }
            length => break length?,
        }
    };
    session.note(&format!("{id}: {length} bytes in {}", path.display()));
    Ok(())
}

/// Returns the size and digest from a HEAD response, which must include both.
fn announced(id: &str, response: &Response) -> Result<Expected> {
    from_headers(id, response).map(|_| Expected::of(response))
}

fn is_connection_error(error: &CliError) -> bool {
    matches!(
        error,
        CliError::Client(ClientError::Interrupted { .. } | ClientError::Unreachable(_) | ClientError::Timeout(_))
    )
}

/// A file to download from an up-to-date replica.
struct FetchedFile<'a> {
    db: &'a str,
    id: &'a str,
    path: &'a Path,
    /// Whether to resume an earlier download.
    resume: bool,
    /// The size and digest from a linearizable request, or `None` if only the ID is known.
    expected: Option<Expected>,
}

impl FetchedFile<'_> {
    /// Downloads the file and returns its length.
    fn fetch(&self, session: &Session, progress: &ProgressBar) -> Result<u64> {
        if let Some(expected) = self.expected.filter(|_| self.resume)
            && self.is_complete(&expected, progress)?
        {
            return Ok(expected.size.unwrap_or_default());
        }
        let mut target =
            if self.resume { OutputFile::resume(self.path, progress)? } else { OutputFile::create(self.path)? };
        let size = self.expected.and_then(|expected| expected.size);
        if size.is_some_and(|size| target.length() > size) {
            target.restart()?;
        }
        let begin = target.length();
        // Fully downloaded, but not yet verified.
        if begin > 0 && size == Some(begin) {
            return target.finish(&self.expected.unwrap_or_default());
        }
        let request = Request::get(&["v1", "db", self.db, "media", self.id]);
        let mut request = request.waiting(session.settings.wait_or(GET_WAIT), false);
        if begin > 0 {
            request = request.header("range", format!("bytes={begin}-"));
            if let Some(digest) = self.expected.and_then(|expected| expected.digest) {
                request = request.header("if-range", format!("\"sha256-{digest}\""));
            }
        }
        let mut response = session.send(&request)?;
        let digest = response.digest();
        let expected = self.expected.unwrap_or(Expected::of(&response));
        if digest.is_some() && digest != expected.digest {
            return Err(CliError::corrupt("the file was replaced during the download"));
        }
        if begin > 0 && response.status() != 206 {
            target.restart()?;
        }
        target.receive(&mut response, progress)?;
        target.finish(&expected)
    }

    /// Returns true if an earlier download already completed the file.
    fn is_complete(&self, expected: &Expected, progress: &ProgressBar) -> Result<bool> {
        let length = std::fs::metadata(self.path).ok().filter(std::fs::Metadata::is_file).map(|file| file.len());
        if length.is_none() || length != expected.size {
            return Ok(false);
        }
        let mut file = std::fs::File::open(self.path).map_err(at(self.path))?;
        let hasher = digest_rest(&mut file, progress).map_err(at(self.path))?;
        Ok(expected.check(hasher).is_ok())
    }
}

/// Downloads every file whose ID the query returns.
fn fetch_all(get: &MediaGet, sql: &str, directory: &Path, session: &Session) -> Result<()> {
    let (ids, endpoint) = ids_of(&get.db, sql, session)?;
    std::fs::create_dir_all(directory).map_err(at(directory))?;
    let session = &session.only(&endpoint);
    let count = ids.len();
    let progress = progress::items(&session.settings, format!("fetching files of {}", get.db), count as u64);
    let fetch = |id: &str| {
        // Resuming needs the file's size and digest.
        let head = session.local(&["v1", "db", &get.db, "media", id]).head_only();
        let expected = if get.resume { Some(announced(id, &session.send(&head)?)?) } else { None };
        let file = FetchedFile { db: &get.db, id, path: &directory.join(file_name(id)), resume: get.resume, expected };
        file.fetch(session, &ProgressBar::hidden())
    };
    let failures = parallel_map(PARALLEL, &ids, |id| {
        let failure = fetch(id).err().map(|error| (id, error));
        progress.inc(1);
        failure
    });
    drop(progress);
    let failures: Vec<_> = failures.into_iter().flatten().collect();
    for (id, error) in &failures {
        print_error(&format!("{id}: {error}"));
    }
    session.note(&format!("{} of {count} files in {}", count - failures.len(), directory.display()));
    let Some((_, first)) = failures.first() else { return Ok(()) };
    let cause = format!("failed to download {} of {count} files", failures.len());
    let hint = Some("rerun the command with --continue to download only the missing files".to_owned());
    Err(CliError::Failed { code: first.exit_code(), cause, hint })
}

/// Returns the distinct IDs in a query's first column, and the endpoint that responded.
fn ids_of(db: &str, sql: &str, session: &Session) -> Result<(Vec<String>, Endpoint)> {
    let mut result = ResultReader::select(session, db, sql)?;
    let id_of = |row: Vec<Value>| match row.into_iter().next()? {
        Value::Null => None,
        Value::Text(text) => Some(text),
        Value::Integer(integer) => Some(integer.to_string()),
        Value::Real(real) => Some(format!("{real:?}")),
        Value::Blob(bytes) | Value::RawText(bytes) => Some(String::from_utf8_lossy(&bytes).into_owned()),
    };
    let ids = result.rows().process_results(|rows| rows.filter_map(id_of).unique().collect())?;
    Ok((ids, result.response().endpoint().clone()))
}
