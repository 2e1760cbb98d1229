//! A group's restore, and an archive's claim on its entries: `docs/internals/backup.md`. Part of the apply state.
//!
//! Invariant: a group begins at most once, before its first entry, and its phase only advances. So a command of a
//! restore that arrives twice or late does no harm.

use serde::{Deserialize, Serialize};

use super::control::LogControl;
use super::kind::{KindFields, TAGGED_MAX};
use super::sessions::NUMBER_MAX;
use crate::api::backup::{Beginning, Claim, Opening};
use crate::api::log::LogError;

/// The writer epoch in the headers of restored entries. No fence reaches it.
pub(crate) const RESTORER: u64 = TAGGED_MAX;
/// The largest index or writer epoch that a group can begin with. It leaves room to grow within a header.
const START_MAX: u64 = TAGGED_MAX / 4;
const _: () = assert!(START_MAX < NUMBER_MAX);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum BackupCommand {
    Begin(Beginning),
    /// A majority has the checkpoint.
    Loaded,
    /// The two halves of a remembered request, which does not fit one header.
    RequestClient {
        index: u64,
        client: u64,
    },
    RequestFingerprint {
        index: u64,
        fingerprint: u64,
    },
    Open(Opening),
    /// With index 0, claims a group that has no claim. Otherwise advances the archive's claim.
    Claim(Claim),
    Release {
        archive: u32,
    },
    /// The next remembered requests, up to this index. The command's entry has them as a [page](super::requests::pages).
    Requests {
        last_index: u64,
    },
}

impl BackupCommand {
    /// The command's number, and two arguments of 56 and 64 bits.
    pub(super) fn fields(self) -> (u8, u64, u64) {
        let flagged = |number: u64, flag: bool| number << 1 | u64::from(flag);
        match self {
            Self::Begin(Beginning { token, first_index, has_checkpoint }) => {
                (0, flagged(token.into(), has_checkpoint), first_index)
            }
            Self::Loaded => (1, 0, 0),
            Self::RequestClient { index, client } => (2, index, client),
            Self::RequestFingerprint { index, fingerprint } => (3, index, fingerprint),
            Self::Open(opening) => (4, flagged(opening.writer_epoch, opening.is_sealed), opening.next_index),
            Self::Claim(claim) => (5, flagged(claim.archive.into(), claim.blocks_writes), claim.next_index),
            Self::Release { archive } => (6, flagged(archive.into(), false), 0),
            Self::Requests { last_index } => (7, last_index, 0),
        }
    }

    pub(super) fn of(number: u8, short: u64, long: u64) -> Option<Self> {
        let id = u32::try_from(short >> 1).ok();
        let flag = short & 1 == 1;
        let command = match number {
            0 => Self::Begin(Beginning { token: id?, first_index: long, has_checkpoint: flag }),
            1 => Self::Loaded,
            2 => Self::RequestClient { index: short, client: long },
            3 => Self::RequestFingerprint { index: short, fingerprint: long },
            4 => Self::Open(Opening { next_index: long, writer_epoch: short >> 1, is_sealed: flag }),
            5 => Self::Claim(Claim { archive: id?, next_index: long, blocks_writes: flag }),
            6 => Self::Release { archive: id? },
            7 => Self::Requests { last_index: short },
            _ => return None,
        };
        command.is_valid().then_some(command)
    }

