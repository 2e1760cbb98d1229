//! The interface that users implement: what applies the log.

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::api::answers::Answers;
use crate::api::batch::Batch;
use crate::api::checkpoint_files::ReceivedFiles;
use crate::api::formats::{Format, Formats};
use crate::api::outcome::GroupId;

/// Why a state machine cannot go on.
pub type MachineError = Box<dyn std::error::Error + Send + Sync>;

/// Entries that were committed together, in order.
#[derive(Clone, Copy, Debug)]
pub struct CommittedBatch<'a> {
    /// The slot that holds them; for an entry of more than 1 MiB, which is cut into parts and comes alone, the last of its
    /// slots.
    pub slot: u64,
    /// The index of the first; the others follow without a gap.
    pub first_index: u64,
    /// The entries.
    pub entries: Batch<'a>,
    /// Where answers go.
    answers: Option<&'a Answers>,
}

impl<'a> CommittedBatch<'a> {
    /// A batch whose answers no one waits for.
    pub fn new(slot: u64, first_index: u64, entries: Batch<'a>) -> Self {
        Self { slot, first_index, entries, answers: None }
    }

    pub(crate) fn with_answers(self, answers: &'a Answers) -> Self {
        Self { answers: Some(answers), ..self }
    }

    /// Other entries in place of these, for a machine wrapped by this one: its answers go where the answers to this batch go.
    #[must_use]
    pub fn with_entries<'b>(&'b self, first_index: u64, entries: Batch<'b>) -> CommittedBatch<'b> {
        CommittedBatch { slot: self.slot, first_index, entries, answers: self.answers }
    }

    /// The entries, each with its index.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &'a [u8])> + use<'a> {
        (self.first_index..).zip(self.entries.iter())
    }

    /// Answers the caller that proposed the entry at this index with [`Handle::execute`](crate::Handle::execute). The closure
    /// is called only where someone waits for the answer or [may ask again](crate::Handle::submit_once), so nothing that must be
    /// the same on all nodes may depend on it.
    pub fn answer(&self, index: u64, answer: impl FnOnce() -> Vec<u8>) {
        if let Some(answers) = self.answers {
            answers.give(index, answer);
        }
    }
}

/// A state machine: it gets every committed entry of its group, in order, and each once per start of the node.
///
/// By default it runs on the thread of the group's shard, and must not block. With
/// [`Options::apply_threads`](crate::Options::apply_threads), `apply`, `checkpoint` and queries run on other threads, one at a
/// time for each group, and may block; the shard calls the other methods in between.
///
/// A machine in memory returns 0 as its durable index and takes checkpoints. A machine on disk stores the index of the last
/// applied entry in the same transaction as its data, and takes checkpoints [on demand](StateMachine::checkpoints_on_demand), for
/// replicas that lag so far that the log no longer has what they need.
pub trait StateMachine: std::any::Any + Send {
    /// The last index whose effect this machine holds durably: the entries after it are handed over again after a restart,
    /// and the log up to it may be trimmed. A machine in memory returns 0. The index may be past the end of the log, when a
    /// power cut took the end of the log but not the machine's data. It may lie within a batch only if
    /// [`StateMachine::skips_what_it_holds`] returns true.
    fn durable_index(&self) -> u64;

    /// Applies a batch.
    ///
    /// # Errors
    /// An error stops the node, because a state machine that skipped a batch would differ from its peers for ever. So return
    /// one only when something is wrong with this node. An invalid entry is invalid on all nodes, and comes again at each
    /// start: let it have no effect. [`StateMachine::before_propose`] can also refuse it before it is proposed.
    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError>;

