//! The web console: `GET /` and the assets under `/console/`. They are embedded in the binary and load nothing from
//! other servers.

use std::sync::LazyLock;

use d3b::{ApiError, Code, Digest};
use hyper::StatusCode;
use hyper::header::IF_NONE_MATCH;
use warp::reply::{Reply, Response};

use super::context::{RequestContext, ResponseExt as _, respond};
use super::openapi::Binary;
use super::range;
use super::route::OCTET_STREAM;
use super::router::{Router, path};
use crate::Result;
use crate::auth::access::Permission::Nothing;

/// Content Security Policy: same-origin resources only. `blob:` is needed for images stored in a database.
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

struct ConsoleFile {
    name: &'static str,
    content_type: &'static str,
    content: &'static str,
    /// The entity tag, a digest of the content.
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
        "text/css; charset=utf-8": "chart.css" "cluster.css" "console.css" "database.css" "tables.css";
        "image/svg+xml": "icon.svg";
        "text/javascript; charset=utf-8":
            "accounts.js" "activity.js" "api.js" "branches.js" "chart.js" "cluster.js" "completion.js" "connect.js"
            "database.js" "databases.js" "ddl.js" "designer.js" "diagnostics.js" "diagram.js" "dom.js" "editor.js"
            "edits.js" "export.js" "grid.js" "history.js" "import.js" "layout.js" "listing.js" "log.js"
            "main.js" "media.js" "members.js" "metrics.js" "query.js" "results.js" "row.js" "rows.js"
            "schema.js" "session.js" "settings.js" "sheet.js" "sinks.js" "sql.js" "syntax.js" "tables.js" "timeline.js"
            "upload.js" "usage.js" "values.js";
    }
});

impl ConsoleFile {
    fn new(name: &'static str, content_type: &'static str, content: &'static str) -> ConsoleFile {
        ConsoleFile { name, content_type, content, tag: format!("\"sha256-{}\"", Digest::of(content.as_bytes())) }
    }
}

/// Serves the console to browsers. Other clients use this path for the original API, which does not support GET.
async fn page(ctx: &mut RequestContext) -> Result<Response> {
    if !ctx.accepted().any(|media_type| media_type == "text/html") {
        let detail = "GET / serves the web console and requires Accept: text/html";
        let hint = "open this URL in a browser; the API is under /v1 and is described by /openapi.json";
        return Err(ApiError::new(Code::MethodNotAllowed, detail).with_hint(hint));
    }
    Ok(file(PAGE.to_owned(), ctx).await?.with_header("vary", "accept"))
}

async fn file(name: String, ctx: &mut RequestContext) -> Result<Response> {
    let file = FILES.iter().find(|file| file.name == name);
    let file = file.ok_or_else(|| ApiError::new(Code::NotFound, "console asset not found"))?;
    let is_cached = ctx.header(&IF_NONE_MATCH)?.is_some_and(|tags| range::matches(tags, &file.tag));
    let response =
        if is_cached { StatusCode::NOT_MODIFIED.into_response() } else { respond(file.content_type, file.content) };
    Ok(response
        .with_header("etag", &file.tag)
        // Force revalidation so that assets from different versions are never mixed.
        .with_header("cache-control", "no-cache")
        .with_header("content-security-policy", POLICY)
        .with_header("x-content-type-options", "nosniff")
        .with_header("referrer-policy", "no-referrer")
        .with_header("cross-origin-opener-policy", "same-origin"))
}
