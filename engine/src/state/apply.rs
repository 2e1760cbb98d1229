//! A group's apply state: a deterministic function of the chosen log, so all replicas agree on it.
//!
//! Slots are applied in order, and each yields an [`Effect`], such as entries with their indexes. Summary records
//! persist the state, so that the log before them can be trimmed.

use std::ops::Range;

use synod_core::{Ballot, Body, Configuration, EpochRun, Slot, Value};
use synod_wal::crc32c_append_array;
use synod_wal::record::body_crc;
use zerocopy::IntoBytes;
use zerocopy::little_endian::{U16, U32, U64};

use crate::api::keep::Retention;
use crate::api::log::LogError;
use crate::bytes::Reader;
use crate::marks::{Mark, mark};
use crate::state::backup::{BackupCommand, BackupState, Change, Phase, RESTORER};
use crate::state::catalog::CatalogState;
use crate::state::configuration;
use crate::state::control::LogControl;
use crate::state::kind::{BatchKind, KindFields, is_session};
use crate::state::large::PartOf;
use crate::state::payload::{BatchHeader, Payload};
use crate::state::requests::lone::LoneRequests;
use crate::state::requests::{Horizon, Remembered, RequestKey, RequestStatus};
use crate::state::sessions::command::Command;
use crate::state::sessions::ids::{SequenceNumber, SessionId};
use crate::state::sessions::{NUMBER_MAX, SequenceCheck, Sessions};

/// Flags in the encoded state: the leader's epoch has no gap; the lone requests follow at the end;
/// the log's control state follows after them; then the state of backups; and then the span of shared requests.
const EPOCH_OPEN: u64 = 1;
const HAS_REQUESTS: u64 = 2;
const HAS_CONTROL: u64 = 4;
const HAS_BACKUP: u64 = 8;
const HAS_REQUEST_SPAN: u64 = 16;

/// The replicated state of one group after applying slot [`ApplyState::slot`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[repr(C)]
pub(crate) struct ApplyState {
    // Rarely used fields first: see `HOT_START`.
    /// The number of batches that were chosen but took no effect, as after a leader change.
    pub(crate) void_batches: u64,
    /// The last chosen configuration, if any.
    pub(crate) configuration: Option<Configuration>,
    /// The log retention, if it was ever set. It is stored in record headers rather than in the state's encoding, which
    /// older releases must still be able to read.
    pub(crate) keep: Option<Retention>,
    /// See [`Self::request_span`]. `None` before the group's first request that shared a slot.
    request_span: Option<Range<u64>>,
    /// See [`Self::request_horizon`].
    horizon: Horizon,
    /// The list of dynamic groups, if this is a catalog group. Other groups store only their placement version here.
    pub(crate) catalog: CatalogState,
    /// The last slot applied.
    pub(crate) slot: Slot,
    /// The index that the next entry gets; the first is 1.
    pub(crate) next_index: u64,
    /// A checksum chained over all applied slots, to detect diverging replicas.
    pub(crate) chain: u32,
    epoch: EpochRun,
    /// A large entry of which only the first parts have been applied.
    unfinished: Option<PartialEntry>,
    pub(crate) sessions: Sessions,
    /// From the first request on that is alone in its slot. Earlier releases cannot read a state with it.
    pub(crate) lone_requests: Option<Box<LoneRequests>>,
    /// Likewise, from the first log command or conditional append on.
    control: Option<Box<LogControl>>,
    /// Likewise, from the first command of a backup on. It implies `control`.
    backup: Option<Box<BackupState>>,
}

/// A partly applied large entry. Unless the next slot holds its next part, it never takes effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct PartialEntry {
    /// The slot of the large entry's first part.
    first: Slot,
    /// The large entry's total number of parts.
    count: u16,
    /// The log's chained checksum before the large entry's first part.
    chain: u32,
}

impl PartialEntry {
    /// Whether `part` in `slot` is the large entry's next part.
    fn is_continued_by(self, slot: Slot, part: PartOf) -> bool {
        self.count == part.count && self.first.0 + u64::from(part.number) == slot.0
    }
}

