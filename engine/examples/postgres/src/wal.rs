//! PostgreSQL's WAL as log entries.
//!
//! Invariants: entries are ordered by timeline and position, and the last entry has the newest generation.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use bytes::{Buf, BufMut};
use synod::backup::Source;
use synod::client::log_requests::LogInfo;
use synod::client::{AsyncClient, Connector};
use synod::error::Overload;
use synod::log::{Bounds, Log, Writer};
use synod::{Consistency, GroupId};

use crate::{Error, Result, invalid};

const MAGIC: &[u8] = b"PG1";
const HEADER_BYTES: usize = 33;
pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(clap::Args)]
pub(crate) struct Target {
    /// Synod's cluster file
    #[arg(long, value_name = "FILE")]
    pub(crate) cluster: PathBuf,
    /// The group that holds the WAL, and nothing else
    #[arg(long)]
    pub(crate) group: GroupId,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    Wal,
    /// A timeline begins. The data is its history file.
    Timeline,
    /// A recovery has ended the timeline.
    Fence,
}

/// A full log takes no entry, but it does take a new writer. So the writer's epoch tells the phase: it is even from
/// `recover` until the log has the new primary's timeline.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Recovery,
    Streaming,
}

impl Phase {
    pub(crate) fn of(bounds: Bounds) -> Self {
        if bounds.writer_epoch.is_multiple_of(2) { Self::Recovery } else { Self::Streaming }
    }

    /// Replaces a writer by the next one, unless its epoch is of this phase.
    pub(crate) async fn enter(self, log: &Log, writer: Writer) -> Result<Writer> {
        let seen = writer.opened_at();
        Ok(if Self::of(seen) == self { writer } else { log.exclusive_writer_after(seen).await? })
    }
}

/// A server and a position in its WAL.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Position {
    pub(crate) system: u64,
    /// Tells apart the servers that recovered from the log. Timelines cannot: two recoveries may choose the same.
    pub(crate) generation: u64,
    pub(crate) segment_bytes: u32,
    pub(crate) timeline: u32,
    pub(crate) lsn: u64,
}

impl Position {
    pub(crate) fn segment_start(self) -> Self {
        Self { lsn: self.lsn - self.lsn % u64::from(self.segment_bytes), ..self }
    }

    pub(crate) fn segment_end(self) -> u64 {
        self.segment_start().lsn + u64::from(self.segment_bytes)
    }

    pub(crate) fn segment_name(self) -> String {
        format!("{:08X}{:08X}{:08X}", self.timeline, self.lsn >> 32, self.lsn as u32 / self.segment_bytes)
    }

    pub(crate) fn order(self) -> (u32, u64) {
        (self.timeline, self.lsn)
    }

    pub(crate) fn check_system(self, server: u64) -> Result<()> {
        if self.system == server { Ok(()) } else { Err(Error::OtherSystem { server, log: self.system }) }
    }

    pub(crate) fn entry(self, kind: Kind, data: &[u8]) -> Vec<u8> {
        let mut entry = Vec::with_capacity(MAGIC.len() + HEADER_BYTES + data.len());
        entry.put(MAGIC);
        entry.put_u8(kind as u8);
        [self.system, self.generation, self.lsn].into_iter().for_each(|number| entry.put_u64(number));
        [self.segment_bytes, self.timeline].into_iter().for_each(|number| entry.put_u32(number));
        entry.put(data);
        entry
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} on timeline {}", lsn_text(self.lsn), self.timeline)
    }
}

pub(crate) struct Entry {
    pub(crate) kind: Kind,
    pub(crate) start: Position,
    pub(crate) data: Vec<u8>,
}

impl Entry {
    fn decode(entry: &[u8]) -> Option<Self> {
        let mut rest = entry.strip_prefix(MAGIC).filter(|rest| rest.len() >= HEADER_BYTES)?;
        let kind = *[Kind::Wal, Kind::Timeline, Kind::Fence].get(usize::from(rest.get_u8()))?;
        let (system, generation, lsn) = (rest.get_u64(), rest.get_u64(), rest.get_u64());
        let start = Position { system, generation, lsn, segment_bytes: rest.get_u32(), timeline: rest.get_u32() };
        start.segment_bytes.is_power_of_two().then(|| Self { kind, start, data: rest.to_vec() })
    }

