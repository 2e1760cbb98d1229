//! Which parts of the log may go, and what keeps the others.
//!
//! Invariants: a segment goes only when everything a restart needs from it is durable elsewhere (in a newer summary, and in the
//! state machine or a checkpoint), and when replicas that lag can still catch up: from a checkpoint or, without a state
//! machine, from the apply state. No reader that has pinned the log loses what it needs. While there is room, neither does a
//! peer that catches up from a checkpoint.

use synod_core::Slot;
use synod_core::planted::{AnyBug, Bug, is, is_any};

use super::Shard;
use super::events::Event;
use super::group::{Group, GroupKind};
use crate::api::keep::Keep;
use crate::api::outcome::GroupId;
use crate::marks::{Mark, mark};
use crate::state::anchors::Anchor;

/// How long to wait before reporting again what keeps a full log from being trimmed.
const LOG_FULL_AGAIN_NS: u64 = 60_000_000_000;
/// How long to wait, per group, before reporting again that entries went unread.
const UNREAD_AGAIN_NS: u64 = 3_600_000_000_000;
/// Index memory per slot, in bytes.
const SLOT_BYTES: u64 = 40;

/// After asking all groups what they need from the log, the shard waits at least this long per group before it asks again: with
/// thousands of groups it would otherwise do nothing else.
const LOOK_NS: u64 = 10_000;
/// The wait is this many times longer if nothing is known to have changed, and as many times longer again if nothing was
/// written.
const LOOK_IDLE_TIMES: u64 = 10;

/// Why the oldest segment cannot go, as far as one group is concerned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Keeps {
    /// A voter may still ask for what is in it, and could not catch up any other way.
    Voter,
    /// It holds values that are accepted but not chosen.
    Unchosen,
    /// The state machine needs a newer checkpoint.
    Machine,
    /// A reader needs it, or a peer that catches up from a checkpoint, or trimming is paused.
    Reader,
    /// Its group has promised to keep what is in it.
    Promise,
    /// A newer segment's summaries are not durable yet.
    Summary,
}

impl Keeps {
    /// The reason in words. `is_periodic`: whether the group takes periodic checkpoints. `keep`: what it promises.
    fn text(self, is_periodic: bool, keep: Option<Keep>) -> &'static str {
        match self {
            Self::Voter => "a voter that is away lacks what is in it: bring it back, or replace it",
            Self::Unchosen => "it holds what is not chosen yet: enough voters must be up",
            Self::Machine if is_periodic => "the state machine needs a newer checkpoint, which is not taken",
            Self::Machine => {
                "the state machine has its effects nowhere else: it must take checkpoints, or tell what it holds durably"
            }
            Self::Reader => "a reader has pinned it, or its trimming is paused",
            Self::Promise if keep == Some(Keep::Window) => {
                "it is in the window that the group keeps: lower retain_mib, or raise wal_mib_max"
            }
            Self::Promise => "the group keeps its entries until they are trimmed: trim it, or raise wal_mib_max",
            Self::Summary => "its votes are being written again",
        }
    }
}

/// How far a group's log was read, and which entries went unread.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Unread {
    /// Everything before this index was read here.
    pub(super) next: u64,
    /// The first index that went unread since the last report, and the one after the last; zeros for none.
    lost: (u64, u64),
    told_ns: u64,
}

impl Group {
    /// The last fitting state that a summary records, and the last one that stands before copies.
    pub(super) fn last_states(&self, is_right: impl Fn(&Anchor) -> bool) -> impl Iterator<Item = &Anchor> {
        [self.anchors.last_that(&is_right), self.bases.last_that(&is_right)].into_iter().flatten()
    }

    /// What the log records about the group's state after a slot.
    pub(super) fn anchor_at(&self, slot: Slot) -> Option<&Anchor> {
        self.bases.at(slot).into_iter().chain(self.anchors.at(slot)).max_by_key(|of| of.sequence)
    }

    /// The last slot that is needed neither by readers nor by peers that catch up from a checkpoint.
    fn unpinned(&self, hold_entries: u64, served_from: Option<Slot>) -> Slot {
        if self.checkpoints.trimming_paused {
            return Slot::ZERO;
        }
        let covered = || if self.checkpoints.on_demand { self.restored_index() } else { self.checkpoints.index() };
        let held = (hold_entries > 0).then(|| (covered() + 1).saturating_sub(hold_entries));
        let pinned = self.checkpoints.pins.values().map(|pin| pin.index).chain(held).min();
        let unpinned = match pinned {
            Some(index) if !is(Bug::PinsAreIgnored) => self.last_slot_before(index),
            _ => self.apply.slot,
        };
        served_from.map_or(unpinned, |slot| slot.min(unpinned))
    }
}

