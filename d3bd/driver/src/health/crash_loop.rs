//! Crash loop detection: identifies poison entries, which crash the process that applies them. The crash history is
//! stored on disk.
//!
//! 1. A process writes a crash marker covering the slots that its jobs may be executing. Before it responds to the
//!    client of a marked entry, it records that too.
//! 2. After a crash, the next process finds the marker. It cannot tell which entry was responsible, so it applies the
//!    suspects one at a time. It marks only entries whose effects are not yet in the databases.
//! 3. An entry that was the sole suspect in two crashes is not applied a third time. The replica stalls at that slot
//!    (see `stall.rs`).

use std::ops::RangeInclusive;
use std::time::Duration;

use d3b::Slot;
use serde::{Deserialize, Serialize};

/// The number of crashes after which an entry is treated as a poison entry.
const CRASHES_MAX: u32 = 2;

/// Each crash multiplies [`CrashHistory::isolation_time`] by about this.
const ISOLATION_FACTOR: u64 = 8;

/// A poison entry at which a replica has stopped applying the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stall {
    pub slot: Slot,
    /// Whether the replica has definitely never applied the entry. If false, it may have applied the entry and
    /// responded to the client, and then lost the effect in a crash or power failure.
    pub certain: bool,
}

/// The evidence about the previous process that is found at startup.
#[derive(Debug, Clone)]
pub struct CrashEvidence {
    /// The entries that the previous process was applying when it crashed.
    pub mark: Option<RangeInclusive<Slot>>,
    /// The previous process may have responded to the client of any entry up to this one. Its transaction may still have
    /// been open, in which case the effect was lost. The caller tracks later entries one by one.
    pub acknowledged: Slot,
    /// The operating system's boot ID. Within one boot, committed data survives a process crash even if it was not
    /// synced. If `None`, every start is assumed to follow a power failure.
    pub boot: Option<String>,
    /// Every entry up to this slot is durably applied.
    pub durable: Slot,
    /// The last slot in the log.
    pub last: Slot,
}

/// The crashes that are still relevant. A process persists this before it applies any entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrashHistory {
    /// The boot ID when the previous process started.
    boot: Option<String>,
    /// Entries up to this slot may have been applied and acknowledged, and then undone by a crash or power failure.
    forgotten: Slot,
    /// The inclusive range of entries to apply one at a time.
    suspects: Option<(Slot, Slot)>,
    /// The number of crashes that have added suspects.
    crashes: u32,
    /// The most recent sole suspect, and the number of crashes attributed to it.
    alone: Option<(Slot, u32)>,
    stall: Option<Stall>,
}

impl CrashHistory {
    /// Returns the history updated with the evidence found at startup.
    #[must_use]
    pub fn after(mut self, found: CrashEvidence) -> CrashHistory {
        let CrashEvidence { mark, acknowledged, boot, durable, last } = found;
        if boot.is_none() || self.boot != boot {
            self.boot = boot;
            self.forgotten = last;
        }
        self.forgotten = self.forgotten.max(acknowledged);
        self.suspects = self.suspects.filter(|(_, end)| *end > durable);
        self.alone = self.alone.filter(|(slot, _)| *slot > durable);
        self.stall = self.stall.filter(|stall| stall.slot > durable);
        if let Some(mark) = mark.filter(|mark| *mark.end() > durable) {
            self.blame(*mark.start(), *mark.end());
        }
        self
    }

    fn blame(&mut self, first: Slot, end: Slot) {
        self.crashes = self.suspects.map_or(1, |_| self.crashes.saturating_add(1));
        let (from, upto) = self.suspects.unwrap_or((first, end));
        self.suspects = Some((from.min(first), upto.max(end)));
        if first != end {
            return;
        }
        let before = self.alone.filter(|(slot, _)| *slot == first).map_or(0, |(_, history)| history);
        self.alone = Some((first, before + 1));
        if before + 1 >= CRASHES_MAX {
            self.stall = Some(Stall { slot: first, certain: first > self.forgotten });
        }
    }

    /// Returns the poison entry at which this replica is stalled, if any.
    #[must_use]
    pub fn stall(&self) -> Option<Stall> {
        self.stall
    }

    /// Returns the slot up to which an earlier process may have applied and acknowledged any entry.
    #[must_use]
    pub fn possibly_applied(&self) -> Slot {
        self.forgotten
    }

