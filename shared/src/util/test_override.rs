//! Environment variables with which tests override built-in constants.

use std::str::FromStr;

/// Returns the parsed value of an environment variable. Always `None` in builds without debug assertions.
pub fn test_override<T: FromStr>(variable: &str) -> Option<T> {
    if cfg!(debug_assertions) { std::env::var(variable).ok()?.parse().ok() } else { None }
}
