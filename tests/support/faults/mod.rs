//! Network, disk and clock fault injection for real replicas on a single machine.
//!
//! Network namespaces and mounts are anonymous and owned by the test's threads and processes, so the kernel cleans them
//! up when the test exits, even after a crash.

pub mod mounts;
pub mod needs;
pub mod network;
pub mod preload;

use std::time::{Duration, Instant, SystemTime};

use crate::rng::Random;

/// Environment variable that sets the seed of a test's first run.
const SEED: &str = "D3B_FAULTS_SEED";
/// Environment variable that makes each test repeat with new seeds for the given number of minutes.
const MINUTES: &str = "D3B_FAULTS_MINUTES";

/// Runs a test with a random seed, once or for `D3B_FAULTS_MINUTES`. The seed determines which fault hits which
/// replica. Scheduling is not controlled, so a seed reproduces a run only approximately.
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
