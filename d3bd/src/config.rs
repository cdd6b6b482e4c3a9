//! Settings: flag, then environment, then file, then default; each value remembers where it came from.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::{Arg, ArgAction, ArgMatches, Command};
use d3b::{DatabaseName, ReplicaId};
use d3b_backup::cipher::Cipher;
use d3b_backup::store::{Bucket, StoreSettings};
use d3b_replica::tls::{CertificateFiles, CertificateUse, Certificates};
use toml::de::{DeTable, DeValue};
use tracing_subscriber::filter::Targets;

use crate::logging::LogFormat;
use crate::server::{self, Addressing, AllowedPages, Proxies};

mod parse;

use parse::{
    list, parse_address, parse_connections, parse_domain, parse_duration, parse_duration_or_none, parse_grace,
    parse_origins, parse_rate, parse_replicas, parse_size, parse_snapshot_rate, read_key, read_token,
};

/// What the names of our environment variables begin with.
pub(crate) const VARIABLE: &str = "D3BD_";

/// Where a value came from.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
pub enum SettingSource {
    #[display("flag --{_0}")]
    Flag(&'static str),
    #[display("environment {_0}")]
    Environment(String),
    #[display("file {}", _0.display())]
    File(PathBuf),
    #[display("default")]
    Default,
}

/// Why settings cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("cannot read the configuration file {}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    /// The file is not what it should be; the source names line and column.
    #[error("the configuration file {} is in error", path.display())]
    Parse { path: PathBuf, source: Box<toml::de::Error> },
    /// Something in the file is not a setting.
    #[error("{}, line {line}, column {column}: {problem}", path.display())]
    File { path: PathBuf, line: usize, column: usize, problem: String },
    /// An environment variable that no setting has.
    #[error("the environment variable {name} names no setting{suggestion}")]
    UnknownVariable { name: String, suggestion: String },
    /// An environment variable of ours whose value is not text.
    #[error("the environment variable {name} is not UTF-8")]
    NotText { name: String },
    /// A value that makes no sense.
    #[error("{key} = {value:?} ({source_of_value}): {problem}")]
    Value { key: &'static str, value: String, source_of_value: SettingSource, problem: String },
    /// Values that do not fit together.
    #[error("{problem} (hint: {hint})")]
    Conflict { problem: String, hint: String },
}

/// One setting. Files, variables, flags, `--help` and the manual are derived from it.
#[derive(Debug, Clone, Copy)]
pub struct Setting {
    /// `section.key`, as in d3b.toml.
    pub key: &'static str,
    /// The flag, without its dashes.
    pub flag: &'static str,
    /// The form of its value; a flag without one switches the setting on.
    value: &'static str,
    /// In the form of a flag's value; "" where the default depends on other settings.
    pub default: &'static str,
    /// A sentence that says what it means.
    pub help: &'static str,
}

impl Setting {
    /// The environment variable: `D3BD_SECTION_KEY`.
    pub fn variable(&self) -> String {
        format!("{VARIABLE}{}", self.key.replace('.', "_").to_uppercase())
    }

