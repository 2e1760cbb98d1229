//! The history of client operations on one group's log: invocations and responses.
//!
//! Invariants: events are recorded in the order in which they happen, so times never decrease. Events are ordered by
//! their event number, not by time: one nanosecond may hold many. With several threads, a mutex around the history
//! preserves this, if each invocation is recorded before it is sent and each response after it arrives. [`Limits`]
//! bounds memory; a full history returns an error, because further operations would go unchecked.

use std::fmt;

/// How much a history may hold.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// How many appends, and how many reads.
    pub operations: usize,
    /// Entries returned by all reads together.
    pub entries_read: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { operations: 4 << 20, entries_read: 16 << 20 }
    }
}

/// The history has reached a limit, so further operations would go unchecked.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the history of group {group} is full: raise its limits, or run shorter")]
pub struct Full {
    /// The group.
    pub group: u64,
}

/// When an operation was invoked and when it returned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Span {
    /// Nanoseconds at invocation.
    pub invoked: u64,
    /// Nanoseconds at return; [`NEVER`] if it has not returned.
    pub returned: u64,
    /// The event number of the invocation.
    pub call: u32,
    /// The event number of the return; [`OPEN`] if it has not returned.
    pub end: u32,
}

/// The return time of an operation that never returned.
pub const NEVER: u64 = u64::MAX;
/// The event number of a return that never happened.
pub const OPEN: u32 = u32::MAX;

/// The outcome of an append.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// It is in the log, at this index.
    Committed {
        /// The index in the response.
        index: u64,
    },
    /// It is in the log, but the response had no index (a session's duplicate).
    Duplicate,
    /// Never proposed: it never takes effect.
    Rejected,
    /// Another value took its place: it never takes effect.
    Superseded,
    /// It may or may not take effect, now or later. Also the outcome of an append that has not returned.
    Unknown,
}

/// An append of one entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Append {
    /// When it ran.
    pub span: Span,
    /// Identifies the entry: no two appends share it.
    pub payload: u64,
    /// The outcome.
    pub outcome: Outcome,
    /// The invoking client.
    pub client: u32,
    /// The ordered proposer that it went through; 0 for none.
    pub handle: u32,
}

impl Append {
    /// The event number of the return, if the append is known to have taken effect by then; otherwise [`OPEN`].
    pub fn end(&self) -> u32 {
        match self.outcome {
            Outcome::Committed { .. } | Outcome::Duplicate => self.span.end,
            Outcome::Rejected | Outcome::Superseded | Outcome::Unknown => OPEN,
        }
    }
}

/// The consistency level of a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Freshness {
    /// The state at one instant between invocation and return.
    Linearizable,
    /// Some prefix, not shorter than this index.
    AtLeast(u64),
    /// Some prefix, not shorter than in this client's earlier reads of this kind.
    Monotonic,
    /// Some prefix.
    Stale,
}

/// A read of the tail, of a range, or of both.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Read {
    /// When it ran.
    pub span: Span,
    /// The highest index, if the reader got it.
    pub tail: Option<u64>,
    /// The index of the first entry returned, if there was any.
    pub first: u64,
    /// The consistency level.
    pub freshness: Freshness,
    /// The invoking client.
    pub client: u32,
    start: u32,
    count: u32,
}

impl Read {
    /// The index of the last entry returned; 0 if there was none.
    pub fn last(&self) -> u64 {
        if self.count == 0 { 0 } else { self.first + u64::from(self.count) - 1 }
    }

    /// The lower bound on the log's length that the read proves.
    pub fn seen(&self) -> u64 {
        self.tail.unwrap_or(0).max(self.last())
    }

    /// The exact length of the log at some instant during the read, if the read is linearizable.
    pub fn exact(&self) -> Option<u64> {
        self.tail.filter(|_| self.freshness == Freshness::Linearizable)
    }

    /// Whether the read has returned.
    pub fn has_returned(&self) -> bool {
        self.span.end != OPEN
    }
}

/// Names an append of a history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AppendId(u32);

/// Names a read of a history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadId(u32);

/// The operations of all clients on one group.
#[derive(Clone, Debug)]
pub struct History {
    group: u64,
    limits: Limits,
    now: u64,
    events: u32,
    appends: Vec<Append>,
    reads: Vec<Read>,
    entries: Vec<u64>,
}

