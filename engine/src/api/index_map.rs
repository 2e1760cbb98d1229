//! An ordered map by log index, for values that mostly arrive and leave in log order.
//!
//! A B-tree splits and merges its nodes all the time under that pattern. A single queue would pause its shard to grow,
//! and to take a value in its middle. So this map is a queue of short *runs*.
//!
//! Invariants: no run is empty. The indexes of a run ascend, from its `start` to below the next run's.

use std::collections::VecDeque;

const RUN_VALUES_MAX: usize = 64;

#[derive(Clone, Debug)]
pub(crate) struct IndexMap<V> {
    runs: VecDeque<Run<V>>,
}

#[derive(Clone, Debug)]
struct Run<V> {
    start: u64,
    values: VecDeque<(u64, V)>,
}

impl<V> Run<V> {
    /// The position of an index, or else the position at which it belongs.
    fn search(&self, index: u64) -> Result<usize, usize> {
        if self.values.front().is_some_and(|(first, _)| *first == index) {
            return Ok(0);
        }
        if self.values.back().is_some_and(|(last, _)| *last < index) {
            return Err(self.values.len());
        }
        self.values.binary_search_by_key(&index, |(index, _)| *index)
    }
}

impl<V> Default for IndexMap<V> {
    fn default() -> Self {
        Self { runs: VecDeque::new() }
    }
}

impl<V> IndexMap<V> {
    /// The number of the run in which an index belongs; 0 in an empty map.
    fn run_of(&self, index: u64) -> usize {
        if self.runs.back().is_some_and(|last| last.start <= index) {
            return self.runs.len() - 1;
        }
        self.runs.partition_point(|run| run.start <= index).saturating_sub(1)
    }

    pub(crate) fn get(&self, index: u64) -> Option<&V> {
        let run = self.runs.get(self.run_of(index))?;
        let (_, value) = &run.values[run.search(index).ok()?];
        Some(value)
    }

    /// The value with the highest index up to this one.
    pub(crate) fn last_up_to(&mut self, index: u64) -> Option<(u64, &mut V)> {
        let number = self.run_of(index);
        let (index, value) = match self.runs.get(number)?.search(index) {
            Ok(position) => &mut self.runs[number].values[position],
            Err(0) => self.runs[number.checked_sub(1)?].values.back_mut()?,
            Err(next) => &mut self.runs[number].values[next - 1],
        };
        Some((*index, value))
    }

    /// The values from an index on, in order.
    pub(crate) fn iter_from(&self, start: u64) -> impl Iterator<Item = &(u64, V)> {
        let values = self.runs.range(self.run_of(start)..).flat_map(|run| &run.values);
        values.skip_while(move |(index, _)| *index < start)
    }

    /// Returns the value that the index had.
    pub(crate) fn insert(&mut self, index: u64, value: V) -> Option<V> {
        let number = self.run_of(index);
        let Some(run) = self.runs.get_mut(number) else {
            self.runs.push_back(Run { start: index, values: [(index, value)].into() });
            return None;
        };
        run.start = run.start.min(index);
        match run.search(index) {
            Ok(position) => {
                let (_, known) = &mut run.values[position];
                return Some(std::mem::replace(known, value));
            }
            Err(position) if run.values.len() < RUN_VALUES_MAX => run.values.insert(position, (index, value)),
            Err(RUN_VALUES_MAX) => {
                let mut values = VecDeque::with_capacity(RUN_VALUES_MAX);
                values.push_back((index, value));
                self.runs.insert(number + 1, Run { start: index, values });
            }
            // The next indexes will probably follow this one, so the run is split here.
            Err(position) => {
                let values = run.values.split_off(position);
                run.values.push_back((index, value));
                let (start, _) = values[0];
                self.runs.insert(number + 1, Run { start, values });
            }
        }
        None
    }

    pub(crate) fn remove(&mut self, index: u64) -> Option<V> {
        let number = self.run_of(index);
        let position = self.runs.get(number)?.search(index).ok()?;
        self.remove_at(number, position)
    }

    /// Removes the first value, if its index is below `end`.
    pub(crate) fn pop_before(&mut self, end: u64) -> Option<V> {
        let (first, _) = self.runs.front()?.values.front()?;
        if *first < end { self.remove_at(0, 0) } else { None }
    }

    /// Removes the last value, if its index is `start` or higher.
    pub(crate) fn pop_from(&mut self, start: u64) -> Option<V> {
        let values = &self.runs.back()?.values;
        let (last, _) = values.back()?;
        if *last >= start { self.remove_at(self.runs.len() - 1, values.len() - 1) } else { None }
    }

    fn remove_at(&mut self, number: usize, position: usize) -> Option<V> {
        let is_inner_run = 0 < number && number + 1 < self.runs.len();
        let values = &mut self.runs[number].values;
        let (_, value) = values.remove(position)?;
        if values.is_empty() {
            self.runs.remove(number);
        } else if is_inner_run && 2 * values.len() <= values.capacity() {
            // The first run is about to go, and the last to grow.
            values.shrink_to_fit();
        }
        Some(value)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn the_map_agrees_with_a_b_tree() {
        for seed in 1..=20_u64 {
            let mut state = seed;
            let mut below = |end: u64| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                (state >> 33) % end
            };
            let (mut map, mut model, mut end) = (IndexMap::default(), BTreeMap::new(), 1000);
            for step in 0..4000 {
                let index = below(end + 2);
                match below(10) {
                    0..4 => {
                        end += 1 + below(3);
                        assert_eq!(map.insert(end, step), model.insert(end, step));
                    }
                    4..6 => assert_eq!(map.insert(index, step), model.insert(index, step)),
                    6..8 => assert_eq!(map.remove(index), model.remove(&index)),
                    8 => {
                        let first = model.first_entry().filter(|first| *first.key() < index);
                        assert_eq!(map.pop_before(index), first.map(|first| first.remove()));
                    }
                    _ => {
                        let last = model.last_entry().filter(|last| *last.key() >= index);
                        assert_eq!(map.pop_from(index), last.map(|last| last.remove()));
                    }
                }
                let index = below(end + 2);
                assert_eq!(map.get(index), model.get(&index));
                let last = model.range_mut(..=index).next_back().map(|(index, value)| (*index, value));
                assert_eq!(map.last_up_to(index), last);
                let later = model.range(index..).map(|(index, value)| (*index, *value));
                assert!(map.iter_from(index).copied().take(70).eq(later.take(70)));
            }
            assert!(map.runs.len() > 10 && map.runs.iter().all(|run| run.values.len() <= RUN_VALUES_MAX));
        }
    }
}
