//! Test clusters of real `d3bd` processes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::Permissions;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Condvar, Mutex, PoisonError};
use std::thread::ThreadId;

use d3b::api::{Compacted, DatabaseInfo};
use serde_json::json;
use ureq::tls::TlsConfig;

use crate::build::programs;
use crate::faults::network::NetworkHost;
use crate::http::Http;
use crate::process::last_lines;
use crate::replica::TestReplica;
use crate::wait::{wait_for, wait_until};

/// A set of replicas in a temporary directory. Dropping it kills them; the directory is kept if the test failed.
#[derive(Debug)]
pub struct Cluster {
    replicas: BTreeMap<u32, TestReplica>,
    directory: Option<tempfile::TempDir>,
    pub http: Http,
    /// Command-line flags and environment variables passed to every replica.
    flags: Vec<String>,
    environment: Vec<(&'static str, String)>,
    hosts: Vec<NetworkHost>,
    tls: Option<TlsConfig>,
    _permit: Permit,
}

#[derive(Debug, Clone)]
pub struct ClusterOptions {
    pub replicas: u32,
    /// Command-line flags passed to every replica.
    pub flags: Vec<String>,
    /// Virtual network hosts, in replica ID order. If empty, the replicas run on loopback.
    pub hosts: Vec<NetworkHost>,
    /// Peer addresses, in replica ID order. If empty, free ports are used.
    pub peers: Vec<SocketAddr>,
    /// Environment variables set for every replica.
    pub environment: Vec<(&'static str, String)>,
    /// TLS configuration of the test's HTTP client. `flags` must configure matching server certificates.
    pub tls: Option<TlsConfig>,
}

impl Default for ClusterOptions {
    fn default() -> ClusterOptions {
        ClusterOptions {
            replicas: 3,
            flags: Vec::new(),
            hosts: Vec::new(),
            peers: Vec::new(),
            environment: Vec::new(),
            tls: None,
        }
    }
}

impl ClusterOptions {
    /// Default options with the given number of replicas.
    pub fn replicas(replicas: u32) -> ClusterOptions {
        ClusterOptions { replicas, ..ClusterOptions::default() }
    }

    pub fn flag(mut self, flag: &str, value: &str) -> ClusterOptions {
        self.flags.extend([flag.to_owned(), value.to_owned()]);
        self
    }

    pub fn environment(mut self, name: &'static str, value: &str) -> ClusterOptions {
        self.environment.push((name, value.to_owned()));
        self
    }

    /// Runs the replicas on virtual network hosts.
    pub fn on(mut self, hosts: Vec<NetworkHost>) -> ClusterOptions {
        self.hosts = hosts;
        self
    }

    /// Returns a replica's client and peer addresses.
    fn addresses(&self, id: u32) -> (SocketAddr, SocketAddr) {
        match self.host(id) {
            Some(host) => addresses_on(host),
            None => (free_address(), self.peers.get(id as usize - 1).copied().unwrap_or_else(free_address)),
        }
    }

    fn host(&self, id: u32) -> Option<&NetworkHost> {
        self.hosts.get(id as usize - 1)
    }
}

/// Client port of a replica that has its own virtual host.
const HTTP_PORT: u16 = 8055;
/// Peer port of a replica that has its own virtual host.
pub(crate) const PEER_PORT: u16 = 8124;

/// The client and peer addresses of the replica on a virtual host.
fn addresses_on(host: &NetworkHost) -> (SocketAddr, SocketAddr) {
    ((host.address, HTTP_PORT).into(), (host.address, PEER_PORT).into())
}

impl Cluster {
    /// Starts three replicas and waits until they are ready.
    pub fn start() -> Cluster {
        Cluster::with(ClusterOptions::default())
    }

    /// Starts a cluster and waits until it is ready.
    pub fn with(options: ClusterOptions) -> Cluster {
        let mut cluster = Cluster::prepare(options);
        cluster.start_all();
        cluster
    }

