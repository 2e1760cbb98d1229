//! Pins: readers' claims that keep a suffix of a group's log from being trimmed.
//!
//! A reader's *cursor* is a pin that never expires, and is [shared](super::cursor_sharing) with the other replicas. A
//! *hold* is a client's pin, for example for an export: it is not persisted, has a short lease, and is dropped before
//! the WAL fills.
//!
//! Invariants:
//! - The log is trimmed only up to a cursor's durable position, so a restart never finds the cursor before the log's
//!   start. For a client's reader, that position may be durable on another replica, which sends it again.
//! - At most [`HOLDS_MAX`] of a group's pins are holds, and every hold expires.

use super::wal::Wal;
use super::wal::pressure::Pressure;
use crate::api::error::{Error, ErrorKind};
use crate::marks::{Mark, mark};
use crate::protocol::log_requests::{READER_NAME_BYTES_MAX, check_reader_name};
use crate::shard::context::{Context, Notice};
use crate::shard::group::Group;
use crate::shard::group::stored::Pin;

/// The limit on pins (readers' claims that prevent trimming) per group.
pub(crate) const PINS_MAX: usize = 64;
/// The limit on holds (clients' temporary pins) per group, so that read-only clients cannot crowd out named readers.
const HOLDS_MAX: usize = 16;
const HOLD_LEASE_NS_MAX: u64 = 60_000_000_000;

/// A step in updating a reader's cursor. The new position is persisted between `Hold` and `Advance`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CursorStep {
    /// Pin the log from this index, or from the previous position if that is lower.
    Hold(u64),
    /// The cursor's new position is durable: earlier entries may be trimmed.
    Advance(u64),
    /// Like `Advance`, for a client's reader: its cursors on the other replicas follow.
    AdvanceAll(u64),
    /// Delete this replica's own cursor.
    Drop,
    /// Delete the reader's cursors on all replicas.
    End,
}

impl Group {
    /// Sets or renews the pin `name`, given as (index, time to live in ns); `None` removes it.
    pub(super) fn set_pin(&mut self, name: String, pin: Option<(u64, u64)>, cx: &Context) -> Result<(), Error> {
        // A pin that is restored at startup may be older than the last truncation.
        let id = self.ids.id;
        let first_index = if cx.started { self.first_readable_index() } else { self.first_index() };
        let pins = &mut self.retention.pins.by_name;
        let Some((index, ttl_ns)) = pin else {
            pins.remove(&name);
            return Ok(());
        };
        if index < first_index {
            return Err(Error::new(
                ErrorKind::Trimmed,
                format!("the log of group {id} was trimmed: it begins at index {first_index}"),
            ));
        }
        if pins.get(&name).is_some_and(|pin| pin.until_ns.is_none()) {
            return Err(Error::new(
                ErrorKind::Conflict,
                format!("{name:?} is a reader with a permanent cursor: pin the log under another name"),
            ));
        }
        if name.len() > READER_NAME_BYTES_MAX || (pins.len() == PINS_MAX && !pins.contains_key(&name)) {
            return Err(too_many_pins());
        }
        let until_ns = Some(cx.now_ns.saturating_add(ttl_ns));
        pins.insert(name, Pin { index, until_ns, is_durable: true, is_hold: false });
        Ok(())
    }

    /// Performs one step of updating a reader's cursor.
    pub(super) fn step_cursor(&mut self, name: String, step: CursorStep) -> Result<(), Error> {
        let truncated = self.first_readable_index().min(self.apply.control().first_index());
        let id = self.ids.id;
        let pins = &mut self.retention.pins.by_name;
        match (step, pins.get_mut(&name)) {
            (_, Some(Pin { until_ns: Some(_), .. })) => {
                return Err(Error::new(
                    ErrorKind::Conflict,
                    format!(
                        "a program has pinned the log of group {id} under the name {name:?}: choose another for a reader"
                    ),
                ));
            }
            (CursorStep::Hold(index), _) if index.max(1) < truncated => {
                return Err(Error::new(
                    ErrorKind::Trimmed,
                    format!("the log of group {id} was truncated: it begins at index {truncated}"),
                ));
            }
            (CursorStep::Drop | CursorStep::End, _) => {
                pins.remove(&name);
            }
            (CursorStep::Advance(index) | CursorStep::AdvanceAll(index), Some(pin)) => {
                pin.index = index;
                pin.is_durable = true;
            }
            // The cursor was deleted between the `Hold` and `Advance` steps.
            (CursorStep::Advance(_) | CursorStep::AdvanceAll(_), None) => {}
            (CursorStep::Hold(index), Some(pin)) => pin.index = pin.index.min(index),
            (CursorStep::Hold(index), None) => {
                check_reader_name(&name).map_err(|why| Error::new(ErrorKind::Invalid, why))?;
                if pins.len() == PINS_MAX {
                    return Err(too_many_pins());
                }
                pins.insert(name, Pin { index, until_ns: None, is_durable: false, is_hold: false });
            }
        }
        Ok(())
    }

