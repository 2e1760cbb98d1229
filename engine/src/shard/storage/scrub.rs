//! The scrub: reads the WAL's live records in the background, so that damage is repaired while good copies exist.
//!
//! Invariants: at most one read is in flight, and only of durable records.

use synod_core::Slot;
use synod_wal::PAGE_BYTES;

use super::wal::Wal;
use super::wal::disk_reads::ReadPurpose;
use super::wal::position::WalPosition;
use crate::shard::context::Context;
use crate::shard::groups::Groups;

/// The size of one read.
const READ_BYTES: u64 = 256 << 10;
/// A pass counts as at least this many bytes, so that a small WAL is not read all the time.
const PASS_BYTES_MIN: u64 = 16 << 20;
/// Unused capacity under the rate limit accumulates for as long as an idle shard waits between ticks.
const BURST_NS: u64 = 100_000_000;
/// The limit on slots and groups that one step visits.
const VISITS_MAX: usize = 1024;

#[derive(Default)]
pub(crate) struct Scrub {
    pass: Option<Pass>,
    /// When the rate limit allows the next read; 0 before the first tick.
    due_ns: u64,
    is_reading: bool,
}

/// One pass over all groups.
struct Pass {
    /// The WAL's last frame when the pass began. The pass waits until that frame is durable.
    last_frame: u64,
    /// The end of that frame. Later records may not be durable, and are left to the next pass.
    end: WalPosition,
    group: usize,
    slot: Slot,
    /// The group's applied slot when the pass reached it. The scrub would never catch up with a busy group.
    last_slot: Option<Slot>,
    bytes: u64,
}

impl Scrub {
    pub(super) fn is_reading(&self) -> bool {
        self.is_reading
    }

    fn charge(&mut self, bytes: u64, cx: &Context) {
        let ns = bytes * 1_000_000_000 / (cx.config.scrub_mib_per_second << 20);
        self.due_ns = self.due_ns.max(cx.now_ns.saturating_sub(BURST_NS)) + ns;
    }
}

impl Scrub {
    /// Reads the next records, if the rate limit allows. A failed read starts their repair, like any other read.
    pub(crate) fn step_scrub(&mut self, cx: &mut Context, groups: &Groups, wal: &mut Wal) {
        let end = wal.end();
        let writer = wal.writer();
        let index = wal.index();
        let is_off = cx.config.scrub_mib_per_second == 0 || cx.stopping;
        if is_off || self.is_reading || cx.now_ns < self.due_ns {
            return;
        }
        if self.due_ns == 0 {
            // Recovery has just read everything.
            return self.charge(PASS_BYTES_MIN, cx);
        }
        let pass = self.pass.get_or_insert_with(|| Pass {
            last_frame: writer.next_sequence() - 1,
            end,
            group: 0,
            slot: Slot::ZERO,
            last_slot: None,
            bytes: 0,
        });
        if writer.durable_through() < pass.last_frame {
            return;
        }
        let mut locations = Vec::new();
        let mut bytes = 0;
        let mut visits = 0;
        while pass.group < groups.len() && bytes < READ_BYTES && visits < VISITS_MAX {
            let group = &groups[groups.index_at(pass.group)];
            let slot = pass.slot.max(group.retention.reclaimed_to);
            visits += 1;
            let value = index.get(group.ids.uid, slot.0).map(|location| location.record());
            if group.is_vacant() || slot > *pass.last_slot.get_or_insert(group.apply.slot) {
                pass.group += 1;
                pass.slot = Slot::ZERO;
                pass.last_slot = None;
                continue;
            }
            let states = [&group.retention.anchors, &group.retention.bases].map(|anchors| anchors.at(slot));
            let records = value.into_iter().chain(states.into_iter().flatten().map(|anchor| anchor.location));
            for location in records.filter(|location| WalPosition::start_of(*location) < pass.end) {
                bytes += u64::from(location.bytes).max(PAGE_BYTES as u64);
                cx.counters.damage.wal.scrubbed_bytes += u64::from(location.bytes);
                locations.push(location);
            }
            pass.slot = wal.next_stored(group, slot.next());
        }
        pass.bytes += bytes;
        if pass.group >= groups.len() {
            bytes += PASS_BYTES_MIN.saturating_sub(pass.bytes);
            self.pass = None;
        }
        self.charge(bytes, cx);
        if !locations.is_empty() {
            self.is_reading = true;
            wal.read_disk(locations, ReadPurpose::Scrub);
        }
    }

    pub(super) fn on_scrub_read(&mut self, cx: &mut Context, groups: &Groups, wal: &mut Wal) {
        self.is_reading = false;
        self.step_scrub(cx, groups, wal);
    }
}
