//! The message fragments by which clients classify errors.
//!
//! Nodes report many errors only as text, which released clients and nodes match. So these fragments must never change,
//! and each must remain part of its message. Only the client matches them.

/// The entire response to an unknown request.
pub(crate) const MALFORMED: &str = "malformed request";
/// Prefix of the response to a client that lacks the required role. The request had no effect.
pub(crate) const DENIED: &str = "permission denied: ";
pub(crate) const ALREADY_MOVING: &str = "is moving already";
pub(crate) const NO_GOOD_COPY: &str = "no other replica has a good copy";
pub(crate) const OUTCOME_UNKNOWN: &str = "was proposed, but its outcome is unknown";
pub(crate) const NO_LEADER: &str = "has no leader that answers";
pub(crate) const GROUP_BUSY: &str = "another change of this group is under way: try again when it is done";
pub(crate) const VOTERS_BUSY: &str = "another change of this group's voters is under way: try again when it is done";
pub(crate) const SUPERSEDED: &str = "another leader took over first, so nothing has changed: try again";
pub(crate) const GROUP_EXISTS: &str = "exists already: drop it first, or choose another number";
pub(crate) const NO_GROUP: &str = "there is no group ";
pub(crate) const WITNESS: &str = "this node is a witness: it keeps no entries and answers no reads; ask another";
pub(crate) const MIGRATING: &str = "the group is migrating to another shard of this node";
pub(crate) const READS_OVERLOADED: &str = "too many reads wait: read again later";
/// Precedes the resource in a rejection by admission control.
pub(crate) const OVERLOADED: &str = "overloaded: ";
pub(crate) const REFUSED: &str = "the group's state machine refuses the entry";
pub(crate) const TOO_LARGE: &str = "an entry is larger than 64 MiB";
pub(crate) const OUT_OF_SEQUENCE: &str = "retry the earlier entries first";
pub(crate) const LEADER_RESTORES: &str = "the leader's state machine is restoring the checkpoint";
/// The client adds this to a refusal that is not conclusive.
pub(crate) const RESPONSE_LOST: &str = "(the response to an earlier attempt was lost: it may have been carried out)";
/// The client has met a cluster that has its cluster's id, but other founders.
pub(crate) const OTHER_BOOTSTRAP: &str = "belongs to another cluster than the one that this client reached first";
/// Why a client does not use a node.
pub(crate) const UNSUPPORTED_RELEASE: &str =
    "runs Synod 0.1.2 or earlier: upgrade it to 0.1.3 first, or stop all nodes and upgrade them together";
/// Prefix of the error for a connection that was never established.
pub(crate) const CANNOT_CONNECT: &str = "cannot connect";

/// Why a group cannot be read. No client matches this text.
pub(crate) const RESTORING: &str =
    "the group is being restored from a backup: if that was interrupted, run the restore again";
