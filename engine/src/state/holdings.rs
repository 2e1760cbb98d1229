//! The rule by which a copy of an entry may be given up, and what replicas tell each other for it.

use std::ops::Range;

use super::ranges::IndexRanges;

/// The index before which nobody needs a group's entries. It permits a deletion, and never orders one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct RetentionFloor(pub(crate) u64);

impl RetentionFloor {
    /// No entry is needed.
    pub(crate) const TOP: Self = Self(u64::MAX);
}

/// What one replica has.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Holdings {
    /// The entries that it has or may have. The last range has no end, since the log grows.
    pub(crate) entries: IndexRanges,
    /// The last index whose effect its state machine has stored.
    pub(crate) state_index: u64,
}

impl Holdings {
    /// What a replica that does not report is assumed to have.
    pub(crate) fn all() -> Self {
        Self { entries: IndexRanges::from(1..u64::MAX), state_index: 0 }
    }
}

/// The first entries for which a copy must stay.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Needed(pub(crate) Range<u64>);

/// The one rule: a copy of an entry may go if the entry is below the floor, or if each of the staying replicas, and at
/// least one, has it. A replica that stays passes none, so two replicas never rely on each other.
pub(crate) fn may_give_up(entries: Range<u64>, floor: RetentionFloor, staying: &[&IndexRanges]) -> Result<(), Needed> {
    let needed = entries.start.max(floor.0)..entries.end;
    if staying.is_empty() && !needed.is_empty() {
        return Err(Needed(needed));
    }
    match staying.iter().find_map(|held| held.first_gap(needed.clone())) {
        Some(gap) => Err(Needed(gap)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_goes_below_the_floor_or_if_all_that_stay_have_it() {
        let (whole, with_hole) = (IndexRanges::from(1..100), IndexRanges::from_iter([1..40, 50..100]));
        assert_eq!(may_give_up(1..30, RetentionFloor(30), &[]), Ok(()));
        assert_eq!(may_give_up(1..31, RetentionFloor(30), &[]), Err(Needed(30..31)));
        assert_eq!(may_give_up(1..100, RetentionFloor(1), &[&whole]), Ok(()));
        assert_eq!(may_give_up(1..100, RetentionFloor(45), &[&whole, &with_hole]), Err(Needed(45..50)));
        assert_eq!(may_give_up(1..100, RetentionFloor(50), &[&whole, &with_hole]), Ok(()));
    }
}
