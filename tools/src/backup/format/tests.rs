use proptest::prelude::*;

use super::*;

const ORIGIN: Origin = Origin { cluster: 0x8f14_e45f_ceea_167a_5a36_dedd_4bea_2543, group: 3, first_index: 501 };

fn export<E: AsRef<[u8]>>(entries: impl IntoIterator<Item = E>) -> Vec<u8> {
    let mut file = Vec::new();
    let mut writer = Writer::new(&mut file, ORIGIN).unwrap();
    entries.into_iter().for_each(|entry| writer.push(entry.as_ref()).unwrap());
    writer.finish().unwrap();
    file
}

/// The entries that a file yields, and why it ends early, if it does.
fn read(file: &[u8]) -> (Vec<Vec<u8>>, Option<FormatError>) {
    let mut entries = Vec::new();
    let mut reader = match Reader::open(file) {
        Ok(reader) => reader,
        Err(broken) => return (entries, Some(broken)),
    };
    assert_eq!(reader.origin, ORIGIN);
    let broken = loop {
        match reader.next_block() {
            Ok(Some(block)) => entries.extend(block.iter().map(<[u8]>::to_vec)),
            Ok(None) => break None,
            Err(broken) => break Some(broken),
        }
    };
    let bytes = entries.iter().map(|entry| entry.len() as u64).sum();
    assert_eq!(reader.totals(), Totals { entries: entries.len() as u64, bytes });
    (entries, broken)
}

/// Three blocks: a large entry has one of its own.
fn small() -> (Vec<Vec<u8>>, Vec<u8>) {
    let large = vec![7; BLOCK_BYTES_MAX];
    let entries = vec![b"one".to_vec(), Vec::new(), large, b"\n\0\xff".to_vec()];
    let file = export(&entries);
    (entries, file)
}

/// Where the blocks of [`small`] begin, and its end.
const PLACES: [usize; 4] = {
    let first = HEADER_BYTES;
    let second = first + BLOCK_HEADER_BYTES + 2 * LENGTH_BYTES + 3;
    let third = second + BLOCK_HEADER_BYTES + LENGTH_BYTES + BLOCK_BYTES_MAX;
    [first, second, third, third + BLOCK_HEADER_BYTES + LENGTH_BYTES + 3]
};
/// How many entries come before each place.
const BEFORE: [usize; 4] = [0, 2, 3, 4];

/// How many entries are intact in a file that is damaged at this byte.
fn whole_before(byte: usize) -> usize {
    PLACES.iter().zip(BEFORE).rev().find(|(place, _)| **place <= byte).map_or(0, |(_, before)| before)
}

#[test]
fn the_bytes_are_those_of_the_table() {
    let file = export([&b"ab"[..], b""]);
    let mut expected = b"SYNODEXP\x01\0\0\0----".to_vec();
    expected.extend_from_slice(&ORIGIN.cluster.to_le_bytes());
    expected.extend_from_slice(&[3, 0, 0, 0, 0, 0, 0, 0, 0xf5, 1, 0, 0, 0, 0, 0, 0]);
    expected.extend_from_slice(b"----\x02\0\0\0\xf5\x01\0\0\0\0\0\0\x0a\0\0\0----\x02\0\0\0\0\0\0\0ab");
    expected.extend_from_slice(b"----\0\0\0\0\x02\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0");
    assert_eq!(file.len(), expected.len());
    let differ = |(at, (byte, expected)): (usize, (&u8, &u8))| (byte != expected).then_some(at);
    let checksums: Vec<usize> = file.iter().zip(&expected).enumerate().filter_map(differ).collect();
    assert_eq!(checksums, [12..16, 48..52, 68..72, 82..86].into_iter().flatten().collect::<Vec<_>>());
}

#[test]
fn a_cut_is_noticed_wherever_it_is() {
    let (entries, file) = small();
    assert_eq!(file.len(), PLACES[3] + BLOCK_HEADER_BYTES);
    assert!(read(&file).1.is_none());
    // Within the large entry, one place is as good as another.
    for length in (0..PLACES[1] + 100).chain(PLACES[2] - 100..file.len()) {
        let (found, broken) = read(&file[..length]);
        let whole = whole_before(length);
        assert_eq!(found, entries[..whole], "cut at {length}");
        match broken {
            Some(FormatError::CutHeader(byte)) if length < HEADER_BYTES => assert_eq!(byte, length),
            Some(FormatError::Cut { byte, index }) => assert_eq!((byte, index), (length as u64, 501 + whole as u64)),
            other => panic!("cut at {length}: {other:?}"),
        }
    }
}

#[test]
fn a_flipped_bit_is_noticed_wherever_it_is() {
    let (entries, mut file) = small();
    for at in (0..PLACES[1] + 100).chain(PLACES[2] - 100..file.len()) {
        for bit in 0..8 {
            file[at] ^= 1 << bit;
            let (found, broken) = read(&file);
            let whole = whole_before(at);
            assert_eq!(found, entries[..whole], "bit {bit} of byte {at}");
            match (at, broken) {
                (..8, Some(FormatError::Magic)) | (8..12, Some(FormatError::Format(_))) => {}
                (12..HEADER_BYTES, Some(FormatError::Header)) => {}
                (HEADER_BYTES.., Some(FormatError::Damaged { byte, index })) => {
                    let place = PLACES[BEFORE.iter().position(|before| *before == whole).unwrap()];
                    assert_eq!((byte, index), (place as u64, 501 + whole as u64));
                }
                (_, other) => panic!("bit {bit} of byte {at}: {other:?}"),
            }
            file[at] ^= 1 << bit;
        }
    }
}

