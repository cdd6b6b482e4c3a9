//! Configuration. Flags override environment variables, which override the file, which overrides defaults. Each value
//! records its source.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Command, ValueEnum as _};
use d3b::entry::WriteLimits;
use d3b::{DatabaseName, ReplicaId};
use d3b_backup::cipher::Cipher;
use d3b_backup::store::{Bucket, StoreSettings};
use d3b_replica::tls::{CertificateFiles, CertificateUse, Certificates};
use toml::de::{DeTable, DeValue};
use tracing_subscriber::filter::Targets;

use crate::api::parameters::Timeout;
use crate::auth::initial_admin::InitialAdmin;
use crate::logging::LogFormat;
use crate::server::{self, Addressing, CorsPolicy, Proxies};

pub(crate) mod parse;
pub(crate) mod paths;

use parse::{
    list, parse_address, parse_advertise, parse_connections, parse_domain, parse_duration, parse_duration_or_none,
    parse_grace, parse_join, parse_origins, parse_rate, parse_replicas, parse_request_timeout, parse_retention,
    parse_size, parse_size_within, parse_snapshot_rate, parse_steps, read_key,
};

/// Prefix of d3bd's environment variables.
pub(crate) const VARIABLE: &str = "D3BD_";

/// The source of a setting's value.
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

/// An invalid or unreadable configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("cannot read the configuration file {} (hint: {})", path.display(), paths::file_hint(source))]
    Read { path: PathBuf, source: std::io::Error },
    /// The file is not valid TOML. The source error has the line and column.
    #[error("invalid configuration file {}", path.display())]
    Parse { path: PathBuf, source: Box<toml::de::Error> },
    /// The file contains an unknown setting or a value of the wrong type.
    #[error("{}, line {line}, column {column}: {reason}", path.display())]
    File { path: PathBuf, line: usize, column: usize, reason: String },
    /// A `D3BD_` environment variable does not correspond to any setting.
    #[error("unknown environment variable {name}{suggestion}")]
    UnknownVariable { name: String, suggestion: String },
    /// The value of a `D3BD_` environment variable is not valid UTF-8.
    #[error("environment variable {name} is not valid UTF-8")]
    NotText { name: String },
    /// A setting has an invalid value.
    #[error("{key} = {value:?} ({source_of_value}): {reason}")]
    Value { key: &'static str, value: String, source_of_value: SettingSource, reason: String },
    /// Settings conflict with each other.
    #[error("{reason} (hint: {hint})")]
    Conflict { reason: String, hint: String },
}

/// The definition of a setting. The file key, environment variable, flag, `--help` and man page all derive from it.
#[derive(Debug, Clone, Copy)]
pub struct Setting {
    /// `section.key`, as in d3b.toml.
    pub key: &'static str,
    /// The flag name, without leading dashes.
    pub flag: &'static str,
    /// The value placeholder shown in `--help`. Empty for boolean switches.
    value: &'static str,
    /// The default, in flag syntax. Empty if there is none or it depends on other settings.
    pub default: &'static str,
    /// One-sentence description.
    pub help: &'static str,
}

impl Setting {
    /// Returns the environment variable name, `D3BD_SECTION_KEY`.
    pub fn variable(&self) -> String {
        format!("{VARIABLE}{}", self.key.replace('.', "_").to_uppercase())
    }

    fn argument(&self) -> Arg {
        let argument = Arg::new(self.key).long(self.flag).help(self.help.trim_end_matches('.'));
        if self.value.is_empty() { argument.action(ArgAction::SetTrue) } else { argument.value_name(self.value) }
    }
}

macro_rules! settings {
    ($($key:literal, $flag:literal, $value:literal, $default:literal, $help:literal;)*) => {
        /// All settings.
        pub const SETTINGS: &[Setting] =
            &[$(Setting { key: $key, flag: $flag, value: $value, default: $default, help: $help }),*];
    };
}

