//! Tests of the rules that depend on time limits or rare interleavings. The simulator covers the protocol as a whole.

use d3b::entry::StepStamp;
use d3b::{ApiError, Reason, ReplicaId, Statement, StatementResult};
use d3b_paxos::types::Ballot;

use super::*;
use crate::message::LockGrant;

const NOW: Ticks = Ticks(0);
const TIMEOUTS: Timeouts = Timeouts { deadline: Ticks(5_000), busy_until: Ticks(5_000) };
const SETTINGS: HostSettings = HostSettings {
    lock_idle_timeout: Ticks(5_000),
    statement_bytes_max: 100,
    wal_bytes_max: 1_000,
    losses_for_priority: 4,
};
const GRANT: LockGrant = LockGrant { base: Slot(1), ballot: Ballot::ZERO, has_waited: true };
const STAMP: StepStamp = StepStamp { time_ms: 1, seed: 1 };

fn db() -> DatabaseName {
    DatabaseName::new("shop").unwrap()
}

fn begin(host: &mut Host, number: u128, mode: TransactionMode) -> (Turn, Step) {
    begin_at(NOW, host, number, mode)
}

fn begin_at(now: Ticks, host: &mut Host, number: u128, mode: TransactionMode) -> (Turn, Step) {
    let id = TransactionId::new(ReplicaId(1), 0, number);
    let client = Client::Host;
    host.begin(now, Begin { id, db: db(), mode, client, may_write: true, recently_locked: true, timeouts: TIMEOUTS })
}

/// Lets every step succeed. Returns the lock that was requested.
fn succeed(host: &mut Host, turn: &mut Turn, mut step: Step) -> Option<LockOwner> {
    let mut requested = None;
    loop {
        let done = match step {
            Step::Ready => return requested,
            Step::Lock { owner, .. } => {
                requested = Some(owner);
                host.lock_granted(NOW, turn);
                Done::Granted(GRANT)
            }
            Step::Open { .. } => Done::Opened(Snapshot { began: Slot(1), is_concurrent_by_default: false }),
            Step::CatchUp { .. } | Step::Close | Step::AwaitGrant { .. } | Step::Adopt { .. } => Done::Step,
        };
        step = host.advance(NOW, turn, Ok(done)).unwrap();
    }
}

/// Starts a transaction and runs a write in it. Its turn has not ended.
fn write(host: &mut Host, number: u128, mode: TransactionMode) -> Turn {
    let (mut turn, step) = begin(host, number, mode);
    succeed(host, &mut turn, step);
    let intent = Intent { predicate: None, needs_lock: true, may_write: true, after: Some(0), timeouts: TIMEOUTS };
    let step = host.prepare(NOW, &mut turn, intent).unwrap();
    succeed(host, &mut turn, step);
    let execution = host.admit(&turn, 60, None, STAMP).unwrap();
    host.executed(&turn, execution, true).unwrap();
    turn
}

/// Returns the lock updates among the effects.
fn updates(host: &mut Host) -> Vec<LockUpdate> {
    let updates = host.take_effects().into_iter().filter_map(|effect| match effect {
        HostEffect::UpdateLock(_, update) => Some(update),
        HostEffect::Discard(_) => None,
    });
    updates.collect()
}

#[test]
fn only_deferred_transaction_lacks_the_lock_until_it_writes() {
    let mut host = Host::new(SETTINGS);
    for (number, mode) in
        (1..).zip([TransactionMode::Deferred, TransactionMode::Immediate, TransactionMode::Concurrent])
    {
        let (mut turn, step) = begin(&mut host, number, mode);
        succeed(&mut host, &mut turn, step);
        assert_eq!(host.lacks_lock(&turn), mode == TransactionMode::Deferred);
    }
    let turn = write(&mut host, 4, TransactionMode::Deferred);
    assert!(!host.lacks_lock(&turn));
}

#[test]
fn idle_transaction_loses_its_lock_and_then_ends() {
    let mut host = Host::new(SETTINGS);
    let mut turn = write(&mut host, 1, TransactionMode::Deferred);
    host.tick(Ticks(100_000));
    assert_eq!(updates(&mut host), [LockUpdate::Renew], "a running request is not idle");
    host.leave(Ticks(100_000), &mut turn);
    host.tick(Ticks(104_999));
    host.tick(Ticks(105_000));
    assert_eq!(updates(&mut host), [LockUpdate::Renew, LockUpdate::Release]);
    host.tick(Ticks(159_999));
    assert_eq!(host.take_effects(), []);
    host.tick(Ticks(160_000));
    assert_eq!(host.take_effects(), [HostEffect::Discard(turn.id())]);
    assert!(host.is_empty());
}