    /// Sets up a cluster without starting its replicas.
    pub fn prepare(mut options: ClusterOptions) -> Cluster {
        programs();
        let permit = Permit::wait();
        let directory =
            tempfile::Builder::new().prefix("d3b-test-").tempdir().expect("failed to create temp directory");
        let addresses: BTreeMap<u32, (SocketAddr, SocketAddr)> =
            (1..=options.replicas).map(|id| (id, options.addresses(id))).collect();
        let all: Vec<String> = addresses.iter().map(|(id, (_, peer))| format!("{id}={peer}")).collect();
        let common = vec!["--replicas".to_owned(), all.join(",")];
        if !options.hosts.is_empty() {
            let key = directory.path().join("cluster.key");
            std::fs::write(&key, "the secret of this test, long enough for a key").expect("failed to write key file");
            std::fs::set_permissions(&key, Permissions::from_mode(0o600)).expect("failed to delete file");
            let path = key.to_string_lossy().into_owned();
            options.flags.extend(["--insecure".to_owned(), "--cluster-key-file".to_owned(), path]);
        }
        let replicas = addresses.iter().map(|(id, (http, peer))| {
            let mut flags = common.clone();
            flags.extend(["--peer-listen".to_owned(), peer.to_string()]);
            flags.extend(options.flags.iter().cloned());
            let host = options.host(*id).cloned();
            let tls = options.tls.clone();
            let mut replica = TestReplica::new(*id, *http, flags, host, tls, directory.path());
            options.environment.iter().for_each(|(name, value)| replica.set_environment(name, value));
            (*id, replica)
        });
        let replicas = replicas.collect();
        Cluster {
            replicas,
            directory: Some(directory),
            http: Http::new(),
            flags: options.flags,
            environment: options.environment,
            hosts: options.hosts,
            tls: options.tls,
            _permit: permit,
        }
    }

    // Membership changes.

    /// Starts a new replica with `--join` and returns its ID, without waiting for it to become a member.
    pub fn join(&mut self) -> u32 {
        let member = self.replica(self.live()[0]).url("");
        self.start_fresh(&["--join", &member], free_address())
    }

    /// Like [`Cluster::join`], but does not start the replica.
    pub fn prepare_join(&mut self) -> u32 {
        let member = self.replica(self.live()[0]).url("");
        self.prepare_fresh(&["--join", &member], free_address())
    }

    /// Starts a new read replica and returns its ID. Restarts omit the `--reader` flag.
    pub fn start_reader(&mut self) -> u32 {
        let member = self.replica(self.live()[0]).url("");
        let id = self.start_fresh(&["--reader", "--join", &member], free_address());
        self.replica_mut(id).flags.retain(|flag| flag != "--reader");
        id
    }

    /// Like [`Cluster::start_reader`], and waits until it is ready.
    pub fn join_reader(&mut self) -> u32 {
        let id = self.start_reader();
        self.replica_mut(id).wait_ready();
        id
    }

    /// Starts a new replica that lists the existing members and waits to be added. Returns its ID.
    pub fn prepare_spare(&mut self) -> u32 {
        let peer = free_address();
        let members = self.replica(self.live()[0]).cluster_info().replicas;
        let mut all: Vec<String> = members.iter().map(|member| format!("{}={}", member.id, member.peer)).collect();
        all.push(format!("{}={peer}", self.next_id()));
        let id = self.start_fresh(&["--replicas", &all.join(",")], peer);
        wait_until(&format!("replica {id} is listening"), || {
            self.replica(id).try_get("/livez").is_some_and(|response| response.status == 200)
        });
        id
    }

    fn next_id(&self) -> u32 {
        self.replicas.keys().next_back().map_or(1, |last| last + 1)
    }

    fn start_fresh(&mut self, flags: &[&str], peer: SocketAddr) -> u32 {
        let id = self.prepare_fresh(flags, peer);
        self.replica_mut(id).start();
        id
    }

    fn prepare_fresh(&mut self, flags: &[&str], peer: SocketAddr) -> u32 {
        let id = self.next_id();
        let host = self.hosts.get(id as usize - 1).cloned();
        let (http, peer) = host.as_ref().map_or_else(|| (free_address(), peer), addresses_on);
        let mut flags: Vec<String> = flags.iter().map(|flag| (*flag).to_owned()).collect();
        flags.extend(["--peer-listen".to_owned(), peer.to_string()]);
        flags.extend(self.flags.iter().cloned());
        let mut replica = TestReplica::new(id, http, flags, host, self.tls.clone(), self.directory());
        self.environment.iter().for_each(|(name, value)| replica.set_environment(name, value));
        self.replicas.insert(id, replica);
        id
    }

    /// Waits until every running replica reports `id` as a voter. One that has no leader restarts to adopt the new configuration, and
    /// refuses connections for that moment.
    #[track_caller]
    pub fn wait_until_votes(&self, id: u32) {
        for seen_by in self.live() {
            wait_until(&format!("replica {seen_by} knows that replica {id} is a voter"), || {
                let seen = self.replica(seen_by).try_cluster_info();
                seen.is_some_and(|seen| seen.replicas.iter().any(|replica| replica.id == id && replica.role == "voter"))
            });
        }
    }

    /// Kills a removed member and drops it from this cluster handle.
    pub fn forget(&mut self, id: u32) {
        if let Some(mut replica) = self.replicas.remove(&id) {
            replica.kill();
        }
    }

