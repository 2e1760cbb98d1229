//! The objects of an archive: `docs/internals/backup.md`. All types are stored in postcard's encoding.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use synod::GroupId;
use synod::backup::GroupState;

const MAGIC: &[u8] = b"SYNODARC";
const VERSION: u32 = 1;
/// LZ4 cannot expand a block by more.
const RATIO_MAX: usize = 256;

pub(crate) const SUMMARIES: &str = "summaries";
pub(crate) const MANIFESTS: &str = "manifests";
pub(crate) const DATA: &str = "data";
pub(crate) const FLOORS: &str = "floors";
pub(crate) const MARKERS: &str = "markers";

/// An object's name. It consists of numbers, so no manifest can point out of its archive.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Name {
    Summary(u64),
    Manifest(u64),
    Data(DataId),
    /// The ranges of the manifests up to a floor that have its entries.
    Floor(u64),
    /// An empty object, which shows that a manifest has existed.
    Marker(u64),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct DataId {
    /// The last manifest that the writer knew. An object from before the floor may be pruned until a manifest names it.
    pub(crate) sequence: u64,
    pub(crate) random: u64,
}

impl Name {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let number = |digits| u64::from_str_radix(digits, 16).ok();
        let name = match text.split_once('/')? {
            (SUMMARIES, digits) => Self::Summary(number(digits)?),
            (MANIFESTS, digits) => Self::Manifest(number(digits)?),
            (FLOORS, digits) => Self::Floor(number(digits)?),
            (MARKERS, digits) => Self::Marker(number(digits)?),
            (_, digits) => {
                let (sequence, random) = digits.split_once('-')?;
                Self::Data(DataId { sequence: number(sequence)?, random: number(random)? })
            }
        };
        (name.to_string() == text).then_some(name)
    }

    pub(crate) fn sequence(self) -> u64 {
        let (Self::Summary(sequence)
        | Self::Floor(sequence)
        | Self::Manifest(sequence)
        | Self::Marker(sequence)
        | Self::Data(DataId { sequence, .. })) = self;
        sequence
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Summary(sequence) => write!(f, "{SUMMARIES}/{sequence:016x}"),
            Self::Manifest(sequence) => write!(f, "{MANIFESTS}/{sequence:016x}"),
            Self::Floor(sequence) => write!(f, "{FLOORS}/{sequence:016x}"),
            Self::Marker(sequence) => write!(f, "{MARKERS}/{sequence:016x}"),
            Self::Data(DataId { sequence, random }) => write!(f, "{DATA}/{sequence:016x}-{random:016x}"),
        }
    }
}

/// Milliseconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Time(pub(crate) u64);

impl Time {
    /// Rounds up, so that everything seen so far is earlier.
    pub(crate) fn after(time: SystemTime) -> Self {
        Self(Self::from(time).0 + 1)
    }

    pub(crate) fn plus(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(duration.as_millis() as u64))
    }

    pub(crate) fn minus(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(duration.as_millis() as u64))
    }
}

impl From<SystemTime> for Time {
    fn from(time: SystemTime) -> Self {
        Self(
            time.duration_since(SystemTime::UNIX_EPOCH)
                .map_or(0, |since| since.as_millis().try_into().unwrap_or(u64::MAX)),
        )
    }
}

impl From<Time> for SystemTime {
    fn from(time: Time) -> Self {
        const END_OF_9999: u64 = 253_402_300_799_999;
        Self::UNIX_EPOCH + Duration::from_millis(time.0.min(END_OF_9999))
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        humantime::format_rfc3339_millis((*self).into()).fmt(f)
    }
}

/// The start of every manifest and summary.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Position {
    pub(crate) archive: u32,
    pub(crate) sequence: u64,
    /// All entries so far were committed before this time. It increases with the sequence, unless a wrong clock is corrected.
    pub(crate) time: Time,
    /// Points before this manifest are no longer offered.
    pub(crate) floor: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) position: Position,
    pub(crate) records: Vec<Record>,
    #[serde(deserialize_with = "appended")]
    pub(crate) coverage: Option<Coverage>,
    /// The previous manifest. Copies of an archive that have both grown differ in it.
    #[serde(deserialize_with = "appended")]
    pub(crate) follows: Option<Position>,
    /// `None` if the writer has not surveyed the cluster.
    #[serde(deserialize_with = "appended")]
    pub(crate) absences: Option<Absences>,
}

