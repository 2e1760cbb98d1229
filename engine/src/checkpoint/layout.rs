//! Maps the offsets of a checkpoint that is a set of files to the files that store it.
//!
//! The data is in *members*, one per file of the set. The rest is in the *skeleton*, in order: the head, the chunk
//! headers, and the trailer.

use super::format::{CHUNK_BYTES, CHUNK_HEADER_BYTES};
use super::manifest::Manifest;

const CHUNK: u64 = CHUNK_BYTES as u64;
const HEADER: u64 = CHUNK_HEADER_BYTES as u64;

#[derive(Clone, Debug)]
pub(super) struct Layout {
    head_bytes: u64,
    /// Each member's end offset in the data.
    ends: Vec<u64>,
}

/// Consecutive bytes in one file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Run {
    /// `None` for the skeleton.
    pub(super) member: Option<usize>,
    pub(super) offset: u64,
    pub(super) bytes: u64,
}

impl Layout {
    pub(super) fn new(head_bytes: usize, manifest: &Manifest) -> Self {
        let ends = manifest.files().scan(0, |end, (_, bytes)| {
            *end += bytes;
            Some(*end)
        });
        Self { head_bytes: head_bytes as u64, ends: ends.collect() }
    }

    pub(super) fn members(&self) -> usize {
        self.ends.len()
    }

    fn start(&self, member: usize) -> u64 {
        member.checked_sub(1).map_or(0, |before| self.ends[before])
    }

    /// How many of the checkpoint's bytes before `offset` are data.
    fn data_before(&self, offset: u64) -> u64 {
        let chunked = offset.saturating_sub(self.head_bytes);
        let data = chunked / (HEADER + CHUNK) * CHUNK + (chunked % (HEADER + CHUNK)).saturating_sub(HEADER);
        data.min(self.start(self.ends.len()))
    }

    /// The longest run that starts at `offset`.
    pub(super) fn run(&self, offset: u64) -> Run {
        let data = self.data_before(offset);
        let skeleton = |bytes| Run { member: None, offset: offset - data, bytes };
        let member = self.ends.partition_point(|end| *end <= data);
        if member == self.ends.len() {
            return skeleton(u64::MAX);
        } else if offset < self.head_bytes {
            return skeleton(self.head_bytes - offset);
        }
        match (offset - self.head_bytes) % (HEADER + CHUNK) {
            within @ ..HEADER => skeleton(HEADER - within),
            within => {
                let bytes = (HEADER + CHUNK - within).min(self.ends[member] - data);
                Run { member: Some(member), offset: data - self.start(member), bytes }
            }
        }
    }

    /// The sizes of the skeleton and of the members, if the checkpoint is truncated to `bytes`.
    pub(super) fn sizes(&self, bytes: u64) -> (u64, impl Iterator<Item = u64>) {
        let data = self.data_before(bytes);
        (
            bytes - data,
            (0..self.ends.len()).map(move |member| data.min(self.ends[member]).saturating_sub(self.start(member))),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::super::manifest::Entry;
    use super::*;

    #[test]
    fn runs_fill_each_file_in_order() {
        for sizes in [&[][..], &[0], &[CHUNK], &[5, 0, CHUNK - 5, 2 * CHUNK + 1, 0]] {
            let entries = sizes.iter().map(|bytes| Entry { path: String::new(), bytes: Some(*bytes) }).collect();
            let layout = Layout::new(100, &Manifest { entries });
            let (mut skeleton, mut members, mut offset) = (0, vec![0; sizes.len()], 0);
            loop {
                let (expected, of_members) = layout.sizes(offset);
                assert_eq!((expected, Vec::from_iter(of_members)), (skeleton, members.clone()));
                let run = layout.run(offset);
                let filled = run.member.map_or(&mut skeleton, |member| &mut members[member]);
                assert_eq!(run.offset, *filled);
                if run.bytes == u64::MAX {
                    break;
                }
                (*filled, offset) = (*filled + run.bytes, offset + run.bytes);
            }
            assert_eq!(members, sizes);
        }
    }
}
