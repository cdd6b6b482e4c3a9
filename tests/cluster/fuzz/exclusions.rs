//! Known faults that the generator avoids. Delete a row with the fix of its fault; `--include NAME` ignores one.

use crate::script::{Setup, Step};

pub struct Exclusion {
    pub name: &'static str,
    /// Whether a step could meet the fault.
    pub covers: fn(&Setup, &Step) -> bool,
}

pub const EXCLUSIONS: &[Exclusion] = &[];
