//! Derives limits on open databases and client connections from the available memory and file descriptors.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Approximate memory use of a connection to a small database, in bytes.
const CONNECTION_BYTES: u64 = 100 << 10;

/// File descriptors per connection: the database, its WAL, and its checksum file (shared per database).
const CONNECTION_FILES: u64 = 3;

/// File descriptors reserved for peers, blobs and temporary files, unless the limit is very low.
const OTHER_FILES: u64 = 4_096;

/// Lower bound on the connection limit.
const CONNECTIONS_MIN: u64 = 64;

/// Returns how many databases may be open for writing; the same number may be open for reading. Half of the file
/// descriptors are left for clients, peers and blobs.
pub(crate) fn connections_max(memory: u64, files: u64) -> usize {
    let possible = (memory / CONNECTION_BYTES).min(files / 2 / CONNECTION_FILES) / 2;
    usize::try_from(possible.max(CONNECTIONS_MIN)).unwrap_or(usize::MAX)
}

/// Returns the client connection limit: all remaining file descriptors, but at least a quarter of the total.
pub(crate) fn clients_max(memory: u64, files: u64) -> u64 {
    let of_databases = 2 * CONNECTION_FILES * connections_max(memory, files) as u64;
    files.saturating_sub(of_databases + OTHER_FILES).max(files / 4)
}

/// Raises the soft limit on open files to the hard limit, and returns the limit in effect.
pub(crate) fn raise_file_limit() -> u64 {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    match setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        Ok(()) => maximum.unwrap_or(u64::MAX),
        Err(_) => current.unwrap_or(u64::MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_follow_memory_and_file_descriptors() {
        assert_eq!(connections_max(200 << 20, 65_536), 1_024);
        assert_eq!(connections_max(200 << 20, 6_000), 500);
        assert_eq!(connections_max(0, 1_024), 64);
        assert_eq!([1_024, 20_000, 65_536].map(|files| clients_max(200 << 20, files)), [256, 9_760, 55_296]);
    }
}
