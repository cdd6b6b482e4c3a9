//! Shared fixtures for Paxos core tests: an in-memory cluster, configurations and settings.

mod cluster;
pub mod durability;
mod hashed;
mod log;
pub mod oracle;

use d3b::{ClusterId, DiskId, ReplicaId, Slot};
use d3b_paxos::types::{Configuration, Member, Now, Ticks};
use d3b_paxos::{CoreSettings, Replica, Restored};

pub use cluster::{CoreCluster, CoreNode, CoreOutput};
pub use hashed::{Hashed, hash_of};
pub use log::MemoryLog;

/// Initial wall-clock time, in milliseconds since the Unix epoch.
pub const CLOCK_MS: u64 = 1_750_000_000_000;

/// The ID of a replica's original disk.
pub fn disk_of(id: ReplicaId) -> DiskId {
    DiskId([u8::try_from(id.0).expect("replica ID out of range"); 16])
}

/// The initial configuration of replicas 1 to `count`, each on its original disk.
pub fn founding(count: u32) -> Configuration {
    let member = |id| (id, Member::voter(disk_of(id), format!("replica-{id}")));
    Configuration::founding(ClusterId([7; 16]), (1..=count).map(ReplicaId).map(member).collect())
}

pub fn settings(id: ReplicaId, disk: DiskId, seed: u64) -> CoreSettings {
    CoreSettings {
        id,
        disk,
        heartbeat: Ticks(50),
        election_timeout_min: Ticks(300),
        election_timeout_max: Ticks(600),
        seed,
        inflight_bytes_max: 64 << 10,
        message_bytes_max: 4 << 10,
        clock_ahead_ms_max: 10_000,
    }
}

/// Starts a replica from its log. `founding` is used if the log has no configuration.
pub fn start(
    settings: CoreSettings,
    log: MemoryLog,
    founding: &Configuration,
    applied: Slot,
    now: Now,
) -> Replica<MemoryLog> {
    let restored = Restored {
        configuration: log.configuration().unwrap_or_else(|| founding.clone()),
        commit_durable: log.held(),
        promised: log.promised(),
        base: log.base(),
        last: log.last(),
        applied,
    };
    Replica::new(settings, restored, log, now)
}
