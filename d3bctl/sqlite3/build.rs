//! Sets the linker options that let the library replace the system's SQLite.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var("CARGO_CFG_TARGET_OS").is_ok_and(|os| os == "linux") {
        // With this soname, a preloaded copy satisfies dependencies on SQLite. Its threads and fork handlers outlive dlclose.
        println!("cargo::rustc-cdylib-link-arg=-Wl,-soname,libsqlite3.so.0,-z,nodelete");
    }
}
