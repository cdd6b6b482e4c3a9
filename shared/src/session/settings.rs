//! The PRAGMAs that belong to a session. [`crate::sql::pragma`] lists how d3b handles all of them.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::sql::pragma::{self, NO_OPERATION, Pragma, PragmaRule, TuningValues, is_true};
use crate::sql::{StatementInfo, quoted_text, significant_tokens};
use crate::{StatementResult, Value};

/// Maximum length of [`Settings::assignments`], with separators.
pub const ASSIGNMENTS_BYTES_MAX: usize = 2_048;

/// A boolean PRAGMA that changes what later statements do. Only [`Flag::ForeignKeys`] is on by default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Flag {
    /// Cannot be changed inside a transaction.
    ForeignKeys,
    /// Is reset when a transaction ends.
    DeferForeignKeys,
    /// Is set by dumps that contain virtual tables.
    WritableSchema,
    /// Skips CHECK constraints.
    IgnoreCheckConstraints,
    /// Keeps `ALTER TABLE RENAME` from rewriting references.
    LegacyAlterTable,
    /// Lets a trigger fire itself.
    RecursiveTriggers,
    /// Rejects writes. The session enforces it, not SQLite.
    QueryOnly,
    /// Cannot be queried, and only a Hrana stream can turn it on.
    CaseSensitiveLike,
}

impl Flag {
    /// The flags that a transaction or script passes on to SQLite by running their PRAGMA.
    pub const SWITCHES: [Flag; 5] = [
        Flag::DeferForeignKeys,
        Flag::WritableSchema,
        Flag::IgnoreCheckConstraints,
        Flag::LegacyAlterTable,
        Flag::RecursiveTriggers,
    ];

    fn all() -> impl Iterator<Item = Flag> {
        [Flag::ForeignKeys, Flag::QueryOnly, Flag::CaseSensitiveLike].into_iter().chain(Flag::SWITCHES)
    }

    /// The name of the PRAGMA.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// A PRAGMA whose value a session remembers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Setting {
    /// It changes what later statements do.
    Flag(Flag),
    /// `busy_timeout`, in milliseconds.
    BusyTimeout,
    /// It has no effect, but drivers and frameworks read it back.
    Tuning(&'static str, TuningValues),
}

impl Setting {
    /// Returns the setting that a statement sets or queries.
    pub fn of(statement: &StatementInfo) -> Option<Setting> {
        let name = &statement.pragma()?.name;
        match pragma::PRAGMAS.iter().find(|(known, _)| known == name)? {
            (name, PragmaRule::Setting(_, Some(values))) => Some(Setting::Tuning(name, *values)),
            _ => Flag::all().map(Setting::Flag).chain([Setting::BusyTimeout]).find(|setting| setting.name() == name),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Setting::Flag(flag) => flag.name(),
            Setting::BusyTimeout => "busy_timeout",
            Setting::Tuning(name, _) => name,
        }
    }

    /// Returns `None` for an invalid value, which changes nothing.
    fn parse(self, value: &str) -> Option<i64> {
        let index =
            |keywords: &[&str]| (0..).zip(keywords).find(|(_, it)| value.eq_ignore_ascii_case(it)).map(|it| it.0);
        match self {
            Setting::Flag(_) | Setting::Tuning(_, TuningValues::Boolean) => Some(is_true(value).into()),
            // As in SQLite, a negative or malformed value means 0.
            Setting::BusyTimeout => Some(value.parse::<u32>().unwrap_or(0).into()),
            Setting::Tuning(_, TuningValues::Integer) => value.parse().ok(),
            Setting::Tuning(_, TuningValues::Keyword(keywords)) => index(keywords),
            Setting::Tuning(_, TuningValues::Level(levels)) => {
                index(levels).or(value.parse::<u8>().ok().filter(|it| usize::from(*it) < levels.len()).map(i64::from))
            }
        }
    }
}

/// The values that a client has set.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Settings {
    /// By PRAGMA name.
    values: BTreeMap<String, i64>,
    /// What `PRAGMA busy_timeout` returns until it is set.
    #[serde(skip)]
    pub default_busy_timeout: Duration,
}

impl Settings {
    /// Whether a flag is on.
    pub fn is_on(&self, flag: Flag) -> bool {
        self.values.get(flag.name()).map_or(flag == Flag::ForeignKeys, |value| *value != 0)
    }

    /// Whether every flag has its default value, so that a statement can run without the session.
    pub fn has_default_flags(&self) -> bool {
        self.values.is_empty() || self.changed_flags().next().is_none()
    }

    /// Whether a statement may read a changed flag as a table, such as `pragma_foreign_keys`. It must then run in a
    /// transaction, because read connections have the default flags.
    pub fn are_read_by(&self, sql: &str) -> bool {
        let names = significant_tokens(sql).map(|token| token.text.trim_matches(['"', '\'', '`', '[', ']']));
        let is_changed = |(prefix, name): (&str, &str)| {
            prefix.eq_ignore_ascii_case("pragma_")
                && self.changed_flags().any(|it| name.eq_ignore_ascii_case(it.name()))
        };
        !self.has_default_flags() && names.filter_map(|name| name.split_at_checked("pragma_".len())).any(is_changed)
    }

