//! A model check of bootstrapping: every schedule of three nodes that lose their volumes at any time. An operator has
//! initialized one of them, once.
//!
//! Inquiries, handshakes and decisions are the production code. An answer may be of any age, and a peer that is unreachable is
//! one that the schedule does not ask. A handshake's reply may be lost, which also covers a crash of either end.

use rustc_hash::FxHashSet;

use super::{Directory, HelloReply, MEMBERS, digest};
use crate::config::{Config, Member};
use crate::data_dir::bootstrap::{Answer, Inquirer, Origin, Undecided, decide};

type Decide = fn(&[Option<Answer>]) -> Result<Origin, Undecided>;
/// The replica of a host that may vote as a founder.
type Founder = fn(&Host) -> Option<u128>;

/// Each node, with the index of one of its two peers.
const LINKS: [(usize, usize); 6] = [(0, 0), (0, 1), (1, 0), (1, 1), (2, 0), (2, 1)];

fn peer(node: usize, index: usize) -> usize {
    (node + 1 + index) % 3
}

#[derive(Clone, PartialEq, Eq, Hash, Default)]
struct Host {
    directory: Option<std::rc::Rc<Directory>>,
    answers: [Option<Answer>; 2],
    losses: u8,
    /// The founder of this node that may have voted.
    voter: Option<u128>,
    /// The directory may hold data of the cluster.
    has_data: bool,
}

type State = [Host; 3];

struct Model {
    inquirers: [Inquirer; 3],
    decide: Decide,
    founder: Founder,
    losses_max: u8,
}

impl Model {
    fn new(decide: Decide, losses_max: u8) -> Self {
        let members = MEMBERS.map(|node| Member { node, address: ([127, 0, 0, 1], node as u16).into() });
        Self {
            inquirers: MEMBERS.map(|node| Inquirer::new(&Config::new(1, node, "", members.into()))),
            decide,
            founder,
            losses_max,
        }
    }

    fn answer(&self, state: &State, node: usize, peer: usize) -> Option<Answer> {
        let inquiry = self.inquirers[node].inquiry(MEMBERS[peer]);
        let reply = match &state[peer].directory {
            None => self.inquirers[peer].reply_to(&inquiry),
            Some(directory) => HelloReply {
                incarnation: directory.owner.incarnation,
                founding: digest(&directory.table.founding),
                ..HelloReply::bare(directory.hear(&inquiry).expect_err("an inquiry leaves no trace").status, 0, "")
            },
        };
        self.inquirers[node].interpret(&reply)
    }

    fn create(&self, state: &mut State, node: usize) -> Result<(), &'static str> {
        let Ok(origin) = (self.decide)(&state[node].answers) else { return Ok(()) };
        let is_known = (0..2).any(|index| self.answer(state, node, peer(node, index)) == Some(Answer::KnowsNode));
        if origin != Origin::Replacement && is_known {
            return Err("a directory is created that a peer will always refuse");
        }
        let host = &mut state[node];
        let mut ids = 100 * node as u128 + 10 * u128::from(host.losses);
        host.directory = Some(Directory::make(MEMBERS[node], &mut ids, origin != Origin::Founder).into());
        host.answers = [None; 2];
        Ok(())
    }

    /// The states after one step other than a loss.
    fn steps(&self, state: &State) -> Result<Vec<State>, &'static str> {
        let mut steps = Vec::new();
        for (node, index) in LINKS {
            let (peer, mut next) = (peer(node, index), state.clone());
            match (&state[node].directory, &state[peer].directory) {
                (None, _) => {
                    if index == 0 {
                        steps.push(state.clone());
                        self.create(steps.last_mut().unwrap(), node)?;
                    }
                    next[node].answers[index] = self.answer(state, node, peer);
                }
                (Some(dialer), Some(listener)) => {
                    let Ok((table, reply)) = listener.hear(&dialer.hello(MEMBERS[peer])) else { continue };
                    let with = |directory: &Directory, mut table: super::PeersV2| {
                        table.peers.sort_by_key(|peer| peer.node);
                        Some(Directory { table, owner: directory.owner.clone(), ..*directory }.into())
                    };
                    next[peer].directory = with(listener, table);
                    steps.push(next.clone());
                    let Ok(table) = dialer.hear_answer(&reply) else { continue };
                    next[node].directory = with(dialer, table);
                }
                (Some(_), None) => continue,
            }
            steps.push(next);
        }
        steps.retain(|next| next != state);
        Ok(steps)
    }

    /// Returns the number of states, or the property that is violated.
    fn check(&self) -> Result<usize, &'static str> {
        let (mut seen, mut stack) = (FxHashSet::default(), vec![State::default(); 3]);
        for (node, state) in stack.iter_mut().enumerate() {
            state[node].directory = Some(Directory::make(MEMBERS[node], &mut (100 * node as u128), false).into());
        }
        while let Some(state) = stack.pop() {
            let (mut steps, losses) = (self.steps(&state)?, state.iter().map(|host| host.losses).sum::<u8>());
            if steps.is_empty() {
                check_outcome(&state, losses)?;
            }
            // The nodes are symmetric, so they may as well have their first losses in order.
            let candidates = (0..3).filter(|node| *node == 0 || state[node - 1].losses > 0);
            for node in candidates.filter(|node| losses < self.losses_max && state[*node].directory.is_some()) {
                let mut next = state.clone();
                next[node] = Host { losses: state[node].losses + 1, voter: state[node].voter, ..Host::default() };
                steps.push(next);
            }
            for mut next in steps {
                check_votes(&mut next, self.founder)?;
                if seen.insert(next.clone()) {
                    stack.push(next);
                }
            }
        }
        Ok(seen.len())
    }
}

