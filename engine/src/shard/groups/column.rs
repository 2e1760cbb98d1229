//! A part's state for each group, in one array. A loop over many groups thus loads only the parts that it uses.
//!
//! Invariant: a group begins with the default value, and the index of a removed group never finds its successor's.

use std::ops::{Index, IndexMut};

use super::prefetch::fetch;
use crate::state::group_idx::GroupIdx;

/// A value and its group.
#[derive(Debug)]
#[repr(C)]
struct Row<T> {
    owner: GroupIdx,
    value: T,
}

/// Grows when it is written, so a part that no group uses has no memory.
#[derive(Default, Debug)]
pub(crate) struct Column<T> {
    rows: Vec<Row<T>>,
    default: T,
    /// Absorbs the writes to removed groups.
    discarded: T,
}

impl<T: Default> Column<T> {
    pub(crate) fn values(&self) -> impl Iterator<Item = &T> {
        self.rows.iter().map(|row| &row.value)
    }

    /// Prefetches the first `bytes` of a group's value.
    #[inline(always)]
    pub(crate) fn prefetch(&self, idx: GroupIdx, bytes: usize) {
        fetch(self.rows.as_ptr().wrapping_add(idx.position()).cast(), size_of::<GroupIdx>() + bytes);
    }

    pub(crate) fn reset(&mut self, idx: GroupIdx) {
        if self.has_row(idx) {
            self[idx] = T::default();
        }
    }

    #[inline(always)]
    fn has_row(&self, idx: GroupIdx) -> bool {
        self.rows.get(idx.position()).is_some_and(|row| row.owner == idx)
    }

    #[cold]
    fn add_row(&mut self, idx: GroupIdx) -> &mut T {
        let default_row = |position| Row { owner: GroupIdx::new(position), value: T::default() };
        self.rows.extend((self.rows.len()..=idx.position()).map(default_row));
        let Row { owner, value } = &mut self.rows[idx.position()];
        // A later group in a position has a higher index, so a removed group cannot take its successor's row.
        *owner = idx.max(*owner);
        let value = if *owner == idx { value } else { &mut self.discarded };
        *value = T::default();
        value
    }
}

impl<T: Default> Index<GroupIdx> for Column<T> {
    type Output = T;

    #[inline(always)]
    fn index(&self, idx: GroupIdx) -> &T {
        if self.has_row(idx) { &self.rows[idx.position()].value } else { &self.default }
    }
}

impl<T: Default> IndexMut<GroupIdx> for Column<T> {
    #[inline(always)]
    fn index_mut(&mut self, idx: GroupIdx) -> &mut T {
        if self.has_row(idx) { &mut self.rows[idx.position()].value } else { self.add_row(idx) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_in_one_position_never_see_each_others_values() {
        let (mut column, old) = (Column::<u8>::default(), GroupIdx::new(3));
        let new = old.successor().unwrap();
        column[old] = 1;
        assert_eq!([column[old], column[new]], [1, 0]);
        column[new] += 2;
        column[old] += 4;
        column.reset(old);
        assert_eq!([column[old], column[new]], [0, 2]);
    }
}
