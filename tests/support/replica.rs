//! A single `d3bd` instance in a [`crate::Cluster`].

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};

use d3b::api::{ClusterInfo, DatabaseInfo, DatabaseList};
use d3b::{Code, Digest};
use rusqlite::Connection;
use serde_json::{Value, json};
use ureq::tls::TlsConfig;

use crate::build::programs;
use crate::cluster::{PEER_PORT, without_settings};
use crate::faults::network::NetworkHost;
use crate::http::{Http, TestResponse};
use crate::process::{ChildProcess, connections, copy_directory, last_lines};
use crate::wait::wait_until;

/// A daemon that can be restarted any number of times.
#[derive(Debug)]
pub struct TestReplica {
    pub id: u32,
    /// Whether to pass `id` as `--id`. If not, the cluster assigns a replica ID, which may differ.
    pub passes_id: bool,
    pub data_dir: PathBuf,
    /// Combined stdout and stderr of all its runs.
    pub log: PathBuf,
    address: SocketAddr,
    /// Another build of `d3bd` for the next start.
    pub program: Option<PathBuf>,
    /// Command-line flags for the next start.
    pub flags: Vec<String>,
    host: Option<NetworkHost>,
    environment: Vec<(OsString, OsString)>,
    process: Option<ChildProcess>,
    /// `http` or `https`.
    scheme: &'static str,
    http: Http,
}

impl TestReplica {
    pub(crate) fn new(
        id: u32,
        address: SocketAddr,
        flags: Vec<String>,
        host: Option<NetworkHost>,
        tls: Option<TlsConfig>,
        directory: &Path,
    ) -> TestReplica {
        TestReplica {
            id,
            passes_id: true,
            data_dir: directory.join(format!("replica-{id}")),
            log: directory.join(format!("replica-{id}.log")),
            address,
            program: None,
            flags,
            host,
            environment: Vec::new(),
            process: None,
            scheme: if tls.is_some() { "https" } else { "http" },
            http: tls.map_or_else(Http::new, Http::secure),
        }
    }

    // Process control.

    /// Returns a command such as `d3bd rejoin`, with this replica's settings.
    pub fn subcommand(&self, arguments: &[&str]) -> Command {
        let has_overrides = self.environment.iter().any(|(name, _)| name.to_string_lossy().starts_with("D3B_TEST_"));
        let default = if has_overrides { &programs().d3bd_for_overrides } else { &programs().d3bd };
        let program = Command::new(self.program.as_ref().unwrap_or(default));
        let mut command = without_settings(program, self.log.parent().expect("log path has a parent"));
        command.args(arguments);
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        if let Some(host) = self.host.clone() {
            // SAFETY: between fork and exec the closure makes one system call and allocates nothing.
            unsafe { command.pre_exec(move || host.enter()) };
        }
        if self.passes_id {
            command.arg("--id").arg(self.id.to_string());
        }
        command.arg("--data-dir").arg(&self.data_dir);
        command.args(["--listen", &self.address.to_string()]).args(&self.flags);
        command
    }

    /// Sets an environment variable for the next start.
    pub fn set_environment(&mut self, name: &str, value: impl AsRef<OsStr>) {
        self.environment.retain(|(known, _)| known != name);
        self.environment.push((name.into(), value.as_ref().into()));
    }

    /// Changes a flag's value for the next start and returns the old value.
    pub fn change_flag(&mut self, flag: &str, value: &str) -> String {
        let at = self.flags.iter().position(|known| known == flag).expect("flag is not set");
        std::mem::replace(&mut self.flags[at + 1], value.to_owned())
    }

    /// The address on which it listens for peers.
    pub fn peer(&self) -> &str {
        &self.flags[self.flags.iter().position(|flag| flag == "--peer-listen").expect("flag is not set") + 1]
    }

    /// Starts the process without waiting for it to be ready.
    #[track_caller]
    pub fn start(&mut self) {
        assert!(self.process.is_none(), "replica {} is already running", self.id);
        let log = File::options().create(true).append(true).open(&self.log).expect("failed to open log file");
        let mut command = self.subcommand(&[]);
        command.stdin(Stdio::null()).stdout(log.try_clone().expect("failed to clone file handle")).stderr(log);
        self.process = Some(ChildProcess::spawn(&mut command));
    }

    /// Waits until the replica can serve linearizable reads.
    #[track_caller]
    pub fn wait_ready(&mut self) {
        wait_until(&format!("replica {} is ready", self.id), || {
            if let Some(status) = self.process.as_mut().expect("replica was not started").ended() {
                panic!("replica {} exited ({status}):\n{}", self.id, last_lines(&self.log, 20));
            }
            self.is_ready()
        });
    }

    /// Starts the process and waits until it is ready.
    #[track_caller]
    pub fn start_ready(&mut self) {
        self.start();
        self.wait_ready();
    }

