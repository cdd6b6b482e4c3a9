//! Fault injection tests on real clusters: network, disk, power, memory, process and clock faults.
//!
//! Most tests run the `d3b_tests::recorder` clients and check that their history is linearizable. Each test prints its
//! seed. `D3B_SEED` replays one, and `D3B_EFFORT` is the number of seeds per test. A test whose prerequisites are
//! missing prints a `skipped:` line to stderr.

mod clock;
mod disk;
mod flips;
mod memory;
mod mixed;
mod network;
mod outcomes;
mod power;
mod process;
