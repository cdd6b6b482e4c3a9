//! Per-test file systems that can fill up or lose power.

use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::wait::wait_until;

/// Shuts down an ext4 file system like a power failure. `EXT4_IOC_SHUTDOWN` in `fs/ext4/ext4.h`, `_IOR('X', 125,
/// __u32)`.
const EXT4_SHUTDOWN: libc::Ioctl = 0x8004_587d;
/// Shutdown flag that discards unflushed data and journal entries.
const WITHOUT_FLUSH: u32 = 2;
/// The major device number of loop devices.
const LOOP_MAJOR: u32 = 7;

/// Moves the calling thread, and all threads and processes it spawns later, into a private mount namespace. The kernel
/// removes the namespace when the last of them exits.
pub fn unshare_mounts() {
    // SAFETY: this only changes the calling thread's mount namespace and accesses no memory.
    let unshared = unsafe { libc::unshare(libc::CLONE_NEWNS) };
    assert_eq!(unshared, 0, "failed to create mount namespace: {}", std::io::Error::last_os_error());
    // Keep later mounts from propagating to other processes.
    run(Command::new("mount").args(["--make-rprivate", "/"]));
}

#[track_caller]
fn run(command: &mut Command) {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// A mounted file system, unmounted on drop.
#[derive(Debug)]
pub struct Mount {
    at: PathBuf,
}

impl Mount {
    /// Mounts a size-limited in-memory file system.
    #[track_caller]
    pub fn tmpfs(at: &Path, mebibytes: u64) -> Mount {
        make_directory(at);
        run(Command::new("mount").args(["-t", "tmpfs", "-o", &format!("size={mebibytes}m"), "tmpfs"]).arg(at));
        Mount { at: at.to_owned() }
    }

    pub fn path(&self) -> &Path {
        &self.at
    }

    /// The number of bytes in use.
    pub fn used(&self) -> u64 {
        let usage = rustix::fs::statvfs(&self.at).expect("failed to query file system");
        (usage.f_blocks - usage.f_bfree) * usage.f_frsize
    }

    /// Fills the file system with a single file and returns its path.
    pub fn fill(&self) -> PathBuf {
        let path = self.at.join("lost+found");
        let mut file = File::create(&path).expect("failed to create filler file");
        let piece = vec![0x55; 1 << 16];
        let mut length = piece.len();
        while length > 0 {
            match std::io::Write::write(&mut file, &piece[..length]) {
                Ok(_) => {}
                Err(error) if error.raw_os_error() == Some(libc::ENOSPC) => length /= 2,
                Err(error) => panic!("{}: {error}", path.display()),
            }
        }
        path
    }

    /// Like [`Mount::fill`], but leaves this many bytes free at all times.
    pub fn fill_except(&self, bytes: u64) {
        let file = File::create(self.at.join("lost+found")).expect("failed to create filler file");
        let usage = rustix::fs::statvfs(&self.at).expect("failed to query file system");
        let length = (usage.f_bavail * usage.f_frsize).checked_sub(bytes).expect("not enough free space");
        rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, length)
            .expect("failed to fill file system");
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // A lazy unmount completes once the last process using the file system exits.
        let _ = Command::new("umount").arg("--lazy").arg(&self.at).output();
    }
}

/// An ext4 file system on a loop device, for simulating power failures.
#[derive(Debug)]
pub struct LoopDisk {
    image: PathBuf,
    mount: Mount,
}

impl LoopDisk {
    #[track_caller]
    pub fn new(image: &Path, at: &Path, mebibytes: u64) -> LoopDisk {
        File::create_new(image).and_then(|file| file.set_len(mebibytes << 20)).expect("failed to create disk image");
        run(Command::new("mkfs.ext4").args(["-q", "-F"]).arg(image));
        make_directory(at);
        mount(image, at);
        LoopDisk { image: image.to_owned(), mount: Mount { at: at.to_owned() } }
    }

    /// Simulates a power failure: unsynced data is lost and all further I/O fails.
    pub fn cut_power(&self) {
        let directory = File::open(&self.mount.at).expect("failed to open mount point");
        let device = std::os::unix::fs::MetadataExt::dev(&directory.metadata().expect("failed to stat file"));
        assert_eq!(libc::major(device), LOOP_MAJOR, "{} is not on a loop device", self.mount.at.display());
        let how = WITHOUT_FLUSH;
        // SAFETY: the descriptor is open, and the kernel reads four bytes that outlive the call.
        let done = unsafe { libc::ioctl(directory.as_raw_fd(), EXT4_SHUTDOWN, &raw const how) };
        assert_eq!(done, 0, "failed to shut down file system: {}", std::io::Error::last_os_error());
    }

    /// Remounts the file system once no process is using it.
    #[track_caller]
    pub fn restore_power(&self) {
        wait_until("the disk is no longer in use", || {
            Command::new("umount").arg(&self.mount.at).output().is_ok_and(|output| output.status.success())
        });
        mount(&self.image, &self.mount.at);
    }
}

/// Mounts with a long commit interval, so that in practice only a sync flushes the journal.
#[track_caller]
fn mount(image: &Path, at: &Path) {
    run(Command::new("mount").args(["-t", "ext4", "-o", "loop,commit=300"]).arg(image).arg(at));
}

#[track_caller]
fn make_directory(at: &Path) {
    std::fs::create_dir_all(at).expect("failed to create mount point");
}
