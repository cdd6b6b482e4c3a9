//! Posts requests to the receiver of a sink, over one connection that is kept.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use d3b::ApiError;
use d3b::sink::{SinkFormat, SinkTarget};
use d3b::tls::ClientTls;
use data_encoding::BASE64;
use hmac::{Hmac, KeyInit as _, Mac as _};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{CONTENT_TYPE, HOST, HeaderName, HeaderValue, RETRY_AFTER, USER_AGENT};
use hyper::{HeaderMap, Method, Request, Response, Uri};
use hyper_util::rt::TokioIo;
use sha2::Sha256;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tokio_util::either::Either;
use tokio_util::task::AbortOnDropHandle;

use crate::server::error::bad_request;

/// How long a receiver may take until the head of its answer, with the time to connect.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// The body of an answer means nothing. If it is longer or later than this, the connection is closed.
const ANSWER_BYTES_MAX: usize = 64 << 10;
const ANSWER_BODY_TIMEOUT: Duration = Duration::from_millis(200);
/// The most bytes that URL, table, headers, secret and certificates of a sink may have together.
const TARGET_BYTES_MAX: usize = 16 << 10;
/// A longer part of a path is not shown: many services put a secret there.
const SHOWN_SEGMENT_MAX: usize = 15;
/// Headers that a sink sets by itself, or that would change how a request is read.
const RESERVED: [&str; 8] =
    ["host", "connection", "content-length", "content-encoding", "transfer-encoding", "te", "upgrade", "expect"];

/// Each search for an address takes a thread, and cannot be cancelled. So a name server that hangs must not get all threads.
static LOOKUPS: Semaphore = Semaphore::const_new(64);

static PUBLIC_CAS: LazyLock<Arc<ClientConfig>> =
    LazyLock::new(|| ClientTls::default().config().expect("the default reads no file"));

/// The receiver of a sink.
pub(crate) struct Webhook {
    /// Without the brackets of an IPv6 address.
    host: String,
    port: u16,
    /// With the query.
    path: Uri,
    tls: Option<(TlsConnector, ServerName<'static>)>,
    headers: HeaderMap,
    signer: Option<Hmac<Sha256>>,
    connection: Option<WebhookConnection>,
}

/// Dropping it closes the connection.
struct WebhookConnection {
    sender: SendRequest<Full<Bytes>>,
    _driver: AbortOnDropHandle<hyper::Result<()>>,
}

/// Why the receiver has not acknowledged a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SendFailure {
    /// It has no secret and no text of the receiver, and is the same for each attempt that fails in the same way.
    pub problem: String,
    /// How long the receiver has asked to wait.
    pub retry_after: Option<Duration>,
}

impl From<String> for SendFailure {
    fn from(problem: String) -> SendFailure {
        SendFailure { problem, retry_after: None }
    }
}

impl From<ApiError> for SendFailure {
    fn from(problem: ApiError) -> SendFailure {
        problem.detail.into()
    }
}

impl Webhook {
    /// Checks a target. Does not connect.
    ///
    /// # Errors
    /// `bad-request`, which repeats no secret.
    pub(crate) fn new(target: &SinkTarget) -> Result<Webhook, ApiError> {
        let SinkTarget { url, format, table, headers, secret, ca } = target;
        let texts =
            [table, secret, ca].into_iter().flatten().chain([url]).chain(headers.keys()).chain(headers.values());
        if texts.map(String::len).sum::<usize>() > TARGET_BYTES_MAX {
            return Err(bad_request(format!("the settings of a sink have at most {TARGET_BYTES_MAX} bytes")));
        }
        let bad_url = || bad_request("that is not the URL of a receiver").with_hint("write https://HOST[:PORT]/PATH");
        let url: Uri = url.parse().map_err(|_| bad_url())?;
        let (Some(scheme @ ("http" | "https")), Some(authority)) = (url.scheme_str(), url.authority()) else {
            return Err(bad_url());
        };
        if authority.as_str().contains('@') {
            return Err(bad_request("the URL of a receiver has no account or password")
                .with_hint("send them in a header: Authorization: Basic ..."));
        }
        let host = authority.host().trim_matches(['[', ']']).to_owned();
        let name = ServerName::try_from(host.clone()).map_err(|_| bad_url())?;
        let port = match (authority.as_str() == authority.host(), scheme) {
            (true, "http") => 80,
            (true, _) => 443,
            (false, _) => authority.port_u16().ok_or_else(bad_url)?,
        };
        let tls = match (scheme, ca) {
            ("http", None) => None,
            ("http", Some(_)) => return Err(bad_request("certificates of CAs need a URL with https")),
            (_, None) => Some((Arc::clone(&PUBLIC_CAS).into(), name)),
            (_, Some(ca)) => Some((trusting(ca)?, name)),
        };
        let query = url.query().map(|query| format!("?{query}")).unwrap_or_default();
        let path = format!("{}{query}", url.path()).parse().map_err(|_| bad_url())?;
        let mut all = HeaderMap::new();
        all.insert(HOST, authority.as_str().parse().map_err(|_| bad_url())?);
        all.insert(USER_AGENT, HeaderValue::from_static(concat!("d3b/", env!("CARGO_PKG_VERSION"))));
        let media_type = match format {
            SinkFormat::Changes => "application/x-ndjson",
            SinkFormat::Debezium => "application/json",
        };
        all.insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
        for (name, value) in headers {
            let (name, value) = header(name, value)?;
            all.insert(name, value);
        }
        let signer = secret.as_deref().map(signer).transpose()?;
        Ok(Webhook { host, port, path, tls, headers: all, signer, connection: None })
    }

