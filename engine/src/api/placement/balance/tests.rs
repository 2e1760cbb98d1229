use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};

use super::*;

/// Groups of three copies on nodes 1 to 3. Node n is in zone n modulo `zones`, if there are any.
fn layout(nodes: u64, zones: u64, groups: u64) -> Layout {
    let zone = |node: u64| node.checked_rem(zones).map(|zone| zone.to_string());
    let node = |node| NodeLayout {
        node,
        zone: zone(node),
        capacity: 100,
        witness: false,
        up: true,
        full: false,
        drained: false,
    };
    let policy = Some(Policy::Free);
    let group = |group| GroupLayout { group, version: 1, policy, nodes: vec![1, 2, 3], leaving: vec![], moving: false };
    Layout {
        directories: 1,
        nodes: (1..=nodes).map(node).collect(),
        groups: (1..=groups).map(group).collect(),
        ..Layout::default()
    }
}

/// Returns how many replicas were copied.
fn carry_out(layout: &mut Layout, plan: &Plan) -> usize {
    let copy = |step: &Move| {
        let of = &mut layout.groups[step.group as usize - 1];
        of.policy.get_or_insert(Policy::Free);
        let before = std::mem::replace(&mut of.nodes, step.nodes.clone());
        step.nodes.iter().filter(|node| !before.contains(node)).count()
    };
    plan.moves.iter().map(copy).sum()
}

fn unloaded(layout: &Layout) -> Plan {
    plan(layout, &BTreeMap::new(), None)
}

fn sums(layout: &Layout, weight: impl Fn(&GroupLayout, u64) -> u64) -> Vec<u64> {
    let sum = |node: u64| layout.groups.iter().filter(|of| of.is_on(node)).map(|of| weight(of, node)).sum();
    layout.nodes.iter().map(|of| sum(of.node)).collect()
}

#[test]
fn new_nodes_get_their_share_and_nothing_else_is_copied() {
    for (nodes, zones, groups) in [(9, 0, 300), (9, 3, 300), (4, 0, 8), (300, 3, 6000)] {
        let mut layout = layout(nodes, zones, groups);
        let (plan, each) = (unloaded(&layout), 3 * groups / nodes);
        assert_eq!(carry_out(&mut layout, &plan) as u64, (nodes - 3) * each);
        assert_eq!(sums(&layout, |_, _| 1), vec![each; nodes as usize]);
        let leads = sums(&layout, |of, node| u64::from(of.nodes[0] == node));
        assert!(leads.iter().all(|leads| leads.abs_diff(groups / nodes) <= 1), "{leads:?}");
    }
}

#[test]
fn nodes_are_filled_in_proportion_to_their_capacities() {
    let mut layout = layout(6, 3, 120);
    layout.nodes[3..].iter_mut().for_each(|of| of.capacity = 300);
    let loads = (1..=120).map(|group| (group, Load { bytes: 1 << 30, commits: 0 })).collect();
    let plan = plan(&layout, &loads, None);
    assert_eq!(carry_out(&mut layout, &plan), 270);
    assert_eq!(sums(&layout, |_, _| 1), [30, 30, 30, 90, 90, 90]);
    assert_eq!(sums(&layout, |of, node| u64::from(of.nodes[0] == node)), [10, 10, 10, 30, 30, 30]);
}

#[test]
fn heavy_groups_are_spread() {
    for heavy in [Load { bytes: 1 << 30, commits: 0 }, Load { bytes: 0, commits: 5000 }] {
        let mut layout = layout(6, 3, 12);
        layout.groups[6..].iter_mut().for_each(|of| of.nodes = vec![4, 5, 6]);
        let plan = plan(&layout, &(1..=6).map(|group| (group, heavy)).collect(), None);
        carry_out(&mut layout, &plan);
        assert_eq!(sums(&layout, |of, _| u64::from(of.group <= 6)), [3; 6]);
    }
}

#[test]
fn what_stands_against_a_drain_is_named() {
    for (nodes, down, words) in
        [(3, &[][..], "add a node in zone"), (6, &[0, 1], "not a quorum"), (6, &[1], "node 2 is down")]
    {
        let mut layout = layout(nodes, 3, 1);
        layout.nodes[0].drained = true;
        down.iter().for_each(|at| layout.nodes[*at].up = false);
        let plan = unloaded(&layout);
        assert!(plan.moves.is_empty() && plan.obstacles[0].1.contains(words), "{plan:?}");
    }
}

#[test]
fn groups_that_vote_everywhere_are_placed_only_if_asked() {
    let mut layout = layout(3, 0, 5);
    layout.groups.iter_mut().for_each(|of| of.policy = None);
    assert_eq!(unloaded(&layout), Plan::default());
    assert_eq!(plan(&layout, &BTreeMap::new(), Some(3)).moves.len(), 5);
    assert!(plan(&layout, &BTreeMap::new(), Some(2)).moves.iter().all(|step| step.nodes.len() == 2));
    assert_eq!(plan(&layout, &BTreeMap::new(), Some(4)).obstacles.len(), 5);
}

proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

    #[test]
    fn a_plan_keeps_the_rules_and_leaves_nothing_to_do(
        zones in 0..5_u64,
        states in prop::collection::vec(0..12, 9),
        groups in prop::collection::vec((prop::sample::subsequence(Vec::from_iter(1..=9), 1..=5), 0..4_usize, 0..32), 1..40),
    ) {
        let (mut before, mut loads) = (layout(9, zones, groups.len() as u64), BTreeMap::new());
        for (of, state) in before.nodes.iter_mut().zip(states) {
            (of.drained, of.full, of.up) = (state == 0, state == 1, state != 2);
of.capacity = [100, 100, 30, 250][state as usize % 4];
        }
        for (of, (nodes, policy, bits)) in before.groups.iter_mut().zip(groups) {
            (of.nodes, of.policy) = (nodes, Some([Policy::Pinned, Policy::Zones, Policy::Free, Policy::Free][policy]));
            loads.insert(of.group, Load { bytes: 1_u64 << bits, commits: 1_u64 << (bits % 13) });
        }
        let (first, mut after) = (plan(&before, &loads, None), before.clone());
        carry_out(&mut after, &first);
        let node = |node: &u64| before.node(*node).unwrap();
        let zones = |of: &GroupLayout| of.nodes.iter().map(|of| &node(of).zone).collect::<BTreeSet<_>>();
        for (was, is) in before.groups.iter().zip(&after.groups) {
            prop_assert_eq!(BTreeSet::from_iter(&is.nodes).len(), was.nodes.len());
            prop_assert!(is.nodes.iter().all(|of| was.is_on(*of) || node(of).is_eligible()));
            prop_assert!(is.nodes.iter().all(|of| !node(of).drained) || first.obstacles.iter().any(|of| of.0 == is.group));
            prop_assert!(zones(is).len() >= zones(was).len());
            prop_assert!(was.policy != Some(Policy::Zones) || zones(is) == zones(was));
            prop_assert!(was.policy != Some(Policy::Pinned) || was.nodes.iter().all(|of| is.is_on(*of) || node(of).drained));
        }
        prop_assert_eq!(plan(&after, &loads, None).moves, []);
        prop_assert_eq!(unloaded(&after).moves, []);
    }
}
