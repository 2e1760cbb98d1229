//! Detects that this shard's disk is much slower than the disks of its peers.
//!
//! The leader's WAL paces its batches, so a slow disk limits the leader's throughput even if the followers form a
//! quorum by themselves. Each shard reports its sync time in its heartbeats, and judges only its own disk. The
//! verdict is relative: if all disks are slow, another leader would not help.

use std::time::Duration;

use crate::clock::time_text;
use crate::codec::wire::condition::DiskSpeed;
use crate::shard::context::Context;
use crate::shard::context::events::Event;
use crate::shard::group::Group;
use crate::shard::leadership::Leadership;
use crate::shard::leadership::elections::ELECTION_NS;
use crate::shard::peers::Peers;
use crate::shard::storage::Storage;
use crate::shard::storage::wal::ledger::Purpose;

/// A disk that syncs faster than this never counts as slow.
const FLOOR_US: u64 = 20_000;
/// A disk is slow above this many times the peers' sync time, and above `FLOOR_US`. It recovers at half that limit.
const FACTOR: u64 = 4;
/// How long a disk must be suspect before it counts as slow.
const CONFIRM_NS: u64 = 2_000_000_000;
/// How often the disk is evaluated, and how often an idle WAL is probed while a disk is suspect.
const EVALUATE_NS: u64 = 100_000_000;
/// How often an idle WAL on a slow disk is probed, to detect recovery without traffic.
const PROBE_SLOW_NS: u64 = 1_000_000_000;
/// The typical sync time is the mean of this many samples, excluding the slowest eighth.
const SAMPLES: usize = 16;
/// The most that slow disks add to an election timeout.
const ALLOWANCE_NS_MAX: u64 = 2_000_000_000;

// Probes must displace a burst of slow samples before the disk is declared slow.
const _: () = assert!(SAMPLES as u64 * EVALUATE_NS < CONFIRM_NS);

/// The slow disk detector: recent WAL sync times and the resulting verdict.
#[derive(Debug, Default)]
pub(crate) struct SlowDiskDetector {
    samples_us: [u32; SAMPLES],
    count: usize,
    /// The WAL frame of the latest sample.
    sampled_frame: u64,
    /// When that frame became durable.
    sampled_ns: u64,
    typical_us: u32,
    /// The mean of the same samples, each weighted by its duration. A throttled disk that is busy all the time completes
    /// most writes at once, so its plain mean would make a peer's equal disk look slow.
    reported_us: u32,
    /// The peers' median sync time at the latest evaluation.
    peers_us: u32,
    speed: DiskSpeed,
    speed_since_ns: u64,
    due_ns: u64,
}

impl SlowDiskDetector {
    pub(super) fn speed(&self) -> DiskSpeed {
        self.speed
    }

    pub(super) fn reported_us(&self) -> u32 {
        self.reported_us
    }

    /// Records a WAL frame's sync time, once per frame.
    fn sample(&mut self, sequence: u64, took_ns: u64, now_ns: u64) {
        if sequence != self.sampled_frame {
            self.sampled_frame = sequence;
            self.sampled_ns = now_ns;
            self.samples_us[self.count % SAMPLES] = u32::try_from(took_ns / 1000).unwrap_or(u32::MAX);
            self.count += 1;
        }
    }

