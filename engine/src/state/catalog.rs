//! The *catalog* ("directory" in the public API): a shard's replicated list of dynamic groups and shard assignments.
//!
//! Every shard has one extra group, the catalog, with a replica on every node. Its log holds only admin commands:
//! create a group, start dropping it, finish dropping it, assign it to another shard. So all nodes agree on which
//! groups exist, in what order they were created and dropped, and where they belong, and a node that was down catches
//! up from the log as usual. The catalog is part of the apply state, and so of summaries, checkpoints and the state
//! sent to peers.
//!
//! Invariants:
//! - A group's uid derives from the slot of its create command, so a group id may be reused, but a uid never is.
//! - A group id has one group at a time: it is free again only once the previous group's last slot is chosen.
//! - A command's effect depends only on the catalog and the command, so it is the same on every replica.

pub(crate) mod placing;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use synod_core::replica::VOTERS_MAX;
use synod_core::{Configuration, ReplicaId, Slot};

use crate::api::limits::{GROUPS_MADE_MAX, GROUPS_PLACED_MAX};
use crate::api::outcome::GroupId;
use crate::stable_layout::archived;
use crate::state::kind::KindFields;
use crate::state::placements::{Piece, Placements};

/// Catalog commands are encoded as reserved session ids, like the commands in [`crate::state::sessions`].
const CREATE: u64 = u64::MAX - 8;
/// Creates a group with a given phase-2 quorum: the session id is this value plus the quorum.
const CREATE_QUORUM: u64 = u64::MAX - 32;
const CREATE_QUORUM_LAST: u64 = CREATE_QUORUM + VOTERS_MAX as u64;
const BEGIN_DROP: u64 = u64::MAX - 9;
const FINISH_DROP: u64 = u64::MAX - 10;
/// Assigns a static group to a shard: the session id is this value combined with the shard count and the shard.
const MIGRATE_STATIC: u64 = 3 << 62;
const MIGRATE_STATIC_LAST: u64 = MIGRATE_STATIC | u32::MAX as u64;
/// Like [`MIGRATE_STATIC`], for a dynamic group.
const MIGRATE_DYNAMIC: u64 = MIGRATE_STATIC | 1 << 32;
const MIGRATE_DYNAMIC_LAST: u64 = MIGRATE_DYNAMIC | u32::MAX as u64;

/// A change to the list of groups. It is encoded in the header of a batch with one empty entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CatalogCommand {
    /// Creates a group with the catalog's voters, if the id is free, the catalog has room, and there are enough voters
    /// for the quorum.
    Create {
        id: GroupId,
        /// The initial phase-2 quorum; 0 means a majority.
        phase_2: u16,
    },
    /// Starts dropping a group: the group rejects proposals, and its leader proposes its final slot.
    BeginDrop {
        /// The slot of the group's create command.
        made: Slot,
    },
    /// Finishes dropping a group whose last slot is chosen: deletes it and frees its id.
    FinishDrop {
        /// The slot of the group's create command.
        made: Slot,
    },
    /// Assigns a static group to a shard, if the catalog has room.
    MigrateStatic { id: GroupId, on: TargetShard },
    /// Assigns a dynamic group to a shard.
    MigrateDynamic {
        /// The slot of the group's create command.
        made: Slot,
        on: TargetShard,
    },
    /// A fragment of a replica placement command.
    Piece(Piece),
}

/// The shard that a group is assigned to, and the shard count at the time of the assignment. The shard's number becomes
/// the group's sharding key, so the assignment has a meaning for any shard count.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct TargetShard {
    shard: u16,
    /// Includes [`FOR_PLACED`].
    shards: u16,
}

/// Flags a shard assignment that was made for a group placed on specific nodes.
const FOR_PLACED: u16 = 1 << 15;

impl TargetShard {
    pub(crate) fn new(shard: usize, shards: usize, is_placed: bool) -> Self {
        Self { shard: shard as u16, shards: shards as u16 | if is_placed { FOR_PLACED } else { 0 } }
    }

    /// The sharding key of a group with this `home`. An assignment to its default shard restores its home.
    fn key(self, home: u64) -> u64 {
        let shards = self.shards() as u64;
        // Stored commands may name a shard beyond the count.
        match u64::from(self.shard).checked_rem(shards) {
            Some(shard) if shard != home % shards => shard,
            _ => home,
        }
    }

    /// The shard count at the time of the assignment.
    pub(crate) fn shards(self) -> usize {
        usize::from(self.shards & !FOR_PLACED)
    }

