//! The HTTP client for a webhook sink. It keeps one connection alive, follows no redirects and uses no proxy.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use d3b::sink::{SinkFormat, SinkTarget};
use d3b::tls::ClientTls;
use d3b_replica::StepFailure;
use d3b_replica::http_client::{ScopedExecutor, describe};
use data_encoding::BASE64;
use futures_util::future::BoxFuture;
use hmac::{Hmac, Mac as _};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HOST, HeaderName, HeaderValue, RETRY_AFTER, USER_AGENT};
use hyper::{HeaderMap, Method, Request, Response, Uri};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use sha2::Sha256;
use tokio::sync::Semaphore;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tokio_util::sync::DropGuard;

use crate::auth::keys::hmac;
use crate::{Result, bad_request};

/// Upper limit for a receiver's `Retry-After`.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(300);
/// Timeout for connecting and receiving the response headers.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The response body is ignored. If it exceeds these limits, the connection is closed instead of being reused.
const RESPONSE_BYTES_MAX: usize = 64 << 10;
const RESPONSE_BODY_TIMEOUT: Duration = Duration::from_millis(200);
/// Limit for the combined size of a sink's URL, table, headers, secret and CA certificates.
const TARGET_BYTES_MAX: usize = 16 << 10;
/// Longer path segments are redacted, because many services put a secret there.
const VISIBLE_SEGMENT_MAX: usize = 15;
/// Headers that the sink sets itself or that affect message framing.
const RESERVED: [&str; 8] =
    ["host", "connection", "content-length", "content-encoding", "transfer-encoding", "te", "upgrade", "expect"];

/// A DNS lookup occupies a thread and cannot be cancelled, so an unresponsive name server must not exhaust the pool.
static LOOKUPS: Semaphore = Semaphore::const_new(64);

static PUBLIC_CAS: LazyLock<Arc<ClientConfig>> =
    LazyLock::new(|| ClientTls::default().config().expect("the default TLS configuration reads no files"));

/// A sink's HTTP endpoint.
pub(crate) struct Webhook {
    url: Uri,
    tls: Arc<ClientConfig>,
    headers: HeaderMap,
    /// Whether lines are sent as a JSON array. Standard Webhooks libraries parse a signed body as one JSON value.
    sends_arrays: bool,
    signer: Option<Hmac<Sha256>>,
    connection: Option<WebhookClient>,
}

/// Dropping it closes its connections.
struct WebhookClient {
    client: Client<HttpsConnector<HttpConnector<Resolver>>, Full<Bytes>>,
    _tasks: DropGuard,
}

impl WebhookClient {
    fn new(tls: Arc<ClientConfig>) -> WebhookClient {
        let mut tcp = HttpConnector::new_with_resolver(Resolver);
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        let (executor, tasks) = ScopedExecutor::new();
        let client = Client::builder(executor).pool_max_idle_per_host(1).build(HttpsConnector::from((tcp, tls)));
        WebhookClient { client, _tasks: tasks }
    }
}

/// Resolves host names with the system resolver, limited by [`LOOKUPS`].
#[derive(Clone)]
struct Resolver;

impl tower_service::Service<Name> for Resolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        Box::pin(async move {
            let permit = LOOKUPS.acquire().await;
            let lookup = d3b_replica::blocking(move || {
                let _permit = permit;
                (name.as_str(), 0).to_socket_addrs()
            });
            lookup.await.map_err(io::Error::other)?
        })
    }
}

