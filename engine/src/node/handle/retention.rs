//! Log retention: checkpoints, pins, reader cursors and trimming.

use std::time::Duration;

use super::{Handle, Pending, nanoseconds, pending, unread};
use crate::api::keep::Keep;
use crate::api::outcome::{GroupId, Outcome};
use crate::api::reads::ReadError;
use crate::api::shard_map::Target;
use crate::client::log_requests::{LogInfo, LogReply, LogRequest, ReaderPlace};
use crate::data_dir::pins::{NotedPin, Placing};
use crate::shard::pins::PlaceStep;
use crate::shard::request::{Callback, ShardRequest};
use crate::shard::sessions::Ask;

const NOT_TAKEN: &str = "the node is stopping, or too much is asked of it at once";

impl Handle {
    /// Makes the group's state machine take a checkpoint now. Once the newest checkpoint is durable, gives the index it
    /// covers, or else why there is none.
    pub fn checkpoint(&self, group: GroupId) -> Pending<Result<u64, String>> {
        self.ask_or(group, Err(NOT_TAKEN.into()), |reply| ShardRequest::Checkpoint { reply })
    }

    /// Keeps this node's log of a group from `index` on for a reader with this name, for at most `age` unless it is pinned
    /// again. After a restart of the node the pin holds for another `age` from then on, until this reader renews or removes
    /// it. A pinned log grows, and in the end the node refuses proposals.
    ///
    /// # Errors
    /// When the log begins after `index`, too many readers have pinned it, or the pin cannot be stored on disk: in that case
    /// it holds until the node stops.
    pub fn pin(&self, group: GroupId, name: &str, index: u64, age: Duration) -> Result<(), String> {
        let (age_ns, index) = (nanoseconds(age), index.max(1));
        let noted = NotedPin { group, name: name.to_owned(), index, age_ns };
        let name = name.to_owned();
        self.order(group, |reply| ShardRequest::Pin { name, index: Some((index, age_ns)), reply })?;
        self.pins.note(noted).map_err(|error| format!("the pin is lost when the node stops: {error}"))
    }

    /// A reader no longer needs the log.
    ///
    /// # Errors
    /// When there is no such group, the node is stopping, or the change cannot be stored on disk: in that case the pin
    /// returns with the next start.
    pub fn unpin(&self, group: GroupId, name: &str) -> Result<(), String> {
        let reader = name.to_owned();
        self.order(group, |reply| ShardRequest::Pin { name: reader, index: None, reply })?;
        self.pins.forget(group, name).map_err(|error| format!("the pin comes back when the node starts: {error}"))
    }

    /// Sets how a group's log keeps its entries from now on, on all nodes. This node must lead the group. It is safe to
    /// repeat.
    pub fn keep_log(&self, group: GroupId, keep: Keep) -> Pending<Outcome> {
        self.ask_in_session(group, Ask::Keep(keep), |committed| committed)
    }

    /// What this node's log holds of a group; `None` when there is no such group.
    ///
    /// # Errors
    /// When the group is being moved to another shard, the node has too many requests waiting, or it is stopping.
    pub fn log(&self, group: GroupId) -> Result<Option<LogInfo>, ReadError> {
        match self.ask_of_log(LogRequest::Logs { group, after: 0 })? {
            LogReply::Logs { logs } => Ok(logs.first().copied()),
            reply => unreachable!("a shard answers what it is asked: {reply:?}"),
        }
    }

    /// The readers of a group whose places this node stores: see [`Handle::place_reader`].
    ///
    /// # Errors
    /// The same as for [`Handle::log`].
    pub fn readers(&self, group: GroupId) -> Result<Vec<ReaderPlace>, ReadError> {
        match self.ask_of_log(LogRequest::Readers { group, after: 0 })? {
            LogReply::Readers { readers } => Ok(readers),
            reply => unreachable!("a shard answers what it is asked: {reply:?}"),
        }
    }

    fn ask_of_log(&self, asked: LogRequest) -> Result<LogReply, ReadError> {
        let target = Target::Group(asked.group());
        let pending = self.ask(target, Err(ReadError::Stopping), |reply| ShardRequest::Log { asked, reply });
        pending.map_err(unread)?.wait()
    }

