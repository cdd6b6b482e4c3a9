//! `d3bd`: parses the command line, runs the command, and maps errors to exit codes.

use std::error::Error;
use std::io::{BufRead, ErrorKind, IsTerminal as _, Write as _};
use std::process::ExitCode;

use clap::Parser as _;
use d3b_replica::CountingAllocator;
use d3b_replica::offline::{self, Confirmation, RecoverError};
use d3bd::cli::{DaemonCli, DaemonCommand, command_first};
use d3bd::config::{ConfigError, DaemonSettings, Flags, Merged, environment};
use d3bd::kubernetes::{self, KubernetesCommand};
use d3bd::{cert, daemon, demo, logging, membership};

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// Invalid flags, environment variables or configuration file.
const EXIT_USAGE: u8 = 2;
/// The command failed, or the replica stopped because of an error.
const EXIT_FAILED: u8 = 1;

/// Limits the number of glibc malloc arenas. Memory is often freed by a different thread than the one that allocated
/// it, so per-thread arenas would retain a lot of unused memory.
fn limit_malloc_arenas() {
    // SAFETY: no other threads are running yet, and the call only changes an allocator setting.
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 2);
    }
}

/// Any thread, including the async runtime's, may run SQL, which needs a large stack.
fn enlarge_stacks() {
    // SAFETY: no other threads are running yet, so nothing reads the environment concurrently.
    unsafe { std::env::set_var("RUST_MIN_STACK", d3b_replica::STACK_BYTES.to_string()) }
}

fn main() -> ExitCode {
    assert!(CountingAllocator::is_installed(), "the memory limits of statements need it");
    limit_malloc_arenas();
    enlarge_stacks();
    let cli = match DaemonCli::try_parse_from(command_first(std::env::args_os())) {
        Ok(cli) => cli,
        Err(error) if error.use_stderr() && logging::is_journal() => {
            logging::finish(&error.to_string());
            return ExitCode::from(EXIT_USAGE);
        }
        Err(error) => error.exit(),
    };
    let (code, text) = match run(cli.command.unwrap_or(DaemonCommand::Run(cli.flags))) {
        Ok(()) => (0, String::new()),
        Err(error) => failure(&*error),
    };
    logging::finish(&text);
    ExitCode::from(code)
}

fn run(command: DaemonCommand) -> Result<(), Box<dyn Error>> {
    d3b_replica::ensure_patched_sqlite()?;
    match command {
        DaemonCommand::Run(flags) => {
            let settings = settings(&flags)?;
            logging::start(settings.log_format, settings.log_level.clone())?;
            daemon::run(&settings)?;
        }
        DaemonCommand::Demo(arguments) => demo::run(&arguments)?,
        DaemonCommand::Init(arguments) => print(&membership::init(&arguments, settings(&arguments.flags)?.replica)?)?,
        DaemonCommand::Leave(arguments) => print(&membership::leave(&arguments, settings(&arguments.flags)?.replica)?)?,
        DaemonCommand::Rejoin(arguments) => {
            print(&membership::rejoin(&arguments, settings(&arguments.flags)?.replica)?)?
        }
        DaemonCommand::Cert(command) => print(&cert::run(&command)?)?,
        DaemonCommand::CheckConfig(flags) => print(settings(&flags).map(|_| "the configuration is valid\n")?)?,
        DaemonCommand::PrintConfig(flags) => print(&settings(&flags)?.http.settings)?,
        DaemonCommand::Log { from, limit, flags } => {
            match offline::print_log(&settings(&flags)?.replica.data_dir, from, limit, &mut std::io::stdout().lock()) {
                Err(offline::OfflineError::Write(error)) if error.kind() == ErrorKind::BrokenPipe => {}
                other => other?,
            }
        }
        DaemonCommand::Recover { yes, flags } => {
            let mut input = std::io::stdin().lock();
            let input = input.is_terminal().then_some(&mut input as &mut dyn BufRead);
            let confirmation = Confirmation { yes, input, out: &mut std::io::stdout() };
            offline::recover(&settings(&flags)?.replica, confirmation)?;
        }
        DaemonCommand::Kubernetes(KubernetesCommand::PreStop(flags)) => {
            let settings = settings(&flags)?;
            kubernetes::log_to_container();
            logging::start(settings.log_format, settings.log_level.clone())?;
            kubernetes::pre_stop(&settings)?;
        }
    }
    Ok(())
}

/// Returns the exit code and the message for an error, with one cause per line.
fn failure(error: &(dyn Error + 'static)) -> (u8, String) {
    let is_usage = error.is::<ConfigError>() || matches!(error.downcast_ref(), Some(RecoverError::NeedsYes));
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    // Some errors quote their source in their own message.
    let message = error.to_string();
    let causes = causes.map(ToString::to_string).filter(|cause| !message.contains(cause));
    let causes: String = causes.map(|cause| format!("  because: {cause}\n")).collect();
    (if is_usage { EXIT_USAGE } else { EXIT_FAILED }, format!("error: {error}\n{causes}"))
}

fn settings(flags: &Flags) -> Result<DaemonSettings, ConfigError> {
    Merged::collect(flags, &environment(std::env::vars_os())?)?.settings()
}

fn print(text: &str) -> std::io::Result<()> {
    match std::io::stdout().write_all(text.as_bytes()) {
        // The pipe was closed, for example by `head`. This is not an error.
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        other => other,
    }
}