    fn changed_flags(&self) -> impl Iterator<Item = Flag> {
        Flag::all().filter(|flag| self.is_on(*flag) != (*flag == Flag::ForeignKeys))
    }

    /// How long a statement waits for the write lock, if the client has set that.
    pub fn busy_timeout(&self) -> Option<Duration> {
        self.values.get(Setting::BusyTimeout.name()).map(|ms| Duration::from_millis(ms.unsigned_abs()))
    }

    /// The statements that give a new transaction these settings. It gets [`Flag::ForeignKeys`] when it starts.
    pub fn transaction_setup(&self) -> Vec<String> {
        Flag::SWITCHES.into_iter().filter(|flag| self.is_on(*flag)).map(|flag| self.statement(flag)).collect()
    }

    /// The statements that give the session of a script these flags. They return no rows.
    pub fn script_setup(&self) -> Vec<String> {
        let differs = |flag: &Flag| if *flag == Flag::ForeignKeys { self.is_set(*flag) } else { self.is_on(*flag) };
        Flag::all().filter(differs).map(|flag| self.statement(flag)).collect()
    }

    fn statement(&self, flag: Flag) -> String {
        format!("PRAGMA {}={}", flag.name(), self.is_on(flag))
    }

    pub(super) fn is_set(&self, flag: Flag) -> bool {
        self.values.contains_key(flag.name())
    }

    /// Records a PRAGMA that assigns a valid value to a setting. Returns false for any other statement.
    pub fn follow(&mut self, statement: &StatementInfo) -> bool {
        let assignment = Setting::of(statement).and_then(|setting| {
            Some((setting.name().to_owned(), setting.parse(statement.pragma()?.value.as_deref()?)?))
        });
        assignment.map(|(name, value)| self.values.insert(name, value)).is_some()
    }

    /// Adds the values of `newer`, in place of any older ones.
    pub fn extend(&mut self, newer: Settings) {
        self.values.extend(newer.values);
    }

    /// The PRAGMAs that assign these values. Together, they have fewer than [`ASSIGNMENTS_BYTES_MAX`] bytes.
    pub fn assignments(&self) -> Vec<String> {
        let assignment = |(name, value): (&String, &i64)| match pragma::rule(name) {
            Some(PragmaRule::Setting(_, Some(TuningValues::Keyword(keywords)))) => {
                Some(format!("PRAGMA {name}={}", quoted_text(keywords.get(usize::try_from(*value).ok()?)?)))
            }
            _ => Some(format!("PRAGMA {name}={value}")),
        };
        self.values.iter().filter_map(assignment).collect()
    }

    /// Forgets the value of a flag.
    pub fn reset(&mut self, flag: Flag) {
        self.values.remove(flag.name());
    }

    /// The result of a PRAGMA that queries a setting, or sets one that is not a flag.
    pub(super) fn result(&self, setting: Setting, pragma: &Pragma) -> StatementResult {
        let name = setting.name();
        if setting == Setting::Flag(Flag::CaseSensitiveLike) || pragma.substitute().as_deref() == Some(NO_OPERATION) {
            return StatementResult::default();
        }
        let known = pragma.value.as_deref().and_then(|value| setting.parse(value)).or(self.values.get(name).copied());
        let (column, value) = match (setting, pragma::rule(name)) {
            (Setting::Flag(flag), _) => (name, Value::Integer(self.is_on(flag).into())),
            (Setting::BusyTimeout, _) => {
                ("timeout", Value::Integer(known.unwrap_or(self.default_busy_timeout.as_millis() as i64)))
            }
            (Setting::Tuning(_, TuningValues::Keyword(keywords)), _) => {
                let keyword = known.and_then(|index| keywords.get(usize::try_from(index).ok()?));
                (name, Value::Text((*keyword.unwrap_or(&keywords[0])).to_owned()))
            }
            (Setting::Tuning(..), Some(PragmaRule::Setting(default, _))) => {
                (name, Value::Integer(known.or(default.parse().ok()).unwrap_or(0)))
            }
            (Setting::Tuning(..), rule) => unreachable!("{name} is tuning, but has the rule {rule:?}"),
        };
        let columns = vec![column.to_owned()];
        StatementResult { columns, types: vec![String::new()], rows: vec![vec![value]], ..StatementResult::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn assignments_restore_every_setting() {
        let mut settings = Settings::default();
        for name in pragma::PRAGMAS.iter().map(|(name, _)| *name).chain(Flag::all().map(Flag::name)) {
            for value in ["4294967295", "-9223372036854775807", "'delete'", "memory"] {
                settings.follow(&StatementInfo::of(&format!("PRAGMA {name} = {value}")));
                let mut restored = Settings::default();
                assert!(settings.assignments().iter().all(|sql| restored.follow(&StatementInfo::of(sql))), "{name}");
                assert_eq!(restored, settings);
                assert!(settings.assignments().join(";").len() < ASSIGNMENTS_BYTES_MAX / 2);
            }
        }
        assert!(settings.values.len() > 20);
    }

    #[test]
    fn agrees_with_the_table_of_pragmas() {
        for (name, rule) in pragma::PRAGMAS {
            let is_switch = Flag::SWITCHES.iter().chain(&[Flag::ForeignKeys]).any(|flag| flag.name() == *name);
            assert_eq!(is_switch, *rule == PragmaRule::Switch, "{name}");
        }
    }
}
