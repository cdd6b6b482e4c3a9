//! Lets a follower without clients wake its engine once for many batches of the log. After a pause, an entry goes on at once.

use d3b_paxos::types::Ticks;

/// For how long a follower without clients gathers entries. It spans many batches, because its timer also wakes a thread.
const GATHERED_MAX: Ticks = Ticks(20);
/// For how long a replica counts as one with clients after a request.
pub const CLIENTS_STAY: Ticks = Ticks(1_000);

#[derive(Debug, Default)]
pub(crate) struct Gathering {
    /// The engine gets no entries before this time.
    pub(crate) until: Ticks,
    /// Nothing is gathered before this time.
    eager_until: Ticks,
}

impl Gathering {
    /// A request is under way here, or this replica leads.
    pub(crate) fn hurry(&mut self, now: Ticks) {
        *self = Gathering { until: now, eager_until: Ticks(now.0 + CLIENTS_STAY.0) };
    }

    /// The engine has got entries.
    pub(crate) fn begin(&mut self, now: Ticks) {
        if now >= self.eager_until {
            self.until = Ticks(now.0 + GATHERED_MAX.0);
        }
    }
}

#[cfg(test)]
mod tests {
    use d3b::{Slot, Ticket};

    use crate::health::quarantine::tests::{Empty, Written, now, start};
    use crate::{Driver, Effect, Event, ReadRequest, Repair, Stage};

    /// Lets the engine take what it was given, and a slot be chosen. Returns the last slot that the engine is given then.
    fn choose(driver: &mut Driver<Empty, Written>, slot: u64, at: u64) -> Option<u64> {
        let Stage::Active(active) = &mut driver.local.stage else { panic!("it takes part") };
        active.taken = active.handed;
        active.to_apply = Some(active.handed.next()..=Slot(slot));
        driver.decide(now(at)).unwrap().into_iter().find_map(|effect| match effect {
            Effect::Apply { range, .. } => Some(range.end().0),
            _ => None,
        })
    }

    #[test]
    fn a_follower_gathers_entries_until_it_has_a_client() {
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