    /// Stores the place of a reader: `index` is the first entry that it has not read. This node keeps its log from there on,
    /// even over restarts, until the place is set again or dropped: unlike a pin ([`Handle::pin`]), it never expires. The
    /// future gives `Ok` once the place is durable, which takes up to half a second when places change all the time.
    ///
    /// It fails when the name is not valid (1 to 256 bytes, no control characters), when the log has too many readers, or
    /// when the place cannot be stored.
    pub fn place_reader(&self, group: GroupId, name: &str, index: u64) -> Pending<Result<(), String>> {
        self.take_placing(group, name, Some(index))
    }

    /// Forgets the place of a reader, if there is one.
    pub fn drop_reader(&self, group: GroupId, name: &str) -> Pending<Result<(), String>> {
        self.take_placing(group, name, None)
    }

    fn take_placing(&self, group: GroupId, name: &str, index: Option<u64>) -> Pending<Result<(), String>> {
        let (completer, pending) = pending(Err("the node is stopping".into()));
        let reply = Box::new(|answer| completer.complete(answer));
        self.pins.take(Placing { group, name: name.to_owned(), index, reply });
        pending
    }

    /// Stores readers' places as they come in, until the node stops.
    pub(crate) fn set_places(&self) {
        self.forget_lost_places();
        while let Some(placings) = self.pins.next_placings() {
            let mut held = Vec::new();
            for placing in placings {
                match self.step_place(&placing, placing.index.map_or(PlaceStep::Drop, PlaceStep::Hold)) {
                    Ok(uid) => held.push((uid, placing)),
                    Err(reason) => (placing.reply)(Err(reason)),
                }
            }
            let places = held.iter().map(|(uid, of)| (of.group, *uid, &*of.name, of.index));
            let noted = self.pins.place(places).map_err(|error| format!("the place cannot be written down: {error}"));
            for (_, placing) in held {
                let done = match placing.index {
                    Some(index) if noted.is_ok() => self.step_place(&placing, PlaceStep::MoveOn(index)).map(drop),
                    _ => noted.clone(),
                };
                (placing.reply)(done);
            }
        }
    }

    fn step_place(&self, of: &Placing, step: PlaceStep) -> Result<u128, String> {
        let (group, name) = (of.group, of.name.clone());
        self.order(group, |reply| ShardRequest::PlaceReader { name, step, reply })
    }

    /// Places in dropped groups do no harm, but would pile up.
    fn forget_lost_places(&self) {
        let mut places = self.pins.all();
        places.retain(|pin| {
            pin.is_place() && self.log(pin.group).is_ok_and(|log| log.is_none_or(|log| !pin.is_of(log.uid)))
        });
        if let Err(error) = self.pins.place(places.iter().map(|pin| (pin.group, 0, &*pin.name, None))) {
            tracing::warn!(%error, "readers' places in groups that are gone are still written down");
        }
    }

    /// Frees what this node's log holds of a group before the entry `before`, beyond what it would free by itself, and gives
    /// the index at which the log then begins. That may be lower than `before`, because the log is freed a segment at a time,
    /// and a segment holds entries of all the shard's groups. Where entries can only go once a checkpoint covers them, one is
    /// taken.
    ///
    /// # Errors
    /// When a reader has pinned earlier entries, when trimming is paused, when the log ends before that entry, or when
    /// something still prevents it after `timeout`; whatever was freed by then stays freed.
    pub fn trim(&self, group: GroupId, before: u64, timeout: Duration) -> Pending<Result<u64, String>> {
        let wait_ns = nanoseconds(timeout);
        self.ask_or(group, Err(NOT_TAKEN.into()), |reply| ShardRequest::Trim { before, wait_ns, reply: reply.into() })
    }

    /// Pauses the trimming of this node's log of a group, or resumes it.
    ///
    /// # Errors
    /// When there is no such group, or the node is stopping.
    pub fn pause_trimming(&self, group: GroupId, paused: bool) -> Result<(), String> {
        self.order(group, |reply| ShardRequest::PauseTrimming { paused, reply })
    }

    fn order<T: Clone + Send + 'static>(
        &self,
        group: GroupId,
        request: impl FnOnce(Callback<Result<T, String>>) -> ShardRequest,
    ) -> Result<T, String> {
        self.ask_or(group, Err(NOT_TAKEN.into()), request).wait()
    }
}
