//! Tests of individual Paxos core rules, and randomized fault schedules that must catch each mutant.

mod changes;
mod leader;
mod mutants;
mod random;
mod rules;
mod schedule;
mod single_core;