/// The least that the log keeps for a group that was promised a window: this many of the newest bytes or slots, whichever
/// reaches back less far.
#[derive(Clone, Copy, Debug)]
pub(super) struct Window {
    pub(super) bytes: u64,
    /// As many as fit into the group's share of the index's memory.
    slots: u64,
}

/// When all groups were last asked what they need from the log.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Looked {
    at_ns: u64,
    /// The last frame that was durable by then.
    durable: u64,
    /// The last frame that lets groups' logs begin later. Once it is durable, segments may go, and their files are wanted for
    /// new ones.
    pub(super) anchored: u64,
}

/// How much the log may hold.
#[derive(Debug)]
pub(super) struct Retention {
    /// What it may hold as long as no group has promised more.
    pub(super) bytes: u64,
    pub(super) index_bytes_max: usize,
    pub(super) looked: Looked,
}

impl Retention {
    pub(super) fn within(bytes: u64, index_bytes_max: usize) -> Self {
        Self { bytes, index_bytes_max, looked: Looked::default() }
    }
}

impl Shard {
    /// Something has changed that may let segments go: all groups are asked again at the next beat.
    pub(super) fn look_soon(&mut self) {
        self.retention.looked.at_ns = 0;
    }

    /// If it is time to look again, frees the segments that may go, and sees to it that more can.
    pub(super) fn look_through_log(&mut self) {
        let Looked { at_ns, durable: before, anchored } = self.retention.looked;
        let durable = self.writer.durable_through();
        let is_news = before < anchored && anchored <= durable || self.cleaning.has_rested(at_ns, self.now_ns);
        let times = if is_news {
            1
        } else if before < durable {
            LOOK_IDLE_TIMES
        } else {
            LOOK_IDLE_TIMES * LOOK_IDLE_TIMES
        };
        if self.now_ns < at_ns + LOOK_NS * times * self.groups.len() as u64 {
            return;
        }
        self.retention.looked = Looked { at_ns: self.now_ns, durable, anchored };
        self.release_segments();
        self.renew_summaries();
        self.measure_space();
        self.unpin_oldest();
    }

    /// Whether the log takes more of the disk than it should.
    fn wants_disk_back(&self) -> bool {
        self.writer.bytes_live() > self.retention.bytes || self.writer.starved().is_some() || self.is_shrinking()
    }

    /// Whether the log should free space.
    pub(super) fn is_over_budget(&self) -> bool {
        self.wants_disk_back()
            || self.index_bytes() > self.retention.index_bytes_max
            || self.writer.oldest().is_some_and(|oldest| self.trim_is_ordered(oldest.generation))
    }

    /// Frees the oldest segments that nothing keeps, while the log is over its budget or the disk is full.
    pub(super) fn release_segments(&mut self) {
        while self.is_over_budget()
            && let Some(oldest) = self.writer.oldest()
            && oldest.sealed
            && self.may_release(oldest.generation)
        {
            mark(Mark::SegmentReleased);
            let generation = oldest.generation;
            for at in 0..self.groups.len() {
                if let Some(begin) = self.begin_without(at, generation).filter(|of| *of > self.groups[at].gone) {
                    self.forget_entries(at as u32, begin);
                }
            }
            let slots: Vec<(u128, u64)> = self.index.segment_slots(generation).collect();
            for (uid, slot) in slots.into_iter().filter(|(uid, _)| !self.by_uid.contains_key(uid)) {
                self.index.trim(uid, slot);
            }
            for group in &mut self.groups {
                group.anchors.forget(generation);
                group.bases.forget(generation);
            }
            self.index.forget(generation);
            self.release_segment(oldest);
        }
    }

    /// A group's log now begins after this slot.
    fn forget_entries(&mut self, at: u32, gone: Slot) {
        let group = &mut self.groups[at as usize];
        let first_before = group.first_index();
        self.index.trim(group.names.uid, gone.0);
        group.gone = gone;
        group.indexes.trim(gone);
        group.anchors.trim(gone);
        group.bases.trim(gone);
        self.check_pins(at, first_before);
        self.note_unread(at, first_before);
    }