    /// Restores a reader's persisted cursor at startup.
    pub(super) fn restore_cursor(&mut self, name: String, index: u64) {
        self.retention.pins.by_name.insert(name, Pin { index, until_ns: None, is_durable: true, is_hold: false });
    }

    /// Advances the own cursors that a client has advanced on another replica. None moves back: updates of several
    /// replicas may cross, and the highest cursor applies.
    pub(super) fn follow_shared_cursors(&mut self) {
        let pins = &mut self.retention.pins;
        for (name, pin) in &mut pins.by_name {
            if pin.until_ns.is_none()
                && let Some(index) = pins.shared.index_for_all(name)
            {
                pin.index = pin.index.max(index);
            }
        }
    }

    /// The first index that a read may name. A truncation takes nothing from an archive, or from a reader that the
    /// leader had no cursor for.
    pub(crate) fn first_readable_index(&self) -> u64 {
        let pinned = self.pinned_indexes().chain(self.unarchived_index());
        pinned.fold(self.apply.control().first_index(), u64::min).max(self.first_index())
    }

    /// Why a pin forbids trimming the group's log before an index, if one does.
    pub(crate) fn pinned_below(&self, before: u64) -> Option<String> {
        let id = self.ids.id;
        let retention = &self.retention;
        let (name, pin) =
            retention.pins.by_name.iter().filter(|(_, pin)| pin.index < before).min_by_key(|(_, pin)| pin.index)?;
        let index = pin.index;
        if pin.is_hold {
            return Some(format!(
                "an export holds the log of group {id} from index {index} on: try again when it has ended"
            ));
        }
        let end = if pin.until_ns.is_some() { "unpin it" } else { "drop it (`synod reader drop`)" };
        let pinned = format!("a reader named {name:?} has pinned the log of group {id} from index {index} on");
        // A program may read at its own pace on each node, so the other replicas' cursor does not replace this one.
        if let Some(elsewhere) = retention.pins.shared.get(name).index.filter(|elsewhere| *elsewhere > index) {
            return Some(format!(
                "{pinned}. On another node it is at index {elsewhere}: let it read on this node too, {end}, or trim up \
                 to index {index}"
            ));
        }
        Some(format!("{pinned}: {end}, or trim up to there"))
    }

    /// The indexes from which readers need the log.
    pub(super) fn pinned_indexes(&self) -> impl Iterator<Item = u64> {
        let own = self.retention.pins.by_name.values().map(|pin| pin.index);
        own.chain(self.inherited_cursors().map(|(_, index)| index))
    }

    /// All readers of the group, each with its index.
    pub(crate) fn cursors(&self) -> impl Iterator<Item = (&str, u64)> {
        self.own_cursors().chain(self.inherited_cursors())
    }

    /// The shared cursors of the readers for which this replica has no cursor of its own.
    fn inherited_cursors(&self) -> impl Iterator<Item = (&str, u64)> {
        self.retention.pins.shared.readers().filter(|(name, _)| !self.has_own_cursor(name))
    }

    pub(super) fn has_own_cursor(&self, name: &str) -> bool {
        self.retention.pins.by_name.get(name).is_some_and(|pin| pin.until_ns.is_none())
    }

    /// Requests the deletion of the persisted cursors of a replica that is being deleted.
    pub(crate) fn forget_cursors(&self, cx: &mut Context) {
        if self.own_cursors().next().is_some() || !self.retention.pins.shared.is_empty() {
            cx.notices.push(Notice::ForgetCursors(self.ids.id, self.ids.uid));
        }
    }

    /// The cursors that were stored on this replica: (reader name, index), sorted by name.
    pub(crate) fn own_cursors(&self) -> impl Iterator<Item = (&str, u64)> {
        let pins = self.retention.pins.by_name.iter();
        pins.filter(|(_, pin)| pin.until_ns.is_none()).map(|(name, pin)| (&**name, pin.index))
    }

    /// Asserts that the trim from `first_before` removed no pinned entry.
    pub(super) fn assert_pins_intact(&self, first_before: u64) {
        let first_index = self.first_index();
        let lost = |index: u64| (first_before..first_index).contains(&index);
        assert!(
            !self.retention.pins.by_name.values().any(|pin| lost(pin.index)),
            "group {} is trimmed up to index {first_index}, past a reader that has pinned it",
            self.ids.id
        );
    }

