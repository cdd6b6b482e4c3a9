//! `d3bctl backup check`: tests the store operations that backups rely on, under a temporary prefix that is deleted
//! afterwards.

use std::time::Instant;

use bytes::Bytes;
use d3b::api::backup::StoreCheck;
use d3b::{ApiError, Code};
use ring::rand::{SecureRandom as _, SystemRandom};

use super::Bucket;
use crate::repository::PART_BYTES;

/// Tests the store operations that backups rely on. Stops early if the first write fails.
pub fn check(store: &dyn Bucket) -> Vec<StoreCheck> {
    let mut large = vec![0; PART_BYTES as usize];
    // Use random data so that a compressing store does not appear faster than it is.
    let _ = SystemRandom::new().fill(&mut large);
    let folder = format!("check-{}", u64::from_be_bytes(large.as_chunks().0[0]));
    let small_key = format!("{folder}/small");
    let large_key = format!("{folder}/large");
    let small = Bytes::copy_from_slice(&large[..200]);
    let large = Bytes::from(large);
    let read = |key, expected: &Bytes| {
        require(store.get(key)? == *expected, "the data read back differs from the data written")
    };

    let write = report("write", || {
        let ms = time_ms(|| store.put(&small_key, small.clone()))?;
        let late = if ms > 1000 { "; at this latency the backup will lag by more than 2 s" } else { "" };
        Ok(format!("a small object took {ms} ms{late}"))
    });
    if !write.ok {
        return vec![write];
    }
    vec![
        write,
        report("read", || Ok(format!("read back the same bytes in {} ms", time_ms(|| read(&small_key, &small))?))),
        report("write again", || {
            store.put(&small_key, small.clone())?;
            read(&small_key, &small).map(|()| "uploads can be retried safely".to_owned())
        }),
        report("list", || {
            let listed = store.list(&folder)?.objects.into_iter().map(|it| (it.name, it.size));
            let expected = [("small".to_owned(), small.len() as u64)];
            require(listed.eq(expected), "a new object is not listed with the correct size")?;
            require(store.list("")?.folders.contains(&folder), "a new prefix is not listed")?;
            Ok("new objects and prefixes are listed immediately".to_owned())
        }),
        report("large object", || {
            let times = [time_ms(|| store.put(&large_key, large.clone()))?, time_ms(|| read(&large_key, &large))?];
            let [up, down] = times.map(|ms| large.len() as f64 / 1000.0 / ms as f64);
            Ok(format!("wrote {} MiB at {up:.1} MB/s and read it back at {down:.1} MB/s", PART_BYTES >> 20))
        }),
        report("delete", || {
            // Delete one key twice: a retried deletion must also succeed.
            [&large_key, &small_key, &small_key].into_iter().try_for_each(|key| store.delete(key))?;
            match store.get(&small_key) {
                Err(error) if error.code != Code::NotFound => return Err(error),
                found => require(found.is_err(), "a deleted object can still be read")?,
            }
            require(store.list(&folder)?.objects.is_empty(), "a deleted object is still listed")?;
            Ok("old backups can be deleted; the test objects were removed".to_owned())
        }),
    ]
}

fn report(operation: &str, work: impl FnOnce() -> Result<String, ApiError>) -> StoreCheck {
    let found = work();
    StoreCheck { operation: operation.to_owned(), ok: found.is_ok(), result: found.unwrap_or_else(super::error_line) }
}

fn require(holds: bool, otherwise: &str) -> Result<(), ApiError> {
    if holds { Ok(()) } else { Err(ApiError::new(Code::NotReady, otherwise)) }
}

/// Returns the elapsed time in milliseconds, rounded up.
fn time_ms(work: impl FnOnce() -> Result<(), ApiError>) -> Result<u128, ApiError> {
    let start = Instant::now();
    work().map(|()| start.elapsed().as_millis() + 1)
}
