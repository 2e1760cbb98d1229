//! Reads a group's log, with failover between its replicas.

use std::time::{Duration, Instant};

use synod::client::log_requests::LogInfo;
use synod::client::{Client, ClientError, Connector};
use synod::{CommittedEntries, Consistency, ErrorKind, GroupId, NodeId};

use super::pin::LogPin;
use crate::clients::Clients;
use crate::error::ToolError;
use crate::survey::Survey;
use crate::waiting::{WaitFor, Waiting};

/// How long to retry while all nodes fail. Longer than an election or a node restart.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between retry rounds.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long to wait for one node to reach the commit index before trying another.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);

/// A reader for a group's log: its replicas (without witnesses), and the most recently read entries.
pub(crate) struct Log {
    pub(crate) client: Client,
    pub(crate) group: GroupId,
    /// In order of preference, each with its first retained index when the log was opened or pinned.
    nodes: Vec<(NodeId, u64)>,
    /// Whether a node has a checkpoint of the group.
    has_checkpoint: bool,
    pin: Option<LogPin>,
    /// The lowest index that any replica retains.
    pub(crate) first_index: u64,
    read: CommittedEntries,
    pub(crate) waiting: Waiting,
}

impl Log {
    /// Finds the nodes that store a group's entries. With `only`, reads use just that node.
    pub(crate) fn open(cluster: &Connector, group: GroupId, only: Option<NodeId>) -> Result<Self, ToolError> {
        let mut client = cluster.client();
        client.set_read_ahead(true);
        let waiting = Waiting::new(cluster, WaitFor::Leader(group), "to answer");
        // A newly created group needs a moment to elect a leader.
        let (leader, _) = client.leader(group)?;
        let survey = Survey::take(&mut Clients::new(cluster), cluster);
        let mut nodes = Vec::new();
        for node in survey.holders(group).filter(|node| only.is_none_or(|only| only == *node)) {
            match survey.group(node, group) {
                Some(info) if info.witness && only.is_some() => {
                    return Err(ToolError::Failed(format!(
                        "node {node} is a witness, which stores no entries: use another node"
                    )));
                }
                Some(info) if info.witness => {}
                // Prefer the node with the longest history, and among equals a follower, to spare the leader.
                Some(info) => {
                    // The client learns the address now: at a failover, the nodes that know it may be down.
                    let _ = client.group_info(node, group, NODE_TIMEOUT);
                    nodes.push((info.first_index, node == leader, node));
                }
                // The node is down, but may come back.
                None => nodes.push((u64::MAX, false, node)),
            }
        }
        nodes.sort_unstable();
        let first_index = nodes.first().map_or(u64::MAX, |(first_index, ..)| *first_index);
        if first_index == u64::MAX {
            let down = survey.nodes.into_iter().find_map(|(node, info)| info.err().filter(|_| Some(node) == only));
            return Err(down.map_or_else(
                || ToolError::Failed(format!("no node with entries of group {group} is up: start one")),
                ToolError::from,
            ));
        }
        let nodes = nodes.into_iter().map(|(first_index, _, node)| (node, first_index)).collect();
        let has_checkpoint = survey.replicas(group).any(|(_, info)| info.checkpoint_index > 0);
        Ok(Self {
            client,
            group,
            nodes,
            has_checkpoint,
            pin: None,
            first_index,
            read: CommittedEntries::default(),
            waiting,
        })
    }

    /// Keeps the entries from `index` on from being trimmed until they have been read.
    pub(crate) fn pin(&mut self, index: u64) {
        let nodes: Vec<NodeId> = self.nodes.iter().map(|(node, _)| *node).collect();
        let (pin, beginnings) = LogPin::begin(self.client.connector(), self.group, &nodes, index);
        for (node, first_index) in &mut self.nodes {
            *first_index = beginnings.get(node).copied().unwrap_or(*first_index);
        }
        self.nodes.sort_by_key(|(_, first_index)| *first_index);
        (self.first_index, self.pin) = (self.nodes[0].1, Some(pin));
    }

    /// Queries each node's log status.
    pub(crate) fn logs(&mut self) -> Vec<(NodeId, Result<LogInfo, ClientError>)> {
        let with_failover = |&(node, _): &(NodeId, u64)| {
            let log = self.client.log(node, self.group, NODE_TIMEOUT);
            (node, log.and_then(|log| log.ok_or_else(|| ClientError::Unknown(format!("group {}", self.group)))))
        };
        self.nodes.iter().map(with_failover).collect()
    }

    /// Whether the group has a state machine. A checkpoint shows that even if the nodes no longer respond.
    pub(crate) fn has_machine(&mut self) -> bool {
        self.has_checkpoint || self.logs().into_iter().any(|(_, log)| log.is_ok_and(|log| log.has_machine))
    }

    /// The commit index, from a quorum read; 0 if the log is empty.
    pub(crate) fn last_index(&mut self) -> Result<u64, ToolError> {
        Ok(self
            .with_failover(|client, node, group| client.read_index(node, group, Consistency::Quorum, NODE_TIMEOUT))?)
    }

    /// At least one entry, starting at `index`, which must be committed.
    pub(crate) fn entries_from(&mut self, index: u64) -> Result<impl Iterator<Item = &[u8]>, ToolError> {
        let read = &self.read;
        if !(read.first_index..read.first_index + read.entries.len() as u64).contains(&index) {
            self.pin.iter().for_each(|pin| pin.advance(index));
            let read = self.with_failover(|client, node, group| {
                let read = client.read(node, group, index, NODE_TIMEOUT)?;
                if read.entries.is_empty() || read.first_index != index {
                    return Err(ClientError::Failed(format!("node {node} lacks index {index} of group {group}")));
                }
                Ok(read)
            });
            self.read = read.map_err(|error| match error {
                // The entry was trimmed after the command started.
                ClientError::Trimmed { .. } => {
                    let why = self.pin.as_ref().map_or("try again".into(), LogPin::why_lost);
                    ToolError::Failed(format!("{error} since this command started; {why}"))
                }
                other => other.into(),
            })?;
        }
        let before = (index - self.read.first_index) as usize;
        Ok(self.read.entries.iter().skip(before))
    }

    /// Tries the nodes in turn until one succeeds.
    fn with_failover<T>(
        &mut self,
        request: impl Fn(&mut Client, NodeId, GroupId) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let start = Instant::now();
        self.waiting.update(true, true);
        loop {
            let mut lacking = 0;
            let mut last = None::<ClientError>;
            for _ in 0..self.nodes.len() {
                match request(&mut self.client, self.nodes[0].0, self.group) {
                    Ok(response) => {
                        self.waiting.update(true, false);
                        return Ok(response);
                    }
                    Err(error) => {
                        lacking += usize::from(matches!(error.kind(), ErrorKind::Trimmed | ErrorKind::Damaged));
                        // Damage explains a failure better than another node's absence.
                        last = last.filter(|earlier| earlier.kind() == ErrorKind::Damaged).or(Some(error));
                    }
                }
                self.nodes.rotate_left(1);
            }
            // Retrying is pointless if all nodes have trimmed or lost the entry.
            if let Some(error) = last
                && (lacking == self.nodes.len() || RETRY_TIMEOUT < start.elapsed())
            {
                return Err(error);
            }
            std::thread::sleep(RETRY_DELAY);
        }
    }
}
