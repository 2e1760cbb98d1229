//! Adds, replaces or removes a node, in all groups and catalogs.
//!
//! The call stores nothing of its own. Each pass compares the cluster with the goal, and the call ends with a pass that
//! finds nothing to do. So it can be repeated after any failure, and it covers groups that are created meanwhile.

mod job;
mod room;
mod steps;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::OnceLock;
use std::time::Duration;

use self::job::{Job, Outcome};
use self::steps::{Goal, Step};
use crate::api::error::{Error, ErrorKind};
use crate::api::groups::catalog_group;
use crate::api::outcome::NodeId;
use crate::api::placement::{Layout, Move, PlacementCommand, plan};
use crate::client::connector::refusal_in;
use crate::client::error::lost;
use crate::client::{CONNECT_TIMEOUT, Client};
use crate::config::Member;

/// A change to the cluster's nodes: see [`Handle::change_nodes`](crate::Handle::change_nodes).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum NodeChange {
    /// Makes a running node a voter of every catalog, and of every group that is not [placed](crate::placement).
    Add(Member),
    /// Gives all votes and replicas of a node to a running one, and then forgets the old node, which may be down. With
    /// the same id for both, waits until the [replacement](crate::Node::init_replacement) of a data directory votes.
    Replace(NodeId, Member),
    /// Takes all votes from a node, which may be down, and forgets it. Other nodes get its replicas of placed groups.
    Remove(NodeId),
}

/// How far a [`NodeChange`] has come.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct NodeProgress {
    /// How many of the `groups` are done.
    pub done: usize,
    /// The groups and catalogs that the change concerns; 0 until they are known.
    pub groups: usize,
    /// What holds the change up, such as a node that is catching up or does not respond.
    pub obstacle: Option<String>,
}

impl fmt::Display for NodeProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.groups, &self.obstacle) {
            (0, Some(obstacle)) => write!(f, "waiting: {obstacle}"),
            (groups, Some(obstacle)) => write!(f, "{} of {groups} groups are done; waiting: {obstacle}", self.done),
            (groups, None) => write!(f, "{} of {groups} groups are done", self.done),
        }
    }
}

impl Client {
    /// Adds, replaces or removes a node: see [`Handle::change_nodes`](crate::Handle::change_nodes). `progress` is called
    /// on this thread.
    ///
    /// # Errors
    /// As for that call.
    #[doc(alias("add_node", "replace_node", "remove_node", "decommission"))]
    pub fn change_nodes(
        &mut self,
        change: NodeChange,
        timeout: Duration,
        mut progress: impl FnMut(&NodeProgress),
    ) -> Result<(), Error> {
        self.change_nodes_while(change, timeout, &mut progress, &|| true)
    }

    /// Gives up once `is_wanted` returns false.
    pub(crate) fn change_nodes_while(
        &mut self,
        change: NodeChange,
        timeout: Duration,
        progress: &mut dyn FnMut(&NodeProgress),
        is_wanted: &(dyn Fn() -> bool + Sync),
    ) -> Result<(), Error> {
        let job = Job::new(timeout, is_wanted);
        let mut client = self.cluster.client();
        job.run(progress, || {
            let layout = job.retry(&mut client, Self::current_layout)?;
            let goal = check(&job, &mut client, change, &layout).map_err(|error| error.with_effect(false))?;
            carry_out(&job, &mut client, goal).map_err(|error| error.with_effect(true))
        })
    }
}