/// The bytes that each slot adds to [`ApplyState::chain`]. Replicas of all releases must compute the same ones.
#[derive(IntoBytes)]
#[repr(C)]
struct ChainLink {
    slot: U64,
    origin: U64,
    /// From bit 0 on: the slot has entries; the state has placements; a control state; a backup state.
    flags: u8,
    /// The low byte of the number of dynamic groups.
    groups: u8,
    /// There are at most 1024 sessions, so two bytes are enough.
    sessions: U16,
    /// The checksum of the value's body, or 0.
    crc: U32,
}

const _: () = assert!(size_of::<ChainLink>() == 24);

/// The effect of applying a chosen value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Effect {
    /// Entries with the indexes from `first_index` on: those of a batch, or a large entry that is now complete.
    Entries { first_index: u64 },
    /// A part of a large entry, but not the last.
    Part,
    /// A duplicate batch, with the original's slot and first index if they are still cached.
    Duplicate(Option<(Slot, u64)>),
    /// A batch whose sequence number or index is out of order, or a request whose id is rejected.
    OutOfSession,
    /// A batch of a client session that has ended or never existed.
    UnknownSession,
    /// Entries that the log [refuses](ApplyState::refusal).
    Refused,
    /// Any command. A newly opened session's id is the command's slot.
    Command,
    /// A batch that does not take effect, because a leader change left a gap before it, or the group is being restored.
    Void,
    /// A no-op, a new leader's epoch start, or a membership change: no entries.
    Nothing,
}

impl Default for ApplyState {
    fn default() -> Self {
        Self {
            slot: Slot::ZERO,
            next_index: 1,
            chain: 0,
            void_batches: 0,
            epoch: EpochRun::default(),
            unfinished: None,
            sessions: Sessions::default(),
            lone_requests: None,
            request_span: None,
            horizon: Horizon::START,
            control: None,
            backup: None,
            configuration: None,
            catalog: CatalogState::default(),
            keep: None,
        }
    }
}

impl ApplyState {
    /// The offset of the first field that every slot uses.
    pub(crate) const HOT_START: usize = std::mem::offset_of!(Self, catalog) + CatalogState::HOT_START;

    /// Applies the next slot.
    pub(crate) fn apply(&mut self, slot: Slot, value: &Value<Payload>) -> Effect {
        let body = match &value.body {
            Body::Batch(payload) => Body::Batch(payload.header()),
            Body::Noop => Body::Noop,
            Body::EpochStart => Body::EpochStart,
            Body::Configuration(configuration) => Body::Configuration(configuration.clone()),
        };
        self.apply_header(slot, &Value { origin: value.origin, body })
    }

    /// Like [`ApplyState::apply`], when only the value's header is available.
    pub(crate) fn apply_header(&mut self, slot: Slot, value: &Value<BatchHeader>) -> Effect {
        self.advance(slot, value)
    }

    /// The copy of [`ApplyState::apply_header`] that is specialised for batches.
    #[inline(always)]
    pub(crate) fn apply_batch(&mut self, slot: Slot, origin: Ballot, batch: BatchHeader) -> Effect {
        self.advance(slot, &Value { origin, body: Body::Batch(batch) })
    }

    #[inline(always)]
    fn advance(&mut self, slot: Slot, value: &Value<BatchHeader>) -> Effect {
        assert!(slot == self.slot.next(), "slots are applied in order, each once");
        self.slot = slot;
        let takes_effect = self.epoch.apply(value);
        let unfinished = self.unfinished.take();
        let is_later_part = |batch: &BatchHeader| batch.part.is_some_and(|part| part.number > 0);
        if unfinished.is_some() && !matches!(&value.body, Body::Batch(batch) if takes_effect && is_later_part(batch)) {
            mark(Mark::LargeUnfinished);
        }
        let (effect, crc) = match &value.body {
            Body::Batch(_) if !takes_effect => {
                self.void_batches += 1;
                (Effect::Void, 0)
            }
            Body::Batch(batch) => match batch.part {
                Some(part) => self.apply_part(slot, batch, part, unfinished),
                None if !self.has_control() && batch.client == 0 => {
                    (Effect::Entries { first_index: self.next_index }, batch.crc)
                }
                None if !self.has_control() && is_session(batch.client) => {
                    let fields = batch.kind_fields();
                    (self.append_in(fields.session(), fields.first_sequence(), slot, batch), batch.crc)
                }
                None => (self.decide_effect(slot, batch), batch.crc),
            },
            Body::Configuration(configuration) => {
                self.configuration = Some((**configuration).clone());
                (Effect::Nothing, body_crc(&[&configuration::encode(configuration)]))
            }
            Body::Noop | Body::EpochStart => (Effect::Nothing, 0),
        };
        if let (Effect::Entries { .. }, Body::Batch(batch)) = (effect, &value.body) {
            self.next_index += u64::from(batch.entries);
        }
        let mut flags = u8::from(matches!(effect, Effect::Entries { .. }));
        // An older release that skips placement or log commands must get a different checksum.
        flags |= u8::from(self.catalog.placements().is_some()) << 1;
        flags |= u8::from(self.has_control()) << 2;
        flags |= u8::from(self.has_backup()) << 3;
        let link = ChainLink {
            slot: slot.0.into(),
            origin: value.origin.pack().into(),
            flags,
            groups: self.catalog.len() as u8,
            sessions: (self.sessions.len() as u16).into(),
            crc: crc.into(),
        };
        let link: [u8; size_of::<ChainLink>()] = zerocopy::transmute!(link);
        self.chain = crc32c_append_array(self.chain, &link);
        effect
    }