impl History {
    /// An empty history.
    pub fn new(group: u64, limits: Limits) -> Self {
        // Event numbers (two per append and two per read) and entry offsets must fit in a `u32`.
        assert!(limits.operations < (OPEN / 4) as usize);
        assert!(limits.entries_read < OPEN as usize);
        Self { group, limits, now: 0, events: 0, appends: Vec::new(), reads: Vec::new(), entries: Vec::new() }
    }

    /// Records the invocation of an append. `handle` is its ordered proposer, if any (never 0).
    pub fn append(&mut self, now: u64, client: u32, handle: Option<u32>, payload: u64) -> Result<AppendId, Full> {
        assert!(handle != Some(0), "0 stands for no handle");
        if self.limits.operations <= self.appends.len() {
            return Err(Full { group: self.group });
        }
        let span = self.open(now);
        let handle = handle.unwrap_or(0);
        self.appends.push(Append { span, payload, outcome: Outcome::Unknown, client, handle });
        Ok(AppendId(self.appends.len() as u32 - 1))
    }

    /// Records the return of an append.
    pub fn appended(&mut self, now: u64, id: AppendId, outcome: Outcome) {
        let end = self.event(now);
        let append = &mut self.appends[id.0 as usize];
        assert!(append.span.end == OPEN, "{append} returns twice");
        (append.span.returned, append.span.end) = (now, end);
        append.outcome = outcome;
    }

    /// Records the invocation of a read.
    pub fn read(&mut self, now: u64, client: u32, freshness: Freshness) -> Result<ReadId, Full> {
        if self.limits.operations <= self.reads.len() {
            return Err(Full { group: self.group });
        }
        let span = self.open(now);
        self.reads.push(Read { span, tail: None, first: 0, freshness, client, start: 0, count: 0 });
        Ok(ReadId(self.reads.len() as u32 - 1))
    }

    /// Records the return of a read: the highest index, if reported, and the payloads from index `first` on. A failed
    /// read is left open.
    pub fn was_read(
        &mut self,
        now: u64,
        id: ReadId,
        tail: Option<u64>,
        first: u64,
        entries: &[u64],
    ) -> Result<(), Full> {
        assert!(entries.is_empty() || 1 <= first, "indexes begin at 1");
        if self.limits.entries_read < self.entries.len() + entries.len() {
            return Err(Full { group: self.group });
        }
        let end = self.event(now);
        let start = self.entries.len() as u32;
        self.entries.extend_from_slice(entries);
        let read = &mut self.reads[id.0 as usize];
        assert!(read.span.end == OPEN, "{read} returns twice");
        (read.span.returned, read.span.end) = (now, end);
        (read.tail, read.first, read.start, read.count) = (tail, first, start, entries.len() as u32);
        Ok(())
    }

    /// The group.
    pub fn group(&self) -> u64 {
        self.group
    }

    /// All appends, in the order of invocation.
    pub fn appends(&self) -> &[Append] {
        &self.appends
    }

    /// All reads, in the order of invocation.
    pub fn reads(&self) -> &[Read] {
        &self.reads
    }

    /// The payloads that a read of this history returned, from its first index on.
    pub fn entries(&self, read: &Read) -> &[u64] {
        &self.entries[read.start as usize..][..read.count as usize]
    }

    fn open(&mut self, now: u64) -> Span {
        Span { invoked: now, returned: NEVER, call: self.event(now), end: OPEN }
    }

    fn event(&mut self, now: u64) -> u32 {
        assert!(self.now <= now, "events are recorded in order, and {now} ns comes after {} ns", self.now);
        self.now = now;
        self.events += 1;
        self.events
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "invoked at {} ns (event {}), ", self.invoked, self.call)?;
        match self.end {
            OPEN => write!(f, "never returned"),
            end => write!(f, "returned at {} ns (event {end})", self.returned),
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Committed { index } => write!(f, "committed at index {index}"),
            Self::Duplicate => write!(f, "committed before"),
            Self::Rejected => write!(f, "rejected"),
            Self::Superseded => write!(f, "superseded"),
            Self::Unknown => write!(f, "unknown"),
        }
    }
}

impl fmt::Display for Append {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the append of payload {} by client {}", self.payload, self.client)?;
        if self.handle != 0 {
            write!(f, " through handle {}", self.handle)?;
        }
        write!(f, " ({}, {})", self.span, self.outcome)
    }
}

impl fmt::Display for Read {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the {:?} read of client {} ({}", self.freshness, self.client, self.span)?;
        if let Some(tail) = self.tail {
            write!(f, ", tail {tail}")?;
        }
        if self.count != 0 {
            write!(f, ", entries {} to {}", self.first, self.last())?;
        }
        write!(f, ")")
    }
}