/// Refuses a change that cannot succeed, before anything has changed.
fn check(job: &Job<'_>, client: &mut Client, change: NodeChange, layout: &Layout) -> Result<Goal, Error> {
    let (leaving, joining) = match change {
        NodeChange::Add(new) => (None, Some(new)),
        NodeChange::Replace(old, new) => (Some(old), Some(new)),
        NodeChange::Remove(old) => (Some(old), None),
    };
    let forgotten = job.retry(client, |client| {
        let (leader, _) = client.leader(catalog_group(0))?;
        client.forgotten(leader, CONNECT_TIMEOUT)
    })?;
    if let Some(old) = leaving.filter(|old| layout.node(*old).is_none()) {
        if !forgotten.contains(&old) {
            return Err(Error::new(ErrorKind::NotFound, format!("the cluster has no node {old}")));
        }
        if let Some(new) = joining.filter(|new| new.node != old && layout.node(new.node).is_none()) {
            let text = format!("node {old} was removed earlier, so nothing replaces it: add node {} instead", new.node);
            return Err(Error::new(ErrorKind::Conflict, text));
        }
    }
    let mut goal = Goal { leaving, joining, is_witness: false, inherits_catalog: false };
    if let Some(new) = joining {
        if forgotten.contains(&new.node) {
            let text = format!("node {} was forgotten, which is permanent: a new node needs a new id", new.node);
            return Err(Error::new(ErrorKind::Invalid, text));
        }
        goal.is_witness = meet(job, client, new)?;
        if let Some(old) = leaving.and_then(|old| layout.node(old)).filter(|old| old.witness != goal.is_witness) {
            let text =
                format!("only one of nodes {} and {} is a witness: add and remove them separately", old.node, new.node);
            return Err(Error::new(ErrorKind::Invalid, text));
        }
    }
    moves(goal, layout)?;
    if let (Some(old), Some(new)) = (goal.removed(), joining) {
        let voters = job.retry(client, |client| client.membership(catalog_group(0)))?.voters;
        goal.inherits_catalog = voters.contains(&old);
        if goal.inherits_catalog && voters.contains(&new.node) {
            let text = format!("node {} votes already: to have one voter less, remove node {old}", new.node);
            return Err(Error::new(ErrorKind::Conflict, text));
        }
    }
    Ok(goal)
}

/// Waits until the new node responds at its address, so that a mistyped one is never registered. Returns whether the node
/// is a witness.
fn meet(job: &Job<'_>, client: &mut Client, new: Member) -> Result<bool, Error> {
    client.cluster.set_member(new);
    let met = job.retry(client, |client| {
        if let Err(error) = client.cluster.dial(new, 0, client.probe_timeout())? {
            return match refusal_in(&error) {
                Some(refusal) => Ok(Err(Error::new(ErrorKind::Invalid, lost(new, refusal)))),
                None => Err(lost(new, error)),
            };
        }
        Ok(Ok(client.nodes_known_to(new.node, 0)?.node(new.node).is_some_and(|own| own.witness)))
    });
    met.flatten()
}

fn carry_out(job: &Job<'_>, client: &mut Client, goal: Goal) -> Result<(), Error> {
    if let Some(new) = goal.joining {
        register(job, client, new, goal.is_witness)?;
    }
    // A failed restore stops its node, and so would cost the quorum of any group in which that node is needed already.
    let layout = job.retry(client, Client::current_layout)?;
    let unplaced = layout.groups.iter().filter(|group| !group.is_dropped() && group.policy.is_none());
    let states = Vec::from_iter(unplaced.map(|group| Step::AwaitState(group.group)));
    job.set_groups(states.len() + layout.directories as usize);
    if let Some(new) = goal.newcomer() {
        let copies = Vec::from_iter(states.iter().map(|step| Step::AwaitCopy(step.group(), OnceLock::new())));
        job.run_steps(client, goal, &copies)?;
        room::check_writable(job, client, new)?;
        room::check_moves(job, client, goal, new)?;
    }
    job.run_steps(client, goal, &states)?;
    claim_succession(job, client, goal, &states)?;
    let mut is_drained = false;
    loop {
        let layout = job.retry(client, Client::current_layout)?;
        let moves = moves(goal, &layout)?;
        if let Some(node) = goal.removed()
            && !moves.is_empty()
            && !is_drained
        {
            // The balancer would fill the node again.
            for directory in 0..layout.directories {
                let drain = PlacementCommand::Drain { directory, node, drained: true };
                job.retry(client, |client| client.place_replicas(&drain))?;
            }
            is_drained = true;
        }
        let groups = group_steps(goal, &layout, moves);
        let catalogs = Vec::from_iter((0..layout.directories).map(|number| Step::Voters(catalog_group(number))));
        job.set_groups(groups.len() + catalogs.len());
        // The groups come first: they may have outgrown the node. A new group inherits its catalog's voters, so the
        // pass after the catalogs' change sees each group that has the old ones.
        let had_groups_to_do = job.run_steps(client, goal, &groups)?;
        let had_catalogs_to_do = job.run_steps(client, goal, &catalogs)?;
        if !had_groups_to_do && !had_catalogs_to_do {
            break;
        }
    }
    match goal.removed() {
        Some(old) => job.retry(client, |client| client.forget(old)).map(drop),
        None => Ok(()),
    }
}