    /// Applies a part of a large entry. An entry takes effect with its last part, if all other parts come directly before it.
    fn apply_part(
        &mut self,
        slot: Slot,
        batch: &BatchHeader,
        part: PartOf,
        unfinished: Option<PartialEntry>,
    ) -> (Effect, u32) {
        let unfinished = match part.number {
            0 => Some(PartialEntry { first: slot, count: part.count, chain: self.chain }),
            _ => unfinished.filter(|unfinished| unfinished.is_continued_by(slot, part)),
        };
        match unfinished {
            None => {
                self.void_batches += 1;
                (Effect::Void, 0)
            }
            Some(_) if part.is_last() => (self.decide_effect(slot, batch), batch.crc),
            Some(_) => {
                self.unfinished = unfinished;
                (Effect::Part, batch.crc)
            }
        }
    }

    /// The ballot of the latest leader whose epoch start (initial no-op) was applied.
    pub(crate) fn epoch(&self) -> Ballot {
        self.epoch.origin
    }

    /// A placeholder state with only a slot and a next index.
    pub(crate) fn unknown(slot: Slot, next_index: u64) -> Self {
        Self { slot, next_index, ..Self::default() }
    }

    /// Sets the log retention from its encoding in the record header.
    pub(crate) fn with_keep(self, number: u64) -> Self {
        Self { keep: Retention::of_number(number), ..self }
    }

    /// The last applied slot that is not in the middle of a large entry.
    pub(crate) fn entry_boundary(&self) -> Slot {
        match self.unfinished {
            Some(unfinished) => unfinished.first.prev(),
            None => self.slot,
        }
    }

    /// The state rolled back to before any partly applied large entry; parts change nothing else until the last one.
    /// Only such a state is persisted, so the parts stay in the log and are replayed after a restart.
    pub(crate) fn at_entry_boundary(&self) -> Self {
        match self.unfinished {
            Some(PartialEntry { chain, .. }) => {
                mark(Mark::SettledState);
                Self { slot: self.entry_boundary(), chain, unfinished: None, ..self.clone() }
            }
            None => self.clone(),
        }
    }

    /// Whether a persisted state is this one. It never has a partly applied entry, but this state may: if that entry was
    /// abandoned, and the next slot begins another, this slot is the boundary.
    pub(crate) fn is_persisted_as(&self, persisted: &Self) -> bool {
        self == persisted || self.unfinished.is_some() && Self { unfinished: None, ..self.clone() } == *persisted
    }

    /// The group's retention policy, given the config's.
    pub(crate) fn retention(&self, configured: Retention) -> Retention {
        let has_writer = self.control().writer_epoch() > 0;
        self.keep.unwrap_or(if has_writer { Retention::UntilTrimmed } else { configured })
    }

    pub(crate) fn control(&self) -> &LogControl {
        self.control.as_deref().unwrap_or(&LogControl::UNUSED)
    }

    pub(crate) fn has_control(&self) -> bool {
        self.control.is_some()
    }

    pub(crate) fn backup(&self) -> &BackupState {
        self.backup.as_deref().unwrap_or(&BackupState::UNUSED)
    }

