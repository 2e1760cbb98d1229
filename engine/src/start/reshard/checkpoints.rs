//! Distributes the checkpoint files of the old shards among the new ones.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use super::survey::{NewLayout, OldLayout};
use crate::checkpoint::contents::{Contents, own_file_name};
use crate::checkpoint::files::Files;
use crate::checkpoint::packs::pack_name;
use crate::checkpoint::sets::owner_of;

/// A file of an old shard that a new shard needs.
pub(crate) struct Link {
    pub(crate) from: String,
    pub(crate) shard: usize,
    pub(crate) to: String,
}

pub(crate) struct Linker<'a> {
    old: &'a OldLayout,
    new: &'a NewLayout,
    /// By new shard: the number of its next pack.
    next_packs: Vec<u64>,
}

impl<'a> Linker<'a> {
    /// `shards` is the new shard count.
    pub(crate) fn new(old: &'a OldLayout, new: &'a NewLayout, shards: usize) -> Self {
        Self { old, new, next_packs: vec![0; shards] }
    }

    /// The links for the `files` of an old shard. Call this once for each.
    pub(crate) fn links(&mut self, old_shard: usize, files: &mut dyn Files) -> io::Result<Vec<Link>> {
        let contents = Contents::find(files)?;
        let mut members: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for name in files.list()? {
            if let Some((owner, _)) = owner_of(&name) {
                members.entry(owner.to_owned()).or_default().push(name);
            }
        }

        let mut links = Vec::new();
        for (uid, slot) in contents.in_own_files().filter(|(uid, _)| !self.old.is_elsewhere(*uid, old_shard)) {
            let Some(&shard) = self.new.shards.get(&uid) else { continue };
            let owner = own_file_name(uid, slot);
            for name in members.remove(&owner).into_iter().flatten().chain([owner]) {
                links.push(Link { from: name.clone(), shard, to: name });
            }
        }
        let damaged = contents.damaged_packs();
        for number in contents.packs() {
            // A pack holds several groups; each shard ignores those of other shards.
            let mut shards: BTreeSet<usize> =
                contents.members(number).filter_map(|(uid, _)| self.new.shards.get(&uid).copied()).collect();
            if damaged.contains(&number) {
                // The damage may hide the only checkpoint of any group.
                shards.extend(0..self.next_packs.len());
            }
            for shard in shards {
                links.push(Link { from: pack_name(number), shard, to: pack_name(self.next_packs[shard]) });
                self.next_packs[shard] += 1;
            }
        }
        Ok(links)
    }
}