#[test]
fn heartbeats_keep_the_lock_until_the_lifetime_ends() {
    let mut host = Host::new(SETTINGS);
    let mut turn = write(&mut host, 1, TransactionMode::Immediate);
    host.leave(NOW, &mut turn);
    assert!(!host.is_in_use(ABANDONED_AFTER));
    for now in (1_000..OPEN_MAX.0).step_by(1_000).map(Ticks) {
        host.tick(now);
        assert_eq!((updates(&mut host), host.is_in_use(now)), (vec![LockUpdate::Renew], true));
        host.heartbeat(now, turn.id(), &db(), true).unwrap();
    }
    host.tick(OPEN_MAX);
    assert!(host.is_empty());
}

#[test]
fn heartbeat_without_the_right_to_write_releases_the_lock() {
    let mut host = Host::new(SETTINGS);
    let mut turn = write(&mut host, 1, TransactionMode::Immediate);
    host.leave(NOW, &mut turn);
    host.heartbeat(NOW, turn.id(), &db(), false).unwrap();
    assert_eq!(updates(&mut host), [LockUpdate::Release]);
}

#[test]
fn cancelled_begin_reports_the_cause_and_a_later_request_the_rollback() {
    let mut host = Host::new(SETTINGS);
    let cause = Rejection::new(Code::Unauthorized, "revoked");
    let (mut waiting, _) = begin(&mut host, 1, TransactionMode::Immediate);
    let started = write(&mut host, 2, TransactionMode::Immediate);
    assert!(host.cancel(NOW, waiting.id(), &cause) && host.cancel(NOW, started.id(), &cause));

    // The step may finish before the request notices the cancellation, or after.
    let failed = host.advance(NOW, &mut waiting, Ok(Done::Granted(GRANT))).unwrap_err();
    assert_eq!((failed.code, &*failed.detail), (Code::Unauthorized, "the transaction was not started: revoked"));
    assert_eq!(host.check(waiting.id(), &db()), Err(failed));
    let failed = host.check(started.id(), &db()).unwrap_err();
    assert_eq!((failed.code, &*failed.detail), (Code::TransactionNotFound, "the transaction was rolled back: revoked"));
}

#[test]
fn commit_excludes_a_statement_whose_response_was_lost() {
    let mut host = Host::new(SETTINGS);
    let turn = write(&mut host, 1, TransactionMode::Immediate);
    assert_eq!(host.check_commit(&turn, Some(0)).unwrap_err().reason, Some(Reason::OutOfSequence));
    assert_eq!([host.finish(&turn), host.finish(&turn)], [Ok(Commit::First), Ok(Commit::Repeat)]);
    assert_eq!(host.check_commit(&turn, Some(0)), Ok(()));
}

#[test]
fn abandoned_begin_leaves_nothing_behind() {
    let mut host = Host::new(SETTINGS);
    let (mut turn, _) = begin(&mut host, 1, TransactionMode::Immediate);
    host.lock_granted(NOW, &turn);
    host.leave(NOW, &mut turn);
    assert_eq!(updates(&mut host), [LockUpdate::Release]);
    assert!(host.is_empty());
}

#[test]
fn transaction_never_starts_before_the_state_of_its_grant() {
    let mut host = Host::new(SETTINGS);
    let (mut turn, request) = begin(&mut host, 1, TransactionMode::Immediate);
    host.lock_granted(NOW, &turn);
    host.advance(NOW, &mut turn, Ok(Done::Granted(GRANT))).unwrap();
    assert_eq!(host.advance(NOW, &mut turn, Ok(Done::LeaderChanged)), Ok(request));
}

#[test]
fn lock_that_is_granted_after_a_rollback_is_released() {
    let mut host = Host::new(SETTINGS);
    let (mut turn, _) = begin(&mut host, 1, TransactionMode::Immediate);
    assert_eq!(host.roll_back(turn.id(), &db()), Ok(false));
    host.lock_granted(NOW, &turn);
    assert_eq!(host.advance(NOW, &mut turn, Ok(Done::Granted(GRANT))), Err(not_found()));
    host.leave(NOW, &mut turn);
    assert_eq!(updates(&mut host), [LockUpdate::Release]);
}