    pub(crate) fn has_backup(&self) -> bool {
        self.backup.is_some()
    }

    /// Why a batch of `entries` can never take effect. A retry of a session's or a request's batch that may have taken
    /// effect is not refused.
    #[inline]
    pub(crate) fn refusal(&self, kind: BatchKind, entries: usize) -> Option<LogError> {
        let control = self.control.as_deref()?;
        let sessions = &self.sessions;
        match kind {
            BatchKind::Plain | BatchKind::SharedRequests => control.refusal(0),
            BatchKind::Exclusive { writer_epoch, .. } => control.refusal(writer_epoch),
            BatchKind::Session { session, sequence } => {
                let refusal = control.refusal(0)?;
                let is_new = sessions.contains(session) && !sessions.has_committed(session, sequence, entries);
                if is_new { Some(refusal) } else { None }
            }
            BatchKind::Request(key) => {
                let refusal = control.refusal(0)?;
                let is_new = matches!(self.request_status(key), RequestStatus::First | RequestStatus::Follows(_));
                if is_new { Some(refusal) } else { None }
            }
            BatchKind::Conditional { session, index } => {
                // A batch of an unknown session is not refused, and neither is a retry.
                sessions.next_sequence_at(session, index)?;
                match control.refusal(0) {
                    None if index < self.next_index => Some(LogError::UnexpectedIndex { expected: index }),
                    refusal => refusal,
                }
            }
            BatchKind::Command(_)
            | BatchKind::Log(_)
            | BatchKind::Backup(_)
            | BatchKind::Catalog(_)
            | BatchKind::Unknown(..) => None,
        }
    }

    /// Decides the effect of a batch that is not void.
    fn decide_effect(&mut self, slot: Slot, batch: &BatchHeader) -> Effect {
        let first_index = self.next_index;
        let kind = batch.kind();
        if self.refusal(kind, batch.entries as usize).is_some() {
            return Effect::Refused;
        }
        let backup = self.backup();
        match kind {
            BatchKind::Backup(command) => self.apply_backup(slot, command),
            BatchKind::Exclusive { writer_epoch: RESTORER, index }
                if backup.phase() == Phase::Filling && index == first_index =>
            {
                Effect::Entries { first_index }
            }
            // A refusal would be final, but a retry after the restore may take effect.
            _ if backup.is_restoring() && !matches!(kind, BatchKind::Command(_) | BatchKind::Catalog(_)) => {
                Effect::Void
            }
            BatchKind::Plain => Effect::Entries { first_index },
            BatchKind::Session { session, sequence } => self.append_in(session, sequence, slot, batch),
            // The leader has dropped the retries. By the void rule, it knew of every request before this slot.
            BatchKind::SharedRequests => {
                self.extend_request_span(first_index..first_index + u64::from(batch.entries));
                Effect::Entries { first_index }
            }
            BatchKind::Request(key) => {
                match self.lone_requests.get_or_insert_default().append(key, slot, first_index) {
                    Ok(()) => Effect::Entries { first_index },
                    Err(RequestStatus::Repeated(slot, first_index)) => Effect::Duplicate(Some((slot, first_index))),
                    Err(_) => Effect::OutOfSession,
                }
            }
            BatchKind::Exclusive { writer_epoch, .. } if writer_epoch != self.control().writer_epoch() => {
                Effect::OutOfSession
            }
            BatchKind::Exclusive { index, .. } if index < first_index => Effect::Duplicate(None),
            BatchKind::Exclusive { index, .. } if index > first_index => Effect::OutOfSession,
            BatchKind::Exclusive { .. } => Effect::Entries { first_index },
            BatchKind::Conditional { session, index } => self.append_at(session, index, slot, batch),
            BatchKind::Command(command) => {
                match command {
                    Command::ForgetRequests { through } => {
                        if let Some(requests) = &mut self.lone_requests {
                            requests.forget_through(through, &mut self.horizon);
                        }
                    }
                    Command::ForgetRequestsBefore { index } => {
                        if let Some(span) = &mut self.request_span {
                            span.start = index.clamp(span.start, span.end);
                            self.horizon.raise(span.start);
                        }
                    }
                    Command::Keep(keep) => self.keep = Some(keep),
                    command => self.sessions.command(slot, command),
                }
                Effect::Command
            }
            BatchKind::Log(command) => {
                self.control.get_or_insert_default().apply(command, first_index);
                Effect::Command
            }
            BatchKind::Catalog(command) => {
                self.catalog.apply(slot, command, self.configuration.as_ref());
                Effect::Command
            }
            BatchKind::Unknown(..) => Effect::UnknownSession,
        }
    }

