//! Decodes the votes in WAL records, for checkers of durable state.

use synod_wal::record::RecordHeader;

use crate::codec::wire::{batch_crc, kind};

/// The vote in a WAL record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Voted {
    /// The acceptor rejects all lower ballots from now on.
    Promise {
        /// The ballot, packed.
        ballot: u64,
    },
    /// A value is accepted.
    Accept {
        /// The slot.
        slot: u64,
        /// The ballot, packed.
        ballot: u64,
        /// The ballot that first proposed the value, packed. With the slot, it identifies the value.
        origin: u64,
        /// The checksum of the value's batch.
        crc: u32,
    },
    /// A value is known to be chosen.
    Learned {
        /// The slot.
        slot: u64,
        /// The ballot that first proposed the value, packed.
        origin: u64,
        /// The checksum of the value's batch.
        crc: u32,
    },
}

/// The group's uid and the vote in a WAL record, if it has one.
pub fn vote_of(header: &RecordHeader, body: &[u8]) -> Option<(u128, Voted)> {
    let [slot, ballot, origin, ..] = header.numbers;
    let crc = batch_crc(header, body);
    let voted = match header.kind {
        kind::PROMISE => Voted::Promise { ballot },
        kind::ACCEPT => Voted::Accept { slot, ballot, origin, crc },
        kind::LEARNED => Voted::Learned { slot, origin, crc },
        _ => return None,
    };
    Some((header.uid, voted))
}
