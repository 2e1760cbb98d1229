//! The basis of all collections: a copy-on-write B+ tree of [packed leaves](super::leaf), also indexed by rank.
//!
//! A clone copies one pointer, and a change to a shared tree copies only the path to one leaf. So checkpoints, backups
//! and scripts take snapshots without a pause.
//!
//! Invariants: all leaves have the same depth, no node is empty, and a record of more than [`LONG_BYTES`] has a leaf to itself.

use std::hint::{black_box, select_unpredictable};
use std::ops::Range;
use std::sync::Arc;

use super::leaf::{Leaf, Record, Run};

/// A trade-off: every change copies a leaf, and every leaf has about 80 bytes of overhead.
const LEAF_BYTES: usize = 2048;
const LONG_BYTES: usize = LEAF_BYTES / 2;
const CHILDREN_MAX: usize = if cfg!(test) { 8 } else { 64 };

/// `W` is the width of a record's `order` in bytes. A given tree is modified either only by key or only by rank.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tree<const W: usize>(Option<Node<W>>);

#[derive(Clone, Debug)]
struct Node<const W: usize> {
    /// With `name`, the lower bound of the node's keys. Unused in a branch's first child.
    order: u64,
    name: Box<[u8]>,
    len: usize,
    bytes: usize,
    body: Body<W>,
}

#[derive(Clone, Debug)]
enum Body<const W: usize> {
    Leaf(Leaf<W>),
    Branch(Arc<Vec<Node<W>>>),
}

#[derive(Clone, Copy)]
enum Position {
    /// By key, replacing any record with the same key.
    Key,
    Before(usize),
    InPlaceOf(usize),
}

fn child_by_key<const W: usize>(children: &[Node<W>], order: u64, name: &[u8]) -> usize {
    children[1..].partition_point(|child| child.order < order || child.order == order && *child.name <= *name)
}

/// The child that contains `rank`, and the rank within that child. The end position belongs to the last child.
fn child_by_rank<const W: usize>(children: &[Node<W>], mut rank: usize) -> (usize, usize) {
    for (index, child) in children[..children.len() - 1].iter().enumerate() {
        let Some(rest) = rank.checked_sub(child.len) else { return (index, rank) };
        rank = rest;
    }
    (children.len() - 1, rank)
}

impl<const W: usize> Node<W> {
    fn leaf(leaf: Leaf<W>) -> Self {
        Self { order: 0, name: Box::default(), len: leaf.len(), bytes: leaf.bytes(), body: Body::Leaf(leaf) }
    }

    /// A node for the leaf that follows `before`, with the shortest separator key.
    fn leaf_after(before: &Leaf<W>, leaf: Leaf<W>) -> Self {
        let last = before.get(before.len() - 1);
        let first = leaf.get(0);
        let common = last.name.iter().zip(first.name).take_while(|(last, first)| last == first).count();
        let len = if last.order == first.order { first.name.len().min(common + 1) } else { 0 };
        Self { order: first.order, name: first.name[..len].into(), ..Self::leaf(leaf.clone()) }
    }

    fn branch(children: Vec<Self>) -> Self {
        let (len, bytes) = children.iter().fold((0, 0), |sum, child| (sum.0 + child.len, sum.1 + child.bytes));
        let order = children[0].order;
        let name = children[0].name.clone();
        Self { order, name, len, bytes, body: Body::Branch(Arc::new(children)) }
    }

    fn set_leaf(&mut self, leaf: Leaf<W>) {
        self.len = leaf.len();
        self.bytes = leaf.bytes();
        self.body = Body::Leaf(leaf);
    }