    fn apply_backup(&mut self, slot: Slot, command: BackupCommand) -> Effect {
        let control = self.control.get_or_insert_default();
        match self.backup.get_or_insert_default().apply(command, self.next_index, control) {
            Some(Change::SkipTo(index)) => self.next_index = index,
            Some(Change::Remember { index, kind_fields: KindFields { client, sequence: fingerprint } }) => {
                if let Some(key) = RequestKey::of(client, fingerprint) {
                    // The client has checked that its requests fit the table.
                    let _ = self.lone_requests.get_or_insert_default().append(key, slot, index);
                }
            }
            Some(Change::RememberBefore(end)) => {
                let start = self.request_span().end.max(1).min(end);
                self.extend_request_span(start..end);
            }
            Some(Change::Open(opening)) => control.open(opening),
            None => {}
        }
        Effect::Command
    }

    /// Exactly-once: within a session only the next sequence number takes effect.
    fn append_in(&mut self, session: SessionId, sequence: SequenceNumber, slot: Slot, batch: &BatchHeader) -> Effect {
        let first_index = self.next_index;
        match self.sessions.append(session, sequence, batch.entries, slot, first_index) {
            SequenceCheck::Next => Effect::Entries { first_index },
            SequenceCheck::Duplicate(position) => Effect::Duplicate(position),
            SequenceCheck::Gap => Effect::OutOfSession,
            SequenceCheck::Unknown => Effect::UnknownSession,
        }
    }

    fn append_at(&mut self, session: SessionId, index: u64, slot: Slot, batch: &BatchHeader) -> Effect {
        self.control.get_or_insert_default();
        match self.sessions.next_sequence_at(session, index) {
            None if self.sessions.contains(session) => Effect::Duplicate(Some((slot, index))),
            None => Effect::UnknownSession,
            Some(sequence) if index == self.next_index => self.append_in(session, sequence, slot, batch),
            Some(_) if index < self.next_index => Effect::Refused,
            Some(_) => {
                // Otherwise a delayed attempt could take effect once the log has grown.
                self.sessions.command(slot, Command::Close { session });
                Effect::OutOfSession
            }
        }
    }

    /// The indexes in which the group remembers requests that shared a slot. Each replica has those in its
    /// [table](super::requests::table).
    pub(crate) fn request_span(&self) -> Range<u64> {
        self.request_span.clone().unwrap_or_default()
    }

    pub(crate) fn has_shared_requests(&self) -> bool {
        self.request_span.is_some()
    }

    fn extend_request_span(&mut self, added: Range<u64>) {
        let span = self.request_span();
        let start = if span.is_empty() { added.start } else { span.start };
        self.request_span = Some(start..added.end.max(span.end));
    }

    /// The group has forgotten all requests before this index; `None` if it remembers none.
    pub(crate) fn first_request_index(&self) -> Option<u64> {
        let lone = self.lone_requests().next().map(|oldest| oldest.first_index);
        lone.into_iter().chain(self.request_span().next()).min()
    }

    /// The group remembers each client's last request if that is at this index or later. An archive does not say which
    /// requests were forgotten before it, so any may have been.
    pub(crate) fn request_horizon(&self) -> u64 {
        self.horizon.index().max(self.backup().restored_end(self.next_index))
    }

    /// The remembered requests that were alone in their slot, in log order.
    pub(crate) fn lone_requests(&self) -> impl DoubleEndedIterator<Item = Remembered> {
        self.lone_requests.iter().flat_map(|requests| requests.iter())
    }

    /// Looks a request up among the lone ones.
    fn request_status(&self, key: RequestKey) -> RequestStatus {
        self.lone_requests.as_ref().map_or(RequestStatus::First, |requests| requests.status(key))
    }

    pub(crate) fn lone_request_count(&self) -> usize {
        self.lone_requests.as_deref().map_or(0, LoneRequests::len)
    }

