//! TLS certificates for the HTTP server and for peer connections. They can be reloaded at run time.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use d3b::Digest;
use d3b::api::Certificate;
use d3b::lock;
use d3b::tls::{
    ClientTls, IdentityFiles, TlsError, TlsIdentity, client_config, provider, read_certificates, read_roots,
};
use jiff::{SignedDuration, Timestamp};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, ClientConfig, RootCertStore, ServerConfig};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

const DAY: i64 = 24 * 3600;
/// How long before expiry to warn, at most.
const WARNING_MAX: SignedDuration = SignedDuration::from_secs(30 * DAY);

/// What a certificate is used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub enum CertificateUse {
    #[display("http")]
    Http,
    #[display("peers")]
    Peers,
}

impl CertificateUse {
    /// The settings that name the certificate, key and CA files.
    #[must_use]
    pub fn settings(self) -> [&'static str; 3] {
        match self {
            CertificateUse::Http => ["tls.cert", "tls.key", "tls.ca"],
            CertificateUse::Peers => ["peer.tls.cert", "peer.tls.key", "peer.tls.ca"],
        }
    }
}

/// A certificate, key or CA file that cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{problem} (hint: {hint})")]
pub struct UnusableFile {
    /// The setting that names the file.
    pub setting: &'static str,
    pub problem: TlsError,
    pub hint: &'static str,
}

fn unusable(setting: &'static str, hint: &'static str) -> impl Fn(TlsError) -> UnusableFile {
    move |problem| UnusableFile { setting, problem, hint }
}

/// How close a certificate is to expiry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Validity {
    Valid,
    ExpiresSoon,
    Expired,
}

/// Paths of the certificate files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
    /// CAs for verifying the other side. If `None`, no client certificate is required.
    pub ca: Option<PathBuf>,
}

/// Digests of the certificate, key and CA files; `None` for one that is unreadable or not configured.
pub type FileDigests = [Option<Digest>; 3];

impl CertificateFiles {
    /// Reads the files, to detect changes.
    #[must_use]
    pub fn digests(&self) -> FileDigests {
        let paths = [Some(&self.certificate), Some(&self.key), self.ca.as_ref()];
        paths.map(|path| Some(Digest::of(&std::fs::read(path?).ok()?)))
    }
}

/// A certificate with its key, and the CAs to trust.
#[derive(Debug)]
pub struct Certificates {
    pub purpose: CertificateUse,
    pub files: CertificateFiles,
    loaded: Mutex<Arc<Loaded>>,
}

/// The loaded contents of the files. New connections use the latest version.
#[derive(Debug)]
struct Loaded {
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
    roots: Arc<RootCertStore>,
    /// When the certificate expires.
    expires: Timestamp,
    /// When renewal is overdue.
    warns: Timestamp,
    /// Taken before loading, so that a concurrent change is detected later.
    digests: FileDigests,
}

impl Certificates {
    /// Loads the certificate files.
    ///
    /// # Errors
    ///
    /// Fails if a file is unreadable or malformed, the key does not match the certificate, the certificate has expired,
    /// or peers with the same CAs would reject it.
    pub fn read(purpose: CertificateUse, files: CertificateFiles) -> Result<Certificates, UnusableFile> {
        let loaded = Mutex::new(Arc::new(Loaded::read(purpose, &files)?));
        Ok(Certificates { purpose, files, loaded })
    }

    /// Reloads the files. Existing connections are unaffected.
    ///
    /// # Errors
    ///
    /// Same as [`Certificates::read`]. On error, the previous certificates remain in use.
    pub fn reload(&self) -> Result<(), UnusableFile> {
        let loaded = Arc::new(Loaded::read(self.purpose, &self.files)?);
        *lock(&self.loaded) = loaded;
        Ok(())
    }

    fn loaded(&self) -> Arc<Loaded> {
        Arc::clone(&lock(&self.loaded))
    }

    /// Returns the certificate's expiry in its API representation.
    pub fn to_api(&self) -> Certificate {
        let expires = self.loaded().expires;
        Certificate {
            purpose: self.purpose.to_string(),
            expires: expires.to_string(),
            days_left: expires.duration_since(Timestamp::now()).as_secs().div_euclid(DAY),
        }
    }

    /// Identifies the file contents that are in use.
    pub fn digests(&self) -> FileDigests {
        self.loaded().digests
    }

    pub fn validity(&self) -> Validity {
        let loaded = self.loaded();
        match Timestamp::now() {
            now if now > loaded.expires => Validity::Expired,
            now if now > loaded.warns => Validity::ExpiresSoon,
            _ => Validity::Valid,
        }
    }

    /// Builds a client configuration from the same certificate and CAs.
    ///
    /// # Errors
    ///
    /// Fails if a file has become unreadable or invalid.
    pub(crate) fn for_client(&self) -> Result<ClientTls, TlsError> {
        let CertificateFiles { certificate, key, ca } = &self.files;
        ClientTls::read(ca.as_deref(), Some(IdentityFiles { certificate, key }))
    }

