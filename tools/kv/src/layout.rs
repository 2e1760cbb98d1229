//! How many groups share the hash slots.
//!
//! The log of group 1 says so, once and for ever, and all servers go by that: with two numbers, they would look for one key in
//! two groups. Groups that the nodes' configs lack are then made. No key is served before all of them are there, and none is
//! made afterwards: one that somebody has dropped must not come back empty.

use std::time::Duration;

use synod::limits::GROUPS_MADE_MAX;
use synod::{Consistency, GroupError, GroupId, Handle};

use crate::machine::Machine;
use crate::others::Others;
use crate::reply::{Protocol, Reply};
use crate::server::Shared;
use crate::slots::{SLOTS, slots_of};
use crate::store::Store;

/// The first word of an entry about the layout. It is no command; sent as a raw entry, it changes nothing in a store that is open.
pub(crate) const NAME: &[u8] = b"synod.groups";
/// The group whose log has the layout.
const FIRST: GroupId = 1;
/// How long one step may take; it is then tried again.
const PATIENCE: Duration = Duration::from_secs(1);

/// What the first group's log says.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Layout {
    /// 0 until it is decided.
    pub(crate) groups: u16,
    /// All of them were made.
    pub(crate) is_whole: bool,
}

impl Layout {
    pub(crate) fn encode(self) -> [u8; 3] {
        let [low, high] = self.groups.to_le_bytes();
        [low, high, self.is_whole.into()]
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let &[low, high, is_whole @ (0 | 1)] = bytes else { return None };
        let groups = u16::from_le_bytes([low, high]);
        (groups <= SLOTS).then_some(Self { groups, is_whole: is_whole == 1 })
    }

    pub(crate) fn entry(self) -> Vec<u8> {
        Machine::entry(&[NAME, &self.encode()], Protocol::Two)
    }

    /// Executes an entry with this layout. The first number counts.
    pub(crate) fn record(self, store: &mut Store) -> Reply {
        if store.layout.groups == 0 && self.groups > 0 {
            // Keys can be older than the record.
            if store.has_keys_from(slots_of(FIRST, self.groups.into()).end) {
                return Reply::Error(format!("ERR it has keys already, in fewer than {} groups", self.groups));
            }
            store.layout.groups = self.groups;
        }
        store.layout.is_whole |= self.is_whole && self.groups > 0 && self.groups == store.layout.groups;
        Reply::OK
    }
}

/// Takes one step towards a store that can serve keys. Returns the number of its groups once it can.
///
/// # Errors
/// What stands against it, other than a wait for a leader.
pub(crate) fn open(shared: &Shared, others: &mut Others) -> Result<Option<u64>, String> {
    let handle = &shared.handle;
    let look = |consistency| handle.query(FIRST, consistency, PATIENCE, Machine::layout).wait().ok();
    // A node that has known it before needs no quorum.
    let known = look(Consistency::Stale).filter(|of| of.is_whole).or_else(|| look(Consistency::Linearizable));
    let Some(Layout { groups: decided, is_whole }) = known else { return Ok(None) };
    if is_whole {
        return Ok(Some(decided.into()));
    }
    let groups = if decided > 0 { decided } else { shared.settings.groups as u16 };
    let missing: Vec<GroupId> = (FIRST..=groups.into()).filter(|group| handle.info(*group).is_none()).collect();
    if decided > 0 && !missing.is_empty() {
        return make(handle, &missing).map(|()| None);
    }
    if missing.len() > GROUPS_MADE_MAX {
        return Err(format!(
            "it would have to make {} groups, and at most {GROUPS_MADE_MAX} can be made",
            missing.len()
        ));
    }
    // Keys and locks can be older than the record. With more groups, they would be looked for elsewhere.
    for group in (FIRST..=groups.into()).filter(|group| !missing.is_empty() && missing.binary_search(group).is_err()) {
        match handle.query(group, Consistency::Linearizable, PATIENCE, Machine::is_empty).wait() {
            Ok(true) => {}
            Ok(false) => return Err(format!("group {group} has keys or locks already: no groups can be added")),
            Err(_) => return Ok(None),
        }
    }
    let entry = Layout { groups, is_whole: missing.is_empty() }.entry();
    match others.execute(shared, 0, FIRST, &entry).ok().as_deref().and_then(Reply::read) {
        Some((Reply::Error(why), _)) => Err(why.trim_start_matches("ERR ").to_owned()),
        _ => Ok(None),
    }
}

/// Makes those of the groups whose directories are led here. The servers of the other leaders make the rest.
fn make(handle: &Handle, groups: &[GroupId]) -> Result<(), String> {
    let orders: Vec<_> = groups.iter().map(|group| (group, handle.create_group(*group, PATIENCE))).collect();
    orders.into_iter().try_for_each(|(group, order)| match order.wait() {
        Err(error @ (GroupError::TooMany | GroupError::UsedUp)) => Err(format!("group {group} is not made: {error}")),
        _ => Ok(()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(machine: &mut Machine, groups: u16, is_whole: bool) -> String {
        String::from_utf8(machine.execute(1, &Layout { groups, is_whole }.entry()).unwrap()).unwrap()
    }

    #[test]
    fn the_first_number_counts_and_only_its_groups_make_the_store_whole() {
        let mut machine = Machine::new(usize::MAX);
        for (groups, is_whole, expected) in [
            (0, true, (0, false)),
            (8, false, (8, false)),
            (2, true, (8, false)),
            (8, true, (8, true)),
            (8, false, (8, true)),
        ] {
            assert_eq!(record(&mut machine, groups, is_whole), "+OK\r\n");
            assert_eq!((machine.layout().groups, machine.layout().is_whole), expected);
        }
        assert_eq!(
            Layout { groups: 258, is_whole: true }.entry()[10..],
            *b"\x0c\0\0\0synod.groups\x03\0\0\0\x02\x01\x01"
        );
        assert_eq!(machine.execute(1, &Layout { groups: SLOTS + 1, is_whole: true }.entry()), None);
    }

    #[test]
    fn older_keys_are_not_divided_anew() {
        let mut machine = Machine::new(usize::MAX);
        // In slot 5061: with four groups it would be in the second.
        machine.execute(1, &Machine::entry(&[b"set", b"bar", b"1"], Protocol::Two));
        assert_eq!(record(&mut machine, 4, false), "-ERR it has keys already, in fewer than 4 groups\r\n");
        assert_eq!(machine.layout(), Layout::default());
        assert_eq!(record(&mut machine, 3, true), "+OK\r\n");
    }
}
