//! Limits the slots that are proposed while their WAL frame cannot start, and whose Accepts are sent ahead of it.
//!
//! Invariant: the followers choose such slots without the leader's disk, so only a quota per frame keeps the leader's
//! open frames from growing while that disk is stalled.

use synod_wal::record::record_bytes;

/// A pass costs a message to every follower, so it comes no sooner than this after the last pass or frame start. The
/// replicas' CPUs are then also free while their writes begin.
const PASS_EVERY_NS: u64 = 500_000;
/// No pass begins once the light groups have added this many bytes since the last frame started.
const LIGHT_QUOTA_BYTES: usize = super::sharing::QUANTUM_BYTES;

#[derive(Default, Debug)]
pub(super) struct Overtaking {
    /// The bytes that were proposed since the last frame started.
    light_bytes: usize,
    bulk_bytes: usize,
    next_pass_ns: u64,
    /// Proposals wait for the next pass, so the shard must wake for it.
    is_awaited: bool,
}

impl Overtaking {
    pub(super) fn bulk_bytes(&self) -> usize {
        self.bulk_bytes
    }

    /// Whether a pass begins now, given whether any proposals could use one.
    pub(super) fn begin_pass(&mut self, is_wanted: bool, now_ns: u64) -> bool {
        let is_wanted = is_wanted && self.light_bytes < LIGHT_QUOTA_BYTES;
        self.is_awaited = is_wanted && now_ns < self.next_pass_ns;
        let begins = is_wanted && !self.is_awaited;
        if begins {
            self.next_pass_ns = now_ns + PASS_EVERY_NS;
        }
        begins
    }

    /// When the pass for which proposals wait is due.
    pub(super) fn due_ns(&self) -> Option<u64> {
        self.is_awaited.then_some(self.next_pass_ns)
    }

    pub(super) fn on_proposed(&mut self, bytes: usize, is_bulk: bool) {
        if is_bulk {
            self.bulk_bytes += bytes;
        } else {
            self.light_bytes += record_bytes(bytes);
        }
    }

    pub(super) fn on_frame_started(&mut self, now_ns: u64) {
        *self = Self { next_pass_ns: now_ns + PASS_EVERY_NS, ..Self::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_keeps_its_distance_from_the_last_pass_and_frame() {
        let overtaking = &mut Overtaking::default();
        assert!(overtaking.begin_pass(true, 1000));
        assert_eq!(overtaking.due_ns(), None);
        assert!(!overtaking.begin_pass(true, 2000));
        assert_eq!(overtaking.due_ns(), Some(1000 + PASS_EVERY_NS));
        assert!(!overtaking.begin_pass(false, 3000));
        assert_eq!(overtaking.due_ns(), None);
        overtaking.on_frame_started(4000);
        assert!(!overtaking.begin_pass(true, 4000));
        assert_eq!(overtaking.due_ns(), Some(4000 + PASS_EVERY_NS));
        assert!(overtaking.begin_pass(true, 4000 + PASS_EVERY_NS));
    }

    #[test]
    fn light_groups_stop_at_their_quota_until_a_frame_starts() {
        let overtaking = &mut Overtaking::default();
        let passes = (1..).map_while(|step| {
            overtaking.begin_pass(true, step * PASS_EVERY_NS).then(|| overtaking.on_proposed(16 << 10, false))
        });
        assert_eq!((passes.count(), overtaking.due_ns()), (4, None));
        overtaking.on_frame_started(9 * PASS_EVERY_NS);
        assert!(overtaking.begin_pass(true, 10 * PASS_EVERY_NS));
    }
}
