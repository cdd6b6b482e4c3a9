//! Faults of file operations and of the clock, by a library between a daemon and its libc: `fixtures/faults.c`. Each
//! daemon maps a control file, in which the test writes the current fault.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use crate::build::{fixture, profile_directory};
use crate::cluster::Cluster;
use crate::replica::TestReplica;
use crate::wait::wait_until;

/// The system calls that can fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SystemCall {
    /// fsync and fdatasync.
    Sync = 1,
    /// write, pwrite and the like.
    Write = 2,
    Open = 4,
    Rename = 8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallFault {
    /// The call fails with this error number, and does nothing.
    Fail(i32),
    /// The call reports success, and does nothing.
    Lie,
    /// A write writes one half, and fails with this error number.
    Tear(i32),
    /// A write writes one half, and the process is killed.
    TearAndKill,
    /// The call takes this many microseconds longer.
    Delay(u32),
}

/// Which calls fail, and how.
#[derive(Debug, Clone, Copy)]
pub struct FaultRule<'a> {
    pub call: SystemCall,
    /// Only calls for files whose path contains this text.
    pub path: &'a str,
    /// How many calls succeed first.
    pub skip: u32,
    /// How many calls fail then. 0 means all.
    pub count: u32,
    pub fault: CallFault,
}

/// The fields of the control file, each of eight bytes, in the order of `fixtures/faults.c`.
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

/// The control file of one replica.
#[derive(Debug)]
pub struct Faults {
    control: File,
    name: String,
}

impl Faults {
    /// Prepares a replica that was not started yet.
    pub fn of(replica: &mut TestReplica) -> Faults {
        let path = replica.log.with_extension("faults");
        let control = File::options().read(true).write(true).create_new(true).open(&path).expect("a new file");
        control.set_len(LENGTH).expect("room for a few bytes");
        replica.set_environment("LD_PRELOAD", library());
        replica.set_environment("FAULTS_CONTROL", &path);
        Faults { control, name: format!("replica {}", replica.id) }
    }

    /// Prepares every replica of a cluster that was not started yet. Returns their control files by ascending id.
    pub fn of_all(cluster: &mut Cluster) -> Vec<Faults> {
        cluster.ids().into_iter().map(|id| Faults::of(cluster.replica_mut(id))).collect()
    }

    /// Replaces the current fault.
    pub fn set(&self, rule: FaultRule<'_>) {
        println!("{}: {rule:?}", self.name);
        assert!(rule.path.len() < PATH_MAX, "{} is too long", rule.path);
        let (action, detail) = match rule.fault {
            CallFault::Fail(error) => (1, i64::from(error)),
            CallFault::Lie => (2, 0),
            CallFault::Tear(error) => (3, i64::from(error)),
            CallFault::TearAndKill => (4, 0),
            CallFault::Delay(microseconds) => (5, i64::from(microseconds)),
        };
        self.clear();
        let mut path = rule.path.as_bytes().to_vec();
        path.push(0);
        self.control.write_all_at(&path, PATH * 8).expect("the control file");
        self.put(CALL, rule.call as i64);
        self.put(DETAIL, detail);
        self.put(SKIP, i64::from(rule.skip));
        self.put(COUNT, i64::from(rule.count));
        self.put(SEEN, 0);
        self.put(HIT, 0);
        // Written last, because it activates the fault.
        self.put(ACTION, action);
    }

    /// Ends the current fault.
    pub fn clear(&self) {
        self.put(ACTION, 0);
    }

    /// How many calls have failed since the last [`Faults::set`].
    pub fn hits(&self) -> i64 {
        self.get(HIT)
    }

    /// Waits until a call has failed.
    #[track_caller]
    pub fn wait_for_hit(&self) {
        wait_until(&format!("{}: a call fails", self.name), || self.hits() > 0);
    }

    /// Sets how far the wall clock is ahead, in milliseconds.
    pub fn set_clock(&self, ahead: i64) {
        println!("{}: the clock is {ahead} ms ahead", self.name);
        self.put(CLOCK, ahead);
    }

    fn put(&self, word: u64, value: i64) {
        self.control.write_all_at(&value.to_ne_bytes(), word * 8).expect("the control file");
    }

    fn get(&self, word: u64) -> i64 {
        let mut bytes = [0; 8];
        self.control.read_exact_at(&mut bytes, word * 8).expect("the control file");
        i64::from_ne_bytes(bytes)
    }
}

/// Builds the library, once in each test process.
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
        assert!(status.is_ok_and(|status| status.success()), "faults.c does not build");
        std::fs::rename(&fresh, &library).expect("the library can be renamed");
        library
    })
}
