//! The cluster under test: its machines, their faults, and a client that retries while it watches their health.

mod accounts;
pub mod bystander;
pub mod client;
mod disaster;
mod health;
mod machines;
mod stall;
mod webhook;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use bystander::{BYSTANDER, Bystander};
use client::{Client, conclusive};
use d3b_tests::faults::mounts::{Mount, unshare_mounts};
use d3b_tests::faults::network::VirtualNetwork;
use d3b_tests::faults::preload::Faults;
use d3b_tests::process::{ChildProcess, last_lines};
use d3b_tests::wait::back_off;
use d3b_tests::{Cluster, ClusterOptions, TestResponse};
use health::{Health, constant_part};
use machines::Impairment;
use serde_json::{Value, json};
use tempfile::TempDir;
use webhook::Webhook;

use crate::failure::{Checked, Oracle, Stop, body, successful};
use crate::script::{READER, Setup};

/// The database that malformed requests name.
pub const SCRATCH: &str = "scratch";

pub struct System {
    bystander: Option<Bystander>,
    /// Unmounted before the cluster removes its directory.
    disks: BTreeMap<u32, Mount>,
    pub cluster: Cluster,
    network: Option<VirtualNetwork>,
    webhook: Option<Webhook>,
    has_reader: bool,
    backups: Option<TempDir>,
    faults: BTreeMap<u32, Faults>,
    health: Health,
    /// At most one machine is impaired, so there is always a quorum.
    impairment: Option<Impairment>,
    /// The machines whose disks a fault has filled at some time.
    filled: BTreeSet<u32>,
    pub client: Client,
    /// The timeout of every wait.
    pub patience: Duration,
    /// Number of idempotency keys used so far.
    keys: u64,
    /// Whether waits go on although the databases have filled the disks.
    pub is_freeing_space: bool,
}

