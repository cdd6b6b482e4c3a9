//! Encodes events for a run's digest and formats them for its trace.

use d3b_driver::Event;
use d3b_driver::PeerMessage;

use super::disk::Written;

/// A code that identifies the event in the digest.
pub(super) fn fact(event: &Event<Written>) -> u64 {
    match event {
        Event::Peer { from, .. } => u64::from(from.0) << 4,
        Event::ConnectionReset(_) => 1,
        Event::Receiving(_) => 1 | 1 << 8,
        Event::Dialed { .. } => 28 | 1 << 8,
        Event::Durable(_) => 2,
        Event::ConfigurationPersisted(_) => 3,
        Event::Applied(report) => 4 | report.applied.0 << 8,
        Event::BlobFetched { .. } => 5,
        Event::BlobFetching { .. } => 9,
        Event::Write(_) => 6,
        Event::Read(_) => 7,
        Event::TransferLeadership => 8,
        Event::LocalRead => 8 | 1 << 8,
        Event::CancelLockWait(_) => 6 | 1 << 8,
        Event::MemberRequest { .. } => 10,
        Event::MissingFiles { .. } => 11,
        Event::SnapshotTaken { .. } => 12,
        Event::SnapshotProgress { .. } => 13,
        Event::SnapshotStaged { .. } => 14,
        Event::Rebuild { .. } => 15,
        Event::ContentRead { .. } => 16 | 1 << 8,
        Event::CompactionDue(base) => 17 | base.0 << 8,
        Event::Checkpointed { durable, .. } => 29 | durable.0 << 8,
        Event::StartsPersisted(_) => 18 | 1 << 8,
        Event::FileUnavailable(slot) => 20 | slot.0 << 8,
        Event::DatabaseCorrupt { .. } => 21 | 1 << 8,
        Event::Lock(_) => 22 | 1 << 8,
        Event::LockUpdate(..) => 23 | 1 << 8,
        Event::Disk(disk) => 24 | disk.writes << 8,
        Event::Corrupt(_) => 25 | 1 << 8,
        Event::DatabaseRepaired { .. } => 26 | 1 << 8,
        Event::ChainsRead { .. } => 27 | 1 << 8,
        Event::FailedEntries(_) => 25 | 2 << 8,
        Event::AccountsChanged(_) => 25 | 3 << 8,
        Event::HoldReport(_) => 25 | 4 << 8,
    }
}

/// Formats an event as a trace line.
pub(super) fn describe(event: &Event<Written>) -> String {
    match event {
        Event::Peer { from, message: PeerMessage::Paxos(envelope) } => {
            format!("{from}: {}", shortened(&format!("{:?}", envelope.message)))
        }
        Event::Peer { from, message } => format!("{from}: {}", shortened(&format!("{message:?}"))),
        Event::Applied(report) => format!("applied up to {}", report.applied),
        Event::Write(request) => format!("write {:?}", request.ticket),
        Event::ConnectionReset(_)
        | Event::Receiving(_)
        | Event::Dialed { .. }
        | Event::Durable(_)
        | Event::ConfigurationPersisted(_)
        | Event::BlobFetched { .. }
        | Event::BlobFetching { .. }
        | Event::Read(_)
        | Event::Lock(_)
        | Event::LockUpdate(..)
        | Event::TransferLeadership
        | Event::LocalRead
        | Event::CancelLockWait(_)
        | Event::MemberRequest { .. }
        | Event::MissingFiles { .. }
        | Event::SnapshotTaken { .. }
        | Event::SnapshotProgress { .. }
        | Event::SnapshotStaged { .. }
        | Event::Rebuild { .. }
        | Event::ContentRead { .. }
        | Event::DatabaseCorrupt { .. }
        | Event::Corrupt(_)
        | Event::FailedEntries(_)
        | Event::HoldReport(_)
        | Event::AccountsChanged(_)
        | Event::ChainsRead { .. }
        | Event::DatabaseRepaired { .. }
        | Event::StartsPersisted(_)
        | Event::FileUnavailable(_)
        | Event::Disk(_)
        | Event::Checkpointed { .. }
        | Event::CompactionDue(_) => shortened(&format!("{event:?}")),
    }
}

fn shortened(text: &str) -> String {
    match text.char_indices().nth(240) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}
