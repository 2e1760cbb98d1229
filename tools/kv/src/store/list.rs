//! Lists. Every change at an index takes logarithmic time.

use std::ops::Range;

use super::leaf::Record;
use super::tree::Tree;

#[derive(Clone, Debug, Default)]
pub(crate) struct List(pub(super) Tree<0>);

fn record(value: &[u8]) -> Record<'_> {
    Record { order: 0, name: &[], value }
}

impl List {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn get(&self, index: usize) -> &[u8] {
        self.0.at(index).value
    }

    pub(crate) fn range(&self, indexes: Range<usize>) -> impl DoubleEndedIterator<Item = &[u8]> + ExactSizeIterator {
        self.0.range(indexes).map(|record| record.value)
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = &[u8]> + ExactSizeIterator {
        self.range(0..self.len())
    }

    pub(crate) fn set(&mut self, index: usize, item: &[u8]) {
        self.0.replace_at(index, record(item));
    }

    pub(crate) fn insert(&mut self, index: usize, item: &[u8]) {
        self.0.insert_at(index, record(item));
    }

    pub(crate) fn remove(&mut self, indexes: Range<usize>) {
        self.0.remove_range(indexes);
    }

    pub(crate) fn push(&mut self, item: &[u8], at_front: bool) {
        self.insert(if at_front { 0 } else { self.len() }, item);
    }

    /// Removes up to `count` items from one end, and returns them in pop order.
    pub(crate) fn pop(&mut self, count: usize, at_front: bool) -> Vec<Vec<u8>> {
        let count = count.min(self.len());
        let indexes = if at_front { 0..count } else { self.len() - count..self.len() };
        let mut items: Vec<_> = self.range(indexes.clone()).map(<[u8]>::to_vec).collect();
        if !at_front {
            items.reverse();
        }
        self.remove(indexes);
        items
    }

    /// Removes all items outside `indexes`.
    pub(crate) fn keep(&mut self, indexes: Range<usize>) {
        self.remove(indexes.end..self.len());
        self.remove(0..indexes.start);
    }
}
