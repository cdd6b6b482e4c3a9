//! `d3bd cert`: generates a cluster certificate authority (CA), and certificates for replicas and clients.

use std::io::{self, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use d3b::fs::{Existing, publish};
use d3b::tls::{TlsError, TlsIdentity, client_config};
use d3b_replica::tls::expiry;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    SanType,
};
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::pki_types::ServerName;

/// File stem for the CA certificate and key.
const CA: &str = "ca";
/// Default file stem for a replica certificate.
const NODE: &str = "node";
/// Certificates are backdated by this much to tolerate clock skew.
const CLOCK_SKEW: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// Subcommands of `d3bd cert`.
#[derive(Debug, clap::Subcommand)]
pub enum CertCommand {
    /// Create the certificate authority (CA) that signs a cluster's certificates: ca.crt and ca.key
    Ca(CaArguments),
    /// Create a replica certificate for HTTPS and peer connections: NAME.crt and NAME.key
    Node(NodeArguments),
    /// Create a certificate for a client such as d3bctl: NAME.crt and NAME.key
    Client(ClientArguments),
}

#[derive(Debug, clap::Args)]
pub struct CaArguments {
    /// Validity period in days
    #[arg(long, default_value_t = 3650, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    days: u32,
    #[command(flatten)]
    files: FileArguments,
}

#[derive(Debug, clap::Args)]
pub struct NodeArguments {
    /// Host names that clients and peers use to reach this replica; localhost is always included. The files are named
    /// after the first name, or the first address if there is none
    #[arg(long, value_name = "HOST,...", value_delimiter = ',')]
    name: Vec<String>,
    /// IP addresses that clients and peers use to reach this replica; 127.0.0.1 and ::1 are always included
    #[arg(long, value_name = "IP,...", value_delimiter = ',')]
    address: Vec<IpAddr>,
    /// Validity period in days
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    days: u32,
    #[command(flatten)]
    files: FileArguments,
}

#[derive(Debug, clap::Args)]
pub struct ClientArguments {
    /// Name of the user or program; also used for the file names
    #[arg(long, default_value = "client")]
    name: String,
    /// Validity period in days
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    days: u32,
    #[command(flatten)]
    files: FileArguments,
}

#[derive(Debug, clap::Args)]
struct FileArguments {
    /// Directory that holds the CA and receives the new files
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// Overwrite existing files
    #[arg(long)]
    force: bool,
}

/// An error from `d3bd cert`.
#[derive(Debug, thiserror::Error)]
pub enum CertError {
    #[error("{} already exists (hint: pass --force to overwrite it)", .0.display())]
    Exists(PathBuf),
    #[error("cannot write {}", path.display())]
    Write { path: PathBuf, source: io::Error },
    #[error("no usable CA in {} (hint: create one with `d3bd cert ca`)", dir.display())]
    NoCa { dir: PathBuf, source: TlsError },
    #[error("{name:?} {reason}")]
    Name { name: String, reason: &'static str },
    #[error("cannot generate the certificate")]
    Generate(#[from] rcgen::Error),
}

/// Generates a CA or a certificate. Returns a message for the user that lists the new files and the next step.
///
/// # Errors
///
/// Fails if a file already exists or cannot be written, the CA is missing, or a name is invalid.
pub fn run(command: &CertCommand) -> Result<String, CertError> {
    match command {
        CertCommand::Ca(arguments) => create_ca(arguments),
        CertCommand::Node(arguments) => create_node(arguments),
        CertCommand::Client(arguments) => create_client(arguments),
    }
}

fn create_ca(CaArguments { days, files }: &CaArguments) -> Result<String, CertError> {
    let mut parameters = parameters("d3b cluster CA", *days);
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = KeyPair::generate()?;
    let written = files.write(CA, &parameters.self_signed(&key)?.pem(), &key)?;
    Ok(format!(
        "{written}\nKeep {CA}.key secret and do not copy it to the replicas: anyone who has it can join the cluster.\n\
         Every replica and client needs a copy of {CA}.crt.\n\
         Next, for each replica: d3bd cert node --name HOST --address IP\n"
    ))
}

fn create_node(NodeArguments { name, address, days, files }: &NodeArguments) -> Result<String, CertError> {
    let first = name.first().cloned().or_else(|| address.first().map(ToString::to_string));
    let file = first.unwrap_or_else(|| NODE.to_owned());
    let mut parameters = parameters(&file, *days);
    for name in name.iter().map(String::as_str).chain(["localhost"]) {
        let invalid = |reason| CertError::Name { name: name.to_owned(), reason };
        match ServerName::try_from(name.strip_prefix("*.").unwrap_or(name)) {
            Ok(ServerName::DnsName(_)) => {}
            Ok(_) => return Err(invalid("is an IP address (hint: use --address)")),
            Err(_) => return Err(invalid("is not a valid host name")),
        }
        parameters.subject_alt_names.push(SanType::DnsName(name.try_into()?));
    }
    let loopback: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    parameters.subject_alt_names.extend(address.iter().copied().chain(loopback).map(SanType::IpAddress));
    // A replica acts as both server and client towards its peers.
    parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let written = files.write_signed(&file, parameters)?;
    Ok(format!(
        "{written}\nCopy these files and {CA}.crt to the replica, and add them to its d3b.toml:\n\n\
         [tls]\ncert = \"{file}.crt\"\nkey = \"{file}.key\"\n\n\
         [peer.tls]\ncert = \"{file}.crt\"\nkey = \"{file}.key\"\nca = \"{CA}.crt\"\n\n\
         Clients then use https:// and trust the CA: d3bctl --ca {CA}.crt\n"
    ))
}

fn create_client(ClientArguments { name, days, files }: &ClientArguments) -> Result<String, CertError> {
    let mut parameters = parameters(name, *days);
    parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let written = files.write_signed(name, parameters)?;
    Ok(format!(
        "{written}\nReplicas require a client certificate when tls.ca is set to {CA}.crt. Use it with:\n\
         d3bctl --ca {CA}.crt --cert {name}.crt --key {name}.key\n"
    ))
}

/// Returns the parameters common to all certificates.
fn parameters(name: &str, days: u32) -> CertificateParams {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name = rcgen::DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, name);
    parameters.use_authority_key_identifier_extension = true;
    parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    parameters.not_before = epoch + now.saturating_sub(CLOCK_SKEW);
    parameters.not_after = epoch + now + DAY * days;
    parameters
}

impl FileArguments {
    fn path(&self, name: &str, extension: &str) -> PathBuf {
        self.dir.join(format!("{name}.{extension}"))
    }