    /// For how long after its start a process waits for slow suspects, during which no other database advances. Most crashes
    /// are kills or power failures, so this starts at zero. It grows until a slow poison entry crashes on its own.
    #[must_use]
    pub fn isolation_time(&self) -> Duration {
        Duration::from_secs(ISOLATION_FACTOR.saturating_pow(self.crashes.saturating_sub(1)) - 1)
    }

    #[must_use]
    pub fn suspects(&self, slot: Slot) -> bool {
        self.suspects.is_some_and(|(first, last)| (first..=last).contains(&slot))
    }

    /// Returns the last slot in `next..=end` that may be applied in the same batch as `next`.
    #[must_use]
    pub fn together(&self, next: Slot, end: Slot) -> Slot {
        match self.suspects {
            Some((first, _)) if next < first => end.min(first.previous()),
            Some((_, last)) if next <= last => next,
            Some(_) | None => end,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAST: Slot = Slot(20);

    /// Startup evidence after a process that applied nothing. Slots up to 3 are durable.
    fn found(boot: &str, last: Slot) -> CrashEvidence {
        CrashEvidence { mark: None, acknowledged: Slot::ZERO, boot: Some(boot.to_owned()), durable: Slot(3), last }
    }

    /// Records a crash while applying the given range. Slots up to 3 are durable.
    fn crashed(history: CrashHistory, first: u64, last: u64) -> CrashHistory {
        let mark = Some(Slot(first)..=Slot(last));
        history.after(CrashEvidence { mark, ..found("first", LAST) })
    }

    fn fresh() -> CrashHistory {
        CrashHistory::default().after(found("first", Slot(3)))
    }

    #[test]
    fn isolation_time_grows_past_the_watchdog_limit() {
        let mut history = fresh();
        for seconds in [0, 7, 63, 511, 4_095] {
            history = crashed(history, 5, 9);
            assert_eq!(history.isolation_time().as_secs(), seconds);
        }
    }

    #[test]
    fn stalls_after_two_crashes_on_same_entry() {
        let once = crashed(fresh(), 5, 5);
        assert_eq!(once.stall(), None);
        assert_eq!(crashed(once.clone(), 6, 6).stall(), None, "a different entry");
        assert_eq!(crashed(once, 5, 5).stall(), Some(Stall { slot: Slot(5), certain: true }));
    }

    #[test]
    fn applies_suspects_individually_after_crash() {
        let history = crashed(fresh(), 5, 9);
        let together = |next| history.together(Slot(next), LAST).0;
        assert_eq!([4, 5, 8, 9, 10].map(together), [4, 5, 8, 9, 20]);
        let history = crashed(crashed(history, 5, 9), 7, 7);
        assert_eq!(history.stall(), None, "it was the sole suspect only once");
        assert_eq!(crashed(history, 7, 7).stall().map(|stall| stall.slot), Some(Slot(7)));
    }

    #[test]
    fn discards_crashes_at_durably_applied_entries() {
        let stalled = crashed(crashed(fresh(), 5, 5), 5, 5);
        let found = CrashEvidence { mark: Some(Slot(5)..=Slot(5)), durable: Slot(5), ..found("first", LAST) };
        let after = stalled.after(found);
        assert_eq!((after.stall(), after.together(Slot(6), LAST)), (None, LAST));
    }

    #[test]
    fn stall_is_uncertain_after_power_failure() {
        let second = |history: CrashHistory, mark: Option<RangeInclusive<Slot>>| {
            history.after(CrashEvidence { mark, ..found("second", Slot(7)) })
        };
        let crashed_again = |slot: u64| {
            let mark = Some(Slot(slot)..=Slot(slot));
            let history = second(second(second(fresh(), None), mark.clone()), mark);
            history.stall().map(|stall| stall.certain)
        };
        assert_eq!(crashed_again(7), Some(false), "the entry was in the log before the power failure");
        assert_eq!(crashed_again(8), Some(true), "the entry arrived after the power failure");
        // A certain stall stays certain, because the replica has applied nothing since.
        let stalled = second(crashed(crashed(fresh(), 5, 5), 5, 5), None);
        assert_eq!(stalled.stall(), Some(Stall { slot: Slot(5), certain: true }));
    }
}