    /// Sends a body with the headers of Standard Webhooks and some more. Succeeds if the receiver answers with 2xx.
    pub(super) async fn post(
        &mut self,
        id: &str,
        more: &[(&'static str, &str)],
        body: Bytes,
    ) -> Result<(), SendFailure> {
        let mut request = Request::new(Full::new(body.clone()));
        (*request.method_mut(), *request.uri_mut()) = (Method::POST, self.path.clone());
        *request.headers_mut() = self.headers.clone();
        let time = (d3b::time::now_ms() / 1_000).to_string();
        let signature = self.signer.as_ref().map(|signer| sign(signer, &format!("{id}.{time}."), &body));
        let signature = signature.as_deref().map(|signature| ("webhook-signature", signature));
        for (name, value) in [("webhook-id", id), ("webhook-timestamp", &time)].iter().chain(&signature).chain(more) {
            request.headers_mut().insert(*name, value.parse().expect("these values are made of plain text"));
        }
        let late = |_| format!("the receiver has not answered within {} s", ANSWER_TIMEOUT.as_secs());
        let (connection, answer) = tokio::time::timeout(ANSWER_TIMEOUT, self.send(request)).await.map_err(late)??;
        let (head, body) = answer.into_parts();
        let rest = tokio::time::timeout(ANSWER_BODY_TIMEOUT, Limited::new(body, ANSWER_BYTES_MAX).collect());
        if matches!(rest.await, Ok(Ok(_))) {
            self.connection = Some(connection);
        }
        if head.status.is_success() {
            return Ok(());
        }
        let seconds = head.headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
        // The headers and the rows are meant for this receiver only.
        let redirect = if head.status.is_redirection() { ", and sinks follow no redirects" } else { "" };
        let problem = format!("the receiver has answered {}{redirect}", head.status);
        Err(SendFailure { problem, retry_after: seconds.map(Duration::from_secs) })
    }

    /// Closes the connection, if there is one.
    pub(super) fn close(&mut self) {
        self.connection = None;
    }

    async fn send(&mut self, request: Request<Full<Bytes>>) -> Result<(WebhookConnection, Response<Incoming>), String> {
        // The receiver may close a kept connection at any moment. That is no failure.
        if let Some(mut kept) = self.connection.take()
            && kept.sender.ready().await.is_ok()
            && let Ok(answer) = kept.sender.send_request(request.clone()).await
        {
            return Ok((kept, answer));
        }
        let mut connection = self.connect().await.map_err(|error| {
            let cause = d3b::tls::error_in(&error).map_or_else(|| error.to_string(), d3b::tls::describe);
            format!("cannot connect to the receiver: {}", d3b::shortened(&cause, 200))
        })?;
        let answer = connection.sender.send_request(request).await;
        Ok((connection, answer.map_err(|error| format!("the receiver has given no answer: {error}"))?))
    }

    async fn connect(&self) -> std::io::Result<WebhookConnection> {
        let stream = TcpStream::connect(&self.addresses().await?[..]).await?;
        stream.set_nodelay(true)?;
        let stream = match &self.tls {
            None => Either::Left(stream),
            Some((connector, name)) => Either::Right(Box::new(connector.connect(name.clone(), stream).await?)),
        };
        let (sender, driver) = http1::handshake(TokioIo::new(stream)).await.map_err(std::io::Error::other)?;
        Ok(WebhookConnection { sender, _driver: AbortOnDropHandle::new(tokio::spawn(driver)) })
    }

    async fn addresses(&self) -> std::io::Result<Vec<SocketAddr>> {
        if let Ok(address) = self.host.parse::<IpAddr>() {
            return Ok(vec![(address, self.port).into()]);
        }
        let place = LOOKUPS.acquire().await;
        let name = (self.host.clone(), self.port);
        let found = d3b_replica::blocking(move || {
            let _place = place;
            name.to_socket_addrs().map(Iterator::collect)
        });
        found.await.map_err(std::io::Error::other)?
    }
}

/// A URL without the parts that may be secrets.
pub(crate) fn shown_url(url: &str) -> String {
    let Ok(url) = url.parse::<Uri>() else { return "***".to_owned() };
    let segments = url.path().split('/').map(|segment| if segment.len() > SHOWN_SEGMENT_MAX { "***" } else { segment });
    let scheme = url.scheme_str().unwrap_or_default();
    let authority = url.authority().map_or("", |it| it.as_str());
    format!("{scheme}://{authority}{}{}", segments.collect::<Vec<_>>().join("/"), url.query().map_or("", |_| "?***"))
}

fn header(name: &str, value: &str) -> Result<(HeaderName, HeaderValue), ApiError> {
    let name: HeaderName = name.parse().map_err(|_| bad_request("the name of a header is one word"))?;
    if RESERVED.contains(&name.as_str()) || ["webhook-", "d3b-"].iter().any(|own| name.as_str().starts_with(own)) {
        return Err(bad_request(format!("a sink cannot be given the header {name}")));
    }
    let value = value.parse().map_err(|_| bad_request(format!("the header {name} is not one line of text")))?;
    Ok((name, value))
}

fn signer(secret: &str) -> Result<Hmac<Sha256>, ApiError> {
    let key = secret.strip_prefix("whsec_").and_then(|key| BASE64.decode(key.as_bytes()).ok());
    let signer = key.filter(|key| (24..=64).contains(&key.len())).and_then(|key| Hmac::new_from_slice(&key).ok());
    signer.ok_or_else(|| {
        bad_request("a secret is whsec_ and then 24 to 64 bytes in base64")
            .with_hint("echo whsec_$(head -c 32 /dev/urandom | base64) makes one")
    })
}

fn sign(signer: &Hmac<Sha256>, head: &str, body: &[u8]) -> String {
    format!("v1,{}", BASE64.encode(&signer.clone().chain_update(head).chain_update(body).finalize().into_bytes()))
}

/// Trusts only the CAs whose certificates are in a text.
fn trusting(pem: &str) -> Result<TlsConnector, ApiError> {
    let refused = || bad_request("the CAs of a receiver are certificates in PEM format");
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        roots.add(certificate.map_err(|_| refused())?).map_err(|_| refused())?;
    }
    let config = Some(roots).filter(|roots| !roots.is_empty()).and_then(|it| d3b::tls::client_config(it, None).ok());
    Ok(Arc::new(config.ok_or_else(refused)?).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn to(url: &str) -> SinkTarget {
        SinkTarget { url: url.to_owned(), ..SinkTarget::default() }
    }

    #[test]
    fn a_url_names_host_port_and_path() {
        for (url, expected) in [
            ("http://a.example", "a.example 80 /"),
            ("https://a.example?x=1", "a.example 443 /?x=1"),
            ("http://[::1]:81/a/b", "::1 81 /a/b"),
        ] {
            let Webhook { host, port, path, .. } = Webhook::new(&to(url)).unwrap();
            assert_eq!(format!("{host} {port} {path}"), expected);
        }
    }

    #[test]
    fn a_bad_target_is_refused_without_its_secrets() {
        let urls =
            ["", "hush", "/hush", "ftp://a/hush", "http://", "http://me:hush@a/", "http://a:99999/hush", "http://a b/"];
        let with_header = |name: &str, value: &str| SinkTarget {
            headers: [(name.to_owned(), value.to_owned())].into(),
            ..to("http://a")
        };
        let others = [
            with_header("Content-Length", "1"),
            with_header("Webhook-Id", "1"),
            with_header("Bearer hush", ""),
            with_header("X", "hush\r\nY: 1"),
            with_header("X", &"hush".repeat(5_000)),
            SinkTarget { secret: Some("whsec_hush".to_owned()), ..to("http://a") },
            SinkTarget { ca: Some("hush".to_owned()), ..to("https://a") },
        ];
        for target in urls.map(to).iter().chain(&others) {
            let problem = Webhook::new(target).err().unwrap_or_else(|| panic!("{} {:?}", target.url, target.headers));
            assert!(!format!("{problem:?}").contains("hush"), "{problem:?}");
        }
    }

    #[test]
    fn what_may_be_a_secret_in_a_url_is_not_shown() {
        assert_eq!(shown_url("http://a:81/hooks/shop"), "http://a:81/hooks/shop");
        assert_eq!(shown_url("https://a/in/0123456789abcdef/x?key=1"), "https://a/in/***/x?***");
    }

    /// The expected value comes from the library `standardwebhooks` for Python.
    #[test]
    fn signatures_are_those_of_standard_webhooks() {
        let signer = signer(&format!("whsec_{}", BASE64.encode(&[7; 32]))).unwrap();
        assert_eq!(sign(&signer, "one.1700000000.", b"{}\n"), "v1,5ENuy4NHKRa00/CP/3Z3AtTHzOaJqskio7ZWo4JM/7s=");
    }
}
