//! File I/O and clock fault injection through an `LD_PRELOAD` library, `fixtures/faults.c`. Each daemon maps a control
//! file to which the test writes the active fault.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use crate::build::{fixture, profile_directory};
use crate::cluster::Cluster;
use crate::replica::TestReplica;
use crate::wait::wait_until;

/// System calls that faults can be injected into.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SystemCall {
    /// fsync and fdatasync.
    Sync = 1,
    /// write, pwrite and variants.
    Write = 2,
    Open = 4,
    Rename = 8,
    OpenDirectory = 16,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallFault {
    /// The call fails with this errno and has no effect.
    Fail(i32),
    /// The call reports success but has no effect.
    Lie,
    /// Torn write: half of the data is written, then the call fails with this errno.
    Tear(i32),
    /// Torn write: half of the data is written, then the process is killed.
    TearAndKill,
    /// Delays the call by the given number of microseconds.
    Delay(u32),
    /// Blocks the call until the fault is cleared, for at most ten minutes.
    Stall,
}

/// Selects which calls fail and how.
#[derive(Debug, Clone, Copy)]
pub struct FaultRule<'a> {
    pub call: SystemCall,
    /// Matches only files whose path contains this substring.
    pub path: &'a str,
    /// Number of matching calls to let through first.
    pub skip: u32,
    /// Number of calls to fail after that; 0 means unlimited.
    pub count: u32,
    pub fault: CallFault,
}

/// Indexes of the control file's 8-byte fields. Must match `fixtures/faults.c`.
const CLOCK: u64 = 0;
const CALL: u64 = 1;
const ACTION: u64 = 2;
const DETAIL: u64 = 3;
const SKIP: u64 = 4;
const COUNT: u64 = 5;
const SEEN: u64 = 6;
const HIT: u64 = 7;
const PATH: u64 = 8;
const PATH_MAX: usize = 255;
const LENGTH: u64 = PATH * 8 + PATH_MAX as u64 + 1;

/// Handle to one replica's fault control file.
#[derive(Debug)]
pub struct Faults {
    control: File,
    name: String,
}

impl Faults {
    /// Enables fault injection for a replica that has not been started yet.
    pub fn of(replica: &mut TestReplica) -> Faults {
        let path = replica.log.with_extension("faults");
        let control =
            File::options().read(true).write(true).create_new(true).open(&path).expect("failed to create file");
        control.set_len(LENGTH).expect("failed to size control file");
        replica.set_environment("LD_PRELOAD", library());
        replica.set_environment("FAULTS_CONTROL", &path);
        Faults { control, name: format!("replica {}", replica.id) }
    }

    /// Enables fault injection for a cluster that has not been started yet. Returns the handles in replica ID order.
    pub fn of_all(cluster: &mut Cluster) -> Vec<Faults> {
        cluster.ids().into_iter().map(|id| Faults::of(cluster.replica_mut(id))).collect()
    }

    /// Replaces the active fault.
    pub fn set(&self, rule: FaultRule<'_>) {
        println!("{}: {rule:?}", self.name);
        assert!(rule.path.len() < PATH_MAX, "{} is too long", rule.path);
        let (action, detail) = match rule.fault {
            CallFault::Fail(error) => (1, i64::from(error)),
            CallFault::Lie => (2, 0),
            CallFault::Tear(error) => (3, i64::from(error)),
            CallFault::TearAndKill => (4, 0),
            CallFault::Delay(microseconds) => (5, i64::from(microseconds)),
            CallFault::Stall => (6, 0),
        };
        self.clear();
        let mut path = rule.path.as_bytes().to_vec();
        path.push(0);
        self.control.write_all_at(&path, PATH * 8).expect("control file I/O failed");
        self.put(CALL, rule.call as i64);
        self.put(DETAIL, detail);
        self.put(SKIP, i64::from(rule.skip));
        self.put(COUNT, i64::from(rule.count));
        self.put(SEEN, 0);
        self.put(HIT, 0);
        // Written last, because it activates the fault.
        self.put(ACTION, action);
    }

    /// Deactivates the fault.
    pub fn clear(&self) {
        self.put(ACTION, 0);
    }

    /// Number of faults injected since the last [`Faults::set`].
    pub fn hits(&self) -> i64 {
        self.get(HIT)
    }

    /// Waits until the fault has been injected at least once.
    #[track_caller]
    pub fn wait_for_hit(&self) {
        wait_until(&format!("the fault is injected on {}", self.name), || self.hits() > 0);
    }

    /// Sets the wall-clock offset, in milliseconds.
    pub fn set_clock(&self, ahead: i64) {
        println!("{}: clock offset is {ahead} ms", self.name);
        self.put(CLOCK, ahead);
    }

    fn put(&self, word: u64, value: i64) {
        self.control.write_all_at(&value.to_ne_bytes(), word * 8).expect("control file I/O failed");
    }

    fn get(&self, word: u64) -> i64 {
        let mut bytes = [0; 8];
        self.control.read_exact_at(&mut bytes, word * 8).expect("control file I/O failed");
        i64::from_ne_bytes(bytes)
    }
}

/// Builds the library once per test process.
fn library() -> &'static Path {
    static LIBRARY: OnceLock<PathBuf> = OnceLock::new();
    LIBRARY.get_or_init(|| {
        let library = profile_directory().join("libd3b_faults.so");
        let fresh = library.with_extension(format!("so.{}", std::process::id()));
        let status = Command::new("cc")
            .args(["-shared", "-fPIC", "-O2", "-Wall", "-o"])
            .arg(&fresh)
            .arg(fixture("faults.c"))
            .arg("-ldl")
            .status();
        assert!(status.is_ok_and(|status| status.success()), "failed to compile faults.c");
        std::fs::rename(&fresh, &library).expect("failed to rename library");
        library
    })
}
