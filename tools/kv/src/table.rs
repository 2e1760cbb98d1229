//! A map in an order that is the same on all replicas, and that can be walked in pieces while it changes.
//!
//! Names stand by a checksum, so a walk goes on at a number, as `SCAN` wants it: what was there all the time is seen, and each
//! name once unless it was removed and added again. Names with the same checksum are seen together.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Bound;

use smallvec::SmallVec;

/// What something takes up in memory, about, in bytes.
pub(crate) trait Weight {
    fn weight(&self) -> usize;
}

impl Weight for () {
    fn weight(&self) -> usize {
        0
    }
}

impl Weight for f64 {
    fn weight(&self) -> usize {
        8
    }
}

impl Weight for Vec<u8> {
    fn weight(&self) -> usize {
        24 + self.len()
    }
}

/// What a name itself costs, with its share of the tree.
const NAME_BYTES: usize = 40;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Name {
    place: u64,
    /// Short ones lie in the tree itself, which saves each search a cache miss.
    name: SmallVec<[u8; 24]>,
}

/// A name that is looked for without being copied.
trait Named {
    fn parts(&self) -> (u64, &[u8]);
}

impl Named for Name {
    fn parts(&self) -> (u64, &[u8]) {
        (self.place, &self.name)
    }
}

impl Named for (u64, &[u8]) {
    fn parts(&self) -> (u64, &[u8]) {
        *self
    }
}

impl<'a> Borrow<dyn Named + 'a> for Name {
    fn borrow(&self) -> &(dyn Named + 'a) {
        self
    }
}

impl PartialEq for dyn Named + '_ {
    fn eq(&self, other: &Self) -> bool {
        self.parts() == other.parts()
    }
}

impl Eq for dyn Named + '_ {}

impl PartialOrd for dyn Named + '_ {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for dyn Named + '_ {
    fn cmp(&self, other: &Self) -> Ordering {
        self.parts().cmp(&other.parts())
    }
}

/// Values by name.
#[derive(Clone, Debug)]
pub(crate) struct Table<V> {
    entries: BTreeMap<Name, V>,
    bytes: usize,
}

impl<V> Default for Table<V> {
    fn default() -> Self {
        Self { entries: BTreeMap::new(), bytes: 0 }
    }
}

/// Where a name stands: a number of 32 bits.
fn place_of(name: &[u8]) -> u64 {
    u64::from(crc32c::crc32c(name))
}

impl<V> Table<V> {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn get(&self, name: &[u8]) -> Option<&V> {
        self.entries.get(&(place_of(name), name) as &dyn Named)
    }

    /// Reads the ends of the tree, which is most of a small one.
    pub(crate) fn prefetch(&self) {
        let ends = [self.entries.first_key_value(), self.entries.last_key_value()];
        std::hint::black_box(ends.map(|end| end.map(|(name, _)| name.place)));
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], &V)> {
        self.entries.iter().map(|(name, value)| (&*name.name, value))
    }

    /// At least `count` names from a place on, all those at the last place included, and where to go on; 0 at the end.
    pub(crate) fn walk(&self, from: u64, count: usize) -> (u64, Vec<(&[u8], &V)>) {
        let begin = (from, &[][..]);
        let begin: &dyn Named = &begin;
        let mut found: Vec<(&[u8], &V)> = Vec::new();
        let mut last = None;
        for (name, value) in self.entries.range::<dyn Named, _>((Bound::Included(begin), Bound::Unbounded)) {
            if found.len() >= count && last != Some(name.place) {
                return (name.place, found);
            }
            last = Some(name.place);
            found.push((&name.name, value));
        }
        (0, found)
    }

    /// One of the names, chosen by a number: the first at or after that place.
    pub(crate) fn pick(&self, from: u64) -> Option<(&[u8], &V)> {
        let begin = (from, &[][..]);
        let begin: &dyn Named = &begin;
        let after = self.entries.range::<dyn Named, _>((Bound::Included(begin), Bound::Unbounded)).next();
        after.or_else(|| self.entries.first_key_value()).map(|(name, value)| (&*name.name, value))
    }
}

impl<V: Weight> Table<V> {
    /// Sets a value, and returns the old one.
    pub(crate) fn insert(&mut self, name: &[u8], value: V) -> Option<V> {
        self.bytes += value.weight();
        let place = place_of(name);
        if let Some(old) = self.entries.get_mut(&(place, name) as &dyn Named) {
            self.bytes -= old.weight();
            return Some(std::mem::replace(old, value));
        }
        self.bytes += NAME_BYTES + name.len();
        self.entries.insert(Name { place, name: SmallVec::from_slice(name) }, value);
        None
    }

    pub(crate) fn remove(&mut self, name: &[u8]) -> Option<V> {
        let old = self.entries.remove(&(place_of(name), name) as &dyn Named)?;
        self.bytes -= NAME_BYTES + name.len() + old.weight();
        Some(old)
    }

    /// Changes a value where it is.
    pub(crate) fn edit<R>(&mut self, name: &[u8], edit: impl FnOnce(&mut V) -> R) -> Option<R> {
        let value = self.entries.get_mut(&(place_of(name), name) as &dyn Named)?;
        let before = value.weight();
        let result = edit(value);
        self.bytes = self.bytes - before + value.weight();
        Some(result)
    }

    /// What names and values take up in memory.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_walk_in_pieces_sees_what_stays_while_the_rest_changes() {
        let name = |number: u32| format!("name-{number}").into_bytes();
        let mut table = Table::default();
        for number in 0..1000 {
            table.insert(&name(number), ());
        }
        let (mut from, mut seen) = (0, Vec::new());
        for round in 0.. {
            let (next, found) = table.walk(from, 10);
            seen.extend(found.iter().map(|(name, ())| name.to_vec()));
            from = next;
            if next == 0 {
                break;
            }
            // The odd ones go, and others come.
            table.remove(&name(2 * round + 1));
            table.insert(&name(2000 + round), ());
        }
        let distinct: std::collections::HashSet<_> = seen.iter().collect();
        assert_eq!(distinct.len(), seen.len(), "each is seen once");
        assert!((0..1000).step_by(2).all(|number| distinct.contains(&name(number))));
    }

    #[test]
    fn bytes_are_those_of_what_is_there() {
        let mut table = Table::default();
        assert_eq!(table.insert(b"a", vec![0; 100]), None);
        let bytes = table.bytes();
        table.edit(b"a", |value| value.extend([0; 50]));
        assert_eq!(table.bytes(), bytes + 50);
        assert_eq!(table.insert(b"a", vec![1]), Some(vec![0; 150]));
        assert_eq!((table.remove(b"a"), table.remove(b"a")), (Some(vec![1]), None));
        assert_eq!((table.bytes(), table.len()), (0, 0));
    }
}
