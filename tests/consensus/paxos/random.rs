//! Randomized fault schedules. A seed determines the events and their order. Afterwards all faults stop, and the
//! cluster must make progress.

use d3b::{ReplicaId, effort};
use d3b_paxos::Input;
use d3b_sim::paxos::oracle::Checked;

use super::schedule::RandomSchedule;

/// Performs one random action.
fn disturb(world: &mut RandomSchedule) -> Checked {
    let ids = world.cluster.ids();
    let id = *world.random.pick(&ids);
    let other = *world.random.pick(&ids);
    let leader = world.cluster.leader().unwrap_or(id);
    // A period without new faults, in which the others get ahead of any crashed, paused or partitioned replica.
    if world.random.percent(2) {
        for _ in 0..world.random.below(80) {
            world.pass()?;
            if let Some(leader) = world.cluster.leader().filter(|_| world.random.percent(20)) {
                world.propose(leader)?;
            }
        }
    }
    // Only some runs include membership changes and log compaction.
    let changes = if world.changes { 50 } else { 0 };
    match world.random.below(1_000 + changes) {
        0..420 => {
            if !world.network.is_empty() {
                // Usually deliver in order.
                let span = if world.random.percent(30) { world.network.len() } else { 3.min(world.network.len()) };
                let index = usize::try_from(world.random.below(span as u64)).unwrap();
                let to = world.network[index].to;
                world.deliver(index)?;
                if world.random.percent(85) {
                    world.pump(to)?;
                }
            }
        }
        420..560 => {
            if world.random.percent(90) {
                world.persisted(id)?;
                if world.random.percent(85) {
                    world.pump(id)?;
                }
            }
        }
        560..620 => {
            let count = world.random.below(4);
            world.apply(id, count)?;
        }
        620..800 => {
            world.cluster.ticks += world.random.below(60);
            for id in ids {
                if !world.paused.contains(&id) && world.random.percent(80) {
                    world.tick(id)?;
                    world.pump(id)?;
                }
            }
        }
        800..870 => {
            let at = if world.random.percent(90) { leader } else { id };
            world.propose(at)?;
            world.pump(at)?;
        }
        870..920 => {
            let at = if world.random.percent(50) { leader } else { id };
            world.read(at)?;
            world.pump(at)?;
        }
        920..935 => {
            if world.cluster.node(id).core.is_some() {
                world.crash(id)?;
            }
        }
        935..965 => {
            if world.cluster.node(id).core.is_none() {
                world.start(id)?;
            }
        }
        965..972 => {
            world.blocked.insert((id, other));
        }
        972..976 => {
            for peer in ids {
                world.blocked.insert((id, peer));
                world.blocked.insert((peer, id));
            }
        }
        976..986 => world.blocked.clear(),
        986..990 => {
            if !world.paused.remove(&id) {
                world.paused.insert(id);
            }
        }
        990..993 => {
            let hint = if world.random.percent(50) { Input::ConnectionReset } else { Input::Receiving };
            world.cluster.step(id, hint(other))?;
            world.pump(id)?;
        }
        993..996 => {
            let target = world.random.percent(50).then_some(other);
            world.cluster.step(leader, Input::Transfer(target))?;
            world.pump(leader)?;
        }
        996..=998 => world.jump_clock(id),
        1_000..1_015 => world.checkpoint(id),
        1_015..1_025 => world.cut(id)?,
        1_025..1_030 => world.install_snapshots()?,
        1_030..1_035 => world.adopt_superseding()?,
        1_035..1_050 => {
            world.start_joiners()?;
            let change = world.some_change();
            world.reconfigure(leader, change)?;
            world.pump(leader)?;
        }
        _ => {
            let keep = world.network.len() / 2;
            world.network.truncate(keep);
        }
    }
    Ok(())
}

