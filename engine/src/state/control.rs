//! A log's exclusive writer, seal and truncation: `docs/internals/writers.md`. Part of the apply state.
//!
//! Invariant: the writer epoch, the seal and the first index only advance. So a refusal is final, and a command that
//! arrives twice or late does no harm.

use serde::{Deserialize, Serialize};

use super::kind::TAGGED_MAX;
use crate::api::backup::Opening;
use crate::api::log::LogError;

/// A fenced writer learns which of its entries are in the log, unless more writers than this have followed it.
const EPOCHS_KEPT: u64 = 8;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum LogCommand {
    /// Begins this epoch, if it is the next. The token tells its writer from a rival.
    Fence {
        writer_epoch: u64,
        token: u64,
    },
    Seal,
    /// Removes the entries before an index, unless the writer of `writer_epoch` is fenced. Epoch 0 is never fenced.
    Truncate {
        writer_epoch: u64,
        before: u64,
    },
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct LogControl {
    epoch: u64,
    token: u64,
    first_index: u64,
    is_sealed: bool,
    /// The first index of each recent epoch, at the epoch's remainder.
    starts: [u64; EPOCHS_KEPT as usize],
}

impl Default for LogControl {
    fn default() -> Self {
        Self::UNUSED
    }
}

impl LogControl {
    /// The state of a log that has had no log command.
    pub(crate) const UNUSED: Self =
        Self { epoch: 0, token: 0, first_index: 1, is_sealed: false, starts: [0; EPOCHS_KEPT as usize] };

    pub(crate) fn writer_epoch(&self) -> u64 {
        self.epoch
    }

    pub(crate) fn first_index(&self) -> u64 {
        self.first_index
    }

    pub(crate) fn is_sealed(&self) -> bool {
        self.is_sealed
    }

    /// Why the writer of an epoch can append nothing more. All other write calls have epoch 0.
    pub(crate) fn refusal(&self, epoch: u64) -> Option<LogError> {
        if self.is_sealed {
            return Some(LogError::Sealed);
        }
        if epoch < self.epoch { Some(LogError::Fenced { epoch: self.epoch }) } else { None }
    }

    fn start_of(&self, epoch: u64) -> Option<u64> {
        let age = self.epoch.checked_sub(epoch)?;
        if age < EPOCHS_KEPT { Some(self.starts[(epoch % EPOCHS_KEPT) as usize]) } else { None }
    }

    /// The index after an epoch's last entry so far; `None` if the epoch is forgotten or has not begun.
    pub(crate) fn end_of(&self, epoch: u64, next_index: u64) -> Option<u64> {
        if epoch == self.epoch { Some(next_index) } else { self.start_of(epoch + 1) }
    }

    /// A command's final result, once it has one: the epoch's first index, the log's end, or the log's first index.
    pub(crate) fn result(&self, command: LogCommand, next_index: u64) -> Option<Result<u64, LogError>> {
        match command {
            LogCommand::Fence { writer_epoch: epoch, token } if epoch == self.epoch && token == self.token => {
                self.start_of(epoch).map(Ok)
            }
            LogCommand::Fence { writer_epoch: epoch, .. } => self.refusal(epoch.saturating_sub(1)).map(Err),
            LogCommand::Seal => self.is_sealed.then_some(Ok(next_index)),
            LogCommand::Truncate { before, .. } if before <= self.first_index => Some(Ok(self.first_index)),
            LogCommand::Truncate { writer_epoch: epoch, .. } => {
                let is_fenced = (1..self.epoch).contains(&epoch);
                if is_fenced { Some(Err(LogError::Fenced { epoch: self.epoch })) } else { None }
            }
        }
    }

    pub(crate) fn apply(&mut self, command: LogCommand, next_index: u64) {
        // A command that has a result already changes nothing, so a repeated or late command is harmless.
        if self.result(command, next_index).is_some() {
            return;
        }
        match command {
            LogCommand::Fence { writer_epoch: epoch, token } if epoch == self.epoch + 1 => {
                self.epoch = epoch;
                self.token = token;
                self.starts[(epoch % EPOCHS_KEPT) as usize] = next_index;
            }
            LogCommand::Seal => self.is_sealed = true,
            LogCommand::Truncate { before, .. } if before <= next_index => self.first_index = before,
            LogCommand::Fence { .. } | LogCommand::Truncate { .. } => {}
        }
    }

    /// Continues the log that a group was restored from.
    pub(super) fn open(&mut self, Opening { next_index, writer_epoch, is_sealed }: Opening) {
        self.epoch = writer_epoch;
        self.is_sealed = is_sealed;
        self.starts = [next_index; EPOCHS_KEPT as usize];
    }

    pub(crate) fn numbers(&self) -> impl Iterator<Item = u64> {
        [self.epoch, self.token, self.first_index, self.is_sealed.into()].into_iter().chain(self.starts)
    }

    /// The inverse of [`Self::numbers`]; `None` if the numbers are invalid for a log with this next index.
    pub(crate) fn take(next_index: u64, numbers: &mut dyn Iterator<Item = u64>) -> Option<Self> {
        let mut up_to = |max: u64| numbers.next().filter(|number| *number <= max);
        let epoch = up_to(TAGGED_MAX)?;
        let token = up_to(u64::MAX)?;
        let first_index = up_to(next_index)?;
        let mut control = Self { epoch, token, first_index, is_sealed: up_to(1)? == 1, ..Self::UNUSED };
        for start in &mut control.starts {
            *start = up_to(next_index)?;
        }
        (first_index > 0).then_some(control)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fence_that_arrives_again_deposes_nobody() {
        let mut control = LogControl::UNUSED;
        let [first, rival, second] =
            [(1, 7), (1, 8), (2, 9)].map(|(epoch, token)| LogCommand::Fence { writer_epoch: epoch, token });
        [second, first, rival].into_iter().for_each(|command| control.apply(command, 5));
        assert_eq!(control.result(first, 6), Some(Ok(5)));
        assert_eq!(control.result(rival, 6), Some(Err(LogError::Fenced { epoch: 1 })));
        [second, first].into_iter().for_each(|command| control.apply(command, 8));
        assert_eq!([1, 2, 3].map(|epoch| control.end_of(epoch, 9)), [Some(8), Some(9), None]);
        (3..=10).for_each(|epoch| control.apply(LogCommand::Fence { writer_epoch: epoch, token: 0 }, 10 * epoch));
        assert_eq!([1, 2].map(|epoch| control.end_of(epoch, 100)), [None, Some(30)]);
    }

    #[test]
    fn a_truncation_only_advances_within_the_log() {
        let mut control = LogControl::UNUSED;
        (1..=2).for_each(|epoch| control.apply(LogCommand::Fence { writer_epoch: epoch, token: 0 }, 1));
        for (epoch, before, first_index) in [(0, 4, 4), (0, 3, 4), (0, 10, 4), (1, 6, 4), (2, 9, 9)] {
            control.apply(LogCommand::Truncate { writer_epoch: epoch, before }, 9);
            assert_eq!(control.first_index(), first_index, "{epoch} {before}");
        }
    }
}
