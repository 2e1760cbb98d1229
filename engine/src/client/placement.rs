//! [`Client`] methods for replica placement.

use std::collections::HashMap;
use std::time::Duration;

use super::error::unexpected;
use super::leaders::Search;
use super::listing::PAGES_IN_FLIGHT;
use super::retry::Failure;
use super::{Client, ClientError, RESPONSE_TIMEOUT, milliseconds};
use crate::api::groups::{catalog_group, name_of};
use crate::api::outcome::{GroupId, NodeId};
use crate::api::placement::choice::check_quorum;
use crate::api::placement::{GroupLayout, Layout, PlacementCommand};
use crate::config::SHARDS_MAX;
use crate::protocol::log_requests::{LogReply, LogRequest, WITH_ROOM};
use crate::protocol::message::Response;
use crate::protocol::texts::NO_LEADER;
use crate::protocol::v1::{ReplyV1, Request};

impl Client {
    /// Creates a group on some of the nodes, moves a group's replicas, or drains a node: see
    /// [`placement`](crate::placement). Returns the group's new version once the command is durable; the cluster then
    /// executes it. As with [`Client::create_group`], a group is created exactly once.
    ///
    /// # Errors
    /// If no catalog leader responds in time, or the command is rejected: the text says why.
    pub fn place_replicas(&mut self, order: &PlacementCommand) -> Result<u64, ClientError> {
        if let PlacementCommand::Create { group, replicas, phase_2 } = order {
            return self.create(*group, *phase_2, Some(replicas)).map(|created| created.version);
        }
        let deadline = self.begin_call(self.timeout);
        let key = order.key();
        self.check_quorum(order).map_err(ClientError::Failed)?;
        let mut search = Search::new(self.last_contact, self.candidates());
        deadline.retry(|_| {
            let node = search.node(&self.cluster);
            // The command is not retried, so first probe that the node and the connection are alive.
            let pause = if let Err(error) = self.group_info(node, key, self.probe_timeout()) {
                search.on_failure(&error)
            } else {
                let left = deadline.left();
                let request = LogRequest::Place { order: order.clone(), wait_ms: milliseconds(left) };
                match self.exchange(node, &request, left.saturating_add(RESPONSE_TIMEOUT))? {
                    Response::V1(ReplyV1::Committed { slot, .. }) => {
                        self.last_contact = Some(node);
                        return Ok(slot);
                    }
                    Response::V1(reply @ ReplyV1::Rejected { .. }) => {
                        search.on_reply(&self.cluster, *deadline, key, &reply, false)?
                    }
                    Response::V1(ReplyV1::Failed { text }) => return Err(ClientError::Failed(text).into()),
                    response => return Err(unexpected(node, &response).into()),
                }
            };
            let error = ClientError::Failed(format!("the catalog {NO_LEADER}: {}", search.last));
            Err(Failure::Transient(error, pause))
        })
    }

    /// Checks the phase 2 quorum, which the catalog's leader cannot do if it does not host the group.
    fn check_quorum(&mut self, order: &PlacementCommand) -> Result<(), String> {
        let (group, copies) = match order {
            PlacementCommand::Place { group, replicas, .. } => (*group, replicas.copies()),
            PlacementCommand::Move(step) => (step.group, step.nodes.len()),
            PlacementCommand::Create { .. } | PlacementCommand::Drain { .. } | PlacementCommand::DrainBeside { .. } => {
                return Ok(());
            }
        };
        let Ok(Some(current)) = self.locate(group) else { return Ok(()) };
        if copies >= current.nodes.len() {
            return Ok(());
        }
        for node in current.nodes {
            if let Ok(ReplyV1::Membership { phase_2, majority, .. }) =
                self.call(node, &Request::Membership { group }, self.probe_timeout())
            {
                return check_quorum(copies, if majority { 0 } else { phase_2 as usize });
            }
        }
        Ok(())
    }

