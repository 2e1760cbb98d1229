//! Tells an operator why a shard is out of space, and which command helps.

use synod_core::Slot;

use super::Storage;
use super::account::LiveGroup;
use super::retention::{TrimBlocker, is_kept};
use crate::api::groups::name_of;
use crate::api::keep::Retention;
use crate::api::outcome::{GroupId, Overload};
use crate::shard::context::Context;
use crate::shard::context::events::Event;
use crate::shard::group::Group;
use crate::shard::groups::Groups;

impl Storage {
    /// The group that is in the way of a shard at a `limit`, and a text with the cause and the remedy.
    pub(crate) fn advice(&self, limit: Overload, cx: &Context, groups: &Groups) -> (GroupId, String) {
        let (cause, more_room) = match limit {
            Overload::Disk => ("its disk is full".into(), "free disk space"),
            Overload::Index => ("its index has reached twice `index_mib`".into(), "raise `index_mib`"),
            _ if self.wal.is_at_limit() => ("its WAL has reached `wal_mib_max`".into(), "raise `wal_mib_max`"),
            _ => (self.used_budget(cx, groups), "raise `wal_mib_max`"),
        };
        let account = self.account(cx, groups);
        let window = self.space.retention_window(groups, &self.wal);
        let shard = cx.shard;
        let live = account.live >> 20;
        let size = account.size >> 20;
        let state = format!("shard {shard} is out of space: {cause}, with {live} MiB live in a WAL of {size} MiB");
        if let Some((id, text)) = self.advice_without_reserve(cx, groups) {
            return (id, format!("{state}, and {text}"));
        }
        let is_undecided = |group: &&Group| {
            self.segment_blocker(group, self.wal.oldest_generation(), window, cx) == Some(TrimBlocker::Unchosen)
        };
        if let Some(group) = groups.iter().find(is_undecided)
            && self.wal.is_full()
        {
            let id = group.ids.id;
            let remedy = remedy(TrimBlocker::Unchosen, group, cx);
            return (id, format!("{state}. In {}, {remedy}, or {more_room}", name_of(id)));
        }
        let counts = |group: &Group| {
            group.kind.is_user_group() && (self.space.wal_headroom(&self.wal) == 0 || is_kept(group, cx))
        };
        let usage = |LiveGroup { group, cut, bytes }: &LiveGroup<'_>| {
            if limit == Overload::Index { group.apply.slot.0.saturating_sub(cut.position.slot.0) } else { *bytes }
        };
        let largest = self.live_groups(cx, groups).filter(|live| counts(live.group)).max_by_key(usage);
        let Some(LiveGroup { group, cut, bytes }) = largest else { return (0, format!("{state}: {more_room}")) };
        let id = group.ids.id;
        let mib = bytes >> 20;
        let text = match self.retainer(group, cut.blocked, window, cx) {
            _ if self.space.wal_headroom(&self.wal) == 0
                && (self.compaction.is_active() || account.needs_compaction(0)) =>
            {
                format!("{state}. Compaction is freeing {} MiB: wait, or {more_room}", account.dead >> 20)
            }
            // Only whole segments are freed.
            Some(blocker) if limit != Overload::Disk || account.size > self.wal.writer().segment_bytes() => {
                format!(
                    "{state}. Group {id} is the largest, {mib} MiB, and {}, or {more_room}",
                    remedy(blocker, group, cx)
                )
            }
            _ => format!("{state}: {more_room}"),
        };
        (id, text)
    }

    /// Says why the `until_trimmed` groups are out of space below `wal_mib_max`.
    fn used_budget(&self, cx: &Context, groups: &Groups) -> String {
        let budget = self.space.budget_until_trimmed(cx, groups, &self.wal) >> 20;
        let limit = self.wal.writer().bytes_max() >> 20;
        let has_windows = groups.user_groups().any(|group| !is_kept(group, cx));
        let others = if has_windows { ", for the other groups' windows" } else { "" };
        format!(
            "its groups with `until_trimmed` have used their {budget} of the {limit} MiB of `wal_mib_max` \
             (the rest is for the ends of segments{others}, and for compaction)"
        )
    }

    /// If compaction has no room: the group with the oldest entries, and the remedy.
    pub(super) fn advice_without_reserve(&self, cx: &Context, groups: &Groups) -> Option<(GroupId, String)> {
        if !self.compaction.compaction_lacks_room(&self.wal) {
            return None;
        }
        let oldest = self.wal.oldest_generation();
        let window = self.space.retention_window(groups, &self.wal);
        let blocking =
            groups.user_groups().filter_map(|group| Some((group, self.segment_blocker(group, oldest, window, cx)?)));
        let (group, blocker) = blocking.max_by_key(|(group, _)| {
            self.wal.value_bytes(group, Slot::ZERO, self.wal.last_slot_in_segment(group, oldest))
        })?;
        let id = group.ids.id;
        let remedy = remedy(blocker, group, cx);
        // A repair can use up the reserve, and only a new WAL gets it back.
        let has_peers = groups.user_groups().all(|group| group.replica.configuration().voters.len() > 2);
        let rebuild = if has_peers {
            "; or, if all other nodes vote and have their data, empty this one (`synod init --replace`)"
        } else {
            ""
        };
        Some((
            id,
            format!(
                "compaction has no room. Group {id} holds the oldest segment, and {remedy}, or free disk space{rebuild}"
            ),
        ))
    }

    /// Reports why a WAL at its limit does not shrink.
    pub(super) fn report_log_full(&mut self, cx: &Context, groups: &Groups) {
        if !self.compaction.is_active() && self.space.take_log_full_report(cx, &self.wal) {
            let (group, why) = self.advice(Overload::Log, cx, groups);
            tracing::error!(group, why, "the WAL is at wal_mib_max and cannot be trimmed: rejecting proposals");
            cx.emit_event(Event::LogFull { shard: cx.shard, group, why });
        }
    }

    /// Reports transitions into and out of the disk-full state.
    pub(super) fn report_disk_full(&mut self, cx: &Context, groups: &Groups) {
        if !self.space.take_disk_change(cx, &mut self.wal) {
            return;
        }
        if let Some(cause) = self.wal.writer().out_of_space() {
            let (_, advice) = self.advice(Overload::Disk, cx, groups);
            tracing::error!(%cause, advice, "disk full: no room for a further segment of the WAL. Proposals are rejected");
            cx.emit_event(Event::DiskFull { shard: cx.shard });
        } else {
            tracing::info!("there is room for the log again");
            cx.emit_event(Event::DiskHasRoom { shard: cx.shard });
        }
    }
}

