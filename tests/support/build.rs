//! Builds the programs under test, once per test process, so tests do not run a stale binary.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

#[derive(Debug)]
pub struct Programs {
    pub d3bd: PathBuf,
    /// For a replica with `D3B_TEST_` variables, which a release build [ignores](d3b::test_override).
    pub d3bd_for_overrides: PathBuf,
    pub d3bctl: PathBuf,
    pub bench: PathBuf,
}

impl Programs {
    fn within(directory: &Path) -> Programs {
        let [d3bd, d3bctl, bench] = ["d3bd", "d3bctl", "d3b-bench"].map(|name| directory.join(name));
        Programs { d3bd_for_overrides: d3bd.clone(), d3bd, d3bctl, bench }
    }
}

static PROGRAMS: OnceLock<Programs> = OnceLock::new();

/// Builds the binaries with the running test's profile and target directory. In the test profile, `D3BD` may name another build of
/// the daemon, relative to the workspace.
pub fn programs() -> &'static Programs {
    PROGRAMS.get_or_init(build)
}

/// Uses the programs in a directory instead of building them. Call it before the first cluster starts.
pub fn use_programs_in(directory: &Path) {
    let directory = directory.canonicalize().unwrap_or_else(|error| panic!("{}: {error}", directory.display()));
    PROGRAMS.set(Programs::within(&directory)).expect("no cluster has started yet");
}

fn build() -> Programs {
    let directory = profile_directory();
    let profile = match directory.file_name().and_then(|name| name.to_str()) {
        Some("debug") => "test",
        Some(other) => other,
        None => panic!("{} is not a target directory", directory.display()),
    };
    let target = directory.parent().expect("the profile's directory lies in the target directory");
    let mut command = Command::new(env!("CARGO"));
    command.args([
        "build",
        "--quiet",
        "--workspace",
        "--lib",
        "--bin",
        "d3bd",
        "--bin",
        "d3bctl",
        "--bin",
        "d3b-bench",
    ]);
    command.args(["--profile", profile]);
    command.arg("--target-dir").arg(target).current_dir(workspace());
    if profile == "test" {
        // Selecting a test enables the same features as `cargo test`, which has already built everything.
        command.args(["--test", "tidy"]);
    }
    // Cargo sets environment variables for the test's package. Some build scripts depend on these variables, so
    // their dependents would be rebuilt, both here and by the next cargo invocation.
    for (name, _) in std::env::vars_os() {
        if ["CARGO_MANIFEST_", "CARGO_PKG_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    let status = command.status().expect("cargo can be run");
    assert!(status.success(), "the programs under test do not build");
    let built = Programs::within(&directory);
    match std::env::var_os("D3BD").filter(|path| !path.is_empty() && profile == "test") {
        Some(path) => Programs { d3bd: workspace().join(path), ..built },
        None => built,
    }
}

/// `target/PROFILE`, which has Cargo's lock file. How deep a test lies below it depends on Cargo's version.
pub fn profile_directory() -> PathBuf {
    let this = std::env::current_exe().expect("a program knows its own path");
    let directory = this.ancestors().find(|directory| directory.join(".cargo-lock").exists());
    directory.expect("this program lies in Cargo's target directory").to_owned()
}

/// The root of the source tree.
pub fn workspace() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("this crate lies in the workspace")
}

/// A file in `tests/support/fixtures`.
pub fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("support/fixtures").join(name)
}