    /// Whether the oldest segment, `generation`, may go.
    fn may_release(&self, generation: u64) -> bool {
        let window = self.window();
        !self.made.is_deleting()
            // A departing group is still being read from the log, and the records of an arriving one belong to no group yet.
            && !self.moves.is_any()
            // A start looks for a group that is gone until the node's record of it is deleted.
            && !self.moves.is_forgetting()
            && (0..self.groups.len()).all(|at| self.keeps(at, generation, window).is_none())
    }

    /// The groups that share the log.
    pub(super) fn visible(&self) -> impl Iterator<Item = &Group> {
        self.groups.iter().filter(|group| group.kind.is_visible())
    }

    /// The window that each group of this shard may keep.
    pub(super) fn window(&self) -> Window {
        let groups = self.visible().count().max(1) as u64;
        // Counted as in `index_bytes`.
        let slots = self.retention.index_bytes_max as u64 / SLOT_BYTES;
        // The unused ends of segments count towards the windows if the log could not hold both. The oldest segment and the open
        // one are only partly in them.
        let fits = self.writer.segments_max().saturating_sub(2) * self.writer.segment_capacity();
        Window { bytes: self.retention.bytes.min(fits) / groups, slots: slots / groups }
    }

    /// How long a group's log keeps its entries; `None` if it need not keep them for anybody.
    pub(crate) fn keep_of(&self, group: &Group) -> Option<Keep> {
        let is_kept = group.kind.is_visible() && !group.replica.is_witness() && !group.checkpoints.taken;
        is_kept.then(|| group.apply.keep.unwrap_or(self.made.maker.config.keep))
    }

    /// The group that takes up the most space in the log, and how many bytes.
    pub(super) fn largest(&self) -> Option<(GroupId, u64)> {
        self.visible().map(|group| (group.names.id, group.kept_bytes())).max_by_key(|(_, bytes)| *bytes)
    }

    /// The last slot of a group that the oldest segment has a record of; zero if there is none. A slot that is accepted but not
    /// chosen does not count if it was durably appended again later.
    pub(super) fn last_in(&self, group: &Group, generation: u64) -> Slot {
        let Some(highest) = self.index.highest_in(group.names.uid, generation) else { return Slot::ZERO };
        let chosen = group.replica.log().chosen();
        let moved = |slot| self.index.get(group.names.uid, slot).is_some_and(|place| place.generation > generation);
        let durable = group.durable == group.appended;
        let settled = highest <= chosen.0 || durable && (chosen.0 + 1..=highest).all(moved);
        Slot(if settled || is(Bug::UnchosenIsTrimmed) { highest.min(chosen.0) } else { highest })
    }

    /// The slot after which a group's log would begin if its oldest segment went and nothing was copied: that of the first
    /// newer, durable summary after which no slot is missing. `None` while there is no such summary.
    pub(super) fn begin_uncopied(&self, group: &Group, generation: u64) -> Option<Slot> {
        let last = group.gone.max(self.last_in(group, generation));
        group.anchors.first_from(last, generation, self.writer.durable_through()).map(|anchor| anchor.slot)
    }

    /// The slot after which a group's log begins without its oldest segment. `None` until that is durably recorded.
    pub(super) fn begin_without(&self, at: usize, generation: u64) -> Option<Slot> {
        let group = &self.groups[at];
        if group.kind == GroupKind::Gone || group.begins > generation {
            return Some(group.gone);
        }
        let to = self.begin_uncopied(group, generation)?;
        if to == group.gone || to > group.kept_to {
            return Some(to);
        }
        let old = self.last_old_copy(group, generation, to);
        let base = group.bases.first_from(old, generation, self.writer.durable_through()).map(|base| base.slot);
        Some(base.map_or(to, |base| base.min(to)))
    }

    /// All slots up to `to` were copied. Of these, the last one whose copy is itself in the oldest segment; if there is none,
    /// the last slot that is gone.
    fn last_old_copy(&self, group: &Group, generation: u64, to: Slot) -> Slot {
        if let Some(found) = group.old_copy.get().filter(|(of, up_to, _)| (*of, *up_to) == (generation, to)) {
            return found.2;
        }
        let is_old =
            |slot: &u64| self.index.get(group.names.uid, *slot).is_none_or(|place| place.generation <= generation);
        let last = (group.gone.0 + 1..=to.0).rev().find(is_old).map_or(group.gone, Slot);
        group.old_copy.set(Some((generation, to, last)));
        last
    }

