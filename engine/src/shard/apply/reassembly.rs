//! Reassembles a large entry from its parts, for a state machine or a reader, a bounded number of parts per turn.

use std::collections::VecDeque;

use synod_core::{Body, Slot};
use synod_wal::ops::RecordPlace;

use super::Applier;
use crate::api::batch::Entries;
use crate::api::limits::{GATHER_PARTS_PER_TURN, LARGE_READS_MAX};
use crate::api::reads::{CommittedEntries, ReadError};
use crate::marks::{Mark, mark};
use crate::shard::clients::Clients;
use crate::shard::context::Context;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::request::{Purpose, ReadRequest};
use crate::shard::storage::Storage;
use crate::shard::storage::records::read_back;
use crate::state::group_idx::GroupIdx;
use crate::state::payload::PART;

/// A large entry that is being reassembled.
#[derive(Debug)]
pub(crate) struct Gather {
    pub(super) number: u64,
    pub(super) group: GroupIdx,
    index: u64,
    first: Slot,
    last: Slot,
    /// The slot of the next part.
    pub(super) next: Slot,
    pub(super) bytes: Vec<u8>,
    /// A disk read is in flight.
    pub(super) reading: bool,
    pub(super) goal: Goal,
}

/// The consumer of a reassembled entry.
pub(crate) enum Goal {
    Machine,
    Reader(ReadRequest),
}

impl std::fmt::Debug for Goal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Machine => "Machine",
            Self::Reader(_) => "Reader",
        })
    }
}

/// The result of one reassembly step.
pub(crate) enum Step {
    Waits,
    Done,
    /// The entry was trimmed, or a checkpoint was restored over it.
    Gone,
    /// A part is missing from the WAL index.
    Lost,
}

/// Large entries that are being reassembled from their parts.
#[derive(Debug, Default)]
pub(crate) struct Reassembly {
    /// Only the first `GATHERS_MAX` make progress.
    pub(super) gathers: VecDeque<Gather>,
    next_gather: u64,
    /// The last turn stopped at [`GATHER_PARTS_PER_TURN`], so the next one has work even without an event.
    pub(super) goes_on: bool,
}

impl Reassembly {
    /// The number of reassemblies, running or queued.
    pub(crate) fn gathers(&self) -> usize {
        self.gathers.len()
    }

    /// Whether the next turn can continue a reassembly without waiting for an event.
    pub(crate) fn goes_on(&self) -> bool {
        self.goes_on
    }

    pub(crate) fn abandon(&mut self) {
        self.gathers.clear();
        self.goes_on = false;
    }
}

/// The payload of a WAL record, if the record is the part in `slot`.
pub(crate) fn part_of(record: &[u8], slot: Slot) -> Option<&[u8]> {
    let (header, body) = read_back(record)?;
    (header.flags == PART && header.numbers[0] == slot.0).then_some(body)
}

impl Applier {
    /// Starts reassembling the entry at position `place` in the group's `indexes`, for the state machine.
    pub(super) fn gather_for_machine(&mut self, at: GroupIdx, place: usize, groups: &mut Groups) {
        let group = &mut groups[at];
        assert!(!group.delivery.feeding, "a group has one replay at a time");
        group.delivery.feeding = true;
        group.delivery.gathers_from = Some(group.indexes[place].0);
        self.gather(at, place, Goal::Machine, groups);
    }

    /// Like [`Shard::reassemble_for_machine`], for a reader.
    pub(crate) fn gather_for_reader(
        &mut self,
        at: GroupIdx,
        place: usize,
        request: ReadRequest,
        cx: &mut Context,
        groups: &Groups,
        clients: &mut Clients,
    ) {
        let readers = self.reassembly.gathers.iter().filter(|gather| matches!(gather.goal, Goal::Reader(_))).count();
        if readers >= LARGE_READS_MAX {
            return clients.answer(request.reply, Err(ReadError::Overloaded), cx);
        }
        mark(Mark::LargeRead);
        self.gather(at, place, Goal::Reader(request), groups);
    }

