//! Shared test support.
//!
//! - Running real daemons: `build`, `cluster`, `replica`, `process`, `operator`, `http`, `linked`, `raw`, `sample` and `wait`.
//! - Network, disk and clock fault injection: `faults`.
//! - Workloads and history checkers: `load`, `recorder`, `workers`, `linearizability` and `serializability`.
//! - Deterministic testing of the Paxos core and the driver: `sim`, `consensus`, `oracle`, `durability` and `rng`.
//! - Benchmark helpers: `measure`.

pub mod build;
pub mod cluster;
pub mod faults;
pub mod http;
pub mod linearizability;
pub mod linked;
pub mod load;
pub mod measure;
pub mod nginx;
pub mod operator;
pub mod process;
pub mod raw;
pub mod recorder;
pub mod replica;
pub mod rng;
pub mod sample;
pub mod wait;
pub mod workers;

pub use cluster::{Cluster, ClusterOptions};
pub use http::{Http, TestResponse};
pub use replica::TestReplica;
pub use wait::{wait_for, wait_until};
