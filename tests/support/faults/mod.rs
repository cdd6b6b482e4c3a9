//! Network, disk and clock fault injection for real replicas on a single machine.
//!
//! Network namespaces and mounts are anonymous and owned by the test's threads and processes, so the kernel cleans them
//! up when the test exits, even after a crash.

pub mod mounts;
pub mod needs;
pub mod network;
pub mod preload;

use crate::rng::Random;

/// Runs a test once per seed; see [`d3b::effort::seeds`]. The seed determines which fault hits which replica.
/// Scheduling is not controlled, so a seed reproduces a run only approximately.
pub fn with_seeds(test: impl Fn(&mut Random)) {
    for seed in d3b::effort::seeds(1, 10) {
        test(&mut Random::new(seed));
    }
}
