//! The files `introduced` and `addresses` of a data directory: node registrations and the address book, which are
//! persisted before they take effect.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

use rkyv::rancor::Failure;

use crate::codec::wire::{addresses, registrations};
use crate::config::addresses::AddressBook;
use crate::config::introductions::{Introductions, NodeRegistration};
use crate::data_dir::error::{DataDirError, io_error};
use crate::data_dir::sealed::{self, Broken};
use crate::stable_layout::{Bytes, archived};

const MAGIC: [u8; 8] = *b"SYNODINT";
const FORMAT: u32 = 1;
pub(super) const REGISTRATIONS_FILE: &str = "introduced";
const ADDRESSES_MAGIC: [u8; 8] = *b"SYNODADR";
const ADDRESSES_FORMAT: u32 = 1;
pub(super) const ADDRESSES_FILE: &str = "addresses";

archived! {
    struct IntroducedV1 {
        /// The random id (incarnation) of the data directory that owns this file.
        owner: u128,
        /// The node registrations, in their wire encoding.
        list: Vec<u8> as Bytes,
    }
}

/// The node registrations (ids and addresses) that this node knows, and the file that stores them.
#[derive(Debug)]
pub(crate) struct IntroductionsFile {
    dir: PathBuf,
    owner: u128,
    known: Mutex<Introductions>,
}

/// The outcome of [`IntroductionsFile::change`].
pub(crate) struct Change<R> {
    pub(crate) result: R,
    /// Whether the registrations differ from those before the call.
    pub(crate) has_changed: bool,
}

impl IntroductionsFile {
    /// Loads the node registrations. A missing file means none; if it was lost, the other nodes resend them.
    pub(crate) fn open(dir: &Path, owner: u128) -> Result<Self, DataDirError> {
        let file = dir.join(REGISTRATIONS_FILE);
        let mut known = match sealed::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Introductions::default(),
            read => {
                let bytes = read.map_err(io_error(&file))?;
                let (of, known) = decode(&bytes).map_err(|broken| broken_file(&file, broken))?;
                if of != owner {
                    return Err(DataDirError::MixedUp(file));
                }
                known
            }
        };
        // A missing or damaged book is no error, since the peers have its content.
        let stored = sealed::read(&dir.join(ADDRESSES_FILE)).ok().and_then(|bytes| decode_addresses(&bytes));
        known.addresses = stored.unwrap_or_default();
        Ok(Self { dir: dir.to_owned(), owner, known: Mutex::new(known) })
    }

    /// A copy of the current node registrations.
    pub(crate) fn now(&self) -> Introductions {
        self.known().clone()
    }

    /// Applies `change` to the node registrations and persists them.
    ///
    /// # Errors
    /// When the write fails; nothing has changed then.
    pub(crate) fn change<R>(&self, change: impl FnOnce(&mut Introductions) -> R) -> io::Result<Change<R>> {
        let mut known = self.known();
        let mut next = known.clone();
        let result = change(&mut next);
        let has_changed = next != *known;
        // The files come first, so that no peer hears of a change that a crash would lose. The book may be ahead of
        // the registrations.
        if next.addresses != known.addresses {
            sealed::replace(&self.dir, ADDRESSES_FILE, &encode_addresses(&next.addresses))?;
        }
        if next.list != known.list {
            sealed::replace(&self.dir, REGISTRATIONS_FILE, &encode(self.owner, next.list()))?;
        }
        *known = next;
        Ok(Change { result, has_changed })
    }

    fn known(&self) -> MutexGuard<'_, Introductions> {
        self.known.lock().expect("no holder panics")
    }
}

/// Damage to this file is always recoverable, because the other nodes have the same data.
fn broken_file(file: &Path, broken: Broken) -> DataDirError {
    match broken {
        Broken::Damaged => DataDirError::IntroducedDamaged(file.to_owned()),
        Broken::Format => DataDirError::Format(file.to_owned()),
    }
}

fn decode(bytes: &[u8]) -> Result<(u128, Introductions), Broken> {
    let archive = sealed::unseal(MAGIC, FORMAT, bytes)?;
    let IntroducedV1 { owner, list } =
        rkyv::from_bytes::<IntroducedV1, Failure>(&archive).map_err(|_| Broken::Damaged)?;
    let list = registrations::decode(&list).map_err(|_| Broken::Damaged)?;
    Ok((owner, list.into()))
}

