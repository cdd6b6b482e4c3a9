//! Clusters of real processes with faults: of networks, disks, power, memory, processes and clocks.
//!
//! In most tests the clients of `d3b_tests::recorder` work meanwhile, and their history must be linearizable. The tests
//! print the seed that chose the faults. `D3B_FAULTS_SEED` sets the seed, and `D3B_FAULTS_MINUTES` repeats each test
//! for some minutes with fresh seeds. If the machine lacks something for a test, a line on stderr begins with `skipped:
//! `.

mod clock;
mod disk;
mod flips;
mod memory;
mod mixed;
mod network;
mod power;
mod process;
