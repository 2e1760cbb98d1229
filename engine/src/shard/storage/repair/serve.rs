//! Sends a peer the values for its holes, each with its index.

use synod_core::Slot;
use synod_wal::ops::DiskError;
use synod_wal::record::RecordHeader;

use super::Repairs;
use crate::api::limits::LEARN_BYTES;
use crate::codec::persist::{kept_header, relearned_header};
use crate::codec::wire::{self, record_slot};
use crate::shard::group::Group;
use crate::shard::peers::Peers;
use crate::shard::storage::wal::Wal;
use crate::shard::storage::wal::disk_reads::ReadPurpose;
use crate::shard::storage::wal::records::split_value_record;
use crate::state::peer_idx::PeerIdx;
use crate::state::ranges::IndexRanges;

/// The limit on the slots that one request visits.
const VISITS_MAX: usize = 4096;

impl Repairs {
    /// Sends the first values that this replica has in some ranges of slots.
    pub(super) fn serve_copies(
        &self,
        group: &Group,
        peer: PeerIdx,
        wanted: &IndexRanges,
        peers: &mut Peers,
        wal: &mut Wal,
    ) {
        let uid = group.ids.uid;
        let log = group.replica.log();
        let mut offered =
            IndexRanges::from_iter(wanted.within(group.retention.reclaimed_to.0 + 1..group.apply.slot.0 + 1));
        let damaged = self.groups.get(&group.idx).into_iter().flat_map(|repair| repair.damage.slots());
        for slots in group.retention.holes.iter().chain(damaged) {
            offered.remove(slots);
        }
        let mut locations = Vec::new();
        let mut bytes = 0;
        for slot in offered.iter().flatten().map(Slot).take(VISITS_MAX) {
            if bytes >= LEARN_BYTES {
                break;
            }
            if let Some(entry) = log.get(slot) {
                let mut record = Vec::new();
                wire::append_learned(&mut record, uid, slot, slot, Slot::ZERO, &entry.value);
                bytes += record.len();
                let (header, body) = split_value_record(&record).expect("the record was just encoded");
                send_copy(group, peer, &header, body, peers);
            } else if let Some(location) = wal.index().get(uid, slot.0) {
                bytes += location.bytes as usize;
                locations.push(location.record());
            }
        }
        if !locations.is_empty() {
            wal.read_disk(locations, ReadPurpose::Copies { group: group.idx, peer });
        }
    }
}

/// Completes [`Repairs::serve_copies`] with the records that were read from the WAL.
pub(crate) fn on_copies_read(group: &Group, peer: PeerIdx, result: &[Result<Vec<u8>, DiskError>], peers: &mut Peers) {
    for (header, body) in result.iter().flatten().filter_map(|record| split_value_record(record)) {
        // A slot that was trimmed meanwhile has lost its index.
        if header.uid == group.ids.uid && record_slot(&header) > group.retention.reclaimed_to {
            send_copy(group, peer, &header, body, peers);
        }
    }
}

fn send_copy(group: &Group, peer: PeerIdx, header: &RecordHeader, body: &[u8], peers: &mut Peers) {
    let header = kept_header(&relearned_header(header), group.index_at(record_slot(header)));
    let mut record = Vec::new();
    wire::append_record(&mut record, &header, &[body]);
    peers.send_records(peer, record);
}
