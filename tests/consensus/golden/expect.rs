//! The `expect` commands of a scene.

use d3b::{ReplicaId, Slot};
use d3b_paxos::Role;
use d3b_paxos::types::{Ballot, Epoch};
use d3b_tests::oracle::demand;

use super::player::ScenePlayer;
use super::script::{number, replica, slot};
use super::words;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SceneExpectation {
    /// `leader 1`: this replica leads, and no other leads at a higher ballot.
    Leader(ReplicaId),
    /// `no leader`
    NoLeader,
    /// `follows 2 1`: replica 2 follows replica 1.
    Follows(ReplicaId, ReplicaId),
    /// `follows 2 none`: replica 2 knows no leader.
    FollowsNone(ReplicaId),
    /// `promised 2 1.1`: the promise, durable or not.
    Promised(ReplicaId, Ballot),
    /// `durable 2 1.1`: the promise on the disk.
    Durable(ReplicaId, Ballot),
    /// `applied 3 5`: the last applied slot.
    Applied(ReplicaId, Slot),
    /// `holds 3 2 a=1 at 1.1`: the record on the disk of replica 3 in slot 2.
    Holds(ReplicaId, Slot, String, Ballot),
    /// `holds 3 2 nothing`
    HoldsNothing(ReplicaId, Slot),
    /// `chosen 2 a=1`: a quorum has accepted this value in slot 2 at one ballot.
    Chosen(Slot, String),
    /// `not chosen 2`
    NotChosen(Slot),
    /// `answer a=1 2`: the client got this slot, where its command is or as of which it read.
    Answer(String, Slot),
    /// `no answer r1`: the client got an error, or nothing yet.
    NoAnswer(String),
    /// `refused r1`: the client got an error.
    Refused(String),
    /// `adopted 2 1`: the epoch of the configuration on the disk.
    Adopted(ReplicaId, Epoch),
    /// `begins 1 3`: the log base on the disk.
    Begins(ReplicaId, Slot),
    /// `superseded 3 1`: the driver has learnt of the configuration with this epoch.
    Superseded(ReplicaId, Epoch),
    /// `behind 3 5`: the driver needs a snapshot, because another log begins at this slot.
    Behind(ReplicaId, Slot),
    /// `silent 3`: this replica has sent no message since it started.
    Silent(ReplicaId),
}

pub fn parse(words: &[&str]) -> Result<SceneExpectation, String> {
    Ok(match words {
        ["leader", at] => SceneExpectation::Leader(replica(at)?),
        ["no", "leader"] => SceneExpectation::NoLeader,
        ["follows", at, "none"] => SceneExpectation::FollowsNone(replica(at)?),
        ["follows", at, leader] => SceneExpectation::Follows(replica(at)?, replica(leader)?),
        ["promised", at, promised] => SceneExpectation::Promised(replica(at)?, ballot(promised)?),
        ["durable", at, promised] => SceneExpectation::Durable(replica(at)?, ballot(promised)?),
        ["applied", at, upto] => SceneExpectation::Applied(replica(at)?, slot(upto)?),
        ["holds", at, place, "nothing"] => SceneExpectation::HoldsNothing(replica(at)?, slot(place)?),
        ["holds", at, place, value, "at", by] => {
            SceneExpectation::Holds(replica(at)?, slot(place)?, (*value).to_owned(), ballot(by)?)
        }
        ["chosen", place, value @ ..] if !value.is_empty() => SceneExpectation::Chosen(slot(place)?, value.join(" ")),
        ["not", "chosen", place] => SceneExpectation::NotChosen(slot(place)?),
        ["answer", name, place] => SceneExpectation::Answer((*name).to_owned(), slot(place)?),
        ["no", "answer", name] => SceneExpectation::NoAnswer((*name).to_owned()),
        ["refused", name] => SceneExpectation::Refused((*name).to_owned()),
        ["adopted", at, epoch] => SceneExpectation::Adopted(replica(at)?, Epoch(number(epoch)?)),
        ["begins", at, base] => SceneExpectation::Begins(replica(at)?, slot(base)?),
        ["superseded", at, epoch] => SceneExpectation::Superseded(replica(at)?, Epoch(number(epoch)?)),
        ["behind", at, base] => SceneExpectation::Behind(replica(at)?, slot(base)?),
        ["silent", at] => SceneExpectation::Silent(replica(at)?),
        _ => return Err("no such expectation".to_owned()),
    })
}

