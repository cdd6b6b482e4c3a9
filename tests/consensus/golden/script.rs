//! The commands of a scene.

use d3b::{ReplicaId, Slot};
use d3b_paxos::types::Change;
use d3b_sim::network::Link;
use d3b_sim::paxos::disk_of;

use super::expect::{self, SceneExpectation};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SceneCommand {
    /// `replicas 3`: forms a cluster and starts its replicas.
    Replicas(u32),
    /// `elected 1`: elects replica 1 and delivers all messages. The trace shows only the result.
    Elected(ReplicaId),
    /// `campaign 1`: advances time to replica 1's election timeout, without ticking the other replicas.
    Campaign(ReplicaId),
    /// `put 1 a=1`: a client sends a command to this replica.
    Put(ReplicaId, String),
    /// `read 2`: a client sends a read to this replica.
    Read(ReplicaId),
    /// `deliver`: delivers all messages, including those they cause. `deliver 1 2` delivers the in-flight messages from
    /// replica 1 to replica 2, and `deliver 1 2 1` only the first.
    Deliver(Option<(Link, usize)>),
    /// `drop 1 2`, `drop 1 2 1`: drops the in-flight messages from 1 to 2, or only the first.
    Drop(Link, usize),
    /// `drop`: drops all in-flight messages without showing them in the trace.
    DropAll,
    /// `double 1 2`: duplicates the messages in flight from 1 to 2.
    Double(Link),
    /// `hold 1 2`: delays current and future messages from 1 to 2.
    Hold(Link),
    /// `release 1 2`, `release`: ends `hold` for one link or all links.
    Release(Option<Link>),
    /// `partition 3`, `partition 1 2`: drops all messages between these replicas and the others.
    Partition(Vec<ReplicaId>),
    /// `heal`: ends every partition.
    Heal,
    /// `disk 2 slow`: batches become durable only on `sync 2`. `disk 2 fast`: they become durable immediately.
    Disk(ReplicaId, bool),
    /// `sync 2`: persists replica 2's in-flight batch.
    Sync(ReplicaId),
    /// `crash 1`: kills the process, losing its in-flight batch.
    Crash(ReplicaId),
    /// `wipe 3`: kills the process and replaces its disk with an empty one.
    Wipe(ReplicaId),
    /// `restart 1`: restarts the process. `restart 1 applied 2`: also rolls its databases back to slot 2.
    Restart(ReplicaId, Option<Slot>),
    /// `reset 1`: resets replica 1's connections, which its peers notice.
    Reset(ReplicaId),
    /// `receiving 2 1`: a part of a long message from replica 1 arrives at replica 2.
    Receiving(ReplicaId, ReplicaId),
    /// `transfer 1 2`: asks replica 1 to transfer leadership to replica 2.
    Transfer(ReplicaId, ReplicaId),
    /// `add 1 4`, `promote 1 4`, `remove 1 3`: requests a membership change from replica 1. `void 1 2` asks it to void
    /// slot 2. The string labels the change in the trace.
    Change(ReplicaId, Change, String),
    /// `join 4 1`: starts a new replica with the configuration of replica 1.
    Join(ReplicaId, ReplicaId),
    /// `cut 1 3`: truncates replica 1's log below slot 3.
    Cut(ReplicaId, Slot),
    /// `install 3 1`: installs replica 1's snapshot on replica 3 and restarts it.
    Install(ReplicaId, ReplicaId),
    /// `tick 50`: advances time by 50 ms without delivering messages.
    Tick(u64),
    /// `run 50`: advances time by 50 ms, delivering messages immediately.
    Run(u64),
    /// `status`: prints the state of every replica.
    Status,
    /// `expect …`: asserts a condition.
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
        ["receiving", at, from] => SceneCommand::Receiving(replica(at)?, replica(from)?),
        ["reset", at] => SceneCommand::Reset(replica(at)?),
        ["transfer", from, to] => SceneCommand::Transfer(replica(from)?, replica(to)?),
        [verb @ ("add" | "promote" | "remove"), at, member] => {
            let id = replica(member)?;
            SceneCommand::Change(replica(at)?, change(verb, id), format!("{verb} {id}"))
        }
        ["void", at, voided] => {
            SceneCommand::Change(replica(at)?, Change::void(slot(voided)?, Vec::new()), format!("void {voided}"))
        }
        ["join", at, member] => SceneCommand::Join(replica(at)?, replica(member)?),
        ["cut", at, base] => SceneCommand::Cut(replica(at)?, slot(base)?),
        ["install", at, from] => SceneCommand::Install(replica(at)?, replica(from)?),
        ["tick", ticks] => SceneCommand::Tick(number(ticks)?),
        ["run", ticks] => SceneCommand::Run(number(ticks)?),
        ["status"] => SceneCommand::Status,
        ["expect", ref rest @ ..] => SceneCommand::Expect(expect::parse(rest)?),
        _ => return Err("unknown command".to_owned()),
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
