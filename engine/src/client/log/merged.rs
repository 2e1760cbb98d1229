//! The calls that a writer has merged into one batch, as far as a split of the batch needs them.

use std::ops::Range;
use std::sync::Arc;
use std::task::Waker;

use super::commit::Receipt;
use crate::codec::wire::log_calls::Stamp;
use crate::state::sessions::ids::SequenceNumber;

pub(super) struct MergedCalls {
    stamp: Stamp,
    /// The first entry's number among the writer's entries, from 1.
    sequence: SequenceNumber,
    /// The position after the last entry that names its index.
    conditional_end: usize,
    /// The positions of the calls that have several entries, in order.
    atomic: Vec<Range<usize>>,
    receipt: Arc<Receipt>,
}

impl MergedCalls {
    pub(super) fn new(stamp: Stamp, sequence: SequenceNumber) -> Self {
        Self { stamp, sequence, conditional_end: 0, atomic: Vec::new(), receipt: Arc::default() }
    }

    pub(super) fn stamp(&self) -> Stamp {
        self.stamp
    }

    pub(super) fn receipt(&self) -> &Arc<Receipt> {
        &self.receipt
    }

    /// The index that a shared writer's first entry must get.
    pub(super) fn condition(&self) -> Option<u64> {
        if let Stamp::Conditional { index, .. } = self.stamp { Some(index) } else { None }
    }

    /// Whether a call with this stamp may follow the batch's `entries`.
    pub(super) fn admits(&self, call: Stamp, entries: usize) -> bool {
        let Stamp::Conditional { index, .. } = call else { return true };
        self.condition().and_then(|first| first.checked_add(entries as u64)) == Some(index)
    }

    /// Records a call whose entries have these positions in the batch.
    pub(super) fn add(&mut self, call: Stamp, positions: Range<usize>) {
        if matches!(call, Stamp::Conditional { .. }) {
            self.conditional_end = positions.end;
        }
        if positions.len() > 1 {
            self.atomic.push(positions);
        }
    }

    /// The start of a call near the middle of the batch's `entries`; `None` if they are one call.
    pub(super) fn middle(&self, entries: usize) -> Option<usize> {
        let middle = entries / 2;
        let position = match self.atomic.iter().find(|call| call.contains(&middle)) {
            Some(call) if call.start == 0 => call.end,
            Some(call) => call.start,
            None => middle,
        };
        (0 < position && position < entries).then_some(position)
    }

    /// Removes and returns the calls from `position` on. Adds the tasks that must be woken to `wakers`.
    pub(super) fn split_off(&mut self, position: usize, wakers: &mut Vec<Waker>) -> Self {
        let offset = position as u64;
        let sequence = self.sequence.plus(offset);
        let stamp = match self.stamp {
            Stamp::Exclusive { writer_epoch, index } => Stamp::Exclusive { writer_epoch, index: index + offset },
            Stamp::Conditional { session, index } if position < self.conditional_end => {
                Stamp::Conditional { session, index: index + offset }
            }
            Stamp::Conditional { session, .. } | Stamp::Session { session, .. } => Stamp::Session { session, sequence },
        };
        let later = self.atomic.split_off(self.atomic.partition_point(|call| call.start < position));
        let atomic = later.into_iter().map(|call| call.start - position..call.end - position).collect();
        let conditional_end = self.conditional_end.saturating_sub(position);
        let [first, receipt] = self.receipt.split(position, wakers);
        self.receipt = first;
        Self { stamp, sequence, conditional_end, atomic, receipt }
    }
}
