//! Collects the inputs of the [health check](super::verdict).

use std::collections::{BTreeMap, BTreeSet};

use synod::admin::catalog_group;
use synod::client::log_requests::{LogInfo, PeerInfo};
use synod::client::protocol::{ReplyV1, Request};
use synod::client::{Client, ClientError, NodeInfo};
use synod::config::Cluster;
use synod::{GroupId, NodeId};

use super::{LogStatus, Logs, TIMEOUT};
use crate::clients::Clients;
use crate::holes::Holes;
use crate::survey::Survey;

/// A snapshot of the cluster's state.
#[derive(Default)]
pub(super) struct Snapshot {
    /// The status of the nodes in the cluster file, the hosts of explicitly placed groups, and all other voters.
    pub(super) survey: Survey,
    /// The running nodes, with their catalogs listed as groups.
    pub(super) directories: Survey,
    pub(super) directory_count: u64,
    pub(super) logs: Logs,
    pub(super) holes: Holes,
    pub(super) peers: BTreeMap<NodeId, Vec<PeerInfo>>,
    /// The voters of each group or catalog, unless the nodes' status responses already show them all voting.
    pub(super) voters: BTreeMap<GroupId, Vec<NodeId>>,
    /// The nodes that were registered at run time.
    pub(super) introduced: BTreeSet<NodeId>,
    /// The first node that responded to the status query but failed a later request.
    pub(super) silent: Option<NodeId>,
}

impl Snapshot {
    pub(super) fn take(clients: &mut Clients, cluster: &Cluster) -> Self {
        let survey = Survey::take(clients, cluster);
        // The layout is empty if no node has reported it.
        let directory_count =
            Some(survey.layout.directories).filter(|count| *count > 0).unwrap_or(cluster.shards as u64);
        let mut snapshot = Self { survey, directory_count, ..Self::default() };
        snapshot.query_nodes_from(clients, 0);
        // If a node is down, the health check already fails, and each of its groups would cost a request.
        let known = snapshot.survey.nodes.len();
        if snapshot.survey.answers().count() == known {
            snapshot.query_voters(clients, cluster);
            snapshot.survey.add(clients, snapshot.voters.values().flatten().copied().collect());
            snapshot.query_nodes_from(clients, known);
        }
        snapshot
    }

    /// All groups and then all catalogs, each with the status responses that cover it.
    pub(super) fn groups_and_catalogs(&self, cluster: &Cluster) -> impl Iterator<Item = (GroupId, &Survey)> {
        let directories = (0..self.directory_count).map(|number| (catalog_group(number), &self.directories));
        self.survey.groups(cluster).into_iter().map(|group| (group, &self.survey)).chain(directories)
    }

    fn query_nodes_from(&mut self, clients: &mut Clients, skipped: usize) {
        let up = self.survey.nodes[skipped..].iter().filter(|(_, answer)| answer.is_ok());
        let parts = clients.ask(up.map(|(node, _)| *node), |client, node| {
            let mut part = Self { directory_count: self.directory_count, ..Self::default() };
            part.silent = part.query_node(client, node).is_err().then_some(node);
            part
        });
        for (_, part) in parts {
            self.directories.nodes.extend(part.directories.nodes);
            self.introduced.extend(part.introduced);
            self.logs.extend(part.logs);
            self.holes.extend(part.holes);
            self.peers.extend(part.peers);
            self.silent = self.silent.or(part.silent);
        }
    }

    fn query_node(&mut self, client: &mut Client, node: NodeId) -> Result<(), ClientError> {
        let catalogs = Vec::from_iter((0..self.directory_count).map(catalog_group));
        let groups = client.info_of_groups(node, &catalogs, TIMEOUT)?;
        self.directories.nodes.push((node, Ok(NodeInfo { node, process: 0, groups })));
        self.introduced.extend(client.registered_nodes(node, TIMEOUT)?.iter().map(|introduction| introduction.node));
        let mut logs = client.logs(node, TIMEOUT)?;
        logs.extend(client.logs_of_groups(node, &catalogs, TIMEOUT)?);
        for LogInfo { group, first_index, keep, refuses, health, writer_epoch, is_sealed, backup, missing, .. } in logs
        {
            let status = LogStatus { first_index, keep, refuses, health, writer_epoch, is_sealed, backup };
            self.logs.insert((node, group), status);
            if missing > 0 {
                self.holes.insert((node, group), client.holes(node, group, TIMEOUT)?);
            }
        }
        self.peers.insert(node, client.peers(node, TIMEOUT)?);
        Ok(())
    }

    /// Queries a group's voters only if the status responses do not show all of them, because there may be many groups.
    fn query_voters(&mut self, clients: &mut Clients, cluster: &Cluster) {
        let is_unclear = |(group, survey): (GroupId, &Survey)| {
            let (node, newest) = survey.replicas(group).max_by_key(|(_, info)| (info.configuration, info.votes))?;
            let voting =
                survey.replicas(group).filter(|(_, info)| info.votes && info.configuration == newest.configuration);
            // The phase 1 and phase 2 quorums overlap, so together they exceed the number of voters.
            let at_most = (newest.phase_1 + newest.phase_2).saturating_sub(1) as usize;
            let voters = self.logs.get(&(node, group)).map_or(at_most, |log| log.health.voters);
            (survey.layout.group(group).is_none() && voting.count() < voters).then_some((group, node))
        };
        for (group, node) in self.groups_and_catalogs(cluster).filter_map(is_unclear).collect::<Vec<_>>() {
            let Ok(ReplyV1::Membership { voters, .. }) =
                clients.of(node).call(node, &Request::Membership { group }, TIMEOUT)
            else {
                self.silent.get_or_insert(node);
                return;
            };
            self.voters.insert(group, voters);
        }
    }
}