    // Replicas.

    /// The directory that holds all replicas' files.
    pub fn directory(&self) -> &Path {
        self.directory.as_ref().expect("directory is only taken on drop").path()
    }

    pub fn ids(&self) -> Vec<u32> {
        self.replicas.keys().copied().collect()
    }

    pub fn ids_except(&self, id: u32) -> Vec<u32> {
        self.ids().into_iter().filter(|other| *other != id).collect()
    }

    /// IDs of the running replicas.
    pub fn live(&self) -> Vec<u32> {
        self.replicas.values().filter(|replica| replica.is_running()).map(|replica| replica.id).collect()
    }

    /// IDs of the running replicas, excluding one.
    pub fn others(&self, excluded: u32) -> Vec<u32> {
        self.live().into_iter().filter(|id| *id != excluded).collect()
    }

    pub fn replica(&self, id: u32) -> &TestReplica {
        &self.replicas[&id]
    }

    pub fn replica_mut(&mut self, id: u32) -> &mut TestReplica {
        self.replicas.get_mut(&id).expect("unknown replica ID")
    }

    /// Base URLs of all replicas.
    pub fn endpoints(&self) -> Vec<String> {
        self.replicas.values().map(|replica| replica.url("")).collect()
    }

    /// Returns a `d3bctl` command that targets all replicas.
    pub fn d3bctl(&self) -> Command {
        self.d3bctl_at(&self.ids())
    }

    /// Returns a `d3bctl` command that targets the given replicas.
    pub fn d3bctl_at(&self, ids: &[u32]) -> Command {
        self.client_at(&programs().d3bctl, ids)
    }

    /// Returns a command that runs `d3bctl` or `d3b-bench` against the given replicas.
    pub fn client_at(&self, program: &Path, ids: &[u32]) -> Command {
        let endpoints: Vec<String> = ids.iter().map(|id| self.replica(*id).url("")).collect();
        let mut command = without_settings(Command::new(program), self.directory());
        command.args(["-e", &endpoints.join(",")]);
        command
    }

    // Starting and stopping.

    /// Starts all stopped replicas and waits until the cluster is ready.
    #[track_caller]
    pub fn start_all(&mut self) {
        self.replicas.values_mut().filter(|replica| !replica.is_running()).for_each(TestReplica::start);
        self.wait_ready();
    }

    pub fn kill_all(&mut self) {
        self.replicas.values_mut().for_each(TestReplica::kill);
    }

    /// Waits until every running replica can serve linearizable reads.
    #[track_caller]
    pub fn wait_ready(&mut self) {
        self.replicas.values_mut().filter(|replica| replica.is_running()).for_each(TestReplica::wait_ready);
    }

    /// Restarts a replica if it is down and waits until it is ready.
    #[track_caller]
    pub fn revive(&mut self, id: u32) {
        let replica = self.replica_mut(id);
        wait_until(&format!("replica {id} is ready again"), || {
            if replica.is_running()
                && let Some(status) = replica.exit_status()
            {
                println!("replica {id} exited: {status}");
                // An injected fault may have sent SIGKILL. Any other signal is a crash.
                let expected_exit = status.signal().is_none_or(|signal| signal == libc::SIGKILL);
                assert!(expected_exit && !replica.output().contains("panicked"), "replica {id} crashed: {status}");
            }
            if !replica.is_running() {
                replica.start();
            }
            replica.is_ready()
        });
    }

    // Leaders.

    /// Waits until the running replicas agree on a running leader, and returns its ID.
    #[track_caller]
    pub fn leader(&self) -> u32 {
        self.leader_among(&self.live())
    }

    /// Waits until the given replicas agree on a leader among them, and returns its ID.
    #[track_caller]
    pub fn leader_among(&self, ids: &[u32]) -> u32 {
        wait_for(&format!("replicas {ids:?} agree on a leader"), || {
            let leaders: BTreeSet<Option<u32>> = ids.iter().map(|id| self.replica(*id).leader()).collect();
            match leaders.into_iter().collect::<Vec<_>>()[..] {
                [Some(leader)] if ids.contains(&leader) => Some(leader),
                _ => None,
            }
        })
    }

    /// Returns the ID of a running follower.
    #[track_caller]
    pub fn follower(&self) -> u32 {
        self.others(self.leader())[0]
    }

    // Databases.

    /// Creates an empty database.
    #[track_caller]
    pub fn create(&self, db: &str) {
        let id = self.leader();
        self.replica(id).put(&format!("/v1/db/{db}/file"), b"").expect(201);
    }

