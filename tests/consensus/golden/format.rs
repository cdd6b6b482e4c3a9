//! Formats messages and records, using the terminology of `d3bd/paxos/src/lib.rs`.

use d3b::{ReplicaId, Slot};
use d3b_paxos::PersistBatch;
use d3b_paxos::message::Message;
use d3b_paxos::types::{Configuration, Member, Payload, Record};

pub fn payload(payload: &Payload) -> String {
    match payload {
        Payload::Noop => "no-op".to_owned(),
        Payload::Command(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Payload::Configuration(configuration) => members(configuration),
    }
}

/// `3`, or `3..=5`.
pub fn slots(first: Slot, last: Slot) -> String {
    if first == last { first.to_string() } else { format!("{first}..={last}") }
}

fn record(record: &Record) -> String {
    format!("{} {} at {}", record.slot, payload(&record.entry.payload), record.ballot)
}

pub fn batch(batch: &PersistBatch) -> String {
    let mut parts: Vec<String> = batch.promised.iter().map(|ballot| format!("promised {ballot}")).collect();
    if !batch.records.is_empty() {
        let records: Vec<String> = batch.records.iter().map(record).collect();
        parts.push(format!("accepted {}", records.join(", ")));
    }
    parts.extend(batch.configuration.iter().map(|configuration| format!("adopted {}", members(configuration))));
    parts.join("; ")
}

/// Formats a configuration's epoch and members. Learners are in parentheses.
pub fn members(configuration: &Configuration) -> String {
    let member = |(id, member): (&ReplicaId, &Member)| if member.votes { id.to_string() } else { format!("({id})") };
    let members: Vec<String> = configuration.members.iter().map(member).collect();
    format!("configuration {} of {}", configuration.epoch.0, members.join(" "))
}

/// Formats a message without its heartbeat round, so that repeated messages compare equal.
pub fn message(message: &Message) -> String {
    match message {
        Message::PreVote { round, commit, nonce: _ } => format!("PreVote for round {round}, commit {commit}"),
        Message::PreVoteReply { nonce: _, granted, promised, commit } => {
            let verdict = if *granted { "granted" } else { "rejected" };
            format!("PreVoteReply {verdict}, promised {promised}, commit {commit}")
        }
        Message::Prepare { ballot, from } => format!("Prepare {ballot} from {from}"),
        Message::Promise { ballot, commit, log_start: _, from, records, next, clock_ms: _ } => {
            let records: Vec<String> = records.iter().map(record).collect();
            let more = next.map_or(String::new(), |next| format!(", more from {next}"));
            format!("Promise {ballot}, commit {commit}, from {from} [{}]{more}", records.join(", "))
        }
        Message::PromiseMore { ballot, from } => format!("PromiseMore {ballot} from {from}"),
        Message::Accept { ballot, start, entries, commit, round: _, time: _ } => {
            let entries: Vec<String> = entries.iter().map(|entry| payload(&entry.payload)).collect();
            format!("Accept {ballot} from {start} [{}], commit {commit}", entries.join(", "))
        }
        Message::Accepted { ballot, upto, round: _, clock_ms: _, applied: _ } => {
            format!("Accepted {ballot} upto {upto}")
        }
        Message::Nack { ballot, promised, want, round: _ } if promised > ballot => {
            // `want` is meaningless if the ballot has been superseded.
            let _ = want;
            format!("Nack {ballot}, promised {promised}")
        }
        Message::Nack { ballot, promised: _, want, round: _ } => format!("Nack {ballot}, wants {want}"),
        Message::ReadIndex { read: _, ballot: None } => "ReadIndex".to_owned(),
        Message::ReadIndex { read: _, ballot: Some(ballot) } => format!("ReadIndex at {ballot}"),
        Message::ReadIndexReply { ballot, read: _, index: Some(index) } => {
            format!("ReadIndexReply {index}, confirmed by {ballot}")
        }
        Message::ReadIndexReply { ballot: _, read: _, index: None } => "ReadIndexReply: not the leader".to_owned(),
        Message::TimeoutNow { ballot } => format!("TimeoutNow {ballot}"),
        Message::Receiving { ballot } => format!("Receiving {ballot}"),
        Message::Behind { ballot, base } => format!("Behind {ballot}, the log starts at {base}"),
        Message::Superseded { configuration } => format!("Superseded by {}", members(configuration)),
    }
}

/// The heartbeat round of a message.
pub fn round(message: &Message) -> Option<u64> {
    match message {
        Message::Accept { round, .. } | Message::Accepted { round, .. } => Some(*round),
        Message::Nack { ballot, promised, round, .. } if ballot == promised => Some(*round),
        Message::PreVote { .. }
        | Message::PreVoteReply { .. }
        | Message::Prepare { .. }
        | Message::Promise { .. }
        | Message::PromiseMore { .. }
        | Message::Nack { .. }
        | Message::ReadIndex { .. }
        | Message::ReadIndexReply { .. }
        | Message::TimeoutNow { .. }
        | Message::Behind { .. }
        | Message::Superseded { .. }
        | Message::Receiving { .. } => None,
    }
}
