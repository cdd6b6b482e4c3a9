//! The `d3bctl` entry point.

use std::io::IsTerminal as _;
use std::process::ExitCode;

use clap_complete::CompleteEnv;
use d3bctl::cli::{self, AnyCommand};
use d3bctl::output::report::finish;
use d3bctl::{cmd, completion, signals};

fn main() -> ExitCode {
    // If a shell invoked us for completion (COMPLETE is set), this prints the candidates and exits.
    CompleteEnv::with_factory(completion::command).complete();
    let cli = cli::parse();
    if !matches!(cli.command, AnyCommand::Run(_)) {
        signals::install(std::io::stderr().is_terminal());
    }
    finish(cmd::run(&cli), &cli.globals)
}
