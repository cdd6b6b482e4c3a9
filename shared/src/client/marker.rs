//! Marker files: small files that stand at a database's former path and name its cluster.
//!
//! `d3bctl link` writes a marker, and the SQLite-compatible library reads it if its path is [linked](super::links). It starts with
//! a [`Header`], for programs that identify a file before they open it, and continues in TOML. Plain SQLite rejects that header
//! with "file is not a database", so a program that bypasses the library cannot write to a local file by accident.
//!
//! A marker is untrusted input: it can arrive in an archive or an upload, like any database file. It therefore neither
//! holds credentials nor decides where they are sent; see [`Marker::access`].

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use crate::client::tls::{ClientTls, IdentityFiles, TlsError};
use crate::client::{Endpoint, HttpClient};
use crate::util::fs::{Existing, copy_access, if_exists, publish};
use crate::{DatabaseName, InvalidId, MARKER_FORMAT_VERSION};

const HEADER_BYTES: usize = 100;
const FIRST_LINE: &str = "\n# d3b marker, version 2\n";
const COMMENT: &str = "\
# This database is stored in a d3b cluster. Start programs that use it with `d3bctl run -- COMMAND`.
# To turn it back into an ordinary SQLite file, run `d3bctl unlink` on this file.
";
/// Minimum marker size, in bytes. GDAL reads 1,024 bytes to identify a file.
const SIZE_MIN: usize = 1_025;
/// Maximum marker size, in bytes.
const SIZE_MAX: u64 = 16 << 10;
/// SQLite's smallest page size. The size of a database file is a multiple of it, and the size of a marker never is.
const PAGE_MIN: u64 = 512;

/// The fields of [SQLite's header](https://www.sqlite.org/fileformat2.html#the_database_header) that identify a file's format.
#[derive(Debug, Clone, Copy, Default)]
pub struct Header {
    /// The value of `PRAGMA user_version`.
    pub user_version: i32,
    /// The value of `PRAGMA application_id`.
    pub application_id: i32,
}

impl Header {
    fn encode(self) -> Vec<u8> {
        // The page size is 4,096.
        let mut bytes = b"SQLite format 3\0\x10\0".to_vec();
        bytes.extend([MARKER_FORMAT_VERSION; 2]);
        bytes.resize(HEADER_BYTES, 0);
        bytes[60..64].copy_from_slice(&self.user_version.to_be_bytes());
        bytes[68..72].copy_from_slice(&self.application_id.to_be_bytes());
        bytes
    }
}

/// The content of a marker file, after its header.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Marker {
    /// The database's name in the cluster.
    pub database: DatabaseName,
    /// Replica URLs, in failover order.
    pub endpoints: Vec<String>,
    /// Absolute path of the CA certificate for `https` endpoints. `None` means the public CAs.
    pub ca_file: Option<PathBuf>,
}

