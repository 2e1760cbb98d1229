//! Finds the place in the log at which a reader's file ends.
//!
//! Entries have no separators, and a file may have been copied, cut, or filled from another log. So the file's mark, or
//! else a guess, only says where an entry begins, and a comparison with the log decides. The comparison leaves out
//! only the entries that this group's reader has both marked in the file and passed with its cursor.

use std::collections::VecDeque;
use std::io::{BufReader, Read, Seek, SeekFrom};
use std::ops::{ControlFlow, Range};

use super::Copier;
use super::file::{LockedFile, Mark, Position};
use super::output::unusable;
use crate::error::ToolError;
use crate::reader::Reader;

/// Returns the first entry that a non-empty file does not have whole. `log` has the indexes that can be read, and
/// `from` is the value of `--from`.
pub(super) fn find_end_of(
    file: &LockedFile,
    reader: &Reader,
    from: Option<u64>,
    log: Range<u64>,
    copier: &mut Copier<'_>,
) -> Result<Position, ToolError> {
    let owed = reader.cursor().or(from);
    let begin = owed.unwrap_or(log.start);
    let mut comparison = Comparison { file, copier, log: log.clone(), owed };
    let problem = match file.mark() {
        Some(Mark { next, .. }) if next.index < log.start => {
            format!("ends before index {}, but the log was trimmed up to index {}", next.index, log.start)
        }
        Some(Mark { next, uid }) if uid == reader.uid() && reader.cursor().is_some() => {
            match comparison.run(next, begin.min(next.index))? {
                Found::End(end) => return Ok(end),
                Found::Surplus(at) => format!(
                    "differs from the log at index {}, which belongs at byte {1}. Remove the rest with `truncate -s \
                     {1} FILE`",
                    at.index, at.offset
                ),
                Found::Nothing => format!("does not have the log's entries from index {begin} to its end"),
            }
        }
        mark => {
            let is_marked = mark.is_some();
            let guesses = match mark {
                Some(mark) => vec![mark.next],
                None => vec![Position { index: begin, offset: file.bytes }, Position { index: log.start, offset: 0 }],
            };
            for guess in guesses {
                // At least one byte must be compared.
                if (log.start < guess.index || guess.offset == 0)
                    && let Found::End(end) = comparison.run(guess, log.start)?
                    && (reader.cursor().is_some() || begin <= end.index)
                {
                    // An older copy of the file may end with the same bytes as the newest.
                    if is_marked || guess.offset == 0 || !comparison.occurs_before(end.index)? {
                        return Ok(end);
                    }
                    break;
                }
            }
            "is not known to hold consecutive entries from one place in this log".into()
        }
    };
    Err(ToolError::Failed(format!(
        "stdout's file cannot be continued: it {problem}. A new file would begin at index {begin}, even if \
         this one ends earlier. For another index, run `synod reader drop`, and give --from"
    )))
}

enum Found {
    /// The file ends in this entry, or right before it.
    End(Position),
    /// The file has other bytes than this entry's, or the log ends here.
    Surplus(Position),
    /// The entries before the anchor are not the file's.
    Nothing,
}

struct Comparison<'a, 'b> {
    file: &'a LockedFile,
    copier: &'a mut Copier<'b>,
    log: Range<u64>,
    /// The first index that the reader must deliver. The file must not begin later.
    owed: Option<u64>,
}

impl Comparison<'_, '_> {
    /// Compares the file with the entries from index `from` on, given that an entry begins at `anchor`.
    fn run(&mut self, anchor: Position, from: u64) -> Result<Found, ToolError> {
        if self.log.end < anchor.index {
            return Ok(Found::Nothing);
        }
        let Some(mut next) = self.start(anchor, from)? else { return Ok(Found::Nothing) };
        let bytes = self.file.bytes;
        let mut contents = BufReader::new(self.file.contents()?);
        contents.seek(SeekFrom::Start(next.offset)).map_err(unusable)?;
        let mut present = Vec::new();
        let mut is_at_end = next.offset == bytes && anchor.index <= next.index;
        let indexes = next.index..if is_at_end { next.index } else { self.log.end };
        self.copier.visit(indexes, |entry| {
            present.resize(entry.len().min((bytes - next.offset) as usize), 0);
            contents.read_exact(&mut present).map_err(unusable)?;
            if !entry.starts_with(&present) {
                return Ok(ControlFlow::Break(()));
            }
            if present.len() < entry.len() {
                is_at_end = true;
            } else {
                next = Position { index: next.index + 1, offset: next.offset + entry.len() as u64 };
                is_at_end = next.offset == bytes && anchor.index <= next.index;
            }
            Ok(if is_at_end { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        Ok(match is_at_end {
            true => Found::End(next),
            false if anchor.index <= next.index => Found::Surplus(next),
            false => Found::Nothing,
        })
    }

    /// The first entry from index `from` on that the file has, by the entries' lengths. A file may begin later, as
    /// after a rotation, but neither within an entry nor after one that the reader owes.
    fn start(&mut self, anchor: Position, from: u64) -> Result<Option<Position>, ToolError> {
        let mut before_anchor = 0;
        self.copier.visit(from..anchor.index, |entry| {
            before_anchor += entry.len() as u64;
            Ok(ControlFlow::Continue(()))
        })?;
        let mut index = from;
        self.copier.visit(from..anchor.index, |entry| {
            if before_anchor <= anchor.offset {
                return Ok(ControlFlow::Break(()));
            }
            before_anchor -= entry.len() as u64;
            index += 1;
            Ok(ControlFlow::Continue(()))
        })?;
        let offset = anchor.offset - before_anchor;
        let is_aligned = index == from || offset == 0;
        let skips = self.owed.is_some_and(|owed| owed < index);
        Ok((is_aligned && !skips).then_some(Position { index, offset }))
    }

    /// Whether the entries before index `end`, as many bytes as the file has, are also at an earlier place in the log.
    fn occurs_before(&mut self, end: u64) -> Result<bool, ToolError> {
        // A polynomial hash gives that of any stretch from those of two prefixes. A collision only causes a refusal.
        const BASE: u64 = 0x0100_0000_01b3;
        let bytes = self.file.bytes;
        let shift = (0..bytes).fold(1, |power: u64, _| power.wrapping_mul(BASE));
        let (mut offset, mut hash) = (0, 0_u64);
        let mut starts = VecDeque::from([(offset, hash)]);
        let mut stretches = Vec::new();
        let mut last = None;
        self.copier.visit(self.log.start..end, |entry| {
            if !entry.is_empty() {
                offset += entry.len() as u64;
                hash = entry.iter().fold(hash, |hash, byte| hash.wrapping_mul(BASE).wrapping_add(u64::from(*byte)));
                starts.push_back((offset, hash));
                while starts.pop_front_if(|(start, _)| *start + bytes < offset).is_some() {}
                stretches.extend(last);
                let (start, before) = starts[0];
                last = (start + bytes == offset).then(|| hash.wrapping_sub(before.wrapping_mul(shift)));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(last.is_some_and(|last| stretches.contains(&last)))
    }
}
