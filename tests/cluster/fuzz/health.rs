//! Monitors replicas for exits, excessive memory use and databases that unexpectedly go out of service.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::time::Duration;

use d3b_tests::{Cluster, Http};
use serde_json::Value;

use crate::FuzzFindings;

/// A log line that contains any of these indicates a failure.
const ALARMS: [&str; 5] = ["ERROR", "panicked", "out of service", "failed to apply entries", "closed after an error"];

pub struct Health {
    http: Http,
    /// Each replica's log, positioned after the last checked line.
    logs: Vec<BufReader<File>>,
    /// Per-replica memory limit, in bytes.
    memory_max: u64,
    /// Peak resident memory of any replica, in bytes.
    pub memory_peak: u64,
}

impl Health {
    pub fn new(cluster: &Cluster, memory_max: u64) -> Health {
        let open = |id| BufReader::new(File::open(&cluster.replica(id).log).expect("failed to open replica log"));
        let logs = cluster.ids().into_iter().map(open).collect();
        Health { http: Http::persistent(Duration::from_secs(5)), logs, memory_max, memory_peak: 0 }
    }

    /// Checks every replica once. A slow replica is not a failure.
    pub fn check(&mut self, cluster: &mut Cluster, findings: &FuzzFindings) -> Result<(), String> {
        for (id, log) in cluster.ids().into_iter().zip(&mut self.logs) {
            let replica = cluster.replica_mut(id);
            if let Some(status) = replica.exit_status() {
                return Err(format!("replica {id} exited: {status}"));
            }
            self.memory_peak = self.memory_peak.max(peak_memory(replica.pid()).unwrap_or(0));
            if self.memory_peak > self.memory_max {
                return Err(format!("replica {id} used {} MiB of memory", self.memory_peak >> 20));
            }
            // The log also shows outages that are too short for the status to catch.
            while let Some(line) = next_line(log) {
                if is_about_full_disk(&line) {
                    findings.note_disk_full();
                } else if ALARMS.iter().any(|word| line.contains(word)) {
                    return Err(format!("replica {id} logged: {line}"));
                }
            }
            let Ok(response) = self.http.try_get(&replica.url("/v1/cluster")) else { continue };
            let status: Value = serde_json::from_slice(&response.body).unwrap_or_default();
            let list = |name: &str| status[name].as_array().into_iter().flatten();
            if list("replicas").any(|member| member["disk_full"] == true) {
                findings.note_disk_full();
            }
            if list("damaged").any(|database| !is_about_full_disk(&database.to_string()))
                || list("divergent").next().is_some()
                || list("replicas").any(|member| !member["stalled"].is_null())
                || status["state"] == "quarantined"
            {
                return Err(format!("replica {id} reports a database out of service: {status}"));
            }
        }
        Ok(())
    }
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

/// A full disk is the only fault that the fuzzer causes.
fn is_about_full_disk(text: &str) -> bool {
    ["disk is full", "No space left"].iter().any(|words| text.contains(words))
}
