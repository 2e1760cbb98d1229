//! Clients' reads that wait for room in their [send budget](crate::shard::clients::sending).
//!
//! Invariants:
//! - Reads resume in order, and no long read overtakes them.
//! - A postponed read holds none of the budget, so waiting cannot deadlock.

use std::collections::VecDeque;

use crate::api::limits::LOG_READS_MAX;
use crate::api::outcome::GroupId;
use crate::api::reads::ReadError;
use crate::protocol::v1::ReplyV1;
use crate::shard::clients::replies::{ReadRequest, ReplyTo};
use crate::shard::clients::{ClientLiveness, Clients};
use crate::shard::context::Context;
use crate::shard::context::due::Part;
use crate::shard::group::Group;

pub(super) enum PostponedRead {
    Entries(ReadRequest),
    Part { index: u64, part: u32, client: ClientLiveness, reply: ReplyTo<ReplyV1> },
}

impl PostponedRead {
    pub(super) fn client(&self) -> &ClientLiveness {
        let (Self::Entries(ReadRequest { client, .. }) | Self::Part { client, .. }) = self;
        client
    }

    pub(super) fn fail(self, error: ReadError, cx: &mut Context, clients: &mut Clients) {
        match self {
            Self::Entries(request) => clients.send_response(request.reply, Err(error), cx),
            Self::Part { reply, .. } => clients.send_response(reply, ReplyV1::Failed { text: error.to_string() }, cx),
        }
    }
}

/// A postponed read. It names its group by id and uid, since the group may leave the shard meanwhile.
pub(super) struct QueuedRead {
    pub(super) id: GroupId,
    pub(super) uid: u128,
    pub(super) read: PostponedRead,
}

#[derive(Default)]
pub(super) struct PostponedReads {
    queue: VecDeque<QueuedRead>,
    /// The read that is being served comes from the queue.
    is_resuming: bool,
}

impl PostponedReads {
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Whether a long read of this caller must wait.
    pub(super) fn blocks(&self, client: &ClientLiveness) -> bool {
        client.is_client() && !self.is_resuming && (!self.is_empty() || !client.has_room())
    }

    pub(super) fn push(&mut self, group: &Group, mut read: PostponedRead, cx: &mut Context, clients: &mut Clients) {
        if self.queue.len() >= LOG_READS_MAX {
            return read.fail(ReadError::Overloaded, cx, clients);
        }
        let (PostponedRead::Entries(ReadRequest { client, .. }) | PostponedRead::Part { client, .. }) = &mut read;
        // A waiting read must not hold the budget that it waits for.
        client.set_charge(0);
        self.queue.push_back(QueuedRead { id: group.ids.id, uid: group.ids.uid, read });
        cx.due.mark(Part::Reads);
    }

    pub(super) fn may_resume(&self) -> bool {
        self.queue.front().is_some_and(|oldest| oldest.read.client().has_room())
    }

    /// Takes the oldest read, if it has room. The caller serves it, and calls again until there is none.
    pub(super) fn resume_next(&mut self) -> Option<QueuedRead> {
        self.is_resuming = self.may_resume();
        if self.is_resuming { self.queue.pop_front() } else { None }
    }
}
