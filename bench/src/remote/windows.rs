//! Keeps a run from costing other groups their entries.
//!
//! Each group of a shard gets an equal share of `retain_mib` as its retention window, so the run's groups shorten all other
//! windows. The run's entries then fill the WAL, and the nodes delete the entries that lie beyond their windows.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

use synod::client::log_requests::LogInfo;
use synod::client::{Client, ClientError};
use synod::config::Retention;
use synod::{GroupId, NodeId};

use super::groups::run_of;
use super::nodes::Nodes;
use super::{QUERY_TIMEOUT, RemoteError};
use crate::format::mebibytes;
use crate::generator::Survey;
use crate::measure::Interrupt;

/// A group is at risk if it uses more than this part of its shortened window. The margin is for the entries that it writes
/// before the run has noticed and ended, and for windows that `wal_mib_max` or `index_mib` limit further.
const WINDOW_PART: u64 = 8;
/// The smallest `retain_mib` that a node can have. It is assumed for a node that does not report its own.
const RETAIN_MIB_MIN: u64 = 4;
const PAUSE_MIN: Duration = Duration::from_millis(500);
/// A listing costs a node time in proportion to its groups, so the pause grows with them.
const PAUSE_PER_GROUP: Duration = Duration::from_millis(1);

/// A group that could lose entries to the run.
#[derive(Debug, Clone, Copy)]
pub struct AtRisk {
    group: GroupId,
    node: NodeId,
    bytes: u64,
    /// `None` if the node does not report its `retain_mib`.
    window_bytes: Option<u64>,
}

impl fmt::Display for AtRisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { group, node, bytes, window_bytes } = *self;
        write!(f, "group {group} could lose entries: it has {} on node {node}, ", mebibytes(bytes))?;
        write!(f, "and the run shortens its retention window")?;
        if let Some(window) = window_bytes {
            write!(f, " to at most {}", mebibytes(window))?;
        }
        write!(f, " (a group is safe while it uses 1/{WINDOW_PART} of that)")
    }
}

/// The settings of a node that determine its windows.
#[derive(Clone, Copy)]
struct Settings {
    node: NodeId,
    shards: u32,
    /// `None` if the node does not report it.
    retain_mib: Option<u64>,
}

/// The retention windows on a cluster's nodes.
pub(super) struct Windows {
    client: Client,
    nodes: Vec<Settings>,
    /// The replicas that the last round of searches has listed.
    listed: usize,
}

impl Windows {
    pub(super) fn new(nodes: &Nodes) -> Self {
        let mut client = nodes.cluster.client();
        let settings = |(node, shards)| {
            let statistics = client.statistics(node, QUERY_TIMEOUT).unwrap_or_default();
            Settings { node, shards, retain_mib: statistics.first().map(|shard| shard.retain_mib) }
        };
        Self { nodes: nodes.shard_counts().map(settings).collect(), client, listed: 0 }
    }

    /// Refuses a run whose new groups would put another group at risk.
    pub(super) fn check(&mut self, nodes: &Nodes, new_groups: u64) -> Result<(), RemoteError> {
        if !nodes.are_all_up()
            && let Some(group) = self.unseen_group().map_err(RemoteError::WindowsUnknown)?
        {
            return Err(RemoteError::WindowUnseen(group));
        }
        for node in self.nodes.clone() {
            if let Some(risk) = self.search(node, new_groups).map_err(RemoteError::WindowsUnknown)? {
                return Err(RemoteError::ShortensWindow(risk));
            }
        }
        Ok(())
    }

    /// A group whose entries no responding node has.
    fn unseen_group(&mut self) -> Result<Option<GroupId>, ClientError> {
        let layout = match self.client.layout(self.nodes[0].node, QUERY_TIMEOUT) {
            // Without placement, every node has every group.
            Err(error) if error.is_older_release() => return Ok(None),
            layout => layout?,
        };
        let survey = Survey::take(&mut self.client);
        let mut groups = layout.groups.iter().map(|placed| placed.group);
        Ok(groups.find(|group| run_of(*group).is_none() && survey.replicas(*group).is_empty()))
    }

    /// Interrupts the run as soon as a group is at risk, as when that group grows. Ends when the sender is dropped.
    pub(super) fn guard(mut self, interrupt: Interrupt) -> Sender<()> {
        let (running, stopped) = channel();
        std::thread::spawn(move || {
            while stopped.recv_timeout(self.pause()) == Err(RecvTimeoutError::Timeout) {
                self.listed = 0;
                // A node that does not respond is asked again in the next round.
                if let Some(risk) = self.nodes.clone().into_iter().find_map(|node| self.search(node, 0).ok().flatten())
                {
                    return interrupt.raise(format!("{risk}; to accept that, add --accept-shorter-windows"));
                }
            }
        });
        running
    }

    fn pause(&self) -> Duration {
        PAUSE_MIN.max(PAUSE_PER_GROUP * self.listed as u32)
    }

    /// A group on a node that is at risk once the node has `new_groups` more.
    fn search(&mut self, settings: Settings, new_groups: u64) -> Result<Option<AtRisk>, ClientError> {
        let Settings { node, shards, retain_mib } = settings;
        let info = self.client.info(node, QUERY_TIMEOUT)?;
        self.listed += info.groups.len();
        let others = info.groups.iter().filter(|replica| {
            !replica.witness && replica.first_index < replica.next_index && run_of(replica.group).is_none()
        });
        if others.clone().next().is_none() {
            return Ok(None);
        }
        let logs = self.client.logs(node, QUERY_TIMEOUT)?;
        let logs: BTreeMap<GroupId, LogInfo> = logs.into_iter().map(|log| (log.group, log)).collect();
        let mut groups_by_shard: BTreeMap<u32, u64> = BTreeMap::new();
        for replica in &info.groups {
            *groups_by_shard.entry(replica.shard).or_default() += 1;
        }
        // Consecutive ids are spread evenly over the shards.
        let added = new_groups.div_ceil(shards.into());
        for replica in others {
            let Some(log) = logs.get(&replica.group).filter(|log| depends_on_window(log)) else { continue };
            let window = |retain_mib: u64| (retain_mib << 20) / (groups_by_shard[&replica.shard] + added);
            if window(retain_mib.unwrap_or(RETAIN_MIB_MIN)) / WINDOW_PART < log.bytes {
                return Ok(Some(AtRisk {
                    group: log.group,
                    node,
                    bytes: log.bytes,
                    window_bytes: retain_mib.map(window),
                }));
            }
        }
        Ok(None)
    }
}

/// Whether only its window keeps a group's entries.
fn depends_on_window(log: &LogInfo) -> bool {
    // A node reports no room for a group whose checkpoints replace its entries.
    let takes_checkpoints = log.has_machine == Some(true) && log.room_bytes.is_none();
    log.keep != Some(Retention::UntilTrimmed) && !takes_checkpoints
}
