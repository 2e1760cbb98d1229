//! Dispatches the messages that other threads post to a shard's mailbox.

use std::rc::Rc;

use super::Driver;
use crate::api::shard_map::Target;
use crate::clock::now_ns;
use crate::node::mailbox::{Mail, Mailbox};
use crate::node::shard_stream;
use crate::shard::Shard;
use crate::shard::requests::producers::LocalShard;

/// The most mailbox messages to handle before the shard's event loop may run again.
const MAIL_PER_TURN: usize = 4096;

impl Driver {
    pub(super) fn drain_mailbox(self: &Rc<Self>, mailbox: &Mailbox) {
        mailbox.drain(
            MAIL_PER_TURN,
            |mail| self.on_mail(mail),
            |calls| {
                self.event(|shard| {
                    shard.expect_calls(calls.groups());
                    calls.drain(|group, request| self.route_request(shard, Target::Group(group), request))
                })
            },
        );
    }

    fn on_mail(self: &Rc<Self>, mail: Mail) {
        match mail {
            Mail::Peer { node, stream, peer } => {
                tracing::debug!(node, log = format!("{:032x}", peer.log), seen = peer.seen, "a peer is connected");
                self.add_link(stream, Some((node, *peer)), None);
            }
            Mail::Client { stream, access } => self.add_link(stream, None, access),
            Mail::Serve { stream, serve } => {
                let driver = Rc::clone(self);
                self.spawner.spawn(async move {
                    driver.streams.set(driver.streams.get() + 1);
                    shard_stream::run(stream, serve).await;
                    driver.streams.set(driver.streams.get() - 1);
                });
            }
            Mail::Spawn(task) => self.spawner.spawn(task),
            Mail::Revoked => {
                let links: Vec<u64> = self.links.borrow().keys().copied().collect();
                for id in links {
                    self.close_if_revoked(id);
                }
            }
            Mail::Stop => {
                self.stop_by_ns.set(Some(now_ns() + crate::shard::SHUTDOWN_TIMEOUT_NS));
                self.event(Shard::stop);
            }
            Mail::Run(_) => {
                self.may_have_embedder_tasks.set(true);
                self.event(|shard| deliver(shard, mail));
            }
            Mail::Request(target, request) => self.on_request(target, request),
            mail => self.event(|shard| deliver(shard, mail)),
        }
    }
}

/// Delivers a mailbox message that the shard handles without the I/O driver.
///
/// # Panics
/// On a message that the driver handles itself.
fn deliver(shard: &mut Shard, mail: Mail) {
    match mail {
        Mail::Registrations(list) => shard.set_registrations(list),
        Mail::Store(done) => shard.on_store(*done),
        Mail::JobDone(done) => shard.on_job_done(*done),
        Mail::Failed(reason) => shard.on_failure(reason),
        Mail::SuperblockWritten => shard.on_superblock_written(),
        Mail::SegmentMissing(generation) => shard.on_segment_missing(generation),
        Mail::SparesEnd(generation) => shard.on_spares_end(generation),
        Mail::SegmentReplaced(generation) => shard.on_segment_replaced(generation),
        Mail::FreeSpace(bytes) => shard.on_free_space(bytes),
        Mail::Genesis(first_shard, genesis) => shard.set_initial_members(first_shard, &genesis),
        Mail::Migration(message) => shard.on_migration_message(*message),
        Mail::Wake => shard.on_producers_woken(),
        Mail::Run(run) => run(&mut LocalShard { shard, producer: None }),
        Mail::Charged { reply, _charge } => deliver(shard, *reply),
        Mail::Reply { address, response } => shard.on_response(address, response),
        Mail::Request(..)
        | Mail::Peer { .. }
        | Mail::Client { .. }
        | Mail::Serve { .. }
        | Mail::Spawn(_)
        | Mail::Revoked
        | Mail::Stop => {
            unreachable!("the driver takes these")
        }
    }
}
