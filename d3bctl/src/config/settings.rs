//! Validated global options and their defaults.

use std::io::IsTerminal as _;
use std::time::Duration;

use d3b::client::Endpoint;
use d3b::marker::parse_endpoints;
use d3b::tls::{ClientTls, IdentityFiles};

use crate::cli::{Globals, ReadLevel};
use crate::config::credentials::Credentials;
use crate::error::{Exit, Result, usage};

/// The default for `--timeout`.
pub const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// Validated global options. See [`Globals`] for their descriptions.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The raw options, for those that need no validation.
    pub flags: Globals,
    /// Never empty.
    pub endpoints: Vec<Endpoint>,
    pub tls: ClientTls,
    /// `None` for clusters without accounts.
    pub credentials: Option<Credentials>,
    pub level: ReadLevel,
    /// Whether standard error is a terminal.
    pub interactive: bool,
}

impl Settings {
    /// Builds settings without credentials. Never prompts.
    ///
    /// # Errors
    ///
    /// Returns a usage error for invalid or conflicting options, or unusable TLS files.
    pub fn anonymous(globals: &Globals) -> Result<Settings> {
        let mut endpoints = parse_endpoints(globals.endpoints.iter().map(String::as_str)).map_err(usage)?;
        if endpoints.is_empty() {
            endpoints.push("http://127.0.0.1:8055".parse().expect("the default endpoint is valid"));
        }
        let [ca, certificate, key] = [&globals.ca, &globals.cert, &globals.key].map(Option::as_deref);
        if key.is_some() && certificate.is_none() {
            return Err(usage("--key requires --cert; for a backup encryption key, use --key-file"));
        }
        let identity = certificate.map(|certificate| IdentityFiles { certificate, key: key.unwrap_or(certificate) });
        let implied = if globals.slot.is_some() { ReadLevel::AtLeast } else { ReadLevel::Linearizable };
        let level = globals.level.unwrap_or(implied);
        if level == ReadLevel::AtLeast && globals.slot.is_none() {
            let hint = "use the slot from a write's response";
            return Err(Exit::Usage.with_hint("--level at-least requires --slot", hint));
        }
        if level != ReadLevel::AtLeast && globals.slot.is_some() {
            return Err(usage("--slot requires --level at-least"));
        }
        Ok(Settings {
            flags: globals.clone(),
            endpoints,
            tls: ClientTls::read(ca, identity).map_err(usage)?,
            credentials: None,
            level,
            interactive: std::io::stderr().is_terminal(),
        })
    }

    /// Returns the request timeout.
    pub fn wait(&self) -> Duration {
        self.wait_or(TIMEOUT_DEFAULT)
    }

    /// Returns the value of `--timeout`, or `default`.
    pub fn wait_or(&self, default: Duration) -> Duration {
        self.flags.timeout.unwrap_or(default)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::error::CliError;

    fn settings(line: &[&str]) -> Result<Settings, CliError> {
        let line = [&["d3bctl", "list"], line].concat();
        Settings::anonymous(&crate::cli::Cli::try_parse_from(line).unwrap().globals)
    }

    #[test]
    fn preserves_endpoint_order() {
        let settings = settings(&["-e", "127.0.0.1:1, http://h:2/,[::1]"]).unwrap();
        let endpoints: Vec<&str> = settings.endpoints.iter().map(Endpoint::as_str).collect();
        assert_eq!(endpoints, ["http://127.0.0.1:1", "http://h:2", "http://[::1]:8055"]);
    }

    #[test]
    fn slot_implies_level_at_least() {
        assert_eq!(settings(&["--slot", "7"]).unwrap().level, ReadLevel::AtLeast);
        assert_eq!(settings(&["--slot", "7", "--level", "at-least"]).unwrap().level, ReadLevel::AtLeast);
        assert_eq!(settings(&[]).unwrap().level, ReadLevel::Linearizable);
        let error = settings(&["--level", "at-least"]).unwrap_err();
        assert_eq!((error.exit_code(), error.to_string().as_str()), (2, "--level at-least requires --slot"));
        let error = settings(&["--level", "stale", "--slot", "7"]).unwrap_err();
        assert_eq!((error.exit_code(), error.to_string().as_str()), (2, "--slot requires --level at-least"));
    }
}