    /// Applies all batches that are ready, in order: at least one, and a few MiB at most unless one is a large entry. Only apply
    /// threads call it. A machine on disk overrides it to commit them in one transaction.
    ///
    /// # Errors
    /// As for [`StateMachine::apply`].
    fn apply_batches(&mut self, batches: &[CommittedBatch<'_>]) -> Result<(), MachineError> {
        batches.iter().try_for_each(|batch| self.apply(batch))
    }

    /// Whether [`StateMachine::before_propose`] is called before entries are proposed. Asked once, when the group is created
    /// or recovered.
    fn prepares_proposals(&self) -> bool {
        false
    }

    /// Called on the leader when an entry is about to be proposed. Returns what to propose in its place, or `None` to propose
    /// it unchanged. This way, what must be the same on all replicas is decided once: a time, a random number, the result of
    /// a lookup. The state seen here may be older than the one the entry is applied to, since entries in flight are not
    /// applied yet. A repeated entry is prepared again, and a prepared entry may never be committed, so this method must not
    /// change the state.
    ///
    /// # Errors
    /// An error refuses the entry, and everything proposed in the same batch, with
    /// [`Rejection::Refused`](crate::Rejection::Refused). Entries that their session is known to have committed are not
    /// passed here again.
    fn before_propose(&mut self, entry: &[u8]) -> Result<Option<Vec<u8>>, MachineError> {
        let _ = entry;
        Ok(None)
    }

    /// Whether this machine takes checkpoints. Without them its log can only be trimmed up to what all replicas have, and a
    /// replica that has lost its data must be restored from a backup.
    fn takes_checkpoints(&self) -> bool {
        false
    }

    /// Whether a machine that takes checkpoints is asked for one only when a replica needs entries that the log no longer has.
    /// For a machine on disk, which is durable by itself: the log is trimmed up to [`StateMachine::durable_index`], and a
    /// checkpoint is deleted about 10 s after its last use. Asked once, when the group is created or recovered.
    fn checkpoints_on_demand(&self) -> bool {
        false
    }

    /// Returns a frozen view of the whole state, which another thread writes while this machine goes on. It must be cheap to
    /// take.
    ///
    /// # Errors
    /// An error is logged, and the checkpoint is tried again later.
    fn checkpoint(&mut self) -> Result<Box<dyn Checkpoint>, MachineError> {
        Err("this state machine takes no checkpoints".into())
    }

    /// Replaces the whole state with that of a checkpoint, which contains the effects of all entries up to `index`. Called on
    /// a helper thread, or before the shard runs. A machine on disk must have made the new state durable, atomically, when
    /// this returns.
    ///
    /// # Errors
    /// An error stops the node.
    fn restore(&mut self, index: u64, input: &mut dyn io::Read) -> Result<(), MachineError> {
        let _ = input;
        Err(format!("this state machine takes no checkpoints, so not that of index {index} either").into())
    }

    /// Like [`StateMachine::restore`], for a checkpoint that was taken as [`CheckpointFiles`](crate::CheckpointFiles).
    ///
    /// # Errors
    /// An error stops the node.
    fn restore_files(&mut self, index: u64, files: ReceivedFiles<'_>) -> Result<(), MachineError> {
        let _ = files;
        Err(format!("the checkpoint of index {index} is a set of files, and this state machine has no `restore_files`")
            .into())
    }

    /// The entries after the last one applied, up to `index`, were for other machines of the group: see
    /// [`Router`](crate::Router). A machine on disk stores this index with its next write, so that the log can be trimmed.
    fn passed(&mut self, index: u64) {
        let _ = index;
    }

    /// The group was dropped, or has left this node. A machine that stores its own data deletes it here, durably, since a
    /// later group may have the same number. This may be called more than once, with some or none of the data left. It is
    /// also called on a machine just made for a new group, which is then made again.
    fn dropped(&mut self) {}

    /// Whether this machine accepts a batch whose first entries it holds already.
    fn skips_what_it_holds(&self) -> bool {
        false
    }

    /// The formats of entries and checkpoints that this machine reads and an earlier version of the program does not. Asked
    /// when the group is created or recovered.
    ///
    /// A node records a format in its data directory before it first stores something in that format. It refuses to start
    /// with a machine that has a lower version of a recorded format, and so do releases of Synod from before this method. Until
    /// then, the node can go back to the earlier program. Nodes that still *run* the earlier program are not protected: propose
    /// new entries only once all nodes can apply them.
    fn formats(&self) -> Formats {
        Formats::default()
    }

    /// The [formats](StateMachine::formats) that a checkpoint of the current state needs. Asked before each
    /// [`StateMachine::checkpoint`] and after each [`StateMachine::restore`].
    fn formats_of_state(&self) -> Vec<Format> {
        Vec::new()
    }
}

/// A frozen view of a state machine's state.
pub trait Checkpoint: Send {
    /// Writes the state. Runs on a helper thread, so it may take its time.
    ///
    /// # Errors
    /// Those of `out`, or why there is nothing to write.
    fn write(self: Box<Self>, out: &mut dyn io::Write) -> io::Result<()>;

    /// The directory whose files are the state, in place of [`Checkpoint::write`]: see
    /// [`CheckpointFiles`](crate::CheckpointFiles).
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

/// Makes the state machine of a group, on the thread of its shard; `None` means that the group has none and its log is only
/// read. An error keeps the node from starting, or stops it if the group is created at run time: without the machine, the
/// node would let go of log entries that no one has applied.
pub type MachineFactory =
    Arc<dyn Fn(GroupId) -> Result<Option<Box<dyn StateMachine>>, MachineError> + Send + std::marker::Sync>;