    /// The placement of all groups, according to `node`.
    ///
    /// # Errors
    /// If the node does not respond.
    pub fn layout(&mut self, node: NodeId, timeout: Duration) -> Result<Layout, ClientError> {
        let request = |group, from| LogRequest::Layout { group, from, count: WITH_ROOM };
        let mut starts = Vec::from_iter((0..self.shape(node, timeout)?.catalogs).map(|catalog| (catalog, 0)));
        let mut pages = HashMap::new();
        while !starts.is_empty() {
            let requests = starts.iter().map(|&(catalog, from)| request(catalog, from).encode());
            let fetched = self.query_all(node, requests, PAGES_IN_FLIGHT, timeout, |response| match response {
                Response::Log(LogReply::Layout { layout }) => Some(std::mem::take(layout)),
                _ => None,
            })?;
            for ((catalog, from), page) in std::mem::take(&mut starts).into_iter().zip(fetched) {
                if let Some(next) = page.next_page(from) {
                    starts.push((catalog, next));
                }
                pages.insert((catalog, from), page);
            }
        }
        // The pages themselves say how many catalogs there are.
        Layout::gather(|catalog, from| match pages.remove(&(catalog, from)) {
            Some(page) => Ok(page),
            None => self.fetch_layout(node, &request(catalog, from), timeout),
        })
    }

    /// The placement of all groups, according to the catalog leaders. Unlike one node's [layout](Client::layout), this
    /// reflects every command accepted before the call.
    ///
    /// # Errors
    /// If a catalog's leader and quorum do not respond in time.
    pub fn current_layout(&mut self) -> Result<Layout, ClientError> {
        let deadline = self.begin_call(self.timeout);
        Layout::gather(|group, from| {
            deadline.retry(|_| {
                let leader = self.confirmed_leader(catalog_group(group))?;
                match self.fetch_layout(leader, &LogRequest::Layout { group, from, count: WITH_ROOM }, RESPONSE_TIMEOUT)
                {
                    Err(error @ ClientError::Connection { .. }) => Err(Failure::Transient(error, Duration::ZERO)),
                    outcome => Ok(outcome?),
                }
            })
        })
    }

    /// A layout that lists nodes but no groups, from `node`'s replica of the catalog numbered `directory`.
    pub(super) fn nodes_known_to(&mut self, node: NodeId, directory: u64) -> Result<Layout, ClientError> {
        self.fetch_layout(node, &LogRequest::Layout { group: directory, from: 0, count: 0 }, self.probe_timeout())
    }

    /// The number of catalogs, from the first node that reports it.
    pub(super) fn catalog_count(&mut self) -> Result<u64, ClientError> {
        let mut failure = ClientError::Unknown("node".into());
        for node in self.last_contact.take().into_iter().chain(self.candidates()) {
            match self.nodes_known_to(node, 0) {
                Ok(layout) => {
                    self.last_contact = Some(node);
                    return Ok(layout.directories.clamp(1, SHARDS_MAX as u64));
                }
                // An error response is more informative than a connection error.
                Err(ClientError::Connection { .. }) if matches!(failure, ClientError::Failed(_)) => {}
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    /// The group id of a group's catalog, and the catalog's leader.
    pub(super) fn catalog_leader(&mut self, group: GroupId) -> Result<(GroupId, NodeId), ClientError> {
        let directory = catalog_group(group % self.catalog_count()?);
        match self.leader(directory) {
            Ok((leader, _)) => Ok((directory, leader)),
            Err(ClientError::NoLeader { waited, last, .. }) => {
                Err(ClientError::NoLeader { group, waited, last: format!("{} has none: {last}", name_of(directory)) })
            }
            Err(error) => Err(error),
        }
    }

    /// One group's placement, according to the first node that responds; `None` if that node knows no such group.
    ///
    /// # Errors
    /// If no node responds.
    pub fn locate(&mut self, group: GroupId) -> Result<Option<GroupLayout>, ClientError> {
        let _call = self.begin_call(self.timeout);
        let mut failure = ClientError::Unknown("node".into());
        for node in self.last_contact.take().into_iter().chain(self.candidates()) {
            match self.fetch_layout(node, &LogRequest::Layout { group, from: group, count: 1 }, self.probe_timeout()) {
                Ok(layout) => {
                    self.last_contact = Some(node);
                    return Ok(layout.group(group).cloned());
                }
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    pub(super) fn fetch_layout(
        &mut self,
        node: NodeId,
        request: &LogRequest,
        timeout: Duration,
    ) -> Result<Layout, ClientError> {
        match self.call_log(node, request, timeout)? {
            LogReply::Layout { layout } => Ok(layout),
            reply => Err(unexpected(node, &reply)),
        }
    }
}