    pub(crate) fn end(&self) -> Position {
        Position { lsn: self.start.lsn + if self.kind == Kind::Wal { self.data.len() as u64 } else { 0 }, ..self.start }
    }
}

#[derive(Clone)]
pub(crate) struct Store {
    pub(crate) cluster: Connector,
    pub(crate) group: GroupId,
    pub(crate) log: Log,
    client: AsyncClient,
}

impl Store {
    pub(crate) fn open(target: &Target) -> Result<Self> {
        let cluster = Connector::read(&target.cluster)?;
        let client = AsyncClient::on_tokio(cluster.clone())?;
        Ok(Self { cluster, group: target.group, log: client.open_log(target.group), client })
    }

    /// The entry at an index, and some after it.
    pub(crate) async fn entries(&self, index: u64) -> Result<Vec<Entry>> {
        let read = self.client.read(self.group, index, Consistency::AtLeast(index)).await?;
        let entries: Option<Vec<Entry>> = read.entries.iter().map(Entry::decode).collect();
        entries.filter(|entries| !entries.is_empty()).ok_or_else(|| invalid("the group holds other data than a WAL"))
    }

    pub(crate) async fn entry(&self, index: u64) -> Result<Entry> {
        Ok(self.entries(index).await?.swap_remove(0))
    }

    pub(crate) async fn last(&self, bounds: Bounds) -> Result<Option<Entry>> {
        Ok(if bounds.next_index > 1 { Some(self.entry(bounds.next_index - 1).await?) } else { None })
    }

    /// The bounds and the last entry of a log that must not be empty.
    pub(crate) async fn tail(&self) -> Result<(Bounds, Entry)> {
        let bounds = self.log.bounds().await?;
        Ok((bounds, self.last(bounds).await?.ok_or_else(|| invalid("the log is empty: run `receive` first"))?))
    }

    /// The entry that begins this timeline or the next higher one, unless that entry is truncated.
    pub(crate) async fn timeline_from(&self, bounds: Bounds, timeline: u32) -> Result<Option<Entry>> {
        let index = self.find(bounds, (timeline, 0)).await?;
        let entry = if index < bounds.next_index { Some(self.entry(index).await?) } else { None };
        Ok(entry.filter(|entry| entry.kind == Kind::Timeline))
    }

    /// The limit that the log has reached, if it is full.
    pub(crate) async fn overload(&self) -> Result<Option<Overload>> {
        Ok(self.log_at_leader().await?.and_then(|log| Some(log.refuses?.0)))
    }

    /// The index from which the log is retained for an archive, whatever is truncated.
    pub(crate) async fn unarchived_index(&self) -> Result<Option<u64>> {
        let Some(log) = self.log_at_leader().await?.filter(|log| log.backup.lag_seconds.is_some()) else {
            return Ok(None);
        };
        let claim = Source::new(&self.client, self.group, log.uid).state(u64::MAX).await?.claim;
        Ok(claim.filter(|claim| claim.blocks_writes).map(|claim| claim.next_index))
    }

    pub(crate) async fn log_at_leader(&self) -> Result<Option<LogInfo>> {
        let (mut client, group) = (self.cluster.client(), self.group);
        let query = move || {
            client.set_timeout(STATUS_TIMEOUT);
            let (leader, _) = client.leader(group)?;
            Ok(client.log(leader, group, STATUS_TIMEOUT)?)
        };
        tokio::task::spawn_blocking(query).await.map_err(invalid)?
    }

    /// The index of the first entry that ends after a timeline and position, or the log's end.
    pub(crate) async fn find(&self, bounds: Bounds, after: (u32, u64)) -> Result<u64> {
        let (mut low, mut high) = (bounds.first_index, bounds.next_index);
        while low < high {
            let middle = low.midpoint(high);
            if self.entry(middle).await?.end().order() <= after { low = middle + 1 } else { high = middle }
        }
        Ok(low)
    }
}

pub(crate) fn parse_lsn(text: &str) -> Option<u64> {
    let (high, low) = text.split_once('/')?;
    Some(u64::from_str_radix(high, 16).ok()? << 32 | u64::from_str_radix(low, 16).ok()?)
}

pub(crate) fn lsn_text(lsn: u64) -> String {
    format!("{:X}/{:X}", lsn >> 32, lsn as u32)
}
