//! Runs the state machine's `before_propose` hook, which may rewrite or reject entries.

use std::borrow::Cow;
use std::collections::VecDeque;

use crate::api::batch::Entries;
use crate::api::outcome::{Overload, Rejection};
use crate::codec::wire::log_calls::EntryName;
use crate::marks::{Mark, mark};
use crate::shard::group::Group;

const REASONS_MAX: usize = 4096;
const REASON_CHARS_MAX: usize = 256;

/// A shard's last refusals. The errors have no room for a reason, so callers ask for it afterwards.
#[derive(Default)]
pub(crate) struct Reasons(VecDeque<Refusal>);

struct Refusal {
    /// The group's uid.
    uid: u128,
    entry: EntryName,
    reason: String,
}

impl Reasons {
    /// The reason of an entry's last refusal.
    pub(crate) fn find(&self, uid: u128, entry: EntryName) -> Option<&str> {
        let last = self.0.iter().rfind(|refusal| refusal.uid == uid && refusal.entry == entry)?;
        Some(&last.reason)
    }

    fn add(&mut self, uid: u128, entry: &[u8], reason: &str) {
        if self.0.len() == REASONS_MAX {
            self.0.pop_front();
        }
        let reason = reason.chars().take(REASON_CHARS_MAX).collect();
        self.0.push_back(Refusal { uid, entry: EntryName::of(entry), reason });
    }
}

impl super::Writes {
    pub(crate) fn reasons(&self) -> &Reasons {
        &self.reasons
    }
}

impl Group {
    /// Returns the entry to propose; see [`StateMachine::before_propose`](crate::StateMachine::before_propose).
    pub(super) fn rewrite_entry<'a>(
        &mut self,
        entry: &'a [u8],
        reasons: &mut Reasons,
    ) -> Result<Cow<'a, [u8]>, Rejection> {
        if !self.delivery.rewrites_proposals {
            return Ok(Cow::Borrowed(entry));
        }
        let has_state = !self.lacks_state();
        let machine = match self.delivery.machine_mut() {
            Some(machine) if has_state => machine,
            // The state machine awaits or restores a checkpoint, or is on an apply thread.
            _ => return Err(Overload::Machine.rejection()),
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
                reasons.add(self.ids.uid, entry, &reason.to_string());
                Err(Rejection::Refused)
            }
        }
    }

    /// Runs `before_propose` on entries that are proposed atomically. Returns `None` if no entry was rewritten.
    pub(super) fn rewrite_entries(
        &mut self,
        entries: &Entries,
        reasons: &mut Reasons,
    ) -> Result<Option<Entries>, Rejection> {
        let mut rewritten: Option<Entries> = None;
        for (position, entry) in entries.iter().enumerate() {
            let entry = self.rewrite_entry(entry, reasons)?;
            if rewritten.is_none() && matches!(entry, Cow::Owned(_)) {
                let mut before = Entries::new();
                for entry in entries.iter().take(position) {
                    before.append_one(entry);
                }
                rewritten = Some(before);
            }
            if let Some(rewritten) = &mut rewritten {
                rewritten.push(&entry).map_err(|_| Rejection::TooLarge)?;
            }
        }
        Ok(rewritten)
    }

    /// The positions of the entries that `before_propose` rejects. Other callers in a forwarded batch do not fail.
    pub(super) fn rejected_positions(&mut self, entries: &Entries, reasons: &mut Reasons) -> Vec<u32> {
        if entries.len() == 1 {
            return vec![0];
        }
        let mut rejected = Vec::new();
        for (position, entry) in (0..).zip(entries.iter()) {
            if self.rewrite_entry(entry, reasons).is_err() {
                rejected.push(position);
            }
        }
        rejected
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_gets_its_own_last_reason() {
        let [ann, bob] = [b"ann", b"bob"].map(|text| [&text[..], &crc32c::crc32c(text).to_le_bytes()].concat());
        let mut reasons = Reasons::default();
        reasons.add(1, &ann, "earlier");
        reasons.add(1, &ann, "ann has left");
        assert_eq!(reasons.find(1, EntryName::of(&bob)), None);
        reasons.add(1, &bob, "bob has left");
        assert_eq!(reasons.find(1, EntryName::of(&ann)), Some("ann has left"));
        assert_eq!(reasons.find(2, EntryName::of(&ann)), None);
    }
}