    pub(crate) fn gather(&mut self, at: GroupIdx, place: usize, goal: Goal, groups: &Groups) {
        let group = &groups[at];
        let (first, index) = group.indexes[place];
        let last = Slot(first.0 + group.indexes.slots(first) - 1);
        debug_assert!(first < last, "a large entry has several parts");
        let number = self.reassembly.next_gather;
        self.reassembly.next_gather += 1;
        let (bytes, reading) = (Vec::new(), false);
        self.reassembly.gathers.push_back(Gather {
            number,
            group: at,
            index,
            first,
            last,
            next: first,
            bytes,
            reading,
            goal,
        });
    }

    pub(super) fn step_gather(
        &mut self,
        gather: &mut Gather,
        parts: &mut usize,
        groups: &Groups,
        storage: &mut Storage,
    ) -> Step {
        let group = &groups[gather.group];
        let at = group.indexes.partition_point(|(slot, _)| *slot < gather.first);
        if group.indexes.get(at) != Some(&(gather.first, gather.index)) {
            return if gather.reading { Step::Waits } else { Step::Gone };
        }
        while !gather.reading && gather.next <= gather.last {
            if *parts == 0 {
                self.reassembly.goes_on = true;
                return Step::Waits;
            }
            let log = group.replica.log();
            if gather.next > log.floor() {
                let entry = log.get(gather.next).expect("chosen slots above the floor are in memory");
                let Body::Batch(payload) = &entry.value.body else { unreachable!("parts are batches") };
                payload.with_body(|body| gather.bytes.extend_from_slice(body));
                gather.next = gather.next.next();
                *parts -= 1;
                continue;
            }
            // Slots above the floor may not be on disk yet.
            let end = gather.last.min(log.floor()).min(Slot(gather.next.0 + GATHER_PARTS_PER_TURN as u64 - 1));
            let places = (gather.next.0..=end.0).map(|slot| storage.index().get(group.names.uid, slot));
            let Some(places) = places.map(|place| Some(place?.record())).collect::<Option<Vec<RecordPlace>>>() else {
                return Step::Lost;
            };
            mark(Mark::LargeFromLog);
            gather.reading = true;
            storage.read_disk(places, Purpose::Gather { group: gather.group, number: gather.number });
            return Step::Waits;
        }
        if gather.reading { Step::Waits } else { Step::Done }
    }

    /// Delivers a reassembled entry.
    pub(super) fn gathered(
        &mut self,
        gather: Gather,
        cx: &mut Context,
        groups: &mut Groups,
        clients: &mut Clients,
        peers: &Peers,
        storage: &mut Storage,
    ) {
        assert!(!gather.reading && gather.next > gather.last, "only complete entries are delivered");
        let Gather { group: at, index, last, bytes, goal, .. } = gather;
        let group = &mut groups[at];
        match goal {
            Goal::Machine => {
                mark(Mark::LargeHandedOver);
                (group.delivery.feeding, group.delivery.gathers_from) = (false, None);
                self.hand_over_large(at, last, index, bytes, cx, groups);
                self.feed_machine(at, cx, groups, peers, storage);
            }
            Goal::Reader(request) => {
                let next_index = group.apply.next_index;
                let entries = Entries { ends: smallvec::smallvec![bytes.len() as u32], bytes };
                let answer = CommittedEntries { first_index: index, entries, next_index, parts: 0 };
                clients.answer(request.reply, Ok(answer), cx);
            }
        }
    }

    /// Cancels the reassemblies of a removed group, and releases its deferred outcomes.
    pub(crate) fn forget_large(&mut self, at: GroupIdx, error: &ReadError, cx: &mut Context, clients: &mut Clients) {
        let (of, others) =
            std::mem::take(&mut self.reassembly.gathers).into_iter().partition(|gather| gather.group == at);
        self.reassembly.gathers = others;
        let of: VecDeque<Gather> = of;
        for gather in of {
            if let Goal::Reader(request) = gather.goal {
                clients.answer(request.reply, Err(error.clone()), cx);
            }
        }
    }
}
