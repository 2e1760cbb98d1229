//! Repairs from several damaged WALs.

use synod_wal::{PAGE_BYTES, segment_name};

use super::*;
use crate::codec::persist::{base_record, kept_header};

const SLOTS: u64 = 8;

fn value(slot: u64) -> Value<Payload> {
    if slot == 1 { epoch_start(3) } else { batch(3, format!("entry {slot}").as_bytes()) }
}

fn state_at(last: u64) -> ApplyState {
    let mut state = ApplyState::default();
    for slot in 1..=last {
        state.apply(Slot(slot), &value(slot));
    }
    state
}

/// Writes each record into a page of its own, followed by frames that prove them durable.
fn push_pages(writer: &mut ShardWriter, config: &Config, records: impl IntoIterator<Item = (u64, Record<Payload>)>) {
    for record in records.into_iter().chain(vec![(0, Record::Chosen); 3]) {
        push_all(writer, config, &[record]);
        writer.end_frame();
    }
}

fn chosen(slots: std::ops::RangeInclusive<u64>) -> impl Iterator<Item = (u64, Record<Payload>)> {
    let last = (*slots.end(), Record::Chosen);
    slots.map(|slot| (slot - 1, accept(slot, 3, value(slot)).1)).chain([last])
}

fn add_node(room: &Room, node: u64, write: impl FnOnce(&mut ShardWriter, &Config)) -> Config {
    let other = config(room.dir.path(), CLUSTER, node, &node.to_string());
    write_log(&other, make(&other).0.log_id(0), |writer| write(writer, &other));
    other
}

fn spoil(config: &Config, page: usize, spoil: fn(&mut [u8])) {
    let file = meta::log_dir(&config.dir, 0).join(segment_name(1));
    let mut bytes = fs::read(&file).unwrap();
    spoil(&mut bytes[page * PAGE_BYTES..][..PAGE_BYTES]);
    fs::write(file, bytes).unwrap();
}

fn erase(page: &mut [u8]) {
    page.fill(0);
}

fn flip(page: &mut [u8]) {
    *page.iter_mut().rfind(|byte| **byte != 0).unwrap() ^= 1;
}

fn examine(room: &Room, others: &[Config]) -> Repair {
    let with = others.iter().map(|other| other.dir.clone()).collect();
    Repair::examine(
        &room.config,
        &RepairOptions { with, damaged_too: true, without_vote_too: true, ..RepairOptions::default() },
    )
    .unwrap()
}

#[test]
fn three_damaged_logs_make_a_whole_one_also_after_they_were_set_aside() {
    for (damage, is_set_aside) in [(erase as fn(&mut [u8]), false), (flip, false), (erase, true)] {
        let write = |writer: &mut ShardWriter, config: &Config| push_pages(writer, config, chosen(1..=SLOTS));
        let room = Room::with_log(write);
        let others = [3, 4].map(|node| add_node(&room, node, write));
        for (config, pages) in [(&room.config, [1, 6]), (&others[0], [3, 6]), (&others[1], [0, 4])] {
            pages.into_iter().for_each(|page| spoil(config, page, damage));
            if is_set_aside {
                DataDir::open(&config.dir, CLUSTER, config.node, GROUPS, 0, false).unwrap().0.renew_replica(0).unwrap();
            }
        }
        let repair = examine(&room, &others);
        let finding = &repair.findings()[0];
        assert_eq!((finding.gone, finding.chosen, finding.lost, finding.votes), (0, SLOTS, 0, true));
        assert_eq!(repair.groups[0].merged.as_ref().unwrap().apply, state_at(SLOTS));
        room.carry_out(repair, SLOTS + 1, SLOTS - 1);
    }
}

#[test]
fn a_vote_before_damage_is_chosen_only_if_a_checksum_confirms_it() {
    for (vote, expected) in [(value(3), (SLOTS, 0)), (batch(2, b"never chosen"), (2, SLOTS - 2))] {
        let room = Room::with_log(|writer, config| {
            push_pages(writer, config, chosen(1..=2).chain([accept(3, 2, vote)]).chain(chosen(3..=SLOTS)));
            push_summary(writer, config.group_uid(1), state_at(SLOTS));
        });
        // The record that has replaced the vote.
        spoil(&room.config, 5, erase);
        let options = RepairOptions { damaged_too: true, end_at_damage: true, ..RepairOptions::default() };
        let finding = Repair::examine(&room.config, &options).unwrap().findings()[0].clone();
        assert_eq!((finding.chosen, finding.lost + finding.kept as u64), expected);
        // Otherwise the log goes on after the unconfirmed votes, which are lost.
        let repair = examine(&room, &[]);
        let holes = &repair.groups[0].merged.as_ref().unwrap().prefix.holes;
        assert_eq!(holes.iter().any(|hole| hole.contains(&Slot(3))), expected.1 > 0);
    }
}

