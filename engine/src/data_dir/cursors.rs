//! The `cursors` file of a data directory: this node's copy of its groups' [shared cursors](crate::state::cursors).

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use super::sealed;
use crate::api::outcome::GroupId;
use crate::state::cursors::SharedCursors;
use crate::state::varint;

const MAGIC: [u8; 8] = *b"SYNODCUR";
const FORMAT: u32 = 1;
pub(super) const CURSORS: &str = "cursors";

/// Shared cursors by their group's id and uid.
pub(crate) type CursorsByGroup = BTreeMap<(GroupId, u128), SharedCursors>;

pub(crate) fn encode(cursors: &CursorsByGroup) -> Vec<u8> {
    sealed::seal(MAGIC, FORMAT, &varint::encode(cursors))
}

pub(crate) fn decode(bytes: &[u8]) -> Option<CursorsByGroup> {
    varint::decode(&sealed::unseal(MAGIC, FORMAT, bytes).ok()?)
}

/// A missing file means no cursors.
pub(crate) fn read(dir: &Path) -> Result<CursorsByGroup, String> {
    let file = dir.join(CURSORS);
    match sealed::read(&file) {
        Ok(bytes) => decode(&bytes).ok_or_else(|| format!("{}: it is damaged", file.display())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(CursorsByGroup::new()),
        Err(error) => Err(format!("{}: {error}", file.display())),
    }
}

pub(crate) fn write(dir: &Path, cursors: &CursorsByGroup) -> io::Result<()> {
    sealed::replace(dir, CURSORS, &encode(cursors))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_has_these_bytes() {
        let mut cursors = SharedCursors::default();
        for (name, index) in [("billing", Some(1001)), ("old", Some(5)), ("old", None)] {
            cursors.set(name, index);
        }
        cursors.late_starts.0.insert(2, (71, false));
        let by_group = CursorsByGroup::from([((9, 7), cursors)]);
        let golden = include_bytes!("../../tests/golden/cursors-1.bin");
        assert_eq!(encode(&by_group), golden);
        assert_eq!(decode(golden), Some(by_group));
    }
}
