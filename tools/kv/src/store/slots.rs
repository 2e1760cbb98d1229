//! Redis Cluster's hash slots, and their division among groups.

pub(crate) const SLOTS: u16 = 16_384;

/// A key's hash slot. If the key has a non-empty hash tag, between the first `{` and the next `}`, only that is hashed.
pub(crate) fn slot_of(key: &[u8]) -> u16 {
    let tag = key.iter().position(|byte| *byte == b'{').and_then(|open| {
        let rest = &key[open + 1..];
        rest.iter().position(|byte| *byte == b'}').filter(|end| *end > 0).map(|end| &rest[..end])
    });
    crc16(tag.unwrap_or(key)) % SLOTS
}

/// The hash slots of `group`, which is in `1..=groups`.
pub(crate) fn slots_of(group: u64, groups: u64) -> std::ops::Range<u16> {
    let begin = |group: u64| (group * u64::from(SLOTS)).div_ceil(groups) as u16;
    begin(group - 1)..begin(group)
}

/// The CRC lookup table.
const STEPS: [u16; 256] = {
    let mut steps = [0; 256];
    let mut byte = 0;
    while byte < 256 {
        let mut crc = (byte as u16) << 8;
        let mut bit = 0;
        while bit < 8 {
            crc = if crc & 0x8000 == 0 { crc << 1 } else { crc << 1 ^ 0x1021 };
            bit += 1;
        }
        steps[byte] = crc;
        byte += 1;
    }
    steps
};

/// CRC-16/XMODEM.
fn crc16(bytes: &[u8]) -> u16 {
    bytes.iter().fold(0, |crc: u16, byte| crc << 8 ^ STEPS[usize::from((crc >> 8) as u8 ^ byte)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_those_of_redis_cluster() {
        assert_eq!(crc16(b"123456789"), 0x31C3);
        assert_eq!((slot_of(b"foo"), slot_of(b"{foo}bar"), slot_of(b"x{foo}{bar}")), (12182, 12182, 12182));
        assert_eq!(slot_of(b"{}foo"), crc16(b"{}foo") % SLOTS);
    }
}