fn remedy(blocker: TrimBlocker, group: &Group, cx: &Context) -> String {
    let node = cx.node;
    let id = group.ids.id;
    let end = group.apply.next_index;
    let trim = format!("run `synod trim --node {node} --group {id} --before INDEX` with an index up to {end}");
    // A pin forbids the trim.
    let pin = group.pinned_below(end);
    let reader = group.cursors().filter(|(_, index)| *index < end).min_by_key(|(_, index)| *index);
    let is_unarchived = blocker == TrimBlocker::Retention && group.unarchived_index().is_some_and(|index| index < end);
    let blocker = if is_unarchived { TrimBlocker::Archive } else { blocker };
    match blocker {
        TrimBlocker::Voter => "an unreachable voter still needs its entries: restart or replace that node".into(),
        TrimBlocker::Unchosen | TrimBlocker::Summary => "old proposals are undecided: start a quorum of voters".into(),
        TrimBlocker::Requests => "it remembers many request ids: lower `request_id_seconds`".into(),
        TrimBlocker::StateMachine if group.role.checkpoints_periodically() => {
            "its state machine needs a newer checkpoint: see the node's log for why none is taken".into()
        }
        TrimBlocker::StateMachine => {
            "its state machine exists only in the log: make it take checkpoints or report a durable index".into()
        }
        TrimBlocker::Reader | TrimBlocker::Retention if let Some((name, index)) = reader => format!(
            "its reader {name:?} needs the entries from index {index} on: let it read them, or run `synod reader drop \
             --group {id} {name:?}`. Then {trim}"
        ),
        TrimBlocker::Reader | TrimBlocker::Retention if pin.is_some() => {
            format!("a reader has pinned it, or trimming is paused ({})", pin.unwrap_or_default())
        }
        TrimBlocker::Reader => format!("it holds entries for its peers: {trim}"),
        TrimBlocker::Retention if group.keep(cx) == Retention::Window => {
            format!("its entries are within its retention window: {trim}, lower `retain_mib`")
        }
        TrimBlocker::Retention => format!("it keeps its entries until they are trimmed: {trim}"),
        TrimBlocker::Archive => {
            "its entries are not in the cluster's archive yet: check `synod archive run`, run it with `--when-stalled \
             gap`, end the archive with `synod archive release`"
                .into()
        }
    }
}
