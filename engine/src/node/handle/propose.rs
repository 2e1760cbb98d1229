//! Proposing entries at the leader.

use std::sync::atomic::{AtomicU64, Ordering};

use super::{Handle, Pending, answered, callback, refused, session};
use crate::api::batch::Entries;
use crate::api::limits::MAIL_BYTES_UNCOUNTED;
use crate::api::limits::PREFIX_SHIFT;
use crate::api::oneshot::Completer;
use crate::api::outcome::{Committed, Epoch, Executed, ExecutedBatch, GroupId, Outcome, ProposeError, Rejection};
use crate::api::shard_map::Target;
use crate::clock::now_ns;
use crate::node::mailbox::ShortCall;
use crate::shard::request::ShardRequest;
use crate::shard::writes::batches::{ProposalReply, WriteRequest};
use crate::state::kind::KindFields;
use crate::state::sessions::ids::{SequenceNumber, SessionId};

static NEXT_PROPOSER: AtomicU64 = AtomicU64::new(1);

/// # Writing at the leader
impl Handle {
    /// Proposes one entry of at most 64 MiB. `Ok` means that the entry is committed, and applied on this node.
    pub fn propose(&self, group: GroupId, entry: &[u8]) -> Pending<Outcome> {
        if entry.len() <= MAIL_BYTES_UNCOUNTED {
            return self.call_batched(ShortCall { group, entry, time_ns: now_ns(), id: None });
        }
        match Entries::one(entry) {
            Ok(entries) => self.propose_batch(group, entries),
            Err(_) => refused(Rejection::TooLarge),
        }
    }

    /// Proposes entries that take effect atomically, in order, at consecutive indexes.
    pub fn propose_batch(&self, group: GroupId, entries: Entries) -> Pending<Outcome> {
        self.propose_with(group, entries, None, None, ProposalReply::Awaited).unwrap_or_else(refused)
    }

    /// Proposes entries in an open session ([`Handle::open_session`], [`Session::id`](crate::propose::Session::id)), for callers
    /// that assign sequence numbers themselves: `sequence` is that of the first entry, starting at 1. A retry of a
    /// committed batch gets the original position, so it is safe to retry after an unknown outcome. An invalid session
    /// id fails with [`ProposeError::SessionExpired`], and sequence 0 with [`ProposeError::OutOfSession`].
    pub fn propose_in_session(
        &self,
        group: GroupId,
        session: u64,
        sequence: u64,
        entries: Entries,
    ) -> Pending<Outcome> {
        if let Err(error) = session::check_numbers(session, sequence) {
            return answered(Err(error));
        }
        let kind_fields = KindFields::in_session(SessionId(session), SequenceNumber(sequence));
        self.propose_with(group, entries, Some(kind_fields), None, ProposalReply::Awaited).unwrap_or_else(refused)
    }

    fn propose_with<T: Send + 'static>(
        &self,
        group: GroupId,
        entries: Entries,
        kind_fields: Option<KindFields>,
        handle: Option<(u64, Epoch)>,
        reply_by: impl FnOnce(Completer<Result<T, ProposeError>>) -> ProposalReply,
    ) -> Result<Pending<Result<T, ProposeError>>, Rejection> {
        if entries.is_empty() {
            return Err(Rejection::TooLarge);
        }
        let permit = self.large.admit(&entries)?;
        let submitted_ns = now_ns();
        self.request_direct(Target::Group(group), Err(ProposeError::Unknown), |reply| {
            ShardRequest::Write(WriteRequest::Propose {
                entries,
                kind_fields,
                handle,
                submitted_ns,
                permit,
                reply: reply_by(reply),
            })
        })
    }

    /// Proposes one entry of at most 64 MiB. Once it is committed and applied on this node, resolves to the local state
    /// machine's response ([`CommittedBatch::answer`](crate::CommittedBatch::answer)).
    ///
    /// The outcome may be unknown if the leader changes; [`Handle::submit`] retries safely in that case.
    pub fn execute(&self, group: GroupId, entry: &[u8]) -> Pending<Result<Executed, ProposeError>> {
        let entries = Entries::one(entry).map_err(|_| Rejection::TooLarge);
        let sent = entries.and_then(|entries| {
            self.propose_with(group, entries, None, None, |to| ProposalReply::Executed(callback(to)))
        });
        sent.unwrap_or_else(|rejection| answered(Err(rejection.into())))
    }

    /// Like [`Handle::execute`], for entries that take effect atomically, in order, at consecutive indexes. Batching
    /// many small entries is much cheaper than proposing them one by one.
    pub fn execute_batch(&self, group: GroupId, entries: Entries) -> Pending<Result<ExecutedBatch, ProposeError>> {
        let sent = self.propose_with(group, entries, None, None, |to| ProposalReply::ExecutedBatch(callback(to)));
        sent.unwrap_or_else(|rejection| answered(Err(rejection.into())))
    }

    /// Creates a proposer whose proposals commit in order or not at all. It is tied to this node's current leadership
    /// epoch: after any rejection, or when the epoch ends, it rejects all further proposals and you need a new one.
    ///
    /// # Errors
    /// When this node does not lead the group.
    pub fn proposer(&self, group: GroupId) -> Result<Proposer, Rejection> {
        let posted = self.request(Target::Group(group), None, |reply| ShardRequest::Epoch { reply })?;
        let (epoch, prefix) = posted.wait().ok_or(Rejection::NotLeader { leader: self.leader(group) })?;
        let number = prefix | (NEXT_PROPOSER.fetch_add(1, Ordering::Relaxed) % (1 << PREFIX_SHIFT));
        Ok(Proposer { handle: self.clone(), group, epoch, number, closed: false })
    }
}

/// Pipelines proposals that commit in order or not at all; see [`Handle::proposer`].
pub struct Proposer {
    handle: Handle,
    group: GroupId,
    epoch: Epoch,
    number: u64,
    /// A proposal was rejected before it reached the shard, so the shard cannot detect the gap.
    closed: bool,
}

impl Proposer {
    /// The leadership epoch that the proposer is tied to.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Proposes entries, to be committed after this proposer's earlier ones.
    pub fn propose(&mut self, entries: Entries) -> Pending<Outcome> {
        if self.closed {
            return refused(Rejection::HandleClosed);
        }
        let proposed = self.handle.propose_with(
            self.group,
            entries,
            None,
            Some((self.number, self.epoch)),
            ProposalReply::Awaited,
        );
        self.closed = proposed.is_err();
        proposed.unwrap_or_else(refused)
    }
}

impl Committed {
    /// The index of the last entry.
    pub fn last_index(&self) -> u64 {
        self.first_index + u64::from(self.count) - 1
    }
}
