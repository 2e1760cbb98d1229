//! Whether a group's configuration survives the loss of a voter. Nodes and `synod status` share this rule.

use crate::api::outcome::NodeId;

/// What happens to a healthy group when any one voter fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum FaultTolerance {
    /// The remaining voters can elect a leader and commit.
    Survives,
    /// The group becomes unavailable, by design: it was configured with one or two replicas.
    FewCopies,
    /// The group becomes unavailable: it is down to one or two voters, although this node's replica could vote.
    UnusedReplica(NodeId),
    /// The group becomes unavailable: it has three or more voters, but one of its quorums needs all of them.
    QuorumOfAll,
}

impl FaultTolerance {
    /// Classifies a configuration by its `version`, its number of `voters`, and the larger of its two quorums.
    ///
    /// `learners` lists the running nodes with a non-voting replica, each with whether it was registered at run time. A
    /// group placed on specific nodes has none: it has exactly the requested replicas.
    pub fn of(version: u64, voters: usize, quorum: usize, learners: impl IntoIterator<Item = (NodeId, bool)>) -> Self {
        // Witnesses need no special case: they never form a phase 2 quorum alone.
        if voters > quorum {
            return Self::Survives;
        }
        if voters > 2 {
            return Self::QuorumOfAll;
        }
        // Demoting an initial member takes one change; promoting and then demoting a later node takes two.
        let may_have_voted = |&(_, introduced): &(NodeId, bool)| {
            let changes_needed = if introduced { 2 } else { 1 };
            version >= changes_needed
        };
        learners.into_iter().find(may_have_voted).map_or(Self::FewCopies, |(node, _)| Self::UnusedReplica(node))
    }
}

#[cfg(test)]
mod tests {
    use synod_core::Quorums;

    use super::FaultTolerance::{self, *};

    #[test]
    fn a_group_survives_if_both_quorums_can_do_without_a_voter() {
        let judge = |voters, phase_2| FaultTolerance::of(0, voters, Quorums::of(voters, phase_2).both(), []);
        assert_eq!([1, 2, 3, 4].map(|voters| judge(voters, 0)), [FewCopies, FewCopies, Survives, Survives]);
        assert_eq!([1, 2, 3].map(|phase_2| judge(3, phase_2)), [QuorumOfAll, Survives, QuorumOfAll]);
        assert_eq!([1, 2, 4, 5].map(|phase_2| judge(5, phase_2)), [QuorumOfAll, Survives, Survives, QuorumOfAll]);
    }

    #[test]
    fn two_voters_are_deliberate_unless_a_third_node_has_lost_its_vote() {
        let judge = |version, introduced| FaultTolerance::of(version, 2, 2, [(3, introduced)]);
        assert_eq!([0, 1, 2].map(|version| judge(version, false)), [FewCopies, UnusedReplica(3), UnusedReplica(3)]);
        assert_eq!([0, 1, 2].map(|version| judge(version, true)), [FewCopies, FewCopies, UnusedReplica(3)]);
        assert_eq!(FaultTolerance::of(7, 2, 2, []), FewCopies);
    }
}