    /// Updates whether the disk counts as slow. `peers_us` is `None` while no peer reports a sync time.
    fn evaluate(&mut self, peers_us: Option<u32>, now_ns: u64) {
        let mut sorted = self.samples_us;
        let count = self.count.min(SAMPLES);
        sorted[..count].sort_unstable();
        let fastest = &sorted[..count - count / 8];
        let sum: u64 = fastest.iter().copied().map(u64::from).sum();
        let own_us = sum.checked_div(fastest.len() as u64).map_or(0, |mean| mean.max(1));
        self.typical_us = own_us as u32;
        let squares: u128 = fastest.iter().map(|us| u128::from(*us).pow(2)).sum();
        self.reported_us = self.typical_us.max((squares / u128::from(sum.max(1))) as u32);
        self.peers_us = peers_us.unwrap_or(self.peers_us);
        let limit_us = FLOOR_US.max(FACTOR * u64::from(self.peers_us));
        let speed = match self.speed {
            DiskSpeed::Slow if 2 * own_us > limit_us => DiskSpeed::Slow,
            _ if own_us <= limit_us || peers_us.is_none() => DiskSpeed::Normal,
            DiskSpeed::Suspect if now_ns >= self.speed_since_ns + CONFIRM_NS => DiskSpeed::Slow,
            _ => DiskSpeed::Suspect,
        };
        if speed != self.speed {
            self.speed = speed;
            self.speed_since_ns = now_ns;
        }
    }

    /// Whether the WAL has been idle for so long that the sync time samples are stale.
    fn wants_probe(&self, is_peer_suspect: bool, now_ns: u64) -> bool {
        let latest_us = u64::from(self.samples_us[(self.count + SAMPLES - 1) % SAMPLES]);
        match self.speed {
            DiskSpeed::Normal if !is_peer_suspect => false,
            DiskSpeed::Slow if 2 * latest_us > FLOOR_US => now_ns >= self.sampled_ns + PROBE_SLOW_NS,
            _ => now_ns >= self.sampled_ns + EVALUATE_NS / 2,
        }
    }

    /// Whether a disk with this sync time is clearly faster than this one.
    pub(super) fn is_outpaced_by(&self, sync_us: u32) -> bool {
        let is_faster = FACTOR / 2 * u64::from(sync_us) < u64::from(self.typical_us);
        sync_us > 0 && is_faster
    }
}

impl Leadership {
    /// If this shard's disk is slow: its typical sync time, and that of the peers.
    pub(crate) fn slow_disk(&self) -> Option<(Duration, Duration)> {
        let disk = &self.transfers.disk;
        let time = |us: u32| Duration::from_micros(us.into());
        if disk.speed == DiskSpeed::Slow { Some((time(disk.typical_us), time(disk.peers_us))) } else { None }
    }

    /// The time to add to a group's election timeout for slow disks. Phase 1 needs a local write and then one at a
    /// quorum, and each may queue behind an earlier write.
    pub(crate) fn election_sync_ns(&self, group: &Group, peers: &Peers) -> u64 {
        // Four syncs, converted to nanoseconds, less the time that the shortest election timeout allows anyway.
        let allowance_ns =
            |sync_us: u32| (4000 * u64::from(sync_us)).saturating_sub(ELECTION_NS.start).min(ALLOWANCE_NS_MAX);
        let own_ns = allowance_ns(self.transfers.disk.typical_us);
        if peers.iter().all(|peer| allowance_ns(peer.fitness.sync_us()) <= own_ns) {
            return own_ns;
        }
        let replica = &group.replica;
        let voters = replica.members().iter().filter_map(|member| Some(&peers[peers.peer_of(group, *member)?]));
        let mut times_us: Vec<u32> = voters.filter(|peer| peer.is_up()).map(|peer| peer.fitness.sync_us()).collect();
        times_us.sort_unstable();
        let quorum_us = times_us.into_iter().take(replica.quorums().phase_1.saturating_sub(1)).next_back();
        own_ns.max(quorum_us.map_or(0, allowance_ns))
    }

