//! Verifies the files that a start needs besides the WALs.

use super::{Inspector, LogSurvey};
use crate::checkpoint::files::SystemFiles;
use crate::checkpoint::store::Store;
use crate::data_dir::introductions::IntroductionsFile;
use crate::data_dir::superblock::SuperblockFile;
use crate::data_dir::{meta, pins};
use crate::start::repair::open_peers;

impl Inspector {
    /// Verifies the node's own files, such as its list of peers. Returns a description of each unusable file.
    pub fn verify_node_files(&self) -> Vec<String> {
        let peers = open_peers(&self.path, &self.meta).err().map(|error| error.to_string());
        let registrations =
            IntroductionsFile::open(&self.path, self.meta.incarnation).err().map(|error| error.to_string());
        let superblocks = (0..self.shards()).map(|shard| SuperblockFile::new(&self.logs(), shard).read().err());
        [peers, registrations, pins::read(&self.path).err()].into_iter().chain(superblocks).flatten().collect()
    }

    /// Verifies the checkpoints of a surveyed shard's groups, and returns their number.
    ///
    /// # Errors
    /// A description of each unusable file.
    pub fn verify_checkpoints(&self, survey: &LogSurvey) -> Result<u64, Vec<String>> {
        let dir = meta::log_dir(&self.logs(), survey.shard).join("checkpoints");
        let mut store = Store::read_only(Box::new(SystemFiles::read_only(dir.clone())), self.meta.cluster)
            .map_err(|error| vec![format!("{}: {error}", dir.display())])?;
        let (intact, unusable) = store.inspect(survey.numbers.keys().copied());
        let mut unusable: Vec<String> = unusable
            .into_iter()
            // A running node deletes old checkpoints, and reuses their blocks.
            .filter(|(name, _)| !self.is_running || dir.join(name).try_exists().unwrap_or(true))
            .map(|(name, error)| format!("a checkpoint in {} cannot be used: {error}", dir.join(name).display()))
            .collect();
        unusable.sort_unstable();
        unusable.dedup();
        if unusable.is_empty() { Ok(intact) } else { Err(unusable) }
    }
}
