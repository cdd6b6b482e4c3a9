//! A model of idempotency keys and serials: a request is executed once, no matter how often it is sent within 24 hours.

use std::collections::{HashMap, HashSet};

use d3b::{
    CatalogueChange, CatalogueOperation, Code, DatabaseId, DatabaseName, IdempotencyKey, Operation, OperationResult,
    Outcome, Slot, command,
};

use super::log::LogBuilder;
use crate::database::keys::requests::{KEY_AGE_MAX_MS, KEY_AHEAD_MAX_MS, name_was_unused};

/// The last request with a key.
#[derive(Clone)]
struct Known {
    database: DatabaseName,
    request: d3b::Digest,
    slot: Slot,
    time_ms: u64,
    outcome: Outcome,
}

/// Compares every outcome in a log with the model.
///
/// # Errors
///
/// Describes the first outcome that differs.
pub(crate) fn check(builder: &LogBuilder<'_>) -> Result<(), String> {
    let mut keys: HashMap<DatabaseId, HashMap<IdempotencyKey, Known>> = HashMap::new();
    let mut in_catalogue: HashMap<DatabaseName, HashMap<IdempotencyKey, Known>> = HashMap::new();
    let mut latest: HashMap<DatabaseName, DatabaseId> = HashMap::new();
    let mut refused: HashMap<DatabaseName, HashMap<IdempotencyKey, Known>> = HashMap::new();
    let mut numbers = HashSet::new();
    let mut oldest = 0;
    for (entry, applied) in builder.lab.log.iter().zip(&builder.applied) {
        let Some(Ok(command)) = entry.command.as_deref().map(command::decode) else { continue };
        if let Some(serial) = command.serial {
            let repeated = serial.number < oldest || !numbers.insert(serial.number);
            oldest = oldest.max(serial.oldest);
            expect(applied.slot, applied.outcome.is_none() == repeated, "a write without a key")?;
            continue;
        }
        let Some(outcome) = applied.outcome.clone() else { return Err(format!("slot {} has no outcome", entry.slot)) };
        let keyed = command.keyed;
        let known = match applied.database.filter(|id| *id != DatabaseId::catalogue()) {
            Some(id) => keys.entry(id).or_default(),
            None => in_catalogue.entry(keyed.operation.key_scope()).or_default(),
        };
        let is_valid = |known: &Known| entry.time_ms <= known.time_ms + KEY_AGE_MAX_MS + KEY_AHEAD_MAX_MS;
        let found = known.get(&keyed.key).filter(|found| is_valid(found));
        let executed = match found {
            Some(found) if found.request != keyed.request => {
                expect(applied.slot, outcome.as_ref().is_err_and(|it| it.code == Code::KeyReused), "a reused key")?;
                false
            }
            Some(found) => {
                expect(
                    applied.slot,
                    applied.executed_at == found.slot && (outcome == found.outcome || is_omitted(&outcome)),
                    "a retried request",
                )?;
                false
            }
            // An old key that was never used may be either executed or rejected.
            None if is_old(&keyed.key, entry.time_ms)
                && !known.contains_key(&keyed.key)
                && outcome.as_ref().is_err_and(|it| it.code == Code::KeyExpired) =>
            {
                false
            }
            None if is_ahead(&keyed.key, entry.time_ms)
                || is_old(&keyed.key, entry.time_ms) && known.contains_key(&keyed.key) =>
            {
                expect(
                    applied.slot,
                    outcome.as_ref().is_err_and(|it| it.code == Code::KeyExpired),
                    "an expired or future key",
                )?;
                false
            }
            None => {
                expect(applied.slot, applied.executed_at == applied.slot, "a new request")?;
                true
            }
        };
        if let Operation::Database(db, _) = &keyed.operation
            && applied.database.is_none()
            && found.is_none_or(|first| first.database != *db)
            && outcome.as_ref().is_err_and(|it| it.effect == d3b::Effect::None)
        {
            let outcome = Err(name_was_unused(db));
            let write = Known {
                database: keyed.operation.database(),
                request: keyed.request,
                slot: entry.slot,
                time_ms: entry.time_ms,
                outcome,
            };
            refused.entry(db.clone()).or_default().insert(keyed.key.clone(), write);
        }
        if !executed {
            continue;
        }
        let now = Known {
            database: keyed.operation.database(),
            request: keyed.request,
            slot: entry.slot,
            time_ms: entry.time_ms,
            outcome: outcome.clone(),
        };
        known.insert(keyed.key, now);
        let Some((name, id)) = created(&keyed.operation, &outcome, entry.slot) else { continue };
        // A new database inherits the keys of the last one with its name, and those of writes while the name was unused.
        let mut inherited =
            latest.insert(name.clone(), id).and_then(|before| keys.get(&before).cloned()).unwrap_or_default();
        // Expired keys survive a replacement, but not a drop.
        let is_replacement = matches!(outcome, Ok(OperationResult::Catalogue { replaced: true, .. }));
        inherited.retain(|_, known| is_replacement || is_valid(known));
        for (key, write) in refused.remove(&name).into_iter().flatten().filter(|(_, write)| is_valid(write)) {
            if !inherited.get(&key).is_some_and(|earlier| is_valid(earlier) && earlier.outcome != write.outcome) {
                inherited.insert(key, write);
            }
        }
        keys.insert(id, inherited);
    }
    Ok(())
}

/// Whether the outcome was too large to store, or belonged to a database that has since been dropped.
pub(crate) fn is_omitted(outcome: &Outcome) -> bool {
    outcome.as_ref().is_err_and(|rejection| {
        rejection.detail.contains("too large to store")
            || rejection.detail.ends_with("has since been dropped or replaced")
    })
}

fn expect(slot: Slot, holds: bool, what: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(format!("slot {slot}: the outcome of {what} does not match the model")) }
}

fn is_old(key: &IdempotencyKey, now_ms: u64) -> bool {
    key.uuid_v7_time_ms().is_some_and(|key_ms| key_ms + KEY_AGE_MAX_MS < now_ms)
}

fn is_ahead(key: &IdempotencyKey, now_ms: u64) -> bool {
    key.uuid_v7_time_ms().is_some_and(|key_ms| key_ms > now_ms + KEY_AHEAD_MAX_MS)
}

/// The database that an operation has created, if any.
fn created(operation: &Operation, outcome: &Outcome, slot: Slot) -> Option<(DatabaseName, DatabaseId)> {
    Some(match (operation, outcome) {
        (
            Operation::Catalogue(CatalogueOperation::Databases(CatalogueChange::Upload { name, .. })),
            Ok(OperationResult::Catalogue { id, .. }),
        ) => (name.clone(), *id),
        (
            Operation::Catalogue(CatalogueOperation::Databases(CatalogueChange::RawUpload {
                statement, file_id, ..
            })),
            Ok(_),
        ) => {
            let name = statement.sql.split('\'').nth(1).and_then(|name| DatabaseName::new(name).ok());
            let name = name.expect("the generator writes the name first");
            let id = DatabaseId::derive(&name, &format!("{}\0{slot}", file_id.as_str()));
            (name, id)
        }
        _ => return None,
    })
}
