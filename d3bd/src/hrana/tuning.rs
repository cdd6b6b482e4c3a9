//! Tuning PRAGMAs such as `cache_size` and `journal_mode`. They have no effect, but a stream remembers their values, because
//! drivers and frameworks read them back.

use std::collections::BTreeMap;

use d3b::Value;
use d3b::sql::pragma::{self, NO_OPERATION, Pragma, PragmaRule};
use serde::{Deserialize, Serialize};

const NUMBERS: [&str; 7] = [
    "analysis_limit",
    "cache_size",
    "journal_size_limit",
    "mmap_size",
    "soft_heap_limit",
    "threads",
    "wal_autocheckpoint",
];
const FLAGS: [&str; 5] =
    ["automatic_index", "cell_size_check", "checkpoint_fullfsync", "fullfsync", "read_uncommitted"];

/// The names of a setting's values, in numerical order. `journal_mode` starts with its default.
fn keywords(name: &str) -> &'static [&'static str] {
    match name {
        "journal_mode" => &["wal", "delete", "truncate", "persist", "memory", "off"],
        "synchronous" => &["off", "normal", "full", "extra"],
        "temp_store" => &["default", "file", "memory"],
        _ => &[],
    }
}

/// The values that a stream has set, by PRAGMA name.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Tuning(BTreeMap<String, i64>);

impl Tuning {
    pub fn covers(name: &str) -> bool {
        NUMBERS.contains(&name) || FLAGS.contains(&name) || !keywords(name).is_empty()
    }

    /// Runs a PRAGMA, and returns its result if it has one. An invalid value changes nothing.
    pub fn apply(&mut self, pragma: &Pragma) -> Option<Value> {
        let name = pragma.name.as_str();
        if let Some(number) = pragma.value.as_deref().and_then(|value| parse(name, value)) {
            self.0.insert(name.to_owned(), number);
        }
        if pragma.substitute().as_deref() == Some(NO_OPERATION) {
            return None;
        }
        let Some(PragmaRule::Setting(default)) = pragma::rule(name) else { return None };
        let number = self.0.get(name).copied().unwrap_or_else(|| default.parse().unwrap_or(0));
        if name == "journal_mode" {
            return keywords(name).get(usize::try_from(number).ok()?).map(|mode| Value::Text((*mode).to_owned()));
        }
        Some(Value::Integer(number))
    }
}

fn parse(name: &str, value: &str) -> Option<i64> {
    if FLAGS.contains(&name) {
        return Some(pragma::is_true(value).into());
    }
    let keywords = keywords(name);
    if keywords.is_empty() {
        return value.parse().ok();
    }
    let is_match = |(number, keyword): &(i64, &&str)| {
        value.eq_ignore_ascii_case(keyword) || name != "journal_mode" && value.parse() == Ok(*number)
    };
    (0..).zip(keywords).find(is_match).map(|(number, _)| number)
}
