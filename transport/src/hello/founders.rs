//! Tells apart clusters that have the same id, because all their data directories were lost and created again.

use zerocopy::little_endian::U32;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// The most fingerprints in a handshake; a cluster has fewer initial members.
const FINGERPRINTS_MAX: usize = 16;

/// The bytes of [`Founders`].
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct FoundersLayout {
    /// 1 for true.
    is_settled: U32,
    /// Padded with zeros.
    fingerprints: [U32; FINGERPRINTS_MAX],
}

const _: () = assert!(size_of::<FoundersLayout>() == 68);

/// The identity of one bootstrap: fingerprints of the random ids that the initial members had then.
///
/// It is a set, because two members may disagree on a third that was wiped during their first contact.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Founders {
    /// Sorted, and padded with zeros.
    fingerprints: [u32; FINGERPRINTS_MAX],
    /// The bootstrap has succeeded. Before that, a node may be a stray one that its peers reject.
    is_settled: bool,
}

impl Founders {
    /// Ignores zeros, and fingerprints beyond the limit. An empty set is never settled.
    #[must_use]
    pub fn new(fingerprints: impl IntoIterator<Item = u32>, is_settled: bool) -> Self {
        let mut kept = Vec::new();
        for fingerprint in fingerprints {
            if fingerprint != 0 && kept.len() < FINGERPRINTS_MAX && !kept.contains(&fingerprint) {
                kept.push(fingerprint);
            }
        }
        kept.sort_unstable();
        let mut padded = [0; FINGERPRINTS_MAX];
        padded[..kept.len()].copy_from_slice(&kept);
        Self { fingerprints: padded, is_settled: is_settled && !kept.is_empty() }
    }

    /// The fingerprints, sorted.
    #[must_use]
    pub fn fingerprints(&self) -> &[u32] {
        &self.fingerprints[..self.fingerprints.partition_point(|fingerprint| *fingerprint != 0)]
    }

    /// Whether these founders are known to have formed a cluster.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.is_settled
    }

    /// Whether both sets name founders, but no common one.
    #[must_use]
    pub fn excludes(&self, other: &Self) -> bool {
        let own = self.fingerprints();
        let others = other.fingerprints();
        !own.is_empty() && !others.is_empty() && !own.iter().any(|fingerprint| others.contains(fingerprint))
    }

    /// The settled set of all founders in both.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        Self::new(self.fingerprints.iter().chain(&other.fingerprints).copied(), true)
    }

    pub(super) fn encode(&self) -> FoundersLayout {
        FoundersLayout { is_settled: U32::new(self.is_settled.into()), fingerprints: self.fingerprints.map(U32::new) }
    }

    pub(super) fn decode(layout: &FoundersLayout) -> Self {
        Self::new(layout.fingerprints.map(U32::get), layout.is_settled.get() == 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_common_founder_makes_one_cluster() {
        let cluster = Founders::new([1, 2, 3], true);
        let excludes = |other: &[u32]| cluster.excludes(&Founders::new(other.to_vec(), false));
        assert_eq!([&[][..], &[2], &[1, 2, 9], &[9], &[7, 8, 9]].map(excludes), [false, false, false, true, true]);
    }
}
