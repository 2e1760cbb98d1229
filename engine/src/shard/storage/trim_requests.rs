//! Trim requests: an operator or application declares a prefix of a group's log no longer needed.
//!
//! The shard's groups share one WAL, which is reclaimed a segment at a time, oldest first, so a request may free less
//! than it names. Entries stay if they share a segment with newer ones, or are needed to recover newer ones. A request
//! never frees what a restart, a lagging replica or a reader needs: it triggers checkpoints and waits for them until
//! its deadline.

use synod_core::Slot;

use super::Storage;
use super::account::cut_anchor;
use super::retention::TrimBlocker;
use super::retention::blocking_consumer;
use crate::api::error::{Error, ErrorKind};
use crate::api::outcome::GroupId;
use crate::api::reads::ReadError;
use crate::shard::clients::Clients;
use crate::shard::clients::replies::ReplyTo;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::state::anchors::Anchor;
use crate::state::group_idx::GroupIdx;

/// The limit on concurrent trim requests per shard.
pub(super) const TRIM_REQUESTS_MAX: usize = 64;

/// A pending request to trim a group's log.
pub(super) struct TrimRequest {
    pub(super) idx: GroupIdx,
    /// The first index to keep.
    pub(super) before: u64,
    pub(super) until_ns: u64,
    /// The oldest segment when the request arrived.
    pub(super) oldest: u64,
    /// Compaction would free too little. The entries stay dead, and go with a later compaction.
    pub(super) is_exhausted: bool,
    pub(super) reply: ReplyTo<Result<u64, Error>>,
}

impl Group {
    /// The last slot whose entries all have indexes below `index`.
    pub(super) fn last_slot_before(&self, index: u64) -> Slot {
        if index >= self.apply.next_index {
            return self.apply.slot;
        }
        let after = self.indexes.partition_point(|(_, first)| *first <= index);
        let Some(position) = after.checked_sub(1) else { return Slot::ZERO };
        let (slot_with_index, _) = self.indexes.at(position);
        slot_with_index.prev()
    }
}

impl Storage {
    /// Validates a trim request, and returns its group.
    pub(super) fn check_trim(&self, id: GroupId, before: u64, groups: &Groups) -> Result<GroupIdx, Error> {
        let idx = groups.find(id).ok_or(ReadError::UnknownGroup(id))?;
        let group = &groups[idx];
        if before > group.apply.next_index {
            return Err(Error::new(
                ErrorKind::Invalid,
                format!(
                    "the log of group {id} ends before index {}: it cannot be trimmed up to {before}",
                    group.apply.next_index
                ),
            ));
        }
        if let Some(reason) = group.pinned_below(before) {
            return Err(Error::new(ErrorKind::Pinned, reason));
        }
        if self.trim_requests.len() == TRIM_REQUESTS_MAX {
            return Err(Error::new(ErrorKind::Overloaded, "too many trim requests are in progress: try again later"));
        }
        Ok(idx)
    }

    /// Whether a trim request wants this segment reclaimed: it holds nothing that the request's group must keep.
    pub(super) fn is_trim_requested(&self, generation: u64, groups: &Groups) -> bool {
        self.trim_requests.iter().any(|request| self.trim_covers_segment(request, generation, groups))
    }

    pub(super) fn has_trim_request(&self, idx: GroupIdx) -> bool {
        self.trim_requests.iter().any(|request| request.idx == idx)
    }

    fn trim_covers_segment(&self, request: &TrimRequest, generation: u64, groups: &Groups) -> bool {
        let group = &groups[request.idx];
        let last = self.wal.last_slot_in_segment(group, generation);
        let start = self.wal.log_start_after_reclaim(group, generation).unwrap_or(last);
        let to = group.last_slot_before(request.before);
        // Selects the anchors at which the log can begin after compaction.
        let is_log_start = |anchor: &Anchor| group.retention.reclaimed_to < anchor.slot && anchor.slot <= to;
        group.first_index() < request.before && (start <= to || group.last_anchors(is_log_start).next().is_some())
    }

