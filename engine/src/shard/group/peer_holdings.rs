//! What a replica knows of its group's other copies.

use crate::api::outcome::NodeId;
use crate::state::holdings::Holdings;

/// A replica that needs reports asks for them at least every 2 s. An older one may be from before a restart.
const REPORT_NS: u64 = 5_000_000_000;
/// How long an operator's word holds that a node's copy may go. The command repeats it while it waits.
const WRITTEN_OFF_NS: u64 = 60_000_000_000;

struct Report {
    node: NodeId,
    holdings: Holdings,
    until_ns: u64,
    is_written_off: bool,
}

#[derive(Default)]
pub(crate) struct PeerHoldings {
    floor: u64,
    reports: Vec<Report>,
}

impl PeerHoldings {
    /// The highest retention floor that a replica has reported.
    pub(crate) fn floor(&self) -> u64 {
        self.floor
    }

    pub(crate) fn raise_floor(&mut self, floor: u64) {
        self.floor = self.floor.max(floor);
    }

    /// A node's current report.
    pub(crate) fn of(&self, node: NodeId, now_ns: u64) -> Option<&Holdings> {
        self.report(node, now_ns).map(|report| &report.holdings)
    }

    pub(crate) fn is_written_off(&self, node: NodeId, now_ns: u64) -> bool {
        self.report(node, now_ns).is_some_and(|report| report.is_written_off)
    }

    pub(crate) fn on_report(&mut self, node: NodeId, holdings: Holdings, now_ns: u64) {
        if !self.is_written_off(node, now_ns) {
            self.put(Report { node, holdings, until_ns: now_ns + REPORT_NS, is_written_off: false });
        }
    }

    /// Counts a node as having nothing, because an operator accepts the loss of what only it has.
    pub(crate) fn write_off(&mut self, node: NodeId, now_ns: u64) {
        self.put(Report {
            node,
            holdings: Holdings::default(),
            until_ns: now_ns + WRITTEN_OFF_NS,
            is_written_off: true,
        });
    }

    fn report(&self, node: NodeId, now_ns: u64) -> Option<&Report> {
        self.reports.iter().find(|report| report.node == node && now_ns < report.until_ns)
    }

    fn put(&mut self, report: Report) {
        self.reports.retain(|other| other.node != report.node);
        self.reports.push(report);
    }
}
