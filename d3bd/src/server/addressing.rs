//! Finds the database that a client of libsql means: by the path of its URL, by the host name, or the default one.

use d3b::{ApiError, Code, DatabaseName};
use hyper::header::{HOST, SEC_WEBSOCKET_KEY};
use hyper::{HeaderMap, Method, Uri};

/// Where the databases of URLs without a path come from.
#[derive(Debug, Clone, Default)]
pub struct Addressing {
    /// With `db.example`, the host `shop.db.example` is the database `shop`. In lower case.
    pub domain: Option<String>,
    /// The database of all other hosts.
    pub default_database: Option<DatabaseName>,
}

impl Addressing {
    /// The URI under which the table of routes has a request of a client of libsql. `None` for other requests: empty segments
    /// stay errors there, because `DELETE /v1/db/$UNSET/changes` must not drop the database `changes`.
    ///
    /// # Errors
    /// The request names no database, or asks for a route of libsql-server that d3b lacks.
    pub(crate) fn resolve(&self, method: &Method, uri: &Uri, headers: &HeaderMap) -> Result<Option<Uri>, ApiError> {
        // No path of these clients has more than five.
        let mut first = [""; 6];
        let segments = uri.path().split('/').filter(|segment| !segment.is_empty());
        let count = first.iter_mut().zip(segments).map(|(place, segment)| *place = segment).count();
        let has_empty = uri.path().as_bytes().windows(2).any(|pair| pair == b"//");
        let is_post = method == Method::POST;
        let of_root = |rest: &[&str]| {
            let db = match self.of_host(uri, headers) {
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
            // A client has resolved a relative URL. `/v1/db/v1/batch` is a route of the database `v1`.
            ["v1", "db", rest @ ..] if is_hrana(rest) && matches!(rest, [_, last] if *last != "batch") => {
                let detail = "the client has dropped the name of the database from its URL";
                let hint = "end the URL with a slash: http://HOST:PORT/v1/db/DATABASE/";
                return Err(ApiError::new(Code::NotFound, detail).with_hint(hint));
            }
            ["v1", "db", _, "health"] | ["health"] => "/readyz".to_owned(),
            ["v1", "db", _, "dump"] | ["dump"] => {
                let problem = ApiError::new(Code::NotFound, "this server makes no dumps");
                return Err(problem.with_hint("d3bctl dump DATABASE makes one"));
            }
            ["v1", "db", _, "version"] => "/version".to_owned(),
            // At other hosts, `POST /` is also the original API, and the body decides.
            [] if wants_websocket(method, headers) || (is_post && self.of_host(uri, headers).is_some()) => {
                of_root(&[])?
            }
            rest if is_hrana(rest) => of_root(rest)?,
            _ => return Ok(None),
        };
        Ok(uri.query().map_or_else(|| path.parse(), |query| format!("{path}?{query}").parse()).ok())
    }

    fn of_host(&self, uri: &Uri, headers: &HeaderMap) -> Option<String> {
        let domain = self.domain.as_deref()?;
        let host = uri.host().or_else(|| headers.get(HOST)?.to_str().ok()?.split(':').next())?;
        subdomain(host, domain)
    }
}

/// What a host name has before a domain, in lower case.
pub(crate) fn subdomain(host: &str, domain: &str) -> Option<String> {
    let host = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
    Some(host.strip_suffix(domain)?.strip_suffix('.')?.to_owned())
}

/// Whether clients of Hrana append these segments to the URL of a database.
fn is_hrana(segments: &[&str]) -> bool {
    matches!(
        segments,
        ["v1" | "v2" | "v3" | "v3-protobuf"]
            | ["v1", "execute" | "batch"]
            | ["v2" | "v3" | "v3-protobuf", "pipeline" | "cursor"]
    )
}

/// Also true if a proxy has removed `Upgrade`, so that the refusal can say that.
pub(crate) fn wants_websocket(method: &Method, headers: &HeaderMap) -> bool {
    method == Method::GET && headers.contains_key(SEC_WEBSOCKET_KEY)
}

pub(crate) fn no_database() -> ApiError {
    ApiError::new(Code::NotFound, "the URL names no database").with_hint(
        "use http://HOST:PORT/v1/db/DATABASE/; if the client drops the path, start d3bd with --domain or --default-database",
    )
}