    /// Returns the nodes that were split off, which come after this one.
    fn put(&mut self, position: Position, record: Record<'_>, on_old: &mut dyn FnMut(Record<'_>)) -> Vec<Self> {
        let children = match &mut self.body {
            Body::Branch(children) => Arc::make_mut(children),
            Body::Leaf(leaf) => {
                let replaced = match position {
                    Position::Key => leaf.find(record.order, record.name).map_or_else(|at| at..at, |at| at..at + 1),
                    Position::Before(at) => at..at,
                    Position::InPlaceOf(at) => at..at + 1,
                };
                if !replaced.is_empty() {
                    on_old(leaf.get(replaced.start));
                    if leaf.overwrite(replaced.start, record) {
                        return Vec::new();
                    }
                }
                let leaves = splice(leaf, replaced, record);
                let later = leaves.windows(2).map(|pair| Self::leaf_after(&pair[0], pair[1].clone())).collect();
                self.set_leaf(leaves.into_iter().next().expect("`splice` returns at least one leaf"));
                return later;
            }
        };
        let (index, position) = match position {
            Position::Key => (child_by_key(children, record.order, record.name), position),
            Position::Before(rank) | Position::InPlaceOf(rank) => {
                let (index, rank) = child_by_rank(children, rank);
                let is_new = matches!(position, Position::Before(_));
                (index, if is_new { Position::Before(rank) } else { Position::InPlaceOf(rank) })
            }
        };
        self.len -= children[index].len;
        self.bytes -= children[index].bytes;
        let later = children[index].put(position, record, on_old);
        for child in [&children[index]].into_iter().chain(&later) {
            self.len += child.len;
            self.bytes += child.bytes;
        }
        if later.is_empty() {
            return later;
        }
        children.reserve_exact(later.len());
        children.splice(index + 1..index + 1, later);
        if children.len() <= CHILDREN_MAX {
            return Vec::new();
        }
        let upper = Self::branch(children.split_off(children.len() / 2));
        children.shrink_to_fit();
        self.len -= upper.len;
        self.bytes -= upper.bytes;
        vec![upper]
    }

    /// Removes a range of records, which must not cover the whole node.
    fn remove(&mut self, ranks: Range<usize>) {
        let children = match &mut self.body {
            Body::Branch(children) => Arc::make_mut(children),
            Body::Leaf(leaf) => {
                let rest = Leaf::join(&[Run::Of(leaf, 0..ranks.start), Run::Of(leaf, ranks.end..self.len)]);
                return self.set_leaf(rest);
            }
        };
        let (first, mut start) = child_by_rank(children, ranks.start);
        let mut index = first;
        let mut left = ranks.len();
        while left > 0 {
            let count = left.min(children[index].len - start);
            self.bytes -= children[index].bytes;
            if count == children[index].len {
                children.remove(index);
            } else {
                children[index].remove(start..start + count);
                self.bytes += children[index].bytes;
                index += 1;
            }
            start = 0;
            left -= count;
        }
        self.len -= ranks.len();
        for index in [first, first.saturating_sub(1)] {
            if let Some([node, next]) = children.get_mut(index..index + 2)
                && node.absorb(next)
            {
                children.remove(index + 1);
            }
        }
    }

    /// Merges the next sibling into this node if the result is at most half full. Returns whether it did.
    fn absorb(&mut self, next: &Self) -> bool {
        match (&mut self.body, &next.body) {
            (Body::Leaf(leaf), Body::Leaf(other)) if self.bytes + next.bytes <= LONG_BYTES => {
                *leaf = Leaf::join(&[Run::Of(leaf, 0..self.len), Run::Of(other, 0..next.len)]);
            }
            (Body::Branch(children), Body::Branch(others)) if children.len() + others.len() <= CHILDREN_MAX / 2 => {
                let first = Self { order: next.order, name: next.name.clone(), ..others[0].clone() };
                Arc::make_mut(children).extend([first].into_iter().chain(others[1..].iter().cloned()));
            }
            _ => return false,
        }
        self.len += next.len;
        self.bytes += next.bytes;
        true
    }
}

/// Replaces a range of a leaf's records with `record`, and returns the result, split into up to three leaves.
fn splice<const W: usize>(
    leaf: &Leaf<W>,
    replaced: Range<usize>,
    record: Record<'_>,
) -> smallvec::SmallVec<Leaf<W>, 3> {
    let before = 0..replaced.start;
    let after = replaced.end..leaf.len();
    if record.bytes() > LONG_BYTES || leaf.len() == 1 && leaf.offset(1) > LONG_BYTES {
        let side = |indexes: Range<usize>| (!indexes.is_empty()).then(|| leaf.slice(indexes));
        return [side(before), Some(Leaf::join(&[Run::One(record)])), side(after)].into_iter().flatten().collect();
    }
    let whole = Leaf::join(&[Run::Of(leaf, before), Run::One(record), Run::Of(leaf, after)]);
    if whole.bytes() <= LEAF_BYTES {
        return [whole].into();
    }
    let half = whole.offset(whole.len()) / 2;
    let middle = (1..whole.len()).find(|index| whole.offset(*index) >= half).unwrap_or(whole.len() - 1);
    [whole.slice(0..middle), whole.slice(middle..whole.len())].into()
}

