//! Slots, members and ballots.

use core::fmt;

/// A position in a group's log. The first slot is 1; 0 stands for "none yet".
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Slot(pub u64);

impl Slot {
    /// Before the first slot.
    pub const ZERO: Self = Self(0);

    /// The slot after this one.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// The slot before this one.
    ///
    /// # Panics
    /// When there is none.
    #[must_use]
    pub fn prev(self) -> Self {
        Self(self.0.checked_sub(1).expect("slot 0 has no predecessor"))
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A voter's id in its group. Never reused for another replica of that group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct MemberId(pub u16);

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl MemberId {
    /// Ids from this one up address learners: see [`MemberId::learner`].
    pub const LEARNERS: u16 = 0x8000;

    /// The id that addresses a learner, derived from its node's position in the caller's list of peers.
    #[must_use]
    pub fn learner(peer: usize) -> Self {
        assert!(peer < usize::from(Self::LEARNERS), "a group has few peers");
        Self(Self::LEARNERS + peer as u16)
    }

    /// The position in the caller's list of peers, if this addresses a learner.
    #[must_use]
    pub fn learner_peer(self) -> Option<usize> {
        self.0.checked_sub(Self::LEARNERS).map(usize::from)
    }
}

/// The permanent id of a replica, tied to the WAL that holds its votes. The replacement of a lost or damaged WAL gets a
/// new id.
///
/// One bit marks a *witness*, which stores votes but no payloads. A replica therefore never changes kind.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct ReplicaId(pub u128);

impl ReplicaId {
    /// The bit that marks witnesses.
    const WITNESS: u128 = 1 << 127;

    /// This id with the witness bit set or cleared.
    #[must_use]
    pub fn of_kind(self, witness: bool) -> Self {
        Self(if witness { self.0 | Self::WITNESS } else { self.0 & !Self::WITNESS })
    }

    /// Whether the replica is a witness.
    #[must_use]
    pub fn is_witness(self) -> bool {
        self.0 & Self::WITNESS != 0
    }
}

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// A ballot: (round, member), ordered by round first. One word, because every slot, message and action has several.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Ballot(u64);

impl Ballot {
    /// Lower than every real ballot.
    pub const ZERO: Self = Self(0);
    /// The highest round possible: it leaves 16 bits of the packed form for the member.
    pub const ROUND_MAX: u64 = (1 << 48) - 1;
    /// How many rounds a ballot may exceed the local promise by. A legitimate ballot is only a few rounds ahead; a
    /// larger jump is ignored, because it could exhaust the group's rounds.
    pub const ROUND_JUMP_MAX: u64 = 1 << 32;

    /// The ballot of `member` in `round`.
    ///
    /// # Panics
    /// If `round` exceeds [`Ballot::ROUND_MAX`].
    #[must_use]
    pub const fn new(round: u64, member: MemberId) -> Self {
        assert!(round <= Self::ROUND_MAX);
        Self((round << 16) | member.0 as u64)
    }

    /// The round, at most [`Ballot::ROUND_MAX`].
    #[must_use]
    pub const fn round(self) -> u64 {
        self.0 >> 16
    }

    /// The ballot's leader.
    #[must_use]
    pub const fn member(self) -> MemberId {
        MemberId(self.0 as u16)
    }

    /// Whether this ballot is more than [`Ballot::ROUND_JUMP_MAX`] rounds above `round`, and must be ignored.
    #[inline(always)]
    pub(crate) fn jumps_too_far_from(self, round: u64) -> bool {
        self.round() > round.saturating_add(Self::ROUND_JUMP_MAX)
    }

    /// The 64-bit form, which sorts like the ballot itself.
    #[must_use]
    pub fn pack(self) -> u64 {
        self.0
    }

    /// The inverse of [`Ballot::pack`]; every number is a ballot.
    #[must_use]
    pub fn unpack(packed: u64) -> Self {
        Self(packed)
    }
}

impl fmt::Debug for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ballot").field("round", &self.round()).field("member", &self.member()).finish()
    }
}

impl fmt::Display for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.round(), self.member())
    }
}

/// Sequence number of a replica's records. Restarts at 1 with each new [`crate::Replica`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct RecordSeq(pub u64);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ballots_order_by_round_and_then_by_member() {
        let b = |round, member| Ballot::new(round, MemberId(member));
        let all = [Ballot::ZERO, b(1, 1), b(1, 2), b(2, 1), b(Ballot::ROUND_MAX, u16::MAX)];
        for x in all {
            assert_eq!(Ballot::new(x.round(), x.member()), x);
            for y in all {
                assert_eq!((x.round(), x.member()).cmp(&(y.round(), y.member())), x.cmp(&y));
            }
        }
    }
}
