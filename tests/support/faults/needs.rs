//! Host prerequisites. A test whose prerequisites are missing reports that it was skipped.

use std::io::Write as _;
use std::path::Path;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Prerequisite {
    /// Root privileges, including permission to create namespaces.
    Root,
    /// A program and the package that provides it.
    Program(&'static str, &'static str),
    Device(&'static str),
}

/// For [`super::network`].
pub const NETWORK: &[Prerequisite] =
    &[Prerequisite::Root, Prerequisite::Program("ip", "iproute2"), Prerequisite::Device("/dev/net/tun")];
/// For [`super::mounts::Mount`].
pub const MOUNTS: &[Prerequisite] = &[Prerequisite::Root, Prerequisite::Program("mount", "mount")];
/// For [`super::mounts::LoopDisk`].
pub const LOOP: &[Prerequisite] = &[
    Prerequisite::Root,
    Prerequisite::Program("mount", "mount"),
    Prerequisite::Program("mkfs.ext4", "e2fsprogs"),
    Prerequisite::Device("/dev/loop-control"),
];
/// For [`super::preload`].
pub const PRELOAD: &[Prerequisite] = &[Prerequisite::Program("cc", "gcc")];

impl Prerequisite {
    /// Returns the prerequisite's display name if it is missing.
    fn missing(self) -> Option<String> {
        match self {
            Prerequisite::Root => (!may_make_namespaces()).then(|| "root".to_owned()),
            Prerequisite::Program(program, package) => (!is_in_path(program)).then(|| package.to_owned()),
            Prerequisite::Device(path) => (!Path::new(path).exists()).then(|| path.to_owned()),
        }
    }
}

/// Whether all prerequisites are available. If not, prints a `skipped:` line to stderr, bypassing the test harness's
/// output capture so that scripts can count skipped tests.
pub fn are_met(needs: &[&[Prerequisite]]) -> bool {
    let mut missing: Vec<String> =
        needs.iter().flat_map(|needs| needs.iter()).filter_map(|need| need.missing()).collect();
    missing.dedup();
    if missing.is_empty() {
        return true;
    }
    let thread = std::thread::current();
    let line = format!("skipped: {}: needs {}\n", thread.name().unwrap_or("a test"), missing.join(" and "));
    // A write error must not fail the test.
    let _ = std::io::stderr().write_all(line.as_bytes());
    false
}

fn is_in_path(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(program).is_file())
}

fn may_make_namespaces() -> bool {
    let attempt = || {
        // SAFETY: the call accesses no memory, and the thread it moves into new namespaces exits immediately.
        unsafe { libc::unshare(libc::CLONE_NEWNET | libc::CLONE_NEWNS) == 0 }
    };
    std::thread::spawn(attempt).join().unwrap_or(false)
}
