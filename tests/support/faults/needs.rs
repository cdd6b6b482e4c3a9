//! What a test needs from the machine. A test without it is skipped, and says so.

use std::io::Write as _;
use std::path::Path;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Prerequisite {
    /// The rights of root, among them the right to make namespaces.
    Root,
    /// A program, and the package that contains it.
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
    /// Its name for people, if it is missing.
    fn missing(self) -> Option<String> {
        match self {
            Prerequisite::Root => (!may_make_namespaces()).then(|| "root".to_owned()),
            Prerequisite::Program(program, package) => (!is_in_path(program)).then(|| package.to_owned()),
            Prerequisite::Device(path) => (!Path::new(path).exists()).then(|| path.to_owned()),
        }
    }
}

/// Whether the machine has everything. If not, a line on stderr says that the test is skipped. It bypasses the capture
/// of test output, so that a script can count the skipped tests.
pub fn are_met(needs: &[&[Prerequisite]]) -> bool {
    let mut missing: Vec<String> =
        needs.iter().flat_map(|needs| needs.iter()).filter_map(|need| need.missing()).collect();
    missing.dedup();
    if missing.is_empty() {
        return true;
    }
    let thread = std::thread::current();
    let line = format!("skipped: {}: needs {}\n", thread.name().unwrap_or("a test"), missing.join(" and "));
    // A line that cannot be written must not fail the test.
    let _ = std::io::stderr().write_all(line.as_bytes());
    false
}

fn is_in_path(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(program).is_file())
}

fn may_make_namespaces() -> bool {
    let attempt = || {
        // SAFETY: the thread ends right after it. The call moves it into new namespaces, and touches no memory.
        unsafe { libc::unshare(libc::CLONE_NEWNET | libc::CLONE_NEWNS) == 0 }
    };
    std::thread::spawn(attempt).join().unwrap_or(false)
}
