//! Begins groups from checkpoints and at indexes, with rival restorers whose calls are lost or arrive late. The promises:
//!
//! - All replicas get the restored rows at their indexes, and nobody reads only some of them.
//! - No restore proceeds while only one of several replicas has the checkpoint.
//! - Request ids and the writer's epoch continue.

use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use synod::backup::{Beginning, Opening};
use synod::log::LogError;
use synod::simulation::{SimBackup, SimBinding, SimOutcome};
use synod::{Entries, GroupId, RequestId};

use super::cluster::Cluster;
use super::features::Feature;
use super::link::{Link, Pipe, receive};
use super::machine::Row;
use super::script::FENCED;

/// The rows of other callers are lower.
const FIRST_ROW: Row = 1 << 50;

#[derive(Clone, Copy, Debug)]
struct Backup {
    id: GroupId,
    uid: u128,
    /// The row at an index is this number plus the index.
    rows: Row,
    beginning: Beginning,
    opening: Opening,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Stage {
    Begin,
    Load,
    StartUpload(u64),
    Upload(u64, NonZeroU64, bool),
    Remember,
    Open,
    Check,
}

enum Waiting {
    Call(Stage, Receiver<SimOutcome>),
    Entries(Box<Pipe>),
}

struct Restorer {
    backup: Backup,
    waiting: Waiting,
    boots: Vec<u64>,
    /// The nodes that may have had the checkpoint.
    holders: BTreeSet<usize>,
}

#[derive(Default)]
pub(super) struct Restores {
    link: Link,
    restorers: Vec<Restorer>,
    /// The groups that have had their chance.
    seen: BTreeSet<u128>,
}

impl Restores {
    /// Tries to restore every other new group.
    pub(super) fn on_group(&mut self, cluster: &mut Cluster, id: GroupId, uid: u128) {
        if !self.seen.insert(uid) || cluster.below(2) == 0 || !cluster.uses(Feature::Restores) {
            return;
        }
        let first_index = 1 + cluster.below(4) * cluster.below(100);
        let has_checkpoint = first_index > 1 && !cluster.shared.lock().is_bare(id);
        let writer_epoch = if id == FENCED && cluster.allows(Feature::Fencing) { cluster.below(12) } else { 0 };
        let backup = Backup {
            id,
            uid,
            rows: FIRST_ROW + 1000 * self.seen.len() as u64,
            beginning: Beginning { token: 7, first_index, has_checkpoint },
            opening: Opening { next_index: first_index + 2 + cluster.below(60), writer_epoch, is_sealed: false },
        };
        for _ in 0..=cluster.below(2) {
            let boots = (0..cluster.nodes()).map(|node| cluster.boot(node)).collect();
            let waiting = backup.call(Stage::Begin, cluster, &mut self.link);
            self.restorers.push(Restorer { backup, waiting, boots, holders: BTreeSet::new() });
        }
    }

    /// Whether a write would probably keep the group from beginning.
    pub(super) fn is_beginning(&self, id: GroupId) -> bool {
        self.restorers.iter().any(|of| of.backup.id == id && matches!(of.waiting, Waiting::Call(Stage::Begin, _)))
    }

    pub(super) fn are_done(&self) -> bool {
        self.restorers.is_empty()
    }

    pub(super) fn step(&mut self, cluster: &mut Cluster) {
        self.link.deliver_late(cluster);
        self.restorers.retain_mut(|restorer| restorer.step(cluster, &mut self.link));
    }
}

impl Backup {
    fn entry(self, index: u64) -> [u8; 8] {
        (self.rows + index).to_le_bytes()
    }

    fn requests(self) -> impl Iterator<Item = (u64, RequestId, Entries)> {
        [1, self.opening.next_index - 1].into_iter().map(move |index| {
            // A key, since the horizon would refuse any other id that the restore has lost.
            let id = RequestId { client: (self.rows + index).into(), sequence: 1 }.remembered_for(Duration::ZERO);
            (index, id, Entries::one(&self.entry(index)).expect("it is small"))
        })
    }

    fn call(self, stage: Stage, cluster: &mut Cluster, link: &mut Link) -> Waiting {
        let calls = SimBackup(self.uid);
        let call = match stage {
            Stage::Begin => calls.begin(self.beginning),
            Stage::Load => calls.loaded(),
            Stage::StartUpload(upload) => calls.start_upload(upload),
            Stage::Upload(upload, offset, is_last) => {
                let data = Vec::from_iter((1..self.beginning.first_index).flat_map(|index| self.entry(index)));
                calls.upload(upload, offset, &data, is_last)
            }
            Stage::Remember => calls.remember(self.requests()),
            Stage::Open => calls.open(self.opening),
            Stage::Check => calls.state(),
        };
        Waiting::Call(stage, link.send_anywhere(cluster, self.id, call))
    }

