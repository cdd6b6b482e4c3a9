//! The event queue, ordered by time and then by insertion order.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::world::SimEvent;

/// The heap stores only indexes, because events are large and expensive to move.
#[derive(Debug, Default)]
pub struct Queue {
    /// Entries are (time, sequence number, index into `slab`).
    order: BinaryHeap<Reverse<(u64, u64, usize)>>,
    slab: Vec<Option<SimEvent>>,
    free: Vec<usize>,
    number: u64,
}

impl Queue {
    pub fn push(&mut self, time: u64, sim_event: SimEvent) {
        self.number += 1;
        let index = match self.free.pop() {
            Some(index) => {
                self.slab[index] = Some(sim_event);
                index
            }
            None => {
                self.slab.push(Some(sim_event));
                self.slab.len() - 1
            }
        };
        self.order.push(Reverse((time, self.number, index)));
    }

    /// Pops the next event, unless it is later than `end`.
    pub fn pop_until(&mut self, end: u64) -> Option<(u64, SimEvent)> {
        let Reverse((time, _, index)) = *self.order.peek()?;
        if time > end {
            return None;
        }
        self.order.pop();
        self.free.push(index);
        Some((time, self.slab[index].take()?))
    }
}
