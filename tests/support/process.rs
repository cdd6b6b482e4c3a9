//! Child processes that never outlive the test, and what `/proc` says about them.

use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitStatus};

use crate::wait::{wait_for, wait_until};

/// A child process. It is killed when this is dropped, or when the thread that started it ends.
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
        let child = command.spawn().unwrap_or_else(|error| panic!("{command:?} cannot be started: {error}"));
        ChildProcess { child }
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// For its pipes.
    pub fn child(&mut self) -> &mut Child {
        &mut self.child
    }

    /// The exit status, if the process has ended.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("a child of ours can be waited for")
    }

    #[track_caller]
    pub fn wait_for_end(&mut self) -> ExitStatus {
        wait_for(&format!("process {} ends", self.pid()), || self.ended())
    }

    pub fn signal(&self, signal: i32) {
        let pid = i32::try_from(self.pid()).expect("process ids are small");
        // SAFETY: kill has no memory effects; the child was not waited for, so the id is still its own.
        unsafe { libc::kill(pid, signal) };
    }

    /// Sends SIGSTOP, and waits until it takes effect: once one thread has stopped, none returns from the kernel.
    pub fn pause(&self) {
        self.signal(libc::SIGSTOP);
        let threads = format!("/proc/{}/task", self.pid());
        wait_until("a thread has stopped", || {
            let threads = std::fs::read_dir(&threads).into_iter().flatten().flatten();
            let mut states = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
            // The state follows the name, which may have any characters.
            states.any(|state| state.rsplit(") ").next().is_some_and(|state| state.starts_with(['T', 'Z'])))
        });
    }

    /// Limits how many files the process may have open.
    pub fn limit_files(&self, count: u64) {
        self.limit(libc::RLIMIT_NOFILE, count);
    }

    /// Lets the process allocate at most `more` bytes in addition to what it has.
    pub fn limit_memory(&self, more: u64) {
        // RLIMIT_AS would not do: the allocator reserves far more addresses than it uses.
        self.limit(libc::RLIMIT_DATA, memory(self.pid(), "VmData:").saturating_add(more));
    }

    /// Sets a limit, but not above the hard limit.
    fn limit(&self, resource: libc::__rlimit_resource_t, value: u64) {
        let pid = i32::try_from(self.pid()).expect("process ids are small");
        let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
        // SAFETY: both structures are initialized and outlive the calls; the child was not waited for, so the id is its
        // own.
        let done = unsafe {
            let read = libc::prlimit(pid, resource, std::ptr::null(), &raw mut limit);
            limit.rlim_cur = value.min(limit.rlim_max);
            read == 0 && libc::prlimit(pid, resource, &raw const limit, std::ptr::null_mut()) == 0
        };
        assert!(done, "the limit of process {pid} cannot be set: {}", std::io::Error::last_os_error());
    }

    /// Sends SIGKILL, and waits until the process is gone.
    pub fn kill(&mut self) {
        // An error means that it is gone already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The highest resident memory of a process since [`forget_peak`], in bytes.
pub fn peak_memory(pid: u32) -> u64 {
    memory(pid, "VmHWM:")
}

/// The resident memory of a process, in bytes.
pub fn resident_memory(pid: u32) -> u64 {
    memory(pid, "VmRSS:")
}

/// How many file descriptors a process has open.
pub fn open_files(pid: u32) -> usize {
    std::fs::read_dir(format!("/proc/{pid}/fd")).expect("the process is there").count()
}

/// A line of `/proc/PID/status`, in bytes.
fn memory(pid: u32, what: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the process is there");
    let line = status.lines().find_map(|line| line.strip_prefix(what)).expect("a process has memory");
    let kib: u64 = line.trim().trim_end_matches("kB").trim().parse().expect("a number of KiB");
    kib * 1024
}

/// Resets [`peak_memory`].
pub fn forget_peak(pid: u32) {
    std::fs::write(format!("/proc/{pid}/clear_refs"), "5").expect("the peak of a child of ours can be reset");
}

/// The remote addresses of all open IPv4 connections in the network namespace of a process.
pub fn connections(pid: u32) -> Vec<SocketAddr> {
    const ESTABLISHED: &str = "01";
    let table = std::fs::read_to_string(format!("/proc/{pid}/net/tcp")).expect("the process is there");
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

/// Whether a process exists and has not ended.
pub fn is_alive(pid: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The state comes after the name, which is in parentheses and may contain any character.
    !matches!(status.rsplit(')').next().and_then(|rest| rest.trim().chars().next()), None | Some('Z' | 'X'))
}

/// The last lines of a text file.
pub fn last_lines(path: &Path, count: usize) -> String {
    let text = String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}