#[test]
fn a_log_with_an_old_checkpoint_ends_at_damage_with_a_warning_or_continues_without_the_checkpoint() {
    for damage in [erase, flip] {
        let room = Room::with_log(|writer, config| {
            push_pages(writer, config, chosen(1..=6));
            push_summary(writer, config.group_uid(1), state_at(6));
            push_pages(writer, config, chosen(7..=SLOTS));
        });
        write_checkpoint(&room.config, state_at(2));
        spoil(&room.config, 4, damage);

        let ended = examine(&room, &[]);
        assert!(ended.findings()[0].chosen < 5 && ended.groups[0].checkpoint.is_some());
        assert!(ended.warnings().concat().contains("keep them with `continue_after_damage`"));
        drop(ended);

        let options = RepairOptions { damaged_too: true, continue_after_damage: true, ..RepairOptions::default() };
        let continued = Repair::examine(&room.config, &options).unwrap();
        assert!(continued.groups[0].checkpoint.is_none());
        assert!(continued.warnings().concat().contains("leave out `continue_after_damage`"));
        continued.carry_out(&room.into, &note()).unwrap();
        assert_eq!(examine_again(&room).findings()[0].index, SLOTS - 1);
    }
}

#[test]
fn a_trimmed_log_continues_this_nodes_or_its_state_is_reported_missing() {
    for (own, gone) in [(5, 0), (3, 5)] {
        let room = Room::with_log(|writer, config| push_pages(writer, config, chosen(1..=own)));
        let other = add_node(&room, 3, |writer, config| {
            push_summary(writer, config.group_uid(1), state_at(5));
            push_pages(writer, config, chosen(6..=SLOTS));
        });
        let repair = examine(&room, &[other]);
        assert_eq!(repair.findings()[0].gone, gone);
        let advice = repair.missing_state(1).map(|text| text.contains("index 4") && text.contains("node 3"));
        assert_eq!(advice, (gone > 0).then_some(true));
        assert!(repair.missing_state(1).is_none_or(|text| text.contains("repair node 2 alone")));
        room.carry_out(repair, SLOTS + 1, SLOTS - 1);
    }
}

#[test]
fn a_lagging_log_is_kept_beside_a_damaged_one_that_begins_later() {
    let room = Room::with_log(|writer, config| push_pages(writer, config, chosen(1..=3)));
    let other = add_node(&room, 3, |writer, config| {
        push_summary(writer, config.group_uid(1), state_at(5));
        push_pages(writer, config, chosen(6..=SLOTS));
    });
    // A frame after the last value.
    spoil(&other, 5, erase);
    let repair = examine(&room, &[other]);
    assert_eq!((repair.findings()[0].gone, repair.findings()[0].chosen), (0, SLOTS));
    assert_eq!(repair.groups[0].merged.as_ref().unwrap().prefix.holes, [Slot(4)..=Slot(5)]);
}

/// The first index of group 1's merged log, and its holes.
fn merged_shape(repair: &Repair) -> (u64, Vec<std::ops::RangeInclusive<Slot>>) {
    let merged = repair.groups[0].merged.as_ref().unwrap();
    (merged.first_index(), merged.prefix.holes.clone())
}

/// Examines the repaired directory for a second repair.
fn examine_again(room: &Room) -> Repair {
    // As the node's first start would.
    drop(DataDir::open(&room.into.dir, NEW_CLUSTER, 2, GROUPS, 0, false).unwrap());
    Repair::examine(&room.into, &RepairOptions { damaged_too: true, ..RepairOptions::default() }).unwrap()
}

/// The first and the last index of group 1 after a repair that ends at damage.
fn ended_range(config: &Config) -> (u64, u64) {
    let options =
        RepairOptions { damaged_too: true, without_vote_too: true, end_at_damage: true, ..RepairOptions::default() };
    let finding = Repair::examine(config, &options).unwrap().findings()[0].clone();
    (state_at(finding.gone).next_index, finding.index)
}

