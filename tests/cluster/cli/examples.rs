//! Runs the examples from `d3bctl --help`, d3bctl(1) and `docs/` in a shell.

use std::path::Path;
use std::process::Command;

use d3b_tests::build::programs;
use d3b_tests::cluster::without_settings;
use d3b_tests::sample::make_database;
use d3b_tests::{Cluster, ClusterOptions, wait_until};

/// Shell setup for the examples. It stubs `sqlite3` and `jq` if they are missing, stops streaming commands with
/// `timeout`, and passes `--yes` because there is no terminal.
const PRELUDE: &str = r#"
set -eu -o pipefail
command -v sqlite3 >/dev/null || sqlite3() { cat >/dev/null; }
command -v jq >/dev/null || jq() { cat >/dev/null; }
d3bctl() {
  case " $* " in
  *" tail -f "* | *" watch "*) timeout 2 "$D3BCTL" "$@" || [ $? = 124 ] ;;
  *) "$D3BCTL" --yes "$@" ;;
  esac
}
d3b-bench() { "$BENCH" "$@"; }
name="O'Hara"
"#;

/// Examples that cannot run here because they are slow or refer to nonexistent hosts or IDs. Other tests cover these
/// commands.
const SKIPPED: &[&str] = &[
    "log void",
    "requests cancel",
    "d3bctl kill",
    "restore",
    "cluster add",
    "cluster replace",
    "cluster remove",
    "cluster rebuild",
    "sink pause",
    "sink resume",
    "sink remove",
    "token delete",
    "token rotate",
    "manage.py",
    "--join",
    " --at ",
    "--s3-endpoint",
];

struct ExampleShell {
    cluster: Cluster,
    /// Replaces the S3 bucket used in the examples.
    store: tempfile::TempDir,
}

impl ExampleShell {
    fn new() -> ExampleShell {
        let store = tempfile::tempdir().expect("directory I/O failed");
        let key = store.path().join("backup.key");
        std::fs::write(&key, "7".repeat(64)).expect("file I/O failed");
        let options = ClusterOptions::replicas(3).flag("--backup-url", &format!("file://{}", store.path().display()));
        let cluster = Cluster::with(options.flag("--backup-key-file", &key.display().to_string()));
        let has_backup = || cluster.replica(1).cluster_info().backup.is_some_and(|backup| backup.slot.is_some());
        wait_until("a backup exists", has_backup);
        let directory = cluster.directory();
        make_database(
            &directory.join("shop.sqlite3"),
            "CREATE TABLE users(id INTEGER PRIMARY KEY, name); CREATE TABLE pics(id)",
        );
        let music = "CREATE TABLE tracks(id INTEGER PRIMARY KEY, name); CREATE TABLE genres(id INTEGER PRIMARY KEY, name); \
            CREATE TABLE albums(id INTEGER PRIMARY KEY, cover); INSERT INTO albums(id) VALUES(7)";
        make_database(&directory.join("music.sqlite3"), music);
        let write = |name: &str, text: &str| std::fs::write(directory.join(name), text).expect("file I/O failed");
        std::fs::create_dir(directory.join("migrations")).expect("directory I/O failed");
        write("migrations/0001_orders.sql", "CREATE TABLE orders(id); CREATE TABLE customers(id);");
        write("changes.sql", "INSERT INTO users(name) VALUES('Ada');\n");
        write("order.sql", "INSERT INTO users(name) VALUES('Di')");
        write("ratings.csv", "track,stars\n1,5\n");
        write("cat.jpg", "a cat");
        write("cover.jpg", "a cover");
        // The `context save` example refers to a certificate.
        write("ca.crt", "");
        write("backup.key", &"7".repeat(64));
        ExampleShell { cluster, store }
    }

    /// Runs a script, with the password available on stdin.
    fn run(&self, script: &str) {
        let directory: &Path = self.cluster.directory();
        let url = format!("file://{}", self.store.path().display());
        let text = format!("{PRELUDE}{script}\n").replace("s3://backups/d3b", &url);
        let mut command = without_settings(Command::new("bash"), directory);
        command.args(["-c", &text]).env("D3BCTL", &programs().d3bctl).env("BENCH", &programs().bench);
        command.env("D3B_ENDPOINTS", self.cluster.endpoints().join(","));
        command.env("D3B_ACCOUNT", "ann").env("D3B_PASSWORD", "correct horse");
        let input = directory.join("input");
        std::fs::write(&input, "correct horse\n").expect("file I/O failed");
        command.stdin(std::fs::File::open(input).expect("failed to open file"));
        let output = command.output().expect("failed to run bash");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{script}\n{}\n{errors}", output.status);
    }
}

fn is_skipped(example: &str) -> bool {
    SKIPPED.iter().any(|part| example.contains(part))
}

#[test]
fn help_examples_work() {
    let shell = ExampleShell::new();
    for (_, examples) in d3bctl::cli::examples::EXAMPLES {
        for example in examples.iter().filter(|example| !is_skipped(example) && !example.contains("context")) {
            let is_shell = example.ends_with(" shell shop");
            shell.run(&if is_shell { format!("{example} </dev/null") } else { (*example).to_owned() });
        }
    }
}

/// Extracts the code blocks from a man page's EXAMPLES section.
fn blocks(page: &str) -> Vec<String> {
    let section = page
        .split(".SH EXAMPLES\n")
        .nth(1)
        .and_then(|rest| rest.split("\n.SH ").next())
        .expect("missing EXAMPLES section");
    let blocks = section.split(".nf\n").skip(1).filter_map(|rest| rest.split(".fi\n").next());
    blocks.map(|block| block.replace("\\(aq", "'").replace("\\-", "-").replace("\\e", "\\")).collect()
}

#[test]
fn man_page_examples_work() {
    let shell = ExampleShell::new();
    shell.run("d3bctl create bank; d3bctl query bank 'CREATE TABLE a(id, n)'; d3bctl query bank 'INSERT INTO a VALUES(1,1),(2,1)'");
    let page =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../man/d3bctl.1")).expect("failed to read page");
    for block in blocks(&page).into_iter().filter(|block| !is_skipped(block)) {
        // Adapt the examples to this cluster's endpoints and its shorter log.
        let lines = block.lines().filter(|line| !line.starts_with("export D3B_ENDPOINTS="));
        let block = lines.collect::<Vec<_>>().join("\n").replace("-e http://A:8055,http://B:8055 ", "");
        let block =
            block.replace("log show 1043", "log show 7").replace("d3bctl shell music", "d3bctl shell music </dev/null");
        shell.run(&if block.contains("migrate shop") {
            block + "\nd3bctl query shop 'CREATE TABLE users(id, name)'"
        } else {
            block
        });
    }
}

/// Runs the `sh` code blocks in `docs/`.
#[test]
fn docs_examples_work() {
    let shell = ExampleShell::new();
    shell.run("d3bctl upload shop shop.sqlite3");
    for page in [
        "getting-started/quickstart",
        "reference/consistency",
        "guides/benchmarking",
        "guides/migrations",
        "operations/backup-and-restore",
        "guides/multi-tenancy",
    ] {
        let path = format!("{}/../docs/{page}.md", env!("CARGO_MANIFEST_DIR"));
        let text = std::fs::read_to_string(path).expect("failed to read page");
        let blocks: Vec<&str> = text.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next()).collect();
        assert!(!blocks.is_empty(), "{page} has no examples");
        blocks.into_iter().for_each(|block| shell.run(block));
    }
}