fn decode_addresses(bytes: &[u8]) -> Option<AddressBook> {
    addresses::decode(&sealed::unseal(ADDRESSES_MAGIC, ADDRESSES_FORMAT, bytes).ok()?).ok()
}

fn encode_addresses(book: &AddressBook) -> Vec<u8> {
    sealed::seal(ADDRESSES_MAGIC, ADDRESSES_FORMAT, &addresses::encode(book))
}

fn encode(owner: u128, list: &[NodeRegistration]) -> Vec<u8> {
    let introduced = IntroducedV1 { owner, list: registrations::encode(list) };
    let archive = rkyv::to_bytes::<Failure>(&introduced).expect("numbers and bytes always have an archive");
    sealed::seal(MAGIC, FORMAT, &archive)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::config::{Config, Member};

    const OWNER: u128 = 7;

    fn introduce(introduced: &IntroductionsFile, node: u64) -> bool {
        let address = |node: u64| format!("127.0.0.1:{}", 7000 + node).parse().unwrap();
        let config = Config::new(7, 1, "", vec![Member { node: 1, address: address(1) }]);
        let member = Member { node, address: address(node) };
        let change = introduced.change(|known| known.introduce(&config, member, false)).unwrap();
        assert_eq!(change.result.unwrap().node, node);
        change.has_changed
    }

    #[test]
    fn what_was_introduced_is_there_after_a_start() {
        let dir = tempfile::tempdir().unwrap();
        let introduced = IntroductionsFile::open(dir.path(), OWNER).unwrap();
        assert_eq!(introduced.now(), Introductions::default());
        assert!(introduce(&introduced, 4) && introduce(&introduced, 3));
        assert!(!introduce(&introduced, 4), "it is known");
        let again = IntroductionsFile::open(dir.path(), OWNER).unwrap().now();
        assert_eq!(again.list().iter().map(|of| of.node).collect::<Vec<_>>(), [3, 4]);
        assert_eq!(again, introduced.now());
    }

    #[test]
    fn format_1_of_the_addresses_has_these_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let introduced = IntroductionsFile::open(dir.path(), OWNER).unwrap();
        for address in ["db-1.internal:7000", "127.0.0.1:7001", "db-1.internal:7000"] {
            let own = Member { node: 1, address: crate::config::hosts::parse(address).unwrap() };
            introduced.change(|known| known.advertise(&Config::new(7, 1, "", vec![own]))).unwrap();
        }
        assert_eq!(
            fs::read(dir.path().join(ADDRESSES_FILE)).unwrap(),
            include_bytes!("../../tests/golden/addresses-1.bin")
        );
        assert_eq!(IntroductionsFile::open(dir.path(), OWNER).unwrap().now(), introduced.now());
    }

    #[test]
    fn what_cannot_be_written_is_not_known() {
        let dir = tempfile::tempdir().unwrap();
        let introduced = IntroductionsFile::open(&dir.path().join("gone"), OWNER).unwrap();
        let heard = introduced.change(|known| {
            let address = "127.0.0.1:7004".parse().unwrap();
            known.merge(&[NodeRegistration { node: 4, address, witness: false, version: 1 }]);
        });
        assert!(heard.is_err());
        assert_eq!(introduced.now(), Introductions::default());
    }

    #[test]
    fn every_bit_of_the_file_counts_and_it_belongs_to_its_directory() {
        let dir = tempfile::tempdir().unwrap();
        assert!(introduce(&IntroductionsFile::open(dir.path(), OWNER).unwrap(), 4));
        let file = dir.path().join(REGISTRATIONS_FILE);
        let sound = fs::read(&file).unwrap();
        for bit in 0..8 * sound.len() {
            let mut bytes = sound.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            fs::write(&file, &bytes).unwrap();
            let error = IntroductionsFile::open(dir.path(), OWNER).unwrap_err();
            let format = (8 * 12..8 * 16).contains(&bit);
            assert!(
                matches!(error, DataDirError::Format(_)) == format
                    && matches!(error, DataDirError::IntroducedDamaged(_)) != format,
                "bit {bit}: {error}"
            );
        }
        fs::write(&file, &sound).unwrap();
        let error = IntroductionsFile::open(dir.path(), OWNER + 1).unwrap_err();
        assert!(matches!(error, DataDirError::MixedUp(_)), "{error}");
    }
}
