//! Names the full nodes that a command waits for in vain.

use std::time::Duration;

use synod::client::{Client, ClientError, ErrorKind};
use synod::error::Overload;
use synod::{GroupId, NodeId};

use crate::error::ToolError;
use crate::placement::holders;

const TIMEOUT: Duration = Duration::from_secs(1);

/// Adds the group's full nodes to an error that their lag may have caused.
pub(crate) fn explain_wait(client: &mut Client, group: GroupId, error: ClientError) -> ToolError {
    match error.kind() {
        ErrorKind::Unavailable | ErrorKind::OutcomeUnknown | ErrorKind::Busy | ErrorKind::Overloaded => {
            with_full_nodes(client, group, error.into())
        }
        _ => error.into(),
    }
}

/// Adds the group's full nodes to the error of a command that needs them to catch up.
pub(crate) fn with_full_nodes(client: &mut Client, group: GroupId, error: ToolError) -> ToolError {
    let mut causes = Vec::new();
    for node in holders(client.connector(), group) {
        if let Ok(Some(log)) = client.log(node, group, TIMEOUT) {
            causes.extend(log.refuses.map(|(limit, _)| cause(node, limit)));
        }
    }
    if causes.is_empty() {
        return error;
    }
    ToolError::Failed(format!(
        "{error}. A full node cannot catch up, and {}: `synod status` names what to trim there",
        causes.join(", and ")
    ))
}

fn cause(node: NodeId, limit: Overload) -> String {
    match limit {
        Overload::Disk => format!("the disk of node {node} is full"),
        Overload::Index => format!("node {node} has no room within `index_mib`"),
        _ => format!("node {node} has no room within `wal_mib_max`"),
    }
}