    /// Creates a database with one table, such as `t(n INTEGER)`.
    #[track_caller]
    pub fn create_with(&self, db: &str, table: &str) {
        self.create(db);
        self.replica(self.live()[0]).run(db, &format!("CREATE TABLE {table}"));
    }

    /// Asserts that all running replicas have identical databases, media and fingerprints. No writes may be in flight.
    ///
    /// Waits until every database is in service. Successful requests do not show that, because a replica relays them.
    #[track_caller]
    pub fn assert_same_everywhere(&self) {
        let mut first = None;
        for id in self.live() {
            wait_until(&format!("replica {id} serves all databases"), || {
                self.replica(id).cluster_info().out_of_service.is_empty()
            });
            let same = |info: DatabaseInfo| (info.name, info.id, info.slot, info.fingerprint, info.media);
            let seen: Vec<_> = self.replica(id).databases().into_iter().map(same).collect();
            assert_eq!(first.get_or_insert_with(|| seen.clone()), &seen, "replica {id} differs");
            let divergent = self.replica(id).cluster_info().divergent;
            assert!(divergent.is_empty(), "replica {id} reports divergence: {divergent:?}");
        }
    }

    /// Compacts the logs of the running replicas past everything that was sent so far, so that any other needs a snapshot. The
    /// database `db` must have a table `t(x)`.
    #[track_caller]
    pub fn compact_logs(&self, db: &str) {
        for replica in self.live().into_iter().map(|id| self.replica(id)) {
            let write = || replica.try_sql(db, "UPDATE t SET x = x WHERE false", json!([])).expect(200).slot();
            let slot = write();
            wait_until("the log is compacted", || {
                write();
                replica.post("/v1/admin/compact", &json!({})).expect(200).json::<Compacted>().base >= slot
            });
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let failed = std::thread::panicking();
        for replica in self.replicas.values_mut() {
            replica.kill();
            if failed {
                eprintln!("---- log tail of replica {}:\n{}", replica.id, last_lines(&replica.log, 40));
            }
        }
        if failed && let Some(directory) = self.directory.take() {
            eprintln!("---- data and logs preserved in {}", directory.keep().display());
        }
    }
}

/// Maximum number of concurrent clusters per test process.
const CLUSTERS_MAX: usize = 4;

/// The thread that started each running cluster.
static RUNNING: Mutex<Vec<ThreadId>> = Mutex::new(Vec::new());
static ENDED: Condvar = Condvar::new();

/// A permit to run one cluster, released on drop.
#[derive(Debug)]
pub struct Permit(ThreadId);

impl Permit {
    /// Blocks until fewer than [`CLUSTERS_MAX`] clusters are running. A test's second cluster does not wait, which could deadlock.
    pub fn wait() -> Permit {
        let thread = std::thread::current().id();
        let must_wait = |running: &mut Vec<_>| running.len() >= CLUSTERS_MAX && !running.contains(&thread);
        ENDED.wait_while(d3b::lock(&RUNNING), must_wait).unwrap_or_else(PoisonError::into_inner).push(thread);
        Permit(thread)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut running = d3b::lock(&RUNNING);
        let position = running.iter().position(|thread| *thread == self.0).expect("every permit is listed");
        running.swap_remove(position);
        ENDED.notify_one();
    }
}

fn free_address() -> SocketAddr {
    (IpAddr::from(Ipv4Addr::LOCALHOST), free_port()).into()
}

/// Returns a free loopback port. Ports are below the kernel's ephemeral range and are not handed out twice by this
/// process, so a restarted replica finds its port still free.
pub fn free_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let offset = u16::try_from(std::process::id() * 64 % 20_000).expect("value out of range");
    for _ in 0..20_000 {
        let port = 11_000 + (offset + NEXT.fetch_add(1, Ordering::Relaxed)) % 20_000;
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
    panic!("no free loopback port");
}

/// Returns a `d3bd` command that runs in `directory`, isolated from environment and configuration file settings.
pub fn d3bd(directory: &Path) -> Command {
    without_settings(Command::new(&programs().d3bd), directory)
}

/// Returns a `d3bctl` command that runs in `directory`, isolated from environment settings.
pub fn d3bctl(directory: &Path) -> Command {
    without_settings(Command::new(&programs().d3bctl), directory)
}

/// Removes all `D3B*` variables from the command's environment and sets its working directory.
pub fn without_settings(mut command: Command, directory: &Path) -> Command {
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("D3B")) {
        command.env_remove(name);
    }
    command.current_dir(directory).env("XDG_CONFIG_HOME", directory.join("no-configuration"));
    command.env("XDG_STATE_HOME", directory.join("state"));
    command
}
