//! The web console: `GET /` for a browser, and the files below `/console/`. They are part of the program, and load nothing
//! from other servers.

use std::sync::LazyLock;

use d3b::{ApiError, Code, Digest};
use hyper::StatusCode;
use hyper::header::IF_NONE_MATCH;
use warp::reply::{Reply, Response};

use super::context::{Call, respond, set_header};
use super::openapi::Binary;
use super::range;
use super::route::OCTET_STREAM;
use super::router::{Router, path};
use crate::auth::access::Permission::Nothing;

/// Allows the page only what comes from this server. `blob:` is for images that a database holds.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' blob:; connect-src 'self'; \
                      form-action 'none'; base-uri 'none'; frame-ancestors 'none'; \
                      require-trusted-types-for 'script'; trusted-types 'none'";

const PAGE: &str = "index.html";

pub(super) fn routes(api: &mut Router) {
    api.get(path!(), Nothing, page, "Open the web console").lenient().returns_as::<String>("text/html");
    api.get(path!("console" / { file: String }), Nothing, file, "Get a web console asset")
        .lenient()
        .returns_as::<Binary>(OCTET_STREAM);
}

/// A file of the console.
struct ConsoleFile {
    name: &'static str,
    content_type: &'static str,
    content: &'static str,
    /// Digest of the content, as an entity tag.
    tag: String,
}

macro_rules! files {
    ($($content_type:literal: $($name:literal)+;)+) => {
        vec![$($(ConsoleFile::new($name, $content_type, include_str!(concat!("../../console/", $name))),)+)+]
    };
}

static FILES: LazyLock<Vec<ConsoleFile>> = LazyLock::new(|| {
    files! {
        "text/html; charset=utf-8": "index.html";
        "text/css; charset=utf-8": "chart.css" "cluster.css" "console.css" "tables.css";
        "image/svg+xml": "icon.svg";
        "text/javascript; charset=utf-8":
            "accounts.js" "api.js" "chart.js" "cluster.js" "completion.js" "csv.js" "curves.js" "database.js"
            "databases.js" "dom.js" "editor.js" "edits.js" "export.js" "grid.js" "history.js" "import.js" "listing.js"
            "log.js" "main.js" "media.js" "members.js" "mistake.js" "query.js" "results.js" "row.js" "rows.js"
            "schema.js" "session.js" "sheet.js" "sql.js" "syntax.js" "tables.js" "timeline.js" "upload.js"
            "values.js";
    }
});

impl ConsoleFile {
    fn new(name: &'static str, content_type: &'static str, content: &'static str) -> ConsoleFile {
        ConsoleFile { name, content_type, content, tag: format!("\"sha256-{}\"", Digest::of(content.as_bytes())) }
    }
}

/// The page, if a browser asks. Other clients of this path want the original API, which has no GET.
async fn page(call: &mut Call) -> Result<Response, ApiError> {
    if !call.accepted().any(|media_type| media_type == "text/html") {
        return Err(ApiError::new(Code::MethodNotAllowed, "this path has a page for browsers only")
            .with_hint("open it in a browser; the API is below /v1, and /openapi.json describes it"));
    }
    let mut response = file(PAGE.to_owned(), call).await?;
    set_header(&mut response, "vary", "accept");
    Ok(response)
}

async fn file(name: String, call: &mut Call) -> Result<Response, ApiError> {
    let file = FILES.iter().find(|file| file.name == name);
    let file = file.ok_or_else(|| ApiError::new(Code::NotFound, "the console has no such file"))?;
    let known = call.header(&IF_NONE_MATCH)?.is_some_and(|tags| range::matches(tags, &file.tag));
    let mut response = if known {
        StatusCode::NOT_MODIFIED.into_response()
    } else {
        respond(StatusCode::OK, file.content_type, file.content)
    };
    set_header(&mut response, "etag", &file.tag);
    // The browser asks each time, so that the files of two versions are never mixed.
    set_header(&mut response, "cache-control", "no-cache");
    set_header(&mut response, "content-security-policy", POLICY);
    set_header(&mut response, "x-content-type-options", "nosniff");
    set_header(&mut response, "referrer-policy", "no-referrer");
    set_header(&mut response, "cross-origin-opener-policy", "same-origin");
    Ok(response)
}