settings! {
    "replica.id", "id", "ID", "1",
        "ID with which this replica forms a cluster from peer.replicas; the cluster assigns one to a replica that joins.";
    "replica.data_dir", "data-dir", "DIR", "", "Directory for the log, databases and blobs.";
    "replica.reader", "reader", "", "false",
        "Join as a read replica, which applies the log but never votes; the role is stored in the data directory.";
    "http.listen", "listen", "ADDR:PORT", "127.0.0.1:8055", "Address to listen on for HTTP.";
    "http.listen_unix", "listen-unix", "PATH", "", "Also serve HTTP on this Unix socket.";
    "http.hosts", "hosts", "NAME,...", "",
        "Host names that HTTP clients may use, in addition to IP addresses and localhost; with TLS, any name is \
         allowed.";
    "http.domain", "domain", "NAME", "",
        "Domain for host-based routing of libsql clients: with db.example, the host shop.db.example selects \
         database shop.";
    "http.default_database", "default-database", "DB", "", "Database for libsql clients whose URL does not name one.";
    "http.origins", "origins", "URL,...", "",
        "Additional web origins allowed to use the HTTP API (CORS), such as https://app.example.";
    "http.trusted_proxies", "trusted-proxies", "ADDR,...", "",
        "Proxies whose Forwarded and X-Forwarded-For headers are trusted: addresses, networks, or unix for the \
         Unix socket.";
    "http.keep_alive", "keep-alive", "DURATION", "75s", "Idle timeout for HTTP keep-alive connections.";
    "http.shutdown_delay", "shutdown-delay", "DURATION", "0",
        "How long to keep serving after SIGTERM while /readyz fails, so that load balancers can stop sending requests.";
    "http.connections_max", "connections-max", "N", "32768",
        "Maximum number of client connections, subject to the open file limit; one address, except a trusted proxy, may use half.";
    "tls.cert", "tls-cert", "FILE", "", "Certificate for HTTPS; without it, HTTP is not encrypted.";
    "tls.key", "tls-key", "FILE", "", "Private key for the certificate, if it is in a separate file.";
    "tls.ca", "tls-ca", "FILE", "", "CA certificates for mutual TLS; HTTP clients must present a certificate signed by one of them.";
    "peer.listen", "peer-listen", "ADDR:PORT", "127.0.0.1:8124", "Address to listen on for other replicas.";
    "peer.replicas", "replicas", "ID=ADDR:PORT,...", "",
        "ID and peer address of every replica, including this one; after moving replicas, their new addresses.";
    "peer.advertise", "advertise", "HOST:PORT", "",
        "Address at which other replicas reach this one; defaults to its entry in peer.replicas, or to peer.listen.";
    "peer.join", "join", "HOST:PORT,...", "",
        "Peer addresses or HTTP URLs of any members; a replica with an empty disk joins their cluster.";
    "peer.rejoin", "rejoin", "", "false",
        "At startup, if this replica was removed from the cluster, move its data aside and join as a new replica.";
    "peer.key_file", "cluster-key-file", "FILE", "",
        "File containing the secret shared by all replicas; if neither this nor peer TLS is set, a per-user key \
         is generated.";
    "peer.tls.cert", "peer-tls-cert", "FILE", "", "Certificate for encrypting and authenticating connections between replicas.";
    "peer.tls.key", "peer-tls-key", "FILE", "", "Private key for the certificate, if it is in a separate file.";
    "peer.tls.ca", "peer-tls-ca", "FILE", "", "Certificate of the cluster CA that signed all replica certificates.";
    "paxos.heartbeat", "heartbeat", "DURATION", "50ms", "Interval between leader heartbeats.";
    "paxos.election_timeout", "election-timeout", "DURATION", "300ms",
        "Time without a leader before a replica starts an election; randomized between this value and twice \
         this value.";
    "limits.request_timeout", "request-timeout", "DURATION", "10s",
        "Timeout of requests without a timeout parameter, and the default busy timeout; a chosen write may take longer.";
    "limits.request_max", "request-max", "SIZE", "96MiB",
        "Maximum size of a request or WebSocket message with SQL statements and their encoded arguments.";
    "limits.write_max", "write-max", "SIZE", "2GiB",
        "Maximum size of the rows that one write changes, of its index entries and of its temporary files, for writes sent to this replica.";
    "limits.steps_max", "steps-max", "N", "500000000",
        "Maximum number of SQLite virtual machine steps per write, for writes sent to this replica.";
    "limits.upload_max", "upload-max", "SIZE", "64GiB", "Maximum size of an uploaded database or media file.";
    "limits.database_memory", "database-memory", "SIZE", "200MiB",
        "Approximate total memory for open databases; also limits how many are open at once.";
    "transactions.lock_idle_timeout", "lock-idle-timeout", "DURATION", "5s",
        "How long a transaction may hold a database's write lock without sending a statement or a heartbeat.";
    "transactions.memory", "transaction-memory", "SIZE", "512MiB",
        "Memory for open transactions' changed pages and large schemas, and again for their statements; one client may use half.";
    "blobs.grace", "blob-grace", "DURATION", "15min", "How long unreferenced files are kept before deletion.";
    "repair.auto", "repair-auto", "true|false", "false",
        "Automatically rebuild this replica from a peer if its catalogue diverges from the majority.";
    "repair.scrub_bytes_per_second", "scrub-bytes-per-second", "SIZE", "8MiB",
        "Average read rate of the background scrub that detects disk corruption, which reads in faster bursts; 0 disables it.";
    "log.level", "log-level", "FILTER", "info", "Log level: error, warn, info, debug, or a filter such as d3bd=debug.";
    "log.format", "log-format", "text|json", "text", "Log output format: plain text or one JSON object per line.";
    "log.slow", "log-slow", "DURATION", "1s", "Log statements that take at least this long; 0 disables the slow query log.";
    "log.retain_bytes", "log-retain-bytes", "SIZE", "256MiB",
        "Maximum size of the retained replicated log, capped at a tenth of the disk; a replica that falls further behind receives a snapshot.";
    "log.retain_age", "log-retain-age", "DURATION", "168h", "Maximum age of retained log entries.";
    "snapshot.bytes_per_second", "snapshot-bytes-per-second", "SIZE", "64MiB",
        "Rate limit for sending databases to other replicas; 0 means unlimited.";
    "backup.url", "backup-url", "URL", "", "Destination for continuous backups: s3://BUCKET/PREFIX or file:///DIRECTORY.";
    "backup.endpoint", "backup-endpoint", "URL", "", "S3 endpoint, for providers other than AWS; defaults to AWS_ENDPOINT_URL.";
    "backup.region", "backup-region", "NAME", "", "Bucket region; defaults to AWS_REGION.";
    "backup.credentials_file", "backup-credentials-file", "FILE", "",
        "Credentials file in ~/.aws/credentials format; defaults to the AWS_* variables, that file, or the \
         instance role.";
    "backup.key_file", "backup-key-file", "FILE", "", "File containing the backup encryption key; generate one with openssl rand -hex 32.";
    "backup.keep", "backup-keep", "DURATION", "30d", "Retention period for point-in-time recovery.";
    "backup.log_max", "backup-log-max", "SIZE", "4GiB",
        "Maximum amount of log retained while it awaits backup, capped at one tenth of the disk.";
    "media.url", "media-url", "URL", "", "Object storage for large media files: s3://BUCKET/PREFIX or file:///DIRECTORY.";
    "media.endpoint", "media-endpoint", "URL", "", "Like backup.endpoint, for media.";
    "media.region", "media-region", "NAME", "", "Like backup.region, for media.";
    "media.credentials_file", "media-credentials-file", "FILE", "", "Like backup.credentials_file, for media.";
    "media.key_file", "media-key-file", "FILE", "", "File containing the encryption key for media in the bucket; the files cannot be recovered without it.";
    "media.size_min", "media-size-min", "SIZE", "1MiB", "Media files smaller than this stay on every replica's disk.";
    "media.cache_max", "media-cache-max", "SIZE", "10GiB", "Size of the local cache for media files stored in the bucket.";
    "media.keep", "media-keep", "DURATION", "24h", "Minimum time that a deleted media file stays in the bucket.";
    "media.signed_urls", "media-signed-urls", "DURATION", "0",
        "Lifetime of the signed URLs returned for GET requests with redirect=true; 0 disables them.";
    "auth.initial_admin", "initial-admin", "NAME", "", "Admin account to create if the cluster has no accounts.";
    "auth.initial_password_file", "initial-password-file", "FILE", "",
        "File containing the initial admin's password; it has no effect once the cluster has accounts.";
    "security.insecure", "insecure", "", "false",
        "Allow listening on non-loopback addresses without encryption. Until an account exists, every remote client is then an admin.";
}

