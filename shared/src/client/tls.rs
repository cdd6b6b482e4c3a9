//! TLS with rustls: PEM loading, client configuration and readable error messages.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{AlertDescription, CertificateError, ClientConfig, InvalidMessage, RootCertStore};

/// An error loading a certificate or key file.
#[derive(Debug, thiserror::Error)]
#[error("{} {reason}", path.display())]
pub struct TlsError {
    path: PathBuf,
    /// Phrased to follow the path.
    reason: String,
}

impl TlsError {
    /// Creates an error for a file that was read but has unusable content.
    pub fn unusable(path: &Path, cause: impl std::fmt::Display) -> TlsError {
        TlsError { path: path.to_owned(), reason: format!("cannot be used: {cause}") }
    }

    /// `what` is `certificate` or `private key`.
    fn unreadable(path: &Path, what: &str, error: &pem::Error) -> TlsError {
        let reason = match error {
            pem::Error::NoItemsFound => format!("contains no {what} in PEM format"),
            other => format!("cannot be read: {other}"),
        };
        TlsError { path: path.to_owned(), reason }
    }
}

/// Returns the crypto provider used throughout d3b.
#[expect(deprecated, reason = "the alternative, aws-lc-rs, adds a minute to a clean build")]
pub fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Reads all certificates in a PEM file.
///
/// # Errors
///
/// Fails if the file is unreadable or contains no certificate.
pub fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let failed = |error| TlsError::unreadable(path, "certificate", &error);
    let certificates = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    match certificates.map_err(failed)? {
        none if none.is_empty() => Err(failed(pem::Error::NoItemsFound)),
        certificates => Ok(certificates),
    }
}

/// Reads trusted CA certificates from a PEM file.
///
/// # Errors
///
/// Fails if the file is unreadable, contains no certificate, or contains an unusable one.
pub fn read_roots(path: &Path) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in read_certificates(path)? {
        roots.add(certificate).map_err(|source| TlsError::unusable(path, describe(&source)))?;
    }
    Ok(roots)
}

/// A certificate chain and private key that identify the local side of a connection.
#[derive(Debug)]
pub struct TlsIdentity {
    /// The certificate's path, for error messages.
    path: PathBuf,
    /// The certificate, followed by any intermediates.
    pub chain: Vec<CertificateDer<'static>>,
    /// The private key.
    pub key: PrivateKeyDer<'static>,
}

impl TlsIdentity {
    /// Reads a certificate and its key, which may be in the same file.
    ///
    /// # Errors
    ///
    /// Fails if a file is unreadable or does not contain the expected PEM item.
    pub fn read(certificate: &Path, key: &Path) -> Result<TlsIdentity, TlsError> {
        let chain = read_certificates(certificate)?;
        let key =
            PrivateKeyDer::from_pem_file(key).map_err(|error| TlsError::unreadable(key, "private key", &error))?;
        Ok(TlsIdentity { path: certificate.to_owned(), chain, key })
    }

    /// Wraps a rustls error with the certificate's path.
    pub fn unusable(&self, source: rustls::Error) -> TlsError {
        TlsError::unusable(&self.path, describe(&source))
    }
}

/// Builds a client configuration that trusts `roots` and presents `identity` when the server requests a certificate.
///
/// # Errors
///
/// Fails if the key does not match the certificate.
pub fn client_config(roots: RootCertStore, identity: Option<&TlsIdentity>) -> Result<ClientConfig, TlsError> {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(rustls::ALL_VERSIONS)
        .expect("ring supports all of rustls's protocol versions")
        .with_root_certificates(roots);
    match identity {
        Some(identity) => builder
            .with_client_auth_cert(identity.chain.clone(), identity.key.clone_key())
            .map_err(|error| identity.unusable(error)),
        None => Ok(builder.with_no_client_auth()),
    }
}

/// The paths of a client certificate and its key.
#[derive(Debug, Clone, Copy)]
pub struct IdentityFiles<'a> {
    /// The certificate, followed by any intermediates.
    pub certificate: &'a Path,
    /// The private key. May be the same file.
    pub key: &'a Path,
}

/// Client TLS settings. The default trusts the public roots and presents no certificate.
#[derive(Debug, Clone, Default)]
pub struct ClientTls {
    pub(crate) ureq: ureq::tls::TlsConfig,
    /// `None` for the default.
    config: Option<Arc<ClientConfig>>,
}