/// An error reading, writing or using a marker.
#[derive(Debug, thiserror::Error)]
pub enum MarkerError {
    /// The marker or the token file cannot be read or written.
    #[error("{}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The file starts like a marker, but the rest is invalid.
    #[error("{} is not a valid d3b marker: {reason} (delete it, and run d3bctl link again)", path.display())]
    Malformed {
        /// The marker.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// The marker has no endpoints.
    #[error("the d3b marker lists no endpoints")]
    NoEndpoints,
    /// The environment has credentials, but not for the marker's cluster.
    #[error(
        "refusing to send credentials to {0}, which D3B_ENDPOINTS does not list; if this is your cluster, set \
         D3B_ENDPOINTS={0}"
    )]
    UntrustedEndpoints(String),
    /// An endpoint or the token is invalid.
    #[error(transparent)]
    Invalid(#[from] InvalidId),
    /// A certificate or key cannot be loaded.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

impl Marker {
    /// Reads the marker at `path`, following symbolic links. Returns `None` if there is no such file or it is not a
    /// marker.
    ///
    /// Never opens an SQLite database, because closing any descriptor of a file releases the process's POSIX locks on it.
    ///
    /// # Errors
    ///
    /// Fails if a file with a marker's size is unreadable, or if it starts like a marker but is malformed.
    pub fn read(path: &Path) -> Result<Option<Marker>, MarkerError> {
        let has_marker_size = |size: u64| size <= SIZE_MAX && !size.is_multiple_of(PAGE_MIN);
        if !fs::metadata(path).is_ok_and(|metadata| metadata.is_file() && has_marker_size(metadata.len())) {
            return Ok(None);
        }
        let mut bytes = Vec::new();
        let read = fs::File::open(path).and_then(|file| file.take(SIZE_MAX).read_to_end(&mut bytes));
        if_exists(read).map_err(at(path))?;
        let Some(text) = bytes.get(HEADER_BYTES..).filter(|text| text.starts_with(FIRST_LINE.as_bytes())) else {
            return Ok(None);
        };
        toml::from_slice(text)
            .map(Some)
            .map_err(|error| MarkerError::Malformed { path: path.to_owned(), reason: error.message().to_owned() })
    }

    /// Writes the marker atomically and durably. If `path` exists, the marker replaces the file that it resolves to, and
    /// inherits that file's permissions and owner.
    ///
    /// # Errors
    ///
    /// Fails if the marker is too large or cannot be written, or if the owner cannot be preserved.
    pub fn write(&self, path: &Path, header: Header) -> Result<(), MarkerError> {
        let malformed = |reason: String| MarkerError::Malformed { path: path.to_owned(), reason };
        let fields = toml::to_string(self).map_err(|error| malformed(error.to_string()))?;
        let mut bytes = header.encode();
        bytes.extend(format!("{FIRST_LINE}{COMMENT}{fields}").bytes());
        bytes.resize(bytes.len().max(SIZE_MIN), b' ');
        if (bytes.len() as u64).is_multiple_of(PAGE_MIN) {
            bytes.push(b' ');
        }
        if bytes.len() as u64 > SIZE_MAX {
            return Err(malformed(format!("it exceeds {SIZE_MAX} bytes")));
        }
        replace(path, &bytes).map_err(at(path))
    }

    /// Returns how to reach the marker's cluster, given the environment variables that d3bctl reads.
    ///
    /// * Without credentials, it uses the marker's endpoints. `D3B_CA` overrides the marker's CA.
    /// * With credentials (`D3B_ACCOUNT` and `D3B_PASSWORD`, `D3B_TOKEN_FILE`, `D3B_TOKEN` or `D3B_CERT`), it uses only
    ///   `D3B_ENDPOINTS` and `D3B_CA`, so that a planted marker cannot redirect them. `D3B_ENDPOINTS` must share an
    ///   endpoint with the marker.
    ///
    /// # Errors
    ///
    /// Fails if an endpoint is invalid, the token file is unreadable, or the credentials are for another cluster.
    pub fn access(&self) -> Result<Access, MarkerError> {
        let own = parse_endpoints(self.endpoints.iter().map(String::as_str))?;
        if own.is_empty() {
            return Err(MarkerError::NoEndpoints);
        }
        let authorization = authorization()?;
        let certificate = path_variable("D3B_CERT");
        let ca = path_variable("D3B_CA");
        let (endpoints, ca) = if authorization.is_none() && certificate.is_none() {
            (own, ca.or_else(|| self.ca_file.clone()))
        } else {
            let trusted = parse_endpoints(variable("D3B_ENDPOINTS").unwrap_or_default().split(','))?;
            if !own.iter().any(|endpoint| trusted.contains(endpoint)) {
                return Err(MarkerError::UntrustedEndpoints(self.endpoints.join(",")));
            }
            (trusted, ca)
        };
        let key = path_variable("D3B_KEY");
        let versions = [&ca, &certificate, &key].map(|file| file_version(file.as_ref()?).ok());
        Ok(Access { endpoints, authorization, ca, certificate, key, versions })
    }
}

/// A cluster's endpoints, and the credentials for it. Equal values can share connections.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("access to {endpoints:?}")]
pub struct Access {
    endpoints: Vec<Endpoint>,
    authorization: Option<String>,
    ca: Option<PathBuf>,
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
    /// The [`file_version`] of each of these files.
    versions: [Option<String>; 3],
}

impl Access {
    /// Returns the access to a cluster without credentials or a private CA.
    pub fn anonymous(endpoints: Vec<Endpoint>) -> Access {
        Access { endpoints, authorization: None, ca: None, certificate: None, key: None, versions: Default::default() }
    }

    /// Creates a client.
    ///
    /// # Errors
    ///
    /// Fails if a certificate, the key or the token is unusable.
    pub fn client(&self) -> Result<HttpClient, MarkerError> {
        let identity = self
            .certificate
            .as_deref()
            .map(|certificate| IdentityFiles { certificate, key: self.key.as_deref().unwrap_or(certificate) });
        let tls = ClientTls::read(self.ca.as_deref(), identity)?;
        let client = HttpClient::new(self.endpoints.clone(), &tls, concat!("d3b-sqlite3/", env!("CARGO_PKG_VERSION")));
        match &self.authorization {
            Some(authorization) => Ok(client.with_authorization(authorization)?),
            None => Ok(client),
        }
    }
}

/// How many bytes to allocate for a marker. `cp -p` restores a file's modification time, but frees the blocks beyond its end.
pub const ALLOCATED_BYTES: u64 = 32 << 10;

/// Whether a file has [`ALLOCATED_BYTES`].
pub fn is_allocated(file: &fs::Metadata) -> bool {
    file.blocks() * 512 >= ALLOCATED_BYTES
}

/// Changes if a file is written or replaced, but not with its owner or permissions.
pub(super) fn file_version(path: &Path) -> io::Result<String> {
    let file = path.metadata()?;
    Ok(format!(
        "inode {}, modified {}.{:09}, allocated {}",
        file.ino(),
        file.mtime(),
        file.mtime_nsec(),
        is_allocated(&file)
    ))
}

fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let path = if_exists(fs::canonicalize(path))?.unwrap_or_else(|| path.to_owned());
    // SQLite's default mode for a new database.
    publish(&path, 0o644, Existing::Replace, |file| {
        if let Some(old) = if_exists(fs::metadata(&path))? {
            copy_access(&old, file)?;
        }
        file.write_all(content)
    })
}