    /// Whether this replica has persisted a cursor for each of these readers.
    pub(crate) fn has_cursors(&self, readers: &[(String, u64)]) -> bool {
        readers.iter().all(|(name, _)| self.retention.pins.by_name.get(name).is_some_and(|pin| pin.is_durable))
    }

    /// Whether the persisted cursor of a reader is missing, or before this index.
    pub(crate) fn cursor_is_behind(&self, name: &str, index: u64) -> bool {
        self.retention.pins.by_name.get(name).is_none_or(|pin| !pin.is_durable || pin.index < index)
    }
}

/// Sets or renews a client's temporary pin from `index`, or the log's start if later. A lease of 0 releases it.
pub(crate) fn hold(
    group: &mut Group,
    id: u64,
    index: u64,
    lease_ns: u64,
    cx: &Context,
    wal: &Wal,
) -> Result<(), String> {
    // Cannot collide: reader names have no control characters.
    let name = format!("\0{id:x}");
    let has_room = has_room_for_holds(wal);
    let until_ns = Some(cx.now_ns + lease_ns.min(HOLD_LEASE_NS_MAX));
    let index = index.max(group.first_readable_index());
    let pins = &mut group.retention.pins.by_name;
    pins.remove(&name);
    if lease_ns == 0 {
        return Ok(());
    }
    if !has_room {
        return Err("its WAL or disk is nearly full: raise `wal_mib_max`, or free disk space".into());
    }
    if pins.len() == PINS_MAX || pins.values().filter(|pin| pin.is_hold).count() == HOLDS_MAX {
        return Err(format!("too many readers hold the log of group {}", group.ids.id));
    }
    pins.insert(name, Pin { index, until_ns, is_durable: true, is_hold: true });
    debug_assert!(pins.values().filter(|pin| pin.is_hold).count() <= HOLDS_MAX);
    Ok(())
}

/// Whether the WAL is well below the limits at which proposals are rejected.
pub(super) fn has_room_for_holds(wal: &Wal) -> bool {
    wal.pressure() < Pressure::High
}

/// Removes expired pins, and all holds (clients' temporary pins) if the WAL is nearly full.
pub(crate) fn expire_pins(group: &mut Group, cx: &Context, wal: &Wal) {
    if group.retention.pins.by_name.is_empty() {
        return;
    }
    let id = group.ids.id;
    let has_room = has_room_for_holds(wal);
    group.retention.pins.by_name.retain(|name, pin| {
        let is_valid = pin.until_ns.is_none_or(|until_ns| until_ns > cx.now_ns);
        if pin.is_hold {
            debug_assert!(pin.until_ns.is_some(), "every hold expires");
            return is_valid && has_room;
        }
        if !is_valid {
            mark(Mark::PinExpired);
            let index = pin.index;
            tracing::warn!(group = id, name, index, "a reader's pin expired because it was not renewed");
        }
        is_valid
    });
}

/// The lowest pinned index, the number of pins, and the seconds until the first pin expires (0 if none does).
pub(crate) fn pin_stats(group: &Group, cx: &Context) -> (u64, u64, u64) {
    let until_ns = group.retention.pins.by_name.values().filter_map(|pin| pin.until_ns).min().unwrap_or(0);
    let left = until_ns.saturating_sub(cx.now_ns).div_ceil(1_000_000_000);
    (group.pinned_indexes().min().unwrap_or(0), group.pinned_indexes().count() as u64, left)
}

