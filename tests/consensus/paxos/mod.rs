//! The rules of the consensus core one by one, and random schedules of faults. Each planted bug is found by them.

mod changes;
mod leading;
mod one;
mod planted;
mod random;
mod rules;
mod schedule;
