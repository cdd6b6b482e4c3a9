//! Argument parsing for shell commands.

use std::path::PathBuf;

use crate::error::{Result, rejected};

/// Splits a command line into words, honoring quotes.
pub(super) fn words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut rest = line.trim_start();
    while let Some(first) = rest.chars().next() {
        let quote = Some(first).filter(|first| matches!(first, '\'' | '"'));
        let inner = if quote.is_some() { &rest[1..] } else { rest };
        let ends = |c: char| quote.map_or(c.is_whitespace(), |quote| c == quote);
        let (word, after) = inner.split_once(ends).unwrap_or((inner, ""));
        words.push(word.to_owned());
        rest = after.trim_start();
    }
    words
}

pub(super) fn on_or_off(word: &str) -> Result<bool> {
    match word.to_lowercase().as_str() {
        "on" | "1" | "yes" | "true" => Ok(true),
        "off" | "0" | "no" | "false" => Ok(false),
        _ => Err(rejected(format!("expected on or off, not {word}"))),
    }
}

/// Converts an argument to a path, removing quotes and expanding `~/`.
pub(super) fn path(word: &str) -> PathBuf {
    let word = ['\'', '"'].iter().find_map(|quote| word.strip_prefix(*quote)?.strip_suffix(*quote)).unwrap_or(word);
    let in_home = word.strip_prefix("~/").zip(std::env::home_dir());
    in_home.map_or_else(|| word.into(), |(rest, home)| home.join(rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_keep_spaces_together() {
        assert_eq!(words(".import 'a b.csv'  t "), [".import", "a b.csv", "t"]);
        assert_eq!(words(".open \"it's\""), [".open", "it's"]);
        assert_eq!(words(".x 'open"), [".x", "open"]);
    }
}
