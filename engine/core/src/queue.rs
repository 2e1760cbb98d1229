//! A queue whose first elements are inline.
//!
//! With thousands of groups, most of a group's queues hold one or two elements. In a `VecDeque`, each would cost a cache
//! miss that cannot begin before its owner has arrived.
//!
//! Invariant: the first `len.min(N)` cells of `inline` are filled, and `rest` has the other elements.

use alloc::boxed::Box;
use alloc::collections::VecDeque;
use core::fmt;
use core::hash::{Hash, Hasher};
use core::ops::{Index, IndexMut};

/// A double-ended queue that allocates only for more than `N` elements.
#[derive(Clone)]
#[repr(C)]
pub struct Queue<T, const N: usize = 1> {
    len: usize,
    #[expect(clippy::box_collection, reason = "a short queue has no use for the three other words")]
    rest: Option<Box<VecDeque<T>>>,
    inline: [Option<T>; N],
}

impl<T, const N: usize> Default for Queue<T, N> {
    fn default() -> Self {
        Self { len: 0, rest: None, inline: [const { None }; N] }
    }
}

impl<T, const N: usize> Queue<T, N> {
    /// The number of elements.
    #[inline(always)]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there is no element.
    #[inline(always)]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The element at `position`, counted from the front.
    #[inline(always)]
    pub fn get(&self, position: usize) -> Option<&T> {
        if position >= self.len {
            return None;
        }
        if position < N { self.inline[position].as_ref() } else { self.rest.as_ref()?.get(position - N) }
    }

    /// Like [`Self::get`].
    #[inline(always)]
    pub fn get_mut(&mut self, position: usize) -> Option<&mut T> {
        if position >= self.len {
            return None;
        }
        if position < N { self.inline[position].as_mut() } else { self.rest.as_mut()?.get_mut(position - N) }
    }

    /// The oldest element.
    #[inline(always)]
    pub fn front(&self) -> Option<&T> {
        self.get(0)
    }

    /// The newest element.
    #[inline(always)]
    pub fn back(&self) -> Option<&T> {
        self.get(self.len.wrapping_sub(1))
    }

    /// Like [`Self::back`].
    #[inline(always)]
    pub fn back_mut(&mut self) -> Option<&mut T> {
        self.get_mut(self.len.wrapping_sub(1))
    }

    /// Appends an element.
    #[inline(always)]
    pub fn push_back(&mut self, element: T) {
        match self.inline.get_mut(self.len) {
            // The cell is empty, and `forget` spares the code that would drop its content.
            Some(cell) => core::mem::forget(cell.replace(element)),
            None => self.rest.get_or_insert_default().push_back(element),
        }
        self.len += 1;
    }

    /// Removes the oldest element.
    #[inline(always)]
    pub fn pop_front(&mut self) -> Option<T> {
        self.len = self.len.checked_sub(1)?;
        let front = self.inline[0].take();
        for position in 1..N {
            self.inline.swap(position - 1, position);
        }
        if self.len >= N {
            // Refill the last inline cell. As in `push_back`, the cell is empty and needs no drop.
            let next = self.rest.as_mut()?.pop_front();
            core::mem::forget(core::mem::replace(&mut self.inline[N - 1], next));
        }
        front
    }

    /// The elements, oldest first.
    #[inline(always)]
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &T> {
        (0..self.len).map(|position| &self[position])
    }

    /// Like [`Self::iter`].
    #[inline(always)]
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        let mut rest = match &mut self.rest {
            Some(rest) if self.len > N => Some(rest.iter_mut()),
            _ => None,
        };
        let mut inline = self.inline[..self.len.min(N)].iter_mut();
        core::iter::from_fn(move || match inline.next() {
            Some(cell) => cell.as_mut(),
            None => rest.as_mut()?.next(),
        })
    }

    /// Lends the elements as a `VecDeque`, for all other operations. Only the inline elements are moved.
    pub fn edit<R>(&mut self, edit: impl FnOnce(&mut VecDeque<T>) -> R) -> R {
        let mut all = self.rest.as_deref_mut().map(core::mem::take).unwrap_or_default();
        for element in self.inline.iter_mut().rev().filter_map(Option::take) {
            all.push_front(element);
        }
        self.len = 0;
        let result = edit(&mut all);
        self.len = all.len();
        self.inline.fill_with(|| all.pop_front());
        if self.rest.is_some() || !all.is_empty() {
            **self.rest.get_or_insert_default() = all;
        }
        result
    }
}

impl<T, const N: usize> Index<usize> for Queue<T, N> {
    type Output = T;

    #[inline(always)]
    fn index(&self, position: usize) -> &T {
        self.get(position).expect("the position is within the queue")
    }
}

impl<T, const N: usize> IndexMut<usize> for Queue<T, N> {
    #[inline(always)]
    fn index_mut(&mut self, position: usize) -> &mut T {
        self.get_mut(position).expect("the position is within the queue")
    }
}

impl<T: PartialEq, const N: usize> PartialEq for Queue<T, N> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<T: Eq, const N: usize> Eq for Queue<T, N> {}

impl<T: Hash, const N: usize> Hash for Queue<T, N> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.len.hash(state);
        for element in self.iter() {
            element.hash(state);
        }
    }
}

impl<T: fmt::Debug, const N: usize> fmt::Debug for Queue<T, N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use alloc::rc::Rc;

    use super::*;

    /// Runs every sequence of seven operations beside a `VecDeque`.
    fn agrees_with_a_deque<const N: usize>() {
        for sequence in 0..4_u32.pow(7) {
            let (mut queue, mut model, alive) = (Queue::<_, N>::default(), VecDeque::new(), Rc::new(()));
            for step in 0..7 {
                let element = || (step, Rc::clone(&alive));
                match sequence >> (2 * step) & 3 {
                    0 => (queue.push_back(element()), model.push_back(element())).0,
                    1 => assert_eq!(queue.pop_front(), model.pop_front()),
                    2 => (queue.edit(|all| all.push_front(element())), model.push_front(element())).0,
                    _ => assert_eq!(queue.edit(|all| all.remove(1)), model.remove(1)),
                }
                assert!(queue.iter().eq(&model) && queue.iter_mut().eq(&mut model));
                assert_eq!((queue.len(), queue.front(), queue.back()), (model.len(), model.front(), model.back()));
                assert_eq!(Rc::strong_count(&alive), 1 + 2 * model.len(), "nothing leaks");
            }
            let mut fresh = Queue::default();
            model.into_iter().for_each(|element| fresh.push_back(element));
            assert_eq!(queue, fresh);
        }
    }

    #[test]
    fn a_queue_behaves_like_a_deque() {
        agrees_with_a_deque::<1>();
        agrees_with_a_deque::<2>();
    }
}
