//! Patches and compiles the SQLite amalgamation that ships in the `libsqlite3-sys` package.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The `libsqlite3-sys` version that the patches were written for. Must match the workspace manifest.
const PACKAGE_VERSION: &str = "0.41.0";

/// Compile options, see <https://sqlite.org/compile.html>. Most of them affect SQL results, so all replicas need the
/// same set.
const OPTIONS: &[&str] = &[
    "SQLITE_CORE",
    "SQLITE_CUSTOM_INCLUDE=d3b_hooks.h",
    "SQLITE_DEFAULT_FOREIGN_KEYS=1",
    "SQLITE_ENABLE_API_ARMOR",
    "SQLITE_ENABLE_COLUMN_METADATA",
    "SQLITE_ENABLE_DBPAGE_VTAB",
    "SQLITE_ENABLE_DBSTAT_VTAB",
    "SQLITE_ENABLE_FTS3",
    "SQLITE_ENABLE_FTS3_PARENTHESIS",
    "SQLITE_ENABLE_FTS5",
    "SQLITE_ENABLE_GEOPOLY",
    "SQLITE_ENABLE_MATH_FUNCTIONS",
    "SQLITE_ENABLE_PERCENTILE",
    "SQLITE_ENABLE_PREUPDATE_HOOK",
    "SQLITE_ENABLE_RTREE",
    "SQLITE_ENABLE_STAT4",
    "SQLITE_MAX_VARIABLE_NUMBER=250000",
    "SQLITE_SOUNDEX",
    "SQLITE_THREADSAFE=1",
    "SQLITE_USE_URI",
    // On macOS, use the same allocator as elsewhere, which the memory limit patches.
    "SQLITE_WITHOUT_ZONEMALLOC",
    // Thousands of databases may be open, so connections preallocate little memory.
    "SQLITE_DEFAULT_PCACHE_INITSZ=0",
    "SQLITE_DEFAULT_LOOKASIDE=512,16",
    // These statistics would take a process-wide mutex for every allocation. See `d3bCount` in `d3b_hooks.h`.
    "SQLITE_DEFAULT_MEMSTATUS=0",
    "SQLITE_DISABLE_PAGECACHE_OVERFLOW_STATS",
    "HAVE_ISNAN",
    "HAVE_LOCALTIME_R",
    "HAVE_USLEEP=1",
];

fn main() -> Result<()> {
    println!("cargo::rerun-if-changed=d3b_hooks.h");
    println!("cargo::rerun-if-changed=patches");
    let out_dir = PathBuf::from(env::var("OUT_DIR")?);
    let original = fs::read_to_string(find_package(&out_dir)?.join("sqlite3/sqlite3.c"))?;
    let source_path = out_dir.join("sqlite3.c");
    let source = apply_patches(original)?;
    let inputs = [source.as_str(), &fs::read_to_string("d3b_hooks.h")?, &OPTIONS.join(" ")].concat();
    let digest = xxhash_rust::xxh3::xxh3_64(inputs.as_bytes()) >> 32;
    fs::write(out_dir.join("digest.txt"), digest.to_string())?;
    fs::write(&source_path, source)?;

    let mut build = cc::Build::new();
    build.file(source_path).include(".").warnings(false).flags(OPTIONS.iter().map(|option| format!("-D{option}")));
    // Fused multiply-add would round differently on different CPUs.
    build.flag("-ffp-contract=off");
    if env::var("CARGO_CFG_TARGET_OS")? == "linux" {
        build.define("HAVE_FDATASYNC", "1");
    }
    // rusqlite does not depend on this crate and may come later on the linker's command line.
    build.link_lib_modifier("+whole-archive").try_compile("d3b_sqlite3")?;
    Ok(())
}

/// Returns the directory of the `libsqlite3-sys` package, which Cargo has already downloaded or vendored.
///
/// The package only exports its path when it compiles an unpatched SQLite itself. Running `cargo metadata` on our
/// workspace would download unused dependencies, so this asks about a minimal manifest instead.
fn find_package(out_dir: &Path) -> Result<PathBuf> {
    let manifest = out_dir.join("Cargo.toml");
    fs::write(
        &manifest,
        format!(
            r#"
            package = {{ name = "sqlite-source", edition = "2024" }}
            lib.path = "unused.rs"
            dependencies.libsqlite3-sys = {{ version = "={PACKAGE_VERSION}", default-features = false }}
            workspace = {{}}
            "#
        ),
    )?;
    let output = Command::new(env::var("CARGO")?)
        .args(["metadata", "--offline", "--format-version=1", "--manifest-path"])
        .arg(manifest)
        .output()?;
    if !output.status.success() {
        return Err(format!("cannot locate libsqlite3-sys: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    let path = (metadata["packages"].as_array().into_iter().flatten())
        .find(|package| package["name"] == "libsqlite3-sys")
        .and_then(|package| Path::new(package["manifest_path"].as_str()?).parent())
        .ok_or("cargo metadata does not list libsqlite3-sys")?;
    Ok(path.to_owned())
}

/// Applies all patches in name order. Line numbers may be off, but the context must match exactly.
fn apply_patches(mut source: String) -> Result<String> {
    let mut paths = fs::read_dir("patches")?.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "patch"));
    paths.sort();
    for path in paths {
        let text = fs::read_to_string(&path)?;
        let patch = diffy::Patch::from_str(&text).map_err(|error| format!("{}: {error}", path.display()))?;
        source = diffy::apply(&source, &patch)
            .map_err(|error| format!("{} does not apply to this SQLite version: {error}", path.display()))?;
    }
    Ok(source)
}
