//! Quotas on the [size](crate::database::size) of a database and on its [requests](Limits), stored in a catalogue table.
//!
//! A quota belongs to a name, so it outlasts a replacement of the database. After a crash the catalogue may be ahead of
//! the other databases, and their entries must get the same quota as before. The table therefore keeps earlier settings.

use d3b::api::limits::{Access, LimitKind, Limits};
use d3b::api::usage::QuotaSetting;
use d3b::{Code, DatabaseName, Rejection, Slot};
use d3b_sqlite::error::OperationError;
use foldhash::HashMap;
use rusqlite::{Connection, params};

use crate::database::{Database, InternalSql};
use crate::entry::Entry;

/// The `name` of the cluster default. No database has an empty name.
pub(crate) const DEFAULT: &str = "";

/// The `value` of [`QuotaSetting::Unlimited`]. [`QuotaSetting::Default`] is NULL.
const UNLIMITED: i64 = -1;

/// A setting is removed once this many later ones are older than [`RETAINED_MS`].
const RETAINED_COUNT: u32 = 100;
const RETAINED_MS: u64 = 30 * 24 * 3_600_000;

/// Capacity of the [`QuotaCache`]. It is cleared when full.
const CACHED_MAX: usize = 16 * 1024;

/// Sets a quota of a database, or the cluster default. The caller authorizes the change.
pub(crate) fn change(
    catalogue: &Database,
    entry: Entry<'_>,
    db: Option<&DatabaseName>,
    kind: LimitKind,
    setting: QuotaSetting,
) -> Result<(), OperationError> {
    if let Some(db) = db {
        if db.is_catalogue() {
            return Err(Rejection::new(Code::StatementDenied, "the catalogue has no quota").into());
        }
        super::live(catalogue, db)?.ok_or_else(|| super::not_found(db))?;
    }
    let value = match setting {
        QuotaSetting::Default => None,
        QuotaSetting::Unlimited => Some(UNLIMITED),
        QuotaSetting::AtMost(value) => Some(i64::try_from(value).unwrap_or(i64::MAX)),
    };
    Ok(store(catalogue, entry, kind, db.map_or(DEFAULT, DatabaseName::as_str), value)?)
}

/// Removes the quota of a name that no longer has a database. Call it only if the author could have removed it anyway.
/// Otherwise an owner could shed its quota by dropping its database and creating it again.
pub(crate) fn release(catalogue: &Database, entry: Entry<'_>, db: &DatabaseName) -> rusqlite::Result<()> {
    LimitKind::ALL.into_iter().try_for_each(|kind| store(catalogue, entry, kind, db.as_str(), None))
}

/// Gives a branch or a renamed database the quota that its source had at log time `time_ms`. A quota that was left on the name `to`
/// takes precedence if it is smaller, for the same reason as in [`release`].
pub(crate) fn inherit(
    catalogue: &Database,
    entry: Entry<'_>,
    from: &DatabaseName,
    time_ms: u64,
    to: &DatabaseName,
) -> rusqlite::Result<()> {
    let sql = "/*d3b*/SELECT value FROM sqlite_d3b_quotas WHERE kind = ? AND name = ? AND time_ms <= ? \
               ORDER BY slot DESC LIMIT 1";
    LimitKind::ALL.into_iter().try_for_each(|kind| {
        let source = catalogue.find(sql, params![kind as u8, from.as_str(), time_ms], |row| row.get(0))?.flatten();
        store(catalogue, entry, kind, to.as_str(), inherited(catalogue, kind, source, to)?)
    })
}

/// Returns the setting that [`inherit`] chooses, given that of the source.
fn inherited(
    catalogue: &impl InternalSql,
    kind: LimitKind,
    source: Option<i64>,
    to: &DatabaseName,
) -> rusqlite::Result<Option<i64>> {
    let own = stored(catalogue, kind, to.as_str())?;
    let source_limit = limit(source.or(stored(catalogue, kind, DEFAULT)?));
    let is_smaller = limit(own).is_some_and(|own| source_limit.is_none_or(|source| own < source));
    Ok(if is_smaller { own } else { source })
}

/// Returns the limit that `to` would [`inherit`] now.
pub(crate) fn inherited_limit(
    catalogue: &impl InternalSql,
    kind: LimitKind,
    from: &DatabaseName,
    to: &DatabaseName,
) -> rusqlite::Result<Option<u64>> {
    let setting = inherited(catalogue, kind, stored(catalogue, kind, from.as_str())?, to)?;
    Ok(limit(setting.or(stored(catalogue, kind, DEFAULT)?)))
}

/// Copies the quotas of a backup's catalogue.
pub(crate) fn restore(from: &Connection, to: &Database, entry: Entry<'_>) -> Result<(), OperationError> {
    let malformed = || Rejection::new(Code::NotADatabase, "the backup's quotas are malformed");
    let mut select = from
        .prepare("SELECT name, value, max(slot) FROM sqlite_d3b_quotas WHERE kind = ? GROUP BY name ORDER BY name")?;
    for kind in LimitKind::ALL {
        let mut rows = select.query([kind as u8])?;
        while let Some(row) = rows.next()? {
            let (Ok(name), Ok(value)) = (row.get::<_, String>(0), row.get(1)) else { return Err(malformed().into()) };
            store(to, entry, kind, &name, value)?;
        }
    }
    Ok(())
}

