//! Build settings for the unit tests: where the bundled SQLite source is, and which calls fault injection intercepts.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let folder = std::env::var("DEP_SQLITE3_INCLUDE").expect("libsqlite3-sys says where it has SQLite");
    println!("cargo::rustc-env=D3B_SQLITE_SOURCE={folder}/sqlite3.c");
    if std::env::var("CARGO_CFG_TARGET_OS").is_ok_and(|os| os == "linux") {
        // This only affects executables of this package, which are its unit tests.
        println!("cargo::rustc-link-arg=-Wl,--wrap=sqlite3_step,--wrap=sqlite3_prepare_v3");
    }
}
