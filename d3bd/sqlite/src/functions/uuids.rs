//! sqlean's UUID functions ([RFC 9562](https://www.rfc-editor.org/rfc/rfc9562)). In a write, the time and the random
//! bits come from the log entry.

use rusqlite::ffi;
use uuid::{Builder, Uuid};

use super::{CallError, FunctionCall};
use crate::{random, vfs};

/// Maximum length of a UUID's text, with braces and a hyphen before every byte.
const TEXT_BYTES_MAX: usize = 50;

export! {
    d3b_uuid4 = strict(|call| {
        set_text(call, Builder::from_random_bytes(random::for_id(vfs::now_ms()).to_be_bytes()).into_uuid());
        Ok(())
    });
    d3b_uuid7 = strict(uuid7);
    d3b_uuid_str = strict(|call| with_uuid(call, |uuid| set_text(call, uuid)));
    d3b_uuid_blob = strict(|call| with_uuid(call, |uuid| call.set_blob(uuid.as_bytes())));
    d3b_uuid7_timestamp_ms = strict(|call| with_uuid(call, |uuid| {
        if uuid.get_version_num() == 7 {
            call.set_integer((uuid.as_u128() >> 80) as i64);
        }
    }));
}

fn set_text(call: &FunctionCall<'_>, uuid: Uuid) {
    call.set_text(uuid.hyphenated().encode_lower(&mut Uuid::encode_buffer()).as_bytes());
}

/// `uuid7()` and `uuid7(unix_seconds)`.
fn uuid7(call: &FunctionCall<'_>) -> Result<(), CallError> {
    let time_ms = if call.arguments.is_empty() {
        vfs::now_ms()
    } else {
        let seconds = call.integer(0);
        let time_ms = u64::try_from(seconds).ok().map(|seconds| seconds.saturating_mul(1_000));
        time_ms.filter(|time_ms| *time_ms < 1 << 48).ok_or_else(|| {
            CallError::Invalid(format!("uuid7() time {seconds} is out of range; pass seconds since 1970"))
        })?
    };
    let bits = random::ascending(time_ms);
    // The time, the version, 12 bits, the variant, and 62 bits.
    let high = (time_ms << 16) | (7 << 12) | ((bits >> 62) as u64 % (1 << 12));
    let low = (2 << 62) | (bits as u64 % (1 << 62));
    set_text(call, Uuid::from_u64_pair(high, low));
    Ok(())
}

/// Calls `then` if the argument is a UUID: 16 bytes, or 32 hexadecimal digits with optional hyphens and braces.
fn with_uuid(call: &FunctionCall<'_>, then: impl FnOnce(Uuid)) -> Result<(), CallError> {
    let data = call.data(0)?;
    let uuid = match call.kind(0) {
        ffi::SQLITE_BLOB => Uuid::from_slice(data).ok(),
        ffi::SQLITE_TEXT if data.len() <= TEXT_BYTES_MAX => {
            let inner = data.strip_prefix(b"{").and_then(|rest| rest.strip_suffix(b"}")).unwrap_or(data);
            let digits: Vec<u8> = inner.iter().copied().filter(|byte| *byte != b'-').collect();
            Uuid::try_parse_ascii(&digits).ok()
        }
        _ => None,
    };
    if let Some(uuid) = uuid {
        then(uuid);
    }
    Ok(())
}
