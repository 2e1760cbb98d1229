//! Runs the state machine's `before_propose` hook, which may rewrite or reject entries.

use std::borrow::Cow;

use crate::api::batch::Entries;
use crate::api::outcome::{Overload, Rejection};
use crate::marks::{Mark, mark};
use crate::shard::group::Group;

impl Group {
    /// Returns the entry to propose; see [`StateMachine::before_propose`](crate::StateMachine::before_propose).
    pub(super) fn rewrite_entry<'a>(&mut self, entry: &'a [u8]) -> Result<Cow<'a, [u8]>, Rejection> {
        if !self.proposals.rewrites_proposals {
            return Ok(Cow::Borrowed(entry));
        }
        let has_state = !self.lacks_state();
        let Some(machine) = self.delivery.machine_mut().filter(|_| has_state) else {
            // The state machine awaits or restores a checkpoint, or is on an apply thread.
            return Err(Overload::Machine.rejection());
        };
        match machine.before_propose(entry) {
            Ok(None) => Ok(Cow::Borrowed(entry)),
            Ok(Some(rewritten)) => {
                mark(Mark::EntryPrepared);
                Ok(Cow::Owned(rewritten))
            }
            Err(reason) => {
                mark(Mark::EntryRefused);
                tracing::debug!(group = self.ids.id, %reason, "before_propose rejected an entry");
                Err(Rejection::Refused)
            }
        }
    }

    /// Runs `before_propose` on entries that are proposed atomically. Returns `None` if no entry was rewritten.
    pub(super) fn rewrite_entries(&mut self, entries: &Entries) -> Result<Option<Entries>, Rejection> {
        let mut rewritten: Option<Entries> = None;
        for (position, entry) in entries.iter().enumerate() {
            let entry = self.rewrite_entry(entry)?;
            if rewritten.is_none() && matches!(entry, Cow::Owned(_)) {
                let mut before = Entries::new();
                entries.iter().take(position).for_each(|entry| before.append_one(entry));
                rewritten = Some(before);
            }
            if let Some(rewritten) = &mut rewritten {
                rewritten.push(&entry).map_err(|_| Rejection::TooLarge)?;
            }
        }
        Ok(rewritten)
    }

    /// The positions of the entries that `before_propose` rejects. Other callers in a forwarded batch do not fail.
    pub(super) fn rejected_positions(&mut self, entries: &Entries) -> Vec<u32> {
        if entries.len() == 1 {
            return vec![0];
        }
        (0..).zip(entries.iter()).filter(|(_, entry)| self.rewrite_entry(entry).is_err()).map(|(i, _)| i).collect()
    }
}