    /// The flag on the command line.
    fn argument(&self) -> Arg {
        let argument = Arg::new(self.key).long(self.flag).help(self.help.trim_end_matches('.'));
        if self.value.is_empty() { argument.action(ArgAction::SetTrue) } else { argument.value_name(self.value) }
    }
}

macro_rules! settings {
    ($($key:literal, $flag:literal, $value:literal, $default:literal, $help:literal;)*) => {
        /// Every setting there is.
        pub const SETTINGS: &[Setting] =
            &[$(Setting { key: $key, flag: $flag, value: $value, default: $default, help: $help }),*];
    };
}

settings! {
    "replica.id", "id", "ID", "1", "This replica's id: a number from 1 up, its own within the cluster.";
    "replica.data_dir", "data-dir", "DIR", "", "Where this replica keeps its log, databases and blobs.";
    "replica.reader", "reader", "", "false",
        "Join as a read replica, which follows the log and never votes; the data directory keeps this role.";
    "http.listen", "listen", "ADDR:PORT", "127.0.0.1:8055", "Address for HTTP.";
    "http.listen_unix", "listen-unix", "PATH", "", "Path of a unix socket on which HTTP is served as well.";
    "http.hosts", "hosts", "NAME,...", "",
        "Names by which HTTP clients may address this server, besides addresses and localhost; any with TLS.";
    "http.domain", "domain", "NAME", "",
        "With db.example, clients of libsql reach the database shop at the host shop.db.example, without a path.";
    "http.default_database", "default-database", "DB", "", "The database for clients of libsql whose URL names none.";
    "http.origins", "origins", "URL,...", "",
        "Origins whose web pages may use the HTTP API, such as https://app.example, besides this server's own.";
    "http.trusted_proxies", "trusted-proxies", "ADDR,...", "",
        "Proxies whose Forwarded and X-Forwarded-For count: addresses, networks, or unix for clients of the Unix socket.";
    "http.keep_alive", "keep-alive", "DURATION", "75s", "How long a connection waits for the next request.";
    "http.connections_max", "connections-max", "N", "32768",
        "The most connections of clients, if the process may open enough files; one address gets half of them.";
    "tls.cert", "tls-cert", "FILE", "", "Certificate with which HTTPS is served; without it, HTTP is not encrypted.";
    "tls.key", "tls-key", "FILE", "", "Its private key, if that is in another file.";
    "tls.ca", "tls-ca", "FILE", "", "Certificates of CAs: HTTP clients must then have a certificate of one of them.";
    "peer.listen", "peer-listen", "ADDR:PORT", "127.0.0.1:8124", "Address for the other replicas.";
    "peer.replicas", "replicas", "ID=ADDR:PORT,...", "",
        "Every replica of the cluster with its peer address, this one included; after a move, the new addresses.";
    "peer.join", "join", "URL", "", "URL of any replica of a running cluster that this one is to join.";
    "peer.join_token_file", "join-token-file", "FILE", "",
        "File with a token of an admin, to join a cluster that has accounts.";
    "peer.key_file", "cluster-key-file", "FILE", "",
        "File with the secret that the cluster's replicas share; without it and without peer TLS, a per-user key is generated.";
    "peer.tls.cert", "peer-tls-cert", "FILE", "", "Certificate of this replica for the others, which encrypts their connections.";
    "peer.tls.key", "peer-tls-key", "FILE", "", "Its private key, if that is in another file.";
    "peer.tls.ca", "peer-tls-ca", "FILE", "", "Certificate of the cluster's CA, which has signed those of all replicas.";
    "paxos.heartbeat", "heartbeat", "DURATION", "50ms", "How often the leader sends a heartbeat.";
    "paxos.election_timeout", "election-timeout", "DURATION", "300ms",
        "How long a replica waits for a leader before it campaigns; drawn between this and twice this.";
    "limits.upload_max", "upload-max", "SIZE", "64GiB", "Largest database or media file that may be uploaded.";
    "limits.database_memory", "database-memory", "SIZE", "200MiB",
        "How much memory open databases take together, roughly; it also bounds how many are open at once.";
    "blobs.grace", "blob-grace", "DURATION", "15min", "How long a file that nothing refers to is kept.";
    "repair.auto", "repair-auto", "true|false", "false",
        "Whether this replica is rebuilt from a peer by itself when its catalogue differs from the majority's.";
    "repair.scrub_bytes_per_second", "scrub-bytes-per-second", "SIZE", "8MiB",
        "How much is read each second to look for damage on the disk; 0 looks for none.";
    "log.level", "log-level", "FILTER", "info", "What to log: error, warn, info, debug, or a filter such as d3bd=debug.";
    "log.format", "log-format", "text|json", "text", "Whether a line of the log is text or a JSON object.";
    "log.slow", "log-slow", "DURATION", "1s", "Statements that take at least this long are logged; 0 logs none.";
    "log.retain_bytes", "log-retain-bytes", "SIZE", "256MiB",
        "How much of the replicated log is kept at most; a replica that needs more of it gets a snapshot.";
    "log.retain_age", "log-retain-age", "DURATION", "168h", "How long the replicated log is kept at most.";
    "snapshot.bytes_per_second", "snapshot-bytes-per-second", "SIZE", "64MiB",
        "How much is read and sent each second at most for replicas that need a snapshot; 0 sets no bound.";
    "backup.url", "backup-url", "URL", "", "Where every write is backed up: s3://BUCKET/PREFIX, or file:///DIRECTORY.";
    "backup.endpoint", "backup-endpoint", "URL", "", "The S3 server, if it is not that of AWS; the default is AWS_ENDPOINT_URL.";
    "backup.region", "backup-region", "NAME", "", "The region of the bucket; the default is AWS_REGION.";
    "backup.credentials_file", "backup-credentials-file", "FILE", "",
        "File in the form of ~/.aws/credentials; the default is the AWS_* variables, that file, or the role of the machine.";
    "backup.key_file", "backup-key-file", "FILE", "", "File with the key that encrypts backups; openssl rand -hex 32 makes one.";
    "backup.keep", "backup-keep", "DURATION", "30d", "How far back every moment can be restored.";
    "backup.log_max", "backup-log-max", "SIZE", "4GiB",
        "How much of the log is kept while the store lacks it, but a tenth of the disk at most.";
    "media.url", "media-url", "URL", "", "Where large media files are stored: s3://BUCKET/PREFIX, or file:///DIRECTORY.";
    "media.endpoint", "media-endpoint", "URL", "", "As backup.endpoint, for media.";
    "media.region", "media-region", "NAME", "", "As backup.region, for media.";
    "media.credentials_file", "media-credentials-file", "FILE", "", "As backup.credentials_file, for media.";
    "media.key_file", "media-key-file", "FILE", "", "File with the key that encrypts media in the bucket; they are lost without it.";
    "media.size_min", "media-size-min", "SIZE", "1MiB", "Smaller media files stay on the disks of all replicas.";
    "media.cache_max", "media-cache-max", "SIZE", "10GiB", "How much this disk keeps of the files that are safe in the bucket.";
    "media.keep", "media-keep", "DURATION", "24h", "How long a deleted media file stays in the bucket at least.";
    "media.signed_urls", "media-signed-urls", "DURATION", "0",
        "How long the signed URL is valid to which a GET with redirect=true leads; 0 signs none.";
    "security.insecure", "insecure", "", "false", "Allow listening beyond this machine without encryption.";
}

/// The settings that the command line gives.
#[derive(Debug, Clone, Default)]
pub struct Flags {
    config: Option<PathBuf>,
    /// By key.
    values: BTreeMap<&'static str, String>,
}

impl clap::Args for Flags {
    fn augment_args(command: Command) -> Command {
        let config = Arg::new("config").long("config").value_name("FILE").value_parser(clap::value_parser!(PathBuf)).help(
            "Read settings from this file (default: d3b.toml in the working directory or /etc/d3b, if there is one)",
        );
        command.arg(config).args(SETTINGS.iter().map(Setting::argument))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Flags::augment_args(command)
    }
}

impl clap::FromArgMatches for Flags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Flags, clap::Error> {
        let value = |setting: &Setting| match setting.value {
            "" => matches.get_flag(setting.key).then(|| "true".to_owned()),
            _ => matches.get_one::<String>(setting.key).cloned(),
        };
        let values = SETTINGS.iter().filter_map(|setting| Some((setting.key, value(setting)?))).collect();
        Ok(Flags { config: matches.get_one("config").cloned(), values })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Flags::from_arg_matches(matches)?;
        Ok(())
    }
}