    pub(crate) fn is_for_placed(self) -> bool {
        self.shards & FOR_PLACED != 0
    }

    fn pack(self) -> u64 {
        u64::from(self.shards) << 16 | u64::from(self.shard)
    }

    fn unpack(number: u64) -> Option<Self> {
        let on = Self { shard: number as u16, shards: u16::try_from(number >> 16).ok()? };
        (on.shard < on.shards).then_some(on)
    }
}

impl CatalogCommand {
    /// Assigns a group to a shard. `made` is the slot of its create command, or zero for a static group.
    pub(crate) fn migrate(id: GroupId, made: Slot, on: TargetShard) -> Self {
        if made == Slot::ZERO { Self::MigrateStatic { id, on } } else { Self::MigrateDynamic { made, on } }
    }

    /// If the command in `slot` creates or drops a group: the slot of that group's create command.
    pub(crate) fn created_slot(self, slot: Slot) -> Option<Slot> {
        match self {
            Self::Create { .. } => Some(slot),
            Self::BeginDrop { made } | Self::FinishDrop { made } => Some(made),
            Self::MigrateStatic { .. } | Self::MigrateDynamic { .. } | Self::Piece(_) => None,
        }
    }

    /// The header fields of the batch that encodes this command.
    pub(crate) fn kind_fields(self) -> KindFields {
        match self {
            Self::Create { id, phase_2: 0 } => KindFields { client: CREATE, sequence: id },
            Self::Create { id, phase_2 } => KindFields { client: CREATE_QUORUM + u64::from(phase_2), sequence: id },
            Self::BeginDrop { made } => KindFields { client: BEGIN_DROP, sequence: made.0 },
            Self::FinishDrop { made } => KindFields { client: FINISH_DROP, sequence: made.0 },
            Self::MigrateStatic { id, on } => KindFields { client: MIGRATE_STATIC | on.pack(), sequence: id },
            Self::MigrateDynamic { made, on } => KindFields { client: MIGRATE_DYNAMIC | on.pack(), sequence: made.0 },
            Self::Piece(piece) => piece.kind_fields(),
        }
    }

    /// The command that a batch encodes; `None` for any other batch.
    pub(crate) fn of(client: u64, sequence: u64) -> Option<Self> {
        match client {
            CREATE => Some(Self::Create { id: sequence, phase_2: 0 }),
            CREATE_QUORUM..=CREATE_QUORUM_LAST if client > CREATE_QUORUM => {
                Some(Self::Create { id: sequence, phase_2: (client - CREATE_QUORUM) as u16 })
            }
            BEGIN_DROP => Some(Self::BeginDrop { made: Slot(sequence) }),
            FINISH_DROP => Some(Self::FinishDrop { made: Slot(sequence) }),
            MIGRATE_STATIC..=MIGRATE_STATIC_LAST => {
                Some(Self::MigrateStatic { id: sequence, on: TargetShard::unpack(client - MIGRATE_STATIC)? })
            }
            MIGRATE_DYNAMIC..=MIGRATE_DYNAMIC_LAST => {
                Some(Self::MigrateDynamic { made: Slot(sequence), on: TargetShard::unpack(client - MIGRATE_DYNAMIC)? })
            }
            _ => Piece::of(client, sequence).map(Self::Piece),
        }
    }
}

archived! {
    /// The initial voters and quorum of a dynamic group.
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub(crate) struct InitialConfig {
        /// The initial phase-2 quorum; 0 means a majority.
        pub(crate) phase_2: u16,
        /// If empty, the voters are the shard's initial members.
        voters: Vec<InitialVoter>,
    }
}

archived! {
    #[derive(Clone, PartialEq, Eq, Debug)]
    struct InitialVoter {
        node: u64,
        replica: u128,
    }
}

impl InitialConfig {
    /// A fixed, valid sample, for tests of the encoding.
    #[cfg(any(test, feature = "simulation"))]
    pub(crate) fn specimen() -> Self {
        Self { phase_2: 2, voters: vec![InitialVoter { node: 1, replica: 5 }, InitialVoter { node: 2, replica: 8 }] }
    }

    /// The group's first configuration; `None` if its voters are the shard's initial members.
    pub(crate) fn genesis(&self) -> Option<Configuration> {
        let voters = self.voters.iter().map(|voter| (voter.node, ReplicaId(voter.replica)));
        if self.voters.is_empty() { None } else { Some(self.sized(Configuration::genesis(voters))) }
    }

