//! The calls of a [`Client`] about which nodes hold a group.

use std::time::{Duration, Instant};

use super::log_requests::{LogReply, LogRequest};
use super::protocol::{ReplyV1, Request, rejected};
use super::{ANSWER_TIME, CONNECT_TIME, Client, ClientError, Search, milliseconds};
use crate::api::outcome::{GroupId, NodeId};
use crate::api::placement::choice::check_quorum;
use crate::api::placement::{GroupLayout, Layout, Order, PlacementError, PlacementOutcome};

/// What a node answers to an order.
pub(crate) fn reply(outcome: PlacementOutcome) -> ReplyV1 {
    match outcome {
        Ok(slot) => ReplyV1::Committed { slot, first_index: 0, count: 0 },
        Err(PlacementError::Rejected(rejection)) => rejected(rejection),
        Err(error) => ReplyV1::Failed { text: error.to_string() },
    }
}

impl Client {
    /// Creates a group on some of the nodes, moves one, or drains a node: see [`placement`](crate::placement). Gives the
    /// group's new version once the order is durable; the cluster then carries it out.
    ///
    /// # Errors
    /// When the directory has no leader that answers in time, or the order is refused: the text says why.
    pub fn place(&mut self, order: &Order) -> Result<u64, ClientError> {
        let (start, key) = (Instant::now(), order.key());
        self.check_quorum(order).map_err(ClientError::Failed)?;
        let mut search = Search::new(self.informant);
        while let Some(left) = self.timeout.checked_sub(start.elapsed()) {
            let node = search.node(&self.cluster);
            let mut pause = Duration::from_millis(20);
            // An order is not repeated, so it must not go to a node that hangs, or over a connection that is dead.
            if let Err(error) = self.group_info(node, key, CONNECT_TIME) {
                search.lose(&error);
            } else {
                let asked = LogRequest::Place { order: order.clone(), wait_ms: milliseconds(left) };
                let limit = left.saturating_add(ANSWER_TIME);
                match self.over(node, key, limit, |connection| connection.ask_of_log(&asked, limit))? {
                    Err(ReplyV1::Committed { slot, .. }) => {
                        self.informant = Some(node);
                        return Ok(slot);
                    }
                    Err(ReplyV1::Rejected { rejection, leader }) => {
                        pause = search.rejected(&self.cluster, key, node, rejection, leader)?;
                    }
                    Err(ReplyV1::Failed { text }) | Ok(LogReply::Failed { text }) => {
                        return Err(ClientError::Failed(text));
                    }
                    reply => return Err(ClientError::Failed(format!("node {node} answered {reply:?}"))),
                }
            }
            std::thread::sleep(pause);
        }
        Err(ClientError::Failed(format!("the directory has no leader that answers: {}", search.last)))
    }

    /// The directory's leader may not have the group, and would then accept a move that its quorum never allows.
    fn check_quorum(&mut self, order: &Order) -> Result<(), String> {
        let (group, copies) = match order {
            Order::Place { group, replicas, .. } => (*group, replicas.copies()),
            Order::Move(step) => (step.group, step.nodes.len()),
            Order::Create { .. } | Order::Drain { .. } => return Ok(()),
        };
        let shrinks = self.locate(group).ok().flatten().filter(|now| copies < now.nodes.len());
        for node in shrinks.into_iter().flat_map(|now| now.nodes) {
            if let Ok(ReplyV1::Membership { phase_2, majority, .. }) =
                self.call(node, &Request::Membership { group }, CONNECT_TIME)
            {
                return check_quorum(copies, if majority { 0 } else { phase_2 as usize });
            }
        }
        Ok(())
    }

    /// Where all groups are, as `node` knows it.
    ///
    /// # Errors
    /// When the node does not answer, or runs an older release.
    pub fn layout(&mut self, node: NodeId, timeout: Duration) -> Result<Layout, ClientError> {
        Layout::gather(|group, from| {
            self.ask_layout(node, &LogRequest::Layout { group, from, count: u32::MAX }, timeout)
        })
    }

    /// Where one group is, as the first node that answers knows it; `None` if that knows no such group.
    ///
    /// # Errors
    /// When no node answers, or all run an older release.
    pub fn locate(&mut self, group: GroupId) -> Result<Option<GroupLayout>, ClientError> {
        let mut failure = ClientError::Unknown("node".into());
        let members = self.cluster.members.iter().map(|member| member.node);
        for node in self.informant.take().into_iter().chain(members).collect::<Vec<_>>() {
            match self.ask_layout(node, &LogRequest::Layout { group, from: group, count: 1 }, CONNECT_TIME) {
                Ok(layout) => {
                    self.informant = Some(node);
                    return Ok(layout.group(group).cloned());
                }
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    fn ask_layout(&mut self, node: NodeId, asked: &LogRequest, timeout: Duration) -> Result<Layout, ClientError> {
        match self.ask_of_log(node, asked, timeout)? {
            LogReply::Layout { layout } => Ok(layout),
            reply => Err(ClientError::Failed(format!("node {node} answered {reply:?}"))),
        }
    }
}