/// What a daemon runs with.
#[derive(Debug, Clone)]
pub struct DaemonSettings {
    pub replica: d3b_replica::ReplicaSettings,
    /// Where HTTP is served.
    pub listen: SocketAddr,
    /// The unix socket on which HTTP is served as well.
    pub listen_unix: Option<PathBuf>,
    pub http: server::HttpOptions,
    /// Which messages are logged.
    pub log_level: Targets,
    pub log_format: LogFormat,
}

impl DaemonSettings {
    /// All certificates in use.
    pub fn certificates(&self) -> impl Iterator<Item = &Certificates> {
        self.http.tls.iter().chain(&self.replica.peer_tls).map(Arc::as_ref)
    }
}

/// Finds the variables of d3bd. Those of other programs are ignored, and need not be text.
///
/// # Errors
/// One of ours is not text.
pub fn environment(
    variables: impl Iterator<Item = (OsString, OsString)>,
) -> Result<BTreeMap<String, String>, ConfigError> {
    let named = variables.map(|(name, value)| (name.to_string_lossy().into_owned(), value));
    let ours = named.filter(|(name, _)| name.starts_with(VARIABLE));
    ours.map(|(name, value)| match value.into_string() {
        Ok(value) => Ok((name, value)),
        Err(_) => Err(ConfigError::NotText { name }),
    })
    .collect()
}