impl Webhook {
    /// Validates a target without connecting.
    ///
    /// # Errors
    ///
    /// Returns `bad-request` if the target is invalid. The message never includes secrets.
    pub(crate) fn new(target: &SinkTarget) -> Result<Webhook> {
        let SinkTarget { url, format, table, headers, secret, ca } = target;
        let texts =
            [table, secret, ca].into_iter().flatten().chain([url]).chain(headers.keys()).chain(headers.values());
        if texts.map(String::len).sum::<usize>() > TARGET_BYTES_MAX {
            return Err(bad_request(format!("sink settings exceed {TARGET_BYTES_MAX} bytes")));
        }
        let bad_url = || bad_request("invalid webhook URL").with_hint("use https://HOST[:PORT]/PATH");
        let url: Uri = url.parse().map_err(|_| bad_url())?;
        let (Some(scheme @ ("http" | "https")), Some(authority)) = (url.scheme_str(), url.authority()) else {
            return Err(bad_url());
        };
        if authority.as_str().contains('@') {
            return Err(bad_request("the webhook URL must not contain credentials")
                .with_hint("send them in a header: Authorization: Basic ..."));
        }
        ServerName::try_from(authority.host().trim_matches(['[', ']'])).map_err(|_| bad_url())?;
        if authority.as_str() != authority.host() && authority.port_u16().is_none() {
            return Err(bad_url());
        }
        let tls = match (scheme, ca) {
            (_, None) => Arc::clone(&PUBLIC_CAS),
            ("http", Some(_)) => return Err(bad_request("CA certificates require an https URL")),
            (_, Some(ca)) => tls_config(ca)?,
        };
        let mut all = HeaderMap::new();
        all.insert(HOST, authority.as_str().parse().map_err(|_| bad_url())?);
        all.insert(USER_AGENT, HeaderValue::from_static(concat!("d3b/", env!("CARGO_PKG_VERSION"))));
        let has_lines = *format == SinkFormat::Changes;
        let sends_arrays = has_lines && secret.is_some();
        let media_type = if has_lines && !sends_arrays { "application/x-ndjson" } else { "application/json" };
        all.insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
        for (name, value) in headers {
            let (name, value) = header(name, value)?;
            all.insert(name, value);
        }
        let signer = secret.as_deref().map(signer).transpose()?;
        Ok(Webhook { url, tls, headers: all, signer, sends_arrays, connection: None })
    }