impl<const W: usize> Tree<W> {
    pub(crate) fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |root| root.len)
    }

    /// The size of the records. Unlike the tree's shape, this is the same on all replicas.
    pub(crate) fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |root| root.bytes)
    }

    /// The whole tree as bytes, if it has only one leaf.
    pub(crate) fn packed(&self) -> Option<&[u8]> {
        if let Body::Leaf(leaf) = &self.0.as_ref()?.body { Some(leaf.packed()) } else { None }
    }

    pub(crate) fn from_packed(packed: &[u8]) -> Self {
        Self(Some(Node::leaf(Leaf::from_packed(packed))))
    }

    /// The leaf for a key. `on_passed` gets the subtrees to the left of the search path.
    fn leaf_by_key(&self, order: u64, name: &[u8], mut on_passed: impl FnMut(&[Node<W>])) -> Option<&Leaf<W>> {
        let mut node = self.0.as_ref()?;
        loop {
            match &node.body {
                Body::Leaf(leaf) => return Some(leaf),
                Body::Branch(children) => {
                    let index = child_by_key(children, order, name);
                    on_passed(&children[..index]);
                    node = &children[index];
                }
            }
        }
    }

    pub(crate) fn get(&self, order: u64, name: &[u8]) -> Option<&[u8]> {
        let leaf = self.leaf_by_key(order, name, |_| ())?;
        leaf.find(order, name).ok().map(|index| leaf.get(index).value)
    }

    /// The record's rank, or else its insertion rank.
    pub(crate) fn rank(&self, order: u64, name: &[u8]) -> Result<usize, usize> {
        let mut before = 0;
        let leaf = self.leaf_by_key(order, name, |passed| before += passed.iter().map(|node| node.len).sum::<usize>());
        leaf.map_or(Err(0), |leaf| leaf.find(order, name)).map(|index| before + index).map_err(|index| before + index)
    }

    /// How many records have a lower order.
    pub(crate) fn count_below(&self, order: u64) -> usize {
        self.rank(order, &[]).unwrap_or_else(|rank| rank)
    }

    /// For each order, the last leaf that may contain the order. The binary searches advance in lockstep.
    fn leaves_by_order(&self, orders: impl Iterator<Item = u64>) -> Vec<(&Leaf<W>, u64)> {
        let Some(root) = &self.0 else { return Vec::new() };
        let mut searches: Vec<_> = orders.map(|order| (std::slice::from_ref(root), order)).collect();
        let mut leaves = Vec::with_capacity(searches.len());
        while leaves.len() < searches.len() {
            for (nodes, order) in &mut searches {
                match &nodes[0].body {
                    Body::Branch(children) => *nodes = children,
                    Body::Leaf(leaf) => leaves.push((leaf, *order)),
                }
            }
            while searches.iter().any(|(nodes, _)| nodes.len() > 1) {
                for (nodes, order) in &mut searches {
                    let (low, high) = nodes.split_at(nodes.len() / 2);
                    // A mispredicted branch would wait for the cache miss.
                    *nodes = select_unpredictable(low.is_empty() | (high[0].order <= *order), high, low);
                }
            }
        }
        leaves
    }

    /// Loads the records with these orders into the CPU cache. Lookups are dominated by cache misses, which overlap if
    /// each step runs for all keys before the next step.
    pub(crate) fn prefetch(&self, orders: impl Iterator<Item = u64>) {
        let leaves = self.leaves_by_order(orders);
        let head = |leaf: &Leaf<W>| leaf.packed().iter().step_by(64).take(3).fold(0, |sum, byte| sum ^ byte);
        black_box(leaves.iter().fold(0, |sum, (leaf, _)| sum ^ head(leaf)));
        black_box(leaves.iter().fold(0, |sum, (leaf, order)| sum ^ leaf.touch(*order)));
    }

    /// The leaf that contains `rank`, and the rank of its first record.
    fn leaf_by_rank(&self, rank: usize) -> (&Leaf<W>, usize) {
        let mut node = self.0.as_ref().expect("the rank is in the tree");
        let mut within = rank;
        loop {
            match &node.body {
                Body::Leaf(leaf) => return (leaf, rank - within),
                Body::Branch(children) => {
                    let (index, rank) = child_by_rank(children, within);
                    node = &children[index];
                    within = rank;
                }
            }
        }
    }

    /// The rank must be in the tree.
    pub(crate) fn at(&self, rank: usize) -> Record<'_> {
        let (leaf, first) = self.leaf_by_rank(rank);
        leaf.get(rank - first)
    }

    /// The ranks must be in the tree.
    pub(crate) fn range(&self, ranks: Range<usize>) -> impl DoubleEndedIterator<Item = Record<'_>> + ExactSizeIterator {
        let mut current: Option<(&Leaf<W>, usize)> = None;
        ranks.map(move |rank| {
            let has_rank = |(leaf, first): &(&Leaf<W>, usize)| (*first..first + leaf.len()).contains(&rank);
            let (leaf, first) = *current.insert(current.filter(has_rank).unwrap_or_else(|| self.leaf_by_rank(rank)));
            leaf.get(rank - first)
        })
    }

    /// Returns `count` records starting at order `from`, plus any that tie with the last, and the next cursor, 0 at the
    /// end. A full scan returns every record that exists throughout, and none twice.
    pub(crate) fn scan(&self, from: u64, count: usize) -> (u64, Vec<Record<'_>>) {
        let mut found: Vec<Record<'_>> = Vec::new();
        for record in self.range(self.count_below(from)..self.len()) {
            if found.len() >= count && found.last().is_some_and(|last| last.order != record.order) {
                return (record.order, found);
            }
            found.push(record);
        }
        (0, found)
    }

    fn put(&mut self, position: Position, record: Record<'_>, on_old: &mut dyn FnMut(Record<'_>)) {
        let Some(root) = &mut self.0 else { return self.0 = Some(Node::leaf(Leaf::join(&[Run::One(record)]))) };
        let later = root.put(position, record, on_old);
        if !later.is_empty() {
            self.0 = Some(Node::branch(self.0.take().into_iter().chain(later).collect()));
        }
    }

    /// Inserts a record by key. If it replaces a record, returns `read_old` of the old value.
    pub(crate) fn insert<T>(&mut self, record: Record<'_>, read_old: impl Fn(&[u8]) -> T) -> Option<T> {
        let mut old = None;
        self.put(Position::Key, record, &mut |record| old = Some(read_old(record.value)));
        old
    }

    pub(crate) fn insert_at(&mut self, rank: usize, record: Record<'_>) {
        self.put(Position::Before(rank), record, &mut |_| ());
    }

    pub(crate) fn replace_at(&mut self, rank: usize, record: Record<'_>) {
        self.put(Position::InPlaceOf(rank), record, &mut |_| ());
    }

    /// Returns whether the record was there.
    pub(crate) fn remove(&mut self, order: u64, name: &[u8]) -> bool {
        self.rank(order, name).map(|rank| self.remove_range(rank..rank + 1)).is_ok()
    }

    /// Leaves inside the range are dropped without visiting their records.
    pub(crate) fn remove_range(&mut self, ranks: Range<usize>) {
        match &mut self.0 {
            _ if ranks.is_empty() => {}
            Some(root) if ranks.len() < root.len => {
                root.remove(ranks);
                while let Body::Branch(children) = &root.body
                    && let [only] = &children[..]
                {
                    *root = only.clone();
                }
            }
            root => *root = None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::store::Store;

    fn check<const W: usize>(node: &Node<W>) -> usize {
        match &node.body {
            Body::Leaf(leaf) => {
                assert_eq!((node.len, node.bytes), (leaf.len(), leaf.bytes()));
                assert!(node.len == 1 || node.len > 1 && node.bytes < 2 * LEAF_BYTES, "{} bytes", node.bytes);
                0
            }
            Body::Branch(children) => {
                let sums = Node::branch(children.to_vec());
                assert_eq!((node.len, node.bytes), (sums.len, sums.bytes));
                let depth = check(&children[0]);
                assert!(children.len() <= CHILDREN_MAX && children[1..].iter().all(|child| check(child) == depth));
                depth + 1
            }
        }
    }

    fn some_bytes(rng: &Store) -> Vec<u8> {
        let len = [0, 3, 30, 130, 130, 1000, 1030, 70_000][rng.random_below(8) % (1 + rng.random_below(8))];
        vec![rng.random_below(256) as u8; len]
    }

    #[test]
    fn by_key_it_is_an_ordered_map_and_its_copies_never_change() {
        let (rng, mut tree, mut model, mut copies) = (Store::default(), Tree::<4>::default(), BTreeMap::new(), vec![]);
        for step in 0..20_000 {
            // Few distinct orders, so that names break ties.
            let (order, name) = (
                rng.random_below(40) as u64,
                rng.random_below(100).to_string().repeat(rng.random_below(3)).into_bytes(),
            );
            let (key, grows) = ((order, name.clone()), step % 10_000 < 6_000);
            let rank = model.range(..&key).count();
            assert_eq!(tree.rank(order, &name), if model.contains_key(&key) { Ok(rank) } else { Err(rank) });
            match rng.random_below(400) {
                0 => copies.push((tree.clone(), model.clone())),
                1..10 if !grows => {
                    let ranks = rank..model.len().min(rank + rng.random_below(200));
                    let gone: Vec<_> = model.keys().skip(rank).take(ranks.len()).cloned().collect();
                    gone.iter().for_each(|key| drop(model.remove(key)));
                    tree.remove_range(ranks);
                }
                roll if (roll < 320) == grows => {
                    let value = some_bytes(&rng);
                    let old = tree.insert(Record { order, name: &name, value: &value }, <[u8]>::to_vec);
                    assert_eq!(old, model.insert(key, value));
                }
                _ => assert_eq!(tree.remove(order, &name), model.remove(&key).is_some()),
            }
        }
        assert!(copies.iter().filter_map(|(tree, _)| tree.0.as_ref().map(check)).max() >= Some(3));
        for (tree, model) in copies {
            let expected = model.iter().map(|((order, name), value)| Record { order: *order, name, value });
            assert!(tree.range(0..tree.len()).rev().eq(expected.clone().rev()));
            assert!(expected.clone().all(|record| tree.get(record.order, record.name) == Some(record.value)));
            assert_eq!(tree.bytes(), expected.map(|record| 6 + record.bytes()).sum::<usize>());
        }
    }

    #[test]
    fn prefetching_finds_the_leaves_that_lookups_find() {
        let mut tree = Tree::<4>::default();
        assert!(tree.leaves_by_order(0..9).is_empty());
        for count in 1..2000 {
            tree.insert(Record { order: count * 7919 % 10_000, name: b"key", value: &[0; 100] }, |_| ());
            let orders = (count % 97..10_000).step_by(997);
            let expected = orders.clone().map(|order| tree.leaf_by_key(order, b"key", |_| ()).unwrap().packed());
            assert!(tree.leaves_by_order(orders).iter().map(|(leaf, _)| leaf.packed()).eq(expected));
        }
        assert!(check(tree.0.as_ref().unwrap()) >= 3);
    }

    #[test]
    fn by_rank_it_is_a_list() {
        let (rng, mut tree, mut model) = (Store::default(), Tree::<0>::default(), Vec::<Vec<u8>>::new());
        for _ in 0..10_000 {
            let (value, rank) =
                (some_bytes(&rng), [0, model.len(), rng.random_below(model.len() + 1)][rng.random_below(3)]);
            let record = Record { order: 0, name: &[], value: &value };
            match rng.random_below(100) {
                0..2 => {
                    let ranks = rank..model.len().min(rank + rng.random_below(100));
                    tree.remove_range(ranks.clone());
                    model.drain(ranks);
                }
                2..20 if rank < model.len() => {
                    tree.replace_at(rank, record);
                    model[rank] = value;
                }
                _ => {
                    tree.insert_at(rank, record);
                    model.insert(rank, value);
                }
            }
        }
        assert!(check(tree.0.as_ref().unwrap()) >= 2);
        assert!(tree.range(0..tree.len()).map(|record| record.value).eq(&model));
    }

    #[test]
    fn leaves_are_merged_as_they_empty() {
        fn leaves(node: &Node<0>) -> usize {
            if let Body::Branch(children) = &node.body { children.iter().map(leaves).sum() } else { 1 }
        }
        let (rng, mut tree) = (Store::default(), Tree::<0>::default());
        (0..20_000).for_each(|rank| tree.insert_at(rank, Record { order: 0, name: &[], value: &[7; 30] }));
        while tree.len() > 1000 {
            let rank = rng.random_below(tree.len());
            tree.remove_range(rank..rank + 1);
        }
        assert!(tree.bytes() / leaves(tree.0.as_ref().unwrap()) > LEAF_BYTES / 4);
    }
}
