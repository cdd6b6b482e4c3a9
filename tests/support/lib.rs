//! What the tests share.
//!
//! - Real daemons: `cluster`, `replica`, `process`, `http`, `raw`, `sample`, `wait`, and `build`, which builds them.
//! - Faults of networks, disks and clocks: `faults`.
//! - Clients that check what they were told: `load`, `recorder`, `linearizability` and `serializability`, with threads by
//!   `workers`.
//! - The consensus core and the driver without threads and files: `sim`, the simulator, with `consensus`, `oracle` and
//!   `durability`.
//! - Benchmarks: `measure`.

pub mod build;
pub mod cluster;
pub mod consensus;
pub mod durability;
pub mod faults;
pub mod http;
pub mod linearizability;
pub mod load;
pub mod measure;
pub mod oracle;
pub mod process;
pub mod raw;
pub mod recorder;
pub mod replica;
pub mod rng;
pub mod sample;
pub mod serializability;
#[path = "../sim/world/mod.rs"]
pub mod sim;
pub mod wait;
pub mod workers;

pub use cluster::{Cluster, ClusterOptions};
pub use http::{Http, TestResponse};
pub use replica::TestReplica;
pub use wait::{wait_for, wait_until};
