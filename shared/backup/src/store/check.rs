//! `d3bctl backup check`: tries what backups need of a store, in a folder of its own, and deletes what it has written.

use std::time::Instant;

use bytes::Bytes;
use d3b::api::backup::StoreCheck;
use d3b::{ApiError, Code};
use ring::rand::{SecureRandom as _, SystemRandom};

use super::Bucket;
use crate::repository::PART_BYTES;

/// Tries what backups need of a store. It stops if it cannot write.
pub fn check(store: &dyn Bucket) -> Vec<StoreCheck> {
    let mut large = vec![0; PART_BYTES as usize];
    // Zeros would do, but a store that compresses would look faster than it is.
    let _ = SystemRandom::new().fill(&mut large);
    let folder = format!("check-{}", u64::from_be_bytes(large.as_chunks().0[0]));
    let small_key = format!("{folder}/small");
    let large_key = format!("{folder}/large");
    let small = Bytes::copy_from_slice(&large[..200]);
    let large = Bytes::from(large);
    let read = |key, due: &Bytes| require(store.get(key)? == *due, "the store returns other bytes than it got");

    let write = report("write", || {
        let ms = time_ms(|| store.put(&small_key, small.clone()))?;
        let late = if ms > 1000 { "; at this speed the backup is more than 2 s old" } else { "" };
        Ok(format!("a small object took {ms} ms{late}"))
    });
    if !write.ok {
        return vec![write];
    }
    vec![
        write,
        report("read", || Ok(format!("the same bytes came back in {} ms", time_ms(|| read(&small_key, &small))?))),
        report("write again", || {
            store.put(&small_key, small.clone())?;
            read(&small_key, &small).map(|()| "an upload can be repeated if its answer is lost".to_owned())
        }),
        report("list", || {
            let due = [("small".to_owned(), small.len() as u64)];
            require(store.list(&folder)?.objects == due, "a new object is not listed with its size")?;
            require(store.list("")?.folders.contains(&folder), "a new folder is not listed")?;
            Ok("new objects and folders are listed at once".to_owned())
        }),
        report("large object", || {
            let times = [time_ms(|| store.put(&large_key, large.clone()))?, time_ms(|| read(&large_key, &large))?];
            let [up, down] = times.map(|ms| large.len() as f64 / 1000.0 / ms as f64);
            Ok(format!("{} MiB were written at {up:.1} MB/s, and read at {down:.1} MB/s", PART_BYTES >> 20))
        }),
        report("delete", || {
            // A repeated request finds nothing to delete, and must succeed, too.
            [&large_key, &small_key, &small_key].into_iter().try_for_each(|key| store.delete(key))?;
            match store.get(&small_key) {
                Err(problem) if problem.code != Code::NotFound => return Err(problem),
                found => require(found.is_err(), "a deleted object can still be read")?,
            }
            require(store.list(&folder)?.objects.is_empty(), "a deleted object is still listed")?;
            Ok("old backups can be deleted; the objects of this check are gone".to_owned())
        }),
    ]
}

fn report(tried: &str, work: impl FnOnce() -> Result<String, ApiError>) -> StoreCheck {
    let found = work();
    StoreCheck { tried: tried.to_owned(), ok: found.is_ok(), result: found.unwrap_or_else(super::in_one_line) }
}

fn require(holds: bool, otherwise: &str) -> Result<(), ApiError> {
    if holds { Ok(()) } else { Err(ApiError::new(Code::NotReady, otherwise)) }
}

/// How long the work took, rounded up.
fn time_ms(work: impl FnOnce() -> Result<(), ApiError>) -> Result<u128, ApiError> {
    let begun = Instant::now();
    work().map(|()| begun.elapsed().as_millis() + 1)
}
