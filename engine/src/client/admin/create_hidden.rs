//! Creates a group that is hidden from its first moment, for a restore.

use std::time::Duration;

use crate::api::backup::Beginning;
use crate::api::groups::catalog_group;
use crate::api::outcome::{GroupId, NodeId};
use crate::api::placement::Replicas;
use crate::client::{Client, ClientError, milliseconds};
use crate::protocol::log_requests::AdminRequest;
use crate::protocol::v1::MadeGroupV1;

/// How long the nodes expect the restore if this client fails. Any group that is created with the id meanwhile begins.
const HOLD: Duration = Duration::from_secs(15);

impl Client {
    /// Like [`Client::create_group_on`], but the group's first leader [begins](crate::log::Log::begin) it before it takes
    /// any entry. Use it for an id that clients are already writing to, and then call `begin` with the same beginning.
    ///
    /// A leader that has just restarted, or runs the last release, begins nothing; `begin` then reports any conflict.
    ///
    /// # Errors
    /// As for [`Client::create_group_on`], or if the new group has no leader in time.
    pub fn create_group_for_restore(
        &mut self,
        group: GroupId,
        phase_2: u16,
        replicas: &Replicas,
        beginning: Beginning,
    ) -> Result<MadeGroupV1, ClientError> {
        let _call = self.begin_call(self.timeout);
        let layout = self.current_layout()?;
        let catalog = catalog_group(group % layout.directories);
        let nodes = Vec::from_iter(layout.nodes.iter().filter(|known| known.up).map(|known| known.node));
        self.tell_all(&nodes, catalog, &AdminRequest::ExpectRestore { group, beginning, hold_ms: milliseconds(HOLD) });
        let created = self.create_group_on(group, phase_2, replicas);
        let led = created.and_then(|created| self.confirmed_leader(group).map(|_| created));
        self.tell_all(&nodes, catalog, &AdminRequest::ExpectRestore { group, beginning, hold_ms: 0 });
        led
    }

    /// Best effort.
    fn tell_all(&mut self, nodes: &[NodeId], catalog: GroupId, request: &AdminRequest) {
        for node in nodes {
            if self.admin(*node, catalog, request.clone(), self.probe_timeout()).is_err() {
                // The last release closes the connection after a request that it does not know.
                self.connections.retain(|(other, _), _| other != node);
            }
        }
    }
}