    /// POSTs a body with the [Standard Webhooks](https://www.standardwebhooks.com/) headers and `extra_headers`.
    /// Succeeds on a 2xx response. An error contains no secrets and no text from the receiver.
    pub(super) async fn post(
        &mut self,
        id: &str,
        extra_headers: &[(&'static str, &str)],
        body: Bytes,
    ) -> Result<(), StepFailure> {
        let time = (d3b::time::now_ms() / 1_000).to_string();
        let prefix = format!("{id}.{time}.");
        let sends_arrays = self.sends_arrays;
        let signer = self.signer.clone();
        let is_slow = signer.is_some() && body.len() > crate::encode::INLINE_BYTES_MAX;
        let prepare = move || {
            let body = if sends_arrays { as_array(&body) } else { body };
            (signer.map(|signer| sign(&signer, &prefix, &body)), body)
        };
        let (signature, body) = d3b_replica::blocking_if(is_slow, prepare).await.map_err(d3b::ApiError::from)?;
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = self.url.clone();
        *request.headers_mut() = self.headers.clone();
        let signature = signature.as_deref().map(|signature| ("webhook-signature", signature));
        for (name, value) in
            [("webhook-id", id), ("webhook-timestamp", &time)].iter().chain(&signature).chain(extra_headers)
        {
            request.headers_mut().insert(*name, value.parse().expect("header values are ASCII"));
        }
        let timed_out = |_| format!("the receiver did not respond within {} s", RESPONSE_TIMEOUT.as_secs());
        let (connection, response) =
            tokio::time::timeout(RESPONSE_TIMEOUT, self.send(request)).await.map_err(timed_out)??;
        let (head, body) = response.into_parts();
        let rest = tokio::time::timeout(RESPONSE_BODY_TIMEOUT, Limited::new(body, RESPONSE_BYTES_MAX).collect());
        if matches!(rest.await, Ok(Ok(_))) {
            self.connection = Some(connection);
        }
        if head.status.is_success() {
            return Ok(());
        }
        let seconds = head.headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
        // Following a redirect would leak the headers and rows to another host.
        let redirect = if head.status.is_redirection() { " (redirects are not followed)" } else { "" };
        let message = format!("the receiver responded with {}{redirect}", head.status);
        let retry_after = seconds.map_or(Duration::ZERO, Duration::from_secs).min(RETRY_AFTER_MAX);
        Err(StepFailure { retry_after, ..message.into() })
    }

    /// Closes the connection, if there is one.
    pub(super) fn close(&mut self) {
        self.connection = None;
    }

    async fn send(&mut self, request: Request<Full<Bytes>>) -> Result<(WebhookClient, Response<Incoming>), String> {
        // The receiver may close a keep-alive connection at any time, so retry on a new one.
        if let Some(reused) = self.connection.take()
            && let Ok(response) = reused.client.request(request.clone()).await
        {
            return Ok((reused, response));
        }
        let fresh = WebhookClient::new(Arc::clone(&self.tls));
        let response = fresh.client.request(request).await.map_err(|error| {
            let problem = if error.is_connect() { "cannot connect to" } else { "no response from" };
            format!("{problem} the receiver: {}", d3b::shortened(&describe(&error), 200))
        })?;
        Ok((fresh, response))
    }
}

/// Redacts the parts of a URL that may contain secrets.
pub(crate) fn redact_url(url: &str) -> String {
    let Ok(url) = url.parse::<Uri>() else { return "***".to_owned() };
    let segments =
        url.path().split('/').map(|segment| if segment.len() > VISIBLE_SEGMENT_MAX { "***" } else { segment });
    let scheme = url.scheme_str().unwrap_or_default();
    let authority = url.authority().map_or("", |it| it.as_str());
    format!("{scheme}://{authority}{}{}", segments.collect::<Vec<_>>().join("/"), url.query().map_or("", |_| "?***"))
}

fn header(name: &str, value: &str) -> Result<(HeaderName, HeaderValue)> {
    let name: HeaderName = name.parse().map_err(|_| bad_request("invalid header name"))?;
    if RESERVED.contains(&name.as_str()) || ["webhook-", "d3b-"].iter().any(|own| name.as_str().starts_with(own)) {
        return Err(bad_request(format!("header {name} is reserved and cannot be set on a sink")));
    }
    let value = value.parse().map_err(|_| bad_request(format!("invalid value for header {name}")))?;
    Ok((name, value))
}

/// Converts JSON lines to an array, which is one byte longer.
fn as_array(lines: &[u8]) -> Bytes {
    let elements = lines.trim_ascii_end().iter().map(|&byte| if byte == b'\n' { b',' } else { byte });
    b"[".iter().copied().chain(elements).chain(*b"]").collect()
}

fn signer(secret: &str) -> Result<Hmac<Sha256>> {
    let key = secret.strip_prefix("whsec_").and_then(|key| BASE64.decode(key.as_bytes()).ok());
    key.filter(|key| (24..=64).contains(&key.len())).map(|key| hmac(&key)).ok_or_else(|| {
        bad_request("the secret must be whsec_ followed by 24 to 64 base64-encoded bytes")
            .with_hint("generate one with: echo whsec_$(head -c 32 /dev/urandom | base64)")
    })
}

fn sign(signer: &Hmac<Sha256>, head: &str, body: &[u8]) -> String {
    format!("v1,{}", BASE64.encode(&signer.clone().chain_update(head).chain_update(body).finalize().into_bytes()))
}

/// Builds a TLS configuration that trusts only the CAs in `pem`.
fn tls_config(pem: &str) -> Result<Arc<ClientConfig>> {
    let invalid = || bad_request("the CA must be one or more PEM-encoded certificates");
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        roots.add(certificate.map_err(|_| invalid())?).map_err(|_| invalid())?;
    }
    let config = Some(roots).filter(|roots| !roots.is_empty()).and_then(|it| d3b::tls::client_config(it, None).ok());
    Ok(Arc::new(config.ok_or_else(invalid)?))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    fn to(url: &str) -> SinkTarget {
        SinkTarget { url: url.to_owned(), ..SinkTarget::default() }
    }

    /// Returns a listener and a webhook whose URL is `template` with `PORT` replaced by the listener's port.
    async fn receiver(template: &str) -> (TcpListener, Webhook) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = template.replace("PORT", &listener.local_addr().unwrap().port().to_string());
        (listener, Webhook::new(&to(&url)).unwrap())
    }