    /// Why the oldest segment cannot go, as far as one group is concerned.
    pub(super) fn keeps(&self, at: usize, generation: u64, window: Window) -> Option<Keeps> {
        let group = &self.groups[at];
        if group.kind == GroupKind::Gone || group.begins > generation {
            return None;
        }
        if self.last_in(group, generation) > group.replica.log().chosen() {
            return Some(Keeps::Unchosen);
        }
        match self.begin_without(at, generation) {
            None => Some(Keeps::Summary),
            Some(begin) if begin == group.gone => None,
            Some(begin) => self.needs(at, group.anchor_at(begin).expect("it was just found"), window),
        }
    }

    /// Why a group's log must keep what it has up to an anchor.
    pub(super) fn needs(&self, at: usize, up_to: &Anchor, window: Window) -> Option<Keeps> {
        let (group, slot) = (&self.groups[at], up_to.slot);
        let of = &group.checkpoints;
        // A replica that needs what the log no longer has is given the newest checkpoint. If the log began after that one, the
        // replica would be stuck until there is a newer checkpoint, and none may come while it is stuck. Checkpoints on
        // demand are taken for that replica instead.
        let uncovered = of.is_periodic() && slot > of.slot();
        if (uncovered || slot > group.consumed()) && !is(Bug::MachinesAreForgotten) {
            return Some(Keeps::Machine);
        }
        // Without checkpoints, a replica can get entries that its state machine lacks only from the log. And voters that hold a
        // value but do not know that it is chosen may have to learn so from a witness, which keeps it while there is room.
        let has_machine = group.has_machine();
        let tells = group.replica.is_witness() && !self.writer.bytes_over_limit();
        let asked_for = has_machine && !of.taken && !is(Bug::SegmentsGoUnasked) || tells;
        if asked_for && slot > group.replica.low() {
            return Some(Keeps::Voter);
        }
        let hold_entries = self.checkpoints.policy.hold(self.writer.bytes_live());
        if slot > group.unpinned(hold_entries, self.served_from(group)) {
            return Some(Keeps::Reader);
        }
        self.is_promised(group, up_to, window).then_some(Keeps::Promise)
    }

    /// Whether a group has promised to keep something up to an anchor.
    fn is_promised(&self, group: &Group, up_to: &Anchor, window: Window) -> bool {
        if up_to.next_index <= group.first_index().max(group.trimmed) || is_any(AnyBug::PromisesToKeepAreIgnored) {
            return false;
        }
        let (newer_bytes, newer_slots) = (group.written - up_to.written, group.apply.slot.0 - up_to.slot.0);
        match self.keep_of(group) {
            None => false,
            Some(Keep::UntilTrimmed) => true,
            Some(Keep::Window) if is_any(AnyBug::WindowsCountNeighbours) => {
                self.writer.bytes_live() <= self.retention.bytes
            }
            Some(Keep::Window) => newer_bytes < window.bytes && newer_slots < window.slots,
        }
    }

    /// The slot after which peers that catch up from a checkpoint need a group's log: otherwise the log would begin too late by
    /// the time a large checkpoint has arrived. Such peers never cause proposals to be refused.
    fn served_from(&self, group: &Group) -> Option<Slot> {
        let has_room = self.checkpoints.policy.has_room(self.writer.bytes_live())
            && self.writer.starved().is_none()
            && self.index_bytes() <= self.retention.index_bytes_max;
        group.checkpoints.served_from(self.now_ns).filter(|_| has_room)
    }

    /// Makes sure that a log over its budget can be trimmed: has checkpoints taken, appends again what is accepted but not
    /// chosen in the oldest segment, and has everything else that must stay copied to the log's end.
    fn unpin_oldest(&mut self) {
        let Some(oldest) = self.writer.oldest().filter(|oldest| oldest.sealed) else { return };
        if !self.wants_disk_back() && !self.trim_is_ordered(oldest.generation) {
            return;
        }
        let window = self.window();
        let keeps: Vec<(u32, Keeps)> = (0..self.groups.len())
            .filter_map(|at| Some((at as u32, self.keeps(at, oldest.generation, window)?)))
            .collect();
        self.tell_what_keeps(&keeps);
        let mut stay = Vec::new();
        for (at, keeps) in &keeps {
            match keeps {
                Keeps::Machine if self.groups[*at as usize].checkpoints.is_periodic() => self.want_checkpoint(*at),
                Keeps::Unchosen => self.rewrite_unchosen(*at, oldest.generation),
                Keeps::Summary => {}
                Keeps::Machine | Keeps::Voter | Keeps::Reader | Keeps::Promise => stay.push(*at),
            }
        }
        if !stay.is_empty() && stay.len() == keeps.len() {
            self.begin_cleaning(oldest, &stay, window);
        }
    }

