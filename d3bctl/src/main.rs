//! The `d3bctl` entry point.

use std::io::IsTerminal as _;
use std::process::ExitCode;

use clap_complete::CompleteEnv;
use d3bctl::cli::{self, AnyCommand, Cli};
use d3bctl::cmd;
use d3bctl::completion;
use d3bctl::error::Result;
use d3bctl::output::Output;
use d3bctl::output::report::finish;
use d3bctl::session::Session;
use d3bctl::signals;

fn main() -> ExitCode {
    // If a shell invoked us for completion (COMPLETE is set), this prints the candidates and exits.
    CompleteEnv::with_factory(completion::command).complete();
    let cli = cli::parse();
    if !matches!(cli.command, AnyCommand::Run(_)) {
        signals::install(std::io::stderr().is_terminal());
    }
    finish(run(&cli), &cli.globals)
}

fn run(cli: &Cli) -> Result<()> {
    let command = match &cli.command {
        AnyCommand::Local(command) => return cmd::run_local(command, &cli.globals),
        AnyCommand::Login(command) => return cmd::login::run(command, &cli.globals),
        AnyCommand::Run(arguments) => return cmd::run::run(arguments, &cli.globals),
        AnyCommand::Remote(command) => command,
    };
    let session = Session::open(&cli.globals)?;
    let mut output = Output::new(&session.settings);
    let result = cmd::run(command, &session, &mut output);
    // Flush even after an error, so that earlier output is not lost.
    result.and(output.flush())
}
