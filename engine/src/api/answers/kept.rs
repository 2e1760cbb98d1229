//! Caches state machine results (answers) for client retries. Evicts the oldest when over the memory limit.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::api::limits::{ENTRY_BYTES_MAX, KEPT_ANSWERS_BYTES_MAX};

/// Approximate memory overhead per cached result.
const OVERHEAD_BYTES: usize = 64;

type OfRequest = Vec<Option<Vec<u8>>>;

fn size(answers: &OfRequest) -> usize {
    OVERHEAD_BYTES * answers.len() + answers.iter().flatten().map(Vec::len).sum::<usize>()
}

/// State machine results, keyed by the log index of a request's first entry.
#[derive(Debug, Default)]
pub(super) struct AnswerCache {
    requests: BTreeMap<u64, OfRequest>,
    bytes: usize,
}

impl AnswerCache {
    pub(super) fn expect(&mut self, first_index: u64, count: usize) {
        self.release(first_index..first_index + 1);
        self.requests.insert(first_index, vec![None; count]);
        self.grow(OVERHEAD_BYTES * count);
    }

    /// The first index of the request that contains the entry at `index`.
    fn find(&self, index: u64) -> Option<u64> {
        let (first_index, answers) = self.requests.range(..=index).next_back()?;
        (index - first_index < answers.len() as u64).then_some(*first_index)
    }

    pub(super) fn wants(&self, index: u64) -> bool {
        self.find(index).is_some()
    }

    pub(super) fn give(&mut self, index: u64, answer: &[u8]) {
        let Some(first_index) = self.find(index) else { return };
        if answer.len() > ENTRY_BYTES_MAX {
            // The answer is too large to send, and would evict many others.
            return self.release(first_index..first_index + 1);
        }
        let cached = &mut self.requests.get_mut(&first_index).expect("it was found")[(index - first_index) as usize];
        self.bytes -= cached.replace(answer.to_vec()).map_or(0, |earlier| earlier.len());
        self.grow(answer.len());
    }

    fn grow(&mut self, bytes: usize) {
        self.bytes += bytes;
        while self.bytes > KEPT_ANSWERS_BYTES_MAX
            && let Some((_, oldest)) = self.requests.pop_first()
        {
            self.bytes -= size(&oldest);
        }
    }

    pub(super) fn get(&self, first_index: u64) -> Option<&[Option<Vec<u8>>]> {
        self.requests.get(&first_index).map(Vec::as_slice)
    }

    pub(super) fn release(&mut self, first_indexes: Range<u64>) {
        while let Some(first_index) = self.requests.range(first_indexes.clone()).next().map(|(index, _)| *index) {
            self.bytes -= self.requests.remove(&first_index).map_or(0, |answers| size(&answers));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_answers_go_first_and_a_huge_one_displaces_none() {
        let mut kept = AnswerCache::default();
        for (index, bytes) in (1..).zip([ENTRY_BYTES_MAX, ENTRY_BYTES_MAX, ENTRY_BYTES_MAX, ENTRY_BYTES_MAX, 100 << 20])
        {
            kept.expect(index, 1);
            kept.give(index, &vec![0; bytes]);
        }
        assert_eq!([1, 2, 3, 4, 5].map(|index| kept.get(index).is_some()), [false, true, true, true, false]);
        kept.release(0..9);
        assert_eq!(kept.bytes, 0);
    }

    #[test]
    fn a_request_keeps_the_answers_to_its_own_entries() {
        let mut kept = AnswerCache::default();
        kept.expect(5, 2);
        (4..8).for_each(|index| kept.give(index, &[index as u8]));
        assert_eq!(kept.get(5), Some(&[Some(vec![5]), Some(vec![6])][..]));
    }
}
