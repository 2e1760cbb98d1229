//! The simulator's event queue, ordered by (time, sequence number).
//!
//! Events are kept in a slab, so that the heap moves only small keys.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::world::Event;

#[derive(Default)]
pub(super) struct EventQueue {
    /// (time, sequence number, slab index). The sequence number keeps simultaneous events in FIFO order.
    heap: BinaryHeap<Reverse<(u64, u64, u32)>>,
    slab: Vec<Option<Event>>,
    free: Vec<u32>,
    next: u64,
}

impl EventQueue {
    /// Schedules an event.
    pub(super) fn put(&mut self, at_ns: u64, event: Event) {
        let place = match self.free.pop() {
            Some(place) => {
                self.slab[place as usize] = Some(event);
                place
            }
            None => {
                self.slab.push(Some(event));
                self.slab.len() as u32 - 1
            }
        };
        self.next += 1;
        self.heap.push(Reverse((at_ns, self.next, place)));
    }

    /// When the last message that is in flight arrives.
    pub(super) fn last_delivery_ns(&self) -> u64 {
        let is_delivery = |place: u32| matches!(self.slab[place as usize], Some(Event::Deliver { .. }));
        self.heap.iter().filter(|Reverse((.., place))| is_delivery(*place)).map(|key| key.0.0).max().unwrap_or(0)
    }

    /// Takes the next event, if it is due by `end_ns`.
    pub(super) fn next_by(&mut self, end_ns: u64) -> Option<(u64, Event)> {
        let Reverse((at_ns, _, place)) = *self.heap.peek()?;
        if end_ns < at_ns {
            return None;
        }
        self.heap.pop();
        self.free.push(place);
        Some((at_ns, self.slab[place as usize].take().expect("every key has its event")))
    }
}
