//! The restores that new groups begin with.
//!
//! A rebuilt group has the id of its predecessor, whose clients keep retrying. An entry of theirs between the group's
//! creation and its beginning would make the restore fail. So the group's first leader proposes the beginning itself.

use std::collections::BTreeMap;

use crate::api::backup::Beginning;
use crate::api::outcome::GroupId;

struct Expected {
    beginning: Beginning,
    until_ns: u64,
}

/// Not durable: without its entry, a group merely begins later.
#[derive(Default)]
pub(crate) struct ExpectedRestores(BTreeMap<GroupId, Expected>);

impl ExpectedRestores {
    pub(crate) fn set(&mut self, id: GroupId, beginning: Beginning, until_ns: u64, now_ns: u64) {
        self.0.insert(id, Expected { beginning, until_ns });
        self.0.retain(|_, expected| now_ns < expected.until_ns);
    }

    pub(crate) fn get(&self, id: GroupId, now_ns: u64) -> Option<Beginning> {
        self.0.get(&id).filter(|expected| now_ns < expected.until_ns).map(|expected| expected.beginning)
    }
}
