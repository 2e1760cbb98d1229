//! Distinguishes a restarted peer from a clone of its data directory that runs alongside the original.
//!
//! Both have a higher boot count than the known one. A node that accepted the clone would reject the original from then
//! on, although the original holds all the votes.

use std::time::Duration;

use synod_transport::hello::{Hello, HelloStatus, Refusal};

use super::Shared;
use crate::client::client_hello;
use crate::config::hosts;

/// Shorter than the dialer's handshake timeout, so that a peer whose old address is unreachable is still accepted in
/// time.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

impl Shared {
    /// Rejects a peer while another process with the same data directory and an earlier boot responds at the peer's
    /// address.
    ///
    /// A restarted node responds there itself, and after an address change nothing responds there.
    pub(super) fn reject_clone(&self, hello: &Hello) -> Result<(), Refusal> {
        let node = hello.node;
        let is_newer = |incarnation, boot| incarnation == hello.incarnation && boot < hello.boot;
        let member = self.members().into_iter().find(|member| member.node == node);
        let Some(known) = self.peers.known(node) else { return Ok(()) };
        let Some(member) = member else { return Ok(()) };
        if !is_newer(known.incarnation, known.boot) {
            return Ok(());
        }
        let probe = client_hello(self.cluster, node, 0, self.config.shards);
        match self.dial(member.address, &probe, None, PROBE_TIMEOUT) {
            Ok(Ok((answer, _))) if is_newer(answer.incarnation, answer.boot) => Err(Refusal {
                status: HelloStatus::Duplicate,
                text: format!(
                    "node {node} runs at {} already, and your directory is a copy of its own: stop one of the two \
                     permanently",
                    hosts::show(member.address)
                ),
            }),
            _ => Ok(()),
        }
    }
}
