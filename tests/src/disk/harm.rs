//! Finds the records on a simulated disk, and damages them.

use synod_wal::{Expect, PAGE_BYTES, RECORD_HEADER_BYTES, RecordHeader, RecordPlace, Salvaged, salvage};

use super::{Dice, SECTOR_BYTES, SimDisk};

/// A record on a disk.
#[derive(Clone, Copy, Debug)]
pub struct Stored {
    /// The record's location.
    pub place: RecordPlace,
    /// The sequence of its frame.
    pub frame: u64,
    /// Its header.
    pub header: RecordHeader,
}

impl Stored {
    /// The group's uid and the slot, if the record holds a value: accepted, learned or copied.
    pub fn value(&self) -> Option<(u128, u64)> {
        matches!(self.header.kind, 1 | 3 | 9).then_some((self.header.uid, self.header.numbers[0]))
    }

    /// Whether the record is a summary.
    pub fn is_summary(&self) -> bool {
        self.header.kind == 5
    }
}

/// The intact records of a WAL, in order.
///
/// # Panics
/// If the disk holds another WAL.
pub fn records(disk: &SimDisk, expect: Expect) -> Vec<Stored> {
    let mut records = Vec::new();
    let mut visit = |found: Salvaged<'_>| {
        if let Salvaged::Record { place, sequence, header, is_intact: true, .. } = found {
            records.push(Stored { place, frame: sequence, header: *header });
        }
    };
    salvage(&mut disk.clone(), expect, &mut visit).expect("the WAL is readable");
    records
}

/// A way to damage a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Harm {
    /// One bit of the header flips.
    HeaderBit,
    /// One bit of the body flips, or of the header if there is no body.
    BodyBit,
    /// The record's first sector reads as zeros.
    ZeroSector,
    /// The record's first sector has its previous content.
    StaleSector,
    /// Every read of the record's first page fails.
    UnreadablePage,
}

impl Harm {
    /// All kinds.
    pub const ALL: [Self; 5] =
        [Self::HeaderBit, Self::BodyBit, Self::ZeroSector, Self::StaleSector, Self::UnreadablePage];

    /// Damages a record.
    pub fn apply(self, disk: &mut SimDisk, record: &Stored, dice: &mut Dice) {
        let (RecordPlace { generation, offset, .. }, body) = (record.place, record.header.body_len as usize);
        let (sector, page) = (offset / SECTOR_BYTES as u64, PAGE_BYTES as u64);
        match self {
            Self::BodyBit if body > 0 => {
                disk.flip_bit(generation, 8 * offset + (8 * RECORD_HEADER_BYTES + dice.below(8 * body)) as u64)
            }
            Self::HeaderBit | Self::BodyBit => {
                disk.flip_bit(generation, 8 * offset + dice.below(8 * RECORD_HEADER_BYTES) as u64)
            }
            Self::ZeroSector => disk.zero_sector(generation, sector),
            Self::StaleSector => disk.stale_sector(generation, sector),
            Self::UnreadablePage => disk.fail_reads(generation, offset / page * page, page, u32::MAX),
        }
    }
}
