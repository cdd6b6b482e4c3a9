//! Watches replicas for exits, excessive memory use, errors in their logs and databases that are out of service.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead as _, BufReader};

use d3b_tests::TestReplica;
use d3b_tests::process::last_lines;
use serde_json::Value;

use crate::failure::{Checked, Oracle, elements};

/// Resident memory limit of a replica, in bytes.
pub const MEMORY_MAX: u64 = 512 << 20;

/// A log line that contains any of these indicates a failure.
const ALARMS: [&str; 5] = ["panicked", "out of service", "failed to apply entries", "closed after an error", "ERROR"];

/// A replica with a full disk may give up the idempotency keys of a name. It then needs a peer's copy of the next
/// database with that name.
const KEYS_LOST: &str = "its idempotency keys were lost";

/// A replica leaves a database out of a snapshot that it has no space for. It then reports [`FILE_MISSING`], and repairs it.
const OMITTED: &str = "does not fit next to its old copy";
const FILE_MISSING: &str = "its file is missing";

/// What a replica reports when a sync fails in a WAL checkpoint, or in its own. A write error can cause that too, because
/// syncing a database first updates the header of its checksums.
const FAILED_SYNC: [&str; 2] = ["fsync failed", "failed to sync database"];

/// What replicas report about the test's poison entries. Any other panic in that file also fails a job, with its own message.
const POISON_REPORTS: [&str; 3] = [
    "panicked at d3bd/engine/src/database/apply.rs",
    "panic requested by a test",
    "failed repeatedly and is not retried",
];

#[derive(Default)]
pub struct Health {
    /// Each machine's log, positioned after the last checked line.
    logs: BTreeMap<u32, BufReader<File>>,
    /// Otherwise no disk can fill up.
    has_own_disks: bool,
    /// The machines that have reported a full disk.
    pub full_disks: BTreeSet<u32>,
    /// The machines that have reported [`OMITTED`], each with the database's ID.
    omitted: BTreeSet<(u32, String)>,
    /// The ID of the database whose writes a fault makes fail.
    pub failing: Option<String>,
    /// The machines that have reported [`FAILED_SYNC`] for that database. They must keep their logs until it recovers.
    pub unsynced: BTreeSet<u32>,
    /// Whether the script has sent a poison entry.
    pub is_poisoned: bool,
    /// The machine that a partition or a pause keeps from having a leader.
    pub isolated: Option<u32>,
    /// The expected epoch; `None` during a membership change.
    pub epoch: Option<u64>,
}

impl Health {
    pub fn new(has_own_disks: bool) -> Health {
        Health { has_own_disks, ..Health::default() }
    }

    fn is_due_to_full_disk(&self, machine: u32, text: &str) -> bool {
        let says_so = ["disk is full", "No space left", "no storage space", OMITTED].iter().any(|it| text.contains(it));
        let follows = self.full_disks.contains(&machine) && text.contains(KEYS_LOST)
            || text.contains(FILE_MISSING) && self.omitted.iter().any(|(on, id)| *on == machine && text.contains(id));
        self.has_own_disks && (says_so || follows) && !text.contains("panicked")
    }

    pub fn is_injected(&self, text: &str) -> bool {
        self.is_poisoned && POISON_REPORTS.iter().any(|words| text.contains(words))
            || self.failing.as_ref().is_some_and(|id| text.contains(id)) && !text.contains("panicked")
    }

    pub fn forget(&mut self, machine: u32) {
        self.logs.remove(&machine);
    }

    /// Passes over what a replica has logged so far, in which only a panic is a failure.
    pub fn skip_log(&mut self, replica: &TestReplica) -> Checked {
        let open = || BufReader::new(File::open(&replica.log).expect("failed to open replica log"));
        while let Some(line) = next_line(self.logs.entry(replica.id).or_insert_with(open)) {
            if line.contains("panicked") {
                return Oracle::Health.fail(constant_part(&line), format!("machine {} logged: {line}", replica.id));
            }
        }
        Ok(())
    }

    /// Checks the process and its log, which also shows outages that are too short for the status to catch.
    pub fn check_process(&mut self, replica: &mut TestReplica) -> Checked {
        let machine = replica.id;
        if let Some(status) = replica.exit_status() {
            let tail = last_lines(&replica.log, 5);
            return Oracle::Health.fail("a replica exited", format!("machine {machine}: {status}\n{tail}"));
        }
        if let Some(peak) = peak_memory(replica.pid()).filter(|peak| *peak > MEMORY_MAX) {
            return Oracle::Health.fail("too much memory", format!("machine {machine} used {} MiB", peak >> 20));
        }
        let open = || BufReader::new(File::open(&replica.log).expect("failed to open replica log"));
        while let Some(line) = next_line(self.logs.entry(machine).or_insert_with(open)) {
            if self.is_due_to_full_disk(machine, &line) {
                self.full_disks.insert(machine);
                let id = line.split_whitespace().find_map(|field| field.strip_prefix("database="));
                self.omitted.extend(id.filter(|_| line.contains(OMITTED)).map(|id| (machine, id.to_owned())));
            } else if FAILED_SYNC.iter().any(|words| line.contains(words)) && self.is_injected(&line) {
                self.unsynced.insert(machine);
            } else if self.isolated == Some(machine) && line.contains("ERROR no leader") {
                continue;
            } else if line.contains("diverged") {
                return Oracle::Agreement.fail("replicas diverged", format!("machine {machine} logged: {line}"));
            } else if ALARMS.iter().any(|word| line.contains(word)) && !self.is_injected(&line) {
                return Oracle::Health.fail(constant_part(&line), format!("machine {machine} logged: {line}"));
            }
        }
        Ok(())
    }

    /// Checks a response to `GET /v1/cluster`.
    pub fn check_status(&mut self, machine: u32, status: &Value) -> Checked {
        let members = elements(&status["replicas"]);
        if members.iter().any(|member| member["id"] == status["replica"] && member["disk_full"] == true) {
            if !self.has_own_disks {
                return Oracle::Health.fail("a disk is reported as full", status);
            }
            self.full_disks.insert(machine);
        }
        if !elements(&status["divergent"]).is_empty() {
            return Oracle::Agreement.fail("replicas diverged", status);
        }
        let is_explained = |text: String| self.is_due_to_full_disk(machine, &text) || self.is_injected(&text);
        if !elements(&status["out_of_service"]).iter().map(Value::to_string).all(is_explained)
            || members.iter().any(|member| !member["stalled"].is_null())
            || status["state"] == "quarantined"
        {
            return Oracle::Health.fail("a database is out of service", status);
        }
        if self.epoch.is_some() && status["epoch"].as_u64() > self.epoch {
            return Oracle::Health.fail("the epoch changed", status);
        }
        Ok(())
    }
}

/// The words of a message, without those that hold IDs, numbers or paths.
pub fn constant_part(message: &str) -> String {
    let words = message.split_whitespace().filter(|word| !word.contains(|it: char| it.is_ascii_digit() || it == '/'));
    words.take(30).collect::<Vec<_>>().join(" ")
}

/// Peak resident memory of a process, in bytes, or `None` if it is exiting.
fn peak_memory(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?.trim().strip_suffix(" kB")?;
    kib.parse::<u64>().ok().map(|kib| kib << 10)
}

/// The next complete line.
fn next_line(log: &mut BufReader<File>) -> Option<String> {
    let mut line = Vec::new();
    let length = log.read_until(b'\n', &mut line).ok()?;
    if !line.ends_with(b"\n") {
        log.seek_relative(-(length as i64)).ok()?;
        return None;
    }
    Some(String::from_utf8_lossy(&line).into_owned())
}
