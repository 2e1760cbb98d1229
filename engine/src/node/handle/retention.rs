//! Log retention: checkpoints, pins, reader cursors and trimming.

use std::time::Duration;

use super::{Handle, Pending, answered, nanoseconds, pending, read_error};
use crate::api::error::{Error, ErrorKind};
use crate::api::keep::Retention;
use crate::api::outcome::{GroupId, Outcome, Rejection};
use crate::api::reads::ReadError;
use crate::api::shard_map::Target;
use crate::data_dir::pins::{CursorUpdate, StoredPin};
use crate::protocol::log_requests::{Cursor, LogInfo, LogReply, LogRequest};
use crate::shard::clients::replies::Callback;
use crate::shard::request::ShardRequest;
use crate::shard::storage::pins::CursorStep;
use crate::shard::writes::sessions::SessionRequest;

/// The error of a request that a stopping node has dropped.
fn interrupted() -> Error {
    Error::from(Rejection::Stopping).with_effect(true)
}

/// # Checkpoints and retention
impl Handle {
    /// Checkpoints the group's state machine now. Resolves to the index that the newest checkpoint covers once it is
    /// durable, or to the reason why there is none.
    pub fn take_checkpoint(&self, group: GroupId) -> Pending<Result<u64, Error>> {
        self.request_fallible(group, |reply| ShardRequest::Checkpoint { reply })
    }

    /// Retains this node's log of a group from `index` on for the named reader, for at most `age` unless the pin is
    /// renewed. When the node restarts, the pin's `age` starts over. A pinned log keeps growing, and eventually the
    /// node rejects proposals.
    ///
    /// # Errors
    /// When the log starts after `index`, it has too many pins, or the pin cannot be persisted; in the last case the
    /// pin holds until the node stops.
    pub fn pin_log(&self, group: GroupId, name: &str, index: u64, age: Duration) -> Result<(), Error> {
        let age_ns = nanoseconds(age);
        let index = index.max(1);
        let pin = StoredPin { group, name: name.to_owned(), index, age_ns };
        let name = name.to_owned();
        self.request_blocking(group, |reply| ShardRequest::Pin { name, index: Some((index, age_ns)), reply })?;
        self.pins.persist(pin).map_err(|error| {
            Error::new(ErrorKind::Io, format!("cannot persist the pin, so it lasts only until the node stops: {error}"))
                .with_effect(true)
        })
    }

    /// Removes a reader's [pin](Handle::pin_log), so that it no longer blocks trimming.
    ///
    /// # Errors
    /// When there is no such group, the node is stopping, or the change cannot be persisted; in the last case the pin
    /// returns after a restart.
    pub fn unpin_log(&self, group: GroupId, name: &str) -> Result<(), Error> {
        let reader = name.to_owned();
        self.request_blocking(group, |reply| ShardRequest::Pin { name: reader, index: None, reply })?;
        self.pins.forget(group, name).map_err(|error| {
            Error::new(
                ErrorKind::Io,
                format!("cannot persist the removal, so the pin returns after a restart: {error}"),
            )
            .with_effect(true)
        })
    }

    /// Sets a group's log retention policy on all nodes. This node must lead the group. Idempotent.
    pub fn set_retention(&self, group: GroupId, keep: Retention) -> Pending<Outcome> {
        self.session_request(group, SessionRequest::Keep(keep), |committed| committed)
    }

    /// The state of this node's log of a group; `None` if there is no such group.
    ///
    /// # Errors
    /// When the group is migrating to another shard, or the node is overloaded or stopping.
    pub fn log(&self, group: GroupId) -> Result<Option<LogInfo>, ReadError> {
        match self.log_request(LogRequest::Logs { group, after: 0 })? {
            LogReply::Logs { logs } => Ok(logs.first().copied()),
            reply => unreachable!("the response does not match the request: {reply:?}"),
        }
    }

    /// The group's reader cursors, as this node knows them: see [`Handle::set_cursor`].
    ///
    /// # Errors
    /// The same as for [`Handle::log`].
    pub fn cursors(&self, group: GroupId) -> Result<Vec<Cursor>, ReadError> {
        match self.log_request(LogRequest::Readers { group, after: 0 })? {
            LogReply::Readers { readers } => Ok(readers),
            reply => unreachable!("the response does not match the request: {reply:?}"),
        }
    }

    fn log_request(&self, request: LogRequest) -> Result<LogReply, ReadError> {
        let target = Target::Group(request.group());
        let pending = self.request(target, Err(ReadError::Stopping), |reply| ShardRequest::Log { request, reply });
        pending.map_err(read_error)?.wait()
    }

    /// Stores a reader's cursor: `index` is the first entry that it has not read. This node retains its log from there
    /// on, across restarts, until the cursor is moved or dropped: unlike a pin ([`Handle::pin_log`]), it never expires.
    /// Resolves to `Ok` once the cursor is durable here, which takes up to half a second under frequent updates.
    ///
    /// The group's other replicas get the cursor too, also those that are added later. Each retains its log for it,
    /// unless a cursor with the same name was set on that node.
    ///
    /// Fails if the name is invalid (it must have 1 to 256 bytes and no control characters), the log has too many
    /// readers, the group is dropped meanwhile, or the cursor cannot be persisted.
    pub fn set_cursor(&self, group: GroupId, name: &str, index: u64) -> Pending<Result<(), Error>> {
        self.queue_cursor_update(group, name, Some(index))
    }