    /// Reads a request without a body, writes `response`, and returns the request head.
    async fn serve(stream: &mut TcpStream, response: &str) -> String {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap().into());
        }
        stream.write_all(response.as_bytes()).await.unwrap();
        head
    }

    const NO_CONTENT: &str = "HTTP/1.1 204 No Content\r\n\r\n";

    #[tokio::test]
    async fn reuses_connection_and_retries_when_it_breaks() {
        let (listener, mut webhook) = receiver("http://localhost:PORT?x=1").await;
        let server = async {
            let mut first = listener.accept().await.unwrap().0;
            let head = serve(&mut first, NO_CONTENT).await;
            assert!(head.starts_with("POST /?x=1 HTTP/1.1\r\n") && head.contains("host: localhost:"), "{head}");
            serve(&mut first, "").await;
            drop(first);
            let mut second = listener.accept().await.unwrap().0;
            assert!(serve(&mut second, NO_CONTENT).await.contains("webhook-id: two"));
            assert_eq!(second.read(&mut [0]).await.unwrap(), 0, "close() must close the connection");
        };
        let client = async {
            webhook.post("one", &[], Bytes::new()).await.unwrap();
            webhook.post("two", &[], Bytes::new()).await.unwrap();
            webhook.close();
        };
        tokio::join!(server, client);
    }

    #[tokio::test]
    async fn does_not_follow_redirects() {
        let (listener, mut webhook) = receiver("http://127.0.0.1:PORT/a").await;
        let response = "HTTP/1.1 307 Temporary Redirect\r\nlocation: /b\r\nretry-after: 7\r\ncontent-length: 0\r\n\r\n";
        let server = async { serve(&mut listener.accept().await.unwrap().0, response).await };
        let failure = tokio::join!(server, webhook.post("one", &[], Bytes::new())).1.unwrap_err();
        assert!(failure.detail.contains("307"), "{failure:?}");
        assert_eq!(failure.retry_after, Duration::from_secs(7));
    }

    #[tokio::test]
    async fn reports_tls_error_when_receiver_speaks_plain_http() {
        let (listener, mut webhook) = receiver("https://127.0.0.1:PORT/").await;
        let server = async {
            let mut stream = listener.accept().await.unwrap().0;
            stream.write_all(NO_CONTENT.as_bytes()).await.unwrap();
            stream
        };
        let failure = tokio::join!(server, webhook.post("one", &[], Bytes::new())).1.unwrap_err();
        let cause = d3b::tls::describe(&tokio_rustls::rustls::InvalidMessage::InvalidContentType.into());
        assert_eq!(failure.detail, format!("cannot connect to the receiver: {cause}"));
    }

    #[test]
    fn rejects_invalid_target_without_leaking_secrets() {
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
            let error = Webhook::new(target).err().unwrap_or_else(|| panic!("{} {:?}", target.url, target.headers));
            assert!(!format!("{error:?}").contains("hush"), "{error:?}");
        }
    }

    #[test]
    fn redacts_secrets_in_url() {
        assert_eq!(redact_url("http://a:81/hooks/shop"), "http://a:81/hooks/shop");
        assert_eq!(redact_url("https://a/in/0123456789abcdef/x?key=1"), "https://a/in/***/x?***");
    }

    /// The expected value was computed with the Python `standardwebhooks` library.
    #[test]
    fn signature_matches_standard_webhooks() {
        let signer = signer(&format!("whsec_{}", BASE64.encode(&[7; 32]))).unwrap();
        assert_eq!(sign(&signer, "one.1700000000.", b"{}\n"), "v1,5ENuy4NHKRa00/CP/3Z3AtTHzOaJqskio7ZWo4JM/7s=");
    }
}
