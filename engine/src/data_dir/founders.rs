//! The `founders` file of a data directory: the [`Founders`] of a cluster that this node did not found.
//!
//! An initial member knows them from its first contacts. Any other node learns them from its peers, and keeps them, so
//! that they outlive the initial members.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

use synod_transport::hello::Founders;

use super::peers::Peers;
use super::sealed;
use crate::state::varint;

const MAGIC: [u8; 8] = *b"SYNODFND";
const FORMAT: u32 = 1;
pub(super) const FOUNDERS: &str = "founders";

/// The fingerprint of a founder's random id.
pub(super) fn fingerprint(id: u128) -> u32 {
    crc32c::crc32c(&id.to_le_bytes()).max(1)
}

/// Makes the data directory with this incarnation its cluster's only founder, as after a repair.
pub(crate) fn init_alone(dir: &Path, incarnation: u128) -> io::Result<()> {
    sealed::replace(dir, FOUNDERS, &encode(&settled([fingerprint(incarnation)])))
}

/// The founders that a node has learned from its peers.
pub(crate) struct LearnedFounders {
    dir: PathBuf,
    learned: Mutex<Founders>,
}

impl LearnedFounders {
    /// A missing or damaged file is no error, since the peers have its content.
    pub(crate) fn open(dir: &Path) -> Self {
        let stored = sealed::read(&dir.join(FOUNDERS)).ok().and_then(|bytes| decode(&bytes));
        Self { dir: dir.to_owned(), learned: Mutex::new(stored.unwrap_or_default()) }
    }

    /// The founders that this node presents in a handshake.
    pub(crate) fn current(&self, peers: &Peers) -> Founders {
        let met = peers.founders();
        let learned = self.learned();
        if learned.is_settled() { met.union(&learned) } else { met }
    }

    /// Takes the founders that an admitted peer has presented.
    pub(crate) fn learn(&self, presented: &Founders, peers: &Peers) {
        // A set that is not settled may be that of a stray node. An initial member prefers its own contacts.
        let is_news = presented.is_settled() && !(peers.is_initial_member() && peers.founders().is_settled());
        let mut learned = self.learned();
        let next = learned.union(presented);
        if is_news && next != *learned {
            if let Err(error) = sealed::replace(&self.dir, FOUNDERS, &encode(&next)) {
                tracing::warn!(%error, "cannot persist the cluster's founders");
            }
            *learned = next;
        }
    }

    fn learned(&self) -> MutexGuard<'_, Founders> {
        self.learned.lock().expect("no holder panics")
    }
}

fn settled(fingerprints: impl IntoIterator<Item = u32>) -> Founders {
    Founders::new(fingerprints, true)
}

fn encode(founders: &Founders) -> Vec<u8> {
    sealed::seal(MAGIC, FORMAT, &varint::encode(&founders.fingerprints().to_vec()))
}

fn decode(bytes: &[u8]) -> Option<Founders> {
    let fingerprints: Vec<u32> = varint::decode(&sealed::unseal(MAGIC, FORMAT, bytes).ok()?)?;
    Some(settled(fingerprints))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_has_these_bytes() {
        let founders = Founders::new([1, 2, 3].map(fingerprint), true);
        let golden = include_bytes!("../../tests/golden/founders-1.bin");
        assert_eq!(encode(&founders), golden);
        assert_eq!(decode(golden), Some(founders));
    }
}
