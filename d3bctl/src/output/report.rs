//! Error reporting.

use std::error::Error as _;
use std::process::ExitCode;

use d3b::client::ClientError;

use crate::cli::Globals;
use crate::error::{CliError, EXIT_PIPE};
use crate::session::print_error;

/// Reports a program's error, if any, and returns its exit code.
pub fn finish(result: Result<(), CliError>, globals: &Globals) -> ExitCode {
    let Err(error) = result else { return ExitCode::SUCCESS };
    let code = error.exit_code();
    // Stay silent when a reader such as head(1) closes the pipe.
    if code != EXIT_PIPE {
        report(&error, globals);
    }
    ExitCode::from(code)
}

/// Prints an error with its server code (if any), cause, location and hints.
pub fn report(error: &CliError, globals: &Globals) {
    let mut cause = String::new();
    let mut excerpts = String::new();
    let mut hints = Vec::new();
    let mut innermost = error;
    while let CliError::At { location, error } = innermost {
        cause.push_str(&location.name);
        excerpts.extend(location.excerpt.iter().map(|excerpt| format!("\n{excerpt}")));
        hints.extend(location.suggestion.iter().map(|name| format!("did you mean {name}?")));
        innermost = error;
    }
    cause.push_str(&innermost.to_string());
    let sources = std::iter::successors(innermost.source(), |&source| source.source());
    cause.extend(sources.map(|source| format!(": {source}")));
    let mut code = String::new();
    if let CliError::Client(ClientError::ApiError { endpoint, error: api_error }) = innermost {
        code = format!("[{}]", api_error.code);
        if globals.verbose {
            let request = api_error.request_id.as_deref().unwrap_or("unknown");
            cause.push_str(&format!(" (request {request} at {endpoint})"));
        }
    }
    let color = globals.colors(std::io::stderr());
    let bold = |style: &str, word: String| if color { format!("\x1b[{style}m{word}\x1b[0m") } else { word };
    print_error(&format!("{} {cause}{excerpts}", bold("1;31", format!("error{code}:"))));
    hints.extend(innermost.hint());
    for hint in hints {
        print_error(&format!("{} {hint}", bold("1", "hint:".to_owned())));
    }
}