#[test]
fn a_log_ends_at_the_same_damage_before_and_after_a_repair_that_has_passed_it() {
    for (damage, slot) in [(erase as fn(&mut [u8]), 2), (flip, 2), (erase, 3), (flip, 3)] {
        let room = Room::with_log(|writer, config| {
            // Each value is known to be chosen before the next page.
            (1..=3).for_each(|slot| push_pages(writer, config, chosen(slot..=slot)));
            push_summary(writer, config.group_uid(1), state_at(3));
            push_pages(writer, config, chosen(4..=SLOTS));
        });
        // After the header, each slot has a page for its value, one for its commit index, and three more.
        spoil(&room.config, 1 + 5 * (slot - 1), damage);
        let expected = (1, slot as u64 - 2);
        assert_eq!(ended_range(&room.config), expected);
        // Without an entry before the damage, the repaired log would begin after it.
        if expected.1 > 0 {
            examine(&room, &[]).carry_out(&room.into, &note()).unwrap();
            drop(examine_again(&room));
            assert_eq!(ended_range(&room.into), expected);
        }
    }
}

#[test]
fn a_log_that_ends_at_damage_keeps_the_compaction_copies_before_it() {
    for (damage, expected) in [(flip as fn(&mut [u8]), (1, 2)), (erase, (1, SLOTS - 1))] {
        let room = Room::with_log(|writer, config| {
            let uid = config.group_uid(1);
            push_summary(writer, uid, state_at(6));
            push_pages(writer, config, chosen(7..=SLOTS));
            let (header, body) = base_record(uid, &ApplyState::default(), true);
            writer.push(&header, &body).unwrap();
            for slot in 1..=6 {
                let record = accept(slot, 3, value(slot)).1;
                let header = kept_header(&record_header(uid, Slot(6), &record), slot - 1);
                let body = if let Body::Batch(batch) = value(slot).body {
                    batch.with_body(<[u8]>::to_vec)
                } else {
                    Vec::new()
                };
                writer.push(&header, &body).unwrap();
                writer.end_frame();
            }
            push_pages(writer, config, []);
        });
        // The copy of slot 4, after the header and six pages of the later log.
        spoil(&room.config, 1 + 6 + 3, damage);
        assert_eq!(ended_range(&room.config), expected);
    }
}

#[test]
fn a_second_repair_keeps_a_trimmed_start_and_the_entries_between_holes() {
    let room = Room::with_log(|writer, config| {
        for (start, end) in [(2, 4), (6, 8), (10, 12)] {
            push_summary(writer, config.group_uid(1), state_at(start));
            push_pages(writer, config, chosen(start + 1..=end));
        }
    });
    // A frame after the first values.
    spoil(&room.config, 5, erase);
    let repair = examine(&room, &[]);
    let shape = (2, vec![Slot(5)..=Slot(6), Slot(9)..=Slot(10)]);
    assert_eq!(merged_shape(&repair), shape);
    repair.carry_out(&room.into, &note()).unwrap();
    assert_eq!(merged_shape(&examine_again(&room)), shape);
}

#[test]
fn a_migrated_log_keeps_the_entries_on_both_sides_of_damage_before_its_first_state() {
    for (damage, holes) in [(erase as fn(&mut [u8]), vec![Slot(4)..=Slot(4)]), (flip, Vec::new())] {
        let room = Room::with_log(|writer, config| {
            let uid = config.group_uid(1);
            writer.push(&arrival_header(uid, 5), &[]).unwrap();
            push_summary(writer, uid, state_at(6));
            push_pages(writer, config, (3..=6).map(|slot| (6, accept(slot, 3, value(slot)).1)));
            let (header, body) = readable_record(uid, Slot(2), &[3, 4, 5, 6].map(|slot| (Slot(slot), 1, slot - 1)));
            writer.push(&header, &body).unwrap();
            push_pages(writer, config, chosen(7..=SLOTS));
        });
        spoil(&room.config, 2, damage);
        let repair = examine(&room, &[]);
        assert_eq!(merged_shape(&repair), (2, holes.clone()));
        assert!(repair.warnings().concat().contains("1 entries of group 1 are lost, with the indexes 3 to 3"));
        repair.carry_out(&room.into, &note()).unwrap();
        assert_eq!(merged_shape(&examine_again(&room)), (2, holes));
    }
}
