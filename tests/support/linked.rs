//! A connection of an unmodified SQLite program, through the drop-in library.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdout, Stdio};

use serde_json::Value;
use tempfile::TempDir;

use crate::cluster::d3bctl;
use crate::faults::needs::Prerequisite;

pub const NEEDS: &[Prerequisite] = &[Prerequisite::Program("python3", "python3")];

/// A Python process with one connection. It is killed when this is dropped.
pub struct LinkedProgram {
    process: Child,
    output: BufReader<ChildStdout>,
    /// The extended result code of the last statement, or 0 if it has succeeded.
    pub code: i32,
    /// Whether the library has reported an open transaction after the last statement.
    pub in_transaction: bool,
    _directory: TempDir,
}

impl LinkedProgram {
    /// Connects to `db`, trying `endpoints` in order.
    pub fn start(endpoints: &[String], db: &str) -> LinkedProgram {
        LinkedProgram::start_with(endpoints, db, &[])
    }

    /// Like [`LinkedProgram::start`], with environment variables.
    pub fn start_with(endpoints: &[String], db: &str, environment: &[(&str, &str)]) -> LinkedProgram {
        let directory = tempfile::tempdir().expect("cannot create a directory");
        let command = || {
            let mut command = d3bctl(directory.path());
            command.envs(environment.iter().copied());
            command
        };
        let linked = command().args(["-e", &endpoints.join(","), "link", db, "app.db"]).output();
        assert!(linked.as_ref().is_ok_and(|output| output.status.success()), "{linked:?}");
        let arguments = ["run", "--", "python3", "-c", include_str!("linked.py"), "app.db"];
        let spawned = command().args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut process = spawned.expect("cannot run d3bctl");
        let output = BufReader::new(process.stdout.take().expect("stdout is piped"));
        LinkedProgram { process, output, code: 0, in_transaction: false, _directory: directory }
    }

    /// Runs a statement, and returns the values of all rows as strings.
    ///
    /// # Errors
    ///
    /// Returns the name of SQLite's extended result code, followed by the message.
    pub fn run(&mut self, sql: &str) -> Result<Vec<Value>, String> {
        writeln!(self.process.stdin.as_mut().expect("stdin is piped"), "{sql}").expect("the program has exited");
        let mut line = String::new();
        self.output.read_line(&mut line).expect("the program has exited");
        let result;
        (result, self.code, self.in_transaction) = serde_json::from_str(&line).expect("the program has exited");
        result
    }

    /// Runs statements that are separated by `"; "`, and must succeed.
    #[track_caller]
    pub fn run_all(&mut self, script: &str) {
        for sql in script.split("; ") {
            self.run(sql).expect(sql);
        }
    }

    /// Turns on an option with `sqlite3_db_config`. Returns whether that has succeeded.
    pub fn enable(&mut self, option: rusqlite::config::DbConfig) -> bool {
        self.run(&format!(".dbconfig {} 1", option as i32)) == Ok(vec!["0".into()])
    }

    /// Returns whether the program has a thread with this name.
    pub fn has_thread(&self, name: &str) -> bool {
        let threads = std::fs::read_dir(format!("/proc/{}/task", self.process.id())).expect("the program has exited");
        let mut names = threads.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("comm")).ok());
        names.any(|found| found.trim_end() == name)
    }

    /// Freezes the program, and with it the library's heartbeats, while `action` runs.
    pub fn freeze(&self, action: impl FnOnce()) {
        use rustix::process::{Pid, Signal, kill_process};
        let send = |signal| kill_process(Pid::from_child(&self.process), signal).expect("the program has exited");
        send(Signal::STOP);
        action();
        send(Signal::CONT);
    }
}

impl Drop for LinkedProgram {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
