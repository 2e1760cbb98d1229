//! The state machine interface, which users implement to apply the log.

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::api::answers::Answers;
use crate::api::batch::Batch;
use crate::api::checkpoint_files::ReceivedFiles;
use crate::api::formats::{Format, Formats};
use crate::api::outcome::GroupId;

/// An error from a state machine.
#[doc(alias = "StateMachineError")]
pub type MachineError = Box<dyn std::error::Error + Send + Sync>;

/// The error of a state machine without [`StateMachine::query_bytes`].
#[derive(Debug, thiserror::Error)]
#[error("the state machine serves no queries: implement `StateMachine::query_bytes`")]
pub(crate) struct NoQueries;

/// Entries that were committed together, in order.
#[derive(Clone, Copy, Debug)]
pub struct CommittedBatch<'a> {
    /// The slot that holds the entries. An entry above 1 MiB comes alone and spans several slots; this is the last.
    pub slot: u64,
    /// The index of the first entry; the others follow consecutively.
    pub first_index: u64,
    /// The entries.
    pub entries: Batch<'a>,
    answers: Option<&'a Answers>,
}

impl<'a> CommittedBatch<'a> {
    /// Creates a batch that discards the results passed to [`CommittedBatch::answer`].
    pub fn new(slot: u64, first_index: u64, entries: Batch<'a>) -> Self {
        Self { slot, first_index, entries, answers: None }
    }

    pub(crate) fn with_answers(self, answers: &'a Answers) -> Self {
        Self { answers: Some(answers), ..self }
    }

    /// The same batch with different entries, to pass to a nested state machine. Results still reach the proposers.
    #[must_use]
    pub fn with_entries<'b>(&'b self, first_index: u64, entries: Batch<'b>) -> CommittedBatch<'b> {
        CommittedBatch { slot: self.slot, first_index, entries, answers: self.answers }
    }

    /// The entries, each with its index.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &'a [u8])> + use<'a> {
        (self.first_index..).zip(self.entries.iter())
    }

    /// Returns a result to the caller that proposed the entry at `index` with
    /// [`Handle::execute`](crate::Handle::execute). The closure runs only on nodes where a caller awaits the answer or
    /// [may retry](crate::Handle::submit_once), so replicated state must not depend on it.
    #[doc(alias = "respond")]
    pub fn answer(&self, index: u64, answer: impl FnOnce() -> Vec<u8>) {
        if let Some(answers) = self.answers {
            answers.store(index, answer);
        }
    }
}

/// A replicated state machine. It receives its group's committed entries in order, each once per start of the node.
///
/// By default it runs on the thread of the group's shard, and must not block. With
/// [`Options::apply_threads`](crate::Options::apply_threads), `apply`, `checkpoint` and queries run on other threads, one at a
/// time for each group, and may block; the shard calls the other methods in between.
///
/// An in-memory state machine returns 0 as its durable index and takes checkpoints (snapshots). An on-disk state
/// machine stores the last applied index in the same transaction as its data, and takes checkpoints [on
/// demand](StateMachine::checkpoints_on_demand), for replicas that need entries that were already trimmed.
pub trait StateMachine: std::any::Any + Send {
    /// The last index whose effect this state machine has persisted; 0 if it is in memory. Later entries are replayed
    /// after a restart, and the log up to this index may be trimmed. The index may be past the end of the log, if a
    /// power failure lost the log's tail but not the state machine's data. An index that the group has never reached stops the
    /// node. The index may fall inside a batch: the replay then begins with the rest of that batch.
    fn durable_index(&self) -> u64;

    /// The uid that [`StateMachine::store_uid`] has stored. A node refuses data with any other uid. Without a uid, it
    /// refuses data only in a data directory that has never run this state machine.
    fn stored_uid(&self) -> Option<u128> {
        None
    }

