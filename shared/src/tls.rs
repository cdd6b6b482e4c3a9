//! TLS with rustls: certificates from PEM files, settings for clients, and plain words for what can go wrong.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{AlertDescription, CertificateError, ClientConfig, InvalidMessage, RootCertStore};

/// Why a file with certificates or with a key cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{} {problem}", path.display())]
pub struct TlsError {
    path: PathBuf,
    /// Completes a sentence that begins with the path.
    problem: String,
}

impl TlsError {
    /// The file was read, but its content cannot be used.
    pub fn unusable(path: &Path, cause: impl std::fmt::Display) -> TlsError {
        TlsError { path: path.to_owned(), problem: format!("cannot be used: {cause}") }
    }

    /// `what` is `certificate` or `private key`.
    fn unreadable(path: &Path, what: &str, error: &pem::Error) -> TlsError {
        let problem = match error {
            pem::Error::NoItemsFound => format!("holds no {what} in PEM format"),
            other => format!("cannot be read: {other}"),
        };
        TlsError { path: path.to_owned(), problem }
    }
}

/// The cryptography that all parts of d3b use.
#[expect(deprecated, reason = "the other provider, aws-lc-rs, makes the first build a minute longer")]
pub fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Reads all certificates of a file.
///
/// # Errors
/// The file cannot be read, or holds no certificate.
pub fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let failed = |error| TlsError::unreadable(path, "certificate", &error);
    let certificates = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    match certificates.map_err(failed)? {
        none if none.is_empty() => Err(failed(pem::Error::NoItemsFound)),
        certificates => Ok(certificates),
    }
}

/// Reads the certificates of the CAs to trust.
///
/// # Errors
/// The file cannot be read, or holds no certificate that can be used.
pub fn read_roots(path: &Path) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in read_certificates(path)? {
        roots.add(certificate).map_err(|source| TlsError::unusable(path, describe(&source)))?;
    }
    Ok(roots)
}

/// A certificate with its private key, which proves who this side of a connection is.
#[derive(Debug)]
pub struct TlsIdentity {
    /// The file of the certificate, for error messages.
    path: PathBuf,
    /// The certificate, followed by those of intermediate CAs.
    pub chain: Vec<CertificateDer<'static>>,
    /// Its private key.
    pub key: PrivateKeyDer<'static>,
}

impl TlsIdentity {
    /// Reads a certificate and its key, which may be in the same file.
    ///
    /// # Errors
    /// A file cannot be read, or does not hold what it should.
    pub fn read(certificate: &Path, key: &Path) -> Result<TlsIdentity, TlsError> {
        let chain = read_certificates(certificate)?;
        let key =
            PrivateKeyDer::from_pem_file(key).map_err(|error| TlsError::unreadable(key, "private key", &error))?;
        Ok(TlsIdentity { path: certificate.to_owned(), chain, key })
    }

    /// Names the file of the certificate in an error of rustls.
    pub fn refused(&self, source: rustls::Error) -> TlsError {
        TlsError::unusable(&self.path, describe(&source))
    }
}

/// The settings of a client that trusts these CAs, and shows its certificate if the server asks for one.
///
/// # Errors
/// The certificate and its key do not belong together.
pub fn client_config(roots: RootCertStore, identity: Option<&TlsIdentity>) -> Result<ClientConfig, TlsError> {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(rustls::ALL_VERSIONS)
        .expect("ring supports every version of TLS that rustls has")
        .with_root_certificates(roots);
    match identity {
        Some(identity) => builder
            .with_client_auth_cert(identity.chain.clone(), identity.key.clone_key())
            .map_err(|error| identity.refused(error)),
        None => Ok(builder.with_no_client_auth()),
    }
}

/// The files of the certificate that a client shows.
#[derive(Debug, Clone, Copy)]
pub struct IdentityFiles<'a> {
    /// The certificate, followed by those of intermediate CAs.
    pub certificate: &'a Path,
    /// Its private key. This may be the same file.
    pub key: &'a Path,
}

/// How a client uses TLS. The default trusts the public CAs and shows no certificate.
#[derive(Debug, Clone, Default)]
pub struct ClientTls {
    pub(crate) ureq: ureq::tls::TlsConfig,
    /// `None` for the default.
    config: Option<Arc<ClientConfig>>,
}