fn stored(catalogue: &impl InternalSql, kind: LimitKind, name: &str) -> rusqlite::Result<Option<i64>> {
    let sql = "/*d3b*/SELECT value FROM sqlite_d3b_quotas WHERE kind = ? AND name = ? ORDER BY slot DESC LIMIT 1";
    Ok(catalogue.find(sql, params![kind as u8, name], |row| row.get(0))?.flatten())
}

fn store(
    catalogue: &Database,
    entry: Entry<'_>,
    kind: LimitKind,
    name: &str,
    value: Option<i64>,
) -> rusqlite::Result<()> {
    if stored(catalogue, kind, name)? == value {
        return Ok(());
    }
    let sql = "/*d3b*/INSERT OR REPLACE INTO sqlite_d3b_quotas(kind, name, slot, time_ms, value) VALUES(?, ?, ?, ?, ?)";
    catalogue.own(sql)?.execute(params![kind as u8, name, entry.slot.0, entry.time_ms, value])?;
    let sql = "/*d3b*/DELETE FROM sqlite_d3b_quotas WHERE kind = ?1 AND name = ?2 AND slot <= (SELECT slot \
               FROM sqlite_d3b_quotas WHERE kind = ?1 AND name = ?2 AND time_ms < ?3 ORDER BY slot DESC LIMIT 1 OFFSET ?4)";
    let before_ms = entry.time_ms.saturating_sub(RETAINED_MS);
    catalogue.own(sql)?.execute(params![kind as u8, name, before_ms, RETAINED_COUNT]).map(drop)
}

fn limit(value: Option<i64>) -> Option<u64> {
    value?.try_into().ok()
}

/// Returns a limit of a name, and whether it follows the cluster default.
pub(crate) fn current(
    catalogue: &impl InternalSql,
    kind: LimitKind,
    name: &str,
) -> rusqlite::Result<(Option<u64>, bool)> {
    match stored(catalogue, kind, name)? {
        None => Ok((limit(stored(catalogue, kind, DEFAULT)?), true)),
        own => Ok((limit(own), false)),
    }
}

/// Returns the limits on the requests for a name.
pub(crate) fn limits(catalogue: &impl InternalSql, name: &str) -> rusqlite::Result<Limits> {
    let get = |kind| current(catalogue, kind, name).map(|(limit, _)| limit);
    Ok(Limits {
        access: Access::from_limit(get(LimitKind::Access)?),
        timeout_ms: get(LimitKind::TimeoutMs)?,
        concurrency: get(LimitKind::Concurrency)?,
        rate: get(LimitKind::Rate)?,
    })
}

/// Whether any of those limits has been set.
pub(crate) fn has_limits(catalogue: &impl InternalSql) -> rusqlite::Result<bool> {
    catalogue.own("/*d3b*/SELECT 1 FROM sqlite_d3b_quotas WHERE kind > ?")?.exists([LimitKind::Size as u8])
}

/// The settings of one name, in slot order.
#[derive(Debug, Default)]
struct QuotaHistory(Vec<(Slot, Option<i64>)>);

impl QuotaHistory {
    /// Loads the settings of a database, or of the cluster default.
    fn load(catalogue: &Database, kind: LimitKind, name: &str) -> rusqlite::Result<QuotaHistory> {
        let sql = "/*d3b*/SELECT slot, value FROM sqlite_d3b_quotas WHERE kind = ? AND name = ? ORDER BY slot";
        catalogue.list(sql, params![kind as u8, name], |row| Ok((Slot(row.get(0)?), row.get(1)?))).map(QuotaHistory)
    }

    /// Returns the limit for the entry at `slot`.
    fn limit_at(&self, slot: Slot, default: &QuotaHistory) -> Option<u64> {
        let value = |history: &QuotaHistory| history.0.iter().rfind(|(set_at, _)| *set_at < slot)?.1;
        limit(value(self).or_else(|| value(default)))
    }
}

/// Finds one kind of quota for each entry. It must be replaced after every catalogue change.
pub(crate) struct QuotaCache {
    kind: LimitKind,
    /// The cluster default, and whether any database has had a quota of its own.
    cluster: Option<(QuotaHistory, bool)>,
    databases: HashMap<DatabaseName, QuotaHistory>,
}

impl QuotaCache {
    pub fn new(kind: LimitKind) -> QuotaCache {
        QuotaCache { kind, cluster: None, databases: HashMap::default() }
    }

    /// Returns the limit for an entry. The catalogue must have applied the earlier entries that affect `db`.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn limit_at(&mut self, catalogue: &Database, db: &DatabaseName, slot: Slot) -> rusqlite::Result<Option<u64>> {
        let (default, has_others) = match &mut self.cluster {
            Some(cluster) => cluster,
            unknown @ None => {
                let sql = "/*d3b*/SELECT 1 FROM sqlite_d3b_quotas WHERE kind = ? AND name > ''";
                let has_others = catalogue.own(sql)?.exists([self.kind as u8])?;
                unknown.insert((QuotaHistory::load(catalogue, self.kind, DEFAULT)?, has_others))
            }
        };
        if !*has_others {
            return Ok(QuotaHistory::default().limit_at(slot, default));
        }
        if let Some(history) = self.databases.get(db) {
            return Ok(history.limit_at(slot, default));
        }
        if self.databases.len() >= CACHED_MAX {
            self.databases.clear();
        }
        let history = QuotaHistory::load(catalogue, self.kind, db.as_str())?;
        Ok(self.databases.entry(db.clone()).or_insert(history).limit_at(slot, default))
    }
}