/// Explains the groups that a point lacks.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Absences {
    /// No archiver can read these.
    pub(crate) half_restored: BTreeSet<GroupId>,
    /// All others are newer than the cluster's claim, and so have had a claim from their first entry on.
    pub(crate) inherit_claim: bool,
}

/// The times before which a manifest's writer had seen all commits of the cluster.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Coverage {
    /// The earlier manifests have those commits.
    pub(crate) archived: Option<Time>,
    /// The groups' states have those commits. Their entries may follow later.
    pub(crate) surveyed: Option<Time>,
}

/// Reads one of an object's last fields, which release 0.1.1 neither writes nor reads.
pub(crate) fn appended<'a, T: Deserialize<'a> + Default, D: Deserializer<'a>>(input: D) -> Result<T, D::Error> {
    Ok(T::deserialize(input).unwrap_or_default())
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) group: GroupId,
    pub(crate) uid: u128,
    pub(crate) change: Change,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Change {
    /// The group's state, with the requests since an index. The entries up to the state's end follow.
    State {
        since: u64,
        state: Box<GroupState>,
    },
    /// The piece has each entry's length in four bytes, and then the entries.
    Entries {
        indexes: Range<u64>,
        piece: Piece,
    },
    /// The cluster has deleted these entries before they were archived.
    Gap(Range<u64>),
    /// The checkpoint may share blocks with the one that it follows.
    Checkpoint {
        checkpoint: Checkpoint,
        follows: Option<Checkpoint>,
    },
    Dropped,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    pub(crate) index: u64,
    pub(crate) bytes: u64,
    /// The [list of files and blocks](crate::checkpoint::Layout).
    pub(crate) layout: Piece,
}

/// A part of a data object: an LZ4 block, or plain bytes if both sizes are equal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Piece {
    pub(crate) object: DataId,
    pub(crate) offset: u32,
    pub(crate) stored_bytes: u32,
    pub(crate) plain_bytes: u32,
    /// Of the stored bytes.
    pub(crate) crc: u32,
}

impl Piece {
    pub(crate) fn range(self) -> Range<u64> {
        self.offset.into()..u64::from(self.offset) + u64::from(self.stored_bytes)
    }

    /// `None` if the stored bytes are damaged.
    pub(crate) fn unpack(self, stored: Bytes) -> Option<Bytes> {
        let plain_bytes = self.plain_bytes as usize;
        if crc32c::crc32c(&stored) != self.crc || plain_bytes > stored.len() * RATIO_MAX {
            return None;
        }
        if plain_bytes == stored.len() {
            return Some(stored);
        }
        lz4_flex::block::decompress(&stored, plain_bytes)
            .ok()
            .filter(|plain| plain.len() == plain_bytes)
            .map(Bytes::from)
    }
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    let body = postcard::to_vec(value).expect("all lengths are known");
    [MAGIC, &VERSION.to_le_bytes(), &crc32c::crc32c(&body).to_le_bytes(), &body].concat()
}

/// The error continues a sentence that begins with the object's name.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    let (version, rest) = bytes.strip_prefix(MAGIC).and_then(<[u8]>::split_first_chunk).ok_or("is cut or altered")?;
    let version = u32::from_le_bytes(*version);
    if version != VERSION {
        return Err(format!("has version {version}, which only a later release reads, or is altered"));
    }
    let checked = rest.split_first_chunk().filter(|(crc, body)| crc32c::crc32c(body).to_le_bytes() == **crc);
    Ok(checked.and_then(|(_, body)| postcard::from_bytes(body).ok()).ok_or("is cut or altered")?)
}

pub(crate) fn random() -> u64 {
    u64::from_le_bytes(
        ring::rand::generate(&ring::rand::SystemRandom::new()).expect("the system has randomness").expose(),
    )
}