impl ClientTls {
    /// Trusts only the CAs in the file `ca`, or the public ones without it. `identity` names the files of the certificate
    /// to show, and of its private key.
    ///
    /// # Errors
    /// A file cannot be read, or does not hold what it should.
    pub fn read(ca: Option<&Path>, identity: Option<IdentityFiles<'_>>) -> Result<ClientTls, TlsError> {
        let mut ureq = ureq::tls::TlsConfig::builder();
        let mut roots = public_roots();
        if let Some(ca) = ca {
            roots = read_roots(ca)?;
            ureq = ureq.root_certs(read_certificates(ca)?.iter().map(for_ureq).collect::<Vec<_>>().into());
        }
        let Some(IdentityFiles { certificate, key }) = identity else {
            return Ok(ClientTls { ureq: ureq.build(), config: Some(Arc::new(client_config(roots, None)?)) });
        };
        let identity = TlsIdentity::read(certificate, key)?;
        // This checks that certificate and key belong together. ureq does not, and would panic.
        let config = client_config(roots, Some(&identity))?;
        let missing = || TlsError::unreadable(key, "private key", &pem::Error::NoItemsFound);
        let pem = std::fs::read(key).map_err(|_| missing())?;
        let key = ureq::tls::PrivateKey::from_pem(&pem).map_err(|_| missing())?;
        let chain: Vec<_> = identity.chain.iter().map(for_ureq).collect();
        let ureq = ureq.client_cert(Some(ureq::tls::ClientCert::new_with_certs(&chain, key)));
        Ok(ClientTls { ureq: ureq.build(), config: Some(Arc::new(config)) })
    }

    /// The same for connections that use rustls directly.
    ///
    /// # Errors
    /// Never for the default, and otherwise [`ClientTls::read`] has returned the error.
    pub fn config(&self) -> Result<Arc<ClientConfig>, TlsError> {
        match &self.config {
            Some(config) => Ok(Arc::clone(config)),
            None => Ok(Arc::new(client_config(public_roots(), None)?)),
        }
    }
}

/// The CAs that browsers trust, as Mozilla lists them.
fn public_roots() -> RootCertStore {
    RootCertStore { roots: webpki_roots::TLS_SERVER_ROOTS.to_vec() }
}

fn for_ureq(certificate: &CertificateDer<'static>) -> ureq::tls::Certificate<'static> {
    ureq::tls::Certificate::from_der(certificate).to_owned()
}

/// The error of rustls in an I/O error, if a connection failed because of TLS.
pub fn error_in(error: &std::io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// Says in a few words why the other side of a connection, or a certificate of our own, is refused.
pub fn describe(error: &rustls::Error) -> String {
    match error {
        rustls::Error::InvalidCertificate(error) => describe_certificate(error),
        rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "the other side does not speak TLS".to_owned()
        }
        rustls::Error::AlertReceived(AlertDescription::CertificateRequired) => {
            "the other side demands a certificate".to_owned()
        }
        rustls::Error::NoCertificatesPresented => "the other side has shown no certificate".to_owned(),
        rustls::Error::AlertReceived(alert) if is_about_certificate(*alert) => {
            format!("the other side refuses our certificate: {alert:?}")
        }
        rustls::Error::InconsistentKeys(_) => "the private key does not belong to the certificate".to_owned(),
        other => other.to_string(),
    }
}

fn describe_certificate(error: &CertificateError) -> String {
    match error {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "its certificate comes from a CA that is not trusted here".to_owned()
        }
        CertificateError::NotValidForNameContext { expected, presented } => {
            let names: Vec<&str> = presented.iter().map(|name| plain_name(name)).collect();
            format!("its certificate is for {}, not for {}", names.join(", "), expected.to_str())
        }
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => "its certificate has expired".to_owned(),
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "its certificate is not valid yet, or a clock is wrong".to_owned()
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "its certificate was made for another purpose".to_owned()
        }
        other => format!("its certificate is not valid: {other}"),
    }
}

/// The name in `DnsName("a.example")` or `IpAddress(10.0.0.1)`, as rustls lists the names of a certificate.
fn plain_name(name: &str) -> &str {
    name.split_once('(').map_or(name, |(_, name)| name.trim_end_matches(')').trim_matches('"'))
}

/// What the user of `d3bctl` can do about it.
pub(crate) fn hint(error: &rustls::Error) -> Option<&'static str> {
    match error {
        rustls::Error::InvalidCertificate(error) => match error {
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                Some("name the file with the certificate of the cluster's CA with --ca or D3B_CA")
            }
            CertificateError::NotValidForNameContext { .. } => {
                Some("use a name that is in the certificate, or make a certificate with this name: d3bd cert node")
            }
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                Some("renew it with d3bd cert node, and send SIGHUP to d3bd")
            }
            _ => None,
        },
        rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => Some("use http:// instead of https://"),
        rustls::Error::AlertReceived(alert) if is_about_certificate(*alert) => {
            Some("name the file with your certificate and its key with --cert or D3B_CERT; d3bd cert client makes one")
        }
        _ => None,
    }
}

/// Whether the other side has refused the certificate of this side, or misses it.
pub(crate) fn is_about_certificate(alert: AlertDescription) -> bool {
    matches!(
        alert,
        AlertDescription::CertificateRequired
            | AlertDescription::BadCertificate
            | AlertDescription::UnsupportedCertificate
            | AlertDescription::CertificateRevoked
            | AlertDescription::CertificateExpired
            | AlertDescription::CertificateUnknown
            | AlertDescription::UnknownCA
            | AlertDescription::AccessDenied
    )
}