impl System {
    pub fn start(setup: &Setup, patience: Duration) -> Checked<System> {
        let backups = setup.continuous_backup.then(|| TempDir::with_prefix("d3b-backup-").expect("no temp directory"));
        // The slow query log would quote statements, which may contain any word.
        let mut options =
            ClusterOptions::default().flag("--log-slow", "0").environment("D3B_TEST_DEADLY", stall::POISON);
        if let Some(directory) = &backups {
            options = options.flag("--backup-url", &file_url(directory));
        }
        // The last host is for the replica that joins.
        let network = setup.virtual_network.then(|| VirtualNetwork::new(READER as usize + 1, 0));
        options.hosts = network.as_ref().map(VirtualNetwork::replicas).unwrap_or_default();
        let mut system = System {
            bystander: None,
            disks: BTreeMap::new(),
            cluster: Cluster::prepare(options),
            network,
            webhook: None,
            has_reader: setup.read_replica,
            backups,
            faults: BTreeMap::new(),
            health: Health::new(setup.disk_mib.is_some()),
            impairment: None,
            filled: BTreeSet::new(),
            client: Client::new(patience),
            patience,
            keys: 0,
            is_freeing_space: false,
        };
        if setup.disk_mib.is_some() {
            unshare_mounts();
        }
        for machine in system.cluster.ids() {
            let replica = system.cluster.replica_mut(machine);
            for (flag, values) in &setup.settings {
                replica.flags.push(format!("--{flag}={}", values[machine as usize - 1]));
            }
            system.faults.insert(machine, Faults::of(replica));
            system.disks.extend(setup.disk_mib.map(|size| (machine, Mount::tmpfs(&replica.data_dir, size))));
            system.start_replica(machine);
        }
        system.settle("the cluster forms")?;
        if setup.read_replica {
            system.join()?;
        }
        if setup.accounts {
            system.create_admin()?;
        }
        for (db, table) in [(BYSTANDER, "t(x INTEGER PRIMARY KEY)"), (SCRATCH, "found(x)")] {
            let create = format!("CREATE TABLE {table}");
            successful(system.write("PUT", &format!("/v1/db/{db}/file"), b"")?)?;
            successful(system.write("POST", &format!("/v1/db/{db}/script"), create.as_bytes())?)?;
        }
        successful(system.write("PUT", &format!("/v1/db/{BYSTANDER}/quota"), br#"{"size":null}"#)?)?;
        if setup.sink {
            system.add_sink()?;
        }
        system.bystander = Some(Bystander::start(&system.client, system.cluster.endpoints(), patience, 0));
        Ok(system)
    }

    fn add_sink(&mut self) -> Checked {
        let webhook = Webhook::start(self.network.as_ref().map_or(Ipv4Addr::LOCALHOST, VirtualNetwork::test_address));
        let sink = json!({ "url": format!("http://{}/", webhook.address) }).to_string();
        self.webhook = Some(webhook);
        successful(self.write("POST", &format!("/v1/db/{BYSTANDER}/sinks"), sink.as_bytes())?).map(drop)
    }

    /// Waits until the sink, if there is one, has delivered the bystander's first `rows` rows.
    pub fn wait_for_sink(&mut self, rows: u64) -> Checked {
        self.wait("the sink delivers", |system| {
            let received = system.webhook.as_ref().map_or(Ok(rows), Webhook::received)?;
            Ok(if received >= rows { Ok(()) } else { Err(format!("{received} of {rows} rows")) })
        })
    }

    /// The machines that are not impaired.
    pub fn healthy(&self) -> Vec<u32> {
        self.cluster.ids_except(self.impairment.as_ref().map_or(0, |impairment| impairment.machine))
    }

    /// The URL of a path on `machine`, or on the next one if it is impaired.
    pub fn url(&self, machine: u32, path: &str) -> String {
        let healthy = self.healthy();
        self.cluster.replica(*healthy.iter().find(|it| **it >= machine).unwrap_or(&healthy[0])).url(path)
    }

    /// The URL of a path on a machine that changes with every write.
    pub fn any_url(&self, path: &str) -> String {
        let healthy = self.healthy();
        self.url(healthy[self.keys as usize % healthy.len()], path)
    }

    pub fn is_impaired(&self) -> bool {
        self.impairment.is_some()
    }

    pub fn has_own_disks(&self) -> bool {
        !self.disks.is_empty()
    }

    /// Runs the health checks that need no request.
    pub fn watch(&mut self) -> Checked {
        for machine in self.cluster.live() {
            self.health.check_process(self.cluster.replica_mut(machine))?;
        }
        self.bystander.iter().try_for_each(Bystander::check)
    }

    /// A replica's view of the cluster, which must be healthy.
    pub fn status(&mut self, machine: u32) -> Checked<Value> {
        let status = body(&successful(self.get(&self.url(machine, "/v1/cluster"))?)?);
        self.health.check_status(machine, &status)?;
        Ok(status)
    }

    /// Polls until `poll` returns a value instead of a description of the current state.
    pub fn wait<T>(
        &mut self,
        what: &str,
        mut poll: impl FnMut(&mut System) -> Checked<Result<T, String>>,
    ) -> Checked<T> {
        let deadline = Instant::now() + self.patience;
        loop {
            let is_late = Instant::now() >= deadline;
            let state = match poll(self)? {
                Ok(value) => return Ok(value),
                Err(state) => state,
            };
            self.watch()?;
            if !self.is_freeing_space && !self.health.full_disks.is_subset(&self.filled) {
                return Err(Stop::DisksFull);
            }
            if is_late {
                let tails = self.cluster.ids().into_iter().map(|it| last_lines(&self.cluster.replica(it).log, 3));
                let detail = format!("{state:.800}\n{}", tails.collect::<Vec<_>>().join("\n"));
                return Oracle::Liveness.fail(format!("timed out waiting until {what}"), detail);
            }
            back_off();
        }
    }

    /// Waits until the bystander has written and read another row. Returns the number of its rows.
    pub fn wait_for_bystander(&mut self) -> Checked<u64> {
        let prompt = |system: &System| system.bystander.as_ref().map_or(0, Bystander::prompt);
        let before = prompt(self);
        self.wait("the bystander writes", |it| Ok(Some(prompt(it)).filter(|rows| *rows > before).ok_or(String::new())))
    }

    /// Waits until the continuous backup, if there is one, covers `slot`. Returns its URL.
    pub fn wait_for_backup(&mut self, slot: u64) -> Checked<Option<String>> {
        let Some(url) = self.backups.as_ref().map(file_url) else { return Ok(None) };
        self.wait("the continuous backup catches up", |system| {
            let backup = system.status(system.healthy()[0])?["backup"].take();
            Ok(if backup["slot"].as_u64() >= Some(slot) { Ok(Some(url.clone())) } else { Err(backup.to_string()) })
        })
    }

    /// Repeats a request without side effects until it gets a definite response.
    pub fn read(&mut self, method: &str, url: &str, body: &[u8]) -> Checked<TestResponse> {
        self.wait("a read gets a response", |system| {
            let response = system.client.attempt(method, url, None, body);
            Ok(response.and_then(|it| if matches!(it.status, 408 | 429 | 507) { Err(it.text()) } else { Ok(it) }))
        })
    }

    pub fn get(&mut self, url: &str) -> Checked<TestResponse> {
        self.read("GET", url, b"")
    }

    /// Repeats a request with one idempotency key until it gets a definite response.
    pub fn write_to(&mut self, method: &str, url: &str, body: &[u8]) -> Checked<TestResponse> {
        self.keys += 1;
        let key = format!("key-{}", self.keys);
        self.repeat("a write gets a response", method, url, Some(&key), body)
    }

    /// Repeats an idempotent write until it gets a definite response.
    pub fn repeat(
        &mut self,
        what: &str,
        method: &str,
        url: &str,
        key: Option<&str>,
        body: &[u8],
    ) -> Checked<TestResponse> {
        let mut attempts = 0;
        self.wait(what, |system| {
            attempts += 1;
            let response = system.client.attempt(method, url, key, body).and_then(|it| conclusive(it, attempts > 1));
            // A request for the database of a poison entry may time out before the void.
            let is_held =
                |it: &TestResponse| system.health.is_poisoned && crate::failure::code(it) == "request-timeout";
            Ok(response.and_then(|it| if is_held(&it) { Err(it.text()) } else { Ok(it) }))
        })
    }

    pub fn write(&mut self, method: &str, path: &str, body: &[u8]) -> Checked<TestResponse> {
        self.write_to(method, &self.any_url(path), body)
    }

    /// Runs a `d3bctl` command, which must succeed.
    pub fn d3bctl(&mut self, oracle: Oracle, mut command: Command, arguments: &[&str]) -> Checked {
        let path = self.cluster.directory().join("d3bctl.log");
        let log = File::create(&path).expect("failed to create log file");
        command.args(["--yes", "--quiet", "--timeout", &format!("{}s", self.patience.as_secs())]).args(arguments);
        let mut child = ChildProcess::spawn(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log));
        let name = format!("d3bctl {}", arguments[0]);
        if self.wait(&format!("{name} exits"), |_| Ok(child.ended().ok_or_else(String::new)))?.success() {
            return Ok(());
        }
        let output = last_lines(&path, 10);
        oracle.fail(format!("{name}: {}", constant_part(&output)), output)
    }
}

fn file_url(directory: &TempDir) -> String {
    format!("file://{}", directory.path().display())
}
