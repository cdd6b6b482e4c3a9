//! Checks that a message is sent only after the state it reports is durable. Used by the simulator and the core tests.

use d3b::Slot;
use d3b_paxos::message::Message;
use d3b_paxos::types::{Ballot, Entry, Record};

use crate::paxos::MemoryLog;

/// A claim in a message that the sender's disk does not back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NotDurable {
    #[error("promise for ballot {0} is not durable")]
    Ballot(Ballot),
    #[error("slot {slot} is not durable at {ballot}")]
    Record { slot: Slot, ballot: Ballot },
}

/// Checks a message at send time. `applied` is the sender's last applied slot; records up to it were already checked.
/// `chosen` looks up a slot's chosen value.
///
/// # Errors
///
/// Returns the first promise or record that is not durable on `disk`.
pub fn check<'a>(
    message: &Message,
    disk: &MemoryLog,
    applied: Slot,
    chosen: impl Fn(Slot) -> Option<&'a Entry>,
) -> Result<(), NotDurable> {
    match message {
        Message::Prepare { ballot, .. } => promised(disk, *ballot),
        Message::Promise { ballot, records, .. } => {
            promised(disk, *ballot)?;
            // The record may since have been overwritten at a higher ballot.
            let missing =
                records.iter().find(|reported| !disk.holds(reported.slot, |held| held.ballot >= reported.ballot));
            missing.map_or(Ok(()), |Record { slot, ballot, .. }| record(*slot, *ballot))
        }
        Message::Accepted { ballot, upto, .. } => {
            promised(disk, *ballot)?;
            let is_durable =
                |slot: &Slot| disk.holds(*slot, |held| held.ballot >= *ballot || chosen(*slot) == Some(&held.entry));
            let missing = (applied.0 + 1..=upto.0).map(Slot).find(|slot| !is_durable(slot));
            missing.map_or(Ok(()), |slot| record(slot, *ballot))
        }
        Message::PreVote { .. }
        | Message::PreVoteReply { .. }
        | Message::PromiseMore { .. }
        | Message::Accept { .. }
        | Message::Nack { .. }
        | Message::ReadIndex { .. }
        | Message::ReadIndexReply { .. }
        | Message::TimeoutNow { .. }
        | Message::Behind { .. }
        | Message::Superseded { .. }
        | Message::Receiving { .. } => Ok(()),
    }
}

fn promised(disk: &MemoryLog, ballot: Ballot) -> Result<(), NotDurable> {
    if disk.promised() >= ballot { Ok(()) } else { Err(NotDurable::Ballot(ballot)) }
}

fn record(slot: Slot, ballot: Ballot) -> Result<(), NotDurable> {
    Err(NotDurable::Record { slot, ballot })
}