    /// A retry that takes effect shows as a double write.
    fn retry_requests(self, cluster: &mut Cluster) {
        for (_, id, entries) in self.requests() {
            let (node, timeout_ns, binding) = (cluster.any_node(), cluster.failover_ns(), SimBinding::to(self.uid));
            let at = cluster.host_of(node, self.id);
            if cluster.runs(at) {
                cluster.with_shard(at, |shard| {
                    shard.submit_bound((self.id, &binding), Some(id), entries, timeout_ns, drop)
                });
            }
        }
    }
}

impl Restorer {
    /// Returns whether the restorer continues.
    fn step(&mut self, cluster: &mut Cluster, link: &mut Link) -> bool {
        let backup @ Backup { id, uid, beginning, opening, .. } = self.backup;
        self.holders.extend((0..cluster.nodes()).filter(|node| {
            let info = cluster.shard(cluster.host_of(*node, id)).and_then(|shard| shard.info(id));
            cluster.boot(*node) != self.boots[*node]
                || info.is_none_or(|info| info.checkpoint_index + 1 >= beginning.first_index)
        }));
        let (stage, outcome) = match &mut self.waiting {
            Waiting::Call(stage, outcome) => (*stage, receive(outcome)),
            Waiting::Entries(pipe) => {
                pipe.step(cluster, link);
                if pipe.writer.settled().is_some() {
                    self.waiting = backup.call(Stage::Load, cluster, link);
                }
                return true;
            }
        };
        let Some(outcome) = outcome else { return true };
        tracing::debug!(ms = cluster.now_ms(), id, ?stage, ?outcome, "a restore");
        if let Some(state) = outcome.state().filter(|state| !state.is_restoring) {
            assert!(state.bounds.writer_epoch >= opening.writer_epoch, "the writer's epoch goes back");
            backup.retry_requests(cluster);
            return false;
        }
        let next = match (stage, outcome.result().map(|result| result.map(NonZeroU64::new))) {
            (_, None) => stage,
            (_, Some(Err(LogError::NotFound))) | (Stage::Begin, Some(Err(LogError::Conflict(_)))) => return false,
            (Stage::Begin, Some(Ok(_))) => {
                let mut database = cluster.shared.lock();
                (1..beginning.first_index).for_each(|index| database.record((uid, index), &backup.entry(index)));
                database.restored.insert(uid, opening.next_index - 1);
                Stage::Load
            }
            // Rivals disturb each other's uploads, so they back off.
            (Stage::Load, Some(Ok(None))) if cluster.below(3) > 0 => Stage::Load,
            (Stage::Load, Some(Ok(None))) => Stage::StartUpload(cluster.below(u64::MAX)),
            (Stage::StartUpload(upload), Some(Ok(Some(offset)))) => Stage::Upload(upload, offset, false),
            (Stage::Upload(upload, ..), Some(Ok(Some(offset)))) => Stage::Upload(upload, offset, true),
            (Stage::StartUpload(_) | Stage::Upload(..), Some(Ok(None) | Err(LogError::Unavailable(_)))) => Stage::Load,
            (Stage::Load, Some(Ok(Some(next_index)))) if next_index.get() < opening.next_index => {
                let is_safe =
                    self.holders.len() > 1 || !beginning.has_checkpoint || cluster.allows(Feature::FewReplicas);
                assert!(is_safe, "only one replica has the checkpoint of group {id}");
                let mut writer = SimBackup(uid).writer(next_index.get(), 20 + cluster.below(60) as usize);
                (next_index.get()..opening.next_index)
                    .for_each(|index| drop(writer.append(None, &backup.entry(index))));
                self.waiting = Waiting::Entries(Pipe::new(id, cluster.any_node(), writer).into());
                return true;
            }
            (Stage::Load, Some(Err(LogError::Conflict(why)))) if why.contains("a simulated error") => Stage::Load,
            (Stage::Load, Some(Ok(_))) => Stage::Remember,
            (Stage::Remember, Some(Ok(_))) => Stage::Open,
            (Stage::Open, Some(Ok(_))) => Stage::Check,
            _ => panic!("{backup:?} fails in {stage:?}: {outcome:?}"),
        };
        self.waiting = backup.call(next, cluster, link);
        true
    }
}
