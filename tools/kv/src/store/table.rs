//! A map from names to values, used for hashes, sets, and the scores of sorted sets.
//!
//! Names are ordered by checksum, which is the `HSCAN` cursor. The order must not change: replayed scripts observe it.

use super::leaf::Record;
use super::tree::Tree;

#[derive(Clone, Debug, Default)]
pub(crate) struct Table(pub(super) Tree<4>);

pub(super) fn order_of(name: &[u8]) -> u64 {
    u64::from(crc32c::crc32c(name))
}

fn pair(record: Record<'_>) -> (&[u8], &[u8]) {
    (record.name, record.value)
}

pub(crate) type Pair<'a> = (&'a [u8], &'a [u8]);

impl Table {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn get(&self, name: &[u8]) -> Option<&[u8]> {
        self.0.get(order_of(name), name)
    }

    /// The name at a rank below [`len`](Self::len).
    pub(crate) fn name_at(&self, rank: usize) -> &[u8] {
        self.0.at(rank).name
    }

    /// The first name at or after `cursor`, wrapping around. The table must not be empty.
    pub(crate) fn name_from(&self, cursor: u64) -> &[u8] {
        self.name_at(self.0.count_below(cursor) % self.len())
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Pair<'_>> {
        self.iter_from(0)
    }

    pub(crate) fn iter_from(&self, rank: usize) -> impl Iterator<Item = Pair<'_>> {
        self.0.range(rank..self.len()).map(pair)
    }

    /// See [`Tree::scan`].
    pub(crate) fn scan(&self, from: u64, count: usize) -> (u64, Vec<Pair<'_>>) {
        let (next, found) = self.0.scan(from, count);
        (next, found.into_iter().map(pair).collect())
    }

    /// Returns whether the name is new.
    pub(crate) fn insert(&mut self, name: &[u8], value: &[u8]) -> bool {
        self.0.insert(Record { order: order_of(name), name, value }, |_| ()).is_none()
    }

    /// Returns whether the name was there.
    pub(crate) fn remove(&mut self, name: &[u8]) -> bool {
        self.0.remove(order_of(name), name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_sees_what_stays_while_the_rest_changes() {
        let name = |number: u32| format!("name-{number}").into_bytes();
        let mut table = Table::default();
        for number in 0..1000 {
            table.insert(&name(number), b"");
        }
        let (mut from, mut seen) = (0, Vec::new());
        for round in 0.. {
            let (next, found) = table.scan(from, 10);
            seen.extend(found.iter().map(|(name, _)| name.to_vec()));
            from = next;
            if next == 0 {
                break;
            }
            table.remove(&name(2 * round + 1));
            table.insert(&name(2000 + round), b"");
        }
        let distinct: std::collections::HashSet<_> = seen.iter().collect();
        assert_eq!(distinct.len(), seen.len(), "each is seen once");
        assert!((0..1000).step_by(2).all(|number| distinct.contains(&name(number))));
        assert!(table.iter().is_sorted_by_key(|(name, _)| crc32c::crc32c(name)));
        assert_eq!((table.name_from(u64::MAX), table.scan(u64::MAX, 9).1.len()), (table.name_at(0), 0));
    }
}
