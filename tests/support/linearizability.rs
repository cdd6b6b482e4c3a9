//! A linearizability checker for register histories. A history is linearizable if each operation can be ordered at some
//! instant between its call and its return.
//!
//! The algorithm is the backtracking search of Wing and Gong (1993) with Lowe's memoization (2017): it linearizes one
//! operation at a time and never revisits the same set of linearized operations with the same state.
//!
//! An operation with an unknown outcome may take effect at any time after its call, or never. These rules keep the
//! search space small:
//!
//! - An unknown operation that no other operation observes is left out.
//! - An unknown operation that is observed is placed directly before its observer.
//! - Among equivalent unknown operations, the earliest call is used first. Writes of values that no operation reads or
//!   compares are all equivalent.
//! - An operation that is eligible and does not change the state is linearized immediately.

use std::collections::{HashMap, HashSet};

/// An operation on a register. The value 0 means empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RegisterAction {
    Write(u64),
    /// Compare-and-swap: sets the value to `to` if it is `from`.
    Swap {
        from: u64,
        to: u64,
    },
    /// Empties the register. Fails if it is already empty.
    Delete,
    Read,
}

/// The outcome observed by the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Observed {
    /// Whether the operation took effect. Always true for a write.
    Done(bool),
    /// The value returned by a read.
    Value(u64),
    /// No response. The operation may have taken effect, or may still do so.
    Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RegisterOperation {
    pub action: RegisterAction,
    pub observed: Observed,
    /// Call time, on a clock shared by all clients.
    pub called: u64,
    /// Return time. Ignored if the outcome is unknown.
    pub returned: u64,
}

impl RegisterOperation {
    fn is_unknown(&self) -> bool {
        self.observed == Observed::Unknown
    }

    fn is_read_only(&self) -> bool {
        self.action == RegisterAction::Read || self.observed == Observed::Done(false)
    }

    /// The value that this operation reads, or compares the register with.
    fn compared_value(&self) -> Option<u64> {
        match (self.action, self.observed) {
            (RegisterAction::Swap { from: value, .. }, _) | (_, Observed::Value(value)) => Some(value),
            _ => None,
        }
    }

    /// Whether this operation depends on its direct predecessor, an unknown operation that changed the value from
    /// `before` to `state`.
    fn needs(&self, before: u64, state: u64) -> bool {
        match (self.action, self.is_unknown()) {
            (RegisterAction::Swap { from, .. }, true) => from == state,
            (_, true) => false,
            (_, false) => self.apply(before).is_none(),
        }
    }

