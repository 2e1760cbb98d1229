//! Reads the group that has no state machine at random replicas, to learn its history and to compare them.

use std::sync::{Arc, Mutex};

use synod::CommittedEntries;
use synod::simulation::SimBinding;

use super::cluster::Cluster;
use super::script::FENCED;

#[derive(Default)]
pub(super) struct BareLog {
    /// The new responses, each with its group's uid.
    responses: Arc<Mutex<Vec<(u128, CommittedEntries)>>>,
}

impl BareLog {
    pub(super) fn read(&self, cluster: &mut Cluster) {
        for (uid, read) in self.responses.lock().unwrap().drain(..) {
            cluster.shared.lock().check_visible(uid, read.next_index - 1);
            for (index, entry) in (read.first_index..).zip(read.entries.iter()) {
                cluster.shared.lock().record((uid, index), entry);
            }
        }
        let node = cluster.any_node();
        let at = cluster.host_of(node, FENCED);
        let is_readable = cluster.runs(at) && cluster.shared.lock().is_bare(FENCED);
        let Some(uid) = cluster.shard(at).and_then(|shard| shard.uid(FENCED)).filter(|_| is_readable) else { return };
        let (known, responses) = (cluster.shared.lock().history(uid).len() as u64, Arc::clone(&self.responses));
        let from = 1 + known.saturating_sub(cluster.below(2) * cluster.below(8));
        cluster.with_shard(at, |shard| {
            shard.tail((FENCED, &SimBinding::to(uid)), from, 0, move |read| {
                responses.lock().unwrap().extend(read.map(|read| (uid, read)));
            });
        });
    }
}
