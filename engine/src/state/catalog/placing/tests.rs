use super::*;
use crate::api::limits::{DIRECTORY_BYTES_MAX, ZONE_BYTES_MAX};
use crate::api::placement::Policy;
use crate::state::catalog::CatalogCommand;
use crate::state::kind::KindFields;

#[derive(Default)]
struct Log {
    directory: CatalogState,
    slot: Slot,
}

impl Log {
    fn with_nodes(nodes: u64) -> Self {
        let mut log = Self::default();
        (1..=nodes).for_each(|node| {
            log.apply(&Command::Node { node, replica: (u128::MAX >> 1) / u128::from(node + 6), zone: None })
        });
        log
    }

    fn apply(&mut self, command: &Command) {
        for KindFields { client, sequence } in command.pieces().into_iter().map(|piece| piece.kind_fields()) {
            self.slot = self.slot.next();
            self.directory.apply(self.slot, CatalogCommand::of(client, sequence).unwrap(), None);
        }
    }
}

#[test]
fn the_longest_commands_fit_and_one_that_lacks_a_piece_does_nothing() {
    let nodes = (u64::MAX - 14..=u64::MAX).collect();
    for command in [
        Command::Node { node: u64::MAX, replica: u128::MAX, zone: Some("z".repeat(ZONE_BYTES_MAX)) },
        Command::Set { id: u64::MAX, version: u64::MAX, policy: Policy::Free, nodes },
    ] {
        for missing in 0..command.pieces().len() {
            let (mut all, mut pieces) = (Placements::default(), command.pieces());
            pieces.remove(missing);
            assert!(pieces.into_iter().all(|piece| all.join(piece).is_none()));
            assert_eq!(command.pieces().into_iter().find_map(|piece| all.join(piece)).as_ref(), Some(&command));
        }
    }
}

#[test]
fn a_directory_has_room_for_twenty_thousand_groups() {
    let mut log = Log::with_nodes(99);
    for id in 1..=20_000 {
        log.apply(&Command::Create {
            id,
            phase_2: 0,
            policy: Policy::Free,
            nodes: (1..=3).map(|at| id % 33 * 3 + at).collect(),
        });
    }
    let bytes = 8 * log.directory.encode_words().count();
    assert!(log.directory.len() == 20_000 && bytes < DIRECTORY_BYTES_MAX, "{bytes}");
    assert!(CatalogState::decode_words(log.slot, &mut log.directory.encode_words()).as_ref() == Some(&log.directory));
}

#[test]
fn a_state_with_any_bit_changed_is_refused_or_is_another_whole_one() {
    let mut log = Log::with_nodes(3);
    log.apply(&Command::Create { id: 7, phase_2: 1, policy: Policy::Zones, nodes: vec![1, 2] });
    log.apply(&Command::Set { id: 7, version: log.slot.0, policy: Policy::Pinned, nodes: vec![3, 2] });
    let numbers: Vec<u64> = log.directory.encode_words().collect();
    for bit in 0..64 * numbers.len() {
        let mut changed = numbers.clone();
        changed[bit / 64] ^= 1 << (bit % 64);
        if let Some(other) = CatalogState::decode_words(log.slot, &mut changed.iter().copied()) {
            assert_eq!(other.encode_words().collect::<Vec<_>>(), changed);
        }
    }
}