    /// Generates a key, signs its certificate with the CA, and writes both.
    fn write_signed(&self, name: &str, mut parameters: CertificateParams) -> Result<String, CertError> {
        if name == CA || name.is_empty() || name.contains(['/', '\0']) || name.starts_with(['.', '-']) {
            return Err(CertError::Name { name: name.to_owned(), reason: "cannot be used as a certificate file name" });
        }
        let no_ca = |source| CertError::NoCa { dir: self.dir.clone(), source };
        let ca = TlsIdentity::read(&self.path(CA, "crt"), &self.path(CA, "key")).map_err(no_ca)?;
        // Verify that the CA key matches its certificate.
        client_config(RootCertStore::empty(), Some(&ca)).map_err(no_ca)?;
        if let Some(end) = expiry(&ca.chain[0]).and_then(|end| u64::try_from(end.as_second()).ok()) {
            let end = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(end);
            parameters.not_after = parameters.not_after.min(end);
        }
        let issuer = Issuer::from_ca_cert_der(&ca.chain[0], KeyPair::try_from(&ca.key)?)?;
        let key = KeyPair::generate()?;
        self.write(name, &parameters.signed_by(&key, &issuer)?.pem(), &key)
    }

    /// Writes a certificate and its key. Without `--force`, writes nothing if either file exists.
    fn write(&self, name: &str, certificate: &str, key: &KeyPair) -> Result<String, CertError> {
        let certificate_path = self.path(name, "crt");
        let key_path = self.path(name, "key");
        if !self.force
            && let Some(path) = [&certificate_path, &key_path].into_iter().find(|path| path.exists())
        {
            return Err(CertError::Exists(path.clone()));
        }
        std::fs::create_dir_all(&self.dir).map_err(|source| CertError::Write { path: self.dir.clone(), source })?;
        self.write_file(&key_path, &key.serialize_pem(), 0o600)?;
        self.write_file(&certificate_path, certificate, 0o644)?;
        Ok(format!("created {} and {}", certificate_path.display(), key_path.display()))
    }

    /// Writes a file atomically, so that a reloading replica never reads a partial file.
    fn write_file(&self, path: &Path, text: &str, mode: u32) -> Result<(), CertError> {
        let failed = |source| CertError::Write { path: path.to_owned(), source };
        let existing = if self.force { Existing::Replace } else { Existing::Keep };
        publish(path, mode, existing, |file| file.write_all(text.as_bytes())).map_err(failed)
    }
}