/// Returns the `Authorization` header value that the environment provides, with d3bctl's order of precedence.
fn authorization() -> Result<Option<String>, MarkerError> {
    if let (Some(account), Some(password)) = (variable("D3B_ACCOUNT"), variable("D3B_PASSWORD")) {
        return Ok(Some(basic_authorization(&account, &password)));
    }
    let token = match path_variable("D3B_TOKEN_FILE") {
        Some(file) => Some(fs::read_to_string(&file).map_err(at(&file))?),
        None => variable("D3B_TOKEN"),
    };
    Ok(token.map(|token| format!("Bearer {}", token.trim())))
}

/// Returns the `Authorization` header value for a password.
pub fn basic_authorization(account: &str, password: &str) -> String {
    format!("Basic {}", STANDARD.encode(format!("{account}:{password}")))
}

/// Parses endpoints, skipping blank ones.
///
/// # Errors
///
/// Fails if one is invalid.
pub fn parse_endpoints<'a>(list: impl Iterator<Item = &'a str>) -> Result<Vec<Endpoint>, InvalidId> {
    list.filter(|text| !text.trim().is_empty()).map(str::parse).collect()
}

/// Returns an environment variable, unless it is empty.
pub fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

pub(super) fn path_variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

fn at(path: &Path) -> impl FnOnce(io::Error) -> MarkerError + '_ {
    move |source| MarkerError::File { path: path.to_owned(), source }
}
