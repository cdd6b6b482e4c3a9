//! Concurrent writers of one database.
//!
//! Each request ends by taking a [`Turn`], so the database records which requests took effect, and in what order. That
//! order must agree with the responses and with real time, and the model must reproduce every result by following it.
//! A branch or backup from that time must equal one of the states on the way.

use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Instant;

use d3b_tests::TestResponse;
use serde_json::json;

use super::Run;
use super::contents::local_tables;
use super::databases::{Required, media_bytes, media_path};
use super::sql::{Reply, is_same_error};
use super::writer::{Call, Turn, Writer};
use crate::failure::{Checked, Oracle};
use crate::model::Rows;
use crate::script::{Cause, Expect, Race, Rival, Route, Stall};

const WRITERS: usize = 4;

const TURNS: &str = "SELECT taken FROM turns";

/// The database of the current race. Until that ends, the model does not know its state.
pub struct Contended {
    pub db: String,
    /// The name that a rename may give it.
    new_name: Option<String>,
    /// Lower turns belong to earlier steps.
    first_turn: Turn,
    copies: Vec<DatabaseCopy>,
    /// Whether its writes wait behind a slow one, and none of them belongs to a rival.
    may_kill: bool,
    /// Whether some of them may have been killed.
    has_kills: bool,
}

/// A branch, or a restored backup.
struct DatabaseCopy {
    branch: Option<String>,
    requested: Instant,
    turns: Vec<Turn>,
    tables: Rows,
}

struct RivalCall {
    sent: Instant,
    response: TestResponse,
}

