//! A PostgreSQL primary with two standbys. A commit waits until one standby has flushed it, like a majority of three.

use std::fs::File;
use std::net::Ipv4Addr;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use d3b_tests::cluster::free_port;
use d3b_tests::faults::network::VirtualNetwork;
use d3b_tests::process::ChildProcess;
use d3b_tests::wait_until;

/// PostgreSQL refuses to run as root, so root runs it as `nobody`.
const NOBODY: u32 = 65_534;
/// Requests an immediate shutdown. Unlike SIGKILL, it releases the server's shared memory.
const SIGQUIT: i32 = 3;
/// Settings that differ from the defaults. The buffers hold all tables.
const SETTINGS: [&str; 3] = ["synchronous_standby_names=ANY 1 (*)", "shared_buffers=512MB", "unix_socket_directories="];

pub struct Postgres {
    programs: PathBuf,
    directory: tempfile::TempDir,
    user: Option<u32>,
    /// The primary's address.
    host: Ipv4Addr,
    port: u16,
    servers: Vec<ChildProcess>,
}

impl Postgres {
    /// Starts the servers from the directory that contains `initdb` and `pgbench`, on loopback or on the hosts of `network`.
    pub fn start(programs: &Path, network: Option<&VirtualNetwork>) -> Postgres {
        let directory = tempfile::Builder::new().prefix("d3b-peers-").tempdir().expect("failed to create directory");
        let is_root = directory.path().metadata().expect("failed to read directory owner").uid() == 0;
        let user = is_root.then_some(NOBODY);
        chown(directory.path(), user, user).expect("failed to change directory owner");
        let programs = programs.canonicalize().expect("failed to resolve PostgreSQL's directory");
        let host = address_of(network, 0);
        let mut postgres = Postgres { programs, directory, user, host, port: free_port(), servers: Vec::new() };
        postgres.run("initdb", &["--auth=trust", "--username=postgres", "--no-sync", "primary"]);
        let rules = "host all all samenet trust\nhost replication all samenet trust\n";
        std::fs::write(postgres.directory().join("primary/pg_hba.conf"), rules).expect("failed to write pg_hba.conf");
        postgres.serve("primary", postgres.port, network);
        wait_until("the primary is ready", || {
            postgres.command("pg_isready").output().is_ok_and(|it| it.status.success())
        });
        for name in ["standby-1", "standby-2"] {
            postgres.run("pg_basebackup", &["--pgdata", name, "--write-recovery-conf", "--checkpoint=fast"]);
            postgres.serve(name, free_port(), network);
        }
        let synchronous = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'";
        wait_until("both standbys are synchronous", || postgres.sql(synchronous) == "2");
        postgres
    }

    /// A directory that PostgreSQL's programs can read.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    pub fn url(&self) -> String {
        format!("postgres://postgres@{}:{}/postgres", self.host, self.port)
    }

    fn serve(&mut self, name: &str, port: u16, network: Option<&VirtualNetwork>) {
        let log = File::create(self.directory().join(format!("{name}.log"))).expect("failed to create log file");
        let mut command = self.command("postgres");
        command.args(["-D", name, "-p", &port.to_string()]).args(SETTINGS.iter().flat_map(|it| ["-c", it]));
        let index = self.servers.len();
        command.args(["-h", &address_of(network, index).to_string()]).stderr(log);
        self.servers.push(match network {
            Some(network) => network.on_host(index + 1, || ChildProcess::spawn(&mut command)),
            None => ChildProcess::spawn(&mut command),
        });
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.programs.join(program));
        command.current_dir(self.directory()).env_clear().env("PGPORT", self.port.to_string());
        command.env("PGHOST", self.host.to_string()).envs([("PGUSER", "postgres"), ("PGDATABASE", "postgres")]);
        if let Some(user) = self.user {
            command.uid(user).gid(user);
        }
        command
    }

    /// Runs one of PostgreSQL's programs and returns its output.
    pub fn run(&self, program: &str, arguments: &[&str]) -> String {
        output_of(self.command(program).args(arguments))
    }

    pub fn sql(&self, sql: &str) -> String {
        self.run("psql", &["--no-psqlrc", "--no-align", "--tuples-only", "--command", sql])
    }

    /// Runs pgbench's TPC-B script with a pause between its statements, and returns transactions per second.
    pub fn tpcb(&self, scale: u32, clients: u32, think: Duration, seconds: u64) -> f64 {
        let builtin = self.command("pgbench").arg("--show-script=tpcb-like").output().expect("failed to run pgbench");
        let mut script = String::new();
        for line in String::from_utf8_lossy(&builtin.stderr).lines() {
            let follows_statement = script.ends_with(";\n") && !line.is_empty();
            if follows_statement && !think.is_zero() {
                script += &format!("\\sleep {} us\n", think.as_micros());
            }
            script += &format!("{line}\n");
        }
        std::fs::write(self.directory().join("tpcb.sql"), script).expect("failed to write script");
        let jobs = clients.min(2);
        let options =
            format!("--file=tpcb.sql --protocol=prepared --no-vacuum -s {scale} -c {clients} -j {jobs} -T {seconds}");
        let report = self.run("pgbench", &options.split(' ').collect::<Vec<_>>());
        let rate = report.split_once("tps = ").and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
        rate.unwrap_or_else(|| panic!("unexpected pgbench output: {report}"))
    }
}

fn address_of(network: Option<&VirtualNetwork>, server: usize) -> Ipv4Addr {
    network.map_or(Ipv4Addr::LOCALHOST, |network| network.replicas()[server].address)
}

impl Drop for Postgres {
    fn drop(&mut self) {
        for server in &mut self.servers {
            server.signal(SIGQUIT);
            server.wait_for_exit();
        }
    }
}

/// Runs a command that must succeed, and returns its trimmed standard output.
pub fn output_of(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("failed to run {command:?}: {error}"));
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{command:?} failed: {text}{}", String::from_utf8_lossy(&output.stderr));
    text.trim().to_owned()
}
