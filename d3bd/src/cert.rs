//! `d3bd cert`: makes a certificate authority (CA) for a cluster, and certificates for its replicas and clients.

use std::fs::Permissions;
use std::io::{self, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use d3b::tls::{TlsError, TlsIdentity, client_config};
use d3b_replica::tls::expiry;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    SanType,
};
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::pki_types::ServerName;

/// The name of the files of the CA.
const CA: &str = "ca";
/// The name of the files of a replica for which no other name is given.
const NODE: &str = "node";
/// A certificate is valid from a little before now on, because clocks differ.
const CLOCK_DIFFERENCE: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// What to make.
#[derive(Debug, clap::Subcommand)]
pub enum CertCommand {
    /// Make a certificate authority (CA), which signs all other certificates of a cluster: ca.crt and ca.key
    Ca(CaArguments),
    /// Make a certificate for a replica, for HTTPS and for the other replicas: NAME.crt and NAME.key
    Node(NodeArguments),
    /// Make a certificate for a client, such as d3bctl: NAME.crt and NAME.key
    Client(ClientArguments),
}

#[derive(Debug, clap::Args)]
pub struct CaArguments {
    /// For how many days it is valid
    #[arg(long, value_name = "DAYS", default_value_t = 3650, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    days: u32,
    #[command(flatten)]
    files: FileArguments,
}

#[derive(Debug, clap::Args)]
pub struct NodeArguments {
    /// The host names by which clients and other replicas reach this replica; localhost is always one of them. The files
    /// are named after the first name, or else after the first address
    #[arg(long, value_name = "HOST,...", value_delimiter = ',')]
    name: Vec<String>,
    /// The IP addresses by which they reach it; 127.0.0.1 and ::1 are always among them
    #[arg(long, value_name = "IP,...", value_delimiter = ',')]
    address: Vec<IpAddr>,
    /// For how many days it is valid
    #[arg(long, value_name = "DAYS", default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    days: u32,
    #[command(flatten)]
    files: FileArguments,
}

#[derive(Debug, clap::Args)]
pub struct ClientArguments {
    /// The name of the person or program that uses it; the files are named after it
    #[arg(long, value_name = "NAME", default_value = "client")]
    name: String,
    /// For how many days it is valid
    #[arg(long, value_name = "DAYS", default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    days: u32,
    #[command(flatten)]
    files: FileArguments,
}

#[derive(Debug, clap::Args)]
struct FileArguments {
    /// The directory of the CA and of the new files
    #[arg(long, value_name = "DIR", default_value = ".")]
    dir: PathBuf,
    /// Replace files that exist
    #[arg(long)]
    force: bool,
}

