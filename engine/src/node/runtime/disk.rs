//! Passes disk completions to the shard.

use std::future::poll_fn;
use std::os::fd::AsFd;
use std::rc::Rc;

use synod_transport::net::reactor::{Event, Reactor};
use synod_wal::ops::DiskDone;

use super::Driver;
use crate::shard::Shard;

impl Driver {
    pub(super) async fn reap_disk(self: Rc<Self>, reactor: Rc<Reactor>) {
        // Duplicate the descriptor, because the disk cannot stay borrowed across an await.
        let event = match self.disk().event_fd().try_clone_to_owned() {
            Ok(event) => event,
            Err(error) => return self.finish(Err(format!("the disk's event descriptor: {error}"))),
        };
        let event = Event::new(&reactor, event.as_fd());
        let mut done = Vec::new();
        loop {
            poll_fn(|context| event.poll(context)).await;
            self.disk().poll(&mut done);
            // The first failure ends the shard, so later completions are dropped.
            let failed = self.event(|shard| done.drain(..).find_map(|done| on_disk(shard, done).err()));
            if let Some(error) = failed {
                return self.finish(Err(error));
            }
        }
    }
}

/// Passes a completion to the shard. After a segment is preallocated, also reports the free disk space.
pub(super) fn on_disk(shard: &mut Shard, done: DiskDone) -> Result<(), String> {
    if matches!(done, DiskDone::Prepared { .. }) {
        report_free_space(shard);
    }
    shard.on_disk(done).map_err(|error| error.to_string())
}

pub(super) fn report_free_space(shard: &mut Shard) {
    if let Ok(disk) = rustix::fs::statvfs(shard.config().wal_disk(shard.number())) {
        shard.on_free_space(disk.f_bavail.saturating_mul(disk.f_frsize));
    }
}