    /// `genesis` (the initial configuration) with the phase-2 quorum that the group was created with.
    pub(crate) fn sized(&self, genesis: Configuration) -> Configuration {
        let phase_2 = self.phase_2.min(genesis.voters.len() as u16);
        // The proposing node has validated this quorum; a majority is always allowed.
        genesis.clone().with_phase_2(phase_2).unwrap_or(genesis)
    }
}

/// A dynamic group: one created at run time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ListedGroup {
    pub(crate) id: GroupId,
    pub(crate) dropping: bool,
    pub(crate) initial: InitialConfig,
    /// The latest shard assignment, if any: its command's slot, and the target.
    pub(crate) placed: Option<(Slot, TargetShard)>,
}

/// A group that was assigned to a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ShardAssignment {
    pub(crate) id: GroupId,
    /// The slot of the group's create command; 0 for a static group.
    pub(crate) made: Slot,
    pub(crate) on: TargetShard,
}

/// The catalog: a shard's replicated list of dynamic groups and shard assignments.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[repr(C)]
pub(crate) struct CatalogState {
    /// The latest shard assignment of each static group that has one: its command's slot, and the target.
    placed: BTreeMap<GroupId, (Slot, TargetShard)>,
    /// The slot of each dynamic group's create command, by group id.
    slots: BTreeMap<GroupId, Slot>,
    /// The dynamic groups, by the slot of their create command.
    made: BTreeMap<Slot, ListedGroup>,
    /// Which nodes hold which groups. While this is `None`, the encoding is the one that the first release reads.
    placements: Option<Box<Placements>>,
}

impl CatalogState {
    /// The offset of the fields that enter every slot's chained checksum.
    pub(super) const HOT_START: usize = std::mem::offset_of!(Self, made);

    /// Applies the command chosen in `slot`, under the configuration in force at that slot.
    pub(crate) fn apply(&mut self, slot: Slot, command: CatalogCommand, configuration: Option<&Configuration>) {
        match command {
            CatalogCommand::Create { id, phase_2 } => {
                let voters = configuration.map_or(&[][..], |configuration| &configuration.voters);
                // No configuration yet: the proposing node has checked the quorum against the initial members.
                let has_enough_voters = voters.is_empty()
                    || configuration.is_some_and(|configuration| configuration.clone().with_phase_2(phase_2).is_some());
                if has_enough_voters && !self.is_full() && self.find(id).is_none() {
                    let voters = voters
                        .iter()
                        .map(|voter| InitialVoter { node: voter.node, replica: voter.replica.0 })
                        .collect();
                    let initial = InitialConfig { phase_2, voters };
                    self.insert(slot, ListedGroup { id, dropping: false, initial, placed: None });
                }
            }
            CatalogCommand::BeginDrop { made } => {
                if let Some(group) = self.made.get_mut(&made) {
                    group.dropping = true;
                    let assignment =
                        self.placements.as_mut().and_then(|placements| placements.groups.get_mut(&group.id));
                    if let Some(assignment) = assignment {
                        assignment.set(slot.0, &[]);
                    }
                }
            }
            CatalogCommand::FinishDrop { made } => {
                if self.made.get(&made).is_some_and(|group| group.dropping) {
                    self.remove(made);
                }
            }
            CatalogCommand::Piece(piece) => {
                if let Some(command) = self.placements.get_or_insert_default().join(piece) {
                    self.apply_placement(slot, command);
                }
            }
            CatalogCommand::MigrateStatic { id, on } => {
                if self.has_room_for(id) {
                    self.placed.insert(id, (slot, on));
                }
            }
            CatalogCommand::MigrateDynamic { made, on } => {
                if let Some(group) = self.made.get_mut(&made) {
                    group.placed = Some((slot, on));
                }
            }
        }
    }

    fn insert(&mut self, slot: Slot, group: ListedGroup) {
        self.slots.insert(group.id, slot);
        self.made.insert(slot, group);
    }

    fn remove(&mut self, slot: Slot) {
        let Some(ListedGroup { id, .. }) = self.made.remove(&slot) else { return };
        self.slots.remove(&id);
        if let Some(placements) = &mut self.placements {
            placements.groups.remove(&id);
        }
    }

    /// Whether the catalog has reached its limit of dynamic groups that are replicated on all nodes.
    pub(crate) fn is_full(&self) -> bool {
        self.slots.len() >= GROUPS_MADE_MAX
            && self.slots.keys().filter(|id| self.assignment(**id).is_none()).count() >= GROUPS_MADE_MAX
    }

