use proptest::prelude::*;

use super::*;

fn layout_in(bytes: &mut [u8]) -> &mut FrameLayout {
    FrameLayout::mut_from_bytes(&mut bytes[..FRAME_HEADER_BYTES]).unwrap()
}

/// Corrects the checksum of a header whose other fields were changed by hand.
fn sum_header(bytes: &mut [u8]) {
    let crc = crc32c::crc32c(&bytes[..offset_of!(FrameLayout, header_crc)]);
    layout_in(bytes).header_crc.set(crc);
}

/// Also used by the decoder's tests: a header with any body length and a correct checksum.
pub(crate) fn header_with_body_len(body_len: u32) -> Vec<u8> {
    let mut bytes = FrameHeader::of_body(9, 9, b"").encode().to_vec();
    layout_in(&mut bytes).body_len.set(body_len);
    sum_header(&mut bytes);
    bytes
}

#[test]
fn golden_bytes() {
    let frame = encode_frame(7, 0x0102_0304_0506_0708, b"synod");
    #[rustfmt::skip]
    let golden = [
        b'S', b'Y', b'N', b'W',  1, 0,  7,  0,
        5, 0, 0, 0,  0x7d, 0xd3, 0x04, 0x1e,
        8, 7, 6, 5, 4, 3, 2, 1,
        0, 0, 0, 0,  0xa3, 0xaa, 0x94, 0x46,
        b's', b'y', b'n', b'o', b'd', 0, 0, 0,
        0, 0, 0, 0, 0, 0, 0, 0,
    ];
    assert_eq!(frame, golden);
}

#[test]
fn each_broken_field_has_its_own_error() {
    let check = |at: usize, value: u8, sum: bool, expected: fn(&FrameError) -> bool| {
        let mut bytes = FrameHeader::of_self_checked(3, 1, 100).encode();
        bytes[at] = value;
        if sum {
            sum_header(&mut bytes);
        }
        let error = FrameHeader::decode(&bytes).unwrap_err();
        assert!(expected(&error), "byte {at}: {error:?}");
    };
    check(offset_of!(FrameLayout, magic), b'X', true, |e| matches!(e, FrameError::Magic(_)));
    check(offset_of!(FrameLayout, version), 2, true, |e| matches!(e, FrameError::Version(2)));
    check(offset_of!(FrameLayout, kind), 4, false, |e| matches!(e, FrameError::HeaderCrc { .. }));
    check(offset_of!(FrameLayout, flags), 2, true, |e| matches!(e, FrameError::Flags(2)));
    check(offset_of!(FrameLayout, body_crc), 1, true, |e| matches!(e, FrameError::Reserved));
    check(offset_of!(FrameLayout, reserved), 1, true, |e| matches!(e, FrameError::Reserved));
    check(offset_of!(FrameLayout, body_len) + 3, 1, true, |e| matches!(e, FrameError::TooLong { .. }));
    assert_eq!(FrameHeader::decode(&[0; 31]), Err(FrameError::TooShort(31)));
}

#[test]
fn the_longest_body_is_legal_and_one_byte_more_is_not() {
    let longest = header_with_body_len(FRAME_BODY_BYTES_MAX);
    assert_eq!(FrameHeader::decode(&longest).unwrap().body_len, FRAME_BODY_BYTES_MAX);
    let longer = header_with_body_len(FRAME_BODY_BYTES_MAX + 1);
    assert!(matches!(FrameHeader::decode(&longer), Err(FrameError::TooLong { .. })));
}

#[test]
fn frames_are_appended_behind_what_is_there() {
    let mut out = b"0123456789abcdef".to_vec();
    append_frame(&mut out, 3, 1, b"one");
    append_frame_with(&mut out, 4, 2, |out| out.extend_from_slice(&[7; 16]));
    assert_eq!(out[..16], *b"0123456789abcdef");
    assert_eq!(out[16..], [encode_frame(3, 1, b"one"), encode_frame(4, 2, &[7; 16])].concat());
}

proptest! {
    #[test]
    fn headers_come_back_as_they_went(kind: u8, tag: u64, body in prop::collection::vec(any::<u8>(), 0..100), sums_itself: bool) {
        let header = if sums_itself {
            FrameHeader::of_self_checked(kind, tag, body.len())
        } else {
            FrameHeader::of_body(kind, tag, &body)
        };
        prop_assert_eq!(FrameHeader::decode(&header.encode()), Ok(header));
        prop_assert_eq!(header.frame_bytes() % FRAME_ALIGN, 0);
    }

    #[test]
    fn any_bytes_decode_without_panic(mut bytes in prop::collection::vec(any::<u8>(), 0..64), fix: bool) {
        if fix && FRAME_HEADER_BYTES <= bytes.len() {
            layout_in(&mut bytes).magic.set(FRAME_MAGIC);
            layout_in(&mut bytes).version.set(FRAME_VERSION);
            sum_header(&mut bytes);
        }
        if let Ok(header) = FrameHeader::decode(&bytes) {
            prop_assert_eq!(&header.encode()[..], &bytes[..FRAME_HEADER_BYTES]);
        }
    }

    #[test]
    fn one_changed_bit_is_found(body in prop::collection::vec(any::<u8>(), 0..50), at: prop::sample::Index, bit in 0..8_u8) {
        let mut frame = encode_frame(3, 5, &body);
        let at = at.index(frame.len());
        frame[at] ^= 1 << bit;
        let checked = FrameHeader::decode(&frame).and_then(|header| header.check_body(&frame[FRAME_HEADER_BYTES..]));
        prop_assert!(checked.is_err());
    }
}

#[test]
fn short_and_long_bodies_have_the_same_kind_of_checksum() {
    let bytes = Vec::from_iter((0..70_000_u32).map(|at| (at * 31 / 7) as u8));
    for body in [0..0, 1..8192, 0..8192, 3..70_000].map(|range| &bytes[range]) {
        assert_eq!(FrameHeader::of_body(1, 0, body).body_crc, crc32c::crc32c(body));
    }
}