/// Runs `steps` random steps, then stops all faults and checks for progress. Returns the number of chosen commands.
pub fn run(world: &mut RandomSchedule, steps: usize, wipes: bool) -> Checked<usize> {
    for id in world.cluster.ids() {
        world.start(id)?;
    }
    let wiped_at = wipes.then(|| world.random.below(steps as u64));
    for step in 0..steps {
        if wiped_at == Some(step as u64) {
            let ids = world.cluster.ids();
            let id = *world.random.pick(&ids);
            world.wipe(id)?;
        }
        disturb(world)?;
    }
    world.cluster.oracle.check_log_time()?;
    world.heal()?;
    world.check_progress()?;
    world.cluster.oracle.check_log_time()?;
    Ok(world.cluster.oracle.commands())
}

#[track_caller]
fn check(count: u32, seeds: impl Iterator<Item = u64>, steps: usize) {
    let mut commands = 0;
    let mut violations = Vec::new();
    for seed in seeds {
        let wipes = count > 2 && seed % 4 == 0;
        match run(&mut RandomSchedule::new(count, seed), steps, wipes) {
            Ok(chosen) => commands += chosen,
            Err(violation) => violations.push(format!("seed {seed}: {violation}")),
        }
    }
    assert!(violations.is_empty(), "{count} replicas:\n{}", violations.join("\n"));
    println!("{count} replicas: {commands} commands chosen");
    assert!(commands > 0, "no command was chosen");
}

#[test]
fn one_replica_under_crashes() {
    check(1, effort::seeds(100, 1_000), 400);
}

#[test]
fn two_replicas_under_faults() {
    check(2, effort::seeds(100, 1_000), 600);
}

#[test]
fn three_replicas_under_faults() {
    check(3, effort::seeds(300, 3_000), 800);
}

#[test]
fn five_replicas_under_faults() {
    check(5, effort::seeds(100, 1_000), 1_000);
}

#[test]
fn nine_replicas_under_faults() {
    check(9, effort::seeds(20, 200), 1_000);
}

/// Tries every combination of one-way link failures among three replicas (failure mode 23 in
/// `docs/internals/failure-modes.md`). As long as two replicas can reach each other, there must be a stable leader that
/// gets commands chosen.
#[test]
fn connected_majority_keeps_stable_leader() {
    let links = [(1, 2), (2, 1), (1, 3), (3, 1), (2, 3), (3, 2)].map(|(from, to)| (ReplicaId(from), ReplicaId(to)));
    for dead in 0_u32..64 {
        let mut world = RandomSchedule::new(3, u64::from(dead));
        world.heal().unwrap();
        // All links work initially, so the leader may be one that then loses its majority.
        world.check_progress().unwrap();
        world.blocked =
            links.iter().enumerate().filter(|(bit, _)| dead & (1 << bit) != 0).map(|(_, link)| *link).collect();
        let alive = |pair: usize| !world.blocked.contains(&links[pair]) && !world.blocked.contains(&links[pair + 1]);
        if ![0, 2, 4].into_iter().any(alive) {
            continue;
        }
        let mut chosen = Vec::new();
        let mut changes = 0;
        let mut led_by = None;
        for round in 0..2_000 {
            world.pass().unwrap();
            if round % 10 == 0
                && let Some(leader) = world.cluster.leader()
            {
                world.propose(leader).unwrap();
            }
            if round >= 1_000 && led_by != world.cluster.leader() {
                changes += 1;
            }
            led_by = world.cluster.leader();
            chosen.push(world.cluster.oracle.commands());
        }
        assert!(chosen[1_999] >= chosen[1_000] + 90, "dead links {dead:06b}: {} then {}", chosen[1_000], chosen[1_999]);
        assert_eq!(changes, 0, "dead links {dead:06b}: the leader keeps changing");
    }
}