    /// Deletes a reader's cursor, if it has one. The reader stays for as long as another node has set a cursor for it.
    pub fn drop_cursor(&self, group: GroupId, name: &str) -> Pending<Result<(), Error>> {
        self.queue_cursor_update(group, name, None)
    }

    fn queue_cursor_update(&self, group: GroupId, name: &str, index: Option<u64>) -> Pending<Result<(), Error>> {
        let (completer, pending) = pending(Err(interrupted()));
        let reply = Box::new(|stored| completer.complete(stored));
        self.pins.queue_update(CursorUpdate {
            group,
            binding: self.bind(group),
            name: name.to_owned(),
            index,
            is_from_client: false,
            reply,
        });
        pending
    }

    /// Persists updates of readers' cursors in batches, until the node stops.
    pub(crate) fn run_cursor_writer(&self) {
        self.delete_stale_cursors();
        while let Some(updates) = self.pins.next_updates() {
            let mut held = Vec::new();
            for update in updates {
                let step = match update.index {
                    Some(index) => CursorStep::Hold(index),
                    None if update.is_from_client => CursorStep::End,
                    None => CursorStep::Drop,
                };
                match self.step_cursor(&update, step) {
                    Ok(uid) => held.push((uid, update)),
                    Err(reason) => (update.reply)(Err(reason)),
                }
            }
            let cursors = held.iter().map(|(uid, update)| (update.group, *uid, &*update.name, update.index));
            let mut persisted = self.pins.persist_cursors(cursors);
            // After a crash, the shared cursor would bring a dropped reader back, and a new one would skip to it.
            if held.iter().any(|(_, update)| update.index.is_none()) {
                persisted = persisted.and_then(|()| self.pins.persist_shared());
            }
            let persisted = persisted.map_err(|error| {
                Error::new(ErrorKind::Io, format!("cannot persist the cursor: {error}")).with_effect(true)
            });
            for (_, update) in held {
                // A cursor advances on the shard only once its new index is durable.
                let advance = if update.is_from_client { CursorStep::AdvanceAll } else { CursorStep::Advance };
                let done = match update.index {
                    Some(index) if persisted.is_ok() => self.step_cursor(&update, advance(index)).map(drop),
                    _ => persisted.clone(),
                };
                (update.reply)(done);
            }
            if let Err(error) = self.pins.persist_shared() {
                tracing::warn!(%error, "cannot persist the shared cursors");
            }
        }
    }

    fn step_cursor(&self, update: &CursorUpdate, step: CursorStep) -> Result<u128, Error> {
        let group = update.group;
        let binding = update.binding.clone();
        let name = update.name.clone();
        self.request_blocking(group, |reply| ShardRequest::PlaceReader { binding, name, step, reply })
    }

    /// Deletes the readers' cursors in dropped groups, which are harmless but would accumulate.
    fn delete_stale_cursors(&self) {
        for (group, uid) in self.pins.shared().into_keys() {
            if self.log(group).is_ok_and(|log| log.is_none_or(|log| log.uid != uid)) {
                self.pins.forget_cursors(group, uid);
            }
        }
        let mut stale = self.pins.all();
        stale.retain(|pin| {
            pin.is_cursor() && self.log(pin.group).is_ok_and(|log| log.is_none_or(|log| !pin.is_of(log.uid)))
        });
        if let Err(error) = self.pins.persist_cursors(stale.iter().map(|pin| (pin.group, 0, &*pin.name, None))) {
            tracing::warn!(%error, "cannot delete the reader cursors of dropped groups");
        }
    }

    /// Trims this node's log of a group up to, but excluding, the entry `before`, beyond what automatic trimming would
    /// do. Resolves to the log's new first index. That may be lower than `before`, because the WAL is reclaimed in
    /// whole segments, which all groups of the shard share. Takes a checkpoint first if the entries need one to be
    /// trimmed.
    ///
    /// # Errors
    /// When a reader has pinned earlier entries, trimming is paused, the log ends before that entry, or the trim is
    /// still blocked after `timeout`. Partial progress is kept.
    pub fn trim_log(&self, group: GroupId, before: u64, timeout: Duration) -> Pending<Result<u64, Error>> {
        const OVERDUE: &str = "the group's shard did not respond in time: the log may still be trimmed";
        let wait_ns = nanoseconds(timeout);
        self.request_fallible(group, |reply| ShardRequest::Trim { before, wait_ns, reply: reply.into() })
            .or_after(timeout, || Err(Error::new(ErrorKind::OutcomeUnknown, OVERDUE).with_effect(true)))
    }

    fn request_blocking<T: Clone + Send + 'static>(
        &self,
        group: GroupId,
        request: impl FnOnce(Callback<Result<T, Error>>) -> ShardRequest,
    ) -> Result<T, Error> {
        self.request_fallible(group, request).wait()
    }

    fn request_fallible<T: Send + 'static>(
        &self,
        group: GroupId,
        request: impl FnOnce(Callback<Result<T, Error>>) -> ShardRequest,
    ) -> Pending<Result<T, Error>> {
        self.request(Target::Group(group), Err(interrupted()), request)
            .unwrap_or_else(|rejection| answered(Err(rejection.into())))
    }
}
