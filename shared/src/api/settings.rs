//! `/v1/db/{db}/settings`.

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};

use crate::{OperationResult, StatementResult, Value};

/// Response of `GET` and `PUT /v1/db/{db}/settings`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DatabaseSettings {
    /// Whether a plain `BEGIN` means `BEGIN CONCURRENT`.
    pub begin_concurrent: bool,
    /// The time zone of the `localtime` and `utc` modifiers, which fail without one. Linked programs use their own.
    pub time_zone: Option<String>,
}

impl DatabaseSettings {
    /// Returns the result of the operation that has produced these settings.
    pub fn into_result(self) -> StatementResult {
        let row = vec![Value::Integer(self.begin_concurrent.into()), self.time_zone.map_or(Value::Null, Value::Text)];
        StatementResult { rows: vec![row], ..StatementResult::default() }
    }

    /// Reverses [`DatabaseSettings::into_result`]. Returns `None` for any other result.
    pub fn from_result(result: &OperationResult) -> Option<DatabaseSettings> {
        let OperationResult::Results(results) = result else { return None };
        let [Value::Integer(concurrent), zone] = &results.first()?.rows.first()?[..] else { return None };
        let time_zone = if let Value::Text(name) = zone { Some(name.clone()) } else { None };
        Some(DatabaseSettings { begin_concurrent: *concurrent != 0, time_zone })
    }
}

/// Body of `PUT /v1/db/{db}/settings`. A setting that is omitted keeps its value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SettingsRequest {
    /// Whether a plain `BEGIN` means `BEGIN CONCURRENT`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub begin_concurrent: Option<bool>,
    /// An IANA name, such as `Europe/Berlin`, or `null` for no time zone.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    pub time_zone: Option<Option<String>>,
}

fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}
