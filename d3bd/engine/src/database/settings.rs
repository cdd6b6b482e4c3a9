//! A database's replicated settings.

use d3b::api::DatabaseSettings;
use d3b::{NamedTimeZone, SettingsChange, StatementResult, TimeZone};
use d3b_sqlite::error::sqlite_failure;
use rusqlite::types::ValueRef;
use serde::{Deserialize, Serialize};

use crate::database::{Database, InternalSql as _};

/// The contents of `sqlite_d3b_settings`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Settings {
    /// Whether a plain `BEGIN` means `BEGIN CONCURRENT`.
    pub begin_concurrent: bool,
    time_zone: Option<NamedTimeZone>,
}

impl Settings {
    /// Decodes the result of `(SELECT settings FROM sqlite_d3b_settings)`.
    pub fn decode(value: ValueRef<'_>) -> rusqlite::Result<Settings> {
        let settings = value.as_blob_or_null()?.map_or_else(|| Ok(Settings::default()), postcard::from_bytes);
        settings.map_err(|_| sqlite_failure(rusqlite::ffi::SQLITE_CORRUPT, None))
    }

    /// The time zone of statements that have none.
    pub fn time_zone(&self) -> Option<&TimeZone> {
        self.time_zone.as_ref().map(|zone| &zone.rules)
    }

    pub fn describe(&self) -> DatabaseSettings {
        let time_zone = self.time_zone.as_ref().map(|zone| zone.name.clone());
        DatabaseSettings { begin_concurrent: self.begin_concurrent, time_zone }
    }
}

/// Changes the settings. Returns the operation's result, and a description of its effect for the fingerprint.
pub(crate) fn change(database: &mut Database, change: &SettingsChange) -> rusqlite::Result<(StatementResult, String)> {
    let settings = Settings {
        begin_concurrent: change.begin_concurrent.unwrap_or(database.settings.begin_concurrent),
        time_zone: change.time_zone.as_ref().unwrap_or(&database.settings.time_zone).clone(),
    };
    let bytes = postcard::to_vec(&settings).expect("settings are serializable");
    database.own("/*d3b*/REPLACE INTO sqlite_d3b_settings VALUES(1, ?)")?.execute([&bytes])?;
    database.settings = settings;
    Ok((database.settings.describe().into_result(), format!("settings {}", d3b::Digest::of(&bytes))))
}
