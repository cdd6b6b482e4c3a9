//! Source tree lints that the compiler cannot enforce: crate layering, forbidden constructs and documentation links.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

mod values;

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("crate directory has a parent")
}

/// A file in the source tree.
struct SourceFile {
    /// Relative to the repository root, with forward slashes.
    path: String,
    text: String,
}

impl SourceFile {
    /// The non-comment lines, with their line numbers.
    fn code(&self) -> impl Iterator<Item = (usize, &str)> {
        let lines = self.text.lines().enumerate().map(|(index, line)| (index + 1, line));
        lines.filter(|(_, line)| !line.trim_start().starts_with("//"))
    }

    /// The non-test code, which ends at the file's inline test module.
    fn shipped(&self) -> impl Iterator<Item = (usize, &str)> {
        let items = self.code().zip(self.code().skip(1));
        let mut test_items = items.filter(|((_, attribute), _)| attribute.starts_with("#[cfg(test)]"));
        let tests = test_items.find(|(_, (_, item))| has_word(item, "mod") && item.ends_with('{'));
        let end = tests.map_or(usize::MAX, |((number, _), _)| number);
        self.code().take_while(move |(number, _)| *number < end)
    }

    /// Whether the whole file is test code.
    fn is_test(&self) -> bool {
        self.path.starts_with("tests/") || self.path.contains("/tests/") || self.path.ends_with("/tests.rs")
    }
}

/// All text files under a directory, sorted, excluding `target` and `.git`.
fn files(directory: &str) -> Vec<SourceFile> {
    let mut paths = Vec::new();
    walk(&root().join(directory), &mut paths);
    paths.sort();
    let sources = paths.into_iter().filter_map(|path| {
        // Skip binary files.
        let text = std::fs::read_to_string(&path).ok()?;
        let path = path.strip_prefix(root()).expect("path is under the root").to_string_lossy().replace('\\', "/");
        Some(SourceFile { path, text })
    });
    sources.collect()
}

fn walk(directory: &Path, paths: &mut Vec<PathBuf>) {
    let entries = std::fs::read_dir(directory).unwrap_or_else(|error| panic!("{}: {error}", directory.display()));
    for path in entries.map(|entry| entry.expect("failed to read directory entry").path()) {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        // In a linked worktree .git is a file.
        if matches!(name.as_ref(), "target" | ".git") {
            continue;
        }
        if path.is_dir() {
            walk(&path, paths);
        } else {
            paths.push(path);
        }
    }
}

fn rust(directory: &str) -> Vec<SourceFile> {
    files(directory).into_iter().filter(|source| source.path.ends_with(".rs")).collect()
}

/// Whether `text` contains `word` as a whole word.
fn has_word(text: &str, word: &str) -> bool {
    let part = |c: Option<char>| c.is_some_and(|c| c.is_alphanumeric() || c == '_');
    text.match_indices(word)
        .any(|(at, _)| !part(text[..at].chars().next_back()) && !part(text[at + word.len()..].chars().next()))
}