    pub(crate) fn is_valid(self) -> bool {
        match self {
            Self::Begin(beginning) => {
                // A checkpoint covers at least one entry.
                let first_index_min = if beginning.has_checkpoint { 2 } else { 1 };
                (first_index_min..=START_MAX).contains(&beginning.first_index)
            }
            Self::RequestClient { index, .. }
            | Self::RequestFingerprint { index, .. }
            | Self::Requests { last_index: index } => index <= TAGGED_MAX,
            Self::Open(opening) => opening.writer_epoch <= START_MAX,
            Self::Loaded | Self::Claim(_) | Self::Release { .. } => true,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Phase {
    /// The group has not begun from a backup.
    #[default]
    Unused,
    /// The group waits for its checkpoint.
    Loading,
    /// The group takes restored entries and requests.
    Filling,
    Open,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct BackupState {
    phase: Phase,
    token: u32,
    first_index: u64,
    /// The log's end when the group opened.
    opened_at: u64,
    /// The index of the last restored request.
    remembered: u64,
    half_request: HalfRequest,
    claim: Option<Claim>,
}

/// The first half of a restored request, whose [fingerprint](BackupCommand::RequestFingerprint) is due.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct HalfRequest {
    index: u64,
    client: u64,
}

/// A command's effect on the rest of the apply state.
pub(super) enum Change {
    SkipTo(u64),
    Remember { index: u64, kind_fields: KindFields },
    RememberBefore(u64),
    Open(Opening),
}

impl BackupState {
    pub(crate) const UNUSED: Self = Self {
        phase: Phase::Unused,
        token: 0,
        first_index: 0,
        opened_at: 0,
        remembered: 0,
        half_request: HalfRequest { index: 0, client: 0 },
        claim: None,
    };

    pub(crate) fn phase(&self) -> Phase {
        self.phase
    }

    pub(crate) fn is_restoring(&self) -> bool {
        matches!(self.phase, Phase::Loading | Phase::Filling)
    }

    /// Whether a reader that sees the entries before this index would see a half-restored group.
    pub(crate) fn hides(&self, next_index: u64) -> bool {
        self.is_restoring() || next_index < self.opened_at
    }

    /// The index after the last restored entry so far.
    pub(crate) fn restored_end(&self, next_index: u64) -> u64 {
        if self.is_restoring() { next_index } else { self.opened_at }
    }

    /// The first index that must not be lost before it is archived. Restored entries come from an archive.
    pub(crate) fn irreplaceable_from(&self, next_index: u64) -> Option<u64> {
        self.claim.map(|claim| claim.next_index.max(self.restored_end(next_index)))
    }

    pub(crate) fn claim(&self) -> Option<Claim> {
        self.claim
    }

    /// A command's result, if the command would change nothing: the end of the restored entries, or an error.
    pub(crate) fn result(
        &self,
        command: BackupCommand,
        next_index: u64,
        control: &LogControl,
    ) -> Option<Result<u64, LogError>> {
        let end = self.restored_end(next_index);
        let done = Some(Ok(end));
        let conflict = |text: String| Some(Err(LogError::Conflict(text)));
        match (command, self.phase) {
            (BackupCommand::Begin(_), Phase::Unused) if next_index == 1 && control.refusal(0).is_none() => None,
            (BackupCommand::Begin(_), Phase::Unused) => conflict("the group has entries, a writer or a seal".into()),
            (BackupCommand::Begin(beginning), _)
                if beginning.token == self.token && beginning.first_index == self.first_index =>
            {
                done
            }
            (BackupCommand::Begin(_), _) => {
                conflict(format!("the group has begun from another backup, at index {}", self.first_index))
            }
            (BackupCommand::Loaded, Phase::Filling | Phase::Open) => done,
            (
                BackupCommand::RequestClient { index, .. }
                | BackupCommand::RequestFingerprint { index, .. }
                | BackupCommand::Requests { last_index: index },
                phase,
            ) => {
                let is_restored = index <= self.remembered || phase == Phase::Open;
                if is_restored { done } else { None }
            }
            (BackupCommand::Open(opening), Phase::Open) if opening.next_index == end => done,
            (BackupCommand::Open(opening), phase) if opening.next_index < end || phase == Phase::Open => {
                conflict(format!("the group is already restored up to index {}", end.saturating_sub(1)))
            }
            (BackupCommand::Loaded | BackupCommand::Open(_), _) => None,
            (BackupCommand::Claim(new), _) => match self.claim {
                None if new.next_index == 0 => None,
                None => conflict("the archive has no claim on the group".into()),
                Some(old) if old.archive != new.archive => conflict("another archive has claimed the group".into()),
                Some(old) if new.next_index <= old.next_index && new.blocks_writes == old.blocks_writes => done,
                Some(_) => None,
            },
            (BackupCommand::Release { archive }, _) => match self.claim {
                Some(claim) if claim.archive == archive => None,
                _ => done,
            },
        }
    }

    pub(super) fn apply(&mut self, command: BackupCommand, next_index: u64, control: &LogControl) -> Option<Change> {
        // A command that has a result already changes nothing, so a repeated or late command is harmless.
        if self.result(command, next_index, control).is_some() {
            return None;
        }
        match (command, self.phase) {
            (BackupCommand::Begin(Beginning { token, first_index, has_checkpoint }), _) => {
                self.phase = if has_checkpoint { Phase::Loading } else { Phase::Filling };
                self.token = token;
                self.first_index = first_index;
                return Some(Change::SkipTo(first_index));
            }
            (BackupCommand::Loaded, Phase::Loading) => self.phase = Phase::Filling,
            (BackupCommand::RequestClient { index, client }, Phase::Filling) if index < next_index => {
                self.half_request = HalfRequest { index, client };
            }
            (BackupCommand::RequestFingerprint { index, fingerprint }, Phase::Filling)
                if index == self.half_request.index =>
            {
                self.remembered = index;
                let kind_fields = KindFields { client: self.half_request.client, sequence: fingerprint };
                return Some(Change::Remember { index, kind_fields });
            }
            (BackupCommand::Requests { last_index }, Phase::Filling) if last_index < next_index => {
                self.remembered = last_index;
                return Some(Change::RememberBefore(last_index + 1));
            }
            (BackupCommand::Open(opening), Phase::Filling) if opening.next_index == next_index => {
                self.phase = Phase::Open;
                self.opened_at = next_index;
                return Some(Change::Open(opening));
            }
            (BackupCommand::Claim(new), _) if new.next_index <= next_index => {
                let old = self.claim.map_or(control.first_index(), |old| old.next_index);
                self.claim = Some(Claim { next_index: new.next_index.max(old), ..new });
            }
            (BackupCommand::Release { .. }, _) => self.claim = None,
            _ => {}
        }
        None
    }

    pub(super) fn numbers(&self) -> impl Iterator<Item = u64> {
        let Self { phase, token, first_index, opened_at, remembered, half_request, claim } = *self;
        let HalfRequest { index, client } = half_request;
        let claim = claim.map_or([0; 3], |claim| [claim.archive.into(), claim.next_index, claim.blocks_writes.into()]);
        [phase as u64, token.into(), first_index, opened_at, remembered, index, client].into_iter().chain(claim)
    }

    /// The inverse of [`Self::numbers`]; `None` if the numbers are invalid for a log with this next index.
    pub(super) fn take(next_index: u64, numbers: &mut dyn Iterator<Item = u64>) -> Option<Self> {
        let mut up_to = |max: u64| numbers.next().filter(|number| *number <= max);
        Some(Self {
            phase: [Phase::Unused, Phase::Loading, Phase::Filling, Phase::Open][up_to(3)? as usize],
            token: up_to(u32::MAX.into())? as u32,
            first_index: up_to(next_index)?,
            opened_at: up_to(next_index)?,
            remembered: up_to(next_index - 1)?,
            half_request: HalfRequest { index: up_to(next_index - 1)?, client: up_to(u64::MAX)? },
            claim: match (up_to(u32::MAX.into())? as u32, up_to(next_index)?, up_to(1)? == 1) {
                (0, 0, false) => None,
                (_, 0, _) => return None,
                (archive, next_index, blocks_writes) => Some(Claim { archive, next_index, blocks_writes }),
            },
        })
    }
}