type StoreAndKey = (Arc<dyn Bucket>, Option<Arc<Cipher>>);

/// The values that were found, by key.
#[derive(Debug, Clone)]
pub struct Merged {
    values: BTreeMap<&'static str, (String, SettingSource)>,
}

impl Merged {
    /// Collects the values of all sources.
    ///
    /// # Errors
    /// A file that cannot be read or parsed, or a `D3BD_` variable that names no setting.
    pub fn collect(flags: &Flags, environment: &BTreeMap<String, String>) -> Result<Merged, ConfigError> {
        let mut values: BTreeMap<&'static str, (String, SettingSource)> = SETTINGS
            .iter()
            .map(|setting| (setting.key, (setting.default.to_owned(), SettingSource::Default)))
            .collect();
        if let Some(path) = file_to_read(flags, environment) {
            for (key, value) in read_file(&path)? {
                values.insert(key, (value, SettingSource::File(path.clone())));
            }
        }
        for (name, value) in environment.iter().filter(|(name, _)| name.starts_with(VARIABLE) && *name != "D3BD_CONFIG")
        {
            let Some(setting) = SETTINGS.iter().find(|setting| setting.variable() == *name) else {
                if describes_a_service(name, value) {
                    continue;
                }
                let last_word = name.rsplit('_').next().unwrap_or(name);
                let similar = SETTINGS.iter().map(Setting::variable).find(|known| known.ends_with(last_word));
                let suggestion = similar.map(|name| format!(" (did you mean {name}?)")).unwrap_or_default();
                return Err(ConfigError::UnknownVariable { name: name.clone(), suggestion });
            };
            values.insert(setting.key, (value.clone(), SettingSource::Environment(name.clone())));
        }
        for setting in SETTINGS {
            if let Some(value) = flags.values.get(setting.key) {
                values.insert(setting.key, (value.clone(), SettingSource::Flag(setting.flag)));
            }
        }
        Ok(Merged { values })
    }

    fn get(&self, key: &'static str) -> &str {
        &self.values[key].0
    }

    fn is_given(&self, key: &'static str) -> bool {
        !matches!(self.values.get(key), Some((_, SettingSource::Default)) | None)
    }

    fn parse<T, E: fmt::Display>(
        &self,
        key: &'static str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Result<T, ConfigError> {
        let (value, source) = self.values.get(key).expect("every setting has a value");
        parse(value).map_err(|problem| ConfigError::Value {
            key,
            // A URL may have a password, and errors go to the journal.
            value: match (value.split_once("://"), value.rsplit_once('@')) {
                (Some((scheme, _)), Some((_, place))) => format!("{scheme}://...@{place}"),
                _ => value.clone(),
            },
            source_of_value: source.clone(),
            problem: problem.to_string(),
        })
    }

