//! File systems for one test: small ones that fill up, and ones that lose power.

use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::wait::wait_until;

/// Stops an ext4 file system as a power cut does. `EXT4_IOC_SHUTDOWN` of `fs/ext4/ext4.h`, `_IOR('X', 125, __u32)`.
const EXT4_SHUTDOWN: libc::Ioctl = 0x8004_587d;
/// Data and journal that are only in memory never reach the disk.
const WITHOUT_FLUSH: u32 = 2;
/// The major device number of loop devices.
const LOOP_MAJOR: u32 = 7;

/// Gives the calling thread its own mounts, and every thread and process that it starts later. The kernel removes them
/// when the last of these has ended.
pub fn own_mounts() {
    // SAFETY: it changes which mounts the calling thread sees, and no memory.
    let unshared = unsafe { libc::unshare(libc::CLONE_NEWNS) };
    assert_eq!(unshared, 0, "no mount namespace: {}", std::io::Error::last_os_error());
    // Other processes must not see the mounts that follow.
    run(Command::new("mount").args(["--make-rprivate", "/"]));
}

#[track_caller]
fn run(command: &mut Command) {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// A mount. Dropping it unmounts the file system.
#[derive(Debug)]
pub struct Mount {
    at: PathBuf,
}

impl Mount {
    /// A file system in memory.
    #[track_caller]
    pub fn tmpfs(at: &Path, mebibytes: u64) -> Mount {
        make_directory(at);
        run(Command::new("mount").args(["-t", "tmpfs", "-o", &format!("size={mebibytes}m"), "tmpfs"]).arg(at));
        Mount { at: at.to_owned() }
    }

    pub fn path(&self) -> &Path {
        &self.at
    }

    /// Fills the file system with one file. Returns its path.
    pub fn fill(&self) -> PathBuf {
        let path = self.at.join("lost+found");
        let mut file = File::create(&path).expect("a full disk has room for one more name");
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
}

impl Drop for Mount {
    fn drop(&mut self) {
        // A process that still uses the file system keeps it until it ends.
        let _ = Command::new("umount").arg("--lazy").arg(&self.at).output();
    }
}

/// An ext4 file system in a file, whose power can be cut.
#[derive(Debug)]
pub struct LoopDisk {
    image: PathBuf,
    mount: Mount,
}

impl LoopDisk {
    #[track_caller]
    pub fn new(image: &Path, at: &Path, mebibytes: u64) -> LoopDisk {
        File::create_new(image).and_then(|file| file.set_len(mebibytes << 20)).expect("room for a disk");
        run(Command::new("mkfs.ext4").args(["-q", "-F"]).arg(image));
        make_directory(at);
        mount(image, at);
        LoopDisk { image: image.to_owned(), mount: Mount { at: at.to_owned() } }
    }

    /// Cuts the power: what was not synced is lost. From now on every access fails.
    pub fn cut_power(&self) {
        let directory = File::open(&self.mount.at).expect("the mounted directory");
        let device = std::os::unix::fs::MetadataExt::dev(&directory.metadata().expect("it is open"));
        assert_eq!(libc::major(device), LOOP_MAJOR, "{} is not on a loop device", self.mount.at.display());
        let how = WITHOUT_FLUSH;
        // SAFETY: the descriptor is open, and the kernel reads four bytes that outlive the call.
        let done = unsafe { libc::ioctl(directory.as_raw_fd(), EXT4_SHUTDOWN, &raw const how) };
        assert_eq!(done, 0, "the power cannot be cut: {}", std::io::Error::last_os_error());
    }

    /// Mounts the file system again, when no process uses it any more.
    #[track_caller]
    pub fn restore_power(&self) {
        wait_until("no process uses the disk any more", || {
            Command::new("umount").arg(&self.mount.at).output().is_ok_and(|output| output.status.success())
        });
        mount(&self.image, &self.mount.at);
    }
}

/// The journal is written on a sync, and hardly ever by itself.
#[track_caller]
fn mount(image: &Path, at: &Path) {
    run(Command::new("mount").args(["-t", "ext4", "-o", "loop,commit=300"]).arg(image).arg(at));
}

#[track_caller]
fn make_directory(at: &Path) {
    std::fs::create_dir_all(at).expect("a directory to mount on");
}
