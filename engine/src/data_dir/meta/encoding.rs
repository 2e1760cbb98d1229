//! Reads and writes the versions of the `meta` file.

use std::path::Path;

use rkyv::rancor::Failure;
use synod_core::Slot;

use super::formats::FormatsInUse;
use super::paths::META;
use super::stored::MetaV8;
use crate::api::outcome::GroupId;
use crate::api::roster::RosterEntry;
use crate::data_dir::error::{DataDirError, io_error};
use crate::data_dir::sealed::{self, Broken};
use crate::stable_layout::archived;

pub(super) const MAGIC: [u8; 8] = *b"SYNODMET";
pub(crate) const FORMAT: u32 = 8;
/// The `meta` version that adds [`FormatsInUse`] to [`FORMAT`]. Only written once that list is not empty.
pub(crate) const FORMAT_MARKED: u32 = 9;
/// The `meta` version that adds the roster to [`FORMAT_MARKED`]. Only written while the roster has entries.
const FORMAT_ROSTER: u32 = 10;

archived! {
    /// The content of a `meta` file of version [`FORMAT_MARKED`].
    struct MetaV9 {
        meta: MetaV8,
        formats: FormatsInUse,
    }
}

archived! {
    /// The content of a `meta` file of version [`FORMAT_ROSTER`].
    struct MetaV10 {
        marked: MetaV9,
        roster: Vec<RosterRow>,
    }
}

archived! {
    struct RosterRow {
        id: GroupId,
        created_slot: u64,
        entry: RosterEntry,
    }
}

impl MetaV8 {
    /// The format version to write.
    pub(crate) fn file_format(&self) -> u32 {
        if !self.roster.is_empty() {
            FORMAT_ROSTER
        } else if !self.formats.is_empty() {
            FORMAT_MARKED
        } else {
            FORMAT
        }
    }
}

pub(crate) fn decode_meta(bytes: &[u8]) -> Result<MetaV8, Broken> {
    // `None` if the file has another version.
    let unseal = |format| match sealed::unseal(MAGIC, format, bytes) {
        Err(Broken::Format) => None,
        unsealed => Some(unsealed),
    };
    let decoded = if let Some(archive) = unseal(FORMAT) {
        rkyv::from_bytes::<MetaV8, Failure>(&archive?)
    } else if let Some(archive) = unseal(FORMAT_MARKED) {
        rkyv::from_bytes(&archive?).map(|MetaV9 { meta, formats }| MetaV8 { formats, ..meta })
    } else {
        let archive = sealed::unseal(MAGIC, FORMAT_ROSTER, bytes)?;
        rkyv::from_bytes(&archive).map(|MetaV10 { marked: MetaV9 { mut meta, formats }, roster }| {
            meta.roster.advance(roster.into_iter().map(|row| ((row.id, Slot(row.created_slot)), row.entry)));
            MetaV8 { formats, ..meta }
        })
    };
    decoded.map_err(|_| Broken::Damaged)
}

pub(crate) fn encode_meta(meta: &MetaV8) -> Vec<u8> {
    let marked = || MetaV9 { meta: meta.clone(), formats: meta.formats.clone() };
    let archive = match meta.file_format() {
        FORMAT => rkyv::to_bytes::<Failure>(meta),
        FORMAT_MARKED => rkyv::to_bytes(&marked()),
        _ => {
            let roster =
                meta.roster.iter().map(|((id, slot), entry)| RosterRow { id, created_slot: slot.0, entry }).collect();
            rkyv::to_bytes(&MetaV10 { marked: marked(), roster })
        }
    };
    sealed::seal(MAGIC, meta.file_format(), &archive.expect("plain numbers always have an archive"))
}

pub(crate) fn read_meta(path: &Path) -> Result<MetaV8, DataDirError> {
    let file = path.join(META);
    let bytes = sealed::read(&file).map_err(io_error(&file))?;
    decode_meta(&bytes).map_err(|broken| DataDirError::broken(file, broken))
}

pub(crate) fn write_meta(path: &Path, meta: &MetaV8) -> Result<(), DataDirError> {
    sealed::replace(path, META, &encode_meta(meta)).map_err(io_error(&path.join(META)))
}
