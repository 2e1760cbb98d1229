//! Answers client queries about groups' logs: their extent, retention and readers.

use synod_transport::frame::FRAME_BODY_BYTES_MAX;

use super::Shard;
use super::pins::PINS_MAX;
use crate::api::limits::GROUPS_TOLD_MAX;
use crate::api::outcome::GroupId;
use crate::api::reads::ReadError;
use crate::client::log_requests::{LogInfo, LogReply, LogRequest, READER_NAME_BYTES_MAX, ReaderPlace};
use crate::client::protocol::SHARDS;
use crate::state::group_idx::GroupIdx;

/// An upper bound on the encoded size of one log or reader in a response, excluding its name.
const TOLD_BYTES: usize = 128;
const _: () = assert!(
    (GROUPS_TOLD_MAX + PINS_MAX) * (TOLD_BYTES + READER_NAME_BYTES_MAX) < FRAME_BODY_BYTES_MAX as usize,
    "a full response must fit in one wire frame"
);

impl Shard {
    /// Handles a request that needs neither the disk nor another node.
    pub(super) fn tell_of_logs(&mut self, request: &LogRequest) -> Result<LogReply, ReadError> {
        Ok(match *request {
            LogRequest::Logs { group, after } => {
                let places = if group >= SHARDS { self.groups.page_after(after) } else { self.place_of(group)? };
                self.logs_reply(places)
            }
            LogRequest::Hold { group, id, index, lease_ms } => {
                let places = self.place_of(group)?;
                match places.iter().try_for_each(|at| self.hold(*at, id, index, u64::from(lease_ms) * 1_000_000)) {
                    Ok(()) => self.logs_reply(places),
                    Err(text) => LogReply::Failed { text },
                }
            }
            LogRequest::Readers { group, after } => {
                let places = if group >= SHARDS { self.read_after(after) } else { self.place_of(group)? };
                let mut readers = Vec::new();
                for at in places {
                    // A page never splits a group's readers, because the next request resumes after a group id.
                    if readers.len() >= GROUPS_TOLD_MAX {
                        break;
                    }
                    let log = self.log_info(at, 0);
                    readers.extend(self.readers(at).map(|(name, index)| ReaderPlace::new(&log, name, index)));
                }
                LogReply::Readers { readers }
            }
            LogRequest::Keep { .. }
            | LogRequest::PlaceReader { .. }
            | LogRequest::DropReader { .. }
            | LogRequest::Admin { .. }
            | LogRequest::Peers
            | LogRequest::Place { .. }
            | LogRequest::Layout { .. }
            | LogRequest::DropGroup { .. }
            | LogRequest::Health => LogReply::Failed { text: "a shard cannot answer this request by itself".into() },
        })
    }

    fn logs_reply(&self, places: Vec<GroupIdx>) -> LogReply {
        let room_bytes = self.room_until_trimmed();
        LogReply::Logs { logs: places.into_iter().map(|at| self.log_info(at, room_bytes)).collect() }
    }

    fn log_info(&self, at: GroupIdx, room_bytes: u64) -> LogInfo {
        let group = &self.groups[at];
        LogInfo {
            group: group.names.id,
            uid: group.names.uid,
            keep: Some(group.apply.keep.unwrap_or(self.made.maker.config.keep)),
            first_index: group.first_index(),
            next_index: group.apply.next_index,
            bytes: group.kept_bytes(),
            refuses: self.lack_of_room(at).map(|why| (why, self.full_for_ns() / 1_000_000_000)),
            has_machine: Some(group.has_machine()),
            room_bytes: (!group.checkpoints.taken).then_some(room_bytes),
            health: Some(self.replica_health(at)),
        }
    }

    /// The index of a group or catalog; empty if there is no such group.
    fn place_of(&self, group: GroupId) -> Result<Vec<GroupIdx>, ReadError> {
        match (self.groups.find_group_or_catalog(group), self.not_readable_here(group)) {
            (None, ReadError::Moving) => Err(ReadError::Moving),
            (at, _) => Ok(at.into_iter().collect()),
        }
    }

    /// The indexes of the groups with cursors and ids above `after`, sorted by id.
    fn read_after(&self, after: GroupId) -> Vec<GroupIdx> {
        let number = |at: GroupIdx| self.groups[at].names.id;
        let is_read = |at: &GroupIdx| number(*at) > after && self.readers(*at).next().is_some();
        let mut places: Vec<GroupIdx> = self.groups.indexes().filter(is_read).collect();
        places.sort_unstable_by_key(|at| number(*at));
        places
    }
}