    /// Completes finished and expired trim requests. Called on each maintenance tick, after segments are reclaimed.
    pub(crate) fn step_trims(&mut self, cx: &mut Context, groups: &Groups, clients: &mut Clients) {
        for request in std::mem::take(&mut self.trim_requests) {
            match self.step_trim(&request, cx, groups) {
                None => self.trim_requests.push(request),
                Some(response) => clients.send_response(request.reply, response, cx),
            }
        }
    }

    /// The response to a trim request; `None` while it must wait.
    fn step_trim(&self, request: &TrimRequest, cx: &Context, groups: &Groups) -> Option<Result<u64, Error>> {
        let group = &groups[request.idx];
        assert!(!group.is_vacant(), "trim requests end with their group");
        let has_timed_out = request.until_ns <= cx.now_ns;
        // A restart right after the response must not undo the trim.
        if !self.wal.is_superblock_current() && !has_timed_out {
            return None;
        }
        let first_index = group.visible_first_index();
        let oldest = match self.wal.writer().oldest() {
            Some(oldest) if oldest.sealed && self.trim_covers_segment(request, oldest.generation, groups) => oldest,
            _ => return Some(Ok(first_index)),
        };
        let has_reclaimed = request.oldest < oldest.generation;
        let is_in_progress =
            has_reclaimed && !self.compaction.compaction_lacks_room(&self.wal) || self.compaction.is_active();
        let own_blocker = || {
            let end = cut_anchor(group, |anchor| anchor.next_index <= request.before, &self.wal);
            if end == group.log_start() { None } else { blocking_consumer(group, end, 0, cx, &self.wal) }
        };
        if (request.is_exhausted || has_timed_out && is_in_progress) && own_blocker().is_none() {
            return Some(Ok(first_index));
        }
        if !has_timed_out {
            return None;
        }
        let window = self.space.retention_window(groups, &self.wal);
        let blocker = |group| self.segment_blocker(group, oldest.generation, window, cx);
        let own = own_blocker().map(|why| (group.ids.id, why));
        let reason = match own.or_else(|| groups.iter().find_map(|group| Some((group.ids.id, blocker(group)?)))) {
            Some((id, why)) => format!("group {id} keeps the oldest part of the log, since {}", why.reason()),
            None => "trimming the rest timed out".into(),
        };
        let reason = self.advice_without_reserve(cx, groups).map_or(reason, |(_, advice)| advice);
        let error = Error::new(ErrorKind::Unavailable, format!("the log now begins at index {first_index}; {reason}"));
        Some(Err(error.with_effect(true)))
    }

    /// Fails the trim requests of a group that has left this shard.
    pub(crate) fn fail_group_trims(&mut self, idx: GroupIdx, cx: &mut Context, clients: &mut Clients) {
        let (failed, rest): (Vec<_>, Vec<_>) = self.trim_requests.drain(..).partition(|request| request.idx == idx);
        self.trim_requests = rest;
        for request in failed {
            clients.send_response(
                request.reply,
                Err(Error::new(ErrorKind::Unavailable, "the group is no longer on this shard").with_effect(true)),
                cx,
            );
        }
    }

    /// Fails all trim requests at shutdown.
    pub(crate) fn fail_trims(&mut self, cx: &mut Context, clients: &mut Clients) {
        for request in std::mem::take(&mut self.trim_requests) {
            clients.send_response(
                request.reply,
                Err(Error::new(ErrorKind::Stopping, "the node is stopping").with_effect(true)),
                cx,
            );
        }
    }
}

impl TrimBlocker {
    /// The reason, for the response to a trim request.
    fn reason(self) -> &'static str {
        match self {
            Self::Voter => "another replica may need that part and has no checkpoint to catch up from",
            Self::Requests => "that part holds request ids that are still being copied",
            Self::Unchosen => "that part holds uncommitted proposals",
            Self::StateMachine => {
                "its state machine needs a newer checkpoint, or has not persisted the applied entries"
            }
            Self::Reader => {
                "a reader has pinned it, another replica is catching up from an older checkpoint, trimming is paused, or \
                 `hold_entries` covers it"
            }
            Self::Archive => "that part is not archived yet",
            Self::Retention => "its retention policy covers that part",
            Self::Summary => "its summary in a newer segment is not durable yet",
        }
    }
}
