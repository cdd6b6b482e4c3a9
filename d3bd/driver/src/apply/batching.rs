//! Batches entries on followers that have no clients, so that the engine wakes up once for many log writes. The first
//! entry after an idle period is applied immediately.

use d3b_paxos::types::Ticks;

/// The batching window. It spans many log writes, because its timer also costs a thread wakeup.
const BATCH_WINDOW: Ticks = Ticks(20);
/// How long batching stays disabled after a client request.
pub const CLIENT_ACTIVITY_WINDOW: Ticks = Ticks(1_000);

#[derive(Debug, Default)]
pub(crate) struct Batching {
    /// No entries are dispatched to the engine before this time.
    pub(crate) until: Ticks,
    /// Batching is disabled until this time.
    eager_until: Ticks,
}

impl Batching {
    /// Disables batching for a while. Called when this replica has a request in flight or is the leader.
    pub(crate) fn suspend(&mut self, now: Ticks) {
        *self = Batching { until: now, eager_until: now.after(CLIENT_ACTIVITY_WINDOW) };
    }

    /// Opens a batching window. Called after entries are dispatched to the engine.
    pub(crate) fn begin(&mut self, now: Ticks) {
        if now >= self.eager_until {
            self.until = now.after(BATCH_WINDOW);
        }
    }
}

#[cfg(test)]
mod tests {
    use d3b::{Slot, Ticket};

    use crate::health::quarantine::tests::{Empty, Written, now, start};
    use crate::{Driver, Effect, Event, ReadRequest, Repair, Stage};

    /// Marks earlier entries as consumed and `slot` as chosen. Returns the last slot that is then dispatched to the
    /// engine.
    fn choose(driver: &mut Driver<Empty, Written>, slot: u64, at: u64) -> Option<u64> {
        let Stage::Active(active) = &mut driver.local.stage else { panic!("the replica is not active") };
        active.consumed = active.dispatched;
        active.to_apply = Some(active.dispatched.next()..=Slot(slot));
        driver.decide(now(at)).unwrap().into_iter().find_map(|effect| match effect {
            Effect::Apply(crate::ApplyRange { slots: range, .. }) => Some(range.end().0),
            _ => None,
        })
    }

    #[test]
    fn follower_batches_entries_until_client_request() {
        for client in [Event::Read(ReadRequest { ticket: Ticket(1), deadline: now(900).ticks }), Event::LocalRead] {
            let driver = &mut Driver::new(start(3, Repair::default()), Empty, now(0)).unwrap();
            assert_eq!([choose(driver, 1, 10), choose(driver, 2, 11), choose(driver, 3, 29)], [Some(1), None, None]);
            assert_eq!(driver.next_deadline(), now(30).ticks);
            assert_eq!([choose(driver, 3, 30), choose(driver, 4, 31)], [Some(3), None]);
            driver.handle(now(31), client).unwrap();
            assert_eq!([choose(driver, 4, 31), choose(driver, 5, 32)], [Some(4), Some(5)]);
        }
    }
}
