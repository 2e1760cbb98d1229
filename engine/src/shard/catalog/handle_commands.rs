//! The commands about groups that this node's handles have given. Each is sent to its catalog's leader, wherever that is.
//!
//! Invariants:
//! - A command takes effect at most once. A creation has an idempotency token for that (see [`super::receipts`]); any other
//!   command is repeated only after an attempt that had no effect.
//! - A failure is reported only if no attempt can have had an effect.
//! - Once a caller has the leader's result, this node's catalog shows it, unless the timeout has come first.

use std::sync::{Arc, OnceLock};

use synod_core::Slot;

use super::Catalog;
use super::dynamic_groups::describe_group;
use crate::api::groups::{GroupChange, GroupError};
use crate::api::limits::GROUP_ORDERS_MAX;
use crate::api::outcome::{GroupId, Rejection};
use crate::client::flow::RETRY_NS;
use crate::codec::wire::group_commands::{CommandOutcome, GroupCommand};
use crate::shard::clients::replies::Callback;
use crate::shard::context::Context;
use crate::shard::groups::Groups;

pub(crate) const UNKNOWN: CommandOutcome = CommandOutcome::Failed(GroupError::Unknown);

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
    /// Another node or an earlier attempt has decided, or may have. A read of the catalog brings this node up to date.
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
    token: u64,
    deadline_ns: u64,
    attempts: usize,
    /// The outcome of an earlier attempt is unknown.
    is_in_doubt: bool,
    stage: Stage,
    reply: Callback<CommandOutcome>,
}

impl HandleCommand {
    pub(crate) fn new(command: GroupCommand, token: u64, deadline_ns: u64, reply: Callback<CommandOutcome>) -> Self {
        let stage = Stage::Paused { until_ns: 0, obstacle: Rejection::NotLeader { leader: None }.into() };
        Self { command, token, deadline_ns, attempts: 0, is_in_doubt: false, stage, reply }
    }

    pub(crate) fn command(&self) -> &GroupCommand {
        &self.command
    }

    pub(crate) fn token(&self) -> u64 {
        self.token
    }

    pub(crate) fn deadline_ns(&self) -> u64 {
        self.deadline_ns
    }

    pub(crate) fn attempts(&self) -> usize {
        self.attempts
    }

    /// Whether this node has seen an attempt with an unknown outcome take effect. The leader may lack that
    /// receipt, and would create a group again that has been dropped since.
    pub(crate) fn has_receipt(&self, catalog: &Catalog) -> bool {
        self.is_in_doubt && catalog.receipts().find(self.command.group(), self.token).is_some()
    }

    /// Begins an attempt, and returns the callback for its outcome.
    pub(crate) fn begin_attempt(&mut self, leader: Leader) -> Callback<CommandOutcome> {
        let outcome = Cell::default();
        self.attempts += 1;
        self.stage = Stage::Attempting { outcome: Arc::clone(&outcome), leader };
        fill(outcome)
    }

    pub(crate) fn respond(self, outcome: CommandOutcome, catalog: &Catalog, cx: &Context) {
        let is_failure = matches!(outcome, CommandOutcome::Failed(_) | CommandOutcome::Refused(_));
        if self.is_in_doubt && is_failure {
            let receipt = catalog.receipts().find(self.command.group(), self.token);
            return (self.reply)(receipt.map_or(UNKNOWN, |slot| created_in(slot, &self.command, cx)));
        }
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
                Some(UNKNOWN) if self.command.is_creation() => {
                    self.is_in_doubt = true;
                    self.catch_up(UNKNOWN)
                }
                Some(UNKNOWN) => Step::Respond(UNKNOWN),
                Some(outcome) if *leader == Leader::Remote || self.is_in_doubt => self.catch_up(outcome),
                Some(outcome) => Step::Respond(outcome),
            },
            Stage::CatchingUp { outcome: UNKNOWN, is_read } if is_read.get().is_some() => {
                self.stage = Stage::Paused { until_ns: now_ns + RETRY_NS, obstacle: UNKNOWN };
                Step::Wait
            }
            Stage::CatchingUp { outcome, is_read } if is_over || (is_read.get().is_some() && is_settled) => {
                Step::Respond(outcome.clone())
            }
            Stage::CatchingUp { .. } => Step::Wait,
        }
    }

    fn catch_up(&mut self, outcome: CommandOutcome) -> Step {
        let is_read = Cell::default();
        self.stage = Stage::CatchingUp { outcome, is_read: Arc::clone(&is_read) };
        Step::ReadCatalog(fill(is_read))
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

/// The result of a command that has created its group in this slot.
pub(crate) fn created_in(slot: Slot, command: &GroupCommand, cx: &Context) -> CommandOutcome {
    match command {
        GroupCommand::Change(change) => CommandOutcome::Changed(describe_group(change.group(), slot, false, cx)),
        GroupCommand::CreateOn { .. } => CommandOutcome::Placed { version: slot.0 },
    }
}

impl Catalog {
    /// Whether this node is neither opening a replica of the group, nor about to delete one.
    pub(crate) fn is_settled(&self, id: GroupId, groups: &Groups) -> bool {
        !self.is_opening(id) && !self.is_about_to_delete(id, groups)
    }
}
