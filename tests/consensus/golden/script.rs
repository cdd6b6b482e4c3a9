//! The commands of a scene.

use d3b::{ReplicaId, Slot};
use d3b_paxos::types::Change;
use d3b_tests::consensus::disk_of;
use d3b_tests::sim::network::Link;

use super::expect::{self, SceneExpectation};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SceneCommand {
    /// `replicas 3`: forms a cluster and starts its replicas.
    Replicas(u32),
    /// `elected 1`: makes this replica the leader and delivers every message. The trace shows only the result.
    Elected(ReplicaId),
    /// `campaign 1`: lets time pass until the election timeout of this replica. The other replicas do not notice the
    /// time.
    Campaign(ReplicaId),
    /// `put 1 a=1`: a client sends a command to this replica.
    Put(ReplicaId, String),
    /// `read 2`: a client sends a read to this replica.
    Read(ReplicaId),
    /// `deliver`: delivers all messages, and those that they cause. `deliver 1 2`: delivers the messages in flight from
    /// 1 to
    /// 2. `deliver 1 2 1`: delivers the first one.
    Deliver(Option<(Link, usize)>),
    /// `drop 1 2`, `drop 1 2 1`: loses the messages in flight from 1 to 2, or the first one.
    Drop(Link, usize),
    /// `drop`: loses all messages in flight. The trace does not show them.
    DropAll,
    /// `double 1 2`: duplicates the messages in flight from 1 to 2.
    Double(Link),
    /// `hold 1 2`: keeps present and future messages from 1 to 2 in flight.
    Hold(Link),
    /// `release 1 2`, `release`: ends `hold` for one link or for all.
    Release(Option<Link>),
    /// `partition 3`, `partition 1 2`: loses every message between these replicas and the others.
    Partition(Vec<ReplicaId>),
    /// `heal`: ends every partition.
    Heal,
    /// `disk 2 slow`: batches are durable only after `sync 2`. `disk 2 fast`: they are durable at once.
    Disk(ReplicaId, bool),
    /// `sync 2`: makes the current batch of this disk durable.
    Sync(ReplicaId),
    /// `crash 1`: ends the process. Its current batch is lost.
    Crash(ReplicaId),
    /// `wipe 3`: ends the process, and replaces its disk by an empty one.
    Wipe(ReplicaId),
    /// `restart 1`: starts the process again. `restart 1 applied 2`: its databases have gone back to slot 2.
    Restart(ReplicaId, Option<Slot>),
    /// `reset 1`: breaks the connections of this replica, which the others notice.
    Reset(ReplicaId),
    /// `transfer 1 2`: asks replica 1 to hand over to replica 2.
    Transfer(ReplicaId, ReplicaId),
    /// `add 1 4`, `promote 1 4`, `remove 1 3`: asks replica 1 for this change of the configuration. The text names it
    /// in the trace.
    Change(ReplicaId, Change, String),
    /// `join 4 1`: starts a new replica with the configuration of replica 1.
    Join(ReplicaId, ReplicaId),
    /// `cut 1 3`: cuts the log of replica 1 below slot 3.
    Cut(ReplicaId, Slot),
    /// `install 3 1`: installs a snapshot of replica 1 at replica 3, and restarts it.
    Install(ReplicaId, ReplicaId),
    /// `tick 50`: lets this many milliseconds pass, without delivering messages.
    Tick(u64),
    /// `run 50`: lets this many milliseconds pass, and delivers every message at once.
    Run(u64),
    /// `status`: prints the state of every replica.
    Status,
    /// `expect …`: demands a fact.
    Expect(SceneExpectation),
}

impl SceneCommand {
    pub fn is_expectation(&self) -> bool {
        matches!(self, SceneCommand::Expect(_))
    }
}

pub fn parse(line: &str) -> Result<SceneCommand, String> {
    let words: Vec<&str> = line.split_whitespace().collect();
    Ok(match words[..] {
        ["replicas", count] => SceneCommand::Replicas(number(count)?),
        ["elected", at] => SceneCommand::Elected(replica(at)?),
        ["campaign", at] => SceneCommand::Campaign(replica(at)?),
        ["put", at, command] => SceneCommand::Put(replica(at)?, command.to_owned()),
        ["read", at] => SceneCommand::Read(replica(at)?),
        ["deliver"] => SceneCommand::Deliver(None),
        ["deliver", from, to] => SceneCommand::Deliver(Some((link(from, to)?, usize::MAX))),
        ["deliver", from, to, count] => SceneCommand::Deliver(Some((link(from, to)?, number(count)?))),
        ["drop"] => SceneCommand::DropAll,
        ["drop", from, to] => SceneCommand::Drop(link(from, to)?, usize::MAX),
        ["drop", from, to, count] => SceneCommand::Drop(link(from, to)?, number(count)?),
        ["double", from, to] => SceneCommand::Double(link(from, to)?),
        ["hold", from, to] => SceneCommand::Hold(link(from, to)?),
        ["release"] => SceneCommand::Release(None),
        ["release", from, to] => SceneCommand::Release(Some(link(from, to)?)),
        ["partition", ref ids @ ..] if !ids.is_empty() => {
            SceneCommand::Partition(ids.iter().map(|id| replica(id)).collect::<Result<_, _>>()?)
        }
        ["heal"] => SceneCommand::Heal,
        ["disk", at, "slow"] => SceneCommand::Disk(replica(at)?, true),
        ["disk", at, "fast"] => SceneCommand::Disk(replica(at)?, false),
        ["sync", at] => SceneCommand::Sync(replica(at)?),
        ["crash", at] => SceneCommand::Crash(replica(at)?),
        ["wipe", at] => SceneCommand::Wipe(replica(at)?),
        ["restart", at] => SceneCommand::Restart(replica(at)?, None),
        ["restart", at, "applied", upto] => SceneCommand::Restart(replica(at)?, Some(slot(upto)?)),
        ["reset", at] => SceneCommand::Reset(replica(at)?),
        ["transfer", from, to] => SceneCommand::Transfer(replica(from)?, replica(to)?),
        [verb @ ("add" | "promote" | "remove"), at, member] => {
            let id = replica(member)?;
            SceneCommand::Change(replica(at)?, change(verb, id), format!("{verb} {id}"))
        }
        ["join", at, member] => SceneCommand::Join(replica(at)?, replica(member)?),
        ["cut", at, base] => SceneCommand::Cut(replica(at)?, slot(base)?),
        ["install", at, from] => SceneCommand::Install(replica(at)?, replica(from)?),
        ["tick", ticks] => SceneCommand::Tick(number(ticks)?),
        ["run", ticks] => SceneCommand::Run(number(ticks)?),
        ["status"] => SceneCommand::Status,
        ["expect", ref rest @ ..] => SceneCommand::Expect(expect::parse(rest)?),
        _ => return Err("no such command".to_owned()),
    })
}

fn change(verb: &str, id: ReplicaId) -> Change {
    match verb {
        "add" => Change::Add { id, disk: disk_of(id), peer: format!("replica-{id}"), replaces: None },
        "promote" => Change::Promote { id },
        _ => Change::Remove { id },
    }
}

pub fn number<T: std::str::FromStr>(word: &str) -> Result<T, String> {
    word.parse().map_err(|_| format!("{word} is not a number"))
}

pub fn replica(word: &str) -> Result<ReplicaId, String> {
    Ok(ReplicaId(number(word)?))
}

pub fn slot(word: &str) -> Result<Slot, String> {
    Ok(Slot(number(word)?))
}

fn link(from: &str, to: &str) -> Result<Link, String> {
    Ok((replica(from)?, replica(to)?))
}
