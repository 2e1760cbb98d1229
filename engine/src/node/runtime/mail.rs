//! What other threads of the node send to a shard.

use crate::node::mailbox::Mail;
use crate::shard::Shard;
use crate::shard::producers::LocalShard;

/// Hands a shard the mail that concerns only the shard.
///
/// # Panics
/// On mail that the driver itself handles.
pub(super) fn tell(shard: &mut Shard, mail: Mail) {
    match mail {
        Mail::Introduced(list) => shard.introduce(list),
        Mail::Store(done) => shard.on_store(*done),
        Mail::Applied(done) => shard.on_applied_job(*done),
        Mail::Failed(reason) => shard.fail(reason),
        Mail::Genesis(of, genesis) => shard.found(of, &genesis),
        Mail::Pass(pass) => shard.on_pass(*pass),
        Mail::Wake => shard.producers.due = true,
        Mail::Run(run) => run(&mut LocalShard { shard, producer: None }),
        Mail::Reply { connection, request, response } => shard.respond(connection, request, response),
        Mail::Ask(..) | Mail::Peer { .. } | Mail::Client { .. } | Mail::Serve { .. } | Mail::Revoked | Mail::Stop => {
            unreachable!("the driver takes these")
        }
    }
}
