//! Reads the layout for a plan. A node counts as down after a short pause, and its groups cannot move then, so such a
//! node gets a moment to return.

use std::collections::BTreeSet;
use std::time::Duration;

use synod::NodeId;
use synod::client::ClientError;
use synod::placement::{Layout, NodeLayout};

/// How often the layout is read again for a node that is down, and at what interval.
const REREADS: u32 = 15;
const INTERVAL: Duration = Duration::from_millis(100);

/// Waits once for each outage.
pub(super) struct LayoutReader {
    /// The nodes of `--drain`. A drain is often urgent, and does not need its node.
    draining: Vec<NodeId>,
    /// The nodes that have not returned.
    absent: BTreeSet<NodeId>,
}

impl LayoutReader {
    pub(super) fn new(draining: &[NodeId]) -> Self {
        Self { draining: draining.to_vec(), absent: BTreeSet::new() }
    }

    pub(super) fn read(
        &mut self,
        mut fetch: impl FnMut() -> Result<Layout, ClientError>,
    ) -> Result<Layout, ClientError> {
        let mut layout = fetch()?;
        for _ in 0..REREADS {
            if self.down_nodes(&layout).is_subset(&self.absent) {
                break;
            }
            std::thread::sleep(INTERVAL);
            layout = fetch()?;
        }
        self.absent = self.down_nodes(&layout);
        Ok(layout)
    }

    /// The nodes that are down, and not drained.
    fn down_nodes(&self, layout: &Layout) -> BTreeSet<NodeId> {
        let is_missed = |entry: &&NodeLayout| !entry.up && !entry.drained && !self.draining.contains(&entry.node);
        layout.nodes.iter().filter(is_missed).map(|entry| entry.node).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Node 1 is down in the first `down_for` layouts. Returns whether the plan sees it up, and the number of requests.
    fn read(reader: &mut LayoutReader, down_for: u32) -> (bool, u32) {
        let mut requests = 0;
        let fetch = || {
            requests += 1;
            let node = serde_json::json!({
                "node": 1, "capacity": 1, "witness": false, "up": requests > down_for, "full": false, "drained": false,
            });
            let mut layout = Layout::default();
            layout.nodes.push(serde_json::from_value(node).unwrap());
            Ok(layout)
        };
        (reader.read(fetch).unwrap().nodes[0].up, requests)
    }

    #[test]
    fn a_plan_waits_for_a_node_that_pauses() {
        let mut reader = LayoutReader::new(&[]);
        assert_eq!(read(&mut reader, 0), (true, 1));
        assert_eq!(read(&mut reader, 2), (true, 3));
    }

    #[test]
    fn an_outage_delays_only_the_first_plan() {
        let mut reader = LayoutReader::new(&[]);
        assert_eq!(read(&mut reader, u32::MAX), (false, 1 + REREADS));
        assert_eq!(read(&mut reader, u32::MAX), (false, 1));
        assert_eq!(read(&mut reader, 0), (true, 1));
        assert_eq!(read(&mut reader, 1), (true, 2), "the next outage");
    }

    #[test]
    fn a_drain_does_not_wait_for_its_node() {
        assert_eq!(read(&mut LayoutReader::new(&[1]), u32::MAX), (false, 1));
    }
}
