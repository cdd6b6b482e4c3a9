//! How many databases the engine may keep open, and how many clients may connect, with the memory and the files of this process.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// About how much memory an open connection to a small database takes, in bytes.
const CONNECTION_BYTES: u64 = 100 << 10;

/// The files of a connection: the database, its write-ahead log and, at most once per database, its checksums.
const CONNECTION_FILES: u64 = 3;

/// How many files are left for peers, blobs and temporary data, unless the process may open only few.
const OTHER_FILES: u64 = 4_096;

/// As many connections are always possible.
const CONNECTIONS_MIN: u64 = 64;

/// How many databases may be open for writing, and as many for reads. Half of the process's files are left for clients,
/// peers and blobs.
pub(crate) fn connections_max(memory: u64, files: u64) -> usize {
    let possible = (memory / CONNECTION_BYTES).min(files / 2 / CONNECTION_FILES) / 2;
    usize::try_from(possible.max(CONNECTIONS_MIN)).unwrap_or(usize::MAX)
}

/// How many connections of clients the files allow: a quarter of the files, or all that the rest of the replica leaves.
pub(crate) fn clients_max(memory: u64, files: u64) -> u64 {
    let of_databases = 2 * CONNECTION_FILES * connections_max(memory, files) as u64;
    files.saturating_sub(of_databases + OTHER_FILES).max(files / 4)
}

/// Raises the number of files that this process may have open as far as the system allows. Returns that number.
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
    fn memory_and_files_bound_the_connections() {
        assert_eq!(connections_max(200 << 20, 65_536), 1_024);
        assert_eq!(connections_max(200 << 20, 6_000), 500);
        assert_eq!(connections_max(0, 1_024), 64);
        assert_eq!([1_024, 20_000, 65_536].map(|files| clients_max(200 << 20, files)), [256, 9_760, 55_296]);
    }
}
