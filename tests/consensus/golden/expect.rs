//! The `expect` commands of a scene.

use d3b::{ReplicaId, Slot};
use d3b_paxos::Role;
use d3b_paxos::types::{Ballot, Epoch};
use d3b_sim::paxos::oracle::ensure;

use super::format;
use super::player::ScenePlayer;
use super::script::{number, replica, slot};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SceneExpectation {
    /// `leader 1`: replica 1 is the leader with the highest ballot.
    Leader(ReplicaId),
    /// `no leader`
    NoLeader,
    /// `follows 2 1`: replica 2 follows replica 1.
    Follows(ReplicaId, ReplicaId),
    /// `follows 2 none`: replica 2 has no leader.
    FollowsNone(ReplicaId),
    /// `promised 2 1.1`: replica 2's promised ballot, whether durable or not.
    Promised(ReplicaId, Ballot),
    /// `durable 2 1.1`: replica 2's durably promised ballot.
    Durable(ReplicaId, Ballot),
    /// `applied 3 5`: the last applied slot.
    Applied(ReplicaId, Slot),
    /// `holds 3 2 a=1 at 1.1`: the record in slot 2 on replica 3's disk.
    Holds(ReplicaId, Slot, String, Ballot),
    /// `holds 3 2 nothing`
    HoldsNothing(ReplicaId, Slot),
    /// `chosen 2 a=1`: a quorum has accepted this value in slot 2 at one ballot.
    Chosen(Slot, String),
    /// `not chosen 2`
    NotChosen(Slot),
    /// `response a=1 2`: the client received this slot, which is its command's slot or its read index.
    Response(String, Slot),
    /// `no response r1`: the client received an error or is still waiting.
    NoResponse(String),
    /// `rejected r1`: the client received an error.
    Rejected(String),
    /// `adopted 2 1`: the epoch of replica 2's persisted configuration.
    Adopted(ReplicaId, Epoch),
    /// `base 1 3`: the first slot in replica 1's log.
    Base(ReplicaId, Slot),
    /// `superseded 3 1`: replica 3's driver has learned of the configuration with this epoch.
    Superseded(ReplicaId, Epoch),
    /// `behind 3 5`: replica 3 needs a snapshot because a peer's log starts at this slot.
    Behind(ReplicaId, Slot),
    /// `silent 3`: replica 3 has sent no messages since it started.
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
        ["holds", at, position, "nothing"] => SceneExpectation::HoldsNothing(replica(at)?, slot(position)?),
        ["holds", at, position, value, "at", by] => {
            SceneExpectation::Holds(replica(at)?, slot(position)?, (*value).to_owned(), ballot(by)?)
        }
        ["chosen", position, value @ ..] if !value.is_empty() => {
            SceneExpectation::Chosen(slot(position)?, value.join(" "))
        }
        ["not", "chosen", position] => SceneExpectation::NotChosen(slot(position)?),
        ["response", name, position] => SceneExpectation::Response((*name).to_owned(), slot(position)?),
        ["no", "response", name] => SceneExpectation::NoResponse((*name).to_owned()),
        ["rejected", name] => SceneExpectation::Rejected((*name).to_owned()),
        ["adopted", at, epoch] => SceneExpectation::Adopted(replica(at)?, Epoch(number(epoch)?)),
        ["base", at, base] => SceneExpectation::Base(replica(at)?, slot(base)?),
        ["superseded", at, epoch] => SceneExpectation::Superseded(replica(at)?, Epoch(number(epoch)?)),
        ["behind", at, base] => SceneExpectation::Behind(replica(at)?, slot(base)?),
        ["silent", at] => SceneExpectation::Silent(replica(at)?),
        _ => return Err("unknown expectation".to_owned()),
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
            SceneExpectation::Leader(at) => ensure(leader == Some(*at), || format!("leader: {leader:?}")),
            SceneExpectation::NoLeader => ensure(leader.is_none(), || format!("leader: {leader:?}")),
            SceneExpectation::Follows(at, leader) => {
                let status = player.status(*at)?;
                let follows = status.role == Role::Follower && status.leader == Some(*leader);
                ensure(follows, || format!("{:?} of {:?}", status.role, status.leader))
            }
            SceneExpectation::FollowsNone(at) => {
                let status = player.status(*at)?;
                ensure(status.leader.is_none(), || format!("{:?} of {:?}", status.role, status.leader))
            }
            SceneExpectation::Promised(at, ballot) => {
                let promised = player.status(*at)?.promised;
                ensure(promised == *ballot, || format!("promised {promised}"))
            }
            SceneExpectation::Durable(at, ballot) => {
                let promised = player.cluster.node(*at).log().promised();
                ensure(promised == *ballot, || format!("promised {promised}"))
            }
            SceneExpectation::Applied(at, upto) => {
                let applied = player.cluster.node(*at).applied;
                ensure(applied == *upto, || format!("applied {applied}"))
            }
            SceneExpectation::Holds(at, slot, value, ballot) => {
                let record = player.cluster.node(*at).log().record(*slot);
                let held = record.map(|record| (format::payload(&record.entry.payload), record.ballot));
                ensure(held == Some((value.clone(), *ballot)), || format!("holds {held:?}"))
            }
            SceneExpectation::HoldsNothing(at, slot) => {
                let record = player.cluster.node(*at).log().record(*slot);
                ensure(record.is_none(), || format!("holds {record:?}"))
            }
            SceneExpectation::Chosen(slot, value) => {
                let chosen = player.chosen(*slot);
                ensure(chosen.as_ref() == Some(value), || format!("chosen: {chosen:?}"))
            }
            SceneExpectation::NotChosen(slot) => {
                let chosen = player.chosen(*slot);
                ensure(chosen.is_none(), || format!("chosen: {chosen:?}"))
            }
            SceneExpectation::Response(name, slot) => {
                let response = player.response(name)?;
                ensure(response == Some(Some(*slot)), || format!("response: {response:?}"))
            }
            SceneExpectation::NoResponse(name) => {
                let response = player.response(name)?;
                ensure(!matches!(response, Some(Some(_))), || format!("response: {response:?}"))
            }
            SceneExpectation::Rejected(name) => {
                let response = player.response(name)?;
                ensure(response == Some(None), || format!("response: {response:?}"))
            }
            SceneExpectation::Adopted(at, epoch) => {
                let configuration = player.configuration(*at);
                ensure(configuration.epoch == *epoch, || format::members(&configuration))
            }
            SceneExpectation::Base(at, slot) => {
                let base = player.cluster.node(*at).log().base();
                ensure(base == *slot, || format!("log starts at {base}"))
            }
            SceneExpectation::Superseded(at, epoch) => {
                let reported = player.notes[at].superseded;
                ensure(reported == Some(*epoch), || format!("{reported:?}"))
            }
            SceneExpectation::Behind(at, base) => {
                let reported = player.notes[at].behind;
                ensure(reported == Some(*base), || format!("{reported:?}"))
            }
            SceneExpectation::Silent(at) => {
                let sent = player.notes[at].sent;
                ensure(sent == 0, || format!("sent {sent} messages"))
            }
        }
    }
}
