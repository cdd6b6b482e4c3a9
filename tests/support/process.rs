//! Child processes that cannot outlive the test, and `/proc` helpers to inspect them.

use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitStatus};

use crate::wait::{wait_for, wait_until};

/// A child process that is killed on drop or when the spawning thread exits.
#[derive(Debug)]
pub struct ChildProcess {
    child: Child,
}

impl ChildProcess {
    #[track_caller]
    pub fn spawn(command: &mut Command) -> ChildProcess {
        let prepare = || {
            // SAFETY: prctl with PR_SET_PDEATHSIG changes only the state of this process, and is async-signal-safe.
            match unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) } {
                0 => Ok(()),
                _ => Err(std::io::Error::last_os_error()),
            }
        };
        // SAFETY: between fork and exec the closure makes one system call and allocates nothing.
        unsafe { command.pre_exec(prepare) };
        let child = command.spawn().unwrap_or_else(|error| panic!("failed to spawn {command:?}: {error}"));
        ChildProcess { child }
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Gives access to the child's pipes.
    pub fn child(&mut self) -> &mut Child {
        &mut self.child
    }

    /// The exit status, if the process has exited.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("failed to wait for child process")
    }

    #[track_caller]
    pub fn wait_for_exit(&mut self) -> ExitStatus {
        wait_for(&format!("process {} exits", self.pid()), || self.ended())
    }

    pub fn signal(&self, signal: i32) {
        let pid = i32::try_from(self.pid()).expect("PID fits in i32");
        // SAFETY: kill accesses no memory. The child has not been reaped, so its PID cannot have been reused.
        unsafe { libc::kill(pid, signal) };
    }

    /// Sends SIGSTOP and waits for it to take effect. Once one thread has stopped, no other returns from the kernel.
    pub fn pause(&self) {
        self.signal(libc::SIGSTOP);
        let threads = format!("/proc/{}/task", self.pid());
        wait_until("a thread has stopped", || {
            let threads = std::fs::read_dir(&threads).into_iter().flatten().flatten();
            let mut states = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
            // The state follows the process name, which may contain any character.
            states.any(|state| state.rsplit(") ").next().is_some_and(|state| state.starts_with(['T', 'Z'])))
        });
    }

    /// Sets the process's open file limit.
    pub fn limit_files(&self, count: u64) {
        self.limit(libc::RLIMIT_NOFILE, count);
    }

    /// Limits the process to `more` bytes beyond its current allocation.
    pub fn limit_memory(&self, more: u64) {
        // RLIMIT_AS is unsuitable because the allocator reserves far more address space than it uses.
        self.limit(libc::RLIMIT_DATA, memory(self.pid(), "VmData:").saturating_add(more));
    }

    /// Sets a soft limit, capped at the hard limit.
    fn limit(&self, resource: libc::__rlimit_resource_t, value: u64) {
        let pid = i32::try_from(self.pid()).expect("PID fits in i32");
        let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
        // SAFETY: the struct is initialized and outlives both calls. The child has not been reaped, so its PID is
        // valid.
        let done = unsafe {
            let read = libc::prlimit(pid, resource, std::ptr::null(), &raw mut limit);
            limit.rlim_cur = value.min(limit.rlim_max);
            read == 0 && libc::prlimit(pid, resource, &raw const limit, std::ptr::null_mut()) == 0
        };
        assert!(done, "failed to set resource limit of process {pid}: {}", std::io::Error::last_os_error());
    }

    /// Sends SIGKILL and reaps the process.
    pub fn kill(&mut self) {
        // An error means it has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Peak resident set size since the last [`reset_peak_memory`], in bytes.
pub fn peak_memory(pid: u32) -> u64 {
    memory(pid, "VmHWM:")
}

/// Resident set size, in bytes.
pub fn resident_memory(pid: u32) -> u64 {
    memory(pid, "VmRSS:")
}

/// Number of open file descriptors.
pub fn open_files(pid: u32) -> usize {
    std::fs::read_dir(format!("/proc/{pid}/fd")).expect("process should exist").count()
}

/// Number of threads.
pub fn threads(pid: u32) -> usize {
    std::fs::read_dir(format!("/proc/{pid}/task")).expect("process should exist").count()
}

/// Reads a memory field of `/proc/PID/status`, in bytes.
fn memory(pid: u32, what: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("process should exist");
    let line = status.lines().find_map(|line| line.strip_prefix(what)).expect("missing memory field");
    let kib: u64 = line.trim().trim_end_matches("kB").trim().parse().expect("invalid memory size");
    kib * 1024
}

/// Resets [`peak_memory`].
pub fn reset_peak_memory(pid: u32) {
    std::fs::write(format!("/proc/{pid}/clear_refs"), "5").expect("failed to reset peak memory");
}

/// Remote addresses of all established IPv4 connections in the process's network namespace.
pub fn connections(pid: u32) -> Vec<SocketAddr> {
    const ESTABLISHED: &str = "01";
    let table = std::fs::read_to_string(format!("/proc/{pid}/net/tcp")).expect("process should exist");
    let parse = |line: &str| -> Option<SocketAddr> {
        let mut words = line.split_whitespace().skip(2);
        let remote = words.next()?;
        let state = words.next()?;
        let (address, port) = remote.split_once(':')?;
        // The kernel prints the address as a number in native byte order.
        let address = Ipv4Addr::from(u32::from_str_radix(address, 16).ok()?.to_ne_bytes());
        (state == ESTABLISHED).then_some(SocketAddr::new(address.into(), u16::from_str_radix(port, 16).ok()?))
    };
    table.lines().skip(1).filter_map(parse).collect()
}

/// Whether the process exists and has not exited.
pub fn is_alive(pid: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The state follows the parenthesized process name, which may contain any character.
    !matches!(status.rsplit(')').next().and_then(|rest| rest.trim().chars().next()), None | Some('Z' | 'X'))
}

/// Returns the last `count` lines of a text file.
pub fn last_lines(path: &Path, count: usize) -> String {
    let text = String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}

/// Copies a directory with `cp -a`, as an operator would.
///
/// # Panics
///
/// Panics if the copy fails.
pub fn copy_directory(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").arg(from).arg(to).status().expect("failed to run cp");
    assert!(copied.success(), "{copied}");
}
