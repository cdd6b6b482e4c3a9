//! The `media` commands.

pub(super) mod get;
pub(super) mod put;

use d3b::api::{MediaInfo, MediaList, SlotResponse};
use d3b::client::{Request, Response};

use super::confirm;
use crate::cli::{self, ReadLevel};
use crate::error::{CliError, Result};
use crate::output::{Column, Listing, Output, cell, columns, fields, json, text};
use crate::session::Session;

/// Page size for listing files.
const PAGE: &str = "1000";

const COLUMNS: &[Column<MediaInfo>] = columns![file_id, size, "type" = |info| text(&info.r#type), slot, sha256,];

pub(super) fn list(db: &str, session: &Session, output: &mut Output) -> Result<()> {
    let mut listing = Listing::new(output, Some("media"), COLUMNS);
    let mut after: Option<String> = None;
    loop {
        let request = session.read(&["v1", "db", db, "media"]).parameter("limit", PAGE);
        let page: MediaList = session.fetch(&request.optional("after", after))?;
        page.media.iter().try_for_each(|info| listing.add(info))?;
        let Some(next) = page.next else { return listing.end() };
        after = Some(next);
    }
}

/// Builds a HEAD request for a file at the command's consistency level.
fn head(db: &str, file_id: &str, session: &Session) -> Request {
    let request = session.read(&["v1", "db", db, "media", file_id]).head_only();
    // Unlike other reads, media reads are not linearizable by default.
    request.optional("level", (session.settings.level == ReadLevel::Linearizable).then_some("linearizable"))
}

/// Builds a file's metadata from response headers.
fn from_headers(file_id: &str, response: &Response) -> Result<MediaInfo> {
    let missing = |name: &str| CliError::from(response.malformed(format!("missing {name} header")));
    Ok(MediaInfo {
        file_id: file_id.to_owned(),
        size: response.number("content-length").ok_or_else(|| missing("Content-Length"))?,
        sha256: response.digest().ok_or_else(|| missing("Repr-Digest"))?.to_string(),
        r#type: response.header("content-type").unwrap_or_default().to_owned(),
        slot: response.number("d3b-slot").ok_or_else(|| missing("D3b-Slot"))?,
    })
}

pub(super) fn info(arguments: &cli::MediaId, session: &Session, output: &mut Output) -> Result<()> {
    let response = session.send(&head(&arguments.db, &arguments.id, session))?;
    let info = from_headers(&arguments.id, &response)?;
    output.object(&json(&info), fields(&info, COLUMNS))
}

/// Deletes files one at a time, stopping at the first failure.
pub(super) fn delete(arguments: &cli::MediaDelete, session: &Session, output: &mut Output) -> Result<()> {
    let cli::MediaDelete { db, ids } = arguments;
    let what = match ids.as_slice() {
        [id] => format!("file {id} from {db}"),
        several => format!("{} files from {db}", several.len()),
    };
    confirm(session, &format!("delete {what}"))?;
    for id in ids {
        let Some(response) = session.delete(&["v1", "db", db, "media", id], db)? else { continue };
        let (SlotResponse { slot }, body) = response.json_and_bytes()?;
        let message = format!("{id} deleted at slot {slot}");
        output.change(&body, &message, vec![("file_id", text(id)), ("slot", cell(slot))])?;
    }
    Ok(())
}