impl Run<'_> {
    pub(super) fn next_turn(&mut self) -> Turn {
        self.turns += 1;
        Turn(self.turns)
    }

    fn contended(&mut self) -> &mut Contended {
        self.contended.as_mut().expect("a race is running")
    }

    pub(super) fn race(&mut self, race: &Race, stall: Option<&Stall>) -> Checked {
        let Some(database) = self.model.get_mut(&race.db) else { return Ok(()) };
        if !database.connect().run(TURNS).is_ok_and(|rows| rows.len() == 1) {
            return Ok(());
        }
        database.is_exact &= race.requests.iter().all(|request| request.expect != Expect::Unpredictable);
        let new_name = if let Some(Rival::Rename { name }) = &race.rival { Some(name.clone()) } else { None };
        let first_turn = self.next_turn();
        let may_kill = stall.is_some_and(|it| matches!(it.cause, Cause::SlowStatement))
            && !matches!(race.rival, Some(Rival::PutMedia { .. }));
        self.contended = Some(Contended {
            db: race.db.clone(),
            new_name,
            first_turn,
            copies: Vec::new(),
            may_kill,
            has_kills: false,
        });

        let (calls, rival) = self.run_clients(race, stall)?;
        if stall.is_some() {
            self.system.wait_for_recovery()?;
        }
        let name = match rival {
            Some(call) => self.judge_rival(race, call)?,
            None => race.db.clone(),
        };
        let turns = self.read_turns(&self.system.any_url(&format!("/v1/db/{name}")))?;
        let Contended { copies, has_kills, .. } = self.contended.take().expect("a race is running");
        let is_renamed = name != race.db;
        self.check_errors(&calls, is_renamed, has_kills)?;
        self.replay(&race.db, &calls, &serial_order(&calls, &turns)?, &copies)?;
        if is_renamed {
            self.rename_in_model(&race.db, &name);
        }
        self.check_database(&name)
    }

    fn run_clients(&mut self, race: &Race, stall: Option<&Stall>) -> Checked<(Vec<Call>, Option<RivalCall>)> {
        // Otherwise a fault would first wait for that, and miss the requests.
        self.system.heal()?;
        if let Some(stall) = stall {
            self.system.stall(&race.db, stall)?;
        }
        let last_failure = Arc::default();
        let writer = Writer::new(&self.system.client, self.system.cluster.endpoints(), Arc::downgrade(&last_failure));
        let (sender, receiver) = mpsc::channel();
        for first in 0..WRITERS {
            let share = race.requests.iter().skip(first).step_by(WRITERS);
            let share: Vec<_> = share.map(|request| (self.next_turn(), request.clone())).collect();
            let mut writer = writer.clone();
            let sender = sender.clone();
            thread::spawn(move || {
                share.into_iter().try_for_each(|(turn, it)| sender.send(writer.call(turn, it)?).ok())
            });
        }
        let head_start = if stall.is_some() { 0 } else { race.requests.len() / 4 };
        let mut calls: Vec<Call> =
            (0..head_start).map_while(|_| receiver.recv_timeout(self.system.patience).ok()).collect();
        let rival = race.rival.as_ref().map(|rival| start_rival(writer, &race.db, rival, self.next_turn()));
        race.meanwhile.iter().try_for_each(|step| self.execute(step))?;
        if let Some(stall) = stall {
            if self.system.is_stuck(&race.db, stall) {
                self.count(format!("checks: stuck by {:?}", stall.cause));
            }
            self.system.release(stall)?;
        }
        let why = || last_failure.lock().expect("mutex poisoned").clone();
        while calls.len() < race.requests.len() {
            let receive = |_: &mut _| Ok(receiver.try_recv().map_err(|_| why()));
            calls.push(self.system.wait("a concurrent write gets a response", receive)?);
        }
        let Some(rival) = rival else { return Ok((calls, None)) };
        self.system.wait("a rival gets a response", |_| Ok(rival.is_finished().then_some(()).ok_or_else(why)))?;
        Ok((calls, rival.join().expect("the rival panicked")))
    }

    pub(super) fn kill(&mut self) -> Checked {
        let Some(contended) = self.contended.as_mut().filter(|it| it.may_kill) else { return Ok(()) };
        contended.has_kills = true;
        let db = contended.db.clone();
        let killed = self.system.kill_queued_writes(&db)?;
        *self.counts.entry("checks: killed write".to_owned()).or_default() += killed;
        Ok(())
    }

    /// Returns the name that the database has now.
    fn judge_rival(&mut self, race: &Race, call: RivalCall) -> Checked<String> {
        let db = &race.db;
        match race.rival.as_ref().expect("the race has a rival") {
            Rival::Branch { name } => {
                if self.took_effect(db, call.response, true, self.if_unused(name))? {
                    self.record_copy(&self.system.any_url(&format!("/v1/db/{name}")), Some(name.clone()), call.sent)?;
                }
            }
            Rival::Rename { name } => {
                if self.took_effect(db, call.response, false, self.if_unused(name))? {
                    return Ok(name.clone());
                }
            }
            Rival::PutMedia { id, size } => {
                if self.took_effect(db, call.response, true, Required::Success)? {
                    self.database(db).media.insert(id.clone(), media_bytes(id, *size));
                }
            }
        }
        Ok(db.clone())
    }

    fn read_turns(&mut self, url: &str) -> Checked<Vec<Turn>> {
        let rows = self.query(url, TURNS)?.rows();
        let numbers = rows[0][0].as_str().unwrap_or_default().split_whitespace();
        let first = self.contended().first_turn;
        Ok(numbers.map(|it| Turn(it.parse().expect("turns are numbers"))).filter(|turn| *turn >= first).collect())
    }

    fn record_copy(&mut self, url: &str, branch: Option<String>, requested: Instant) -> Checked {
        let copy = DatabaseCopy { branch, requested, turns: self.read_turns(url)?, tables: self.tables(url)? };
        self.contended().copies.push(copy);
        Ok(())
    }

    /// Reads the contended database, if any, from a restored cluster.
    pub(super) fn record_restored(&mut self, endpoint: &str, requested: Instant) -> Checked {
        let Some(contended) = &self.contended else { return Ok(()) };
        let mut url = format!("{endpoint}/v1/db/{}", contended.db);
        if let Some(name) = &contended.new_name
            && self.system.get(&url)?.status == 404
        {
            url = format!("{endpoint}/v1/db/{name}");
        }
        self.record_copy(&url, None, requested)
    }

    fn check_errors(&mut self, calls: &[Call], is_renamed: bool, has_kills: bool) -> Checked {
        for call in calls {
            if call.is_retry {
                self.count("races: retried");
            }
            let Reply::Error(problem) = &call.reply else {
                self.count(if call.reply.is_success() { "races: committed" } else { "races: lost" });
                continue;
            };
            let code = call.reply.code();
            let is_expected = match code {
                "db-not-found" => is_renamed,
                "voided" | "cancelled" => has_kills,
                "busy" | "conflict" | "transaction-not-found" => {
                    matches!(call.request.route, Route::Transaction { .. })
                }
                _ => call.reply.is_sql_error() || self.is_refusal(&call.request, problem),
            };
            if !is_expected {
                return Oracle::Response.fail(format!("a concurrent write failed with {code}"), problem);
            }
            self.count(format!("races: {code}"));
        }
        Ok(())
    }

    /// Takes the model through the states of the race. Each copy and each failed batch must fit one of them.
    fn replay(&mut self, db: &str, calls: &[Call], order: &[&Call], copies: &[DatabaseCopy]) -> Checked {
        let turns: Vec<Turn> = order.iter().map(|call| call.turn).collect();
        if let Some(copy) = copies.iter().find(|copy| !turns.starts_with(&copy.turns)) {
            return Oracle::Restore.fail("a copy has another history", format!("{:?}, not {turns:?}", copy.turns));
        }
        let mut unexplained: Vec<&Call> = calls.iter().filter(|call| call.reply.is_sql_error()).collect();
        for position in 0..=order.len() {
            let (past, future) = order.split_at(position);
            for copy in copies.iter().filter(|copy| copy.turns.len() == position) {
                self.check_copy(db, copy, future)?;
            }
            unexplained.retain(|call| {
                let overlaps =
                    past.iter().all(|it| it.sent < call.returned) && future.iter().all(|it| call.sent < it.returned);
                !(overlaps && self.may_fail_now(call))
            });
            future.first().map_or(Ok(()), |call| self.replay_call(call))?;
        }
        unexplained.first().map_or(Ok(()), |call| Oracle::Model.fail("no state explains an error", format!("{call:?}")))
    }

    fn may_fail_now(&self, call: &Call) -> bool {
        let database = &self.model[&call.request.db];
        match (&call.request.route, &call.reply) {
            (Route::Batch { deferred_foreign_keys }, Reply::Error(problem)) if database.is_exact => {
                let copy = database.copy();
                let expected = copy.connect().batch(&call.request.statements, *deferred_foreign_keys);
                expected.is_err_and(|error| is_same_error(&call.request, problem, &error))
            }
            // The results of an interactive transaction are only guaranteed if it commits.
            _ => true,
        }
    }

    fn replay_call(&mut self, call: &Call) -> Checked {
        let request = &call.request;
        let Route::Batch { deferred_foreign_keys } = request.route else {
            return self.replay_transaction(request, &call.history);
        };
        let has_results = call.reply.is_success();
        let reply = if has_results { call.reply.clone() } else { Reply::Results(Vec::new()) };
        self.judge(request, "a concurrent batch", reply, |database| {
            let results = database.connect().batch(&request.statements, deferred_foreign_keys)?;
            Ok(if has_results { results } else { Vec::new() })
        })?;
        Ok(())
    }

    fn check_copy(&mut self, db: &str, copy: &DatabaseCopy, missing: &[&Call]) -> Checked {
        if let Some(call) = missing.iter().find(|call| call.returned < copy.requested) {
            return Oracle::Restore.fail("a copy lacks an acknowledged write", format!("{call:?}"));
        }
        let state = self.database(db).copy();
        if state.is_exact {
            Oracle::Restore.compare("a concurrent copy differs", db, &copy.tables, &local_tables(&state)?)?;
            self.count("checks: concurrent copy");
        }
        self.model.extend(copy.branch.clone().map(|name| (name, state)));
        Ok(())
    }
}

