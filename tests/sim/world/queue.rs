//! The queue of future events, ordered by time. Events of the same moment keep the order in which they were added.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::world::Happening;

/// The heap holds indices only, because events are large and moving them in the heap would cost time.
#[derive(Debug, Default)]
pub struct Queue {
    /// Time, number of the event, and its index in `places`.
    order: BinaryHeap<Reverse<(u64, u64, usize)>>,
    places: Vec<Option<Happening>>,
    free: Vec<usize>,
    number: u64,
}

impl Queue {
    /// Adds an event.
    pub fn push(&mut self, time: u64, happening: Happening) {
        self.number += 1;
        let place = match self.free.pop() {
            Some(place) => {
                self.places[place] = Some(happening);
                place
            }
            None => {
                self.places.push(Some(happening));
                self.places.len() - 1
            }
        };
        self.order.push(Reverse((time, self.number, place)));
    }

    /// Removes and returns the next event, unless its time is after `end`.
    pub fn pop_until(&mut self, end: u64) -> Option<(u64, Happening)> {
        let Reverse((time, _, place)) = *self.order.peek()?;
        if time > end {
            return None;
        }
        self.order.pop();
        self.free.push(place);
        Some((time, self.places[place].take()?))
    }
}