#[test]
fn refused_commit_does_not_discount_an_earlier_one() {
    let mut host = Host::new(SETTINGS);
    let mut turn = write(&mut host, 1, TransactionMode::Concurrent);
    host.finish(&turn).unwrap();
    host.leave(NOW, &mut turn);
    // The first coordinator has crashed, and the second cannot reach the host.
    let (commit, proposed) = Commit::without_statements(Rejection::new(Code::NotReady, "unreachable")).unwrap();
    assert!(proposed.steps.is_empty());
    let busy = ApiError::new(Code::Busy, "locked");
    assert_eq!(commit.settlement(Some(&busy)), None);
    assert_eq!(commit.error(busy).code, Code::OutcomeUnknown);
    assert_eq!(host.roll_back(turn.id(), &db()), Ok(true));
}

#[test]
fn rounds_share_a_stamp_and_are_charged_once() {
    let mut host = Host::new(SETTINGS);
    let turn = write(&mut host, 1, TransactionMode::Concurrent);
    let first = host.admit(&turn, 40, None, STAMP).unwrap();
    let context = host.suspend(&turn, first).unwrap();
    let fresh = StepStamp { time_ms: 2, seed: 2 };
    let second = host.admit(&turn, 40, Some(&context), fresh).unwrap();
    assert_eq!((second.stamp.seed, second.round), (1, 1));
    assert_eq!(host.admit(&turn, 40, Some("7-1"), fresh).unwrap().stamp.seed, 2, "clients cannot choose a seed");
    host.executed(&turn, second, true).unwrap();
    assert_eq!(host.admit(&turn, 1, None, fresh).unwrap_err().code, Code::TooLarge);
}

#[test]
fn growing_wal_drains_and_then_aborts_all_but_the_lock_holder() {
    let mut host = Host::new(SETTINGS);
    let holder = write(&mut host, 1, TransactionMode::Immediate);
    let other = write(&mut host, 2, TransactionMode::Concurrent);
    let (new, _) = begin(&mut host, 3, TransactionMode::Deferred);
    assert!(!host.wal_measured(NOW, &db(), 600), "it has not grown");
    assert!(host.wal_measured(NOW, &db(), 700));
    assert!(host.may_open(&other) && !host.may_open(&new));
    assert_eq!([199, 200].map(|now| host.drain(Ticks(now), &db())), [Drain::Wait, Drain::GiveUp]);
    host.end_wal_reset(&db());
    assert!(host.may_open(&new));
    assert!(host.wal_measured(Ticks(400), &db(), 1_001));
    assert_eq!(host.drain(Ticks(400), &db()), Drain::Checkpoint);
    let codes = [holder, other, new].map(|turn| host.check(turn.id(), &db()).err().map(|it| it.code));
    assert_eq!(codes, [None, Some(Code::Conflict), None]);
}

#[test]
fn transaction_ends_when_its_database_loses_its_name() {
    for named in [None, Some(Slot(2))] {
        let mut host = Host::new(SETTINGS);
        let holder = write(&mut host, 1, TransactionMode::Immediate);
        let committing = write(&mut host, 2, TransactionMode::Concurrent);
        host.finish(&committing).unwrap();
        let (new, _) = begin(&mut host, 3, TransactionMode::Deferred);
        let error = || Rejection::new(Code::Conflict, "renamed");
        host.name_resolved(NOW, &db(), named, error);
        assert_eq!(host.take_effects(), [], "the lookup may be older than the snapshot");
        host.name_resolved(Ticks(1), &db(), Some(Slot(1)), error);
        assert_eq!(host.take_effects(), []);
        host.name_resolved(Ticks(1), &db(), named, error);
        assert_eq!(updates(&mut host), [LockUpdate::Release]);
        assert_eq!([holder, committing, new].map(|turn| host.check(turn.id(), &db())), [Err(error()), Ok(()), Ok(())]);
    }
}

/// Runs concurrent transactions of one client, one at a time.
struct Contest {
    host: Host,
    count: u128,
    /// When transactions start and statements are prepared.
    now: Ticks,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Taken {
    Nothing,
    PredicateLock,
    WriteLock,
}

const HOT: &str = "UPDATE t SET n = n + 1 WHERE id = 1 RETURNING n";

impl Contest {
    fn new() -> Contest {
        Contest { host: Host::new(SETTINGS), count: 0, now: NOW }
    }