    /// Appends the encoded apply state to `out`.
    ///
    /// # Panics
    /// When a large entry is partly applied.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        assert!(self.unfinished.is_none(), "only a settled state is saved");
        for number in [self.slot.0, self.next_index, u64::from(self.chain), self.void_batches, self.epoch.origin.pack()]
        {
            out.extend_from_slice(&number.to_le_bytes());
        }
        let flag = |is_set: bool, bit: u64| if is_set { bit } else { 0 };
        let flags = flag(self.epoch.open, EPOCH_OPEN)
            | flag(self.lone_requests.is_some(), HAS_REQUESTS)
            | flag(self.has_control(), HAS_CONTROL)
            | flag(self.has_backup(), HAS_BACKUP)
            | flag(self.has_shared_requests(), HAS_REQUEST_SPAN);
        out.extend_from_slice(&flags.to_le_bytes());
        self.sessions.encode(self.slot, self.next_index, out);
        let configuration = self.configuration.clone().unwrap_or_default();
        out.extend(configuration::numbers(&configuration).flat_map(u64::to_le_bytes));
        out.extend(self.catalog.encode_words().flat_map(u64::to_le_bytes));
        if let Some(requests) = &self.lone_requests {
            out.extend(requests.numbers().flat_map(u64::to_le_bytes));
        }
        if let Some(control) = &self.control {
            out.extend(control.numbers().flat_map(u64::to_le_bytes));
        }
        if let Some(backup) = &self.backup {
            out.extend(backup.numbers().flat_map(u64::to_le_bytes));
        }
        if let Some(span) = &self.request_span {
            out.extend_from_slice(&span.start.to_le_bytes());
            out.extend_from_slice(&span.end.to_le_bytes());
        }
    }

    /// Like [`ApplyState::decode`], for bytes that must hold a state and nothing else.
    pub(crate) fn decode_bytes(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        let state = Self::decode(&mut reader.words())?;
        if reader.is_empty() { Some(state) } else { None }
    }

    /// The inverse of [`ApplyState::encode`]; `None` if the words are invalid.
    pub(crate) fn decode(numbers: &mut dyn Iterator<Item = u64>) -> Option<Self> {
        let slot = Slot(numbers.next()?);
        let next_index = numbers.next()?;
        let chain = u32::try_from(numbers.next()?).ok()?;
        let void_batches = numbers.next()?;
        let origin = Ballot::unpack(numbers.next()?);
        let flags = numbers.next()?;
        let epoch = EpochRun { origin, open: flags & EPOCH_OPEN != 0 };
        if next_index == 0 || slot.0 > NUMBER_MAX || next_index > NUMBER_MAX || void_batches > NUMBER_MAX {
            return None;
        }
        let sessions = Sessions::decode(slot, next_index, numbers)?;
        // A state without a configuration is encoded with the default one.
        let configuration = configuration::take(numbers)?;
        let configuration = if configuration == Configuration::default() { None } else { Some(configuration) };
        let catalog = CatalogState::decode_words(slot, numbers)?;
        let lone_requests = match flags & HAS_REQUESTS {
            0 => None,
            _ => Some(Box::new(LoneRequests::take(slot, next_index, numbers)?)),
        };
        let control = match flags & HAS_CONTROL {
            0 => None,
            _ => Some(Box::new(LogControl::take(next_index, numbers)?)),
        };
        let backup = match flags & HAS_BACKUP {
            0 => None,
            _ => Some(Box::new(BackupState::take(next_index, numbers)?)),
        };
        let request_span = match flags & HAS_REQUEST_SPAN {
            0 => None,
            _ => Some(numbers.next()?..numbers.next()?),
        };
        if request_span.as_ref().is_some_and(|span| span.start > span.end || span.end > next_index) {
            return None;
        }
        // Any request before the oldest remembered one of its kind may have been forgotten.
        let mut horizon = Horizon::START;
        if let Some(span) = &request_span {
            horizon.raise(span.start);
        }
        if let Some(requests) = &lone_requests {
            horizon.raise(requests.iter().next().map_or(next_index, |oldest| oldest.first_index));
        }
        Some(Self {
            slot,
            next_index,
            chain,
            void_batches,
            epoch,
            unfinished: None,
            sessions,
            lone_requests,
            request_span,
            horizon,
            control,
            backup,
            configuration,
            catalog,
            keep: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use synod_core::MemberId;

    use super::*;

    fn value(body: Body<BatchHeader>) -> Value<BatchHeader> {
        Value { origin: Ballot::new(1, MemberId(1)), body }
    }

    fn batch(client: u64, sequence: u64, entries: u32) -> Value<BatchHeader> {
        value(Body::Batch(BatchHeader { entries, client, sequence, ..BatchHeader::default() }))
    }

    fn run(values: &[Value<BatchHeader>]) -> (ApplyState, Vec<Effect>) {
        let mut state = ApplyState::default();
        let effects = values.iter().map(|v| state.apply_header(state.slot.next(), v)).collect();
        (state, effects)
    }

    /// A command that opens a session.
    fn open() -> Value<BatchHeader> {
        let KindFields { client, sequence } = Command::Open { sessions_max: 8 }.kind_fields();
        batch(client, sequence, 1)
    }

    #[test]
    fn only_the_next_sequence_of_a_session_takes_effect() {
        let (state, effects) = run(&[
            value(Body::EpochStart),
            open(),
            batch(2, 1, 3),
            batch(2, 1, 3),
            batch(2, 4, 1),
            batch(2, 6, 1),
            batch(8, 1, 1),
            batch(0, 0, 2),
        ]);
        assert_eq!(
            effects,
            [
                Effect::Nothing,
                Effect::Command,
                Effect::Entries { first_index: 1 },
                Effect::Duplicate(Some((Slot(3), 1))),
                Effect::Entries { first_index: 4 },
                Effect::OutOfSession,
                Effect::UnknownSession,
                Effect::Entries { first_index: 5 },
            ]
        );
        assert_eq!(state.next_index, 7);
    }

    fn part(number: u16, count: u16, client: u64, sequence: u64) -> Value<BatchHeader> {
        let part = Some(PartOf { number, count });
        value(Body::Batch(BatchHeader { entries: 1, client, sequence, part, ..BatchHeader::default() }))
    }

    #[test]
    fn an_entry_in_parts_takes_effect_with_the_last() {
        let (state, effects) = run(&[
            value(Body::EpochStart),
            batch(0, 0, 2),
            part(0, 3, 0, 0),
            part(1, 3, 0, 0),
            part(2, 3, 0, 0),
            batch(0, 0, 1),
        ]);
        let entries = |first_index| Effect::Entries { first_index };
        assert_eq!(effects, [Effect::Nothing, entries(1), Effect::Part, Effect::Part, entries(3), entries(4)]);
        assert_eq!((state.next_index, state.void_batches), (5, 0));
    }

    #[test]
    fn what_comes_between_the_parts_ends_the_entry() {
        let others = [value(Body::Noop), value(Body::EpochStart), batch(0, 0, 1), part(0, 3, 0, 0), part(2, 4, 0, 0)];
        for other in others {
            let values = [value(Body::EpochStart), part(0, 3, 0, 0), other.clone(), part(2, 3, 0, 0)];
            let (state, effects) = run(&values);
            assert_eq!(effects[3], Effect::Void, "{other:?}");
            assert_eq!((state.at_entry_boundary(), state.entry_boundary()), (state.clone(), Slot(4)), "{other:?}");
        }
        let lone = [value(Body::EpochStart), part(1, 3, 0, 0), part(2, 3, 0, 0)];
        assert_eq!(run(&lone).1[1..], [Effect::Void, Effect::Void]);
        // The same ballot continues after an epoch start of another one: the entry was cut in two.
        let mut later = value(Body::EpochStart);
        later.origin = Ballot::new(2, later.origin.member());
        let cut = [value(Body::EpochStart), part(0, 2, 0, 0), later, part(1, 2, 0, 0)];
        assert_eq!(run(&cut).1[3], Effect::Void);
    }

    #[test]
    fn an_entry_in_parts_has_one_sequence() {
        let parts = |sequence| [part(0, 2, 2, sequence), part(1, 2, 2, sequence)];
        let mut values = vec![value(Body::EpochStart), open()];
        values.extend([parts(1), parts(1), parts(3), parts(2)].concat());
        let (state, effects) = run(&values);
        let last: Vec<Effect> = effects[2..].iter().skip(1).step_by(2).copied().collect();
        let first = Effect::Entries { first_index: 1 };
        let duplicate = Effect::Duplicate(Some((Slot(4), 1)));
        assert_eq!(last, [first, duplicate, Effect::OutOfSession, Effect::Entries { first_index: 2 }]);
        assert_eq!(state.next_index, 3);
    }

    #[test]
    fn a_state_is_saved_without_what_is_unfinished() {
        let before = [value(Body::EpochStart), open(), batch(2, 1, 1)];
        let (settled, _) = run(&before);
        let mut state = settled.clone();
        for number in 0..2 {
            let slot = state.slot.next();
            assert_eq!(state.apply_header(slot, &part(number, 3, 2, 2)), Effect::Part);
            assert_eq!((state.at_entry_boundary(), state.entry_boundary()), (settled.clone(), Slot(3)));
        }
        let mut bytes = Vec::new();
        state.at_entry_boundary().encode(&mut bytes);
        let mut numbers = bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes);
        let mut again = ApplyState::decode(&mut numbers).unwrap();
        // A replica that continues from there reads the parts again.
        for number in 0..3 {
            let slot = again.slot.next();
            again.apply_header(slot, &part(number, 3, 2, 2));
        }
        let slot = state.slot.next();
        assert_eq!(state.apply_header(slot, &part(2, 3, 2, 2)), Effect::Entries { first_index: 2 });
        assert_eq!(again, state);
        assert_eq!(state.entry_boundary(), Slot(6));
    }

    #[test]
    fn a_void_command_touches_no_session() {
        let (state, effects) = run(&[open()]);
        assert_eq!((effects, state.sessions.len()), (vec![Effect::Void], 0));
    }

    #[test]
    fn the_state_survives_its_encoding() {
        let (state, _) = run(&[value(Body::EpochStart), open(), batch(2, 1, 3), value(Body::Noop), batch(0, 0, 1)]);
        assert_eq!(state.void_batches, 1);
        let mut bytes = Vec::new();
        state.encode(&mut bytes);
        let mut numbers = bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes);
        assert_eq!(ApplyState::decode(&mut numbers), Some(state));
        assert_eq!(numbers.next(), None);
    }

    #[test]
    fn a_state_from_which_nothing_could_follow_is_refused() {
        let decode = |at: usize, number: u64| {
            // Slot, next index, checksum, void batches, epoch and whether it is open; no sessions, in no bytes; no
            // configuration; no groups created, and none placed.
            let mut numbers = [5, 7, 0, 1, 1 << 16, 1, 0, 0, 0, 0, 0, 0, 0, 0];
            numbers[at] = number;
            ApplyState::decode(&mut numbers.into_iter()).is_some()
        };
        for at in [0, 1, 3] {
            assert!(decode(at, NUMBER_MAX) && !decode(at, NUMBER_MAX + 1), "number {at}");
        }
    }

    #[test]
    fn the_span_of_requests_follows_batches_and_expiry_and_keeps_its_words() {
        let of = |kind: BatchKind, entries| batch(kind.kind_fields().client, kind.kind_fields().sequence, entries);
        let forget = |index| of(BatchKind::Command(Command::ForgetRequestsBefore { index }), 1);
        let shared = of(BatchKind::SharedRequests, 2);
        let values = [
            value(Body::EpochStart),
            shared.clone(),
            batch(0, 0, 1),
            shared.clone(),
            forget(3),
            forget(9),
            batch(0, 0, 1),
            shared,
        ];
        let spans = Vec::from_iter((1..=values.len()).map(|count| run(&values[..count]).0.request_span()));
        assert_eq!(spans, [0..0, 1..3, 1..3, 1..6, 3..6, 6..6, 6..6, 7..9]);

        let (state, mut bytes) = (run(&values).0, Vec::new());
        state.encode(&mut bytes);
        let words = Vec::from_iter(bytes.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)));
        assert_eq!((words[5], &words[words.len() - 2..]), (17, &[7, 9][..]));
        assert_eq!(ApplyState::decode(&mut words.into_iter()), Some(state));
    }

    #[test]
    fn the_chain_tells_logs_apart() {
        let (one, _) = run(&[value(Body::EpochStart), batch(0, 0, 1)]);
        let (two, _) = run(&[value(Body::EpochStart), value(Body::Noop)]);
        assert_ne!(one.chain, two.chain);
    }
}
