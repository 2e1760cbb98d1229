//! The commands about groups that this node's handles have given. Each is sent to its catalog's leader, wherever that is.
//!
//! Invariants:
//! - A command is repeated only after an attempt that had no effect, so it takes effect at most once.
//! - Once a caller has the leader's result, this node's catalog shows it, unless the timeout has come first.

use std::sync::{Arc, OnceLock};

use super::Catalog;
use crate::api::groups::{GroupChange, GroupError};
use crate::api::limits::GROUP_ORDERS_MAX;
use crate::api::outcome::{GroupId, Rejection};
use crate::client::flow::RETRY_NS;
use crate::codec::wire::group_commands::{CommandOutcome, GroupCommand};
use crate::shard::clients::replies::Callback;
use crate::shard::groups::Groups;

/// Filled by a callback, which cannot reach the shard.
type Cell<T> = Arc<OnceLock<T>>;

/// Where the catalog's leader is for one attempt.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Leader {
    Local,
    Remote,
}

enum Stage {
    /// The next attempt is due at this time. The call ends with `obstacle` if its deadline comes first.
    Paused {
        until_ns: u64,
        obstacle: CommandOutcome,
    },
    Attempting {
        outcome: Cell<CommandOutcome>,
        leader: Leader,
    },
    /// Another node has decided, and a read of the catalog brings this node up to date.
    CatchingUp {
        outcome: CommandOutcome,
        is_read: Cell<()>,
    },
}

/// The shard's next action for a command.
pub(crate) enum Step {
    Wait,
    Attempt,
    ReadCatalog(Callback<()>),
    Respond(CommandOutcome),
}

pub(crate) struct HandleCommand {
    command: GroupCommand,
    deadline_ns: u64,
    attempts: usize,
    stage: Stage,
    reply: Callback<CommandOutcome>,
}

impl HandleCommand {
    pub(crate) fn new(command: GroupCommand, deadline_ns: u64, reply: Callback<CommandOutcome>) -> Self {
        let stage = Stage::Paused { until_ns: 0, obstacle: Rejection::NotLeader { leader: None }.into() };
        Self { command, deadline_ns, attempts: 0, stage, reply }
    }

    pub(crate) fn command(&self) -> &GroupCommand {
        &self.command
    }

    pub(crate) fn deadline_ns(&self) -> u64 {
        self.deadline_ns
    }

    pub(crate) fn attempts(&self) -> usize {
        self.attempts
    }

    /// Begins an attempt, and returns the callback for its outcome.
    pub(crate) fn begin_attempt(&mut self, leader: Leader) -> Callback<CommandOutcome> {
        let outcome = Cell::default();
        self.attempts += 1;
        self.stage = Stage::Attempting { outcome: Arc::clone(&outcome), leader };
        fill(outcome)
    }

    pub(crate) fn respond(self, outcome: CommandOutcome) {
        (self.reply)(outcome);
    }

    /// `is_settled`: this node is neither opening nor deleting a replica of the group.
    pub(crate) fn next_step(&mut self, now_ns: u64, is_stopping: bool, is_settled: bool) -> Step {
        let is_over = is_stopping || self.deadline_ns <= now_ns;
        match &self.stage {
            Stage::Paused { .. } if is_stopping => Step::Respond(Rejection::Stopping.into()),
            Stage::Paused { obstacle, .. } if is_over && self.attempts > 0 => Step::Respond(obstacle.clone()),
            Stage::Paused { until_ns, .. } if now_ns < *until_ns => Step::Wait,
            Stage::Paused { .. } => Step::Attempt,
            Stage::Attempting { outcome, leader } => match outcome.get().cloned() {
                None => Step::Wait,
                Some(obstacle) if self.is_transient(&obstacle) => {
                    self.stage = Stage::Paused { until_ns: now_ns + RETRY_NS, obstacle };
                    Step::Wait
                }
                Some(outcome)
                    if *leader == Leader::Remote && outcome != CommandOutcome::Failed(GroupError::Unknown) =>
                {
                    let is_read = Cell::default();
                    self.stage = Stage::CatchingUp { outcome, is_read: Arc::clone(&is_read) };
                    Step::ReadCatalog(fill(is_read))
                }
                Some(outcome) => Step::Respond(outcome),
            },
            Stage::CatchingUp { outcome, is_read } if is_over || (is_read.get().is_some() && is_settled) => {
                Step::Respond(outcome.clone())
            }
            Stage::CatchingUp { .. } => Step::Wait,
        }
    }

    /// Whether an attempt had no effect, and a later one may succeed.
    fn is_transient(&self, outcome: &CommandOutcome) -> bool {
        match outcome {
            CommandOutcome::Failed(GroupError::Rejected(_) | GroupError::Superseded) => true,
            // For a migration, it may last until the cluster is reconfigured.
            CommandOutcome::Failed(GroupError::Busy) => {
                !matches!(self.command, GroupCommand::Change(GroupChange::Migrate(..)))
            }
            _ => false,
        }
    }
}

fn fill<T: Send + Sync + 'static>(cell: Cell<T>) -> Callback<T> {
    Box::new(move |value| _ = cell.set(value))
}

#[derive(Default)]
pub(crate) struct HandleCommands(Vec<HandleCommand>);

impl HandleCommands {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.0.len() >= GROUP_ORDERS_MAX
    }

    /// Keeps a command for its next step.
    pub(crate) fn keep(&mut self, command: HandleCommand) {
        self.0.push(command);
    }

    pub(crate) fn take_all(&mut self) -> Vec<HandleCommand> {
        std::mem::take(&mut self.0)
    }
}

impl Catalog {
    /// Whether this node is neither opening a replica of the group, nor about to delete one.
    pub(crate) fn is_settled(&self, id: GroupId, groups: &Groups) -> bool {
        !self.is_opening(id) && !self.is_about_to_delete(id, groups)
    }
}