fn start_rival(mut writer: Writer, db: &str, rival: &Rival, key: Turn) -> JoinHandle<Option<RivalCall>> {
    let named = |name: &str| json!({ "name": name }).to_string().into_bytes();
    let (method, path, body) = match rival {
        Rival::Branch { name } => ("POST", format!("/v1/db/{db}/branches"), named(name)),
        Rival::Rename { name } => ("POST", format!("/v1/db/{db}/rename"), named(name)),
        Rival::PutMedia { id, size } => ("PUT", format!("/v1/db/{db}{}", media_path(id)), media_bytes(id, *size)),
    };
    let sent = Instant::now();
    thread::spawn(move || Some(RivalCall { sent, response: writer.send(method, &path, Some(key), &body)? }))
}

/// Returns the calls that took effect, in the order of `turns`.
fn serial_order<'a>(calls: &'a [Call], turns: &[Turn]) -> Checked<Vec<&'a Call>> {
    for call in calls {
        // After a rename, a retry learns that it was executed, but not its result.
        let is_unknown = matches!(&call.reply, Reply::Error(problem) if problem["effect"] == "unknown");
        let symptom = match turns.iter().filter(|turn| **turn == call.turn).count() {
            0 if call.reply.is_success() => "an acknowledged write is missing",
            1 if !call.reply.is_success() && !is_unknown => "a refused write took effect",
            0 | 1 => continue,
            _ => "a write took effect twice",
        };
        return Oracle::Model.fail(symptom, format!("{:?}: {call:?}", call.reply));
    }
    let order: Vec<&Call> = turns.iter().filter_map(|turn| calls.iter().find(|call| call.turn == *turn)).collect();
    for (position, call) in order.iter().enumerate() {
        if let Some(earlier) = order[position..].iter().find(|other| other.returned < call.sent) {
            return Oracle::Model.fail("a write overtook an acknowledged one", format!("{call:?} and {earlier:?}"));
        }
    }
    Ok(order)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::script::Request;
    use crate::tests::assert_fails;

    #[test]
    fn order_must_agree_with_responses_and_real_time() {
        let start = Instant::now();
        let route = Route::Batch { deferred_foreign_keys: false };
        let request = Request { db: String::new(), machine: 1, route, expect: Expect::Same, statements: Vec::new() };
        // Each call overlaps only its neighbours, and the last one fails.
        let calls = [1, 2, 3, 4].map(|turn| Call {
            turn: Turn(turn),
            request: request.clone(),
            sent: start + Duration::from_secs(2 * turn),
            returned: start + Duration::from_secs(2 * turn + 3),
            history: Vec::new(),
            reply: if turn < 4 { Reply::Results(Vec::new()) } else { Reply::Error(json!({ "type": "conflict" })) },
            is_retry: true,
        });
        let check =
            |turns: &[u64]| serial_order(&calls, &turns.iter().copied().map(Turn).collect::<Vec<_>>()).map(drop);
        check(&[2, 1, 3]).unwrap();
        assert_fails(check(&[1, 3]), Oracle::Model, "is missing");
        assert_fails(check(&[1, 2, 2, 3]), Oracle::Model, "twice");
        assert_fails(check(&[1, 2, 3, 4]), Oracle::Model, "a refused write");
        assert_fails(check(&[3, 2, 1]), Oracle::Model, "overtook");
    }
}
