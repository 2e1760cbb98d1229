//! The merge of a repair, for the simulator's audit of copies.

use std::path::PathBuf;

use synod_wal::recover::Expect;

use super::RepairError;
use super::fragments::Fragments;
use super::merge::{AtDamage, Circumstances, merge};
use crate::api::outcome::{GroupId, NodeId};

/// The indexes of the entries that a repair keeps of a log without a state machine, from the WALs in these directories.
///
/// # Errors
/// If the repair would refuse.
pub fn merged_indexes(
    logs: &[(NodeId, PathBuf, Expect)],
    (group, uid): (GroupId, u128),
    trim_index: u64,
) -> Result<Vec<u64>, RepairError> {
    let mut all = Fragments::default();
    for (node, dir, expect) in logs {
        all.add_log(*node, dir, *expect)?;
    }
    let circumstances = Circumstances { at_damage: AtDamage::Pass, has_holes: false, trim_index };
    let merged = merge(&all, group, uid, &[], &[], circumstances)?;
    let indexes = merged.group.first_index()..merged.group.apply.next_index;
    Ok(indexes.filter(|index| !merged.lost.iter().any(|lost| lost.contains(index))).collect())
}