fn founder(host: &Host) -> Option<u128> {
    host.directory.as_ref().filter(|directory| directory.votes_with().is_some()).map(|directory| directory.replica)
}

/// A second founder of one node would belong to a second cluster, or vote without the promises of the first.
fn check_votes(state: &mut State, founder: Founder) -> Result<(), &'static str> {
    if state.iter().all(|host| !host.has_data) && state.iter().filter(|host| host.voter.is_some()).count() < 2 {
        // No quorum has ever voted, so the cluster has not begun.
        state.iter_mut().for_each(|host| host.voter = None);
    }
    for host in state.iter_mut() {
        if let Some(replica) = founder(host) {
            if *host.voter.get_or_insert(replica) != replica {
                return Err("a second founder of one node votes");
            }
            host.has_data = true;
        }
    }
    // Data spreads to each directory that has met one with data.
    for (node, index) in LINKS {
        let source = &state[peer(node, index)];
        if let (Some(own), Some(other), true) = (&state[node].directory, &source.directory, source.has_data) {
            state[node].has_data |=
                own.table.peer(other.owner.node).is_some_and(|known| known.incarnation == other.owner.incarnation);
        }
    }
    Ok(())
}

/// Once nothing more can happen, a cluster without losses has begun, and one with a quorum has taken in its third node.
fn check_outcome(state: &State, losses: u8) -> Result<(), &'static str> {
    match state.iter().filter_map(founder).count() {
        0..3 if losses == 0 => Err("the cluster never begins"),
        2 if state.iter().any(|host| !host.has_data) => Err("a lost volume is never replaced"),
        _ => Ok(()),
    }
}

#[test]
fn no_schedule_founds_a_second_cluster_or_strands_a_node() {
    let losses_max = if std::env::var_os("SYNOD_DEEP").is_some() { 4 } else { 3 };
    println!("{} states", Model::new(decide, losses_max).check().unwrap());
}

#[test]
fn planted_bugs_are_caught() {
    let founds_with_a_majority: Decide = |answers| match decide(answers) {
        Err(Undecided::Unanswered) if answers.iter().any(Option::is_some) => Ok(Origin::Founder),
        decision => decision,
    };
    let replaces_beside_any_running_peer: Decide =
        |answers| if answers.contains(&Some(Answer::Founding)) { Ok(Origin::Replacement) } else { decide(answers) };
    let never_replaces: Decide =
        |answers| decide(answers).ok().filter(|origin| *origin == Origin::Founder).ok_or(Undecided::NoMajority);
    let founds_when_all_are_empty: Decide = |answers| match decide(answers) {
        Err(Undecided::AllEmpty) => Ok(Origin::Founder),
        decision => decision,
    };
    for (bug, losses, property) in [
        (founds_when_all_are_empty, 3, "a second founder of one node votes"),
        (founds_with_a_majority, 1, "a directory is created that a peer will always refuse"),
        (replaces_beside_any_running_peer, 0, "the cluster never begins"),
        (never_replaces, 1, "a lost volume is never replaced"),
    ] {
        assert_eq!(Model::new(bug, losses).check(), Err(property));
    }
    let votes_before_contact: Founder = |host| {
        let directory = host.directory.as_ref()?;
        directory.owner.founders.is_some().then_some(directory.replica)
    };
    let model = Model { founder: votes_before_contact, ..Model::new(decide, 1) };
    assert_eq!(model.check(), Err("a second founder of one node votes"));
}
