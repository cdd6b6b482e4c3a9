//! The rule that a message is sent only when what it says is durable. The simulator and the tests of the core check it.

use d3b::Slot;
use d3b_paxos::message::Message;
use d3b_paxos::types::{Ballot, Entry, Record};

use crate::consensus::MemoryLog;

/// What a message claims and its sender's disk does not hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Overstatement {
    #[error("the promise of {0} is not durable")]
    Ballot(Ballot),
    #[error("slot {slot} is not durable at {ballot}")]
    Record { slot: Slot, ballot: Ballot },
}

/// Checks a message when it is sent. `applied` is the last slot that the sender has applied: up to there its records
/// were checked already. `chosen` returns the chosen value of a slot.
///
/// # Errors
/// The message claims more than the sender's disk holds.
pub fn check<'a>(
    message: &Message,
    disk: &MemoryLog,
    applied: Slot,
    chosen: impl Fn(Slot) -> Option<&'a Entry>,
) -> Result<(), Overstatement> {
    match message {
        Message::Prepare { ballot, .. } => promised(disk, *ballot),
        Message::Promise { ballot, records, .. } => {
            promised(disk, *ballot)?;
            // The disk may hold a record of a later ballot by now.
            let missing = records.iter().find(|said| !disk.holds(said.slot, |held| held.ballot >= said.ballot));
            missing.map_or(Ok(()), |Record { slot, ballot, .. }| record(*slot, *ballot))
        }
        Message::Accepted { ballot, upto, .. } => {
            promised(disk, *ballot)?;
            let counts =
                |slot: &Slot| disk.holds(*slot, |held| held.ballot >= *ballot || chosen(*slot) == Some(&held.entry));
            let missing = (applied.0 + 1..=upto.0).map(Slot).find(|slot| !counts(slot));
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
        | Message::Superseded { .. } => Ok(()),
    }
}

fn promised(disk: &MemoryLog, ballot: Ballot) -> Result<(), Overstatement> {
    if disk.promised() >= ballot { Ok(()) } else { Err(Overstatement::Ballot(ballot)) }
}

fn record(slot: Slot, ballot: Ballot) -> Result<(), Overstatement> {
    Err(Overstatement::Record { slot, ballot })
}