    /// Ties an on-disk state machine's data to its group and to this node's data directory: durably stores a uid that names
    /// both. It is no part of a checkpoint, so `restore` leaves it as it is. Called right after the factory, on its thread.
    ///
    /// # Errors
    /// An error stops the node. Return one if the storage has data although the durable index is 0: the other replicas
    /// lack that data.
    fn store_uid(&mut self, uid: u128) -> Result<(), MachineError> {
        let _ = uid;
        Ok(())
    }

    /// Applies a batch.
    ///
    /// # Errors
    /// An error stops the node, because a replica that skipped a batch would diverge permanently. Return one only for a
    /// local fault. An invalid entry is invalid on all nodes and is replayed at every start, so treat it as a no-op, or
    /// reject it earlier in [`StateMachine::before_propose`].
    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError>;

    /// Applies all ready batches, in order: at least one, and at most a few MiB unless one is a large entry. Called
    /// only on apply threads. An on-disk state machine can override it to commit the batches in one transaction.
    ///
    /// # Errors
    /// As for [`StateMachine::apply`].
    fn apply_batches(&mut self, batches: &[CommittedBatch<'_>]) -> Result<(), MachineError> {
        batches.iter().try_for_each(|batch| self.apply(batch))
    }

    /// Whether to call [`StateMachine::before_propose`]. Queried once, when the group is created or recovered.
    fn prepares_proposals(&self) -> bool {
        false
    }

    /// Called on the leader before an entry is proposed. Returns a replacement entry, or `None` to propose it
    /// unchanged. Use it to resolve nondeterminism once for all replicas: a timestamp, a random number, the result of a
    /// lookup. The state seen here may be stale, because entries in flight are not applied yet. The method must not
    /// change the state: it runs again for a retried entry, and the entry may never be committed.
    ///
    /// # Errors
    /// An error rejects the entry, and all entries proposed in the same batch, with
    /// [`Rejection::Refused`](crate::error::Rejection::Refused). The method is not called for a retry that its session is
    /// known to have committed. Callers get the error's text from [`Log::refusal_reason`](crate::log::Log::refusal_reason).
    fn before_propose(&mut self, entry: &[u8]) -> Result<Option<Vec<u8>>, MachineError> {
        let _ = entry;
        Ok(None)
    }

    /// Serves [`Handle::query_bytes`](crate::Handle::query_bytes) and
    /// [`AsyncClient::query_bytes`](crate::client::AsyncClient::query_bytes). The request and the response may each have
    /// 1 MiB. Any client that may read can send any bytes, and a request may be repeated.
    ///
    /// # Errors
    /// The caller gets the text of an error or of a panic, and the node keeps running.
    fn query_bytes(&self, request: &[u8]) -> Result<Vec<u8>, MachineError> {
        let _ = request;
        Err(NoQueries.into())
    }

    /// Whether this state machine takes checkpoints. Without them, the log can only be trimmed up to the slowest
    /// replica, and a replica that loses its data must be restored from a backup.
    fn takes_checkpoints(&self) -> bool {
        false
    }

    /// Whether checkpoints are taken only when a replica needs entries that were already trimmed. Meant for on-disk
    /// state machines: the log is trimmed up to [`StateMachine::durable_index`], and a checkpoint is deleted about 10 s
    /// after its last use. Queried once, when the group is created or recovered.
    fn checkpoints_on_demand(&self) -> bool {
        false
    }

    /// Returns an immutable snapshot of the whole state, which another thread writes out while this state machine keeps
    /// applying entries. Taking the snapshot must be cheap.
    ///
    /// # Errors
    /// An error is logged, and the checkpoint is retried later.
    fn checkpoint(&mut self) -> Result<Box<dyn Checkpoint>, MachineError> {
        Err("this state machine takes no checkpoints".into())
    }

    /// Replaces the whole state with a checkpoint that covers all entries up to `index`. Called on a helper thread, or
    /// before the shard runs. An on-disk state machine must persist the new state atomically before returning.
    ///
    /// # Errors
    /// An error stops the node, unless `input` has failed: then the method is called again with another checkpoint,
    /// and the state is not used in between.
    fn restore(&mut self, index: u64, input: &mut dyn io::Read) -> Result<(), MachineError> {
        let _ = input;
        Err(format!("this state machine takes no checkpoints, so it cannot restore the one at index {index}").into())
    }

    /// Like [`StateMachine::restore`], for a checkpoint that was taken as [`CheckpointFiles`](crate::machine::CheckpointFiles).
    ///
    /// # Errors
    /// An error stops the node.
    fn restore_files(&mut self, index: u64, files: ReceivedFiles<'_>) -> Result<(), MachineError> {
        let _ = files;
        Err(format!("the checkpoint of index {index} is a set of files, and this state machine has no `restore_files`")
            .into())
    }

    /// Reports that the entries up to `index` went to other state machines in a [`Router`](crate::machine::Router). An on-disk
    /// state machine should persist `index` with its next write, so that the log can be trimmed.
    #[doc(alias = "skipped")]
    fn passed(&mut self, index: u64) {
        let _ = index;
    }

    /// Called when the group is dropped or its replica leaves this node. An on-disk state machine must durably delete
    /// its data, and last its uid, because a later group may reuse the number. The method must be idempotent and tolerate
    /// partly deleted data. If a new group's state machine may have data that an earlier group has left on this node, the
    /// method is also called on that instance, which is then replaced by a fresh one.
    fn dropped(&mut self) {}

    /// Whether a batch with the durable index inside it is replayed whole, and this state machine skips the entries
    /// that it has applied. By default, the node skips them.
    #[doc(alias = "skips_applied_entries")]
    fn skips_what_it_holds(&self) -> bool {
        false
    }

    /// The entry and checkpoint formats that this state machine supports but an earlier version of the application does
    /// not. Queried when the group is created or recovered.
    ///
    /// A node records a format in its data directory before first storing data in that format; until then, a rollback
    /// is possible. Afterwards it refuses to start with a state machine that has a lower version of the format, or with
    /// a Synod release that predates this method. Nodes that still *run* the earlier application are not protected:
    /// propose entries in a new format only once all nodes can apply them.
    fn formats(&self) -> Formats {
        Formats::default()
    }

    /// The [formats](StateMachine::formats) that a checkpoint of the current state requires. Queried before each
    /// [`StateMachine::checkpoint`] and after each [`StateMachine::restore`].
    fn formats_of_state(&self) -> Vec<Format> {
        Vec::new()
    }
}

/// An immutable snapshot of a state machine's state.
#[doc(alias = "Snapshot")]
pub trait Checkpoint: Send {
    /// Serializes the state. Runs on a helper thread, so it may block.
    ///
    /// # Errors
    /// If writing to `out` fails, or the state cannot be serialized.
    fn write(self: Box<Self>, out: &mut dyn io::Write) -> io::Result<()>;

    /// A directory whose files make up the checkpoint, used instead of [`Checkpoint::write`]: see
    /// [`CheckpointFiles`](crate::machine::CheckpointFiles). Runs on the helper thread too, so it may first write the files.
    fn directory(&self) -> Option<&Path> {
        None
    }
}

/// A state that is already serialized.
impl Checkpoint for Vec<u8> {
    fn write(self: Box<Self>, out: &mut dyn io::Write) -> io::Result<()> {
        out.write_all(&self)
    }
}

/// Creates a group's state machine. `None` means that the group has none and its log is only
/// read. An error prevents the node from starting, or stops it if the group is created at run time: without the state
/// machine, the node would trim entries that were never applied. For the same reason, a node refuses to start if a group
/// has lost the state machine that it ran before.
///
/// While the node starts, the factory runs on the shards' threads and may block. Later it runs on an
/// [apply thread](crate::Options::apply_threads), or else on the shard, where it must not block. Threads that it starts
/// are not pinned to a shard's CPU.
#[doc(alias = "StateMachineFactory")]
pub type MachineFactory =
    Arc<dyn Fn(GroupId) -> Result<Option<Box<dyn StateMachine>>, MachineError> + Send + std::marker::Sync>;
