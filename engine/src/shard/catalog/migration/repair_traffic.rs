//! Lets a damaged replica reach the replicas that have migrated without it.
//!
//! A damaged replica first tries to repair its records and its checkpoint, but its shard's connections end at the shard
//! that the other replicas have left. So a shard passes the requests and responses of a repair on to the shard of its
//! node that hosts the group. Among nodes with different shard counts, they may also reach that shard on a connection
//! that the group does not use.
//!
//! Invariant: no vote is passed on. Chosen values and checkpoints are true whichever replica sends them.

use synod_core::Message;

use super::{MigrationBody, ShardMail};
use crate::api::outcome::NodeId;
use crate::codec::wire::{Incoming, REPAIR_REQUEST_BYTES};
use crate::config::uids::Origin;
use crate::shard::context::Context;

/// Whether a repair may need a record.
pub(crate) fn serves_repair(incoming: &Incoming) -> bool {
    matches!(
        incoming,
        Incoming::Message(Message::LearnRequest { bytes: REPAIR_REQUEST_BYTES, .. } | Message::Learned { .. })
            | Incoming::State(_)
            | Incoming::Checkpoint(_)
            | Incoming::Damaged(_)
            | Incoming::Doubtful
            | Incoming::Wanted(_)
            | Incoming::Holdings(..)
            | Incoming::Copy
    )
}

/// Passes on a node's record for a group that is not on this shard, if a repair may need the record.
pub(crate) fn pass_on_for_repair(
    node: NodeId,
    uid: u128,
    incoming: &Incoming,
    record: &[u8],
    cx: &Context,
    mail: &mut ShardMail,
) {
    if serves_repair(incoming)
        && let Some(host) = host_of(uid, cx).filter(|host| *host != cx.shard)
    {
        mail.forward(0, host, MigrationBody::Relayed { node, uid, record: record.to_vec() }, cx);
    }
}

/// The only shard of this node that can have the group.
fn host_of(uid: u128, cx: &Context) -> Option<usize> {
    match cx.config.origin_of(uid) {
        Origin::Config(id) => (1..=cx.shard_map.groups).contains(&id).then(|| cx.shard_table.shard(id)),
        Origin::Catalog(number, slot) => Some(cx.shard_table.shard_of_created(number, slot)),
    }
}
