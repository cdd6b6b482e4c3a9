//! `d3bctl run`.

use std::io::{BufRead as _, BufReader};
use std::os::unix::process::ExitStatusExt as _;
use std::process::Stdio;

use d3b_tests::cluster::d3bctl;
use d3b_tests::process::ChildProcess;

use crate::cli::shell::{ctl, one_replica, run};

#[test]
fn exit_status_and_signals_pass_through() {
    let directory = tempfile::tempdir().unwrap();
    let status = |arguments: &[&str]| run(d3bctl(directory.path()).arg("run").args(arguments), "").code;
    assert_eq!(status(&["--", "sh", "-c", "exit 42"]), 42);
    assert_eq!(status(&["sh", "-c", "exit $#", "sh", "--help", "-v"]), 2);
    assert_eq!(status(&["./missing"]), 127);
    assert_eq!(status(&["/dev/null"]), 126);

    // Unlike a shell, cat does not reset its signal mask.
    let mut command = d3bctl(directory.path());
    command.args(["run", "cat", "/proc/self/stat", "-"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut program = ChildProcess::spawn(&mut command);
    let mut stat = String::new();
    BufReader::new(program.child().stdout.as_mut().unwrap()).read_line(&mut stat).unwrap();
    assert!(stat.starts_with(&format!("{} (cat)", program.pid())), "{stat}");
    program.signal(libc::SIGTERM);
    assert_eq!(program.wait_for_exit().signal(), Some(libc::SIGTERM));
}

#[test]
fn program_gets_the_library_and_the_login() {
    let cluster = one_replica();
    let password = "correct horse battery\n";
    ctl(&cluster, 0, &["account", "create", "ann"], password);
    ctl(&cluster, 0, &["login", "ann"], password);
    let script = r#"test -f "${LD_LIBRARY_PATH%%:*}/libsqlite3.so.0" && grep -q sqlite3 /proc/self/maps &&
        XDG_CONFIG_HOME=/nonexistent "$0" whoami"#;
    let program = d3b_tests::build::programs().d3bctl.to_str().unwrap();
    assert!(ctl(&cluster, 0, &["run", "sh", "-c", script, program], "").out.contains("ann"));
}
