//! `d3bd`: parses the command line, runs the command, and maps errors to exit codes.

use std::error::Error;
use std::io::{BufRead, ErrorKind, IsTerminal as _, Write as _};
use std::process::ExitCode;

use d3b_replica::CountingAllocator;
use d3b_replica::offline::{self, Confirmation, RecoverError};
use d3bd::cli::{self, DaemonCommand};
use d3bd::config::{ConfigError, DaemonSettings, Flags, Merged, environment};
use d3bd::kubernetes::{self, KubernetesCommand};
use d3bd::{cert, daemon, demo, logging, membership};

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// Invalid flags, environment variables or configuration file.
const EXIT_USAGE: u8 = 2;
/// The command failed, or the replica stopped because of an error.
const EXIT_FAILED: u8 = 1;

/// Configures glibc's allocator. See [mallopt(3)](https://man7.org/linux/man-pages/man3/mallopt.3.html).
fn configure_malloc() {
    // SAFETY: no other threads are running yet, and the calls only change allocator settings.
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    unsafe {
        const MMAP_THRESHOLD: i32 = 1 << 20;
        // Memory is often freed by another thread than the one that allocated it, so per-thread arenas would retain a lot.
        libc::mallopt(libc::M_ARENA_MAX, 2);
        // By default, this threshold grows to 32 MiB. A low-priority thread would then copy or release a large value while it
        // holds an arena's lock. On a busy machine, that can block heartbeats for longer than the election timeout.
        // A large value can still be placed in free space that an arena already has.
        libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD);
        // glibc keeps this ratio only while it chooses the thresholds itself.
        libc::mallopt(libc::M_TRIM_THRESHOLD, 2 * MMAP_THRESHOLD);
    }
}

/// Any thread, including the async runtime's, may run SQL, which needs a large stack.
fn enlarge_stacks() {
    // SAFETY: no other threads are running yet, so nothing reads the environment concurrently.
    unsafe { std::env::set_var("RUST_MIN_STACK", d3b_replica::STACK_BYTES.to_string()) }
}

fn main() -> ExitCode {
    assert!(CountingAllocator::is_installed(), "the memory limits of statements need it");
    configure_malloc();
    enlarge_stacks();
    let cli = match cli::parse(std::env::args_os()) {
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

#[cfg(all(test, target_os = "linux", target_env = "gnu"))]
mod tests {
    #[test]
    fn shared_arenas_do_not_grow_for_large_values() {
        super::configure_malloc();
        // SAFETY: the call only reads statistics.
        let mapped_blocks = || unsafe { libc::mallinfo() }.hblks;
        let before = mapped_blocks();
        // With glibc's defaults, freeing the first value raises the threshold for the second.
        for size in [9 << 20, 2 << 20] {
            let _value = std::hint::black_box(vec![0_u8; size]);
            assert_eq!(mapped_blocks(), before + 1, "{size} bytes");
        }
    }
}
