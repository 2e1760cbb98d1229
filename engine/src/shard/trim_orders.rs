//! Trim requests: an operator or application declares a prefix of a group's log no longer needed.
//!
//! The shard's groups share one WAL, which is reclaimed a segment at a time, oldest first, so a request may free less
//! than it names. Entries stay if they share a segment with newer ones, or are needed to recover newer ones. A request
//! never frees what a restart, a lagging replica or a reader needs: it triggers checkpoints and waits for them until
//! its deadline.

use synod_core::Slot;

use super::Shard;
use super::group::{Group, GroupKind};
use super::trim::Keeps;
use crate::api::outcome::GroupId;
use crate::client::protocol::ReplyV1;
use crate::marks::{Mark, mark};
use crate::shard::request::ReplyTo;
use crate::state::anchors::Anchor;
use crate::state::group_idx::GroupIdx;

/// The limit on concurrent trim requests per shard.
const ORDERS_MAX: usize = 64;

/// A pending request to trim a group's log.
pub(crate) struct TrimOrder {
    at: GroupIdx,
    /// The first index to keep.
    before: u64,
    until_ns: u64,
    reply: ReplyTo<Result<u64, String>>,
}

impl Group {
    /// The last slot whose entries all have indexes below `index`.
    pub(super) fn last_slot_before(&self, index: u64) -> Slot {
        if index >= self.apply.next_index {
            return self.apply.slot;
        }
        let at = self.indexes.partition_point(|(_, first)| *first <= index);
        at.checked_sub(1).map_or(Slot::ZERO, |at| self.indexes[at].0.prev())
    }
}

impl Shard {
    /// Trims a group's log before an index, and responds with the new first index. On timeout it responds with the
    /// blocking reason; partial progress is kept.
    pub(crate) fn trim(&mut self, id: GroupId, before: u64, until_ns: u64, reply: ReplyTo<Result<u64, String>>) {
        match self.check_trim(id, before) {
            Err(reason) => self.answer(reply, Err(reason)),
            Ok(at) => {
                mark(Mark::TrimOrdered);
                let trimmed = &mut self.groups[at].trimmed;
                *trimmed = before.max(*trimmed);
                assert!(self.trim_orders.len() < ORDERS_MAX);
                self.trim_orders.push(TrimOrder { at, before, until_ns, reply });
                self.look_soon();
                self.step_trims();
            }
        }
    }

    fn check_trim(&self, id: GroupId, before: u64) -> Result<GroupIdx, String> {
        let at = self.groups.find(id).ok_or_else(|| format!("there is no group {id} on this node"))?;
        let group = &self.groups[at];
        if before > group.apply.next_index {
            return Err(format!(
                "the log of group {id} ends before index {}: it cannot be trimmed up to {before}",
                group.apply.next_index
            ));
        }
        if let Some(reason) = self.pinned_below(at, before) {
            return Err(reason);
        }
        if self.trim_orders.len() == ORDERS_MAX {
            return Err("too many trim requests are in progress: try again later".into());
        }
        Ok(at)
    }

    /// Whether a trim request wants this segment reclaimed: it holds nothing that the request's group must keep.
    pub(super) fn trim_is_ordered(&self, generation: u64) -> bool {
        self.trim_orders.iter().any(|order| self.is_ordered_by(order, generation))
    }

    pub(super) fn has_trim_order(&self, at: GroupIdx) -> bool {
        self.trim_orders.iter().any(|order| order.at == at)
    }

    fn is_ordered_by(&self, order: &TrimOrder, generation: u64) -> bool {
        let group = &self.groups[order.at];
        let last = self.last_in(group, generation);
        let begin = self.begin_without(order.at, generation).unwrap_or(last);
        let to = group.last_slot_before(order.before);
        // After compaction, the log can begin at such an anchor.
        let is_beginning = |anchor: &Anchor| group.gone < anchor.slot && anchor.slot <= to;
        group.first_index() < order.before && (begin <= to || group.last_states(is_beginning).next().is_some())
    }

    /// Completes finished and expired trim requests. Called on each maintenance tick, after segments are reclaimed.
    pub(super) fn step_trims(&mut self) {
        for order in std::mem::take(&mut self.trim_orders) {
            match self.step_trim(&order) {
                None => self.trim_orders.push(order),
                Some(answer) => self.answer(order.reply, answer),
            }
        }
    }

    fn step_trim(&self, order: &TrimOrder) -> Option<Result<u64, String>> {
        let group = &self.groups[order.at];
        assert!(group.kind != GroupKind::Gone, "trim requests end with their group");
        let first_index = group.first_index();
        let oldest = self.writer.oldest().filter(|oldest| oldest.sealed);
        let Some(oldest) = oldest.filter(|oldest| self.is_ordered_by(order, oldest.generation)) else {
            return Some(Ok(first_index));
        };
        (order.until_ns <= self.now_ns).then(|| {
            let window = self.window();
            let keeps = self
                .groups
                .indexes()
                .find_map(|at| Some((self.groups[at].names.id, self.keeps(at, oldest.generation, window)?)));
            let reason = match keeps {
                Some((id, keeps)) => format!("group {id} keeps the oldest part of the log, since {}", keeps.reason()),
                None => "trimming the rest timed out".into(),
            };
            Err(format!("the log now begins at index {first_index}; {reason}"))
        })
    }

    /// Fails the trim requests of a group that has left this shard.
    pub(super) fn forget_trims(&mut self, at: GroupIdx) {
        let (gone, rest): (Vec<_>, Vec<_>) = self.trim_orders.drain(..).partition(|order| order.at == at);
        self.trim_orders = rest;
        for order in gone {
            self.answer(order.reply, Err("the group is no longer on this shard".into()));
        }
    }

    /// Fails all trim requests at shutdown.
    pub(super) fn fail_trims(&mut self) {
        for order in std::mem::take(&mut self.trim_orders) {
            self.answer(order.reply, Err("the node is stopping".into()));
        }
    }
}

impl From<Result<u64, String>> for ReplyV1 {
    fn from(answer: Result<u64, String>) -> Self {
        match answer {
            Ok(first_index) => Self::Trimmed { first_index },
            Err(text) => Self::Failed { text },
        }
    }
}

impl Keeps {
    fn reason(self) -> &'static str {
        match self {
            Self::Voter => "another replica may need that part and has no checkpoint to catch up from",
            Self::Unchosen => "that part holds uncommitted proposals",
            Self::Machine => "its state machine needs a newer checkpoint, or has not persisted the applied entries",
            Self::Reader => {
                "a reader has pinned it, another replica is catching up from an older checkpoint, trimming is paused, or \
                 `hold_entries` covers it"
            }
            Self::Promise => "its retention policy covers that part",
            Self::Summary => "its summary in a newer segment is not durable yet",
        }
    }
}
