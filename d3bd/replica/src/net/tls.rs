//! TLS certificates for the HTTP server and for peer connections. They can be reloaded at run time.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use d3b::api::Certificate;
use d3b::tls::{ClientTls, IdentityFiles, TlsError, TlsIdentity, client_config, provider, read_roots};
use jiff::Timestamp;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, ClientConfig, RootCertStore, ServerConfig};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

/// Number of days before expiry at which to start warning.
const WARNING_DAYS: i64 = 30;
const DAY: i64 = 24 * 3600;

/// What a certificate is used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub enum CertificateUse {
    #[display("http")]
    Http,
    #[display("peers")]
    Peers,
}

/// Paths of the certificate files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
    /// CAs for verifying the other side. If `None`, no client certificate is required.
    pub ca: Option<PathBuf>,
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
}

impl Certificates {
    /// Loads the certificate files.
    ///
    /// # Errors
    ///
    /// Fails if a file is unreadable or malformed, or if the key does not match the certificate.
    pub fn read(purpose: CertificateUse, files: CertificateFiles) -> Result<Certificates, TlsError> {
        let loaded = Mutex::new(Arc::new(Loaded::read(&files)?));
        Ok(Certificates { purpose, files, loaded })
    }

    /// Reloads the files. Existing connections are unaffected.
    ///
    /// # Errors
    ///
    /// Same as [`Certificates::read`]. On error, the previous certificates remain in use.
    pub fn reload(&self) -> Result<(), TlsError> {
        let loaded = Arc::new(Loaded::read(&self.files)?);
        *self.loaded.lock().expect("mutex poisoned") = loaded;
        Ok(())
    }

    fn loaded(&self) -> Arc<Loaded> {
        Arc::clone(&self.loaded.lock().expect("mutex poisoned"))
    }

    /// Returns the certificate's expiry in its API representation.
    pub(crate) fn to_api(&self) -> Certificate {
        let expires = self.loaded().expires;
        Certificate {
            purpose: self.purpose.to_string(),
            expires: expires.to_string(),
            days_left: expires.duration_since(Timestamp::now()).as_secs().div_euclid(DAY),
        }
    }

    /// Logs a warning if the certificate expires soon.
    pub fn warn_if_expiring(&self) {
        let Certificate { purpose, expires, days_left } = self.to_api();
        let file = self.files.certificate.display();
        if days_left < 0 {
            tracing::warn!(purpose, %file, expires, "TLS certificate has expired; renew it and send SIGHUP");
        } else if days_left < WARNING_DAYS {
            tracing::warn!(purpose, %file, expires, "TLS certificate expires soon; renew it and send SIGHUP");
        }
    }

    /// Builds a client configuration from the same certificate and CAs.
    ///
    /// # Errors
    ///
    /// Same as [`Certificates::read`].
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
    fn read(files: &CertificateFiles) -> Result<Loaded, TlsError> {
        let identity = TlsIdentity::read(&files.certificate, &files.key)?;
        let roots = files.ca.as_deref().map_or_else(|| Ok(RootCertStore::empty()), read_roots)?;
        let client = Arc::new(client_config(roots.clone(), Some(&identity))?);
        let roots = Arc::new(roots);
        let verifier = match &files.ca {
            None => WebPkiClientVerifier::no_client_auth(),
            Some(ca) => WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider())
                .build()
                .map_err(|error| TlsError::unusable(ca, error))?,
        };
        let mut server = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(rustls::ALL_VERSIONS)
            .expect("ring supports all TLS versions that rustls offers")
            .with_client_cert_verifier(verifier)
            .with_single_cert(identity.chain.clone(), identity.key.clone_key())
            .map_err(|error| identity.unusable(error))?;
        server.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let expires = expiry(&identity.chain[0])
            .ok_or_else(|| identity.unusable(rustls::Error::InvalidCertificate(CertificateError::BadEncoding)))?;
        Ok(Loaded { server: Arc::new(server), client, roots, expires })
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
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    Timestamp::from_second(parsed.validity().not_after.timestamp()).ok()
}