    /// The value after this operation, or `None` if its outcome is impossible in `state`.
    fn apply(&self, state: u64) -> Option<u64> {
        match (self.action, self.observed) {
            (RegisterAction::Write(value), Observed::Done(true) | Observed::Unknown) => Some(value),
            (RegisterAction::Swap { from, to }, Observed::Done(true)) => (state == from).then_some(to),
            (RegisterAction::Swap { from, .. }, Observed::Done(false)) => (state != from).then_some(state),
            (RegisterAction::Swap { from, to }, Observed::Unknown) => Some(if state == from { to } else { state }),
            (RegisterAction::Delete, Observed::Done(true)) => (state != 0).then_some(0),
            (RegisterAction::Delete, Observed::Done(false)) => (state == 0).then_some(0),
            (RegisterAction::Delete, Observed::Unknown) => Some(0),
            (RegisterAction::Read, Observed::Value(value)) => (state == value).then_some(state),
            (RegisterAction::Read, Observed::Unknown) => Some(state),
            (RegisterAction::Write(_), Observed::Done(false) | Observed::Value(_))
            | (RegisterAction::Swap { .. } | RegisterAction::Delete, Observed::Value(_))
            | (RegisterAction::Read, Observed::Done(_)) => None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("register history is not linearizable:\n{0}")]
pub struct NotLinearizable(String);

/// Bounds the memory of the search, which can be exponential.
const TRIED_MAX: usize = 2_000_000;

/// A call or return event in the list of operations that are not yet linearized.
#[derive(Debug, Clone, Copy)]
struct CallOrReturn {
    operation: usize,
    /// List index of the matching return. `None` for a return, and for a call that never returns.
    returns_at: Option<usize>,
    is_return: bool,
    previous: usize,
    next: usize,
}

/// Index of the list's sentinel node.
const HEAD: usize = 0;

/// Checks the history of an initially empty register.
///
/// # Errors
///
/// Fails if the history is not linearizable. The error message lists the history.
///
/// # Panics
///
/// Panics if the search is too large, so that no caller takes that for either result.
pub fn check(history: &[RegisterOperation]) -> Result<(), NotLinearizable> {
    let mut ends = list(history);
    let twins = twins(history);
    let mut tried: HashSet<(Vec<u64>, RegisterState)> = HashSet::new();
    let mut placed = vec![0_u64; history.len().div_ceil(64)];
    let mut order: Vec<OrderedStep> = Vec::new();
    let mut state = RegisterState { value: 0, unnoticed: None };
    let mut returns = history.iter().filter(|operation| !operation.is_unknown()).count();
    let mut at = ends[HEAD].next;
    while returns > 0 {
        assert!(tried.len() <= TRIED_MAX, "the search for a linearization is too large:\n{}", describe(history));
        let end = ends[at];
        if at != HEAD && !end.is_return {
            let is_placed = |other: usize| placed[other / 64] & 1 << (other % 64) != 0;
            let next = state.after(&history[end.operation]).filter(|_| twins[end.operation].is_none_or(is_placed));
            placed[end.operation / 64] |= 1 << (end.operation % 64);
            if let Some(next) = next
                && tried.insert((placed.clone(), next))
            {
                order.push(OrderedStep { at, before: state, is_free: history[end.operation].is_read_only() });
                state = next;
                returns -= usize::from(end.returns_at.is_some());
                lift(&mut ends, at);
                at = ends[HEAD].next;
            } else {
                placed[end.operation / 64] &= !(1 << (end.operation % 64));
                at = end.next;
            }
            continue;
        }
        // Reached the return of an operation that cannot be linearized next, so backtrack.
        loop {
            let Some(OrderedStep { at: last, before, is_free }) = order.pop() else {
                return Err(NotLinearizable(describe(history)));
            };
            state = before;
            let operation = ends[last].operation;
            placed[operation / 64] &= !(1 << (operation % 64));
            returns += usize::from(ends[last].returns_at.is_some());
            unlift(&mut ends, last);
            at = ends[last].next;
            if !is_free {
                break;
            }
        }
    }
    Ok(())
}

/// Register state after the operations linearized so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct RegisterState {
    value: u64,
    /// The value before the last operation, if that operation's outcome is unknown and nothing has observed it yet.
    unnoticed: Option<u64>,
}

impl RegisterState {
    /// The state after `operation`, or `None` if it cannot come next or the pruning rules exclude it.
    fn after(self, operation: &RegisterOperation) -> Option<RegisterState> {
        let value = operation.apply(self.value)?;
        let idle = operation.is_unknown() && value == self.value;
        let unobserved = self.unnoticed.is_some_and(|before| !operation.needs(before, self.value));
        let unnoticed = operation.is_unknown().then_some(self.value);
        (!idle && !unobserved).then_some(RegisterState { value, unnoticed })
    }
}

/// An entry on the backtracking stack.
#[derive(Debug, Clone, Copy)]
struct OrderedStep {
    /// List index of the call.
    at: usize,
    before: RegisterState,
    /// The operation is read-only, so backtracking need not try alternatives at this position.
    is_free: bool,
}

/// Maps each unknown operation to the previous unknown operation that is equivalent to it, if any.
fn twins(history: &[RegisterOperation]) -> Vec<Option<usize>> {
    let distinct: HashSet<u64> = history.iter().filter_map(RegisterOperation::compared_value).chain([0]).collect();
    let mut unknown: Vec<usize> = (0..history.len()).filter(|index| history[*index].is_unknown()).collect();
    unknown.sort_by_key(|index| (history[*index].called, *index));
    let mut twins = vec![None; history.len()];
    let mut last = HashMap::new();
    for index in unknown {
        let class = match history[index].action {
            RegisterAction::Write(value) if !distinct.contains(&value) => None,
            action => Some(action),
        };
        twins[index] = last.insert(class, index);
    }
    twins
}

/// Builds a time-ordered doubly linked list of calls and returns, from which operations can be removed and restored.
fn list(history: &[RegisterOperation]) -> Vec<CallOrReturn> {
    let mut moments: Vec<(u64, bool, usize)> = Vec::new();
    for (index, operation) in history.iter().enumerate() {
        moments.push((operation.called, false, index));
        if !operation.is_unknown() {
            moments.push((operation.returned, true, index));
        }
    }
    // Calls sort before returns at the same time, so touching operations are treated as concurrent.
    moments.sort_unstable();
    let count = moments.len();
    let blank = CallOrReturn {
        operation: usize::MAX,
        returns_at: None,
        is_return: true,
        previous: count,
        next: 1 % (count + 1),
    };
    let mut ends = vec![blank];
    let mut called_at = vec![HEAD; history.len()];
    for (index, (_, is_return, operation)) in moments.into_iter().enumerate() {
        let position = index + 1;
        if is_return {
            ends[called_at[operation]].returns_at = Some(position);
        } else {
            called_at[operation] = position;
        }
        ends.push(CallOrReturn {
            operation,
            returns_at: None,
            is_return,
            previous: index,
            next: (position + 1) % (count + 1),
        });
    }
    ends
}

fn unlink(ends: &mut [CallOrReturn], at: usize) {
    let CallOrReturn { previous, next, .. } = ends[at];
    ends[previous].next = next;
    ends[next].previous = previous;
}

fn relink(ends: &mut [CallOrReturn], at: usize) {
    let CallOrReturn { previous, next, .. } = ends[at];
    ends[previous].next = at;
    ends[next].previous = at;
}

fn lift(ends: &mut [CallOrReturn], at: usize) {
    unlink(ends, at);
    if let Some(returns_at) = ends[at].returns_at {
        unlink(ends, returns_at);
    }
}

fn unlift(ends: &mut [CallOrReturn], at: usize) {
    if let Some(returns_at) = ends[at].returns_at {
        relink(ends, returns_at);
    }
    relink(ends, at);
}

fn describe(history: &[RegisterOperation]) -> String {
    let mut sorted: Vec<&RegisterOperation> = history.iter().collect();
    sorted.sort_by_key(|operation| operation.called);
    let line = |operation: &&RegisterOperation| {
        let RegisterOperation { action, observed, called, returned } = operation;
        let end = if *observed == Observed::Unknown { "never".to_owned() } else { returned.to_string() };
        format!("  {called:>12} to {end:>12}: {action:?} -> {observed:?}")
    };
    sorted.iter().map(line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(called: u64, returned: u64, action: RegisterAction, observed: Observed) -> RegisterOperation {
        RegisterOperation { action, observed, called, returned }
    }

    fn write(called: u64, returned: u64, value: u64) -> RegisterOperation {
        operation(called, returned, RegisterAction::Write(value), Observed::Done(true))
    }

    fn read(called: u64, returned: u64, value: u64) -> RegisterOperation {
        operation(called, returned, RegisterAction::Read, Observed::Value(value))
    }

    #[test]
    fn accepts_sequential_history() {
        assert!(check(&[]).is_ok());
        assert!(check(&[read(0, 1, 0), write(2, 3, 7), read(4, 5, 7), write(6, 7, 8), read(8, 9, 8)]).is_ok());
    }

    #[test]
    fn accepts_either_order_of_overlapping_operations() {
        assert!(check(&[write(0, 10, 1), write(0, 10, 2), read(11, 12, 1), read(13, 14, 1)]).is_ok());
        assert!(check(&[write(0, 10, 1), read(1, 2, 1), read(3, 4, 1)]).is_ok());
    }

    #[test]
    fn rejects_stale_read() {
        assert!(check(&[write(0, 1, 7), read(2, 3, 0)]).is_err());
        assert!(check(&[write(0, 1, 7), write(2, 3, 8), read(4, 5, 7)]).is_err());
        // Once a read has observed the new value, the old one must not reappear, even though the write has not
        // returned.
        assert!(check(&[write(0, 100, 7), read(1, 2, 7), read(3, 4, 0)]).is_err());
        assert!(check(&[write(0, 10, 1), write(0, 10, 2), read(11, 12, 1), read(13, 14, 2)]).is_err());
    }

    #[test]
    fn unknown_outcome_takes_effect_late_or_never() {
        let unknown = operation(0, 0, RegisterAction::Write(7), Observed::Unknown);
        assert!(check(&[unknown, read(1, 2, 0), read(3, 4, 7)]).is_ok());
        assert!(check(&[unknown, read(1, 2, 0)]).is_ok());
        assert!(check(&[unknown, read(1, 2, 7), read(3, 4, 0)]).is_err());
        assert!(check(&[read(1, 2, 7), operation(3, 0, RegisterAction::Write(7), Observed::Unknown)]).is_err());
    }

    #[test]
    fn checks_swap_and_delete_outcomes() {
        let swap = |at, from, to, done| operation(at, at + 1, RegisterAction::Swap { from, to }, Observed::Done(done));
        let delete = |at, done| operation(at, at + 1, RegisterAction::Delete, Observed::Done(done));
        assert!(check(&[write(0, 1, 1), swap(2, 1, 2, true), read(4, 5, 2)]).is_ok());
        assert!(check(&[write(0, 1, 1), swap(2, 1, 2, false)]).is_err());
        assert!(check(&[write(0, 1, 1), delete(2, true), delete(4, false), read(6, 7, 0)]).is_ok());
        assert!(check(&[delete(0, true)]).is_err());
        // The same swap cannot succeed twice.
        assert!(check(&[write(0, 1, 1), swap(2, 1, 2, true), swap(4, 1, 2, true)]).is_err());
    }

    #[test]
    fn prunes_search_with_many_unknown_outcomes() {
        let unknown = |called, action| operation(called, 0, action, Observed::Unknown);
        let mut history = Vec::new();
        for n in 1..=200 {
            let at = 10 * n;
            history.extend([write(at, at + 1, n), unknown(at + 2, RegisterAction::Delete), read(at + 4, at + 5, 0)]);
            history
                .extend([unknown(at + 6, RegisterAction::Write(1_000 + n)), unknown(at + 7, RegisterAction::Delete)]);
        }
        assert!(check(&history).is_ok());
        history.push(read(2_011, 2_012, 1));
        assert!(check(&history).is_err(), "the search should exhaust every order");
    }

    /// Each delete needs one of the writes, and any of them will do.
    #[test]
    fn prunes_search_with_many_unread_values() {
        let writes = (1..=40).map(|n| operation(n, 0, RegisterAction::Write(n), Observed::Unknown));
        let delete = |n: u64| operation(100 + 2 * n, 101 + 2 * n, RegisterAction::Delete, Observed::Done(true));
        let mut history: Vec<_> = writes.chain((0..40).map(delete)).collect();
        assert!(check(&history).is_ok());
        history.push(delete(40));
        assert!(check(&history).is_err());
    }

    /// Compares the checker with brute force on small random histories.
    #[test]
    fn agrees_with_brute_force() {
        let mut random = 1_u64;
        let mut below = |bound: u64| {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (random >> 33) % bound
        };
        let mut right = 0;
        let mut wrong = 0;
        for _ in 0..20_000 {
            let history: Vec<RegisterOperation> = (0..6)
                .map(|_| {
                    let called = below(12);
                    let (action, observed) = match below(10) {
                        0 | 1 => (RegisterAction::Write(1 + below(2)), Observed::Done(true)),
                        2 => (RegisterAction::Write(1 + below(4)), Observed::Unknown),
                        3 => (RegisterAction::Swap { from: below(3), to: 1 + below(2) }, Observed::Done(below(2) == 0)),
                        4 => (RegisterAction::Swap { from: below(3), to: 1 + below(2) }, Observed::Unknown),
                        5 => (RegisterAction::Delete, Observed::Done(below(2) == 0)),
                        6 => (RegisterAction::Delete, Observed::Unknown),
                        _ => (RegisterAction::Read, Observed::Value(below(3))),
                    };
                    operation(called, called + 1 + below(6), action, observed)
                })
                .collect();
            let expected = brute(&history, &mut vec![false; history.len()], 0);
            assert_eq!(check(&history).is_ok(), expected, "{}", describe(&history));
            if expected { right += 1 } else { wrong += 1 }
        }
        assert!(right > 500 && wrong > 500, "{right} valid and {wrong} invalid histories");
    }

    fn brute(history: &[RegisterOperation], done: &mut Vec<bool>, state: u64) -> bool {
        let open = |index: usize, done: &[bool]| !done[index] && history[index].observed != Observed::Unknown;
        if !(0..history.len()).any(|index| open(index, done)) {
            return true;
        }
        for index in (0..history.len()).filter(|index| !done[*index]).collect::<Vec<_>>() {
            // Every operation that returned before this call must already be linearized.
            let late = (0..history.len())
                .any(|other| other != index && open(other, done) && history[other].returned < history[index].called);
            if late {
                continue;
            }
            if let Some(next) = history[index].apply(state) {
                done[index] = true;
                if brute(history, done, next) {
                    return true;
                }
                done[index] = false;
            }
        }
        false
    }
}
