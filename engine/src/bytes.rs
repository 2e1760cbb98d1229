//! A checked reader for byte layouts of variable size. Layouts of fixed size are `zerocopy` structs instead.

/// Reads little-endian fields from the front of a slice. If too few bytes are left, a method returns `None` and
/// consumes nothing, so no input can cause a panic.
#[derive(Clone, Debug)]
pub(crate) struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    #[inline]
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    /// The number of unread bytes.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.rest.len()
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Reads the next `count` bytes.
    #[inline]
    pub(crate) fn bytes(&mut self, count: usize) -> Option<&'a [u8]> {
        self.rest.split_off(..count)
    }

    /// Reads all remaining bytes.
    #[inline]
    pub(crate) fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.rest)
    }

    #[inline]
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (array, rest) = self.rest.split_first_chunk()?;
        self.rest = rest;
        Some(*array)
    }

    #[inline]
    pub(crate) fn u8(&mut self) -> Option<u8> {
        self.array().map(u8::from_le_bytes)
    }

    #[inline]
    pub(crate) fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    #[inline]
    pub(crate) fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    #[inline]
    pub(crate) fn u128(&mut self) -> Option<u128> {
        self.array().map(u128::from_le_bytes)
    }

    /// Reads one `u64` per step, until fewer than eight bytes are left.
    pub(crate) fn words(&mut self) -> impl Iterator<Item = u64> {
        std::iter::from_fn(|| self.u64())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_read_consumes_nothing() {
        let mut reader = Reader::new(&[1, 2, 0, 0, 0, 3, 4]);
        assert_eq!((reader.u8(), reader.u32()), (Some(1), Some(2)));
        assert_eq!((reader.u32(), reader.u64(), reader.u128(), reader.bytes(3)), (None, None, None, None));
        assert_eq!(reader.words().count(), 0);
        assert_eq!(reader.rest(), [3, 4]);
        assert!(reader.is_empty());
    }
}
