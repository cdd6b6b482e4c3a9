//! Lets the fault injection tests intercept SQLite calls.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var("CARGO_CFG_TARGET_OS").is_ok_and(|os| os == "linux") {
        // This only affects executables of this package, which are its unit tests.
        println!("cargo::rustc-link-arg=-Wl,--wrap=sqlite3_step,--wrap=sqlite3_prepare_v3");
    }
}
