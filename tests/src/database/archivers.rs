//! Slow archivers. The promises:
//!
//! - Some replica has each entry until it is archived, in spite of truncations, checkpoints, moves and drops.
//! - That holds from the first entry on for a group that is created after the cluster was claimed.
//! - A downloaded checkpoint has the rows up to its index.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, channel};

use synod::admin::catalog_group;
use synod::backup::Claim;
use synod::client::log_requests::{AdminReply, AdminRequest};
use synod::log::LogError;
use synod::simulation::{SimBackup, SimBinding, SimOutcome};
use synod::{GroupId, ReadError};

use super::cluster::{At, Cluster};
use super::features::Feature;
use super::link::{Link, receive};
use super::machine::row_of;
use super::script::STATIC;

struct Archiver {
    id: GroupId,
    has_claim: bool,
    /// The first index that is not archived; 0 until the log's end is known.
    next_index: Arc<AtomicU64>,
    outcome: Receiver<SimOutcome>,
}

#[derive(Default)]
pub(super) struct Archivers {
    link: Link,
    by_uid: BTreeMap<u128, Archiver>,
    claims_cluster: bool,
    /// The ids whose catalogs have the claim.
    claimed: BTreeSet<GroupId>,
    /// The groups that predate that claim, or have had an archiver.
    seen: BTreeSet<u128>,
}

impl Archivers {
    pub(super) fn follow(&mut self, cluster: &mut Cluster, id: GroupId, uid: u128) {
        // So only some runs with archivers claim the cluster.
        self.claims_cluster |= self.by_uid.is_empty() && id == STATIC;
        // A lagging node may still report a group that was archived and dropped.
        let is_new = self.seen.insert(uid) && self.claimed.contains(&id);
        let inherits = is_new && !cluster.allows(Feature::Restores);
        self.by_uid.entry(uid).or_insert_with(|| {
            // Only index 0 makes a first claim.
            let outcome = self.link.send_anywhere(cluster, id, SimBackup(uid).claim(inherits.into()));
            Archiver { id, has_claim: false, next_index: Arc::new(u64::from(inherits).into()), outcome }
        });
    }

    /// Claims the catalog of an id at its leader, and follows the id's group, whose drop would wait otherwise.
    pub(super) fn follow_catalog(&mut self, cluster: &mut Cluster, leader: At, id: GroupId, uid: Option<u128>) {
        self.seen.extend(uid.filter(|_| !self.claimed.contains(&id)));
        if !self.claims_cluster {
            return;
        }
        if !self.claimed.contains(&id) {
            let (sender, reply) = channel();
            let request = AdminRequest::Claim(Some(Claim { archive: 7, next_index: 0, blocks_writes: true }));
            cluster.with_shard(leader, |shard| {
                shard.admin(catalog_group(leader.1 as u64), request, move |reply| drop(sender.send(reply)))
            });
            self.claimed.extend((reply.try_recv() == Ok(Ok(AdminReply::Done))).then_some(id));
        }
        uid.into_iter().for_each(|uid| self.follow(cluster, id, uid));
    }

    /// A group whose archive lacks rows.
    pub(super) fn lagging(&self, cluster: &Cluster) -> Option<GroupId> {
        let lags = |uid, of: &Archiver| {
            of.next_index.load(Ordering::Relaxed).max(1) <= cluster.shared.lock().history(uid).len() as u64
        };
        self.by_uid.iter().find(|(uid, of)| lags(**uid, of)).map(|(_, of)| of.id)
    }

    pub(super) fn step(&mut self, cluster: &mut Cluster) {
        self.link.deliver_late(cluster);
        self.by_uid.retain(|uid, archiver| cluster.below(4) > 0 || archiver.step(*uid, cluster, &mut self.link));
    }
}

impl Archiver {
    /// Returns whether the group still exists.
    fn step(&mut self, uid: u128, cluster: &mut Cluster, link: &mut Link) -> bool {
        let Some(outcome) = receive(&self.outcome) else { return true };
        tracing::debug!(ms = cluster.now_ms(), self.id, ?self.next_index, ?outcome, "an archiver");
        self.has_claim |= matches!(outcome.result(), Some(Ok(_)));
        if let Some(state) = outcome.state().filter(|state| state.bounds.next_index > 1 && !state.is_restoring) {
            self.next_index.store(state.bounds.next_index, Ordering::Relaxed);
        }
        if let Some((index, data)) = outcome.checkpoint() {
            let rows = Vec::from_iter(data.chunks(8).map(row_of));
            assert_eq!(rows, cluster.shared.lock().history(uid)[..index as usize], "a downloaded checkpoint");
        }
        let (calls, next_index) = (SimBackup(uid), self.next_index.load(Ordering::Relaxed));
        let has_faults = cluster.shared.lock().has_faults;
        let call = match calls.download(&outcome) {
            Some(download) => download,
            None if self.has_claim && next_index == 0 => calls.state(),
            None if self.has_claim && has_faults && cluster.below(4) == 0 => calls.checkpoint(next_index - 1),
            None => calls.claim(next_index),
        };
        if next_index > 0 && (!has_faults || cluster.below(30) == 0) {
            self.read(uid, next_index, cluster);
        }
        self.outcome = link.send_anywhere(cluster, self.id, call);
        let exists = outcome.result() != Some(Err(&LogError::NotFound));
        let rows = cluster.shared.lock().history(uid).len() as u64;
        assert!(
            exists || !(1..=rows).contains(&next_index),
            "group {} is gone before row {next_index} is archived",
            self.id
        );
        exists
    }

    fn read(&self, uid: u128, from: u64, cluster: &mut Cluster) {
        // The other replicas may have skipped the entries by a checkpoint.
        let may_be_lost = (0..cluster.nodes()).any(|node| cluster.has_lost_wal(node) || cluster.has_rotted(node))
            && cluster.allows(Feature::Trimming);
        for node in 0..cluster.nodes() {
            let (at, next_index) = (cluster.host_of(node, self.id), Arc::clone(&self.next_index));
            let advance = move |read: Result<synod::CommittedEntries, _>| match read {
                Ok(read) => _ = next_index.fetch_max(from + read.entries.len() as u64, Ordering::Relaxed),
                Err(ReadError::Trimmed { first_index }) if may_be_lost => {
                    _ = next_index.fetch_max(first_index, Ordering::Relaxed)
                }
                Err(_) => {}
            };
            if cluster.runs(at) {
                cluster.with_shard(at, |shard| shard.tail((self.id, &SimBinding::to(uid)), from, 0, advance));
            }
        }
    }
}
