//! Caches state machine results (answers) for client retries. Evicts the oldest when over the memory limit.

use std::borrow::Cow;

use super::RequestResponses;
use crate::api::index_map::IndexMap;
use crate::api::limits::{ENTRY_BYTES_MAX, KEPT_ANSWERS_BYTES_MAX};

/// Approximate memory overhead per cached result.
const OVERHEAD_BYTES: usize = 64;

fn size(answers: &RequestResponses) -> usize {
    OVERHEAD_BYTES * answers.len() + answers.iter().flatten().map(Vec::len).sum::<usize>()
}

/// State machine results, keyed by the log index of a request's first entry.
#[derive(Debug, Default)]
pub(super) struct AnswerCache {
    requests: IndexMap<RequestResponses>,
    bytes: usize,
}

impl AnswerCache {
    pub(super) fn expect(&mut self, first_index: u64, count: usize) {
        let earlier = self.requests.insert(first_index, std::iter::repeat_n(None, count).collect());
        self.bytes -= earlier.as_ref().map_or(0, size);
        self.grow(OVERHEAD_BYTES * count);
    }

    pub(super) fn wants(&mut self, index: u64) -> bool {
        let last_before = self.requests.last_up_to(index);
        last_before.is_some_and(|(first_index, answers)| index - first_index < answers.len() as u64)
    }

    pub(super) fn give(&mut self, index: u64, answer: Cow<'_, [u8]>) {
        let Some((first_index, answers)) = self.requests.last_up_to(index) else { return };
        let Some(cached) = answers.get_mut((index - first_index) as usize) else { return };
        let bytes = answer.len();
        if bytes > ENTRY_BYTES_MAX {
            // The answer would evict many others.
            return self.release(first_index);
        }
        let mut answer = answer.into_owned();
        answer.shrink_to_fit();
        self.bytes -= cached.replace(answer).map_or(0, |earlier| earlier.len());
        self.grow(bytes);
    }

    fn grow(&mut self, bytes: usize) {
        self.bytes += bytes;
        while self.bytes > KEPT_ANSWERS_BYTES_MAX
            && let Some(oldest) = self.requests.pop_before(u64::MAX)
        {
            self.bytes -= size(&oldest);
        }
    }

    pub(super) fn get(&self, first_index: u64) -> Option<&RequestResponses> {
        self.requests.get(first_index)
    }

    pub(super) fn release(&mut self, first_index: u64) {
        self.bytes -= self.requests.remove(first_index).as_ref().map_or(0, size);
    }

    pub(super) fn release_before(&mut self, index: u64) {
        while let Some(oldest) = self.requests.pop_before(index) {
            self.bytes -= size(&oldest);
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
            kept.give(index, vec![0; bytes].into());
        }
        assert_eq!([1, 2, 3, 4, 5].map(|index| kept.get(index).is_some()), [false, true, true, true, false]);
        kept.release_before(9);
        assert_eq!(kept.bytes, 0);
    }

    #[test]
    fn a_request_keeps_the_answers_to_its_own_entries() {
        let mut kept = AnswerCache::default();
        kept.expect(5, 2);
        (4..8).for_each(|index| kept.give(index, vec![index as u8].into()));
        assert_eq!(kept.get(5).unwrap()[..], [Some(vec![5]), Some(vec![6])]);
    }
}
