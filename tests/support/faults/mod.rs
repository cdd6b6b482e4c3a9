//! Faults of networks, disks and clocks around real replicas, all on one machine.
//!
//! Network namespaces and mounts belong to threads and processes of the test, and have no names. So the kernel removes
//! them when the test ends, even if it crashes.

pub mod mounts;
pub mod needs;
pub mod network;
pub mod preload;

use std::time::{Duration, Instant, SystemTime};

use crate::rng::Random;

/// The environment variable with the seed of a test's first run.
const SEED: &str = "D3B_FAULTS_SEED";
/// The environment variable with the number of minutes for which each test repeats with fresh seeds.
const MINUTES: &str = "D3B_FAULTS_MINUTES";

/// Runs a test with a fresh seed, once or for the time in `D3B_FAULTS_MINUTES`. The seed decides which fault hits which
/// replica. Threads and processes are scheduled freely, so a seed repeats a run only approximately.
pub fn with_seeds(test: impl Fn(&mut Random)) {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let deadline = Instant::now() + Duration::from_secs(60 * number(MINUTES).unwrap_or(0));
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let mut seeds = Random::new(u64::from(now.subsec_nanos()) ^ now.as_secs() ^ u64::from(std::process::id()) << 32);
    let mut seed = number(SEED).unwrap_or_else(|| seeds.below(1_000_000));
    loop {
        println!("---- {SEED}={seed}");
        test(&mut Random::new(seed));
        if Instant::now() >= deadline {
            return;
        }
        seed = seeds.below(1_000_000);
    }
}