    /// Checks every value, and whether they fit together.
    ///
    /// # Errors
    /// Names the setting, its value, where it came from, and what is wrong.
    pub fn settings(&self) -> Result<DaemonSettings, ConfigError> {
        let id: ReplicaId = self.parse("replica.id", str::parse)?;
        let peer_listen: SocketAddr = self.parse("peer.listen", parse_address)?;
        let mut replicas = self.parse("peer.replicas", parse_replicas)?;
        let given_addresses = replicas.clone();
        if replicas.is_empty() {
            replicas.insert(id, peer_listen.to_string());
        }
        let replica = d3b_replica::ReplicaSettings {
            id,
            id_given: self.is_given("replica.id"),
            is_reader: self.parse("replica.reader", str::parse)?,
            join: Some(self.get("peer.join").trim().trim_end_matches('/').to_owned()).filter(|url| !url.is_empty()),
            join_token: self.parse("peer.join_token_file", read_token)?,
            data_dir: self.data_dir(id)?,
            peer_listen,
            replicas,
            given_addresses,
            cluster_key: self.parse("peer.key_file", read_key)?,
            peer_tls: self.certificates(CertificateUse::Peers)?,
            heartbeat: self.parse("paxos.heartbeat", parse_duration)?,
            election_timeout: self.parse("paxos.election_timeout", parse_duration)?,
            blob_grace: self.parse("blobs.grace", parse_grace)?,
            repair_auto: self.parse("repair.auto", str::parse)?,
            scrub_bytes_per_second: self.parse("repair.scrub_bytes_per_second", parse_rate)?,
            log_retain_bytes: self.parse("log.retain_bytes", parse_size)?,
            log_retain_age: self.parse("log.retain_age", parse_duration)?,
            snapshot_bytes_per_second: self.parse("snapshot.bytes_per_second", parse_snapshot_rate)?,
            database_memory: self.parse("limits.database_memory", parse_size)?,
            slow: self.parse("log.slow", parse_duration_or_none)?,
            backup: self.backup()?,
            media: self.media()?,
        };
        let domain = self.parse("http.domain", parse_domain)?;
        let default_database = self
            .parse("http.default_database", |name| (!name.is_empty()).then(|| DatabaseName::new(name)).transpose())?;
        let mut hosts = list(self.get("http.hosts"));
        hosts.extend(domain.iter().flat_map(|domain| [domain.clone(), format!("*.{domain}")]));
        let http = server::HttpOptions {
            addressing: Addressing { domain, default_database },
            insecure: self.parse("security.insecure", str::parse::<bool>)?,
            pages: AllowedPages { hosts, origins: self.parse("http.origins", parse_origins)? },
            proxies: self.parse("http.trusted_proxies", |text| Proxies::parse(&list(text)))?,
            tls: self.certificates(CertificateUse::Http)?,
            keep_alive: self.parse("http.keep_alive", parse_duration)?,
            connections_max: self.parse("http.connections_max", parse_connections)?,
            upload_max: self.parse("limits.upload_max", parse_size)?,
            settings: self.describe(),
        };
        let settings = DaemonSettings {
            replica,
            http,
            listen: self.parse("http.listen", parse_address)?,
            listen_unix: (!self.get("http.listen_unix").is_empty()).then(|| self.get("http.listen_unix").into()),
            log_level: self.parse("log.level", str::parse)?,
            log_format: self.parse("log.format", str::parse)?,
        };
        check(&settings)?;
        Ok(settings)
    }

    fn backup(&self) -> Result<Option<d3b_replica::BackupSettings>, ConfigError> {
        let keep = self.parse("backup.keep", |text| {
            d3b::parse_duration(text)
                .filter(|keep| keep.as_secs() > 0 && text.parse::<u64>().is_err())
                .ok_or("must be a duration such as 30d or 12h")
        })?;
        let log_bytes_max = self.parse("backup.log_max", parse_size)?;
        let keys = ["backup.url", "backup.endpoint", "backup.region", "backup.credentials_file", "backup.key_file"];
        let url = self.get("backup.url").trim_end_matches('/').to_owned();
        Ok(self.store(keys)?.map(|(store, cipher)| d3b_replica::BackupSettings {
            url,
            store,
            cipher,
            keep,
            log_bytes_max,
        }))
    }

    fn media(&self) -> Result<Option<d3b_replica::MediaSettings>, ConfigError> {
        let size_min = self.parse("media.size_min", parse_size)?;
        let keep = self.parse("media.keep", parse_duration)?;
        let cache_bytes_max = self.parse("media.cache_max", parse_rate)?;
        let signed_urls = self.parse("media.signed_urls", parse_duration_or_none)?;
        let keys = ["media.url", "media.endpoint", "media.region", "media.credentials_file", "media.key_file"];
        let Some((store, cipher)) = self.store(keys)? else { return Ok(None) };
        let [url, backups] = ["media.url", "backup.url"].map(|key| Path::new(self.get(key)));
        if url == backups {
            return conflict("media.url and backup.url are the same", "give each a prefix of its own");
        }
        if signed_urls.is_some_and(|valid| cipher.is_some() || !url.starts_with("s3:") || valid.as_secs() > 604_800) {
            return conflict("media.signed_urls cannot work", "it needs s3://, no media.key_file, and 168h at most");
        }
        Ok(Some(d3b_replica::MediaSettings { store, cipher, size_min, cache_bytes_max, keep, signed_urls }))
    }

