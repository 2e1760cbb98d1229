//! What shards tell each other about placement. A node of the first release closes the connection at such a frame.

use serde::{Deserialize, Serialize};

use super::{Malformed, append_record, kind, plain_header};
use crate::api::outcome::GroupId;
use crate::api::placement::Move;
use crate::api::placement::choice::check_zone;
use crate::state::compact;

/// Wire frame kind: a [`PlacementMessage`].
pub(crate) const PLACEMENT: u8 = 51;
/// The uid of the record that says that its sender takes these frames.
pub(crate) const GREETING: u128 = 0;

/// Appends that record. The first release drops it, as one of an unknown group.
pub(crate) fn append_greeting(out: &mut Vec<u8>) {
    append_record(out, &plain_header(kind::RESIGN, GREETING, [0; 7]), &[]);
}

/// What a node's config says about placement.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Profile {
    pub(crate) zone: Option<String>,
    pub(crate) capacity: u16,
    /// How many groups of one directory it has room for.
    pub(crate) groups_max: u64,
    pub(crate) groups_everywhere: bool,
}

/// New variants go last.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum PlacementMessage {
    /// The answer to a greeting.
    Profile(Profile),
    /// The sender's stays, by uid, before any other message of these groups. 0 forgets one.
    Stays(Vec<(u128, u64)>),
    /// A leader waits for the receiver to catch up, and to keep these readers' places.
    Awaited { uid: u128, readers: Vec<(String, u64)> },
    /// The answer, once it keeps them: how far it has got.
    Reached { uid: u128, chosen: u64 },
    /// To the directory: this version of a group's placement is carried out.
    Settled { id: GroupId, version: u64 },
    /// To the directory: a group's leader was asked to change its voters.
    Wish(Move),
    /// Whether the sender has a use for this connection. At first it has.
    Needs(bool),
}

impl PlacementMessage {
    pub(crate) fn decode(body: &[u8]) -> Result<Self, Malformed> {
        let is_valid = |message: &Self| match message {
            Self::Profile(Profile { zone: Some(zone), .. }) => check_zone(zone).is_ok(),
            _ => true,
        };
        compact::decode(body).filter(is_valid).ok_or(Malformed("a message about placement"))
    }
}