/// Why no certificate was made.
#[derive(Debug, thiserror::Error)]
pub enum CertError {
    #[error("{} exists already (hint: --force replaces it)", .0.display())]
    Exists(PathBuf),
    #[error("cannot write {}", path.display())]
    Write { path: PathBuf, source: io::Error },
    #[error("there is no usable CA in {} (hint: d3bd cert ca makes one)", dir.display())]
    NoCa { dir: PathBuf, source: TlsError },
    #[error("{name:?} {problem}")]
    Name { name: String, problem: &'static str },
    #[error("cannot make the certificate")]
    Generate(#[from] rcgen::Error),
}

/// Makes a CA or a certificate, and returns what to tell the user: the new files and the next step.
///
/// # Errors
/// A file exists already or cannot be written, there is no CA, or a name is not valid.
pub fn run(command: &CertCommand) -> Result<String, CertError> {
    match command {
        CertCommand::Ca(arguments) => make_ca(arguments),
        CertCommand::Node(arguments) => make_node(arguments),
        CertCommand::Client(arguments) => make_client(arguments),
    }
}

fn make_ca(CaArguments { days, files }: &CaArguments) -> Result<String, CertError> {
    let mut parameters = parameters("d3b cluster CA", *days);
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = KeyPair::generate()?;
    let written = files.write(CA, &parameters.self_signed(&key)?.pem(), &key)?;
    Ok(format!(
        "{written}\nKeep {CA}.key secret and off the replicas: any machine that has it can join the cluster.\n\
         Every replica and client needs a copy of {CA}.crt.\n\
         Next, for each replica: d3bd cert node --name HOST --address IP\n"
    ))
}

fn make_node(NodeArguments { name, address, days, files }: &NodeArguments) -> Result<String, CertError> {
    let first = name.first().cloned().or_else(|| address.first().map(ToString::to_string));
    let file = first.unwrap_or_else(|| NODE.to_owned());
    let mut parameters = parameters(&file, *days);
    for name in name.iter().map(String::as_str).chain(["localhost"]) {
        let wrong = |problem| CertError::Name { name: name.to_owned(), problem };
        match ServerName::try_from(name.strip_prefix("*.").unwrap_or(name)) {
            Ok(ServerName::DnsName(_)) => {}
            Ok(_) => return Err(wrong("is an address (hint: use --address)")),
            Err(_) => return Err(wrong("is not a host name")),
        }
        parameters.subject_alt_names.push(SanType::DnsName(name.try_into()?));
    }
    let own: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    parameters.subject_alt_names.extend(address.iter().copied().chain(own).map(SanType::IpAddress));
    // A replica is a server for clients, and both for the other replicas.
    parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let written = files.write_signed(&file, parameters)?;
    Ok(format!(
        "{written}\nCopy these files and {CA}.crt to the replica, and name them in its d3b.toml:\n\n\
         [tls]\ncert = \"{file}.crt\"\nkey = \"{file}.key\"\n\n\
         [peer.tls]\ncert = \"{file}.crt\"\nkey = \"{file}.key\"\nca = \"{CA}.crt\"\n\n\
         Clients then use https:// and trust the CA: d3bctl --ca {CA}.crt\n"
    ))
}

fn make_client(ClientArguments { name, days, files }: &ClientArguments) -> Result<String, CertError> {
    let mut parameters = parameters(name, *days);
    parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let written = files.write_signed(name, parameters)?;
    Ok(format!(
        "{written}\nReplicas demand it if their setting tls.ca names {CA}.crt. Use it with:\n\
         d3bctl --ca {CA}.crt --cert {name}.crt --key {name}.key\n"
    ))
}

/// What all certificates have in common.
fn parameters(name: &str, days: u32) -> CertificateParams {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name = rcgen::DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, name);
    parameters.use_authority_key_identifier_extension = true;
    parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    parameters.not_before = epoch + now.saturating_sub(CLOCK_DIFFERENCE);
    parameters.not_after = epoch + now + DAY * days;
    parameters
}

impl FileArguments {
    fn path(&self, name: &str, extension: &str) -> PathBuf {
        self.dir.join(format!("{name}.{extension}"))
    }

    /// Signs a certificate with the CA, and writes it with a new key.
    fn write_signed(&self, name: &str, mut parameters: CertificateParams) -> Result<String, CertError> {
        if name == CA || name.is_empty() || name.contains(['/', '\0']) || name.starts_with(['.', '-']) {
            return Err(CertError::Name { name: name.to_owned(), problem: "cannot be the name of these files" });
        }
        let no_ca = |source| CertError::NoCa { dir: self.dir.clone(), source };
        let ca = TlsIdentity::read(&self.path(CA, "crt"), &self.path(CA, "key")).map_err(no_ca)?;
        // This checks that the key belongs to the certificate.
        client_config(RootCertStore::empty(), Some(&ca)).map_err(no_ca)?;
        if let Some(end) = expiry(&ca.chain[0]).and_then(|end| u64::try_from(end.as_second()).ok()) {
            let end = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(end);
            parameters.not_after = parameters.not_after.min(end);
        }
        let issuer = Issuer::from_ca_cert_der(&ca.chain[0], KeyPair::try_from(&ca.key)?)?;
        let key = KeyPair::generate()?;
        self.write(name, &parameters.signed_by(&key, &issuer)?.pem(), &key)
    }

    /// Writes a certificate and its key. Nothing is written if one of the files exists already.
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
        Ok(format!("made {} and {}", certificate_path.display(), key_path.display()))
    }

    /// Writes a file in one step, so that a replica that reloads it never finds a part.
    fn write_file(&self, path: &Path, text: &str, mode: u32) -> Result<(), CertError> {
        let failed = |source| CertError::Write { path: path.to_owned(), source };
        let permissions = Permissions::from_mode(mode);
        let mut file = tempfile::Builder::new().permissions(permissions).tempfile_in(&self.dir).map_err(failed)?;
        file.write_all(text.as_bytes()).and_then(|()| file.as_file().sync_all()).map_err(failed)?;
        let written = if self.force { file.persist(path) } else { file.persist_noclobber(path) };
        written.map(|_| ()).map_err(|error| failed(error.error))
    }
}
