//! SQLite upgrades and downgrades. The second version computes different random numbers for some entries. Data that was
//! visible to a client must stay the same on every replica that serves clients afterwards.

use d3b::entry::ChosenEntry;
use d3b::{ReplicaId, SqliteVersion};
use d3b_driver::{ApplyReport, Event, UpgradeStatus};

use super::machine::Machine;
use super::node::Node;
use super::oracle::{Violation, ensure};
use super::world::{SimEvent, World};

const RELEASES: [SqliteVersion; 2] = [SqliteVersion::FIRST, SqliteVersion(SqliteVersion::FIRST.0 + 1)];

/// The entry as executed by the given version. The second version differs on one in `interval` entries.
pub(super) fn executed_by(release: SqliteVersion, interval: Option<u64>, entry: ChosenEntry<'_>) -> ChosenEntry<'_> {
    let differs =
        release != SqliteVersion::FIRST && interval.is_some_and(|interval| entry.seed.is_multiple_of(interval));
    ChosenEntry { seed: entry.seed ^ u64::from(differs), ..entry }
}

impl<M: Machine> Node<M> {
    pub(super) fn standing(&self) -> Option<UpgradeStatus> {
        Some(self.process.as_ref()?.driver.status().sqlite)
    }
}

impl<M: Machine> World<M> {
    pub(super) fn has_updates(&self) -> bool {
        self.scenario.differing_interval.is_some()
    }

    /// Whether the replica's data is unverified and must not be shown to clients.
    pub(super) fn is_unverified(&self, id: ReplicaId) -> bool {
        self.has_updates() && self.nodes[&id].standing().is_some_and(|standing| !standing.is_authoritative)
    }

    /// Whether the replica would hold or relay a new request, as its HTTP server does. A few requests race past that
    /// check.
    pub(super) fn relays(&mut self, id: ReplicaId) -> bool {
        self.has_updates()
            && self.nodes[&id].standing().is_some_and(|standing| !standing.takes_requests())
            && self.random.percent(99)
    }

    /// Switches a replica, or occasionally all replicas, to the other version.
    pub(super) fn update_some(&mut self, victim: ReplicaId) -> Result<bool, Violation> {
        let release = RELEASES[usize::from(self.nodes[&victim].release == SqliteVersion::FIRST)];
        let mut victims = if self.random.percent(15) { self.ids() } else { vec![victim] };
        victims.retain(|id| self.may_update(*id));
        victims.iter().try_for_each(|id| self.update(*id, release))?;
        Ok(!victims.is_empty())
    }

    /// A witness may have lost acknowledged entries in a crash, and must reapply them before it is upgraded.
    fn may_update(&self, id: ReplicaId) -> bool {
        let node = &self.nodes[&id];
        node.is_awake() && node.process.as_ref().is_some_and(|it| it.machine.settled() >= self.oracle.visible_slot())
    }

    fn update(&mut self, id: ReplicaId, release: SqliteVersion) -> Result<(), Violation> {
        if let Some(process) = &mut self.node(id).process {
            // Forces all deferred entries to be applied.
            process.machine.chains(Some(Vec::new()));
            process.machine.checkpoint()?;
        }
        self.crash(id, false)?;
        // A clean shutdown is not a crash.
        self.node(id).mark = None;
        self.node(id).release = release;
        self.note(1_800 + u64::from(id.0), |_| format!("*** {id} switches to SQLite {release}"));
        let delay = self.random.between(10_000, 500_000);
        self.after(delay, SimEvent::Start { at: id });
        Ok(())
    }

    /// Moves all replicas to the same version and checks that they all become witnesses.
    pub(super) fn finish_update(&mut self, timeout_us: u64) -> Result<(), Violation> {
        let release = *self.random.pick(&RELEASES);
        for id in self.ids() {
            let may = self.run_until(self.time + timeout_us, |world| world.may_update(id))?;
            ensure!(may, "{id} did not catch up: {}", self.diagnostics());
            if self.nodes[&id].release != release {
                self.update(id, release)?;
            }
        }
        let standings = |world: &World<M>| world.nodes.values().map(Node::standing).collect::<Vec<_>>();
        let ended = self.run_until(self.time + timeout_us, |world| {
            standings(world).iter().all(|standing| standing.is_some_and(|standing| standing.takes_requests()))
        })?;
        ensure!(ended, "the upgrade did not complete: {:?}; {}", standings(self), self.diagnostics());
        Ok(())
    }

    /// Reports the deferred entries that were applied in order to read fingerprints.
    pub(super) fn report_deferred(&mut self, id: ReplicaId) -> Result<(), Violation> {
        let node = self.node(id);
        let Some(process) = &mut node.process else { return Ok(()) };
        let results = process.machine.apply(&[], &node.disk.blobs)?.applied;
        let executed = process.machine.committed();
        let report = ApplyReport::new(process.identity, process.machine.settled(), executed, results, false);
        self.complete(id, Event::Applied(report))
    }

    /// Checks a replica that is serving a client, to which any of its random values could be visible.
    pub(super) fn check_shown(&mut self, id: ReplicaId) -> Result<(), Violation> {
        let Some(process) = self.nodes[&id].process.as_ref().filter(|_| self.has_updates()) else { return Ok(()) };
        self.oracle.mark_visible(process.machine.applied());
        for (row, value) in process.machine.random_values() {
            let (before, by) = *self.oracle.shown.entry(row).or_insert((value, id));
            ensure!(before == value, "{by} exposed {before} in row {row}, but {id} now exposes {value}");
        }
        Ok(())
    }
}
