//! How much work the tests do. Only tests use this module.
//!
//! `D3B_EFFORT` is a positive integer. The default of 1 uses small sizes and a few fixed seeds. [`FULL`] uses the full
//! sizes and all fixed seeds, and a higher effort adds new seeds.

/// The environment variable that sets the effort.
pub const ENV_VAR: &str = "D3B_EFFORT";

/// The effort at which tests reach their full size.
pub const FULL: u64 = 10;

fn integer_from(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok().filter(|text| !text.is_empty())?;
    Some(text.parse().unwrap_or_else(|error| panic!("{variable}={text} is not a valid integer: {error}")))
}

/// The value of `D3B_EFFORT`.
///
/// # Panics
///
/// If it is not a positive integer.
pub fn level() -> u64 {
    let level = integer_from(ENV_VAR).unwrap_or(1);
    assert!(level > 0, "{ENV_VAR} must be at least 1");
    level
}

/// Whether the effort is at least [`FULL`].
pub fn is_full() -> bool {
    level() >= FULL
}

/// Chooses between a reduced size and the full one.
pub fn size<T>(low: T, full: T) -> T {
    if is_full() { full } else { low }
}

/// A number of repetitions that grows linearly with the effort: `low` at 1, `full` at [`FULL`], and more beyond.
pub fn count(low: u64, full: u64) -> u64 {
    low + (full - low) * (level() - 1) / (FULL - 1)
}

/// The value of `D3B_SEED`, which replays one seed.
pub fn replayed_seed() -> Option<u64> {
    integer_from("D3B_SEED")
}

/// Yields [`count`] seeds, or only the replayed one. The first `full` seeds are fixed, and the others are random.
///
/// Prints each seed, so the last one in a test's output is the one that failed.
pub fn seeds(low: u64, full: u64) -> impl Iterator<Item = u64> {
    let random = || u64::from(u32::from_le_bytes(super::random::random_bytes()));
    let seeds = match replayed_seed() {
        Some(seed) => vec![seed],
        None => (0..count(low, full)).map(|index| if index < full { index } else { random() }).collect(),
    };
    seeds.into_iter().inspect(|seed| println!("D3B_SEED={seed}"))
}
