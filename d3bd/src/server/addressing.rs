//! Resolves the database that a libsql or Electric client addresses: from the URL path, the host name, or the configured default.

use d3b::{ApiError, Code, DatabaseName};
use hyper::header::{HOST, SEC_WEBSOCKET_KEY};
use hyper::{HeaderMap, Method, Uri};

use crate::Result;

/// The path of Electric's shape route.
pub(crate) const SHAPE_PATH: &str = "/v1/shape";

/// Maps URLs without a database path to a database.
#[derive(Debug, Clone, Default)]
pub struct Addressing {
    /// The base domain, in lowercase. With `db.example`, the host `shop.db.example` selects the database `shop`.
    pub domain: Option<String>,
    /// The database for all other hosts.
    pub default_database: Option<DatabaseName>,
}

impl Addressing {
    /// Rewrites such a client's URI to the canonical route. Returns `None` for other requests, whose empty segments
    /// must remain errors: `DELETE /v1/db/$UNSET/changes` must not drop the database `changes`.
    ///
    /// # Errors
    ///
    /// Fails if the request does not identify a database, or uses a libsql-server route that d3b does not implement.
    pub(crate) fn resolve(&self, method: &Method, uri: &Uri, headers: &HeaderMap) -> Result<Option<Uri>> {
        // libsql paths have at most five segments.
        let mut first = [""; 6];
        let segments = uri.path().split('/').filter(|segment| !segment.is_empty());
        let count = first.iter_mut().zip(segments).map(|(target, segment)| *target = segment).count();
        let has_empty = uri.path().as_bytes().windows(2).any(|pair| pair == b"//");
        let is_post = method == Method::POST;
        let path_for_host = |rest: &[&str]| {
            let db = match self.database_from_host(uri, headers) {
                Some(name) => DatabaseName::new(name)?,
                None => self.default_database.clone().ok_or_else(no_database)?,
            };
            Ok::<_, ApiError>(format!("/v1/db/{}/{}", db.in_path(), rest.join("/")))
        };
        let path = match &first[..count] {
            ["v1", "db", ..] if has_empty && uri.path().contains("/v1/db//") => return Ok(None),
            ["v1", "db", _, rest @ ..] if is_hrana(rest) && !has_empty => return Ok(Some(uri.clone())),
            ["v1", "db", db, rest @ ..] if is_hrana(rest) => format!("/v1/db/{db}/{}", rest.join("/")),
            ["v1", "db", db] if is_post || wants_websocket(method, headers) => format!("/v1/db/{db}"),
            // The client resolved a relative URL and lost the last segment. `/v1/db/v1/batch` is a valid route for a
            // database named `v1`.
            ["v1", "db", rest @ ..] if is_hrana(rest) && matches!(rest, [_, last] if *last != "batch") => {
                let detail = "the client dropped the database name from the URL";
                let hint = "end the URL with a slash: http://HOST:PORT/v1/db/DATABASE/";
                return Err(ApiError::new(Code::NotFound, detail).with_hint(hint));
            }
            // Electric's examples append `/v1/shape` to a base URL.
            ["v1", "db", db, "v1", "shape"] if uri.path().ends_with(SHAPE_PATH) => format!("/v1/db/{db}/shape"),
            ["v1", "shape"] if uri.path().ends_with(SHAPE_PATH) => path_for_host(&["shape"])?,
            ["v1", "db", _, "health"] | ["health"] => "/readyz".to_owned(),
            ["v1", "db", _, "dump"] | ["dump"] => {
                let error = ApiError::new(Code::NotFound, "dumps are not supported over HTTP");
                return Err(error.with_hint("use d3bctl dump DATABASE"));
            }
            ["v1", "db", _, "version"] => "/version".to_owned(),
            // On other hosts, `POST /` also serves the original API, and the body determines which is meant.
            [] if wants_websocket(method, headers) || (is_post && self.database_from_host(uri, headers).is_some()) => {
                path_for_host(&[])?
            }
            rest if is_hrana(rest) => path_for_host(rest)?,
            _ => return Ok(None),
        };
        Ok(uri.query().map_or_else(|| path.parse(), |query| format!("{path}?{query}").parse()).ok())
    }

    fn database_from_host(&self, uri: &Uri, headers: &HeaderMap) -> Option<String> {
        let domain = self.domain.as_deref()?;
        let host = uri.host().or_else(|| headers.get(HOST)?.to_str().ok()?.split(':').next())?;
        subdomain(host, domain)
    }
}

/// Returns the lowercased part of `host` that precedes `domain`.
pub(crate) fn subdomain(host: &str, domain: &str) -> Option<String> {
    let host = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
    Some(host.strip_suffix(domain)?.strip_suffix('.')?.to_owned())
}

/// Whether Hrana clients append these segments to a database URL.
fn is_hrana(segments: &[&str]) -> bool {
    matches!(
        segments,
        ["v1" | "v2" | "v3" | "v3-protobuf"]
            | ["v1", "execute" | "batch"]
            | ["v2" | "v3" | "v3-protobuf", "pipeline" | "cursor"]
    )
}

/// Whether this is a WebSocket handshake. Also true if a proxy stripped `Upgrade`, so that the error can point that
/// out.
pub(crate) fn wants_websocket(method: &Method, headers: &HeaderMap) -> bool {
    method == Method::GET && headers.contains_key(SEC_WEBSOCKET_KEY)
}

pub(crate) fn no_database() -> ApiError {
    ApiError::new(Code::NotFound, "the URL does not specify a database").with_hint(
        "use http://HOST:PORT/v1/db/DATABASE/; if the client drops the path, start d3bd with --domain or --default-database",
    )
}
