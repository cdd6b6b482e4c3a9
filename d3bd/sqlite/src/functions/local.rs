//! Replacements for functions whose results would depend on the replica or on its process history.
//!
//! They replace the built-ins rather than being registered per connection, because SQLite prefers its built-ins in
//! internal statements such as those of ALTER TABLE.

use std::ffi::c_int;

use super::{CallError, FunctionCall, charge};
use crate::{random, vfs};

/// What `sqlite_version()` returns in an entry. Like the next two constants, it is part of the execution version and does
/// not follow the bundled SQLite: a transaction that has read it must still commit when a later build replays the log.
const VERSION: &str = "3.55.0";

/// What `sqlite_source_id()` returns in an entry.
const SOURCE_ID: &str = "2026-12-07 14:18:39 c63252be05c68d554991a6c822b67595ea358916c16f2c27d1c611000e56a985";

/// The compile options that an entry sees: those that describe SQL features and are the same on every platform.
const OPTIONS: &str = "DEFAULT_FOREIGN_KEYS ENABLE_API_ARMOR ENABLE_COLUMN_METADATA ENABLE_DBPAGE_VTAB \
    ENABLE_DBSTAT_VTAB ENABLE_FTS3 ENABLE_FTS3_PARENTHESIS ENABLE_FTS5 ENABLE_GEOPOLY ENABLE_MATH_FUNCTIONS \
    ENABLE_PERCENTILE ENABLE_PREUPDATE_HOOK ENABLE_RTREE ENABLE_STAT4 MAX_COLUMN=2000 MAX_COMPOUND_SELECT=500 \
    MAX_EXPR_DEPTH=1000 MAX_FUNCTION_ARG=1000 MAX_LIKE_PATTERN_LENGTH=50000 MAX_TRIGGER_DEPTH=1000 \
    MAX_VARIABLE_NUMBER=250000 SOUNDEX THREADSAFE=1 USE_URI";

/// Approximate cost of one byte of `randomblob()`, in bytes of copying.
const BYTES_PER_RANDOM: u64 = 6;

export! {
    d3b_random = uncharged(|call| call.set_integer(random::next().cast_signed()));
    d3b_randomblob = uncharged(|call| _ = call.report(random_blob(call)));
    d3b_permit_local -> c_int = uncharged(permit_local);
    d3b_permit_never -> c_int = uncharged(|call| deny(call, "this function is not available"));
    d3b_permit_version -> c_int = uncharged(describe_build(0, |call| call.set_text(VERSION.as_bytes())));
    d3b_permit_source_id -> c_int = uncharged(describe_build(0, |call| call.set_text(SOURCE_ID.as_bytes())));
    d3b_permit_option_used -> c_int = uncharged(describe_build(1, option_used));
    d3b_permit_option_get -> c_int = uncharged(describe_build(1, option_get));
}

/// `randomblob(length)`.
fn random_blob(call: &FunctionCall<'_>) -> Result<(), CallError> {
    let length = call.integer(0).max(1);
    let mut blob = call.buffer(usize::try_from(length).unwrap_or(usize::MAX))?;
    charge(length.unsigned_abs() * BYTES_PER_RANDOM)?;
    while blob.length < blob.size {
        blob.push(&random::next().to_le_bytes()[..size_of::<u64>().min(blob.size - blob.length)]);
    }
    blob.finish(call, false);
    Ok(())
}

/// Whether the current context belongs to an entry.
#[unsafe(no_mangle)]
extern "C" fn d3b_is_entry() -> c_int {
    c_int::from(vfs::is_entry())
}

/// Guards `fts5_source_id()`. Returns 1 if the built-in may proceed. The authorizer denies it in user statements, but
/// does not see CHECK constraints in an uploaded file.
fn permit_local(call: &FunctionCall<'_>) -> c_int {
    if !vfs::is_entry() {
        return 1;
    }
    deny(call, "this function's result differs between replicas, so it cannot be used in a write")
}

/// Fails a call as the authorizer would. Returns 0, so that the built-in does not proceed.
fn deny(call: &FunctionCall<'_>, message: &str) -> c_int {
    call.fail(message);
    // SAFETY: the context is valid during the call. ALTER TABLE discards the message, but keeps the code.
    unsafe { rusqlite::ffi::sqlite3_result_error_code(call.context, rusqlite::ffi::SQLITE_AUTH) };
    0
}

/// Returns a guard that runs `answer` in place of a built-in with `count` arguments while an entry is applied. The guard
/// returns 1 if the built-in may proceed.
fn describe_build(count: usize, answer: fn(&FunctionCall<'_>)) -> impl Fn(&FunctionCall<'_>) -> c_int {
    move |call| {
        // SQLite also uses `sqlite_version()` as a placeholder for `coalesce()` and others that it normally inlines, and
        // may call it while planning. All of those take arguments.
        if call.arguments.len() != count || !vfs::is_entry() {
            return 1;
        }
        call.charged(answer);
        0
    }
}

/// `sqlite_compileoption_used(name)`. The prefix `SQLITE_` and the option's value are optional.
fn option_used(call: &FunctionCall<'_>) {
    let Some(name) = call.text_to_nul(0) else { return };
    let name = match name.split_at_checked(7) {
        Some((prefix, rest)) if prefix.eq_ignore_ascii_case(b"SQLITE_") => rest,
        _ => name,
    };
    let mut spellings = OPTIONS.split(' ').chain(OPTIONS.split(' ').filter_map(|option| option.split('=').next()));
    call.set_integer(spellings.any(|option| name.eq_ignore_ascii_case(option.as_bytes())).into());
}

/// `sqlite_compileoption_get(index)`.
fn option_get(call: &FunctionCall<'_>) {
    if let Some(option) = usize::try_from(call.integer(0)).ok().and_then(|index| OPTIONS.split(' ').nth(index)) {
        call.set_text(option.as_bytes());
    }
}
