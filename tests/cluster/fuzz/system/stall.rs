//! Keeps one database from applying its entries, so that the replicas have to park or void them.

use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use d3b::api::{RequestKind, RequestList, RunningRequest, WaitState};
use d3b_tests::TestResponse;
use d3b_tests::faults::preload::{CallFault, FaultRule, SystemCall};
use rustix::io::Errno;
use serde_json::json;

use super::System;
use crate::failure::{Checked, Oracle, body, code, successful};
use crate::script::{Cause, Stall};

/// The test hook's pause after every thousand steps of a write, in milliseconds.
const PAUSE: &str = "20";

/// Changes nothing, in several million steps.
const LASTING: &str = "DELETE FROM turns WHERE 0 = \
    (WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 500000) SELECT count(*) FROM n)";

/// How long a step looks for writes that can be killed.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// The test hook panics in a statement with this text.
pub(super) const POISON: &str = "poison_that_panics";

type PendingRequest = JoinHandle<Result<TestResponse, String>>;

impl System {
    pub fn send_poison(&mut self, db: &str) -> Checked<PendingRequest> {
        // A void needs every member, and starts a new epoch.
        self.heal()?;
        self.health.epoch = None;
        self.health.is_poisoned = true;
        let url = self.any_url(&format!("/v1/db/{db}/query?timeout={}s", self.patience.as_secs()));
        // A replay without the hook would create the table, unless it knows of the void.
        let write = json!({ "sql": format!("CREATE TABLE {POISON}(x)") }).to_string();
        let client = self.client.clone();
        Ok(thread::spawn(move || client.send("POST", &url, None, write.as_bytes())))
    }

    /// Returns the error code of a poison write, which may also have been refused.
    pub fn wait_for_void(&mut self, request: PendingRequest) -> Checked<String> {
        let response = match request.join().expect("the client panicked") {
            Ok(response) if response.status == 200 => {
                return Oracle::Model.fail("a poison write succeeded", response.text());
            }
            Ok(response) => response,
            Err(error) => return Oracle::Liveness.fail("a poison write got no response", error),
        };
        self.wait_for_recovery()?;
        self.settle("a void takes effect")?;
        Ok(code(&response))
    }

    pub fn stall(&mut self, db: &str, stall: &Stall) -> Checked {
        match stall.cause {
            Cause::SlowStatement => {
                self.restart_with_pause(&stall.machines, PAUSE)?;
                let url = self.any_url(&format!("/v1/db/{db}/query?timeout=500ms"));
                let lasting = json!({ "sql": LASTING }).to_string();
                self.wait("a slow write is proposed", |system| {
                    let response = system.client.send("POST", &url, None, lasting.as_bytes());
                    let is_refused = |status| matches!(status, 408 | 409 | 429 | 503);
                    Ok(response.and_then(|it| if is_refused(it.status) { Err(it.text()) } else { Ok(()) }))
                })
            }
            Cause::WriteErrors | Cause::SyncErrors => {
                let call = if stall.cause == Cause::SyncErrors { SystemCall::Sync } else { SystemCall::Write };
                let info = body(&successful(self.get(&self.any_url(&format!("/v1/db/{db}?level=linearizable")))?)?);
                let id = info["id"].as_str().expect("missing database ID");
                self.health.failing = Some(id.to_owned());
                let fault = CallFault::Fail(Errno::IO.raw_os_error());
                for machine in &stall.machines {
                    let path = &self.cluster.replica(*machine).database_file(id).display().to_string();
                    self.faults[machine].set(FaultRule { call, path, skip: 0, count: 0, fault });
                }
                Ok(())
            }
        }
    }

    /// Whether the stall has had an effect.
    pub fn is_stuck(&self, db: &str, stall: &Stall) -> bool {
        stall.machines.iter().any(|machine| match stall.cause {
            Cause::SlowStatement => {
                let url = self.url(*machine, &format!("/v1/db/{db}/query?timeout=200ms"));
                self.client
                    .send("POST", &url, None, br#"{"sql":"SELECT * FROM turns"}"#)
                    .is_ok_and(|it| it.status != 200)
            }
            Cause::WriteErrors | Cause::SyncErrors => self.faults[machine].hits() > 0,
        })
    }

    /// Tries to kill two queued writes, and returns how often that succeeded. It fails if a replica has applied them.
    pub fn kill_queued_writes(&mut self, db: &str) -> Checked<u64> {
        self.heal()?;
        self.health.epoch = None;
        let mut killed = 0;
        let deadline = Instant::now() + KILL_TIMEOUT;
        while killed < 2 && Instant::now() < deadline {
            let list: RequestList = self.get(&self.any_url(&format!("/v1/requests?cluster=true&db={db}")))?.json();
            let is_queued = |it: &&RunningRequest| it.kind == RequestKind::Write && it.state == WaitState::Queued;
            if let Some(write) = list.requests.iter().find(is_queued) {
                let url = self.any_url(&format!("/v1/requests/{}?cluster=true", write.id));
                killed += u64::from(self.client.send("DELETE", &url, None, b"").is_ok_and(|it| it.status == 200));
            }
            d3b_tests::wait::back_off();
        }
        self.settle("a cancellation takes effect")?;
        Ok(killed)
    }

    /// The database must recover without an operator.
    pub fn release(&mut self, stall: &Stall) -> Checked {
        self.heal()?;
        match stall.cause {
            Cause::SlowStatement => self.restart_with_pause(&stall.machines, ""),
            Cause::WriteErrors | Cause::SyncErrors => {
                stall.machines.iter().for_each(|machine| self.faults[machine].clear());
                Ok(())
            }
        }
    }

    /// Waits until the database of a released stall is in service everywhere. Errors about it then count again.
    pub fn wait_for_recovery(&mut self) -> Checked {
        for machine in self.healthy() {
            self.wait("a stuck database recovers", |system| {
                let out_of_service = system.status(machine)?["out_of_service"].take();
                Ok(if out_of_service[0].is_null() { Ok(()) } else { Err(out_of_service.to_string()) })
            })?;
        }
        self.checkpoint()?;
        self.watch()?;
        self.health.failing = None;
        self.health.unsynced.clear();
        Ok(())
    }

    fn restart_with_pause(&mut self, machines: &[u32], pause: &str) -> Checked {
        // Repeated kills during one entry would make it look like a poison entry.
        machines.iter().for_each(|machine| self.cluster.replica(*machine).request_stop());
        for &machine in machines {
            self.cluster.replica_mut(machine).wait_for_exit();
            self.cluster.replica_mut(machine).set_environment("D3B_TEST_PAUSE", pause);
            self.start_replica(machine);
        }
        self.settle("replicas restart")
    }
}
