//! The rules of the house that the compiler does not hold: who may know of whom, and what a file may hold.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// Methods of one type, over all its files. A type with more is several types.
const METHODS_MAX: usize = 44;

/// The types that have yet to be split, with their limits. These only go down.
const LARGE_TYPES: &[(&str, usize)] = &[("World", 135), ("Generator", 63)];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("this crate lies in the workspace")
}

/// A file of the source tree.
struct SourceFile {
    /// Below the root, with slashes.
    path: String,
    text: String,
}

impl SourceFile {
    /// The lines that are code, with their numbers: neither comments nor docs.
    fn code(&self) -> impl Iterator<Item = (usize, &str)> {
        let lines = self.text.lines().enumerate().map(|(index, line)| (index + 1, line));
        lines.filter(|(_, line)| !line.trim_start().starts_with("//"))
    }

    /// The code that ships: up to the tests at the end of a file.
    fn shipped(&self) -> impl Iterator<Item = (usize, &str)> {
        self.code().take_while(|(_, line)| !line.starts_with("#[cfg(test)]"))
    }

    /// Whether it ships at all.
    fn is_test(&self) -> bool {
        self.path.starts_with("tests/") || self.path.contains("/tests/") || self.path.ends_with("/tests.rs")
    }
}

/// Every file below a directory, in order, without what is built or is git's.
fn files(directory: &str) -> Vec<SourceFile> {
    let mut paths = Vec::new();
    walk(&root().join(directory), &mut paths);
    paths.sort();
    let sources = paths.into_iter().filter_map(|path| {
        // What is no text, such as a database, has no rules here.
        let text = std::fs::read_to_string(&path).ok()?;
        let path = path.strip_prefix(root()).expect("below the root").to_string_lossy().replace('\\', "/");
        Some(SourceFile { path, text })
    });
    sources.collect()
}

