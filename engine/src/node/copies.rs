//! Tells a restarted node from a copy of its directory that runs alongside the original.
//!
//! Both arrive with a higher boot count than the known one. A node that accepted the copy would from then on refuse the
//! original, although the original is the one that holds all the votes.

use std::time::Duration;

use synod_transport::hello::{Hello, HelloStatus, Refusal};

use super::Shared;
use crate::client::client_hello;
use crate::config::hosts;

/// Shorter than a dialer waits for its answer, so that the peer is accepted in time if no one can be reached at its old
/// address.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

impl Shared {
    /// Refuses a peer while another process answers at that node's address with the same directory and an earlier boot.
    ///
    /// A restarted node answers there itself, and one that has moved leaves no one there.
    pub(super) fn refuse_copy(&self, hello: &Hello) -> Result<(), Refusal> {
        let node = hello.node;
        let is_newer = |incarnation, boot| incarnation == hello.incarnation && boot < hello.boot;
        let member = self.members().into_iter().find(|member| member.node == node);
        let (Some(known), Some(member)) = (self.peers.known(node), member) else { return Ok(()) };
        if !is_newer(known.incarnation, known.boot) {
            return Ok(());
        }
        let probe = client_hello(self.cluster, node, 0, self.config.shards);
        match self.dial(member.address, &probe, None, PROBE_TIMEOUT) {
            Ok(Ok((answer, _))) if is_newer(answer.incarnation, answer.boot) => Err(Refusal {
                status: HelloStatus::Duplicate,
                text: format!(
                    "node {node} runs at {} already, and your directory is a copy of its own: stop one of the two for good",
                    hosts::show(member.address)
                ),
            }),
            _ => Ok(()),
        }
    }
}