/// The leader of five replicas is down, and the others can only reach replica 5, which has the shortest log. No other
/// replica can win a majority, so they must elect it.
#[test]
fn lagging_replica_leads_if_no_other_can() {
    let hub = ReplicaId(5);
    for seed in 0..20 {
        let mut world = RandomSchedule::new(5, seed);
        world.heal().unwrap();
        let links = |world: &RandomSchedule, keep: fn(ReplicaId) -> bool| {
            let ids = world.cluster.ids();
            let pairs = ids.iter().flat_map(|from| ids.iter().map(|to| (*from, *to)));
            pairs.filter(|(from, to)| from != to && keep(*from) == keep(*to)).collect()
        };
        // Replica 5 is down while the others get ahead.
        world.crash(hub).unwrap();
        world.choose_more(20).unwrap();
        let leader = world.cluster.leader().unwrap();
        world.crash(leader).unwrap();
        world.start(hub).unwrap();
        world.blocked = links(&world, |id| id == ReplicaId(5));
        let done = world.choose_more(20);
        assert!(done.is_ok(), "seed {seed}: {done:?}");
        assert_eq!(world.cluster.leader(), Some(hub));
    }
}

/// Breaks random one-way links among five replicas. Commands must be chosen as long as one replica can exchange
/// messages with a majority.
#[test]
fn replica_connected_to_majority_makes_progress() {
    for seed in 0..300 {
        let mut world = RandomSchedule::new(5, seed);
        world.heal().unwrap();
        world.check_progress().unwrap();
        let dead = 20 + world.random.below(50);
        for from in world.cluster.ids() {
            for to in world.cluster.ids() {
                if from != to && world.random.percent(dead) {
                    world.blocked.insert((from, to));
                }
            }
        }
        let hears = |world: &RandomSchedule, one, other| {
            !world.blocked.contains(&(one, other)) && !world.blocked.contains(&(other, one))
        };
        let heard =
            |id| world.cluster.ids().into_iter().filter(|other| *other != id && hears(&world, id, *other)).count();
        if world.cluster.ids().into_iter().map(heard).max() < Some(2) {
            continue;
        }
        let done = world.choose_more(50);
        assert!(done.is_ok(), "seed {seed}, {:?}: {done:?}", world.blocked);
    }
}

#[test]
fn progresses_with_disks_slower_than_election_timeout() {
    for count in [3, 5] {
        for (seed, sync_ticks) in (0..30).zip([400, 800, 1_600].into_iter().cycle()) {
            let mut world = RandomSchedule::new(count, seed);
            world.sync_ticks = sync_ticks;
            world.heal().unwrap();
            if let Err(violation) = world.check_progress() {
                panic!("{count} replicas, syncs of {sync_ticks} ticks, seed {seed}: {violation:?}");
            }
        }
    }
}

#[test]
fn progresses_when_leader_disk_hangs() {
    for seed in 0..20 {
        let mut world = RandomSchedule::new(3, seed);
        world.heal().unwrap();
        world.check_progress().unwrap();
        world.hung = world.cluster.leader();
        let done = world.choose_more(500);
        assert!(done.is_ok(), "seed {seed}: {done:?}");
    }
}

/// Promises for a long log arrive in many chunks, which takes longer than an election timeout. Voters must not campaign
/// while the candidate keeps requesting chunks.
#[test]
fn long_phase_one_is_not_interrupted() {
    for seed in 0..20 {
        let mut world = RandomSchedule::new(3, seed);
        world.heal().unwrap();
        world.check_progress().unwrap();
        for _ in 0..300 {
            world.pass().unwrap();
            if let Some(leader) = world.cluster.leader() {
                for _ in 0..4 {
                    world.propose(leader).unwrap();
                }
            }
        }
        assert!(world.cluster.oracle.commands() > 1_000, "seed {seed}");
        // After a power failure, no replica knows how much of the log is chosen.
        for id in world.cluster.ids() {
            world.forget_applied(id).unwrap();
        }
        world.heal().unwrap();
        if let Err(violation) = world.check_progress() {
            panic!("seed {seed}: {violation:?}");
        }
    }
}

#[test]
fn runs_are_deterministic() {
    let run = |seed| {
        let mut world = RandomSchedule::new(3, seed);
        run(&mut world, 600, false).unwrap();
        (world.cluster.oracle.chosen().clone(), world.cluster.ticks)
    };
    assert_eq!(run(5), run(5));
    assert_ne!(run(5), run(6));
}