    /// Whether the catalog has room for a shard assignment of this static group.
    pub(crate) fn has_room_for(&self, id: GroupId) -> bool {
        self.placed.contains_key(&id) || self.placed.len() < GROUPS_PLACED_MAX
    }

    /// All shard assignments.
    pub(crate) fn placed(&self) -> impl Iterator<Item = ShardAssignment> + '_ {
        let of_static_groups = self.placed.iter().map(|(&id, &(_, on))| ShardAssignment { id, made: Slot::ZERO, on });
        let of_dynamic_groups = self.iter().filter_map(|(made, group)| {
            let (_, on) = group.placed?;
            Some(ShardAssignment { id: group.id, made, on })
        });
        of_static_groups.chain(of_dynamic_groups)
    }

    /// The slot of a group's latest shard assignment. The optional slot is that of a dynamic group's create command.
    pub(crate) fn placed_by(&self, id: GroupId, made: Option<Slot>) -> Option<Slot> {
        self.shard_assignment(id, made.unwrap_or(Slot::ZERO)).map(|(slot, _)| slot)
    }

    /// The sharding key of the group with this home that was created in slot `made`, which is 0 for a static group.
    pub(crate) fn key_of(&self, id: GroupId, made: Slot, home: u64) -> u64 {
        let Some((_, on)) = self.shard_assignment(id, made) else { return home };
        // A placed static group stays at home. A repair resets placements, and with them their shard assignments.
        let is_void = if self.assignment(id).is_some() { made == Slot::ZERO } else { on.is_for_placed() };
        if is_void { home } else { on.key(home) }
    }

    fn shard_assignment(&self, id: GroupId, made: Slot) -> Option<(Slot, TargetShard)> {
        match made {
            Slot::ZERO => self.placed.get(&id).copied(),
            _ => self.get(made)?.placed,
        }
    }

    /// The number of dynamic groups.
    pub(crate) fn len(&self) -> usize {
        self.made.len()
    }

    /// All dynamic groups, in creation order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Slot, &ListedGroup)> {
        self.made.iter().map(|(slot, group)| (*slot, group))
    }

    /// The dynamic groups that were created in these slots.
    pub(crate) fn created_in(&self, slots: RangeInclusive<Slot>) -> impl Iterator<Item = (Slot, &ListedGroup)> {
        self.made.range(slots).map(|(slot, group)| (*slot, group))
    }

    /// The ids of the dynamic groups, ascending from `from`.
    pub(crate) fn ids_from(&self, from: GroupId) -> impl Iterator<Item = GroupId> {
        self.slots.range(from..).map(|(id, _)| *id)
    }

    /// The group created in this slot, if it still exists.
    pub(crate) fn get(&self, made: Slot) -> Option<&ListedGroup> {
        self.made.get(&made)
    }

    /// The group with this id, and the slot of its create command.
    pub(crate) fn find(&self, id: GroupId) -> Option<(Slot, &ListedGroup)> {
        self.slots.get(&id).map(|slot| (*slot, &self.made[slot]))
    }

    /// Encodes the catalog as 64-bit words.
    pub(crate) fn encode_words(&self) -> impl Iterator<Item = u64> + '_ {
        self.encode_with_placements().unwrap_or_else(|| self.encode_plain().collect()).into_iter()
    }

    fn encode_plain(&self) -> impl Iterator<Item = u64> + '_ {
        let group = |(slot, group): (&Slot, &ListedGroup)| {
            let ListedGroup { id, dropping, initial: InitialConfig { phase_2, voters }, placed } = group;
            let (placed_by, on) = placed.map_or((0, 0), |(slot, on)| (slot.0, on.pack()));
            let head = [slot.0, *id, u64::from(*dropping), u64::from(*phase_2), placed_by, on, voters.len() as u64];
            let voters: Vec<u64> = voters
                .iter()
                .flat_map(|voter| [voter.node, voter.replica as u64, (voter.replica >> 64) as u64])
                .collect();
            head.into_iter().chain(voters)
        };
        let placed = self.placed.iter().flat_map(|(id, (slot, on))| [*id, slot.0, on.pack()]);
        let made = std::iter::once(self.made.len() as u64).chain(self.made.iter().flat_map(group));
        made.chain(std::iter::once(self.placed.len() as u64)).chain(placed)
    }

    /// Decodes a catalog; `None` if commands up to `slot` could not have produced it.
    pub(crate) fn decode_words(slot: Slot, numbers: &mut dyn Iterator<Item = u64>) -> Option<Self> {
        match numbers.next()? {
            placing::COMPACT => Self::decode_with_placements(slot, numbers),
            count if count > GROUPS_MADE_MAX as u64 => None,
            count => Self::decode_plain(slot, count, numbers),
        }
    }

    fn decode_plain(slot: Slot, count: u64, numbers: &mut dyn Iterator<Item = u64>) -> Option<Self> {
        let mut catalog = Self::default();
        let mut last = Slot::ZERO;
        for _ in 0..count {
            let made = Slot(numbers.next()?);
            let id = numbers.next()?;
            let dropping = numbers.next()?;
            let phase_2 = u16::try_from(numbers.next()?).ok()?;
            let placed = match (Slot(numbers.next()?), numbers.next()?) {
                (Slot::ZERO, 0) => None,
                (placed_by, on) if made < placed_by && placed_by <= slot => Some((placed_by, TargetShard::unpack(on)?)),
                _ => return None,
            };
            let voter_count = numbers.next()?;
            let is_within_limits = usize::from(phase_2) <= VOTERS_MAX && voter_count <= VOTERS_MAX as u64;
            // Without voters, the group has the shard's initial members, whose number is not known here.
            let has_enough_voters = voter_count == 0 || u64::from(phase_2) <= voter_count;
            let is_in_order = last < made && made <= slot;
            if !is_within_limits || !has_enough_voters || !is_in_order || dropping > 1 {
                return None;
            }
            let mut voters = Vec::with_capacity(voter_count as usize);
            for _ in 0..voter_count {
                let node = numbers.next()?;
                let low = numbers.next()?;
                let high = numbers.next()?;
                voters.push(InitialVoter { node, replica: u128::from(high) << 64 | u128::from(low) });
            }
            let group = ListedGroup { id, dropping: dropping == 1, initial: InitialConfig { phase_2, voters }, placed };
            if catalog.find(id).is_some() || group.initial.genesis().is_some_and(|genesis| !genesis.is_legal()) {
                return None;
            }
            catalog.insert(made, group);
            last = made;
        }
        let count = numbers.next()?;
        if count > GROUPS_PLACED_MAX as u64 {
            return None;
        }
        for _ in 0..count {
            let id = numbers.next()?;
            let placed_by = Slot(numbers.next()?);
            let on = TargetShard::unpack(numbers.next()?)?;
            let follows = catalog.placed.last_key_value().is_none_or(|(last, _)| *last < id);
            if !follows || placed_by == Slot::ZERO || placed_by > slot {
                return None;
            }
            catalog.placed.insert(id, (placed_by, on));
        }
        Some(catalog)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const CREATE_7: CatalogCommand = CatalogCommand::Create { id: 7, phase_2: 0 };

    fn configuration() -> Configuration {
        Configuration::genesis([(4, ReplicaId(u128::MAX >> 1)), (9, ReplicaId(3))])
    }

    fn ordered(commands: &[CatalogCommand]) -> CatalogState {
        let mut catalog = CatalogState::default();
        for (at, command) in commands.iter().enumerate() {
            catalog.apply(Slot(at as u64 + 1), *command, Some(&configuration()));
        }
        catalog
    }

    fn names(catalog: &CatalogState) -> Vec<(u64, GroupId)> {
        catalog.iter().map(|(slot, made)| (slot.0, made.id)).collect()
    }

    #[test]
    fn a_name_is_free_only_when_its_group_has_ended() {
        let (make, end, forget) =
            (CREATE_7, CatalogCommand::BeginDrop { made: Slot(1) }, CatalogCommand::FinishDrop { made: Slot(1) });
        assert_eq!(names(&ordered(&[make, make])), [(1, 7)]);
        assert_eq!(names(&ordered(&[make, forget])), [(1, 7)], "nobody said that it is to end");
        assert_eq!(names(&ordered(&[make, end, make])), [(1, 7)]);
        assert_eq!(names(&ordered(&[make, end, forget, make])), [(4, 7)]);
        assert_eq!(names(&ordered(&[make, end, forget, make, end, forget])), [(4, 7)], "those orders are another's");
    }

    #[test]
    fn there_are_no_more_groups_than_may_be() {
        let commands: Vec<CatalogCommand> =
            (0..GROUPS_MADE_MAX as u64 + 5).map(|id| CatalogCommand::Create { id, phase_2: 0 }).collect();
        assert_eq!(ordered(&commands).len(), GROUPS_MADE_MAX);
    }

    #[test]
    fn a_group_begins_with_the_quorums_that_were_ordered() {
        let catalog =
            ordered(&[CatalogCommand::Create { id: 7, phase_2: 1 }, CatalogCommand::Create { id: 8, phase_2: 3 }]);
        assert_eq!(names(&catalog), [(1, 7)], "two cannot be three");
        let genesis = catalog.get(Slot(1)).unwrap().initial.genesis().unwrap();
        assert_eq!(genesis.quorums(), synod_core::Quorums { phase_1: 2, phase_2: 1 });
        let most = CatalogCommand::Create { id: 7, phase_2: synod_core::replica::VOTERS_MAX as u16 };
        let KindFields { client, sequence } = most.kind_fields();
        assert_eq!(CatalogCommand::of(client, sequence), Some(most));
        assert_eq!((CatalogCommand::of(CREATE_QUORUM, 7), CatalogCommand::of(CREATE_QUORUM_LAST + 1, 7)), (None, None));
    }

    #[test]
    fn orders_and_directories_come_back() {
        let place = |id, shard| CatalogCommand::MigrateStatic { id, on: TargetShard { shard, shards: 3 } };
        let commands = [
            CREATE_7,
            CatalogCommand::Create { id: 8, phase_2: 2 },
            CatalogCommand::BeginDrop { made: Slot(2) },
            place(5, 2),
            place(4, 0),
            place(5, 1),
            CatalogCommand::MigrateDynamic { made: Slot(1), on: TargetShard { shard: 2, shards: 3 } },
            CatalogCommand::MigrateDynamic { made: Slot(3), on: TargetShard { shard: 2, shards: 3 } },
        ];
        for command in commands {
            let KindFields { client, sequence } = command.kind_fields();
            assert_eq!(CatalogCommand::of(client, sequence), Some(command));
            assert_eq!(crate::state::sessions::command::Command::of(client, sequence), None);
            assert!(!crate::state::kind::is_session(client), "no client can have it");
        }
        let catalog = ordered(&commands);
        assert_eq!(catalog.get(Slot(1)).unwrap().initial.genesis().unwrap().voters, configuration().voters);
        let placed: Vec<_> = catalog.placed().map(|of| (of.id, of.made.0, of.on.shard)).collect();
        assert_eq!(placed, [(4, 0, 0), (5, 0, 1), (7, 1, 2)], "the last order counts, of groups that there are");
        assert_eq!((catalog.placed_by(5, None), catalog.placed_by(7, Some(Slot(1)))), (Some(Slot(6)), Some(Slot(7))));
        let numbers: Vec<u64> = catalog.encode_words().collect();
        assert_eq!(CatalogState::decode_words(Slot(8), &mut numbers.iter().copied()), Some(catalog));
        assert_eq!(CatalogState::decode_words(Slot(6), &mut numbers.iter().copied()), None, "placed later than that");
        assert_eq!(CatalogState::decode_words(Slot(1), &mut numbers.iter().copied()), None, "made later than that");
        assert_eq!(CatalogState::decode_words(Slot(8), &mut numbers[..numbers.len() - 1].iter().copied()), None);
        let last = TargetShard { shard: u16::MAX - 1, shards: u16::MAX };
        let KindFields { client, sequence } = CatalogCommand::MigrateStatic { id: 1, on: last }.kind_fields();
        assert_eq!(CatalogCommand::of(client, sequence), Some(CatalogCommand::MigrateStatic { id: 1, on: last }));
        let made = CatalogCommand::MigrateDynamic { made: Slot(9), on: last };
        let KindFields { client, sequence } = made.kind_fields();
        assert_eq!(CatalogCommand::of(client, sequence), Some(made));
        assert_eq!(CatalogCommand::of(MIGRATE_STATIC | 3 << 16 | 3, 1), None, "there are only three");
    }

    proptest! {
        #[test]
        fn random_numbers_never_panic(numbers in prop::collection::vec(0u64..20, 0..60)) {
            let mut rest = numbers.iter().copied();
            if let Some(catalog) = CatalogState::decode_words(Slot(100), &mut rest) {
                let taken = numbers.len() - rest.count();
                prop_assert_eq!(catalog.encode_words().collect::<Vec<_>>(), &numbers[..taken]);
            }
        }
    }
}