    /// Reports what keeps a full log from being trimmed.
    fn tell_what_keeps(&mut self, keeps: &[(u32, Keeps)]) {
        // Missing summaries do not count: they are written before long.
        let lasting = keeps.iter().find(|(_, keeps)| *keeps != Keeps::Summary);
        let Some((at, keeps)) = lasting.filter(|_| self.writer.bytes_over_limit()) else { return };
        if self.now_ns < self.checkpoints.log_full_again_ns {
            return;
        }
        self.checkpoints.log_full_again_ns = self.now_ns + LOG_FULL_AGAIN_NS;
        let group = &self.groups[*at as usize];
        let (group, why) = (group.names.id, keeps.text(group.checkpoints.is_periodic(), self.keep_of(group)));
        tracing::error!(group, why, "the log has wal_mib_max and cannot be trimmed: proposals are refused");
        self.tell_event(Event::LogFull { shard: self.shard.0, group, why: why.into() });
    }

    fn rewrite_unchosen(&mut self, at: u32, generation: u64) {
        let group = &mut self.groups[at as usize];
        let moved =
            |slot: Slot| self.index.get(group.names.uid, slot.0).is_none_or(|place| place.generation > generation);
        let log = group.replica.log();
        let old: Vec<Slot> = (log.chosen().0 + 1..=log.last().0).map(Slot).filter(|slot| !moved(*slot)).collect();
        // A record that is still being written is the value's newest place, and the index does not know it yet.
        let on_its_way = group.durable != group.appended;
        if group.checkpoints.rewritten_for == generation
            || old.is_empty()
            || on_its_way
            || self.writer.starved().is_some()
        {
            return;
        }
        mark(Mark::UnchosenRewritten);
        group.checkpoints.rewritten_for = generation;
        self.act(at, &[], |r, out| old.into_iter().for_each(|slot| r.append_again(slot, out)));
    }

    /// Entries of a group have gone; the first of them had the index `first_before`. Reports those that nobody has read, at
    /// most once an hour per group.
    fn note_unread(&mut self, at: u32, first_before: u64) {
        let now_ns = self.now_ns;
        let group = &self.groups[at as usize];
        let has_reader = group.has_machine();
        let is_window = self.keep_of(group) == Some(Keep::Window);
        let (first, end) = (first_before.max(group.unread.next).max(group.trimmed), group.first_index());
        let group = &mut self.groups[at as usize];
        if first < end && is_window && !has_reader {
            let lost = &mut group.unread.lost;
            *lost = if lost.1 == 0 { (first, end) } else { (lost.0.min(first), end) };
        }
        let Unread { lost: (first, end), told_ns, .. } = group.unread;
        if end > 0 && (told_ns == 0 || now_ns >= told_ns + UNREAD_AGAIN_NS) {
            (group.unread.lost, group.unread.told_ns) = ((0, 0), now_ns);
            let (id, last): (GroupId, u64) = (group.names.id, end - 1);
            tracing::warn!(
                group = id,
                first,
                last,
                "entries went that nobody has read here, since the log of this group keeps a window: `synod group keep` changes \
                 that"
            );
            self.tell_event(Event::EntriesUnread { group: id, first, last });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::started_with;

    #[test]
    fn the_more_groups_there_are_the_less_often_they_are_asked_what_they_need() {
        for groups in [1, 1000] {
            let mut shard = started_with(groups);
            let all = shard.groups.len() as u64;
            let mut look_at = |ns: u64| {
                shard.now_ns = ns;
                shard.look_through_log();
                shard.retention.looked.at_ns
            };
            let begin = 1 << 60;
            let rest = LOOK_NS * LOOK_IDLE_TIMES * LOOK_IDLE_TIMES * all;
            assert_eq!(look_at(begin), begin);
            assert_eq!(look_at(begin + rest - 1), begin, "{groups} groups are asked too soon");
            assert_eq!(look_at(begin + rest), begin + rest);
        }
    }
}
