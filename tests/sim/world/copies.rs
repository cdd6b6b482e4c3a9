//! Copies of a disk that must not harm their original. Any run fails if a replica is evicted with its current disk.

use d3b::{ReplicaId, Slot};
use d3b_driver::{Driver, Effect, Event, PeerMessage, Start};
use d3b_paxos::types::{Now, Ticks};

use super::machine::Machine;
use super::node::{Node, SimDriver};
use super::oracle::Violation;
use super::world::{SimEvent, World};

/// How often a clone runs its timers, in microseconds.
const CLONE_STEP_US: u64 = 100_000;

impl<M: Machine> World<M> {
    /// Starts a newer build on a copy of a replica's disk, at another address. Nothing reaches it, so everything that it sends
    /// in its life is known in advance.
    pub(super) fn run_clone(&mut self, id: ReplicaId, duration: u64) -> Result<bool, Violation> {
        let seed = self.random.word();
        let node = &self.nodes[&id];
        let Some(process) = node.process.as_ref().filter(|_| !node.is_lost()) else { return Ok(false) };
        let disk = node.disk.copy();
        if disk.log.get().configuration().is_none() || node.install.is_some() {
            return Ok(false);
        }
        let start = self.startup(node, &disk, process.machine.resume_after(), seed);
        let start = Start { execution: start.execution + 1, ..start };
        let clock_ms = node.now(self.time).clock_ms;
        let now = |age: u64| Now { ticks: Ticks(age / 1_000), clock_ms: clock_ms + age / 1_000 };
        let failed = |error: d3b_paxos::StorageError| Violation(error.message);
        let mut driver: SimDriver = Driver::new(start, disk.log.clone(), now(0)).map_err(failed)?;
        for age in (0..duration).step_by(CLONE_STEP_US as usize) {
            while let effects @ [_, ..] = &mut *driver.decide(now(age)).map_err(failed)? {
                for effect in effects {
                    match effect {
                        Effect::Persist(batch) => {
                            driver.handle(now(age), Event::Durable(disk.log.write(batch))).map_err(failed)?;
                        }
                        Effect::PersistStarts(starts) => {
                            driver.handle(now(age), Event::StartsPersisted(starts.clone())).map_err(failed)?;
                        }
                        Effect::Send { to, message } => self.send_from_clone(id, *to, message, age),
                        Effect::SendDependent { messages, .. } => {
                            messages.iter().for_each(|(to, message)| self.send_from_clone(id, *to, message, age));
                        }
                        _ => {}
                    }
                }
            }
        }
        Ok(true)
    }

    fn send_from_clone(&mut self, from: ReplicaId, to: ReplicaId, message: &PeerMessage, age: u64) {
        if self.nodes.contains_key(&to) {
            let delay = age + self.network.delay();
            self.after(delay, SimEvent::Deliver { from, to, message: message.clone() });
        }
    }

    /// Restarts a replica on an old copy that every other member recognizes: by its starts, or else by its log, if it was taken
    /// from the running replica. If none did, the copy would rightly take the original's place.
    pub(super) fn start_mistaken_copy(&mut self, id: ReplicaId, duration: u64) -> Result<bool, Violation> {
        let was_running = self.random.percent(50);
        let node = &self.nodes[&id];
        let Some((copy, _)) = &node.copy else { return Ok(false) };
        let is_recognized = if was_running { self.is_known_to_be_ahead(id, copy.log.get().last()) } else { true };
        let is_plain = |node: &Node<M>| !node.needs_rebuild() && node.install.is_none() && !node.stopped;
        if !is_recognized || !self.would_detect_stale_disk(id) || !self.may_lose(id) || !is_plain(node) {
            return Ok(false);
        }
        self.crash(id, false)?;
        let node = self.node(id);
        let (mut disk, image) = node.copy.take().expect("checked above");
        if was_running {
            disk.starts = node.disk.starts.clone();
        }
        node.set_aside = Some((std::mem::replace(&mut node.disk, disk), std::mem::replace(&mut node.image, image)));
        node.forget_snapshots();
        node.outdated = true;
        self.after(0, SimEvent::Start { at: id });
        self.after(duration, SimEvent::PutBack { at: id });
        Ok(true)
    }

    /// Whether every other member runs, and knows that a replica has applied entries after `slot`.
    fn is_known_to_be_ahead(&self, id: ReplicaId, slot: Slot) -> bool {
        let knows = |other: &ReplicaId| {
            let status = self.nodes[other].process.as_ref().map(|process| process.driver.status());
            status.is_some_and(|it| it.members.iter().any(|member| member.id == id && member.applied > Some(slot)))
        };
        self.oracle.core.last_configuration().members.keys().filter(|other| **other != id).all(knows)
    }

    /// Ends [`World::start_mistaken_copy`], if that has not been done.
    pub(super) fn put_back(&mut self, id: ReplicaId) -> Result<(), Violation> {
        let Some(current) = self.node(id).set_aside.take() else { return Ok(()) };
        self.crash(id, false)?;
        let node = self.node(id);
        (node.disk, node.image) = current;
        node.forget_snapshots();
        node.outdated = false;
        self.start(id)
    }
}