impl ClientTls {
    /// Loads client TLS settings. Trusts only the CAs in `ca` if given, and the public roots otherwise. `identity` is
    /// the client certificate to present.
    ///
    /// # Errors
    ///
    /// Fails if a file is unreadable or invalid, or if the key does not match the certificate.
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
        // This checks that the key matches the certificate, which ureq requires but does not validate.
        let config = client_config(roots, Some(&identity))?;
        let missing = || TlsError::unreadable(key, "private key", &pem::Error::NoItemsFound);
        let pem = std::fs::read(key).map_err(|_| missing())?;
        let key = ureq::tls::PrivateKey::from_pem(&pem).map_err(|_| missing())?;
        let chain: Vec<_> = identity.chain.iter().map(for_ureq).collect();
        let ureq = ureq.client_cert(Some(ureq::tls::ClientCert::new_with_certs(&chain, key)));
        Ok(ClientTls { ureq: ureq.build(), config: Some(Arc::new(config)) })
    }

    /// Returns the same settings for connections that use rustls directly.
    ///
    /// # Errors
    ///
    /// Does not fail in practice: [`ClientTls::read`] has already validated any files.
    pub fn config(&self) -> Result<Arc<ClientConfig>, TlsError> {
        match &self.config {
            Some(config) => Ok(Arc::clone(config)),
            None => Ok(Arc::new(client_config(public_roots(), None)?)),
        }
    }
}

/// Returns Mozilla's root certificates.
fn public_roots() -> RootCertStore {
    RootCertStore { roots: webpki_roots::TLS_SERVER_ROOTS.to_vec() }
}

fn for_ureq(certificate: &CertificateDer<'static>) -> ureq::tls::Certificate<'static> {
    ureq::tls::Certificate::from_der(certificate).to_owned()
}

/// Extracts the rustls error from an I/O error, if there is one.
pub fn error_in(error: &std::io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// Returns a short description of a TLS error.
pub fn describe(error: &rustls::Error) -> String {
    explain(error).0
}

/// Returns a short description, and a suggested fix for `d3bctl` users.
pub(crate) fn explain(error: &rustls::Error) -> (String, Option<&'static str>) {
    use CertificateError as C;
    use rustls::Error as E;
    let identify = Some("pass your certificate and key with --cert or D3B_CERT; create one with d3bd cert client");
    let (description, hint): (&str, _) = match error {
        E::InvalidCertificate(C::UnknownIssuer | C::BadSignature) => {
            ("certificate is signed by an untrusted CA", Some("pass the cluster's CA certificate with --ca or D3B_CA"))
        }
        E::InvalidCertificate(C::NotValidForNameContext { expected, presented }) => {
            let names: Vec<&str> = presented.iter().map(|name| plain_name(name)).collect();
            let hint = "connect using a name in the certificate, or issue one for this name with d3bd cert node";
            (&format!("certificate is for {}, not for {}", names.join(", "), expected.to_str()), Some(hint))
        }
        E::InvalidCertificate(C::Expired | C::ExpiredContext { .. }) => {
            ("certificate has expired", Some("renew it with d3bd cert node; d3bd reloads the files automatically"))
        }
        E::InvalidCertificate(C::NotValidYet | C::NotValidYetContext { .. }) => {
            ("certificate is not yet valid, or a clock is wrong", None)
        }
        E::InvalidCertificate(C::InvalidPurpose | C::InvalidPurposeContext { .. }) => {
            ("certificate is not valid for this purpose", None)
        }
        E::InvalidCertificate(other) => (&format!("invalid certificate: {other}"), None),
        E::InvalidMessage(InvalidMessage::InvalidContentType) => {
            ("the peer does not use TLS", Some("use http:// instead of https://"))
        }
        E::AlertReceived(AlertDescription::CertificateRequired) => ("the peer requires a client certificate", identify),
        E::AlertReceived(alert) if is_about_certificate(*alert) => {
            (&format!("the peer rejected our certificate: {alert:?}"), identify)
        }
        E::NoCertificatesPresented => ("the peer presented no certificate", None),
        E::InconsistentKeys(_) => ("the private key does not match the certificate", None),
        other => (&other.to_string(), None),
    };
    (description.to_owned(), hint)
}

/// Extracts the name from rustls's `DnsName("a.example")` or `IpAddress(10.0.0.1)` format.
fn plain_name(name: &str) -> &str {
    name.split_once('(').map_or(name, |(_, name)| name.trim_end_matches(')').trim_matches('"'))
}

/// Returns true if the alert means that the peer rejected our certificate or required one.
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
