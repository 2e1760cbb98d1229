//! `synod status --placement`: the groups of each node.

use std::cmp::Reverse;

use synod::GroupId;
use synod::config::Cluster;
use synod::placement::GroupLayout;

use crate::placement::list;
use crate::survey::Survey;

/// The maximum number of groups listed per line.
const GROUPS_PER_LINE_MAX: usize = 12;

/// The explicitly placed groups that lack replicas (worst first) or are moving, each with its missing replica count.
fn degraded(survey: &Survey) -> Vec<(usize, &GroupLayout)> {
    let all = survey.layout.groups.iter().map(|entry| (survey.copies_lacking(entry.group), entry));
    let mut degraded: Vec<_> = all.filter(|(lacking, entry)| *lacking > 0 || entry.moving).collect();
    degraded.sort_by_key(|(lacking, _)| Reverse(*lacking));
    degraded
}

pub(super) fn problem(survey: &Survey) -> Option<String> {
    let lacking: Vec<_> =
        degraded(survey).into_iter().filter(|(lacking, _)| *lacking > 0).map(|(_, entry)| entry.group).collect();
    let remedy =
        "start their nodes or give them room, or replace a lost node's replicas with `synod balance --drain NODE`";
    (!lacking.is_empty()).then(|| format!("groups that lack copies: {}; {remedy}", named(&lacking)))
}

pub(super) fn named(groups: &[GroupId]) -> String {
    let (first, more) = groups.split_at(groups.len().min(GROUPS_PER_LINE_MAX));
    if more.is_empty() { list(first) } else { format!("{} and {} more", list(first), more.len()) }
}

pub(super) fn table(cluster: &Cluster, survey: &Survey) -> String {
    let mut out = String::new();
    for (lacking, GroupLayout { group, nodes, moving, .. }) in degraded(survey) {
        let is = if *moving { "is moving to" } else { "belongs on" };
        out += &format!(
            "group {group} has {} of {} copies, and {is} nodes {}\n",
            nodes.len() - lacking,
            nodes.len(),
            list(nodes)
        );
    }
    let row = |[node, zone, state, replicas, leads, groups]: [&str; 6]| {
        format!("{node:>5}  {zone:<12} {state:<8} {replicas:>8} {leads:>6}  {groups}\n")
    };
    out += &row(["node", "zone", "state", "replicas", "leads", "groups"]);
    for (node, answer) in &survey.nodes {
        let layout = survey.layout.node(*node);
        let (state, groups): (_, Vec<GroupId>) = match answer {
            Ok(up) => ("up", up.groups.iter().map(|entry| entry.group).collect()),
            Err(_) => {
                let is_here = |group: &GroupId| survey.layout.group(*group).is_none_or(|entry| entry.is_on(*node));
                ("down", survey.groups(cluster).into_iter().filter(is_here).collect())
            }
        };
        let state = if layout.is_some_and(|entry| entry.drained) { "drained" } else { state };
        let leads = groups.iter().filter(|group| survey.leader(**group) == Some(*node)).count();
        let zone = layout.and_then(|entry| entry.zone.as_deref()).unwrap_or("-");
        out += &row([&node.to_string(), zone, state, &groups.len().to_string(), &leads.to_string(), &named(&groups)]);
    }
    out
}
