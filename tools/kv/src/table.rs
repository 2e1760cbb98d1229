//! A map in an order that is the same on all replicas, and that can be walked in pieces while it changes.
//!
//! Names stand by a checksum, so a walk goes on at a number, as `SCAN` wants it: what was there all the time is seen, and each
//! name once unless it was removed and added again. Names with the same checksum are seen together.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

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

/// How many names a piece has on average before all are halved.
const PIECE: usize = 512;

type Piece<V> = BTreeMap<Name, V>;

#[derive(Clone, Debug)]
enum Pieces<V> {
    One(Piece<V>),
    /// A power of two of them, by the upper bits of the places. Copies share them: a checkpoint or a script's snapshot of a large
    /// table costs one pointer for each.
    Many(Box<[Arc<Piece<V>>]>),
}

/// Values by name.
#[derive(Clone, Debug)]
pub(crate) struct Table<V> {
    pieces: Pieces<V>,
    len: usize,
    bytes: usize,
}

impl<V> Default for Table<V> {
    fn default() -> Self {
        Self { pieces: Pieces::One(Piece::new()), len: 0, bytes: 0 }
    }
}

/// Which of so many pieces has a place. A cursor may be beyond the last.
fn piece_of(place: u64, pieces: usize) -> usize {
    ((place.min(u32::MAX.into()) * pieces as u64) >> 32) as usize
}

/// Where a name stands: a number of 32 bits.
fn place_of(name: &[u8]) -> u64 {
    u64::from(crc32c::crc32c(name))
}

impl<V> Table<V> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    fn piece(&self, place: u64) -> &Piece<V> {
        match &self.pieces {
            Pieces::One(piece) => piece,
            Pieces::Many(pieces) => &pieces[piece_of(place, pieces.len())],
        }
    }

    /// The names at and after a place.
    fn from(&self, place: u64) -> impl Iterator<Item = (&Name, &V)> {
        let begin = (place, &[][..]);
        let first = self.piece(place).range::<dyn Named, _>((Bound::Included(&begin as &dyn Named), Bound::Unbounded));
        let later = match &self.pieces {
            Pieces::One(_) => &[][..],
            Pieces::Many(pieces) => &pieces[piece_of(place, pieces.len()) + 1..],
        };
        first.chain(later.iter().flat_map(|piece| piece.iter()))
    }

    pub(crate) fn get(&self, name: &[u8]) -> Option<&V> {
        let place = place_of(name);
        self.piece(place).get(&(place, name) as &dyn Named)
    }

    /// Reads the ends of the tree, which is most of a small one.
    pub(crate) fn prefetch(&self) {
        if let Pieces::One(piece) = &self.pieces {
            let ends = [piece.first_key_value(), piece.last_key_value()];
            std::hint::black_box(ends.map(|end| end.map(|(name, _)| name.place)));
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], &V)> {
        self.from(0).map(|(name, value)| (&*name.name, value))
    }

    /// At least `count` names from a place on, all those at the last place included, and where to go on; 0 at the end.
    pub(crate) fn walk(&self, from: u64, count: usize) -> (u64, Vec<(&[u8], &V)>) {
        let mut found: Vec<(&[u8], &V)> = Vec::new();
        let mut last = None;
        for (name, value) in self.from(from) {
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
        self.from(from).next().or_else(|| self.from(0).next()).map(|(name, value)| (&*name.name, value))
    }
}

impl<V: Weight + Clone> Table<V> {
    fn piece_mut(&mut self, place: u64) -> &mut Piece<V> {
        match &mut self.pieces {
            Pieces::One(piece) => piece,
            Pieces::Many(pieces) => Arc::make_mut(&mut pieces[piece_of(place, pieces.len())]),
        }
    }

    fn halve_if_full(&mut self) {
        let count = if let Pieces::Many(pieces) = &self.pieces { pieces.len() } else { 1 };
        if self.len <= count * PIECE {
            return;
        }
        let old = match std::mem::replace(&mut self.pieces, Pieces::One(Piece::new())) {
            Pieces::One(piece) => vec![piece],
            Pieces::Many(pieces) => pieces.into_iter().map(Arc::unwrap_or_clone).collect(),
        };
        let halves = |(mut lower, index): (Piece<V>, u64)| {
            let middle = (((2 * index + 1) << 31) / count as u64, &[][..]);
            let upper = lower.split_off(&middle as &dyn Named);
            [lower, upper].map(Arc::new)
        };
        self.pieces = Pieces::Many(old.into_iter().zip(0..).flat_map(halves).collect());
    }

    /// Sets a value, and returns the old one.
    pub(crate) fn insert(&mut self, name: &[u8], value: V) -> Option<V> {
        self.bytes += value.weight();
        let place = place_of(name);
        let piece = self.piece_mut(place);
        if let Some(old) = piece.get_mut(&(place, name) as &dyn Named) {
            let old = std::mem::replace(old, value);
            self.bytes -= old.weight();
            return Some(old);
        }
        piece.insert(Name { place, name: SmallVec::from_slice(name) }, value);
        (self.len, self.bytes) = (self.len + 1, self.bytes + NAME_BYTES + name.len());
        self.halve_if_full();
        None
    }

    pub(crate) fn remove(&mut self, name: &[u8]) -> Option<V> {
        let place = place_of(name);
        let old = self.piece_mut(place).remove(&(place, name) as &dyn Named)?;
        (self.len, self.bytes) = (self.len - 1, self.bytes - NAME_BYTES - name.len() - old.weight());
        Some(old)
    }

    /// Changes a value where it is.
    pub(crate) fn edit<R>(&mut self, name: &[u8], edit: impl FnOnce(&mut V) -> R) -> Option<R> {
        let place = place_of(name);
        let value = self.piece_mut(place).get_mut(&(place, name) as &dyn Named)?;
        let before = value.weight();
        let result = edit(value);
        let after = value.weight();
        self.bytes = self.bytes - before + after;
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
    fn a_large_table_keeps_its_order_and_shares_its_pieces_with_copies() {
        let mut names: Vec<[u8; 4]> = (0..5000_u32).map(u32::to_le_bytes).collect();
        let mut table = Table::default();
        names.iter().for_each(|name| _ = table.insert(name, ()));
        let copy = table.clone();
        table.remove(&names[0]).unwrap();
        let (Pieces::Many(ours), Pieces::Many(theirs)) = (&table.pieces, &copy.pieces) else { panic!("it is large") };
        assert_eq!(ours.iter().zip(theirs).filter(|(ours, theirs)| !Arc::ptr_eq(ours, theirs)).count(), 1);
        names.sort_by_key(|name| place_of(name));
        assert!(copy.iter().map(|(name, ())| name).eq(&names) && names.iter().all(|name| copy.get(name).is_some()));
        assert_eq!((copy.pick(u64::MAX).unwrap().0, copy.walk(u64::MAX, 9).1.len()), (&names[0][..], 0));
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
