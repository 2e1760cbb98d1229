//! The messages of a checkpoint transfer. Each is a record in a wire frame.

use synod_core::Slot;
use synod_wal::record::{RecordHeader, body_crc};

use crate::checkpoint::{CheckpointInfo, FetchId};
use crate::codec::wire::{Malformed, append_record, plain_header};
use crate::state::apply::ApplyState;

/// Offers a checkpoint. Numbers: slot, id, file size. Body: the apply state.
const OFFER: u8 = 50;
/// Requests an offer. Number: the lowest index that the checkpoint must cover.
const WANT: u8 = 51;
/// Requests file data. Numbers: slot, id, offset, length.
const PULL: u8 = 52;
/// File data. Numbers: slot, id, offset. Body: the data.
const CHUNK: u8 = 53;
/// The sender is taking a checkpoint, and will offer it.
const PREPARING: u8 = 54;
/// The first protocol version with that message.
pub(crate) const PREPARING_VERSION: u16 = 12;
pub(crate) const KINDS: std::ops::RangeInclusive<u8> = OFFER..=PREPARING;
/// The maximum file data per message.
pub(crate) const PULL_BYTES_MAX: u32 = 256 << 10;

#[derive(Clone, PartialEq, Eq, Debug)]
#[expect(clippy::large_enum_variant, reason = "one at a time, and never stored")]
pub(crate) enum CheckpointMessage {
    Offer(CheckpointInfo),
    Want { index: u64 },
    Pull { part: FetchId, offset: u64, bytes: u32 },
    Chunk { part: FetchId, offset: u64, bytes: Vec<u8> },
    Preparing,
}

impl CheckpointMessage {
    /// Appends the message of the group `uid`.
    pub(crate) fn append(&self, uid: u128, out: &mut Vec<u8>) {
        let (kind, numbers, body) = match self {
            Self::Offer(info) => {
                let mut body = Vec::new();
                info.state.encode(&mut body);
                (OFFER, [info.slot().0, info.id, info.bytes, 0, 0, 0, 0], body)
            }
            Self::Want { index } => (WANT, [*index, 0, 0, 0, 0, 0, 0], Vec::new()),
            Self::Pull { part, offset, bytes } => {
                (PULL, [part.slot, part.id, *offset, u64::from(*bytes), 0, 0, 0], Vec::new())
            }
            Self::Chunk { part, offset, bytes } => (CHUNK, [part.slot, part.id, *offset, 0, 0, 0, 0], bytes.clone()),
            Self::Preparing => (PREPARING, [0; 7], Vec::new()),
        };
        let crc = if body.is_empty() { 0 } else { body_crc(&[&body]) };
        let header = RecordHeader { body_len: body.len() as u32, body_crc: crc, ..plain_header(kind, uid, numbers) };
        append_record(out, &header, &[&body]);
    }

    /// Decodes a record of one of the [`KINDS`]. The caller has verified its checksums.
    pub(crate) fn decode(header: &RecordHeader, body: &[u8]) -> Result<Self, Malformed> {
        let [slot, id, ..] = header.numbers;
        let part = FetchId { uid: header.uid, slot, id };
        match header.kind {
            OFFER => {
                let [_, _, bytes, ..] = header.numbers;
                match ApplyState::decode_bytes(body) {
                    Some(state) if state.slot == Slot(slot) => {
                        Ok(Self::Offer(CheckpointInfo { state, bytes, id, is_extended: false }))
                    }
                    _ => Err(Malformed("the state of a checkpoint")),
                }
            }
            WANT => {
                let [index, ..] = header.numbers;
                Ok(Self::Want { index })
            }
            PULL => {
                let [_, _, offset, length, ..] = header.numbers;
                match u32::try_from(length) {
                    Ok(bytes) if bytes <= PULL_BYTES_MAX => Ok(Self::Pull { part, offset, bytes }),
                    _ => Err(Malformed("the length of a checkpoint pull")),
                }
            }
            CHUNK if body.len() <= PULL_BYTES_MAX as usize => {
                let [_, _, offset, ..] = header.numbers;
                Ok(Self::Chunk { part, offset, bytes: body.to_vec() })
            }
            PREPARING => Ok(Self::Preparing),
            _ => Err(Malformed("a checkpoint message")),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use synod_wal::record::Records;

    use super::*;

    #[test]
    fn every_message_comes_back() {
        let part = FetchId { uid: 7, slot: 4, id: 9 };
        for message in [
            CheckpointMessage::Offer(CheckpointInfo {
                state: ApplyState::default(),
                bytes: 400,
                id: 5,
                is_extended: false,
            }),
            CheckpointMessage::Want { index: 8 },
            CheckpointMessage::Preparing,
            CheckpointMessage::Pull { part, offset: 3, bytes: PULL_BYTES_MAX },
            CheckpointMessage::Chunk { part, offset: 3, bytes: b"bytes".to_vec() },
        ] {
            let mut bytes = Vec::new();
            message.append(7, &mut bytes);
            let (header, body, range) = Records::new(&bytes).next().unwrap().unwrap();
            assert_eq!(range, 0..bytes.len());
            assert_eq!(CheckpointMessage::decode(&header, body).unwrap(), message);
        }
        let more = CheckpointMessage::Pull { part, offset: 3, bytes: PULL_BYTES_MAX + 1 };
        let mut bytes = Vec::new();
        more.append(7, &mut bytes);
        let header = RecordHeader::decode(&bytes).unwrap();
        assert!(CheckpointMessage::decode(&header, &[]).is_err());
    }

    proptest! {
        #[test]
        fn random_messages_never_panic(
            kind in KINDS, numbers in any::<[u64; 7]>(), body in prop::collection::vec(any::<u8>(), 0..200),
        ) {
            let header = RecordHeader { body_len: body.len() as u32, ..plain_header(kind, 7, numbers) };
            let _ = CheckpointMessage::decode(&header, &body);
        }
    }
}
