//! An operator who only runs the commands that `d3bctl status` suggests, and those that their errors suggest in turn.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde::Deserialize;

use crate::cluster::Cluster;
use crate::process::last_lines;
use crate::wait::{WAIT_TIMEOUT, back_off};

/// An element of `problems` in the output of `d3bctl status`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
struct Advice {
    next: Vec<String>,
    on: Option<String>,
    warning: bool,
}

impl Advice {
    /// Whether following it could change anything.
    fn is_action(&self) -> bool {
        !self.warning
            && !["d3bctl wait", "sudo journalctl", "sudoedit", "man "].iter().any(|it| self.next[0].starts_with(it))
    }
}

/// The operator repeats a command no sooner than this.
const REPEAT_AFTER: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub struct Operator<'c> {
    cluster: &'c mut Cluster,
    /// An admin's token, if the cluster has accounts.
    pub token: Option<String>,
    pub timeout: Duration,
    /// What the operator has typed and seen.
    transcript: String,
}

impl Operator<'_> {
    pub fn of(cluster: &mut Cluster) -> Operator<'_> {
        Operator { cluster, token: None, timeout: WAIT_TIMEOUT, transcript: String::new() }
    }

    /// Follows the advice until `status` succeeds. Returns the transcript, as an error if that takes too long.
    pub fn heal(mut self) -> Result<String, String> {
        let deadline = Instant::now() + self.timeout;
        let mut followed: BTreeMap<Advice, Instant> = BTreeMap::new();
        let mut last_printed = None;
        loop {
            let is_late = Instant::now() >= deadline;
            let status = self.d3bctl("-o json status").output().expect("failed to run d3bctl");
            let printed = String::from_utf8_lossy(&status.stderr).into_owned();
            if last_printed.replace(printed.clone()).as_ref() != Some(&printed) {
                let _ = writeln!(self.transcript, "$ d3bctl status\n{printed}({})", status.status);
            }
            if status.status.success() {
                return Ok(self.transcript);
            }
            // A replica that has exited while `status` ran would be started again before anyone reads why.
            self.read_last_words();
            if is_late {
                return Err(self.transcript);
            }
            let mut document: serde_json::Value = serde_json::from_slice(&status.stdout).expect("status prints JSON");
            let advice: Vec<Advice> = serde_json::from_value(document["problems"].take()).expect("invalid problems");
            let is_due = |it: &Advice| followed.get(it).is_none_or(|at| at.elapsed() >= REPEAT_AFTER);
            let due = advice.into_iter().filter(|it| it.is_action() && is_due(it));
            let Some(advice) = due.min_by_key(|it| followed.get(it).copied()) else {
                back_off();
                continue;
            };
            let host = advice.on.as_ref().map(|on| self.host(on));
            let _ = advice.next.iter().all(|line| self.run(host, line));
            followed.insert(advice, Instant::now());
        }
    }

    /// Follows the last log message of each replica that has exited.
    fn read_last_words(&mut self) {
        for id in self.cluster.live() {
            if self.cluster.replica_mut(id).exit_status().is_some() {
                let words = last_lines(&self.cluster.replica(id).log, 1);
                let _ = writeln!(self.transcript, "host{id}$ sudo journalctl -u d3bd -n 1\n{words}");
                if words.contains("run d3bd rejoin") {
                    self.run(Some(id), "sudo -u d3b d3bd rejoin");
                }
            }
        }
    }

    fn host(&self, address: &str) -> u32 {
        let is_at = |id: &u32| {
            let replica = self.cluster.replica(*id);
            replica.url("") == address || replica.peer() == address
        };
        self.cluster.ids().into_iter().find(is_at).unwrap_or_else(|| panic!("no host has the address {address}"))
    }

    fn d3bctl(&self, arguments: &str) -> Command {
        let mut command = match arguments.starts_with("-e ") {
            true => crate::cluster::d3bctl(self.cluster.directory()),
            false => self.cluster.d3bctl(),
        };
        command.envs(self.token.iter().map(|token| ("D3B_TOKEN", token))).arg("--yes");
        command.args(shlex::split(arguments).expect("a command has balanced quotes"));
        command
    }

    /// Runs a command line, or does what it would do on a real host. Returns whether it succeeded.
    fn run(&mut self, host: Option<u32>, line: &str) -> bool {
        let _ = writeln!(self.transcript, "{}$ {line}", host.map(|id| format!("host{id}")).unwrap_or_default());
        if let Some(arguments) = line.strip_prefix("d3bctl ") {
            return self.execute(self.d3bctl(arguments));
        }
        let replica = self.cluster.replica_mut(host.unwrap_or_else(|| panic!("{line} needs a host")));
        let is_running = replica.is_running() && replica.exit_status().is_none();
        match line {
            "sudo systemctl start d3bd" if !is_running => replica.start(),
            "sudo systemctl stop d3bd" if is_running => replica.stop(),
            "sudo systemctl start d3bd" | "sudo systemctl stop d3bd" => {}
            "df -h" => free_space(&replica.data_dir),
            _ => {
                let arguments = line.strip_prefix("sudo -u d3b d3bd ").unwrap_or_else(|| panic!("unknown: {line}"));
                // Real hosts have the same data directory. Here, each has its own.
                let arguments = arguments.split(" --data-dir ").next().unwrap_or(arguments);
                let mut command = replica.subcommand(&arguments.split(' ').collect::<Vec<_>>());
                command.args((arguments == "recover").then_some("--yes"));
                return self.execute(command)
                    || self.transcript.trim_end().ends_with("run d3bd rejoin --discard)")
                        && self.run(host, &line.replacen("rejoin", "rejoin --discard", 1));
            }
        }
        true
    }

    fn execute(&mut self, mut command: Command) -> bool {
        let output = command.stdin(Stdio::null()).output().expect("failed to run a command");
        self.transcript += &String::from_utf8_lossy(&[output.stdout, output.stderr].concat());
        output.status.success()
    }
}

/// Deletes what `Mount::fill` creates or else the `removed-TIME` directories, which a real operator would move to another disk.
fn free_space(data_dir: &Path) {
    if std::fs::remove_file(data_dir.join("lost+found")).is_ok() {
        return;
    }
    for entry in std::fs::read_dir(data_dir).into_iter().flatten().flatten() {
        if entry.file_name().to_str().is_some_and(|name| name.starts_with("removed-") && name != "removed-partial") {
            let _ = std::fs::remove_dir_all(entry.path());
        }
    }
}

/// Like [`Operator::heal`], for a cluster without accounts. Panics if it does not get healthy.
#[track_caller]
pub fn heal(cluster: &mut Cluster) -> String {
    Operator::of(cluster).heal().unwrap_or_else(|transcript| panic!("the operator is stuck:\n{transcript}"))
}
