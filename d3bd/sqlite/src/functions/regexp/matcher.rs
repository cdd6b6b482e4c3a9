//! A [Pike VM](https://swtch.com/~rsc/regexp/regexp2.html) that counts its steps.
//!
//! The search engines of `regex-automata` can neither report their work nor be interrupted. Charging for their worst
//! case instead would reject ordinary searches in long values.

use std::ops::Range;

use regex_automata::nfa::thompson::{NFA, State};
use regex_automata::util::primitives::StateID;

use crate::functions::{CallError, Meter};

/// A position that has not been recorded. Values are shorter than 4 GiB.
const UNSET: u32 = u32::MAX;

/// The threads at one position in the text, by descending priority.
#[derive(Default)]
struct Threads {
    states: Vec<StateID>,
    /// For each thread, the start and end of each tracked group.
    slots: Vec<u32>,
}

/// Pending work while transitions that consume nothing are followed.
enum Task {
    Visit(StateID),
    Restore { slot: usize, position: u32 },
}

/// Searches one text.
pub(super) struct Matcher<'a> {
    nfa: &'a NFA,
    /// The groups whose positions are tracked.
    groups: &'a [usize],
    text: &'a [u8],
    /// For each state, the last `round` that reached it. Every position of every search is a new round.
    visited: Vec<u64>,
    round: u64,
    tasks: Vec<Task>,
    /// The slots of the thread that is being advanced.
    slots: Vec<u32>,
    /// The slots of the last match.
    found: Vec<u32>,
    meter: Meter,
}

impl<'a> Matcher<'a> {
    pub fn new(nfa: &'a NFA, groups: &'a [usize], text: &'a [u8]) -> Matcher<'a> {
        let states = nfa.states().len();
        Matcher {
            nfa,
            groups,
            text,
            visited: vec![0; states],
            round: 0,
            tasks: Vec::new(),
            slots: vec![UNSET; 2 * groups.len()],
            found: vec![UNSET; 2 * groups.len()],
            meter: Meter { iterations: states as u64 / 8 },
        }
    }

    /// The part of the text that a tracked group covered in the last match, if it took part.
    pub fn group(&self, group: usize) -> Option<Range<usize>> {
        let slot = 2 * self.groups.iter().position(|tracked| *tracked == group)?;
        let range = self.found[slot] as usize..self.found[slot + 1] as usize;
        self.text.get(range.clone()).map(|_| range)
    }

    /// Searches for the leftmost match that starts at or after the byte offset `from`. Like a backtracking engine, it
    /// prefers earlier alternatives. An empty match at `from` counts only if `allows_empty` is set.
    ///
    /// # Errors
    ///
    /// Fails if the operation must stop.
    pub fn find(&mut self, from: usize, allows_empty: bool) -> Result<bool, CallError> {
        let nfa = self.nfa;
        let width = self.slots.len();
        let is_anchored = nfa.is_always_start_anchored();
        let mut current = Threads::default();
        let mut next = Threads::default();
        let mut is_found = false;
        self.meter.check(32)?;
        self.round += 1;
        for at in from..=self.text.len() {
            let byte = self.text.get(at).copied();
            let may_start = !is_found && (at == 0 || !is_anchored);
            if !may_start && current.states.is_empty() {
                break;
            }
            let is_within_character = at > 0 && byte.is_some_and(|byte| byte & 0xc0 == 0x80);
            if may_start && !is_within_character {
                self.slots.fill(UNSET);
                self.add(&mut current, nfa.start_anchored(), at)?;
            }
            self.meter.check(1 + 2 * current.states.len())?;
            self.round += 1;
            for (index, state) in current.states.iter().enumerate() {
                let slots = &current.slots[index * width..][..width];
                let target = match (nfa.state(*state), byte) {
                    (State::Match { .. }, _) if at == from && !allows_empty => None,
                    (State::Match { .. }, _) if width == 0 => return Ok(true),
                    (State::Match { .. }, _) => {
                        self.found.copy_from_slice(slots);
                        is_found = true;
                        // The remaining threads have lower priority.
                        break;
                    }
                    (State::ByteRange { trans }, Some(byte)) => trans.matches_byte(byte).then_some(trans.next),
                    (State::Sparse(transitions), Some(byte)) => transitions.matches_byte(byte),
                    (State::Dense(transitions), Some(byte)) => transitions.matches_byte(byte),
                    _ => None,
                };
                if let Some(target) = target {
                    self.slots.copy_from_slice(slots);
                    self.add(&mut next, target, at + 1)?;
                }
            }
            std::mem::swap(&mut current, &mut next);
            next.states.clear();
            next.slots.clear();
        }
        Ok(is_found)
    }

    /// Adds a thread for each state that `start` leads to at the offset `at` without consuming a byte.
    fn add(&mut self, threads: &mut Threads, start: StateID, at: usize) -> Result<(), CallError> {
        self.tasks.push(Task::Visit(start));
        while let Some(task) = self.tasks.pop() {
            self.meter.check(3 + self.slots.len() / 8)?;
            let id = match task {
                Task::Visit(id) => id,
                Task::Restore { slot, position } => {
                    self.slots[slot] = position;
                    continue;
                }
            };
            if std::mem::replace(&mut self.visited[id.as_usize()], self.round) == self.round {
                continue;
            }
            match self.nfa.state(id) {
                State::Fail => {}
                State::Look { look, next } => {
                    if self.nfa.look_matcher().matches(*look, self.text, at) {
                        self.tasks.push(Task::Visit(*next));
                    }
                }
                State::Union { alternates } => self.tasks.extend(alternates.iter().rev().copied().map(Task::Visit)),
                State::BinaryUnion { alt1, alt2 } => self.tasks.extend([Task::Visit(*alt2), Task::Visit(*alt1)]),
                State::Capture { next, group_index, slot, .. } => {
                    if let Some(index) = self.groups.iter().position(|group| *group == group_index.as_usize()) {
                        // A group's start has an even slot, and its end the next one.
                        let slot = 2 * index + slot.as_usize() % 2;
                        let position = std::mem::replace(&mut self.slots[slot], at as u32);
                        self.tasks.push(Task::Restore { slot, position });
                    }
                    self.tasks.push(Task::Visit(*next));
                }
                State::ByteRange { .. } | State::Sparse(_) | State::Dense(_) | State::Match { .. } => {
                    threads.states.push(id);
                    threads.slots.extend_from_slice(&self.slots);
                }
            }
        }
        Ok(())
    }
}
