//! What `salvage` reports of a WAL with flipped bits, lost sectors and lost files.

use synod_wal::{Recovery, Salvaged, salvage};

use crate::log::{EXPECT, Log, MemoryDisk, PAGE};

/// Three segments, each with frames of the records 1 and 2, 3 and 4, and a marker.
fn three_segments() -> MemoryDisk {
    (0..3).fold(MemoryDisk::default(), |disk, _| {
        let mut log = Log::open(disk);
        log.append(&[(1, b"one"), (2, b"two")]);
        log.append(&[(3, &[3; 352]), (4, b"four")]);
        log.append(&[]);
        log.disk
    })
}

/// The records' numbers, with `!` after a damaged one and `_` for a gap.
fn salvaged(mut disk: MemoryDisk) -> (String, Recovery) {
    let mut text = String::new();
    let recovery = salvage(&mut disk, EXPECT, &mut |found| match found {
        Salvaged::Record { header, is_intact, .. } => {
            text += &format!("{}{}", header.numbers[0], if is_intact { "" } else { "!" });
        }
        Salvaged::Gap { .. } => text.push('_'),
        Salvaged::Damage { .. } => {}
    });
    (text, recovery.unwrap())
}

#[test]
fn no_flipped_bit_hides_a_record() {
    let mut intact = three_segments();
    let (recovery, _) = intact.recover().unwrap();
    for (generation, byte) in (2..=3).flat_map(|generation| (0..300).map(move |byte| (generation, byte))) {
        let mut disk = intact.clone();
        disk.files.get_mut(&generation).unwrap()[PAGE as usize + byte] ^= 1 << (byte % 8);
        let damaged = match byte {
            64..176 => "1!234",
            176..288 => "12!34",
            _ => "1234",
        };
        let expected = [1, 2, 3].map(|of| if of == generation { damaged } else { "1234" }).concat();
        assert_eq!(salvaged(disk), (expected, recovery.clone()), "byte {byte} of segment {generation}");
    }
}

#[test]
fn a_lost_sector_hides_at_most_its_frame() {
    let mut intact = three_segments();
    let (recovery, _) = intact.recover().unwrap();
    for generation in 1..=3 {
        for (sector, damaged) in [(0, "1234"), (8, "_34"), (16, "12_"), (17, "12_")] {
            let mut disk = intact.clone();
            disk.files.get_mut(&generation).unwrap()[512 * sector..][..512].fill(0);
            let expected = [1, 2, 3].map(|of| if of == generation { damaged } else { "1234" }).concat();
            assert_eq!(salvaged(disk), (expected, recovery.clone()), "sector {sector} of segment {generation}");
        }
    }
}

#[test]
fn a_valid_record_in_the_wrong_place_is_not_believed() {
    let mut disk = three_segments();
    let page = PAGE as usize;
    disk.files.get_mut(&2).unwrap().copy_within(page + 64..page + 176, 2 * page + 512);
    assert_eq!(salvaged(disk).0, "123412_1234");
}

#[test]
fn lost_and_truncated_files_are_gaps() {
    let mut disk = three_segments();
    disk.files.remove(&2);
    assert_eq!(salvaged(disk.clone()).0, "1234_1234");
    disk.files.get_mut(&3).unwrap().truncate(2 * PAGE as usize);
    assert_eq!(salvaged(disk).0, "1234_12_");
}