/// Settings given on the command line.
#[derive(Debug, Clone, Default)]
pub struct Flags {
    config: Option<PathBuf>,
    /// Values by setting key.
    values: BTreeMap<&'static str, String>,
}

impl clap::Args for Flags {
    fn augment_args(command: Command) -> Command {
        let config =
            Arg::new("config").long("config").value_name("FILE").value_parser(clap::value_parser!(PathBuf)).help(
                "Read settings from this file (default: d3b.toml in the working directory or /etc/d3b, if present)",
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

/// The validated daemon configuration.
#[derive(Debug, Clone)]
pub struct DaemonSettings {
    pub replica: d3b_replica::ReplicaSettings,
    /// The HTTP listen address.
    pub listen: SocketAddr,
    /// An additional Unix socket for HTTP.
    pub listen_unix: Option<PathBuf>,
    pub http: server::HttpOptions,
    /// How long to keep serving after a stop signal.
    pub shutdown_delay: Option<Duration>,
    pub log_level: Targets,
    pub log_format: LogFormat,
}

impl DaemonSettings {
    /// All certificates in use.
    pub fn certificates(&self) -> impl Iterator<Item = &Arc<Certificates>> {
        self.http.tls.iter().chain(&self.replica.peer_tls)
    }
}

/// Collects the `D3BD_` environment variables. Other variables are ignored and need not be UTF-8.
///
/// # Errors
///
/// Returns [`ConfigError::NotText`] if the value of a `D3BD_` variable is not valid UTF-8.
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

/// Unparsed values from all sources, by setting key.
#[derive(Debug, Clone)]
pub struct Merged {
    values: BTreeMap<&'static str, (String, SettingSource)>,
}

impl Merged {
    /// Merges defaults, the configuration file, environment variables and flags.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read or parsed, or if a `D3BD_` variable does not correspond to a setting.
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
                if is_service_link_variable(name, value) {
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

    fn parse<T, E: fmt::Display>(
        &self,
        key: &'static str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Result<T, ConfigError> {
        let (value, source) = &self.values[key];
        parse(value).map_err(|reason| ConfigError::Value {
            key,
            // Redact credentials in URLs, because errors are written to the journal.
            value: match (value.split_once("://"), value.rsplit_once('@')) {
                (Some((scheme, _)), Some((_, rest))) => format!("{scheme}://...@{rest}"),
                _ => value.clone(),
            },
            source_of_value: source.clone(),
            reason: reason.to_string(),
        })
    }

    /// Like [`Merged::parse`], for a setting that may be empty.
    fn optional<T, E: fmt::Display>(
        &self,
        key: &'static str,
        parse: fn(&str) -> Result<T, E>,
    ) -> Result<Option<T>, ConfigError> {
        (!self.get(key).is_empty()).then(|| self.parse(key, parse)).transpose()
    }

    /// Parses and validates the merged values.
    ///
    /// # Errors
    ///
    /// Returns [`ConfigError::Value`] for an invalid value and [`ConfigError::Conflict`] for an invalid combination.
    pub fn settings(&self) -> Result<DaemonSettings, ConfigError> {
        for setting in SETTINGS.iter().filter(|setting| setting.value == "FILE") {
            self.optional(setting.key, paths::check_file)?;
        }
        let id: ReplicaId = self.parse("replica.id", str::parse)?;
        let peer_listen: SocketAddr = self.parse("peer.listen", parse_address)?;
        let mut replicas = self.parse("peer.replicas", parse_replicas)?;
        let given_addresses = replicas.clone();
        let advertise = self.optional("peer.advertise", parse_advertise)?;
        if replicas.is_empty() {
            replicas.insert(id, advertise.clone().unwrap_or_else(|| peer_listen.to_string()));
        }
        let write_limits = WriteLimits {
            steps: self.parse("limits.steps_max", parse_steps)?,
            bytes: self.parse("limits.write_max", |text| parse_size_within(text, 1, 1 << 20))?,
        };
        let replica = d3b_replica::ReplicaSettings {
            id,
            configured_id: (self.values["replica.id"].1 != SettingSource::Default).then_some(id),
            enrollment: d3b_replica::Enrollment::Configured,
            is_reader: self.parse("replica.reader", str::parse)?,
            join: self.parse("peer.join", parse_join)?,
            rejoin: self.parse("peer.rejoin", str::parse)?,
            advertise,
            data_dir: self.data_dir(id)?,
            peer_listen,
            replicas,
            given_addresses,
            cluster_key: self.optional("peer.key_file", read_key)?,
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
            lock_idle_timeout: self.parse("transactions.lock_idle_timeout", parse_duration)?,
            transaction_memory: self.parse("transactions.memory", |text| parse_size_within(text, 8, 1 << 20))?,
            write_limits,
            slow: self.parse("log.slow", parse_duration_or_none)?,
            backup: self.backup()?,
            media: self.media()?,
        };
        let domain = self.optional("http.domain", parse_domain)?;
        let default_database = self.optional("http.default_database", str::parse::<DatabaseName>)?;
        let mut hosts = list(self.get("http.hosts"));
        hosts.extend(domain.iter().flat_map(|domain| [domain.clone(), format!("*.{domain}")]));
        let request_timeout = self.parse("limits.request_timeout", parse_request_timeout)?;
        let http = server::HttpOptions {
            addressing: Addressing { domain, default_database },
            insecure: self.parse("security.insecure", str::parse::<bool>)?,
            initial_admin: self.initial_admin()?,
            cors: CorsPolicy { hosts, origins: self.parse("http.origins", parse_origins)? },
            proxies: self.parse("http.trusted_proxies", |text| Proxies::parse(&list(text)))?,
            tls: self.certificates(CertificateUse::Http)?,
            keep_alive: self.parse("http.keep_alive", parse_duration)?,
            connections_max: self.parse("http.connections_max", parse_connections)?,
            timeout: Timeout::configured(request_timeout, write_limits.time_max()),
            request_max: self.parse("limits.request_max", |text| parse_size_within(text, 1, 512))?,
            upload_max: self.parse("limits.upload_max", parse_size)?,
            settings: self.describe(),
        };
        let settings = DaemonSettings {
            replica,
            http,
            listen: self.parse("http.listen", parse_address)?,
            listen_unix: self.optional("http.listen_unix", str::parse)?,
            shutdown_delay: self.parse("http.shutdown_delay", parse_duration_or_none)?,
            log_level: self.parse("log.level", str::parse)?,
            log_format: self
                .parse("log.format", |text| LogFormat::from_str(text, false).or(Err("must be text or json")))?,
        };
        check(&settings)?;
        Ok(settings)
    }

    fn initial_admin(&self) -> Result<Option<InitialAdmin>, ConfigError> {
        let [name, file] = ["auth.initial_admin", "auth.initial_password_file"];
        match (self.get(name), self.get(file)) {
            ("", "") => Ok(None),
            ("", _) => requires(file, name, "set both"),
            (_, "") => requires(name, file, "set both"),
            _ => {
                let name = self.parse(name, |name| d3b::AccountName::new(name))?;
                let contents = self.parse(file, |path| std::fs::read_to_string(path))?;
                self.parse(file, |_| InitialAdmin::new(name, &contents).map(Some).map_err(|error| error.detail))
            }
        }
    }

    fn backup(&self) -> Result<Option<d3b_replica::BackupSettings>, ConfigError> {
        let keep = self.parse("backup.keep", parse_retention)?;
        let log_bytes_max = self.parse("backup.log_max", parse_size)?;
        let keys = ["backup.url", "backup.endpoint", "backup.region", "backup.credentials_file", "backup.key_file"];
        let url = self.get("backup.url").trim_end_matches('/').to_owned();
        let Some((store, cipher)) = self.store(keys)? else { return Ok(None) };
        Ok(Some(d3b_replica::BackupSettings { url, store, cipher, keep, log_bytes_max }))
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
            return conflict("media.url and backup.url are the same", "use a separate prefix for each");
        }
        if signed_urls.is_some_and(|valid| cipher.is_some() || !url.starts_with("s3:") || valid.as_secs() > 604_800) {
            return conflict(
                "media.signed_urls is not supported with these settings",
                "it requires an s3:// URL, no media.key_file, and a value of at most 168h",
            );
        }
        Ok(Some(d3b_replica::MediaSettings { store, cipher, size_min, cache_bytes_max, keep, signed_urls }))
    }

    /// Opens the object store and encryption key for a section. Returns `None` if no URL is set.
    fn store(&self, keys: [&'static str; 5]) -> Result<Option<StoreAndKey>, ConfigError> {
        let [url, endpoint, region, credentials, key] =
            keys.map(|key| Some(self.get(key).to_owned()).filter(|it| !it.is_empty()));
        let Some(url) = url else {
            let given = keys.iter().find(|key| !self.get(key).is_empty());
            return given.map_or(Ok(None), |key| requires(key, keys[0], "set both"));
        };
        let settings = StoreSettings { url, endpoint, region, credentials_file: credentials.map(PathBuf::from) };
        let store =
            self.parse(keys[0], |_| d3b_backup::store::open(&settings).map_err(d3b_backup::store::error_line))?;
        let read = |path: String| Cipher::read(path.as_ref()).map(Arc::new).map_err(|error| error.detail);
        Ok(Some((store, self.parse(keys[4], |_| key.map(read).transpose())?)))
    }

    /// Loads the certificates for `purpose`. Returns `None` if none of its settings is set.
    fn certificates(&self, purpose: CertificateUse) -> Result<Option<Arc<Certificates>>, ConfigError> {
        let keys @ [certificate, key, ca] = purpose.settings();
        let path = |key| Some(self.get(key)).filter(|path| !path.is_empty()).map(PathBuf::from);
        let Some(given) = keys.into_iter().find(|key| path(key).is_some()) else { return Ok(None) };
        let missing = |key| requires(given, key, "generate certificates with `d3bd cert`");
        let Some(file) = path(certificate) else { return missing(certificate) };
        // Peer TLS is always mutual, so it requires a CA.
        if matches!(purpose, CertificateUse::Peers) && path(ca).is_none() {
            return missing(ca);
        }
        let files = CertificateFiles { key: path(key).unwrap_or(file.clone()), certificate: file, ca: path(ca) };
        let certificates =
            Certificates::read(purpose, files).or_else(|error| self.parse(error.setting, |_| Err(error)));
        Ok(Some(Arc::new(certificates?)))
    }

    fn data_dir(&self, id: ReplicaId) -> Result<PathBuf, ConfigError> {
        if let Some(given) = self.optional("replica.data_dir", str::parse)? {
            return Ok(given);
        }
        match directories::ProjectDirs::from("", "", "d3b") {
            Some(directories) => Ok(directories.data_dir().join(format!("replica-{id}"))),
            None => conflict("replica.data_dir has no default without a home directory", "set it, or pass --data-dir"),
        }
    }

    /// Lists every setting with its value and source, one per line.
    pub fn describe(&self) -> String {
        let mut text = String::new();
        for setting in SETTINGS {
            let (value, source) = &self.values[setting.key];
            text.push_str(&format!("{:<24} = {:<28} # {source}\n", setting.key, format!("{value:?}")));
        }
        text
    }
}

/// Whether Kubernetes or `docker --link` injected this variable for a service named like `d3bd` or `d3bd-peers`.
/// `D3BD_PORT=8055` does not match: a user set it and should be warned that it has no effect.
fn is_service_link_variable(name: &str, value: &str) -> bool {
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

/// Reads d3b.toml as key-value pairs.
fn read_file(path: &Path) -> Result<Vec<(&'static str, String)>, ConfigError> {
    let text = std::fs::read_to_string(path).map_err(|source| ConfigError::Read { path: path.to_owned(), source })?;
    let parsed = DeTable::parse(&text);
    let file = parsed.map_err(|source| ConfigError::Parse { path: path.to_owned(), source: Box::new(source) })?;
    let error_at = |at: usize, reason: String| {
        let (line, column) = line_and_column(&text, at);
        ConfigError::File { path: path.to_owned(), line, column, reason }
    };
    let mut found = Vec::new();
    // Sections can nest, as in [peer.tls].
    let mut sections = vec![(String::new(), file.get_ref())];
    while let Some((prefix, section)) = sections.pop() {
        for (key, value) in section {
            let name = format!("{prefix}{}", key.get_ref());
            if let Some(inner) = value.get_ref().as_table() {
                sections.push((format!("{name}."), inner));
            } else if prefix.is_empty() {
                return Err(error_at(key.span().start, format!("{name} must be a section, such as [http]")));
            } else {
                let setting = SETTINGS.iter().find(|setting| setting.key == name);
                let setting = setting.ok_or_else(|| error_at(key.span().start, format!("unknown setting {name}")))?;
                let unsupported = || error_at(value.span().start, format!("unsupported value type for {name}"));
                found.push((setting.key, value_text(value.get_ref()).ok_or_else(unsupported)?));
            }
        }
    }
    Ok(found)
}

/// Converts a TOML value to flag syntax. Returns `None` for types that no setting uses.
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

/// Returns the 1-based line and column of a byte offset.
fn line_and_column(text: &str, at: usize) -> (usize, usize) {
    let before = &text[..at];
    let line_start = before.rfind('\n').map_or(0, |newline| newline + 1);
    (before.matches('\n').count() + 1, before[line_start..].chars().count() + 1)
}

fn check(settings: &DaemonSettings) -> Result<(), ConfigError> {
    let replica @ d3b_replica::ReplicaSettings { id, heartbeat, election_timeout, .. } = &settings.replica;
    if !replica.replicas.contains_key(id) && replica.join.is_empty() {
        let reason = format!("peer.replicas does not include this replica (ID {id})");
        return conflict(reason, "list every replica in the cluster, including this one");
    }
    if replica.rejoin && replica.join.is_empty() {
        return requires("peer.rejoin", "peer.join", "set peer.join to the peer addresses of the members");
    }
    if *election_timeout < *heartbeat * 3 {
        let reason = format!("election timeout {election_timeout:?} is too short for heartbeat interval {heartbeat:?}");
        let hint = "set paxos.election_timeout to at least three times paxos.heartbeat; six is recommended";
        return conflict(reason, hint);
    }
    if !settings.http.insecure {
        check_exposure("http.listen", settings.listen, settings.http.tls.is_some(), "tls.cert (--tls-cert)")?;
        let is_encrypted = replica.peer_tls.is_some();
        check_exposure("peer.listen", replica.peer_listen, is_encrypted, "peer.tls.cert (--peer-tls-cert)")?;
    }
    Ok(())
}

fn conflict<T>(reason: impl Into<String>, hint: &str) -> Result<T, ConfigError> {
    Err(ConfigError::Conflict { reason: reason.into(), hint: hint.to_owned() })
}

/// Reports that the setting `given` requires the setting `missing`.
fn requires<T>(given: &str, missing: &str, hint: &str) -> Result<T, ConfigError> {
    conflict(format!("{given} is set, but {missing} is not"), hint)
}

/// Rejects unencrypted listeners on non-loopback addresses. `--insecure` skips this check.
fn check_exposure(what: &str, address: SocketAddr, is_encrypted: bool, flag: &str) -> Result<(), ConfigError> {
    if is_encrypted || address.ip().is_loopback() {
        return Ok(());
    }
    let hint = format!(
        "set {flag} to a certificate from `d3bd cert`, listen on 127.0.0.1, or set security.insecure (--insecure)"
    );
    conflict(format!("{what} = {address} would be exposed to the network without encryption"), &hint)
}

#[cfg(test)]
mod tests;