    /// Performs the TLS handshake on an incoming connection.
    ///
    /// # Errors
    ///
    /// Fails if the client has no trusted certificate, does not use TLS, or disconnects.
    pub async fn accept(&self, stream: TcpStream) -> std::io::Result<TlsStream<TcpStream>> {
        Ok(TlsAcceptor::from(Arc::clone(&self.loaded().server)).accept(stream).await?.into())
    }

    /// Like [`Self::accept`], for a peer. The certificate must also be valid for server authentication, so that client
    /// certificates from the same CA are rejected.
    pub(crate) async fn accept_peer(&self, stream: TcpStream) -> std::io::Result<TlsStream<TcpStream>> {
        let stream = self.accept(stream).await?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        self.loaded().check_server(chain).map_err(std::io::Error::other)?;
        Ok(stream)
    }

    /// Performs the TLS handshake with the replica at `address`, whose certificate must be valid for that host.
    pub(crate) async fn connect_peer(&self, stream: TcpStream, address: &str) -> std::io::Result<TlsStream<TcpStream>> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let name = ServerName::try_from(host).map_err(std::io::Error::other)?;
        Ok(TlsConnector::from(Arc::clone(&self.loaded().client)).connect(name, stream).await?.into())
    }
}

impl Loaded {
    fn read(purpose: CertificateUse, files: &CertificateFiles) -> Result<Loaded, UnusableFile> {
        let [certificate_setting, key_setting, ca_setting] = purpose.settings();
        let bad_certificate = unusable(certificate_setting, "use a PEM certificate, such as one from `d3bd cert node`");
        let bad_key = unusable(key_setting, "use the unencrypted PEM private key that belongs to the certificate");
        let bad_ca = unusable(ca_setting, "use a PEM file with one or more CA certificates");
        let digests = files.digests();
        let chain = read_certificates(&files.certificate).map_err(&bad_certificate)?;
        let (starts, expires) = validity_period(&chain[0])
            .ok_or_else(|| bad_certificate(TlsError::unusable(&files.certificate, "malformed certificate")))?;
        if expires < Timestamp::now() {
            let expired = TlsError::unusable(&files.certificate, format!("certificate expired at {expires}"));
            return Err(unusable(certificate_setting, "renew it, for example with `d3bd cert node --force`")(expired));
        }
        let identity = TlsIdentity::read(&files.certificate, &files.key).map_err(&bad_key)?;
        let roots = files.ca.as_deref().map_or_else(|| Ok(RootCertStore::empty()), read_roots).map_err(&bad_ca)?;
        let client = Arc::new(client_config(roots.clone(), Some(&identity)).map_err(&bad_key)?);
        let roots = Arc::new(roots);
        let verifier = match &files.ca {
            None => WebPkiClientVerifier::no_client_auth(),
            Some(ca) => WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider())
                .build()
                .map_err(|error| bad_ca(TlsError::unusable(ca, error)))?,
        };
        let mut server = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(rustls::ALL_VERSIONS)
            .expect("ring supports all TLS versions that rustls offers")
            .with_client_cert_verifier(Arc::clone(&verifier))
            .with_single_cert(identity.chain.clone(), identity.key.clone_key())
            .map_err(|error| bad_key(identity.unusable(error)))?;
        server.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        // Automatic renewal typically happens with a third of the lifetime left, and must not cause a warning.
        let warns = expires - WARNING_MAX.min(expires.duration_since(starts).abs() / 4);
        let loaded = Loaded { server: Arc::new(server), client, roots, expires, warns, digests };
        if purpose == CertificateUse::Peers {
            let as_client = verifier.verify_client_cert(&chain[0], &chain[1..], UnixTime::now());
            match as_client.and_then(|_| loaded.check_server(&chain)) {
                // The issuer's clock is ahead, which resolves itself.
                Ok(()) | Err(rustls::Error::InvalidCertificate(CertificateError::NotValidYetContext { .. })) => {}
                Err(error) => {
                    let hint = "peers would reject it; it must be signed by a CA in peer.tls.ca, and allow both server \
                                and client authentication";
                    return Err(unusable(certificate_setting, hint)(identity.unusable(error)));
                }
            }
        }
        Ok(loaded)
    }

    /// Checks that a certificate is valid for server authentication.
    fn check_server(&self, chain: &[CertificateDer<'_>]) -> Result<(), rustls::Error> {
        let (first, intermediates) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        let first = ParsedCertificate::try_from(first)?;
        let algorithms = provider().signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&first, &self.roots, intermediates, UnixTime::now(), algorithms)
    }
}

/// Returns a certificate's expiry time, or `None` if it cannot be parsed.
#[must_use]
pub fn expiry(certificate: &CertificateDer<'_>) -> Option<Timestamp> {
    validity_period(certificate).map(|(_, expires)| expires)
}

fn validity_period(certificate: &CertificateDer<'_>) -> Option<(Timestamp, Timestamp)> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let starts = Timestamp::from_second(parsed.validity().not_before.timestamp()).ok()?;
    // RFC 5280 uses the end of year 9999 for "never", which is beyond the range of `Timestamp`.
    let expires = Timestamp::from_second(parsed.validity().not_after.timestamp()).unwrap_or(Timestamp::MAX);
    Some((starts, expires))
}
