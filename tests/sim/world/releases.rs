//! Updates of SQLite, forth and back. The second release computes other random numbers for some entries. What a replica has
//! held when it answered a client must be the same wherever and whenever a client is answered later.

use d3b::entry::ChosenEntry;
use d3b::{ReplicaId, SqliteVersion};
use d3b_driver::{ApplyReport, Event, Standing};

use super::machine::Machine;
use super::node::Node;
use super::oracle::{Violation, demand};
use super::world::{Happening, World};

const RELEASES: [SqliteVersion; 2] = [SqliteVersion::FIRST, SqliteVersion(SqliteVersion::FIRST.0 + 1)];

/// The entry as a release executes it. The second one differs in one of `interval` entries.
pub(super) fn executed_by(release: SqliteVersion, interval: Option<u64>, entry: ChosenEntry<'_>) -> ChosenEntry<'_> {
    let differs =
        release != SqliteVersion::FIRST && interval.is_some_and(|interval| entry.seed.is_multiple_of(interval));
    ChosenEntry { seed: entry.seed ^ u64::from(differs), ..entry }
}

impl<M: Machine> Node<M> {
    pub(super) fn standing(&self) -> Option<Standing> {
        Some(self.process.as_ref()?.driver.status().sqlite)
    }
}

impl<M: Machine> World<M> {
    pub(super) fn has_updates(&self) -> bool {
        self.scenario.differing_interval.is_some()
    }

    /// Whether a replica must not show its data to clients.
    pub(super) fn is_doubted(&self, id: ReplicaId) -> bool {
        self.has_updates() && self.nodes[&id].standing().is_some_and(|standing| !standing.is_witness)
    }

    /// Whether a replica lets a new request wait or relays it, as its server of HTTP would. A few requests are past that check.
    pub(super) fn relays(&mut self, id: ReplicaId) -> bool {
        self.has_updates()
            && self.nodes[&id].standing().is_some_and(|standing| !standing.takes_requests())
            && self.random.percent(99)
    }

    /// Gives a replica the other release, and sometimes all others with it.
    pub(super) fn update_some(&mut self, victim: ReplicaId) -> Result<bool, Violation> {
        let release = RELEASES[usize::from(self.nodes[&victim].release == SqliteVersion::FIRST)];
        let mut victims = if self.random.percent(15) { self.ids() } else { vec![victim] };
        victims.retain(|id| self.may_update(*id));
        victims.iter().try_for_each(|id| self.update(*id, release))?;
        Ok(!victims.is_empty())
    }

    /// A crash may have cost a witness what it has answered. It must apply that again before it is updated.
    fn may_update(&self, id: ReplicaId) -> bool {
        let node = &self.nodes[&id];
        node.is_awake() && node.process.as_ref().is_some_and(|it| it.machine.settled() >= self.oracle.told())
    }

    fn update(&mut self, id: ReplicaId, release: SqliteVersion) -> Result<(), Violation> {
        if let Some(process) = &mut self.node(id).process {
            // This has all deferred entries applied.
            process.machine.chains(Some(Vec::new()));
            process.machine.checkpoint()?;
        }
        self.crash(id, false)?;
        // A stop in order does not count as a death.
        self.node(id).mark = None;
        self.node(id).release = release;
        self.note(1_800 + u64::from(id.0), |_| format!("*** {id} gets SQLite {release}"));
        let delay = self.random.between(10_000, 500_000);
        self.after(delay, Happening::Start { at: id });
        Ok(())
    }

    /// Gives all replicas the same release, and demands that all become witnesses.
    pub(super) fn finish_update(&mut self, timeout_us: u64) -> Result<(), Violation> {
        let release = *self.random.pick(&RELEASES);
        for id in self.ids() {
            let may = self.run_until(self.time + timeout_us, |world| world.may_update(id))?;
            demand!(may, "{id} does not catch up: {}", self.complaints());
            if self.nodes[&id].release != release {
                self.update(id, release)?;
            }
        }
        let standings = |world: &World<M>| world.nodes.values().map(Node::standing).collect::<Vec<_>>();
        let ended = self.run_until(self.time + timeout_us, |world| {
            standings(world).iter().all(|standing| standing.is_some_and(|standing| standing.takes_requests()))
        })?;
        demand!(ended, "the update does not end: {:?}; {}", standings(self), self.complaints());
        Ok(())
    }

    /// Reports the entries that were applied because chains were read.
    pub(super) fn report_deferred(&mut self, id: ReplicaId) -> Result<(), Violation> {
        let node = self.node(id);
        let Some(process) = &mut node.process else { return Ok(()) };
        let results = process.machine.apply(&[], &node.disk.blobs)?.applied;
        let report = ApplyReport::new(process.identity, process.machine.settled(), results, false);
        let executed = process.machine.committed();
        self.answer(id, Event::Applied(ApplyReport { executed, ..report }))
    }

    /// A replica answers a client, which could see any of its random numbers.
    pub(super) fn check_shown(&mut self, id: ReplicaId) -> Result<(), Violation> {
        let Some(process) = self.nodes[&id].process.as_ref().filter(|_| self.has_updates()) else { return Ok(()) };
        self.oracle.tells(process.machine.applied());
        for (row, value) in process.machine.random_values() {
            let (before, by) = *self.oracle.shown.entry(row).or_insert((value, id));
            demand!(before == value, "{by} has shown {before} in row {row}, and now {id} shows {value}");
        }
        Ok(())
    }
}
