//! Backups: takes [dumps](crate::machine::dump) of all groups at one moment, and streams them from their replicas.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use synod::{GroupId, NodeId};

use super::holds::Hold;
use super::requests::{self, Query, Request};
use super::{Cluster, random};
use crate::machine::dump::{Dump, Summary, cut};
use crate::machine::two_phase::TransactionId;
use crate::resp::Error;
use crate::store::reclaim;

/// How long writes are paused at first, so that all groups quiesce. Later attempts allow for slow disks and links.
const HOLD_MIN: Duration = Duration::from_millis(25);
const HOLD_MAX: Duration = Duration::from_secs(2);
/// The pause doubles after this many attempts.
const ATTEMPTS_PER_HOLD: u32 = 4;
const CUT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the dumps of an idle backup are kept.
const DUMP_LIFE: Duration = Duration::from_secs(60);

type DumpsOfBackup = (Instant, HashMap<GroupId, Dump>);

/// This node's dumps by backup id, with each backup's last activity.
#[derive(Default)]
pub(super) struct Dumps(Mutex<HashMap<u64, DumpsOfBackup>>);

impl Dumps {
    fn all(&self) -> MutexGuard<'_, HashMap<u64, DumpsOfBackup>> {
        self.0.lock().expect("no holder panics")
    }

    pub(super) fn add(&self, backup: u64, group: GroupId, dump: Dump) {
        self.all().entry(backup).or_insert_with(|| (Instant::now(), HashMap::new())).1.insert(group, dump);
    }

    pub(super) fn keep(&self, backup: u64, keeps: bool) {
        if keeps {
            self.all().entry(backup).and_modify(|(used, _)| *used = Instant::now());
        } else if let Some(dumps) = self.all().remove(&backup) {
            reclaim::discard(usize::MAX, dumps);
        }
    }

    pub(super) fn sweep(&self) {
        let is_abandoned = |_: &u64, (used, _): &mut DumpsOfBackup| used.elapsed() > DUMP_LIFE;
        for dumps in self.all().extract_if(is_abandoned) {
            reclaim::discard(usize::MAX, dumps);
        }
    }

    pub(super) fn next_chunk(&self, backup: u64, group: GroupId, undo: &[TransactionId]) -> Result<Vec<u8>, Error> {
        let taken = self.all().get_mut(&backup).and_then(|(_, dumps)| dumps.remove(&group));
        let mut dump = taken.ok_or(Error::new("ERR a node has restarted, or the backup has paused for a minute"))?;
        dump.undo(undo);
        let chunk = dump.next_chunk();
        self.add(backup, group, dump);
        Ok(chunk)
    }
}

/// One dump per group. Dropping the backup frees the dumps.
pub(crate) struct Backup {
    cluster: Arc<Cluster>,
    id: u64,
    /// The groups left to read, each with the node that has its dump and the transactions to roll back.
    unread: VecDeque<(GroupId, NodeId, Vec<TransactionId>)>,
    pub(crate) keys: u64,
}

impl Backup {
    async fn dump_all(cluster: &Arc<Cluster>) -> Result<(Self, Vec<Summary>), Error> {
        let mut backup = Self { cluster: Arc::clone(cluster), id: random(), unread: VecDeque::new(), keys: 0 };
        let dump = |group| {
            requests::query_among(cluster, group, Query::Dump { backup: backup.id }, move || {
                cluster.topology.replicas(group)
            })
        };
        let mut summaries = Vec::new();
        for (group, dumped) in (1..).zip(join_all((1..=cluster.groups()).map(dump).collect::<Vec<_>>()).await) {
            let (node, summary): (NodeId, Summary) = dumped?;
            backup.unread.push_back((group, node, Vec::new()));
            backup.keys += summary.keys;
            summaries.push(summary);
        }
        Ok((backup, summaries))
    }

    /// Dumps all groups repeatedly, until the dumps form a consistent cut or `time` has passed.
    async fn find_cut(cluster: &Arc<Cluster>, time: Duration) -> Result<Option<Self>, Error> {
        let begin = Instant::now();
        let mut earlier = Vec::new();
        while earlier.is_empty() || begin.elapsed() < time {
            let (mut backup, later) = Self::dump_all(cluster).await?;
            if let Some(undone) = cut(&earlier, &later) {
                for (group, undo) in backup.unread.iter_mut().zip(undone) {
                    group.2 = undo;
                }
                return Ok(Some(backup));
            }
            if !std::mem::replace(&mut earlier, later).is_empty() {
                cluster.runtime.sleep(time / 25).await;
            }
        }
        Ok(None)
    }

    pub(crate) async fn begin(cluster: &Arc<Cluster>) -> Result<Self, Error> {
        let begin = Instant::now();
        for attempt in 0.. {
            if begin.elapsed() >= CUT_TIMEOUT {
                break;
            }
            let time = HOLD_MAX.min(HOLD_MIN * (1 << (attempt / ATTEMPTS_PER_HOLD).min(10)));
            let hold = Hold::new(cluster, 0);
            if cluster.groups() > 1 {
                hold.begin(None, time);
            }
            if let Some(backup) = Self::find_cut(cluster, time).await? {
                return Ok(backup);
            }
            drop(hold);
            cluster.runtime.sleep(4 * time).await;
        }
        Err(Error::new("TRYAGAIN the groups do not come to rest: programs keep writing to their logs"))
    }

    fn keep(&self, keeps: bool) {
        requests::broadcast(&self.cluster, &Request::KeepDumps { backup: self.id, keeps });
        self.cluster.dumps.keep(self.id, keeps);
    }

    /// `None` at the end. After an error, the backup is incomplete.
    pub(crate) async fn next_chunk(&mut self) -> Result<Option<Vec<u8>>, Error> {
        self.keep(true);
        while let Some((group, node, undo)) = self.unread.front_mut() {
            let request = Request::Group(*group, Query::Chunk { backup: self.id, undo: std::mem::take(undo) });
            let response = requests::call::<Vec<u8>>(&self.cluster, *node, &request, DUMP_LIFE).await;
            let chunk = response.map_err(|error| Error::coded("ERR", format_args!("node {node}: {error}")))??;
            if !chunk.is_empty() {
                return Ok(Some(chunk));
            }
            self.unread.pop_front();
        }
        Ok(None)
    }
}

impl Drop for Backup {
    fn drop(&mut self) {
        self.keep(false);
    }
}