    /// Samples, evaluates and probes the disk. Called once per event loop turn.
    pub(crate) fn watch_disk(&mut self, cx: &Context, peers: &Peers, storage: &mut Storage) {
        let now_ns = cx.now_ns;
        let sequence = storage.wal.writer().durable_through();
        if sequence > storage.wal.recovered_end() {
            self.transfers.disk.sample(sequence, self.elections.sync_ns, now_ns);
        }
        if now_ns < self.transfers.disk.due_ns || !cx.started {
            return;
        }
        // Slightly early, so that an idle shard skips no tick.
        self.transfers.disk.due_ns = now_ns + EVALUATE_NS * 3 / 4;
        // A witness writes no payloads, so its sync times are not comparable.
        let full_replicas = peers.iter().filter(|peer| peer.is_up() && !cx.config.is_witness(peer.node));
        let mut times_us: Vec<u32> =
            full_replicas.map(|peer| peer.fitness.sync_us()).filter(|sync_us| *sync_us > 0).collect();
        times_us.sort_unstable();
        let median_us = times_us.get(times_us.len().saturating_sub(1) / 2).copied();
        let was_slow = self.slow_disk().is_some();
        self.transfers.disk.evaluate(median_us, now_ns);
        self.report_disk(was_slow, cx);

        let is_peer_suspect = peers.iter().any(|peer| peer.is_up() && peer.fitness.disk() == DiskSpeed::Suspect);
        let is_idle = storage.wal.frames().is_idle();
        let grant = storage.wal.grant(Purpose::Backfill, || 0);
        if let Some(grant) = grant
            && is_idle
            && !cx.stopping
            && self.transfers.disk.wants_probe(is_peer_suspect, now_ns)
        {
            storage.wal.probe_disk(&grant);
        }
    }

    fn report_disk(&self, was_slow: bool, cx: &Context) {
        let shard = cx.shard;
        match self.slow_disk() {
            Some((own, peers)) if !was_slow => {
                tracing::warn!(
                    shard,
                    dir = %cx.config.wal_disk(cx.shard).display(),
                    "this node's disk is slow: a sync takes {}, and {} on other nodes. They lead its groups until it recovers",
                    time_text(own),
                    time_text(peers)
                );
                cx.emit_event(Event::DiskSlow { shard });
            }
            None if was_slow => {
                tracing::info!(shard, "this node's disk is no longer slower than those of other nodes");
                cx.emit_event(Event::DiskRecovered { shard });
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// One write and one verdict every 100 ms; the sync times repeat.
    fn run(detector: &mut SlowDiskDetector, steps: usize, syncs_ms: &[u64], peers_ms: u32) -> DiskSpeed {
        for sync_ms in syncs_ms.iter().cycle().take(steps) {
            let (sequence, now_ns) = (detector.sampled_frame + 1, detector.sampled_ns + EVALUATE_NS);
            detector.sample(sequence, sync_ms * MS, now_ns);
            detector.evaluate(Some(peers_ms * 1000), now_ns);
        }
        detector.speed
    }

    #[test]
    fn a_disk_is_slow_only_if_it_stays_far_behind_its_peers() {
        let verdict = |syncs_ms: &[u64], peers_ms| run(&mut SlowDiskDetector::default(), 100, syncs_ms, peers_ms);
        assert_eq!(verdict(&[200], 1), DiskSpeed::Slow);
        assert_eq!(verdict(&[1, 200, 1], 1), DiskSpeed::Slow, "every third sync stalls");
        assert_eq!(verdict(&[200], 100), DiskSpeed::Normal, "all disks are slow");
        assert_eq!(verdict(&[15], 1), DiskSpeed::Normal, "slower, but fast enough");
        assert_eq!(verdict(&[1, 1, 1, 1, 1, 1, 1, 1, 1, 400], 1), DiskSpeed::Normal, "rare outliers");
    }

    #[test]
    fn a_burst_passes_and_a_verdict_outlasts_small_changes() {
        let mut detector = SlowDiskDetector::default();
        run(&mut detector, 20, &[1], 1);
        assert_eq!(run(&mut detector, 5, &[400], 1), DiskSpeed::Suspect);
        assert!((0..30).all(|_| run(&mut detector, 1, &[1], 1) != DiskSpeed::Slow));
        assert_eq!(run(&mut detector, 40, &[25], 1), DiskSpeed::Slow);
        assert_eq!(run(&mut detector, 40, &[15], 1), DiskSpeed::Slow);
        assert_eq!(run(&mut detector, 16, &[5], 1), DiskSpeed::Normal);
    }
}