fn too_many_pins() -> Error {
    Error::new(
        ErrorKind::Invalid,
        format!(
            "at most {PINS_MAX} readers can pin a group's log, with names of at most {READER_NAME_BYTES_MAX} bytes: unpin one \
         that is no longer used"
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::Shard;
    use crate::shard::tests::started_with;
    use crate::state::group_idx::GroupIdx;

    fn update(shard: &mut Shard, name: &str, step: CursorStep) -> Result<u128, String> {
        shard.update_cursor(1, &Default::default(), name.into(), step).map_err(|error| error.to_string())
    }

    fn cursors(shard: &Shard) -> Vec<(&str, u64)> {
        shard.groups[GroupIdx::new(0)].cursors().collect()
    }

    fn hold(shard: &mut Shard, id: u64, index: u64, lease_ns: u64) -> Result<(), String> {
        super::hold(&mut shard.groups[GroupIdx::new(0)], id, index, lease_ns, &shard.cx, &shard.storage.wal)
    }

    fn stats(shard: &Shard) -> (u64, u64, u64) {
        pin_stats(&shard.groups[GroupIdx::new(0)], &shard.cx)
    }

    #[test]
    fn the_log_is_pinned_at_the_durable_cursor() {
        let mut shard = started_with(1);
        assert!(update(&mut shard, "reader", CursorStep::Hold(5)).is_ok());
        assert_eq!(cursors(&shard), [("reader", 5)]);
        assert!(update(&mut shard, "reader", CursorStep::Hold(9)).is_ok());
        assert_eq!(cursors(&shard), [("reader", 5)], "a restart would still find the cursor there");
        assert!(update(&mut shard, "reader", CursorStep::Advance(9)).is_ok());
        assert_eq!(cursors(&shard), [("reader", 9)]);
        assert!(update(&mut shard, "reader", CursorStep::Hold(7)).is_ok());
        assert_eq!(cursors(&shard), [("reader", 7)], "moving back takes effect at once");
        shard.cx.now_ns = u64::MAX;
        expire_pins(&mut shard.groups[GroupIdx::new(0)], &shard.cx, &shard.storage.wal);
        assert_eq!(stats(&shard), (7, 1, 0), "a cursor never expires");
        assert!(update(&mut shard, "reader", CursorStep::Drop).is_ok());
        assert!(update(&mut shard, "reader", CursorStep::Advance(11)).is_ok());
        assert_eq!(cursors(&shard), [], "the cursor was dropped while being persisted");
    }

    #[test]
    fn a_hold_ends_with_its_lease_and_leaves_room_for_readers() {
        let mut shard = started_with(1);
        hold(&mut shard, 7, 0, u64::MAX).unwrap();
        assert_eq!(stats(&shard), (1, 1, 60), "from the log's beginning, for a minute at most");
        hold(&mut shard, 7, 5, 2_000_000_000).unwrap();
        assert_eq!((stats(&shard), cursors(&shard)), ((5, 1, 2), vec![]));
        assert!(shard.groups[GroupIdx::new(0)].pinned_below(6).unwrap().contains("an export holds"));
        hold(&mut shard, 7, 5, 0).unwrap();
        assert_eq!(stats(&shard).1, 0);
        (0..HOLDS_MAX as u64).for_each(|id| hold(&mut shard, id, 5, 1_000).unwrap());
        assert!(hold(&mut shard, 99, 5, 1_000).unwrap_err().contains("too many"));
        update(&mut shard, "reader", CursorStep::Hold(9)).unwrap();
        shard.cx.now_ns += 1_000;
        expire_pins(&mut shard.groups[GroupIdx::new(0)], &shard.cx, &shard.storage.wal);
        assert_eq!(stats(&shard), (9, 1, 0));
    }

    #[test]
    fn cursors_and_pins_cannot_share_a_name() {
        let mut shard = started_with(1);
        shard.pin(1, "pinned".into(), Some((5, 1_000))).unwrap();
        for step in [CursorStep::Hold(5), CursorStep::Drop] {
            assert!(update(&mut shard, "pinned", step).unwrap_err().contains("choose another"));
        }
        update(&mut shard, "reader", CursorStep::Hold(5)).unwrap();
        assert!(shard.pin(1, "reader".into(), Some((9, 1_000))).unwrap_err().to_string().contains("another name"));
        assert_eq!(cursors(&shard), [("reader", 5)]);
        assert!(update(&mut shard, "two\nlines", CursorStep::Hold(5)).unwrap_err().contains("line breaks"));
        assert!(
            shard
                .update_cursor(2, &Default::default(), "reader".into(), CursorStep::Hold(5))
                .unwrap_err()
                .to_string()
                .contains("no group 2")
        );
        for number in 2..PINS_MAX {
            update(&mut shard, &number.to_string(), CursorStep::Hold(5)).unwrap();
        }
        assert!(update(&mut shard, "one too many", CursorStep::Hold(5)).unwrap_err().contains("at most 64"));
    }

    #[test]
    fn a_restart_restores_cursors_except_those_of_an_earlier_group() {
        let mut shard = started_with(1);
        let uid = update(&mut shard, "reader", CursorStep::Hold(5)).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let pins = crate::data_dir::pins::Pins::open(dir.path());
        pins.persist_cursors([(1, uid, "reader", Some(5)), (1, uid ^ 1 << 64, "of another", Some(6))]).unwrap();
        let mut shard = started_with(1);
        shard.restore_pins(pins.all());
        assert_eq!(cursors(&shard), [("reader", 5)]);
    }
}
