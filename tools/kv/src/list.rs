//! A list whose copies share their pieces: a checkpoint or a script's snapshot costs one pointer for each.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use crate::table::Weight;

const PIECE: usize = 256;

type Items = VecDeque<Vec<u8>>;

#[derive(Clone, Debug, Default)]
pub(crate) struct List {
    /// None is empty, and all but the first and the last are full.
    pieces: VecDeque<Arc<Items>>,
    len: usize,
    bytes: usize,
}

impl List {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The piece that has an item, and the index there.
    fn find(&self, index: usize) -> (usize, usize) {
        index.checked_sub(self.pieces[0].len()).map_or((0, index), |rest| (1 + rest / PIECE, rest % PIECE))
    }

    pub(crate) fn get(&self, index: usize) -> &Vec<u8> {
        let (piece, index) = self.find(index);
        &self.pieces[piece][index]
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.pieces.iter().flat_map(|piece| piece.iter())
    }

    pub(crate) fn range(&self, indexes: Range<usize>) -> impl Iterator<Item = &Vec<u8>> {
        indexes.map(|index| self.get(index))
    }

    pub(crate) fn set(&mut self, index: usize, item: &[u8]) {
        let (piece, index) = self.find(index);
        let old = std::mem::replace(&mut Arc::make_mut(&mut self.pieces[piece])[index], item.to_vec());
        self.bytes = self.bytes - old.len() + item.len();
    }

    /// Changes the list as a whole: costs as much as the list is long.
    pub(crate) fn change<R>(&mut self, change: impl FnOnce(&mut Items) -> R) -> R {
        let mut items = Items::with_capacity(self.len + 1);
        std::mem::take(&mut self.pieces).into_iter().for_each(|piece| items.append(&mut Arc::unwrap_or_clone(piece)));
        let result = change(&mut items);
        (self.len, self.bytes) = (items.len(), items.iter().map(Weight::weight).sum());
        while !items.is_empty() {
            self.pieces.push_back(Arc::new(items.drain(..PIECE.min(items.len())).collect()));
        }
        result
    }

    fn end(&mut self, at_front: bool) -> Option<&mut Items> {
        if at_front { self.pieces.front_mut() } else { self.pieces.back_mut() }.map(Arc::make_mut)
    }

    pub(crate) fn push(&mut self, item: &[u8], at_front: bool) {
        if self.end(at_front).is_none_or(|piece| piece.len() == PIECE) {
            if at_front { self.pieces.push_front(Arc::default()) } else { self.pieces.push_back(Arc::default()) }
        }
        let item = item.to_vec();
        (self.len, self.bytes) = (self.len + 1, self.bytes + item.weight());
        let piece = self.end(at_front).expect("it has room");
        if at_front { piece.push_front(item) } else { piece.push_back(item) }
    }

    pub(crate) fn pop(&mut self, at_front: bool) -> Option<Vec<u8>> {
        let piece = self.end(at_front)?;
        let item = if at_front { piece.pop_front() } else { piece.pop_back() }?;
        if piece.is_empty() {
            drop(if at_front { self.pieces.pop_front() } else { self.pieces.pop_back() });
        }
        (self.len, self.bytes) = (self.len - 1, self.bytes - item.weight());
        Some(item)
    }

    /// Removes all other items.
    pub(crate) fn keep(&mut self, indexes: Range<usize>) {
        (indexes.end..self.len).for_each(|_| drop(self.pop(false)));
        (0..indexes.start).for_each(|_| drop(self.pop(true)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Store;

    #[test]
    fn it_is_a_plain_list_and_its_copies_stay_as_they_were() {
        let (dice, mut list, mut plain, mut copies) = (Store::default(), List::default(), Items::new(), Vec::new());
        let below = |end: usize| (dice.draw() >> 33) as usize % end;
        for step in 0..6000 {
            let (item, at_front, index) = (step.to_string().into_bytes(), below(2) == 0, below(plain.len().max(1)));
            match below(200) {
                0 if index > 300 => {
                    list.keep(index / 8..plain.len() - 9);
                    plain = plain.range(index / 8..plain.len() - 9).cloned().collect();
                }
                1 => {
                    list.change(|items| items.insert(index, item.clone()));
                    plain.insert(index, item);
                }
                2 => copies.push((list.clone(), plain.clone())),
                3..10 if !plain.is_empty() => {
                    list.set(index, &item);
                    plain[index] = item;
                }
                10..60 => assert_eq!(list.pop(at_front), if at_front { plain.pop_front() } else { plain.pop_back() }),
                _ => {
                    list.push(&item, at_front);
                    if at_front { plain.push_front(item) } else { plain.push_back(item) }
                }
            }
        }
        assert!(plain.len() > 3 * PIECE);
        for (list, plain) in copies {
            assert!(list.iter().eq(&plain) && list.range(0..list.len()).eq(&plain));
            assert_eq!(list.bytes(), plain.iter().map(Weight::weight).sum::<usize>());
        }
    }
}
