//! The words by which clients recognise a failure.
//!
//! Nodes report many failures only as text, and released clients and nodes match these words. So they never change, and each
//! stays part of its message. [`ErrorKind::of_text`](super::ErrorKind::of_text) alone compares them.

/// The whole response to a request that a node does not know.
pub(crate) const MALFORMED: &str = "malformed request";
/// Begins the response to a client that lacks the role. Nothing was done then.
pub(crate) const DENIED: &str = "permission denied: ";
pub(crate) const ALREADY_MOVING: &str = "is moving already";
pub(super) const OLDER_RELEASE: &str = "runs an older release, which cannot do this: upgrade it";
pub(super) const OUTCOME_UNKNOWN: &str = "was proposed, but its outcome is unknown";
pub(super) const NO_LEADER: &str = "has no leader that answers";
pub(super) const GROUP_BUSY: &str = "another change of this group is under way: try again when it is done";
pub(super) const VOTERS_BUSY: &str = "another change of this group's voters is under way: try again when it is done";
pub(super) const SUPERSEDED: &str = "another leader took over first, so nothing has changed: try again";
pub(super) const GROUP_EXISTS: &str = "exists already: drop it first, or choose another number";
pub(super) const NO_GROUP: &str = "there is no group ";
pub(super) const WITNESS: &str = "this node is a witness: it keeps no entries and answers no reads; ask another";
pub(super) const READS_OVERLOADED: &str = "too many reads wait: read again later";
pub(super) const REFUSED: &str = "the group's state machine refuses the entry";
pub(super) const TOO_LARGE: &str = "an entry is larger than 64 MiB";
/// Begins the reason of a connection that was never made.
pub(super) const CANNOT_CONNECT: &str = "cannot connect";