    /// Returns the turn and the first step of a new transaction's statement.
    fn start(&mut self, sql: &str) -> (Turn, Step) {
        self.count += 1;
        let (mut turn, _) = begin_at(self.now, &mut self.host, self.count, TransactionMode::Concurrent);
        let step = self.prepare(&mut turn, sql);
        (turn, step)
    }

    fn prepare(&mut self, turn: &mut Turn, sql: &str) -> Step {
        let predicate = turn.predicate_of(&Statement::new(sql));
        let intent = Intent { predicate, needs_lock: true, may_write: true, after: None, timeouts: TIMEOUTS };
        self.host.prepare(self.now, turn, intent).unwrap()
    }

    fn execute(&mut self, turn: &mut Turn, step: Step, rows_affected: u64) -> Taken {
        let lock = succeed(&mut self.host, turn, step);
        let execution = self.host.admit(turn, 1, None, STAMP).unwrap();
        let index = self.host.open[&turn.id].statements.count() as usize;
        self.host.observe(
            self.now,
            turn,
            index,
            Some(&StatementResult { rows_affected, ..StatementResult::default() }),
        );
        self.host.executed(turn, execution, true).unwrap();
        lock.map_or(Taken::Nothing, |lock| lock.predicate.map_or(Taken::WriteLock, |_| Taken::PredicateLock))
    }

    /// Runs a transaction that ends after `age`. Every lock has to be waited for.
    fn run(&mut self, rows_affected: u64, age: u64, settlement: Settlement) -> Taken {
        let (mut turn, step) = self.start(HOT);
        let taken = self.execute(&mut turn, step, rows_affected);
        self.end(turn, age, settlement);
        taken
    }

    fn end(&mut self, mut turn: Turn, age: u64, settlement: Settlement) {
        self.now = self.now.after(Ticks(age));
        self.host.finish(&turn).unwrap();
        self.host.leave(self.now, &mut turn);
        self.host.settle(self.now, turn.id(), &db(), settlement).unwrap();
    }

