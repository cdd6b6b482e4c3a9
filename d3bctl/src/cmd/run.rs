//! The `run` command, which replaces this process with a program that loads d3b's library instead of SQLite.

use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use d3b::Digest;
use d3b::links::{self, Records};
use directories::ProjectDirs;

use crate::cli::{Globals, Run};
use crate::config::credentials::Credentials;
use crate::config::settings::Settings;
use crate::error::{CliError, Exit, Result, at, rejected, usage};
use crate::session::Session;

/// The name under which programs load SQLite.
const SONAME: &str = "libsqlite3.so.0";
/// The name that Cargo gives the library.
const BUILT_NAME: &str = "libd3b_sqlite3.so";

/// Executes the program. Must be called before [`crate::signals::install`], because the program inherits the signal mask.
///
/// # Errors
///
/// Returns only on failure: if the library or the credentials cannot be found, or the program cannot be started.
pub fn run(arguments: &Run, globals: &Globals) -> Result<()> {
    if !cfg!(target_os = "linux") {
        return Err(rejected("d3bctl run requires Linux"));
    }
    if globals.dry_run {
        return Err(usage("--dry-run cannot prevent another program's writes"));
    }
    let Some((program, rest)) = arguments.command.split_first() else { return Err(usage("the command is missing")) };
    let mut command = Command::new(program);
    command.args(rest);
    pass_library(&mut command)?;
    // The program may change HOME.
    command.envs(Records::of_user().iter().map(|records| (links::DIRECTORY, records.directory())));
    pass_settings(&Session::open(globals)?, &mut command)?;

    let error = command.exec();
    // The exit codes of sh and env.
    let code = if error.kind() == ErrorKind::NotFound { 127 } else { 126 };
    Err(CliError::Failed { code, cause: format!("cannot run {}: {error}", program.display()), hint: None })
}

/// Sets both loader variables: PHP's extensions ignore `LD_PRELOAD`, and an `RPATH` overrides `LD_LIBRARY_PATH`.
fn pass_library(command: &mut Command) -> Result<()> {
    let directory = library_directory()?;
    let has = |separators: &[u8]| directory.as_os_str().as_bytes().iter().any(|byte| separators.contains(byte));
    if has(b":;") {
        let cause = format!("the dynamic linker cannot search {}, because it contains : or ;", directory.display());
        return Err(Exit::Rejected.with_hint(cause, "install d3bctl in another directory"));
    }
    // LD_PRELOAD also splits at spaces, but it searches LD_LIBRARY_PATH for a bare name.
    let library = if has(b" ") { PathBuf::from(SONAME) } else { directory.join(SONAME) };
    let inherited = |name| std::env::var_os(name).filter(|list| !list.is_empty());
    let join = |list: [Option<OsString>; 2]| list.into_iter().flatten().collect::<Vec<_>>().join(&OsString::from(":"));
    command.env("LD_LIBRARY_PATH", join([Some(directory.into()), inherited("LD_LIBRARY_PATH")]));
    // Sanitizer runtimes must stay first.
    command.env("LD_PRELOAD", join([inherited("LD_PRELOAD"), Some(library.into())]));
    Ok(())
}

/// Returns a directory that contains the library as [`SONAME`], and no other library.
fn library_directory() -> Result<PathBuf> {
    let executable = std::env::current_exe().map_err(at("d3bctl"))?;
    let bin = d3b::fs::parent_directory(&executable);
    let built = bin.join(BUILT_NAME);
    if built.is_file() {
        return link_library(&Path::new("..").join(BUILT_NAME), bin.join("d3b-lib")).or_else(|error| {
            let user = ProjectDirs::from("", "", "d3b").ok_or(error)?;
            link_library(&built, user.cache_dir().join(Digest::of(built.as_os_str().as_bytes()).to_string()))
        });
    }
    let installed = bin.with_file_name("lib").join("d3b");
    if installed.join(SONAME).is_file() {
        return Ok(installed);
    }
    let cause = format!("cannot find {} or {}", installed.join(SONAME).display(), built.display());
    Err(Exit::Rejected.with_hint(cause, "install the d3b package, or run cargo build in d3b's source tree"))
}

/// Ensures that `directory` has a symbolic link to `library`, and returns the directory.
fn link_library(library: &Path, directory: PathBuf) -> Result<PathBuf> {
    let link = directory.join(SONAME);
    let created: io::Result<()> =
        std::fs::create_dir_all(&directory).and_then(|()| std::os::unix::fs::symlink(library, &link));
    match created {
        Err(error) if !link.is_file() => Err(at(link)(error)),
        Ok(()) | Err(_) => Ok(directory),
    }
}

/// Translates options, the context and the login into the variables that [`d3b::marker::Marker::access`] reads.
fn pass_settings(session: &Session, command: &mut Command) -> Result<()> {
    let Settings { flags, credentials, .. } = &session.settings;
    // The program may change its working directory.
    let absolute = |path: PathBuf| std::path::absolute(&path).map_err(at(path));
    for (name, path) in [("D3B_CA", &flags.ca), ("D3B_CERT", &flags.cert), ("D3B_KEY", &flags.key)] {
        if let Some(path) = path.clone() {
            command.env(name, absolute(path)?);
        }
    }
    if credentials.is_some() || flags.cert.is_some() {
        // With credentials, the library ignores the marker's other endpoints.
        command.env("D3B_ENDPOINTS", session.failover_endpoints().join(","));
    } else if flags.has_endpoints() {
        command.env("D3B_ENDPOINTS", flags.endpoints.join(","));
    }
    for name in ["D3B_ACCOUNT", "D3B_PASSWORD", "D3B_TOKEN", "D3B_TOKEN_FILE"] {
        command.env_remove(name);
    }
    // A pipe cannot be read again.
    let token_file = flags.token_file.clone().filter(|file| file.is_file());
    match (credentials, token_file) {
        (None, _) => command,
        (Some(Credentials::Token(_)), Some(file)) => command.env("D3B_TOKEN_FILE", absolute(file)?),
        (Some(Credentials::Token(token)), None) => command.env("D3B_TOKEN", token),
        (Some(Credentials::Login(login)), _) => command.env("D3B_TOKEN", &login.token),
        (Some(Credentials::Password { account, password }), _) => {
            command.env("D3B_ACCOUNT", account).env("D3B_PASSWORD", password)
        }
    };
    Ok(())
}
