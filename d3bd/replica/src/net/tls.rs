//! The certificates with which this process serves HTTP or talks to other replicas. They can be replaced while it runs.

use std::fmt;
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

/// From how many days before its end on a certificate is worth a warning.
const WARNING_DAYS: i64 = 30;
const DAY: i64 = 24 * 3600;

/// What a certificate is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateUse {
    Http,
    Peers,
}

impl fmt::Display for CertificateUse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            CertificateUse::Http => "http",
            CertificateUse::Peers => "peers",
        })
    }
}

/// The files that certificates are read from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
    /// The CAs whose certificates the other side must have. Without it, the other side needs none.
    pub ca: Option<PathBuf>,
}

/// A certificate with its key, and the CAs to trust.
#[derive(Debug)]
pub struct Certificates {
    pub purpose: CertificateUse,
    pub files: CertificateFiles,
    loaded: Mutex<Arc<Loaded>>,
}

/// What one reading of the files has given. New connections use the latest one.
#[derive(Debug)]
struct Loaded {
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
    roots: Arc<RootCertStore>,
    /// When the certificate expires.
    expires: Timestamp,
}

impl Certificates {
    /// Reads the files.
    ///
    /// # Errors
    /// A file cannot be read or does not hold what it should, or the key does not belong to the certificate.
    pub fn read(purpose: CertificateUse, files: CertificateFiles) -> Result<Certificates, TlsError> {
        let loaded = Mutex::new(Arc::new(Loaded::read(&files)?));
        Ok(Certificates { purpose, files, loaded })
    }

    /// Reads the files again. Open connections stay as they are.
    ///
    /// # Errors
    /// As [`Certificates::read`]. New connections then use what was read before.
    pub fn reload(&self) -> Result<(), TlsError> {
        let loaded = Arc::new(Loaded::read(&self.files)?);
        *self.loaded.lock().expect("no panic while held") = loaded;
        Ok(())
    }

    fn loaded(&self) -> Arc<Loaded> {
        Arc::clone(&self.loaded.lock().expect("no panic while held"))
    }

    /// Tells when the certificate expires.
    pub(crate) fn to_api(&self) -> Certificate {
        let expires = self.loaded().expires;
        Certificate {
            purpose: self.purpose.to_string(),
            expires: expires.to_string(),
            days_left: expires.duration_since(Timestamp::now()).as_secs().div_euclid(DAY),
        }
    }

    /// Logs a warning if the certificate expires soon.
    pub fn warn_of_expiry(&self) {
        let Certificate { purpose, expires, days_left } = self.to_api();
        let file = self.files.certificate.display();
        if days_left < 0 {
            tracing::warn!(purpose, %file, expires, "the certificate has expired: renew it and send SIGHUP");
        } else if days_left < WARNING_DAYS {
            tracing::warn!(purpose, %file, expires, "the certificate expires soon: renew it and send SIGHUP");
        }
    }

    /// The same certificate and CAs for requests to other servers.
    ///
    /// # Errors
    /// As [`Certificates::read`].
    pub(crate) fn for_client(&self) -> Result<ClientTls, TlsError> {
        let CertificateFiles { certificate, key, ca } = &self.files;
        ClientTls::read(ca.as_deref(), Some(IdentityFiles { certificate, key }))
    }

    /// Runs the TLS handshake on a connection that a client has opened.
    ///
    /// # Errors
    /// The client has no certificate that is trusted here, does not speak TLS, or has closed the connection.
    pub async fn accept(&self, stream: TcpStream) -> std::io::Result<TlsStream<TcpStream>> {
        Ok(TlsAcceptor::from(Arc::clone(&self.loaded().server)).accept(stream).await?.into())
    }

    /// The same for a connection from a replica. Its certificate must also be one for servers. So the certificates of
    /// clients, which may come from the same CA, do not open this door.
    pub(crate) async fn accept_peer(&self, stream: TcpStream) -> std::io::Result<TlsStream<TcpStream>> {
        let stream = self.accept(stream).await?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        self.loaded().check_server(chain).map_err(std::io::Error::other)?;
        Ok(stream)
    }

    /// Runs the TLS handshake on a connection to the replica at this address, whose host must be in its certificate.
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
            .expect("ring supports every version of TLS that rustls has")
            .with_client_cert_verifier(verifier)
            .with_single_cert(identity.chain.clone(), identity.key.clone_key())
            .map_err(|error| identity.refused(error))?;
        server.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let expires = expiry(&identity.chain[0])
            .ok_or_else(|| identity.refused(rustls::Error::InvalidCertificate(CertificateError::BadEncoding)))?;
        Ok(Loaded { server: Arc::new(server), client, roots, expires })
    }

    /// Checks that a certificate may be used by a server.
    fn check_server(&self, chain: &[CertificateDer<'_>]) -> Result<(), rustls::Error> {
        let (first, intermediates) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        let first = ParsedCertificate::try_from(first)?;
        let algorithms = provider().signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&first, &self.roots, intermediates, UnixTime::now(), algorithms)
    }
}

/// When a certificate expires; `None` if it cannot be read.
#[must_use]
pub fn expiry(certificate: &CertificateDer<'_>) -> Option<Timestamp> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    Timestamp::from_second(parsed.validity().not_after.timestamp()).ok()
}
