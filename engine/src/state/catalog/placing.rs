//! Replica placement in the catalog: applying its commands, and encoding a catalog that has placements.

use std::collections::BTreeMap;

use synod_core::Slot;
use synod_wal::frame::FRAME_BYTES_MAX;

use super::{CatalogState, InitialConfig, InitialVoter, ListedGroup};
use crate::api::outcome::{GroupId, NodeId};
use crate::state::placements::{Assignment, Command, Holder, Placements, Stage, is_voter_set};
use crate::state::varint;

/// The version of the placement encoding.
pub(crate) const VERSION: u64 = 1;
/// Marks an encoded catalog that has placements. It replaces the group count, so the first release rejects it.
pub(super) const COMPACT: u64 = 1 << 63 | VERSION;

/// Encoded words above this are stored once, in a table: every group repeats the halves of the same few replica ids.
const INLINE_WORD_MAX: u64 = 1 << 32;

impl CatalogState {
    pub(crate) fn placements(&self) -> Option<&Placements> {
        self.placements.as_deref()
    }

    /// The nodes assigned to a group; `None` if it is on all nodes.
    pub(crate) fn assignment(&self, id: GroupId) -> Option<&Assignment> {
        self.placements()?.groups.get(&id)
    }

    /// The slot of the last command that set a group's nodes.
    pub(crate) fn version_of(&self, id: GroupId) -> u64 {
        match self.assignment(id) {
            Some(assignment) => assignment.version,
            None => self.find(id).map_or(0, |(slot, _)| slot.0),
        }
    }

    /// Whether a group is being dropped, or is a dropped static group.
    pub(crate) fn is_dropping(&self, id: GroupId) -> bool {
        self.find(id).is_some_and(|(_, group)| group.dropping)
            || self.assignment(id).is_some_and(|assignment| assignment.wanted.is_empty())
    }

    /// The version of the node assignment that this group's voters are changing towards: see [`Command::Follow`].
    pub(crate) fn followed(&self) -> u64 {
        self.placements().map_or(0, |placements| placements.followed)
    }

    fn placements_mut(&mut self) -> &mut Placements {
        self.placements.get_or_insert_default()
    }

    pub(super) fn apply_placement(&mut self, slot: Slot, command: Command) {
        if let Command::Create { id, .. } | Command::Set { id, .. } | Command::Settle { id, .. } = command {
            self.placements_mut().last = id;
        }
        match command {
            Command::Node { node, replica, zone } => {
                let known = self.placements_mut().nodes.entry(node).or_default();
                known.replica = replica;
                known.zone = zone;
            }
            Command::Drain { node, drained } => self.placements_mut().nodes.entry(node).or_default().drained = drained,
            Command::Create { id, phase_2, policy, nodes } => {
                let Some(initial) = self.new_config(&nodes, phase_2) else { return };
                let is_id_taken = self.version_of(id) != 0;
                if is_id_taken {
                    return;
                }
                self.insert(slot, ListedGroup { id, dropping: false, initial, placed: None });
                let wanted = nodes.into_iter().map(|node| Holder { node, incarnation: 0 }).collect();
                let first = Assignment { version: slot.0, policy, stage: Stage::Settled, wanted, leaving: Vec::new() };
                self.placements_mut().groups.insert(id, first);
            }
            Command::Set { id, version, policy, nodes } => {
                if self.version_of(id) == version && !self.is_dropping(id) && is_voter_set(&nodes) {
                    let stage = Stage::Everywhere;
                    let wanted = Vec::new();
                    let leaving = Vec::new();
                    let assignment = self.placements_mut().groups.entry(id).or_insert(Assignment {
                        version,
                        policy,
                        stage,
                        wanted,
                        leaving,
                    });
                    assignment.policy = policy;
                    assignment.set(slot.0, &nodes);
                }
            }
            Command::Settle { id, version } => {
                let Some(assignment) = self.placements_mut().groups.get_mut(&id) else { return };
                // A report of an earlier move must not release the replicas that a later move still needs.
                if assignment.version != version {
                    return;
                }
                assignment.stage = Stage::Settled;
                assignment.leaving = Vec::new();
                if assignment.wanted.is_empty()
                    && let Some((made, _)) = self.find(id)
                {
                    self.remove(made);
                }
            }
            Command::Follow { version } => self.placements_mut().followed = version,
            Command::Reset => {
                let placements = self.placements.get_or_insert_default();
                placements.groups.retain(|id, assignment| assignment.wanted.is_empty() && !self.slots.contains_key(id));
                for assignment in placements.groups.values_mut() {
                    assignment.stage = Stage::Settled;
                    assignment.leaving = Vec::new();
                }
                placements.nodes = BTreeMap::new();
                placements.followed = 0;
            }
        }
    }

    fn new_config(&self, nodes: &[NodeId], phase_2: u16) -> Option<InitialConfig> {
        let known = &self.placements()?.nodes;
        let voter = |node: &NodeId| {
            Some(InitialVoter { node: *node, replica: known.get(node).filter(|known| known.replica != 0)?.replica })
        };
        let initial = InitialConfig { phase_2, voters: nodes.iter().map(voter).collect::<Option<_>>()? };
        initial.genesis()?.with_phase_2(phase_2).map(|_| initial)
    }

    /// Encodes a catalog that has placements: [`COMPACT`], a length in bytes, and those bytes, zero-padded.
    pub(super) fn encode_with_placements(&self) -> Option<Vec<u64>> {
        let placements = self.placements()?;
        let mut large = Vec::new();
        let mut positions = BTreeMap::new();
        let mut position_of = |number: u64| {
            *positions.entry(number).or_insert_with(|| {
                large.push(number);
                large.len() as u64 - 1
            })
        };
        // An even number is twice an inline word. An odd number has a position in `large` in its upper bits.
        let short = |number| if number <= INLINE_WORD_MAX { 2 * number } else { 2 * position_of(number) + 1 };
        let plain: Vec<u64> = self.encode_plain().map(short).collect();
        let mut bytes = varint::encode(&(large, plain, placements));
        let head = [COMPACT, bytes.len() as u64];
        bytes.resize(bytes.len().next_multiple_of(8), 0);
        Some(head.into_iter().chain(bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes)).collect())
    }

    pub(super) fn decode_with_placements(slot: Slot, numbers: &mut dyn Iterator<Item = u64>) -> Option<Self> {
        let length = usize::try_from(numbers.next()?).ok().filter(|length| *length <= FRAME_BYTES_MAX)?;
        let words: Vec<u64> = numbers.take(length.div_ceil(8)).collect();
        let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        let (large, plain, placements): (Vec<u64>, Vec<u64>, Placements) = varint::decode(bytes.get(..length)?)?;
        let expand = |short: u64| if short & 1 == 0 { Some(short / 2) } else { large.get(short as usize / 2).copied() };
        let mut plain = plain.into_iter().map_while(expand);
        let mut catalog = Self::decode_plain(slot, plain.next()?, &mut plain)?;
        if !placements.is_valid(slot.0) {
            return None;
        }
        catalog.placements = Some(Box::new(placements));
        // Only the canonical encoding is accepted. The first two words, the mark and the length, are not in `words`.
        let is_canonical = catalog.encode_with_placements()?[2..] == words;
        is_canonical.then_some(catalog)
    }
}

#[cfg(test)]
mod tests;
