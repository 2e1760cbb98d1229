//! Whether replicas have applied the same values: they compare the chained checksums of their apply states.
//!
//! The checksum of each record reveals what a disk has changed. This reveals what nothing else does: that two replicas hold
//! different values in one slot, because of a memory fault or a bug in this program. A leader sends the others its chained
//! checksum at every [`EVERY_SLOTS`]th slot, and when its group falls silent. A replica with the same checksum stays silent;
//! one that differs sends its own to all, and so does any replica that differs from that one. So each learns what most have,
//! and a replica that differs from most voters stops before it serves more of what the others do not have.
//!
//! Invariants: a checksum that is sent is that of an applied slot, and so of a chosen one; a replica stops only if more than
//! half of the voters have sent the same checksum for a slot that it has applied, and its own is different.

use synod_core::Slot;
use synod_core::planted::{Bug, is};

use super::Shard;
use super::events::Event;
use crate::codec::wire;

/// How often a leader sends its checksum, in slots.
const EVERY_SLOTS: u64 = 1024;
/// How many of its own checksums a replica remembers, as it may have applied more than its leader had when it sent one.
const KEPT: usize = 2;

/// The chained checksum after a slot.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
struct Sum {
    slot: Slot,
    chain: u32,
}

/// A checksum that another replica has sent, and that has not been found to match this one's.
#[derive(Clone, Copy, Debug)]
struct Claim {
    peer: usize,
    sum: Sum,
    /// It was reported that they differ.
    reported: bool,
}

/// What a group's replica knows about checksums.
#[derive(Debug, Default)]
pub(crate) struct Agreement {
    /// Its own last ones.
    own: [Sum; KEPT],
    /// For each other replica, its last one if that differs, or if its slot is not applied here yet.
    claims: Vec<Claim>,
    /// The last slot whose checksum was sent to all.
    told: Slot,
}

impl Agreement {
    /// Whether the checksum after `slot` is needed.
    fn wants(&self, slot: Slot) -> bool {
        slot.0.is_multiple_of(EVERY_SLOTS) || self.claims.iter().any(|claim| claim.sum.slot == slot)
    }

    /// How many checksums of others have not been found to match.
    #[cfg(feature = "simulation")]
    pub(super) fn claims(&self) -> usize {
        self.claims.len()
    }

    fn keep(&mut self, sum: Sum) {
        if at_slot(&self.own, sum.slot).is_none() {
            self.own.rotate_right(1);
            self.own[0] = sum;
        }
    }

    /// Keeps the claims that differ from this replica's checksums, and those for slots after `applied`. Returns this replica's
    /// checksum of the last slot in which one differs.
    fn compare(&mut self, applied: Slot) -> Option<Sum> {
        // A slot that was applied here but is no longer remembered is too old to compare.
        self.claims
            .retain(|Claim { sum, .. }| at_slot(&self.own, sum.slot).map_or(sum.slot > applied, |own| own != *sum));
        if is(Bug::ChainsAreNotCompared) {
            self.claims.clear();
        }
        self.claims.iter().filter_map(|claim| at_slot(&self.own, claim.sum.slot)).max_by_key(|own| own.slot)
    }
}

fn at_slot(sums: &[Sum], slot: Slot) -> Option<Sum> {
    sums.iter().copied().find(|sum| sum.slot == slot)
}

impl Shard {
    /// A slot was applied.
    pub(super) fn note_chain(&mut self, at: u32) {
        let group = &mut self.groups[at as usize];
        let sum = Sum { slot: group.apply.slot, chain: group.apply.chain };
        if group.agreement.wants(sum.slot) {
            group.agreement.keep(sum);
            if group.replica.leads() && sum.slot.0.is_multiple_of(EVERY_SLOTS) {
                self.tell_sum(at, sum);
            }
            self.compare_sums(at);
        }
    }

    /// A group that this node leads falls silent.
    pub(super) fn tell_last_chain(&mut self, at: u32) {
        let group = &mut self.groups[at as usize];
        let sum = Sum { slot: group.apply.slot, chain: group.apply.chain };
        if group.replica.leads() && sum.slot == group.replica.log().chosen() {
            group.agreement.keep(sum);
            self.tell_sum(at, sum);
        }
    }

    /// Sends a checksum to all peers that have the group, once.
    fn tell_sum(&mut self, at: u32, sum: Sum) {
        let now_us = self.now_us();
        let group = &mut self.groups[at as usize];
        if group.agreement.told >= sum.slot {
            return;
        }
        group.agreement.told = sum.slot;
        let uid = group.names.uid;
        for peer in self.sharers(at) {
            self.peers[peer].push_control(|out| wire::append_applied(out, uid, sum.slot, sum.chain), now_us);
        }
    }

    /// Another replica has applied a slot, and has this checksum after it.
    pub(super) fn on_applied(&mut self, at: u32, peer: usize, slot: Slot, chain: u32) {
        let group = &mut self.groups[at as usize];
        let agreement = &mut group.agreement;
        let reported = agreement.claims.iter().any(|claim| claim.peer == peer && claim.reported);
        agreement.claims.retain(|claim| claim.peer != peer);
        agreement.claims.push(Claim { peer, sum: Sum { slot, chain }, reported });
        if group.apply.slot == slot {
            agreement.keep(Sum { slot, chain: group.apply.chain });
        }
        self.compare_sums(at);
    }

    /// Compares what others have sent with this replica's checksums.
    fn compare_sums(&mut self, at: u32) {
        let group = &mut self.groups[at as usize];
        if let Some(own) = group.agreement.compare(group.apply.slot) {
            self.tell_sum(at, own);
            self.judge(at, own);
        }
    }

    /// This replica differs from others. It stops if most voters agree with each other and not with it.
    fn judge(&mut self, at: u32, own: Sum) {
        let mut claims = std::mem::take(&mut self.groups[at as usize].agreement.claims);
        let group = &self.groups[at as usize];
        let (id, configuration) = (group.names.id, group.replica.configuration());
        let votes = |claim: &&Claim| configuration.voter(self.address(at, claim.peer)).is_some();
        let of_slot: Vec<&Claim> = claims.iter().filter(|claim| claim.sum.slot == own.slot).filter(votes).collect();
        let same = |chain| of_slot.iter().filter(|claim| claim.sum.chain == chain).count();
        let most = of_slot.iter().map(|claim| same(claim.sum.chain)).max().unwrap_or(0);
        if most * 2 > configuration.voters.len() {
            self.fatal = Some(format!(
                "group {id}: what was applied up to slot {} is not what most voters have, so memory or a disk of this node \
                 has changed it: start it again, and if this comes again, make a new directory for it with `synod init \
                 --replace`",
                own.slot.0
            ));
        }
        for claim in claims.iter_mut().filter(|claim| claim.sum.slot == own.slot && !claim.reported) {
            claim.reported = true;
            let (node, slot) = (self.peers[claim.peer].node, own.slot.0);
            tracing::error!(group = id, node, slot, "another node has applied something else than this one");
            self.tell_event(Event::ReplicasDiffer { group: id, slot, node });
        }
        self.groups[at as usize].agreement.claims = claims;
    }
}
