//! Verifies a run's groups by reading them back from every replica.
//!
//! Invariant: a replica or an entry that could not be read is never counted as verified; the report names it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use synod::client::Connector;
use synod::client::protocol::GroupInfoV1;
use synod::{GroupId, NodeId};

use crate::format::{plural, thousands};
use crate::generator::{Cursor, GroupOutcome, LogRecord, Purpose, Readers, Survey};
use crate::live::Stage;
use crate::load_results::{NodeFault, NodeState};
use crate::measure::Measurement;
use crate::verify::{Acknowledged, GroupEvidence, ReplicaEvidence, Verdict, verdict};

const POLL: Duration = Duration::from_millis(50);
/// Replicas that make no progress for this long are left out.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);

type Replica = (GroupId, NodeId);

/// Reads all replicas' logs in the background.
pub(super) struct Verifier {
    cluster: Connector,
    readers: Readers,
    /// The next index to read from each replica.
    progress: BTreeMap<Replica, Arc<AtomicU64>>,
}

impl Verifier {
    pub(super) fn start(
        cluster: &Connector,
        groups: &[GroupId],
        survey: &Survey,
        threads: usize,
        payload: u32,
    ) -> Self {
        let replicas = groups.iter().flat_map(|group| survey.replicas(*group).iter().map(|(node, _)| (*group, *node)));
        let cursor = |(group, node)| Cursor::new(group, node, Purpose::Verify { record: LogRecord::default() });
        let cursors: Vec<_> = replicas.map(cursor).collect();
        let progress = cursors.iter().map(|cursor| ((cursor.group, cursor.node), cursor.progress())).collect();
        let readers = Readers::start(cluster, cursors, threads, payload, 0..u64::MAX);
        Self { cluster: cluster.clone(), readers, progress }
    }

    /// Waits until the replicas have applied all slots, and have been read. Returns the status of those that have, or
    /// `None` after an interrupt.
    fn wait(&self, run: &mut Measurement<'_>) -> Option<BTreeMap<Replica, GroupInfoV1>> {
        let (mut client, start) = (self.cluster.client(), Instant::now());
        // A cluster that has not responded since the measured time has already had the load's wait.
        let (mut most, mut advanced) = (0, run.end().unwrap_or(start));
        loop {
            let (survey, mut done, mut sum) = (Survey::take(&mut client), BTreeMap::new(), 0);
            for (&(group, node), next_index) in &self.progress {
                let (replicas, next_index) = (survey.replicas(group), next_index.load(Ordering::Relaxed));
                let Some((_, info)) = replicas.iter().find(|(host, _)| *host == node) else { continue };
                // Without a leader, the replicas may not know of the last acknowledged entries.
                let is_current = survey.leader(group).is_some()
                    && replicas.iter().all(|(_, other)| other.chosen_slot <= info.applied_slot);
                if is_current && info.next_index == next_index {
                    done.insert((group, node), info.clone());
                }
                sum += info.applied_slot + next_index;
            }
            if most < sum {
                (most, advanced) = (sum, Instant::now());
            }
            if done.len() == self.progress.len() || STALL_TIMEOUT < advanced.elapsed() {
                return Some(done);
            }
            run.idle(Stage::Verify, start.elapsed());
            run.interrupt.sleep_until(Instant::now() + POLL).then_some(())?;
        }
    }

    /// The verdict; `None` after an interrupt, or if a group has no replica that could be read.
    pub(super) fn finish(self, outcomes: &[GroupOutcome], run: &mut Measurement<'_>) -> Option<Verdict> {
        let status = self.wait(run)?;
        let mut records: BTreeMap<GroupId, Vec<_>> = BTreeMap::new();
        let mut skipped: BTreeMap<NodeId, u64> = BTreeMap::new();
        for Cursor { group, node, purpose, .. } in self.readers.stop() {
            match (purpose, status.get(&(group, node))) {
                (Purpose::Verify { record }, Some(info)) => {
                    records.entry(group).or_default().push((node, record, info))
                }
                _ => *skipped.entry(node).or_default() += 1,
            }
        }
        for (node, groups) in skipped {
            let groups = plural(groups, "group");
            let what = format!("node {node} was not verified in {groups}: it was down, behind or without a leader");
            run.caveat(what.clone());
            run.node_fault(NodeFault { node, state: NodeState::Down, what });
        }
        let replicas: Vec<_> = outcomes.iter().map(|outcome| records.get(&outcome.group)).collect::<Option<_>>()?;
        let fewest = replicas.iter().map(|replicas| replicas.len() as u16).min();
        run.report.load_results.verified_replicas = fewest;

        let mut trimmed: BTreeMap<Replica, Acknowledged> = BTreeMap::new();
        for (GroupOutcome { group, positions, .. }, replicas) in outcomes.iter().zip(&replicas) {
            let gaps = || replicas.iter().filter(|(_, record, _)| !record.trimmed.is_empty());
            trimmed.extend(gaps().map(|(node, record, _)| ((*group, *node), positions.at(&record.trimmed))));
            let anywhere = gaps().map(|(_, record, _)| record.trimmed.clone()).reduce(|all, more| all.union(&more));
            run.report.load_results.trimmed_unread += anywhere.map_or(0, |all| positions.at(&all).acknowledged_count());
        }
        if let unread @ 1.. = run.report.load_results.trimmed_unread {
            run.caveat(format!(
                "{} entries were trimmed before every replica was read, so only their number and the replicas' \
                 checksums were checked; use --verify during, or a larger `retain_mib`",
                thousands(unread)
            ));
        }
        let mut groups = Vec::new();
        for (GroupOutcome { group, acknowledged, .. }, replicas) in outcomes.iter().zip(replicas) {
            let replicas = replicas.iter().map(|(node, record, info)| ReplicaEvidence {
                node: *node,
                observer: &record.observer,
                trimmed: trimmed.get(&(*group, *node)),
                applied: info.next_index - 1,
                slot: info.applied_slot,
                chain: info.chain,
            });
            groups.push(GroupEvidence { group: *group, acknowledged, replicas: replicas.collect() });
        }
        Some(verdict(&groups, None))
    }
}
