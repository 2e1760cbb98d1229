//! Cuts a history into windows that can be checked one by one.
//!
//! A cut is an instant. The state at a cut is the longest log prefix that any completed operation has observed. An open
//! operation that this prefix does not need moves to the next window: nobody has observed it, so delaying it until just
//! after the cut changes nothing. Other open operations stay. So for any cuts, the history is linearizable if and only
//! if each window is; no quiescence is needed.

use std::collections::HashMap;

use super::history::{Append, History, OPEN, Outcome, Read};

/// An operation of a window.
#[derive(Clone, Copy, Debug)]
pub(super) struct Item {
    pub(super) op: Op,
    pub(super) call: u32,
    /// [`OPEN`] if no event shows that it has taken effect.
    pub(super) end: u32,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Op {
    /// An append and its index, from the response or else from the log.
    Append(Append, u64),
    Read(Read),
}

/// A part of a history, between two cuts.
#[derive(Debug)]
pub(super) struct Window {
    /// The length of the log at the first cut.
    pub(super) base: u64,
    /// The length of the log at the second cut.
    pub(super) end: u64,
    /// In the order of invocation.
    pub(super) items: Vec<Item>,
}

impl Window {
    /// The calls (`false`) and returns (`true`) of the items in their order; an item that has not returned has only a call.
    pub(super) fn events(&self) -> Vec<(usize, bool)> {
        let calls = self.items.iter().enumerate().map(|(number, item)| (item.call, number, false));
        let ends = self.items.iter().enumerate().filter(|(_, item)| item.end != OPEN);
        let mut events: Vec<_> = calls.chain(ends.map(|(number, item)| (item.end, number, true))).collect();
        events.sort_unstable();
        events.into_iter().map(|(_, number, end)| (number, end)).collect()
    }
}

impl Item {
    /// Whether it must have taken effect before a cut at which the log has this length.
    fn is_before(&self, cut: u32, length: u64) -> bool {
        self.end < cut
            || match self.op {
                Op::Append(_, index) => index <= length,
                Op::Read(read) => read.exact().is_some_and(|tail| tail < length),
            }
    }

    /// The lower bound on the log's length that the operation proves.
    fn shows(&self) -> u64 {
        match self.op {
            Op::Append(_, index) => index,
            Op::Read(read) => read.seen(),
        }
    }
}

/// Cuts a history after every `operations_max` invocations. A window also holds operations carried over from the
/// previous cut.
pub(super) fn cut(history: &History, log: &[u64], operations_max: usize) -> Vec<Window> {
    assert!(1 <= operations_max);
    let items = items(history, log);
    let mut windows = Vec::new();
    let (mut base, mut shown, mut begun) = (0, 0, 0);
    let mut window: Vec<Item> = Vec::new();
    for (at, &item) in items.iter().enumerate() {
        window.push(item);
        begun += 1;
        let Some(next) = items.get(at + 1).filter(|_| operations_max <= begun) else { continue };
        let returned = window.iter().filter(|item| item.end < next.call).map(Item::shows);
        shown = returned.fold(shown, u64::max);
        let (before, after) = window.into_iter().partition(|item| item.is_before(next.call, shown));
        windows.push(Window { base, end: shown, items: before });
        (window, base, begun) = (after, shown, 0);
    }
    windows.push(Window { base, end: log.len() as u64, items: window });
    windows
}

/// All operations that prove something, in the order of invocation.
fn items(history: &History, log: &[u64]) -> Vec<Item> {
    let places: HashMap<u64, u64> = log.iter().copied().zip(1..).collect();
    let append = |append: &Append| {
        let op = match append.outcome {
            Outcome::Committed { index } => Op::Append(*append, index),
            Outcome::Duplicate => Op::Append(*append, places.get(&append.payload).copied().unwrap_or(u64::MAX)),
            // An append that is not in the final log never took effect.
            Outcome::Unknown => Op::Append(*append, *places.get(&append.payload)?),
            Outcome::Rejected | Outcome::Superseded => return None,
        };
        Some(Item { op, call: append.span.call, end: append.end() })
    };
    let read = |read: &Read| Item { op: Op::Read(*read), call: read.span.call, end: read.span.end };
    let reads = history.reads().iter().filter(|read| read.has_returned()).map(read);
    let mut items: Vec<Item> = history.appends().iter().filter_map(append).chain(reads).collect();
    items.sort_unstable_by_key(|item| item.call);
    items
}