/// Decides between rival replacements of one node: the successor is whoever gets its vote in the first catalog.
fn claim_succession(job: &Job<'_>, client: &mut Client, goal: Goal, groups: &[Step]) -> Result<(), Error> {
    let (Some(old), Some(new)) = (goal.removed(), goal.joining) else { return Ok(()) };
    job.run_steps(client, goal, &[Step::Voters(catalog_group(0))])?;
    let mut votes_in =
        |group, node| job.retry(client, |client| client.membership(group)).map(|of| of.voters.contains(&node));
    if votes_in(catalog_group(0), new.node)? {
        return Ok(());
    }
    // A node that has only placed groups has no such vote.
    let mut has_rival = goal.inherits_catalog;
    for step in groups {
        has_rival = has_rival
            || match votes_in(step.group(), old) {
                // The group was dropped meanwhile.
                Err(error) if error.kind() == ErrorKind::NotFound => false,
                votes => votes?,
            };
    }
    if !has_rival {
        return Ok(());
    }
    let text = format!(
        "node {old} has lost its vote in the catalog, perhaps to another replacement. Let that one finish, or add node {} \
         and remove node {old} separately",
        new.node
    );
    Err(Error::new(ErrorKind::Conflict, text))
}

/// Registers the new node, and waits until the catalog's leader is connected to it.
fn register(job: &Job<'_>, client: &mut Client, new: Member, is_witness: bool) -> Result<(), Error> {
    job.repeat(client, None, |client| {
        let (leader, _) = client.leader(catalog_group(0))?;
        match client.nodes_known_to(leader, 0)?.node(new.node) {
            Some(known) if known.up => return Ok(Outcome::Done(())),
            // A node that is known at another address dials its peers, and tells them the new one.
            Some(_) => {}
            None => drop(client.register_node(leader, new, is_witness, CONNECT_TIMEOUT)?),
        }
        let peers = client.peers(leader, CONNECT_TIMEOUT)?;
        let away = peers.into_iter().find(|peer| peer.node == new.node).and_then(|peer| peer.away);
        let reason = away.map_or_else(|| "no contact yet".into(), |(_, reason)| reason);
        Ok(Outcome::Waits(format!("node {leader} is not connected to node {}: {reason}", new.node)))
    })
}

/// What each group needs. Placed groups that concern neither node need nothing.
fn group_steps(goal: Goal, layout: &Layout, moves: Vec<Move>) -> Vec<Step> {
    let mut moves = BTreeMap::from_iter(moves.into_iter().map(|step| (step.group, step)));
    let mut steps = Vec::new();
    for group in layout.groups.iter().filter(|group| !group.is_dropped()) {
        if group.policy.is_none() {
            steps.push(Step::Voters(group.group));
        } else if let Some(step) = moves.remove(&group.group) {
            steps.push(Step::Move(step));
        } else if goal.nodes().any(|node| group.is_on(node)) {
            steps.push(Step::Settle(group.group));
        }
    }
    steps
}

/// The moves that take the placed groups off the leaving node.
fn moves(goal: Goal, layout: &Layout) -> Result<Vec<Move>, Error> {
    let Some(old) = goal.removed() else { return Ok(Vec::new()) };
    let mut moves = Vec::new();
    let mut planned = layout.clone();
    planned.groups.retain(|group| group.policy.is_some());
    let mut others = Vec::new();
    for group in planned.groups.iter().filter(|group| group.nodes.contains(&old)) {
        match goal.joining.filter(|new| !group.nodes.contains(&new.node)) {
            Some(new) => {
                let nodes = group.nodes.iter().map(|node| if *node == old { new.node } else { *node }).collect();
                moves.push(Move { group: group.group, version: group.version, nodes });
            }
            None => others.push(group.group),
        }
    }
    if others.is_empty() {
        return Ok(moves);
    }
    for node in planned.nodes.iter_mut().filter(|node| node.node == old) {
        node.drained = true;
    }
    let plan = plan(&planned, &BTreeMap::new(), None);
    let is_concerned = |group: &u64| others.binary_search(group).is_ok();
    if let Some((group, obstacle)) = plan.obstacles.iter().find(|(group, _)| is_concerned(group)) {
        return Err(Error::new(ErrorKind::Conflict, format!("group {group} cannot leave node {old}: {obstacle}")));
    }
    moves.extend(plan.moves.into_iter().filter(|step| is_concerned(&step.group)));
    Ok(moves)
}