fn walk(directory: &Path, paths: &mut Vec<PathBuf>) {
    let entries = std::fs::read_dir(directory).unwrap_or_else(|error| panic!("{}: {error}", directory.display()));
    for path in entries.map(|entry| entry.expect("a directory can be read").path()) {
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

/// Whether a text holds a word, not as a part of a longer one.
fn has_word(text: &str, word: &str) -> bool {
    let part = |c: Option<char>| c.is_some_and(|c| c.is_alphanumeric() || c == '_');
    text.match_indices(word)
        .any(|(at, _)| !part(text[..at].chars().next_back()) && !part(text[at + word.len()..].chars().next()))
}

#[track_caller]
fn check(complaints: Vec<String>) {
    assert!(complaints.is_empty(), "{}", complaints.join("\n"));
}

/// Demands that no shipped code below a directory holds any of some words, once what is allowed has been taken out.
#[track_caller]
fn check_never_says(directory: &str, words: &[&str], allowed: &[&str]) {
    let mut complaints = Vec::new();
    let sources = rust(directory);
    assert!(!sources.is_empty(), "there is nothing in {directory}");
    for source in sources.iter().filter(|source| !source.is_test()) {
        for (number, line) in source.shipped() {
            let rest = allowed.iter().fold(line.to_owned(), |line, allowed| line.replace(allowed, ""));
            for word in words.iter().filter(|word| has_word(&rest, word)) {
                complaints.push(format!("{}:{number}: {word} has no place here", source.path));
            }
        }
    }
    check(complaints);
}

/// The packages that a crate depends on, also for its tests.
fn dependencies(manifest: &str) -> BTreeSet<String> {
    let text = std::fs::read_to_string(root().join(manifest)).expect("a manifest");
    let manifest: toml::Table = text.parse().expect("a manifest is TOML");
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
fn the_core_depends_on_nothing_that_acts() {
    let allowed = ["bytes", "d3b", "postcard", "serde", "thiserror"];
    let wrong: Vec<_> =
        dependencies("d3bd/paxos/Cargo.toml").into_iter().filter(|name| !allowed.contains(&name.as_str())).collect();
    assert!(wrong.is_empty(), "d3b-paxos depends on {wrong:?}");
}

#[test]
fn the_core_knows_no_time_no_chance_and_no_input_or_output() {
    let words = [
        "tokio",
        "rusqlite",
        "rand",
        "getrandom",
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
    check_never_says("d3bd/paxos/src", &words, &[]);
    check_never_says(
        "d3bd/paxos/src",
        &["std::fs", "std::net", "std::io", "std::env", "std::process", "std::time"],
        &[],
    );
}

#[test]
fn the_engine_knows_nothing_of_consensus_and_sockets() {
    check_depends_on_none_of("d3bd/engine/Cargo.toml", &[RUNTIMES, &["d3b-paxos", "d3bd"]].concat());
    let words = ["ballot", "Ballot", "quorum", "Quorum", "leader", "tokio", "d3b_paxos", "TcpStream", "TcpListener"];
    check_never_says("d3bd/engine/src", &words, &[]);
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
    let mut complaints = Vec::new();
    for source in files("").iter().filter(|source| source.path.ends_with("Cargo.toml")) {
        let manifest: toml::Table = source.text.parse().expect("a manifest is TOML");
        let workspace = manifest.get("workspace").and_then(toml::Value::as_table);
        let tables = [manifest.get("dependencies"), manifest.get("build-dependencies")].into_iter();
        let tables = tables.chain([workspace.and_then(|workspace| workspace.get("dependencies"))]).flatten();
        for (name, dependency) in tables.filter_map(toml::Value::as_table).flatten() {
            if has(dependency.get("features")) {
                complaints.push(format!("{}: {name} enables the mutants feature", source.path));
            }
        }
        if has(manifest.get("features").and_then(|features| features.get("default"))) {
            complaints.push(format!("{}: the mutants feature is enabled by default", source.path));
        }
    }
    check(complaints);
}

#[test]
fn the_vocabulary_depends_on_no_part_of_the_house() {
    check_depends_on_none_of(
        "shared/Cargo.toml",
        &["tokio", "hyper", "warp", "rusqlite", "d3b-paxos", "d3b-engine", "d3bd"],
    );
    let text = std::fs::read_to_string(root().join("shared/Cargo.toml")).expect("a manifest");
    let manifest: toml::Table = text.parse().expect("a manifest is TOML");
    let client = &manifest["dependencies"]["ureq"];
    assert_eq!(client.get("optional").and_then(toml::Value::as_bool), Some(true), "the client is behind a feature");
}

#[test]
fn the_command_line_knows_the_daemon_by_its_http_only() {
    check_depends_on_none_of("d3bctl/Cargo.toml", &["d3bd", "d3b-paxos", "d3b-engine", "rusqlite", "tokio"]);
}

#[test]
fn the_daemon_knows_the_replica_and_nothing_behind_it() {
    let behind = ["d3b-driver", "d3b-engine", "d3b-paxos", "rusqlite", "libsqlite3-sys"];
    check_depends_on_none_of("d3bd/Cargo.toml", &behind);
}

#[test]
fn log_blobs_and_peer_know_no_insides_of_each_other() {
    let above = ["crate::api", "crate::apply", "crate::tasks::event_loop", "crate::start"];
    let modules = ["storage::log", "storage::blobs", "net::peer"];
    for module in modules {
        let directory = format!("d3bd/replica/src/{}", module.replace("::", "/"));
        check_never_says(&directory, &above, &[]);
        let mut complaints = Vec::new();
        for source in rust(&directory) {
            for (number, line) in source.shipped() {
                for other in modules.iter().filter(|other| **other != module) {
                    // Its types may be named, its modules may not.
                    let insides = line.split(&format!("crate::{other}::")).skip(1).any(|rest| {
                        let name: String = rest.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
                        name.starts_with(|c: char| c.is_lowercase()) && rest[name.len()..].starts_with("::")
                    });
                    if insides {
                        complaints.push(format!("{}:{number}: an inside of {other}", source.path));
                    }
                }
            }
        }
        check(complaints);
    }
    check_never_says("d3bd/replica/src/storage/log", &["crate::storage::blobs", "crate::net::peer", "tokio"], &[]);
}

#[test]
fn the_driver_decides_and_does_not_act() {
    let allowed = ["bytes", "d3b", "d3b-paxos", "postcard", "serde", "thiserror", "tracing", "xxhash-rust"];
    let wrong: Vec<_> =
        dependencies("d3bd/driver/Cargo.toml").into_iter().filter(|name| !allowed.contains(&name.as_str())).collect();
    assert!(wrong.is_empty(), "d3b-driver depends on {wrong:?}");
    let words = ["Instant", "SystemTime", "TcpStream", "thread", "File", "std::fs", "std::net", "std::env"];
    check_never_says("d3bd/driver/src", &words, &[]);
}

/// The paths with `::` in a piece of code. `a::{b, c::{d, e}}` is `a::b`, `a::c::d` and `a::c::e`.
fn paths(code: &str) -> Vec<String> {
    let mut paths = Vec::new();
    let mut word = String::new();
    // What stands before each open brace.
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

/// The files of a crate that each file uses, without the crate's root. A file may always use what stands in the file of
/// its own folder: together they are one part.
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
fn paths_are_found_in_groups() {
    assert_eq!(paths("use a::{b, c::{d, e}}; x(f::g, 1) "), ["a::", "a::b", "a::c::", "a::c::d", "a::c::e", "f::g"]);
}

/// Only the roles of the consensus core know each other: a replica changes from one to the next.
#[test]
fn files_do_not_import_each_other_in_a_circle() {
    let roles = ["candidate", "follower", "leader", "replica"];
    let mut complaints = Vec::new();
    for directory in
        ["shared", "d3bctl", "d3bd", "d3bd/paxos", "d3bd/driver", "d3bd/sqlite", "d3bd/engine", "d3bd/replica"]
    {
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
                complaints.push(format!("{directory}: {module} imports itself, by way of others"));
            }
        }
    }
    check(complaints);
}

/// The name that a line declares with one of some keywords.
fn declared<'l>(line: &'l str, keywords: &[&str]) -> Option<&'l str> {
    let is_modifier = |word: &&str| word.starts_with("pub(") || matches!(*word, "pub" | "async" | "const" | "unsafe");
    let mut words = line.split_whitespace().skip_while(is_modifier);
    words.next().filter(|word| keywords.contains(word))?;
    words.next().map(leading_name).filter(|name| !name.is_empty())
}

fn leading_name(text: &str) -> &str {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default()
}

/// The type whose own methods follow a line. Methods of traits do not count.
fn implemented(line: &str) -> Option<&str> {
    let rest = line.strip_prefix("impl").filter(|rest| !rest.contains(" for "))?;
    let rest = if rest.starts_with('<') { rest.split_once("> ")?.1 } else { rest.strip_prefix(' ')? };
    Some(leading_name(rest))
}

#[test]
fn declarations_are_found() {
    assert_eq!(declared("    pub(super) async fn take<T>(self) {", &["fn"]), Some("take"));
    assert_eq!(declared("    pub alive: fn(),", &["fn"]), None);
    assert_eq!(implemented("impl<S: Storage> Replica<S> {"), Some("Replica"));
    assert_eq!(implemented("impl Drop for Kept {"), None);
}

#[test]
fn no_type_has_too_many_methods() {
    let sources = rust("");
    let mut methods: BTreeMap<(&str, &str), usize> = BTreeMap::new();
    for source in &sources {
        let (folder, _) = source.path.split_once("/src/").or(source.path.rsplit_once('/')).expect("a folder");
        let mut owner = None;
        for (_, line) in source.code() {
            if line.starts_with("impl") || line == "}" {
                owner = implemented(line);
            } else if let Some(owner) = owner
                && declared(line, &["fn"]).is_some()
            {
                *methods.entry((folder, owner)).or_default() += 1;
            }
        }
    }
    let limit = |name| LARGE_TYPES.iter().find(|(large, _)| *large == name).map_or(METHODS_MAX, |(_, limit)| *limit);
    let large = methods.iter().filter(|((_, name), count)| **count > limit(*name));
    check(large.map(|((folder, name), count)| format!("{folder}: {name} has {count} methods")).collect());
}

#[test]
fn every_file_says_what_it_is_for() {
    let silent = rust("").into_iter().filter(|source| !source.text.starts_with("//!"));
    check(silent.map(|source| format!("{} does not begin with its purpose", source.path)).collect());
}

#[test]
fn what_ships_never_unwraps() {
    let mut complaints = Vec::new();
    for source in rust("").iter().filter(|source| !source.is_test()) {
        let unwraps = source.shipped().filter(|(_, line)| line.contains(concat!(".unw", "rap()")));
        complaints.extend(unwraps.map(|(number, _)| format!("{}:{number}", source.path)));
    }
    check(complaints);
}

/// A user's table hides the table-valued function that has its name. No user can create a table in `temp`.
#[test]
fn table_valued_functions_are_found_in_temp() {
    let sources = ["d3bd", "d3bctl/src", "shared/src"].into_iter().flat_map(rust).filter(|source| !source.is_test());
    let mut complaints = Vec::new();
    for source in sources {
        let hidden = source.shipped().filter(|(_, line)| line.contains(" pragma_") && !line.contains(" pragma_name"));
        complaints.extend(hidden.map(|(number, _)| format!("{}:{number}: write temp.pragma_...", source.path)));
    }
    check(complaints);
}

#[test]
fn nothing_is_left_undone_or_switched_off() {
    let words = [
        concat!("to", "do!"),
        concat!("unimpl", "emented!"),
        concat!("db", "g!"),
        concat!("#[ign", "ore"),
        concat!("allow(dead", "_code)"),
        concat!("FIX", "ME"),
        concat!("XX", "X "),
    ];
    let mut complaints = Vec::new();
    for source in rust("") {
        for (number, line) in source.text.lines().enumerate() {
            let found = words.iter().filter(|word| line.contains(**word));
            complaints.extend(found.map(|word| format!("{}:{}: {word}", source.path, number + 1)));
        }
    }
    check(complaints);
}

#[test]
fn tests_wait_on_conditions() {
    let pauses = rust("tests")
        .into_iter()
        .filter(|source| source.path != "tests/support/wait.rs" && source.text.contains(concat!("thread::", "sleep")));
    check(pauses.map(|source| format!("{} lets time pass by itself", source.path)).collect());
}

#[test]
fn no_file_names_a_place_of_one_machine() {
    let places = [concat!("/wo", "rk/"), concat!("/ro", "ot/"), concat!("/ho", "me/"), concat!("..", "/shared/")];
    let mut complaints = Vec::new();
    for source in files("").into_iter().filter(|source| source.path != "Cargo.lock") {
        for place in places.iter().filter(|place| source.text.contains(**place)) {
            complaints.push(format!("{} names {place}", source.path));
        }
    }
    check(complaints);
}

#[test]
fn the_two_commands_of_the_readme_exist() {
    let readme = std::fs::read_to_string(root().join("README.md")).expect("a README");
    let commands: Vec<&str> = readme.lines().filter(|line| line.starts_with("cargo ")).collect();
    assert!(commands.iter().any(|line| line.starts_with("cargo run --bin d3bd -- demo")), "{commands:?}");
    assert!(commands.iter().any(|line| line.starts_with("cargo test")), "{commands:?}");
    let manifest = std::fs::read_to_string(root().join("d3bd/Cargo.toml")).expect("a manifest");
    assert!(manifest.contains("name = \"d3bd\"") && root().join("d3bd/src/main.rs").exists());
    let cli = std::fs::read_to_string(root().join("d3bd/src/cli.rs")).expect("the command line");
    assert!(has_word(&cli, "Demo"), "d3bd has no demo");
}

#[test]
fn every_path_in_the_architecture_exists() {
    let page = std::fs::read_to_string(root().join("ARCHITECTURE.md")).expect("the page");
    let quoted = page.split('`').skip(1).step_by(2);
    let paths =
        quoted.filter(|text| text.contains('/') && !text.contains([' ', '<', '{', ':']) && !text.starts_with("DATA"));
    let missing = paths.filter(|path| !root().join(path).exists());
    check(missing.map(|path| format!("ARCHITECTURE.md names {path}, which does not exist")).collect());
}

/// Demands that every function exists that a page names as `FILE::FUNCTION`.
#[track_caller]
fn check_functions(page: &str, least: usize) {
    let text = std::fs::read_to_string(root().join(page)).expect("the page");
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
fn functions_that_pages_name_exist() {
    check_functions("docs/internals/failure-modes.md", 50);
    check_functions("docs/internals/code-tour.md", 30);
    check_functions("docs/internals/invariants.md", 20);
    check_functions("docs/reference/consistency.md", 30);
}