    /// Sends SIGKILL if the process is running.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill();
        }
    }

    /// Suspends the process until [`TestReplica::resume`].
    pub fn pause(&self) {
        self.process().pause();
    }

    /// Sends SIGCONT.
    pub fn resume(&self) {
        self.process().signal(libc::SIGCONT);
    }

    /// Sends SIGTERM without waiting.
    pub fn request_stop(&self) {
        self.process().signal(libc::SIGTERM);
    }

    /// Sends SIGTERM and waits for a successful exit.
    #[track_caller]
    pub fn stop(&mut self) {
        self.request_stop();
        let status = self.wait_for_exit();
        assert!(status.success(), "replica {} did not shut down cleanly: {status}", self.id);
    }

    /// Waits for the process to exit.
    #[track_caller]
    pub fn wait_for_exit(&mut self) -> ExitStatus {
        let status = self.process.as_mut().expect("replica is not running").wait_for_exit();
        self.process = None;
        status
    }

    /// Whether the process was started and has not been observed to exit.
    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// The exit status, if the process has exited.
    #[track_caller]
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        let status = self.process.as_mut().expect("replica was not started").ended();
        if status.is_some() {
            self.process = None;
        }
        status
    }

    #[track_caller]
    pub fn process(&self) -> &ChildProcess {
        self.process.as_ref().expect("replica is not running")
    }

    #[track_caller]
    pub fn pid(&self) -> u32 {
        self.process().pid()
    }

    /// Combined stdout and stderr of all its runs.
    pub fn output(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Waits until the output contains `text`. Log lines are written asynchronously, so they can trail their effects.
    #[track_caller]
    pub fn wait_for_log(&self, text: &str) {
        wait_until(&format!("replica {} logs {text:?}", self.id), || self.output().contains(text));
    }

    // HTTP.

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn url(&self, path: &str) -> String {
        format!("{}://{}{path}", self.scheme, self.address)
    }

    /// Sends a GET request. Returns `None` on a connection error.
    pub fn try_get(&self, path: &str) -> Option<TestResponse> {
        self.http.try_get(&self.url(path)).ok()
    }

    #[track_caller]
    pub fn get(&self, path: &str) -> TestResponse {
        self.http.get(&self.url(path))
    }

    #[track_caller]
    pub fn put(&self, path: &str, body: &[u8]) -> TestResponse {
        self.http.put(&self.url(path), body)
    }

    #[track_caller]
    pub fn post(&self, path: &str, body: &Value) -> TestResponse {
        self.http.post(&self.url(path), body)
    }

    #[track_caller]
    pub fn delete(&self, path: &str) -> TestResponse {
        self.http.delete(&self.url(path))
    }

    /// Runs a statement and returns the response, even if it is an error.
    #[track_caller]
    pub fn try_sql(&self, db: &str, sql: &str, args: Value) -> TestResponse {
        self.post(&format!("/v1/db/{db}/query"), &json!({ "sql": sql, "args": args }))
    }

    /// Runs a statement that must succeed, and returns its rows.
    #[track_caller]
    pub fn sql(&self, db: &str, sql: &str, args: Value) -> Value {
        self.try_sql(db, sql, args).expect(200).rows()
    }

    /// Like [`TestReplica::sql`], without arguments.
    #[track_caller]
    pub fn run(&self, db: &str, sql: &str) -> Value {
        self.sql(db, sql, json!([]))
    }

    /// Runs a query that returns a single value.
    #[track_caller]
    pub fn value(&self, db: &str, sql: &str) -> Value {
        self.run(db, sql)[0][0].take()
    }

    // Status.

    /// Whether the replica can serve linearizable reads.
    pub fn is_ready(&self) -> bool {
        self.try_get("/readyz").is_some_and(|response| response.status == 200)
    }

    /// Waits until the replica reports that it has no quorum.
    #[track_caller]
    pub fn wait_no_quorum(&self) {
        wait_until(&format!("replica {} has no quorum", self.id), || {
            self.try_get("/readyz")
                .is_some_and(|response| response.status == 503 && response.error().code == Code::NoQuorum)
        });
    }

    /// This replica's view of the cluster.
    #[track_caller]
    pub fn cluster_info(&self) -> ClusterInfo {
        self.get("/v1/cluster").expect(200).json()
    }

    /// Like [`TestReplica::cluster_info`], but returns `None` on failure.
    pub fn try_cluster_info(&self) -> Option<ClusterInfo> {
        self.try_get("/v1/cluster").filter(|response| response.status == 200).map(|response| response.json())
    }

    /// Waits until the replica reports the given state, such as `evicted`.
    #[track_caller]
    pub fn wait_for_state(&self, state: &str) {
        wait_until(&format!("replica {} is {state}", self.id), || {
            self.try_cluster_info().is_some_and(|info| info.state == state)
        });
    }

    /// The leader according to this replica, or `None` if it is unreachable or has no leader.
    pub fn leader(&self) -> Option<u32> {
        self.try_cluster_info()?.leader
    }

    /// Lists all databases with a linearizable read, which waits for running writes until the client's timeout.
    #[track_caller]
    pub fn databases(&self) -> Vec<DatabaseInfo> {
        self.get("/v1/db?level=linearizable&timeout=5m").expect(200).json::<DatabaseList>().databases
    }

    /// Whether it is handling a statement that contains `text`.
    pub fn has_statement(&self, text: &str) -> bool {
        let list: d3b::api::RequestList = self.get("/v1/requests").expect(200).json();
        list.requests.iter().any(|it| it.kind != d3b::api::RequestKind::Transaction && it.statement.contains(text))
    }

    /// Whether this replica has an outgoing connection to `other`. Both must run on virtual network hosts.
    #[track_caller]
    pub fn is_connected_to(&self, other: &TestReplica) -> bool {
        connections(self.pid()).contains(&SocketAddr::new(other.address.ip(), PEER_PORT))
    }

    // Files.

    /// Kills the process and empties its data directory, which may be a mount point.
    pub fn lose_disk(&mut self) {
        self.kill();
        for entry in std::fs::read_dir(&self.data_dir).expect("failed to list data directory") {
            let path = entry.expect("failed to list data directory").path();
            let removed = if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) };
            removed.expect("failed to clear data directory");
        }
    }

    /// Copies the data directory to a new one, like a snapshot of its volume.
    pub fn copy_disk(&self, to: &Path) {
        self.process.iter().for_each(ChildProcess::pause);
        copy_directory(&self.data_dir, to);
        self.process.iter().for_each(|process| process.signal(libc::SIGCONT));
    }

    /// Kills the process and replaces its data with such a copy.
    pub fn restore_disk(&mut self, from: &Path) {
        std::fs::create_dir_all(&self.data_dir).expect("failed to create data directory");
        self.lose_disk();
        copy_directory(&from.join("."), &self.data_dir);
    }

    /// Lists all files in the data directory.
    pub fn files(&self) -> Vec<PathBuf> {
        let mut files = Vec::new();
        list(&self.data_dir, &mut files);
        files.sort();
        files
    }

    /// Opens the Paxos log through the checksum VFS, so that edits get valid page checksums. The replica must be down.
    pub fn open_log(&self) -> Connection {
        d3b_engine::vfs::register();
        let flags = rusqlite::OpenFlags::SQLITE_OPEN_READ_WRITE;
        Connection::open_with_flags_and_vfs(self.data_dir.join("log.sqlite3"), flags, d3b_engine::vfs::VFS)
            .expect("failed to open log")
    }

    /// Path of the database file with the given ID.
    pub fn database_file(&self, id: &str) -> PathBuf {
        self.data_dir.join("databases").join(format!("{id}.sqlite3"))
    }

    /// Path of the file of the database with the given name. The replica must be running.
    #[track_caller]
    pub fn file_of(&self, db: &str) -> PathBuf {
        self.database_file(&self.get(&format!("/v1/db/{db}")).expect(200).json::<DatabaseInfo>().id)
    }

    /// Edits a database and updates its checksums, simulating a bug that wrote wrong data. The replica must be down.
    pub fn edit_database(&self, id: &str, sql: &str) -> usize {
        let file = self.database_file(id);
        let changed = Connection::open(&file)
            .and_then(|connection| connection.execute(sql, []))
            .expect("database operation failed");
        reseal(&file);
        changed
    }

    /// Path of a blob, which may not exist.
    pub fn blob(&self, digest: &Digest) -> PathBuf {
        let name = digest.to_string();
        self.data_dir.join("blobs").join(&name[..2]).join(name)
    }

    /// Paths of all files in the blob store, including temporary ones.
    pub fn blob_files(&self) -> Vec<PathBuf> {
        let root = self.data_dir.join("blobs");
        self.files().into_iter().filter(|path| path.starts_with(&root)).collect()
    }

    #[track_caller]
    pub fn wait_for_blob(&self, digest: &Digest) {
        wait_until(&format!("replica {} has blob {digest}", self.id), || self.blob(digest).exists());
    }
}

/// Lists files recursively, tolerating concurrent deletions.
fn list(directory: &Path, files: &mut Vec<PathBuf>) {
    let Ok(entries) = std::fs::read_dir(directory) else { return };
    for path in entries.filter_map(|entry| Some(entry.ok()?.path())) {
        if path.is_dir() {
            list(&path, files);
        } else {
            files.push(path);
        }
    }
}

/// Recomputes the checksums of a closed, edited SQLite file, so that only other checks can detect the edit.
pub fn reseal(file: &Path) {
    d3b_engine::checksum::seal_unverified(file).expect("failed to recompute checksums");
}