fn ballot(word: &str) -> Result<Ballot, String> {
    let (round, replica) = word.split_once('.').ok_or_else(|| format!("{word} is not a ballot"))?;
    Ok(Ballot { round: number(round)?, replica: ReplicaId(number(replica)?) })
}

impl SceneExpectation {
    pub fn check(&self, player: &ScenePlayer) -> Result<(), String> {
        let leader = player.cluster.leader();
        match self {
            SceneExpectation::Leader(at) => demand(leader == Some(*at), || format!("leader: {leader:?}")),
            SceneExpectation::NoLeader => demand(leader.is_none(), || format!("leader: {leader:?}")),
            SceneExpectation::Follows(at, leader) => {
                let status = player.status(*at)?;
                let follows = status.role == Role::Follower && status.leader == Some(*leader);
                demand(follows, || format!("{:?} of {:?}", status.role, status.leader))
            }
            SceneExpectation::FollowsNone(at) => {
                let status = player.status(*at)?;
                demand(status.leader.is_none(), || format!("{:?} of {:?}", status.role, status.leader))
            }
            SceneExpectation::Promised(at, ballot) => {
                let promised = player.status(*at)?.promised;
                demand(promised == *ballot, || format!("promised {promised}"))
            }
            SceneExpectation::Durable(at, ballot) => {
                let promised = player.cluster.node(*at).log().promised();
                demand(promised == *ballot, || format!("promised {promised}"))
            }
            SceneExpectation::Applied(at, upto) => {
                let applied = player.cluster.node(*at).applied;
                demand(applied == *upto, || format!("applied {applied}"))
            }
            SceneExpectation::Holds(at, slot, value, ballot) => {
                let record = player.cluster.node(*at).log().record(*slot);
                let held = record.map(|record| (words::payload(&record.entry.payload), record.ballot));
                demand(held == Some((value.clone(), *ballot)), || format!("holds {held:?}"))
            }
            SceneExpectation::HoldsNothing(at, slot) => {
                let record = player.cluster.node(*at).log().record(*slot);
                demand(record.is_none(), || format!("holds {record:?}"))
            }
            SceneExpectation::Chosen(slot, value) => {
                let chosen = player.chosen(*slot);
                demand(chosen.as_ref() == Some(value), || format!("chosen: {chosen:?}"))
            }
            SceneExpectation::NotChosen(slot) => {
                let chosen = player.chosen(*slot);
                demand(chosen.is_none(), || format!("chosen: {chosen:?}"))
            }
            SceneExpectation::Answer(name, slot) => {
                let answer = player.answer(name)?;
                demand(answer == Some(Some(*slot)), || format!("answer: {answer:?}"))
            }
            SceneExpectation::NoAnswer(name) => {
                let answer = player.answer(name)?;
                demand(!matches!(answer, Some(Some(_))), || format!("answer: {answer:?}"))
            }
            SceneExpectation::Refused(name) => {
                let answer = player.answer(name)?;
                demand(answer == Some(None), || format!("answer: {answer:?}"))
            }
            SceneExpectation::Adopted(at, epoch) => {
                let configuration = player.configuration(*at);
                demand(configuration.epoch == *epoch, || words::members(&configuration))
            }
            SceneExpectation::Begins(at, slot) => {
                let base = player.cluster.node(*at).log().base();
                demand(base == *slot, || format!("begins at {base}"))
            }
            SceneExpectation::Superseded(at, epoch) => {
                let told = player.notes[at].superseded;
                demand(told == Some(*epoch), || format!("{told:?}"))
            }
            SceneExpectation::Behind(at, base) => {
                let told = player.notes[at].behind;
                demand(told == Some(*base), || format!("{told:?}"))
            }
            SceneExpectation::Silent(at) => {
                let sent = player.notes[at].sent;
                demand(sent == 0, || format!("it has sent {sent} messages"))
            }
        }
    }
}