    /// Loses a transaction, at its statement if `step` is 0.
    fn lose(&mut self, age: u64, step: Option<u32>) -> Taken {
        self.run(0, age, conflict_at(step))
    }
}

fn conflict_at(statement: Option<u32>) -> Settlement {
    Settlement::Conflict(Rejection { statement, ..Rejection::new(Code::Conflict, "lost") })
}

#[test]
fn predicate_lock_is_taken_only_while_waiting_changes_the_result() {
    let mut contest = Contest::new();
    assert_eq!([(); 3].map(|()| contest.lose(0, Some(0))), [Taken::Nothing, Taken::Nothing, Taken::PredicateLock]);
    assert!((1..1_000).all(|result| contest.run(result, 0, Settlement::Committed) == Taken::PredicateLock));
    let locked = (0..1_000).filter(|_| contest.run(0, 0, Settlement::Committed) != Taken::Nothing).count();
    assert!((1..256).contains(&locked), "{locked}");
}

#[test]
fn priority_goes_to_a_long_loser_although_short_transactions_win() {
    let mut contest = Contest::new();
    let mut taken = Vec::new();
    while taken.last() != Some(&Taken::WriteLock) {
        assert!(taken.len() < 8, "{taken:?}");
        (0..20).for_each(|_| _ = contest.run(0, 1, Settlement::Committed));
        taken.push(contest.lose(100, None));
    }
    assert_eq!(taken[..4], [Taken::Nothing; 4]);
    let later = [(); 4].map(|()| contest.run(0, 100, Settlement::Committed));
    assert_eq!((later[0], later[3]), (Taken::WriteLock, Taken::Nothing));
}

#[test]
fn transaction_continues_without_an_advisory_lock_that_it_cannot_use() {
    for (failed_steps, code) in [(0, Code::Busy), (1, Code::NotReady), (2, Code::Overloaded), (3, Code::Conflict)] {
        let mut contest = Contest::new();
        (0..2).for_each(|_| _ = contest.lose(0, Some(0)));
        let (mut turn, step) = contest.start("SELECT 1");
        contest.execute(&mut turn, step, 0);
        assert!(matches!(contest.prepare(&mut turn, HOT), Step::Lock { .. }));
        contest.host.take_effects();
        let newer = Snapshot { began: Slot(2), is_concurrent_by_default: false };
        for done in [Done::Granted(GRANT), Done::Step, Done::Opened(newer)].into_iter().take(failed_steps) {
            contest.host.advance(NOW, &mut turn, Ok(done)).unwrap();
        }
        assert_eq!(contest.host.advance(NOW, &mut turn, Err(Rejection::new(code, "failed"))), Ok(Step::Ready));
        assert_eq!(updates(&mut contest.host), [LockUpdate::Release]);
        assert_eq!(contest.prepare(&mut turn, HOT), Step::Ready, "it asks no second time");
    }
}

#[test]
fn transaction_takes_16_predicate_locks_in_its_first_two_seconds() {
    for (now, expected) in [(1_999, 16), (2_000, 0)] {
        let mut contest = Contest::new();
        (0..3).for_each(|_| _ = contest.lose(0, Some(0)));
        let (mut turn, step) = contest.start("SELECT 1");
        contest.execute(&mut turn, step, 0);
        contest.now = Ticks(now);
        let locks = (0..20).filter(|id| {
            let step = contest.prepare(&mut turn, &HOT.replace("id = 1", &format!("id = {id}")));
            contest.execute(&mut turn, step, 0) == Taken::PredicateLock
        });
        assert_eq!(locks.count(), expected);
    }
}

#[test]
fn contended_statement_is_remembered_for_ten_minutes() {
    for (now, expected) in [(599_999, Taken::PredicateLock), (600_000, Taken::Nothing)] {
        let mut contest = Contest::new();
        (0..2).for_each(|_| _ = contest.lose(0, Some(0)));
        contest.now = Ticks(now);
        assert_eq!(contest.run(0, 0, Settlement::Committed), expected);
    }
}

#[test]
fn losses_are_remembered_for_ten_seconds() {
    for (now, expected) in [(9_999, Taken::WriteLock), (10_000, Taken::Nothing)] {
        let mut contest = Contest::new();
        (0..4).for_each(|_| _ = contest.lose(0, None));
        contest.now = Ticks(now);
        assert_eq!(contest.run(0, 0, Settlement::Committed), expected);
    }
}

#[test]
fn each_further_loss_gives_priority_to_four_times_as_many() {
    for (losses, expected) in [(3, 0), (4, 1), (5, 4), (8, 256), (9, 1_024)] {
        let mut contest = Contest::new();
        (0..losses).for_each(|_| _ = contest.lose(0, None));
        // These neither win nor lose.
        let with_priority = (0..1_100).filter(|_| contest.run(0, 0, Settlement::InLog) == Taken::WriteLock);
        assert_eq!(with_priority.count(), expected, "{losses}");
    }
}

#[test]
fn five_commits_end_the_priority_after_any_number_of_losses() {
    for losses in [12, 300] {
        let mut contest = Contest::new();
        (0..losses).for_each(|_| _ = contest.lose(0, None));
        let with_priority = (0..20).filter(|_| contest.run(0, 0, Settlement::Committed) == Taken::WriteLock);
        assert_eq!(with_priority.count(), 5, "{losses}");
    }
}

#[test]
fn transaction_that_could_not_use_its_priority_gets_none_again() {
    let mut contest = Contest::new();
    for sql in [[HOT; 4], ["SELECT 1"; 4]].concat() {
        let (mut turn, step) = contest.start(sql);
        contest.execute(&mut turn, step, 0);
        contest.end(turn, 0, conflict_at(None));
    }
    let (mut turn, step) = contest.start("SELECT 1");
    assert!(matches!(step, Step::Lock { .. }));
    let step = contest.host.advance(NOW, &mut turn, Err(Rejection::new(Code::Busy, "locked"))).unwrap();
    contest.execute(&mut turn, step, 0);
    assert_eq!(contest.prepare(&mut turn, HOT), Step::Ready);
}

/// As with an ORM, all transactions start alike, and the others are no shorter. They read one row, and the loser a hot one or all.
#[test]
fn priority_goes_to_a_loser_although_similar_transactions_win() {
    let reads: [fn(u32) -> String; 2] =
        [|_| "SELECT n FROM t WHERE id = 1".to_owned(), |time| format!("SELECT sum(n) FROM t WHERE at < {time}")];
    for read in reads {
        let mut contest = Contest::new();
        let mut run = |sql: &str, settlement| {
            let (mut turn, step) = contest.start("SELECT 1 FROM session");
            contest.execute(&mut turn, step, 0);
            let step = contest.prepare(&mut turn, sql);
            let taken = contest.execute(&mut turn, step, 0);
            contest.end(turn, 10, settlement);
            taken
        };
        let attempt = (1..=8).find(|attempt| {
            (0..300)
                .for_each(|_| assert_ne!(run("SELECT n FROM t WHERE id = 2", Settlement::Committed), Taken::WriteLock));
            run(&read(*attempt), conflict_at(Some(1))) == Taken::WriteLock
        });
        assert_eq!(attempt, Some(5));
    }
}

#[test]
fn transaction_that_is_much_older_than_the_losers_gets_no_priority() {
    let mut contest = Contest::new();
    let (mut report, step) = contest.start("SELECT 1");
    contest.execute(&mut report, step, 0);
    for age in [5_000, 10, 10, 10] {
        contest.lose(age, None);
    }
    assert_eq!(contest.prepare(&mut report, HOT), Step::Ready);
    assert_eq!(contest.run(0, 10, Settlement::Committed), Taken::WriteLock);
}

#[test]
fn later_statement_extends_priority() {
    let mut contest = Contest::new();
    (0..4).for_each(|_| _ = contest.lose(1_000, None));
    for _ in 0..4 {
        let (mut turn, step) = contest.start("SELECT 1");
        contest.execute(&mut turn, step, 0);
        contest.end(turn, 1, conflict_at(None));
    }
    let (mut turn, step) = contest.start("SELECT 1");
    assert_eq!(contest.execute(&mut turn, step, 0), Taken::WriteLock);
    assert_eq!(contest.prepare(&mut turn, HOT), Step::Ready);
    assert_eq!(contest.host.open[&turn.id].contender.priority, Priority::Granted(Ticks(6_000)));
}

#[test]
fn short_transaction_that_has_waited_for_the_lock_cancels_no_long_losses() {
    for reply in [Ok(Done::Granted(GRANT)), Err(Rejection::new(Code::Busy, "locked"))] {
        let mut contest = Contest::new();
        (0..4).for_each(|_| _ = contest.lose(100, None));
        let (mut turn, _) = contest.start(HOT);
        contest.now = contest.now.after(Ticks(500));
        if reply.is_ok() {
            contest.host.lock_granted(contest.now, &turn);
        }
        let step = contest.host.advance(contest.now, &mut turn, reply).unwrap();
        contest.execute(&mut turn, step, 0);
        contest.end(turn, 1, Settlement::Committed);
        assert_eq!([(); 2].map(|()| contest.lose(100, None)), [Taken::Nothing, Taken::WriteLock]);
    }
}

#[test]
fn simultaneous_losses_count_once() {
    let mut contest = Contest::new();
    let turns = [(); 8].map(|()| {
        let (mut turn, step) = contest.start(HOT);
        contest.execute(&mut turn, step, 0);
        turn
    });
    turns.into_iter().for_each(|turn| contest.end(turn, 1, conflict_at(None)));
    assert_eq!([(); 4].map(|()| contest.lose(1, None) == Taken::WriteLock), [false, false, false, true]);
}

#[test]
fn priority_ends_even_during_a_statement() {
    let mut contest = Contest::new();
    (0..4).for_each(|_| _ = contest.lose(500, None));
    let (mut turn, step) = contest.start(HOT);
    assert_eq!(contest.execute(&mut turn, step, 0), Taken::WriteLock);
    let host = &mut contest.host;
    host.take_effects();
    [3_999, 4_000].into_iter().for_each(|now| host.tick(Ticks(now)));
    assert_eq!(updates(host), [LockUpdate::Renew, LockUpdate::Release]);
}

#[test]
fn transaction_that_is_aborted_for_the_wal_earns_priority() {
    let mut contest = Contest::new();
    contest.host.wal_measured(NOW, &db(), 0);
    let taken = [1, 2, 3, 4, 5].map(|round| {
        let (mut turn, step) = contest.start(HOT);
        let taken = contest.execute(&mut turn, step, 0);
        let host = &mut contest.host;
        assert!(host.wal_measured(contest.now, &db(), 2_000 * round));
        contest.now = contest.now.after(Ticks(400));
        host.drain(contest.now, &db());
        host.end_wal_reset(&db());
        (taken, host.check(turn.id(), &db()).is_ok())
    });
    assert_eq!(taken[3..], [(Taken::Nothing, false), (Taken::WriteLock, true)]);
}
