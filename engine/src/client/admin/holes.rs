//! Lists the entries that a replica lacks, and accepts their loss.

use std::time::Duration;

use crate::api::holes::Hole;
use crate::api::outcome::{GroupId, NodeId};
use crate::client::error::unexpected;
use crate::client::{Client, ClientError};
use crate::codec::wire::holes::RANGES_MAX;
use crate::protocol::log_requests::{AdminReply, AdminRequest};

impl Client {
    /// The holes of a group's log on one node, in order.
    ///
    /// # Errors
    /// If the node does not respond.
    pub fn holes(&mut self, node: NodeId, group: GroupId, timeout: Duration) -> Result<Vec<Hole>, ClientError> {
        let call = self.begin_call(timeout);
        let mut holes = Vec::<Hole>::new();
        // A node of release 0.1.3 reports none, and would not understand the request.
        let mut has_more = self.log(node, group, call.left())?.is_some_and(|log| log.missing > 0);
        while has_more {
            let from = holes.last().map_or(0, |last| last.indexes.end);
            match self.admin(node, group, AdminRequest::Holes(from), call.left())? {
                AdminReply::Holes(page) => {
                    has_more = page.len() == RANGES_MAX;
                    holes.extend(page);
                }
                reply => return Err(unexpected(node, &reply)),
            }
        }
        Ok(holes)
    }

    /// Tells the replica on `node` that the copy on node `leaving` may go, **with the entries that only it has**. That
    /// lets a move complete that waits for a [needed copy](crate::admin::NeededCopy), or lets `leaving` be
    /// [forgotten](Client::forget). Call it for each replica that needs the copy. It holds for a minute.
    ///
    /// # Errors
    /// If the node does not respond.
    pub fn accept_loss(
        &mut self,
        node: NodeId,
        group: GroupId,
        leaving: NodeId,
        timeout: Duration,
    ) -> Result<(), ClientError> {
        match self.admin(node, group, AdminRequest::AcceptLoss(leaving), timeout)? {
            AdminReply::Done => Ok(()),
            reply => Err(unexpected(node, &reply)),
        }
    }
}
