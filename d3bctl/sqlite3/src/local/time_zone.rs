//! The program's time zone, as the real SQLite would see it: through `localtime_r`.

use std::ffi::OsString;
use std::sync::Arc;

use d3b::TimeZone;

use crate::error::{Error, Result};
use crate::spares;

/// July 1977, January 2030 and July 2030.
const PROBES: [i64; 3] = [237_600_000, 1_894_600_000, 1_910_300_000];

/// Changes when the program switches to another zone. `TZ` alone does not show that, because it takes effect at `tzset`.
#[derive(PartialEq)]
pub(crate) struct ZoneKey {
    variable: Option<OsString>,
    offsets: [i32; PROBES.len()],
}

/// Returns the zone's rules in base64.
pub(crate) fn current() -> Result<Arc<str>> {
    // `localtime_r` takes a lock that a forked child would inherit.
    let mut spares = spares::lock();
    let key = ZoneKey { variable: std::env::var_os("TZ"), offsets: PROBES.map(offset_at) };
    if let Some((_, rules)) = spares.time_zone.as_ref().filter(|(known, _)| *known == key) {
        return Ok(Arc::clone(rules));
    }
    let zone = TimeZone::sample(offset_at).map_err(Error::io)?;
    let rules = Arc::from(data_encoding::BASE64.encode(zone.as_bytes()));
    spares.time_zone = Some((key, Arc::clone(&rules)));
    Ok(rules)
}

/// In seconds east of UTC.
fn offset_at(time: i64) -> i32 {
    // SAFETY: zeros are a valid `tm`, and both pointers are valid.
    unsafe {
        let mut local: libc::tm = std::mem::zeroed();
        libc::localtime_r(&raw const time, &raw mut local);
        local.tm_gmtoff as i32
    }
}
