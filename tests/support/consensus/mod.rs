//! What the tests of the consensus core share: a cluster of cores in memory, its configurations and its settings.

mod cluster;
mod hashed;
mod log;

use d3b::{ClusterId, DiskId, ReplicaId, Slot};
use d3b_paxos::types::{Configuration, Member, Now, Ticks};
use d3b_paxos::{CoreSettings, Replica, Restored};

pub use cluster::{CoreCluster, CoreNode, CoreOutput};
pub use hashed::{Hashed, hash_of};
pub use log::MemoryLog;

/// Where the wall clocks of these tests begin, in milliseconds since 1970.
pub const CLOCK_MS: u64 = 1_750_000_000_000;

/// The first disk of a replica.
pub fn disk_of(id: ReplicaId) -> DiskId {
    DiskId([u8::try_from(id.0).expect("few replicas"); 16])
}

/// The configuration that forms a cluster of the replicas 1 to `count`, all on their first disks.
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

/// Starts a replica with what its log remembers. `founding` is the configuration if the log has none.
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