#[test]
fn blocks_that_change_places_or_files_are_noticed() {
    let (_, file) = small();
    let [first, second, third, end] = PLACES;
    // The second block is gone, or the last one is there twice.
    for parts in [[&file[..second], &file[third..]], [&file[..end], &file[third..]]] {
        assert!(matches!(read(&parts.concat()).1, Some(FormatError::Damaged { .. })));
    }
    // The same blocks of another group.
    let mut other = Vec::new();
    let writer = Writer::new(&mut other, Origin { group: 4, ..ORIGIN }).unwrap();
    writer.finish().unwrap();
    let mixed = [&other[..first], &file[first..]].concat();
    let mut reader = Reader::open(&mixed[..]).unwrap();
    assert!(matches!(reader.next_block(), Err(FormatError::Damaged { byte: 48, index: 501 })));
}

#[test]
fn what_follows_the_end_is_noticed() {
    let (entries, file) = small();
    let (found, broken) = read(&[&file[..], &file[..]].concat());
    assert_eq!(found, entries);
    assert!(matches!(broken, Some(FormatError::After { byte }) if byte == file.len() as u64));
}

/// A block or an end with correct checksums, whatever it states.
fn sealed(count: u32, second: u64, length: u32, body: &[u8]) -> Vec<u8> {
    let header = ORIGIN.encode();
    let mut head = count.to_le_bytes().to_vec();
    head.extend_from_slice(&second.to_le_bytes());
    head.extend_from_slice(&length.to_le_bytes());
    head.extend_from_slice(&crc32c(body).to_le_bytes());
    let crc = crc32c_append(u32::from_le_bytes(take(&mut &header[12..])), &head);
    [&header[..], &crc.to_le_bytes(), &head, body].concat()
}

#[test]
fn what_no_export_says_is_refused_before_it_takes_memory() {
    // It contains what it states.
    let (entries, broken) = read(&sealed(1, 501, 5, b"\x01\0\0\0x"));
    assert_eq!((entries, matches!(broken, Some(FormatError::Cut { .. }))), (vec![b"x".to_vec()], true));
    let large = (LENGTH_BYTES + LARGE_ENTRY_BYTES_MAX) as u32;
    for (count, first, length, body) in [
        // Another index.
        (1, 502, 5, &b"\x01\0\0\0x"[..]),
        // More than an entry or a block may have: refused before anyone notices that the file is too short for it.
        (1, 501, large + 1, b""),
        (2, 501, BLOCK_BYTES_MAX as u32 + 1, b""),
        (u32::MAX, 501, u32::MAX, b""),
        // Not even the lengths.
        (2, 501, 7, b"\0\0\0\0\0\0\0"),
        // Entries longer or shorter than what is there.
        (1, 501, 5, b"\x02\0\0\0x"),
        (1, 501, 5, b"\0\0\0\0x"),
        (2, 501, 9, b"\xff\xff\xff\xff\x02\0\0\0x"),
    ] {
        let (entries, broken) = read(&sealed(count, first, length, body));
        assert!(entries.is_empty());
        assert!(matches!(broken, Some(FormatError::Damaged { byte: 48, index: 501 })), "{count} {length}: {broken:?}");
    }
    // The longest entry is allowed, but its bytes are missing.
    assert!(matches!(read(&sealed(1, 501, large, b"x")).1, Some(FormatError::Cut { byte: 73, index: 501 })));
}

#[test]
fn an_index_that_no_group_has_is_refused() {
    for first_index in [0, 1 << 63, u64::MAX] {
        let header = Origin { first_index, ..ORIGIN }.encode();
        assert!(matches!(Reader::open(&header[..]), Err(FormatError::Header)));
    }
}

#[test]
fn a_block_is_full_of_empty_entries_or_has_one_of_64_mebibytes() {
    let entries = vec![b""; BLOCK_BYTES_MAX / LENGTH_BYTES + 1];
    let file = export(&entries);
    assert_eq!(file.len(), HEADER_BYTES + BLOCK_BYTES_MAX + LENGTH_BYTES + 3 * BLOCK_HEADER_BYTES);
    assert_eq!(read(&file).0, entries);
    let largest = [vec![1; LARGE_ENTRY_BYTES_MAX]];
    let (found, broken) = read(&export(&largest));
    assert!(found == largest && broken.is_none());
}

proptest! {
    #[test]
    fn entries_come_back(entries in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 0..40)) {
        let (found, broken) = read(&export(&entries));
        prop_assert!(broken.is_none());
        prop_assert_eq!(found, entries);
    }

    #[test]
    fn arbitrary_bytes_never_panic(
        bytes in prop::collection::vec(any::<u8>(), 0..200),
        count in any::<u32>(),
        second in any::<u64>(),
    ) {
        prop_assert!(Reader::open(&bytes[..]).is_err());
        prop_assert!(read(&[&ORIGIN.encode()[..], &bytes].concat()).1.is_some());
        // With correct checksums, so that the reader looks at what they protect.
        for (count, second) in [(count, second), (count % 8, 501)] {
            prop_assert!(read(&sealed(count, second, bytes.len() as u32, &bytes)).1.is_some());
        }
    }
}