#[track_caller]
fn check(violations: Vec<String>) {
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

/// Asserts that no non-test code under `directory` contains any of `words`, ignoring the `allowed` strings.
#[track_caller]
fn check_forbidden_words(directory: &str, words: &[&str], allowed: &[&str]) {
    let mut violations = Vec::new();
    let sources = rust(directory);
    assert!(!sources.is_empty(), "no source files in {directory}");
    for source in sources.iter().filter(|source| !source.is_test()) {
        for (number, line) in source.shipped() {
            let rest = allowed.iter().fold(line.to_owned(), |line, allowed| line.replace(allowed, ""));
            for word in words.iter().filter(|word| has_word(&rest, word)) {
                violations.push(format!("{}:{number}: {word} is not allowed here", source.path));
            }
        }
    }
    check(violations);
}

/// A crate's dependencies, including dev and build dependencies.
fn dependencies(manifest: &str) -> BTreeSet<String> {
    let text = std::fs::read_to_string(root().join(manifest)).expect("failed to read manifest");
    let manifest: toml::Table = text.parse().expect("invalid manifest");
    let sections = ["dependencies", "dev-dependencies", "build-dependencies"].into_iter();
    let tables = sections.filter_map(|section| manifest.get(section)?.as_table());
    tables.flat_map(|table| table.keys().cloned()).collect()
}

#[track_caller]
fn check_depends_on_none_of(manifest: &str, forbidden: &[&str]) {
    let found = dependencies(manifest);
    let wrong: Vec<_> = forbidden.iter().filter(|name| found.contains(**name)).collect();
    assert!(wrong.is_empty(), "{manifest}: {wrong:?}");
}

const RUNTIMES: &[&str] = &["tokio", "tokio-util", "hyper", "hyper-util", "warp", "ureq"];

#[test]
fn paxos_has_only_pure_dependencies() {
    let allowed = ["bytes", "d3b", "postcard", "serde", "thiserror"];
    let wrong: Vec<_> =
        dependencies("d3bd/paxos/Cargo.toml").into_iter().filter(|name| !allowed.contains(&name.as_str())).collect();
    assert!(wrong.is_empty(), "d3b-paxos depends on {wrong:?}");
}

#[test]
fn paxos_uses_no_clock_randomness_or_io() {
    let words = [
        "tokio",
        "rusqlite",
        "rand",
        "getrandom",
        "random_bytes",
        "Instant",
        "SystemTime",
        "HashMap",
        "HashSet",
        "RandomState",
        "thread",
        "Mutex",
        "RwLock",
        "Atomic",
        "AtomicU64",
        "AtomicBool",
        "OnceLock",
        "File",
        "TcpStream",
        "println",
        "eprintln",
    ];
    check_forbidden_words("d3bd/paxos/src", &words, &[]);
    check_forbidden_words(
        "d3bd/paxos/src",
        &["std::fs", "std::net", "std::io", "std::env", "std::process", "std::time"],
        &[],
    );
}

#[test]
fn engine_is_independent_of_consensus_and_networking() {
    check_depends_on_none_of("d3bd/engine/Cargo.toml", &[RUNTIMES, &["d3b-paxos", "d3bd"]].concat());
    let words = ["ballot", "Ballot", "quorum", "Quorum", "leader", "tokio", "d3b_paxos", "TcpStream", "TcpListener"];
    check_forbidden_words("d3bd/engine/src", &words, &[]);
}

/// See `d3b::thread` for the reason. ureq's own resolver starts threads too.
#[test]
fn threads_start_through_one_module() {
    let forbidden = ["thread::spawn", "thread::Builder", "Agent::new_with_config", "Agent::new_with_defaults"];
    let shortcuts =
        ["agent", "run", "get", "post", "put", "delete", "head", "patch"].map(|name| format!("ureq::{name}"));
    let mut violations = Vec::new();
    for source in rust("").iter().filter(|source| !source.is_test() && source.path != "shared/src/util/thread.rs") {
        let code: String = source.shipped().map(|(_, line)| format!("{line}\n")).collect();
        let is_own = |path: &String| path.starts_with("d3b::") || path.starts_with("crate::");
        let used = paths(&code).into_iter().filter(|path| !is_own(path));
        let wrong = used.filter(|path| shortcuts.contains(path) || forbidden.iter().any(|name| has_word(path, name)));
        let calls = [".new_agent()", ".shutdown_background()"].into_iter().flat_map(|call| code.matches(call));
        let wrong = wrong.chain(calls.map(str::to_owned));
        violations.extend(wrong.map(|path| format!("{}: {path} is not allowed here", source.path)));
    }
    check(violations);
}

/// Mutants must never be compiled into a release, either through a dependency or as a default feature.
#[test]
fn only_dev_dependencies_enable_mutants() {
    let feature = toml::Value::from("mutants");
    let has = |list: Option<&toml::Value>| {
        list.and_then(toml::Value::as_array).is_some_and(|list| {
            list.iter().any(|it| *it == feature || it.as_str().is_some_and(|it| it.ends_with("/mutants")))
        })
    };
    let mut violations = Vec::new();
    for source in files("").iter().filter(|source| source.path.ends_with("Cargo.toml")) {
        let manifest: toml::Table = source.text.parse().expect("invalid manifest");
        let workspace = manifest.get("workspace").and_then(toml::Value::as_table);
        let tables = [manifest.get("dependencies"), manifest.get("build-dependencies")].into_iter();
        let tables = tables.chain([workspace.and_then(|workspace| workspace.get("dependencies"))]).flatten();
        for (name, dependency) in tables.filter_map(toml::Value::as_table).flatten() {
            if has(dependency.get("features")) {
                violations.push(format!("{}: {name} enables the mutants feature", source.path));
            }
        }
        if has(manifest.get("features").and_then(|features| features.get("default"))) {
            violations.push(format!("{}: the mutants feature is enabled by default", source.path));
        }
    }
    check(violations);
}

#[test]
fn shared_crate_has_no_server_dependencies() {
    check_depends_on_none_of(
        "shared/Cargo.toml",
        &["tokio", "hyper", "warp", "rusqlite", "d3b-paxos", "d3b-engine", "d3bd"],
    );
    let text = std::fs::read_to_string(root().join("shared/Cargo.toml")).expect("failed to read manifest");
    let manifest: toml::Table = text.parse().expect("invalid manifest");
    let client = &manifest["dependencies"]["ureq"];
    assert_eq!(client.get("optional").and_then(toml::Value::as_bool), Some(true), "the HTTP client must be optional");
}

#[test]
fn cli_has_no_server_dependencies() {
    check_depends_on_none_of("d3bctl/Cargo.toml", &["d3bd", "d3b-paxos", "d3b-engine", "rusqlite", "tokio"]);
}

#[test]
fn daemon_depends_only_on_replica_layer() {
    let behind = ["d3b-driver", "d3b-engine", "d3b-paxos", "rusqlite", "libsqlite3-sys"];
    check_depends_on_none_of("d3bd/Cargo.toml", &behind);
}

#[test]
fn log_blobs_and_peer_are_decoupled() {
    let modules = ["storage::log", "storage::blobs", "net::peer"];
    for module in modules {
        let directory = format!("d3bd/replica/src/{}", module.replace("::", "/"));
        let mut violations = Vec::new();
        for source in rust(&directory) {
            for (number, line) in source.shipped() {
                for other in modules.iter().filter(|other| **other != module) {
                    // Its types may be used, but not its submodules.
                    let uses_submodule = line.split(&format!("crate::{other}::")).skip(1).any(|rest| {
                        let name: String = rest.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
                        name.starts_with(|c: char| c.is_lowercase()) && rest[name.len()..].starts_with("::")
                    });
                    if uses_submodule {
                        violations.push(format!("{}:{number}: uses a submodule of {other}", source.path));
                    }
                }
            }
        }
        check(violations);
    }
    check_forbidden_words("d3bd/replica/src/storage/log", &["crate::storage::blobs", "crate::net::peer", "tokio"], &[]);
}

#[test]
fn driver_does_no_io() {
    let allowed = ["bytes", "d3b", "d3b-paxos", "postcard", "serde", "thiserror", "tracing", "xxhash-rust"];
    let wrong: Vec<_> =
        dependencies("d3bd/driver/Cargo.toml").into_iter().filter(|name| !allowed.contains(&name.as_str())).collect();
    assert!(wrong.is_empty(), "d3b-driver depends on {wrong:?}");
    let words =
        ["Instant", "SystemTime", "random_bytes", "TcpStream", "thread", "File", "std::fs", "std::net", "std::env"];
    check_forbidden_words("d3bd/driver/src", &words, &[]);
}

/// Extracts the `::` paths from code, expanding `a::{b, c::{d, e}}` to `a::b`, `a::c::d` and `a::c::e`.
fn paths(code: &str) -> Vec<String> {
    let mut paths = Vec::new();
    let mut word = String::new();
    // The path prefix of each open brace.
    let mut prefixes = vec![String::new()];
    for c in code.chars() {
        if c.is_alphanumeric() || matches!(c, '_' | ':') {
            word.push(c);
            continue;
        }
        let path = match std::mem::take(&mut word) {
            word if word.is_empty() => word,
            word => prefixes.last().cloned().unwrap_or_default() + &word,
        };
        match c {
            '{' if path.ends_with("::") => prefixes.push(path.clone()),
            '{' => prefixes.push(String::new()),
            '}' => drop(prefixes.pop()),
            _ => {}
        }
        if path.contains("::") {
            paths.push(path);
        }
    }
    paths
}

/// Maps each module of a crate to the modules it imports. The crate root and a module's own ancestors are excluded.
fn imports(crate_directory: &str) -> BTreeMap<String, BTreeSet<String>> {
    let prefix = format!("{crate_directory}/src/");
    let module = |source: &SourceFile| {
        let path = source.path.strip_prefix(&prefix)?.strip_suffix(".rs")?;
        Some(path.strip_suffix("/mod").unwrap_or(path).replace('/', "::"))
    };
    let sources = rust(&prefix).into_iter().filter(|source| !source.is_test());
    let sources: BTreeMap<String, SourceFile> = sources.filter_map(|source| Some((module(&source)?, source))).collect();
    let resolve = |own: &str, path: &str| {
        let mut from: Vec<&str> = own.split("::").collect();
        let mut names = path.split("::").peekable();
        match names.peek().copied() {
            Some("crate") => from.clear(),
            Some("super" | "self") => {}
            Some(child) if sources.contains_key(&format!("{own}::{child}")) => {}
            _ => return None,
        }
        for name in names {
            match name {
                "super" => drop(from.pop()),
                "crate" | "self" => {}
                name => from.push(name),
            }
        }
        while !from.is_empty() && !sources.contains_key(&from.join("::")) {
            from.pop();
        }
        let found = from.join("::");
        let is_own = found.is_empty() || found == own || own.starts_with(&format!("{found}::"));
        (!is_own).then_some(found)
    };
    let used = |own: &String, source: &SourceFile| {
        let code: String = source.shipped().map(|(_, line)| format!("{line}\n")).collect();
        paths(&code).iter().filter_map(|path| resolve(own, path)).collect()
    };
    sources.iter().map(|(own, source)| (own.clone(), used(own, source))).collect()
}

#[test]
fn expands_grouped_paths() {
    assert_eq!(paths("use a::{b, c::{d, e}}; x(f::g, 1) "), ["a::", "a::b", "a::c::", "a::c::d", "a::c::e", "f::g"]);
}

/// Only the Paxos roles may import each other, because a replica transitions between them.
#[test]
fn no_import_cycles() {
    let roles = ["candidate", "follower", "leader", "replica"];
    let mut violations = Vec::new();
    for directory in [
        "shared",
        "d3bctl",
        "d3bd",
        "d3bd/paxos",
        "d3bd/driver",
        "d3bd/sqlite",
        "d3bd/engine",
        "d3bd/shapes",
        "d3bd/replica",
    ] {
        let imports = imports(directory);
        assert!(imports.values().any(|found| !found.is_empty()), "{directory} imports nothing");
        for module in imports.keys().filter(|module| !roles.contains(&module.as_str())) {
            let mut reached = BTreeSet::new();
            let mut next: Vec<&String> = imports[module].iter().collect();
            while let Some(found) = next.pop() {
                if reached.insert(found) {
                    next.extend(&imports[found]);
                }
            }
            if reached.contains(module) {
                violations.push(format!("{directory}: {module} is part of an import cycle"));
            }
        }
    }
    check(violations);
}

/// The table in the documentation of the crate, and the one of its services, list their layers from the top down.
#[test]
fn replica_imports_point_down() {
    let layers_in = |file: &str| -> Vec<String> {
        let docs = std::fs::read_to_string(root().join("d3bd/replica/src").join(file)).expect("failed to read file");
        docs.lines().filter_map(|line| line.strip_prefix("//! | `")).map(|row| leading_name(row).to_owned()).collect()
    };
    let imports = imports("d3bd/replica");
    let mut violations = Vec::new();
    for (file, prefix) in [("lib.rs", ""), ("services/mod.rs", "services::")] {
        let layers = layers_in(file);
        let depth = |module: &str| {
            let name = leading_name(module.strip_prefix(prefix)?);
            let found = layers.iter().position(|layer| layer == name);
            Some(found.unwrap_or_else(|| panic!("add {name} to the table in d3bd/replica/src/{file}")))
        };
        for (module, imported) in imports.iter().filter(|(module, _)| *module != "lib") {
            let Some(own) = depth(module) else { continue };
            let above = imported.iter().filter(|other| depth(other).is_some_and(|depth| depth < own));
            violations.extend(above.map(|other| format!("{module} imports {other}, which is in a higher layer")));
        }
    }
    let layers = layers_in("lib.rs");
    // An import through the crate root would hide its layer.
    for source in rust("d3bd/replica/src").iter().filter(|source| !source.is_test()) {
        let code: String = source.shipped().map(|(_, line)| format!("{line}\n")).collect();
        let is_hidden = |path: &String| {
            path.strip_prefix("crate::")
                .is_some_and(|rest| !rest.is_empty() && !layers.iter().any(|it| it == leading_name(rest)))
        };
        let hidden = paths(&code).into_iter().filter(is_hidden);
        violations.extend(hidden.map(|path| format!("{}: import {path} from its own module", source.path)));
    }
    check(violations);
}

fn leading_name(text: &str) -> &str {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default()
}

#[test]
fn every_file_has_module_docs() {
    let silent = rust("").into_iter().filter(|source| !source.text.starts_with("//!"));
    check(silent.map(|source| format!("{} does not start with a `//!` comment", source.path)).collect());
}

#[test]
fn no_unwrap_outside_tests() {
    let mut violations = Vec::new();
    for source in rust("").iter().filter(|source| !source.is_test()) {
        let unwraps = source.shipped().filter(|(_, line)| line.contains(concat!(".unw", "rap()")));
        violations.extend(unwraps.map(|(number, _)| format!("{}:{number}", source.path)));
    }
    check(violations);
}

/// A user table shadows a table-valued function of the same name, but temporary tables cannot have such names.
#[test]
fn table_valued_functions_are_qualified_with_temp() {
    let sources = ["d3bd", "d3bctl/src", "shared/src"].into_iter().flat_map(rust).filter(|source| !source.is_test());
    let mut violations = Vec::new();
    for source in sources {
        let hidden = source.shipped().filter(|(_, line)| line.contains(" pragma_") && !line.contains(" pragma_name"));
        violations.extend(hidden.map(|(number, _)| format!("{}:{number}: write temp.pragma_...", source.path)));
    }
    check(violations);
}

/// Programs decide by an error's code, reason and effect. One module translates SQLite's messages to those.
#[test]
fn no_decisions_from_message_text() {
    let texts = [".detail", ".message", ".hint", "error.to_string()", ".hint.as_deref()"];
    let tests = [".contains(", ".starts_with(", ".ends_with(", ".strip_prefix(", ".split_once(", " == \"", " == Some("];
    let patterns: Vec<String> = texts.iter().flat_map(|text| tests.map(|test| format!("{text}{test}"))).collect();
    let mut violations = Vec::new();
    for source in rust("").iter().filter(|source| !source.is_test()) {
        let found = source.shipped().filter(|(_, line)| patterns.iter().any(|pattern| line.contains(pattern)));
        violations.extend(found.map(|(number, _)| format!("{}:{number}: use a Reason", source.path)));
    }
    check(violations);
}

#[test]
fn no_todos_or_ignored_tests() {
    let words = [
        concat!("to", "do!"),
        concat!("unimpl", "emented!"),
        concat!("db", "g!"),
        // Reduce a slow test with `d3b::effort` instead.
        concat!("#[ign", "ore"),
        concat!("allow(dead", "_code)"),
        concat!("FIX", "ME"),
        concat!("XX", "X "),
    ];
    let mut violations = Vec::new();
    for source in rust("") {
        for (number, line) in source.text.lines().enumerate() {
            let found = words.iter().filter(|word| line.contains(**word));
            violations.extend(found.map(|word| format!("{}:{}: {word}", source.path, number + 1)));
        }
    }
    check(violations);
}

#[test]
fn tests_do_not_sleep() {
    // The load generator is tested against a server that stalls.
    let allowed = ["tests/support/wait.rs", "tests/bench/load/src/load/tests.rs"];
    let pauses = rust("tests").into_iter().filter(|source| {
        !allowed.contains(&source.path.as_str()) && source.text.contains(concat!("thread::", "sleep"))
    });
    check(pauses.map(|source| format!("{} sleeps; use the helpers in support/wait.rs", source.path)).collect());
}

#[test]
fn no_machine_specific_paths() {
    let machine_paths =
        [concat!("/wo", "rk/"), concat!("/ro", "ot/"), concat!("/ho", "me/"), concat!("..", "/shared/")];
    let mut violations = Vec::new();
    for source in files("").into_iter().filter(|source| source.path != "Cargo.lock") {
        for prefix in machine_paths.iter().filter(|prefix| source.text.contains(**prefix)) {
            violations.push(format!("{} contains the machine-specific path {prefix}", source.path));
        }
    }
    check(violations);
}

#[test]
fn readme_commands_exist() {
    let readme = std::fs::read_to_string(root().join("README.md")).expect("failed to read README");
    let commands: Vec<&str> = readme.lines().filter(|line| line.starts_with("cargo ")).collect();
    assert!(commands.iter().any(|line| line.starts_with("cargo run --bin d3bd -- demo")), "{commands:?}");
    assert!(commands.iter().any(|line| line.starts_with("cargo test")), "{commands:?}");
    let manifest = std::fs::read_to_string(root().join("d3bd/Cargo.toml")).expect("failed to read manifest");
    assert!(manifest.contains("name = \"d3bd\"") && root().join("d3bd/src/main.rs").exists());
    let cli = std::fs::read_to_string(root().join("d3bd/src/cli.rs")).expect("failed to read cli.rs");
    assert!(has_word(&cli, "Demo"), "d3bd has no demo command");
}

#[test]
fn architecture_paths_exist() {
    let page = std::fs::read_to_string(root().join("ARCHITECTURE.md")).expect("failed to read page");
    let quoted = page.split('`').skip(1).step_by(2);
    let paths =
        quoted.filter(|text| text.contains('/') && !text.contains([' ', '<', '{', ':']) && !text.starts_with("DATA"));
    let missing = paths.filter(|path| !root().join(path).exists());
    check(missing.map(|path| format!("ARCHITECTURE.md names {path}, which does not exist")).collect());
}

/// Asserts that every `FILE::FUNCTION` reference in a page exists.
#[track_caller]
fn check_functions(page: &str, least: usize) {
    let text = std::fs::read_to_string(root().join(page)).expect("failed to read page");
    let named: Vec<(&str, &str)> =
        text.split('`').skip(1).step_by(2).filter_map(|quoted| quoted.split_once("::")).collect();
    assert!(named.len() >= least, "{page} names {} functions as FILE::FUNCTION", named.len());
    let missing = named.into_iter().filter(|(file, name)| {
        let text = std::fs::read_to_string(root().join(file)).unwrap_or_default();
        !text.contains(&format!("fn {name}(")) && !text.contains(&format!("fn {name}<"))
    });
    check(missing.map(|(file, name)| format!("{page} names {file}::{name}, which does not exist")).collect());
}

#[test]
fn functions_referenced_in_docs_exist() {
    check_functions("docs/internals/failure-modes.md", 50);
    check_functions("docs/internals/code-tour.md", 30);
    check_functions("docs/internals/invariants.md", 20);
    check_functions("docs/internals/bounded-work.md", 20);
    check_functions("docs/reference/consistency.md", 30);
    check_functions("docs/reference/compatibility.md", 2);
}

#[test]
fn documented_pool_sizes_match_their_definitions() {
    use d3b::pools;
    let rows = [
        ("Running reads", pools::READS),
        ("Streamed results", pools::STREAMS),
        ("Open transactions", pools::TRANSACTIONS),
        ("Transactions with a snapshot", pools::OVERLAYS),
        ("Requests to a peer for a transaction or a media file", pools::PEER_REQUESTS),
        ("Uploads", pools::UPLOADS),
        ("Relayed requests", pools::RELAYS),
        ("Change and log subscriptions", pools::SUBSCRIPTIONS),
        ("Downloads and copies of databases", pools::EXPORTS),
        ("Validations of uploaded databases", pools::VALIDATIONS),
        ("Reads of the media bucket", pools::BUCKET_READS),
        ("Uploads to the media bucket", pools::BUCKET_UPLOADS),
        ("Buffered results", pools::RESULT_KIB),
        ("Writes of more than 16 KiB in flight", pools::WRITE_KIB),
        ("Live shapes", pools::SHAPES),
        ("Their recent changes", pools::SHAPE_KIB),
        ("Requests that read the continuous backup", pools::BACKUP_STORES),
    ];
    let read = |path| std::fs::read_to_string(root().join(path)).unwrap();
    assert_eq!(read("shared/src/util/pools.rs").matches("pub const").count(), rows.len(), "a pool has no row");
    let amount = |cell: &str| {
        let (number, unit) = cell.split_once(' ').unwrap_or((cell, ""));
        let (_, factor) = [("", 1), ("MiB", 1 << 10), ("GiB", 1 << 20)].into_iter().find(|(name, _)| *name == unit)?;
        Some(number.replace(',', "").parse::<u64>().ok()? * factor)
    };
    let table = read("docs/reference/fair-shares.md");
    for (name, capacity) in rows {
        let cells = table.lines().find_map(|line| line.strip_prefix(&format!("| {name} | "))?.strip_suffix(" |"));
        let documented: Vec<_> = cells.expect(name).split(" | ").map(amount).collect();
        assert_eq!(documented, [Some(capacity.shared), Some(capacity.reserve)], "{name}");
    }
}