    /// Opens the store and the key of a section; `None` without a URL.
    fn store(&self, keys: [&'static str; 5]) -> Result<Option<StoreAndKey>, ConfigError> {
        let [url, endpoint, region, credentials, key] =
            keys.map(|key| Some(self.get(key).to_owned()).filter(|it| !it.is_empty()));
        let Some(url) = url else {
            let given = keys.iter().find(|key| !self.get(key).is_empty());
            return given
                .map_or(Ok(None), |key| conflict(format!("{key} is given, but {} is not", keys[0]), "give both"));
        };
        let settings = StoreSettings { url, endpoint, region, credentials_file: credentials.map(PathBuf::from) };
        let store =
            self.parse(keys[0], |_| d3b_backup::store::open(&settings).map_err(d3b_backup::store::in_one_line))?;
        let read = |path: String| Cipher::read(path.as_ref()).map(Arc::new).map_err(|problem| problem.detail);
        Ok(Some((store, self.parse(keys[4], |_| key.map(read).transpose())?)))
    }

    /// Reads the certificates for a purpose; `None` if none of their settings is given.
    fn certificates(&self, purpose: CertificateUse) -> Result<Option<Arc<Certificates>>, ConfigError> {
        let keys @ [certificate, key, ca] = match purpose {
            CertificateUse::Http => ["tls.cert", "tls.key", "tls.ca"],
            CertificateUse::Peers => ["peer.tls.cert", "peer.tls.key", "peer.tls.ca"],
        };
        let path = |key| Some(self.get(key)).filter(|path| !path.is_empty()).map(PathBuf::from);
        let Some(given) = keys.into_iter().find(|key| path(key).is_some()) else { return Ok(None) };
        let missing = |key| conflict(format!("{given} is given, but {key} is not"), "d3bd cert makes certificates");
        let Some(file) = path(certificate) else { return missing(certificate) };
        // Replicas always check each other.
        if matches!(purpose, CertificateUse::Peers) && path(ca).is_none() {
            return missing(ca);
        }
        let files = CertificateFiles { key: path(key).unwrap_or(file.clone()), certificate: file, ca: path(ca) };
        Ok(Some(Arc::new(self.parse(certificate, |_| Certificates::read(purpose, files))?)))
    }

    fn data_dir(&self, id: ReplicaId) -> Result<PathBuf, ConfigError> {
        let given = self.get("replica.data_dir");
        if !given.is_empty() {
            return Ok(given.into());
        }
        match directories::ProjectDirs::from("", "", "d3b") {
            Some(directories) => Ok(directories.data_dir().join(format!("replica-{id}"))),
            None => conflict("there is no home directory to keep data in", "name a directory with --data-dir"),
        }
    }

    /// Every setting with its value and where it came from, one a line.
    pub fn describe(&self) -> String {
        let mut text = String::new();
        for setting in SETTINGS {
            let (value, source) = self.values.get(setting.key).expect("every setting has a value");
            text.push_str(&format!("{:<24} = {:<28} # {source}\n", setting.key, format!("{value:?}")));
        }
        text
    }
}

/// Whether Kubernetes or `docker --link` has set a variable, for a service with a name such as `d3bd` or `d3bd-peers`.
/// `D3BD_PORT=8055` is not one of them: a person has set it, and must learn that it has no effect.
fn describes_a_service(name: &str, value: &str) -> bool {
    let words: Vec<&str> = name.split('_').collect();
    (1..words.len()).any(|at| match words[at..] {
        ["SERVICE", "HOST"] | ["SERVICE", "PORT", ..] | ["PORT", _, "TCP" | "UDP" | "SCTP", ..] | ["ENV", _, ..] => {
            true
        }
        ["PORT"] => value.contains("://"),
        ["NAME"] => value.starts_with('/'),
        _ => false,
    })
}

fn file_to_read(flags: &Flags, environment: &BTreeMap<String, String>) -> Option<PathBuf> {
    flags
        .config
        .clone()
        .or_else(|| environment.get("D3BD_CONFIG").map(PathBuf::from))
        .or_else(|| ["d3b.toml", "/etc/d3b/d3b.toml"].iter().map(PathBuf::from).find(|path| path.exists()))
}

/// The settings in d3b.toml, by key.
fn read_file(path: &Path) -> Result<Vec<(&'static str, String)>, ConfigError> {
    let text = std::fs::read_to_string(path).map_err(|source| ConfigError::Read { path: path.to_owned(), source })?;
    let parsed = DeTable::parse(&text);
    let file = parsed.map_err(|source| ConfigError::Parse { path: path.to_owned(), source: Box::new(source) })?;
    let wrong = |at: usize, problem: String| {
        let (line, column) = place(&text, at);
        ConfigError::File { path: path.to_owned(), line, column, problem }
    };
    let mut found = Vec::new();
    for (section, keys) in file.get_ref() {
        let start = section.span().start;
        let Some(keys) = keys.get_ref().as_table() else {
            return Err(wrong(start, format!("{} must be a section, such as [http]", section.get_ref())));
        };
        // A section may hold another one, such as [peer.tls].
        let keys = keys.iter().flat_map(|(key, value)| match value.get_ref().as_table() {
            Some(inner) => {
                let name = |inner: &str| format!("{}.{}.{inner}", section.get_ref(), key.get_ref());
                inner.iter().map(|(key, value)| (name(key.get_ref()), key, value)).collect::<Vec<_>>()
            }
            None => vec![(format!("{}.{}", section.get_ref(), key.get_ref()), key, value)],
        });
        for (name, key, value) in keys {
            let Some(setting) = SETTINGS.iter().find(|setting| setting.key == name) else {
                return Err(wrong(key.span().start, format!("there is no setting {name}")));
            };
            let Some(value) = value_text(value.get_ref()) else {
                return Err(wrong(value.span().start, format!("{name} has no value of this type")));
            };
            found.push((setting.key, value));
        }
    }
    Ok(found)
}

/// A value as a flag would have it; `None` for types that no setting has.
fn value_text(value: &DeValue<'_>) -> Option<String> {
    match value {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(number) => Some(number.as_str().to_owned()),
        DeValue::Boolean(value) => Some(value.to_string()),
        DeValue::Array(values) => {
            let texts = values.iter().map(|value| value.get_ref().as_str()).collect::<Option<Vec<_>>>()?;
            Some(texts.join(","))
        }
        DeValue::Float(_) | DeValue::Datetime(_) | DeValue::Table(_) => None,
    }
}

/// Line and column of a byte, from 1 up.
fn place(text: &str, at: usize) -> (usize, usize) {
    let before = &text[..at];
    let line_start = before.rfind('\n').map_or(0, |newline| newline + 1);
    (before.matches('\n').count() + 1, before[line_start..].chars().count() + 1)
}

fn check(settings: &DaemonSettings) -> Result<(), ConfigError> {
    let replica @ d3b_replica::ReplicaSettings { id, heartbeat, election_timeout, .. } = &settings.replica;
    if !replica.replicas.contains_key(id) && replica.join.is_none() {
        let problem = format!("this is replica {id}, and --replicas does not name it");
        return conflict(problem, "--replicas names every replica of the cluster, this one included");
    }
    if *election_timeout < *heartbeat * 3 {
        let problem = format!("the election timeout {election_timeout:?} is too close to the heartbeat {heartbeat:?}");
        return conflict(problem, "let it be at least three heartbeats, six are better");
    }
    if settings.http.insecure { Ok(()) } else { check_exposure(settings) }
}

fn conflict<T>(problem: impl Into<String>, hint: &str) -> Result<T, ConfigError> {
    Err(ConfigError::Conflict { problem: problem.into(), hint: hint.to_owned() })
}

/// Decides whether d3bd may listen on its addresses: beyond this machine it needs encryption. `--insecure` switches this
/// rule off.
fn check_exposure(settings: &DaemonSettings) -> Result<(), ConfigError> {
    let doors = [
        ("HTTP", settings.listen, settings.http.tls.is_some(), "--tls-cert"),
        ("peers", settings.replica.peer_listen, settings.replica.peer_tls.is_some(), "--peer-tls-cert"),
    ];
    let open = doors.into_iter().find(|(_, address, encrypted, _)| !address.ip().is_loopback() && !encrypted);
    let Some((what, address, _, flag)) = open else { return Ok(()) };
    let hint = format!("use a certificate with {flag} (d3bd cert makes one), listen on 127.0.0.1, or say --insecure");
    conflict(format!("{what} on {address} would be open to the network without encryption"), &hint)
}

#[cfg(test)]
mod tests;
