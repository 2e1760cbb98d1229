//! Commands that this node cannot execute now: it waits for a leader, and hands them to it for clients that know no cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use synod::{Executed, GroupId, NodeId, Pending, ProposeError, Rejection};

use crate::connection::{LOCKED_PAUSE, slices};
use crate::frames::Frames;
use crate::holds::{self, Hold};
use crate::machine::{Machine, is_locked};
use crate::request::Words;
use crate::server::Shared;
use crate::transaction::Proposal;

/// How long a command waits for a leader.
const PATIENCE: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(10);
/// How long another node may take to answer. One that is paused holds up those who end its transactions for so long.
const ANSWER_MAX: Duration = Duration::from_secs(10);
/// The command by which nodes hand over entries.
pub(crate) const NAME: &str = "synod.execute";

const NO_LEADER: &str = "CLUSTERDOWN no node leads the key's group now";
/// Errors after which a command can be tried again.
const NOT_DONE: [&str; 3] = ["MOVED", "CLUSTERDOWN", "TRYAGAIN"];

/// Whether an error says that the command has had no effect.
pub(crate) fn is_not_done(error: &str) -> bool {
    NOT_DONE.iter().any(|code| error.starts_with(code))
}

/// How another node's error begins if it does not know the outcome.
pub(crate) const UNKNOWN: &str = "UNKNOWN";

pub(crate) fn unknown(why: &dyn std::fmt::Display) -> String {
    format!("ERR the outcome is unknown: {why}")
}

/// One proposer's connections to the servers of other nodes, and the keys that leaders hold for it.
#[derive(Default)]
pub(crate) struct Others {
    streams: BTreeMap<NodeId, TcpStream>,
    holds: BTreeMap<GroupId, Hold>,
    /// Their holds end with the connection too.
    holding_nodes: BTreeSet<NodeId>,
}

/// What another node has said: the answer, or an error.
type Told = Result<Vec<u8>, String>;

impl Others {
    /// Proposes an entry on this node, with this node's time, once nobody else holds its keys.
    pub(crate) fn propose(
        &self,
        shared: &Shared,
        group: GroupId,
        entry: &[u8],
    ) -> Pending<Result<Executed, ProposeError>> {
        if shared.holds.is_any() && !self.holds.contains_key(&group) {
            shared.holds.wait(&Machine::keys_of(entry));
        }
        // On a leader, the clock is ready sooner than this gives up.
        let _ = shared.wait_clock(Instant::now());
        shared.handle.execute(group, &Machine::at(entry.to_vec(), shared.clock.now_ms()))
    }

    /// Has the group's leader [hold](crate::holds) keys, if it can be reached and knows how.
    pub(crate) fn hold(&mut self, shared: &Shared, group: GroupId, keys: &Words, time: Duration) {
        let Some(node) = shared.handle.leader(group) else { return };
        if node == shared.handle.node() {
            self.hold_here(shared, group, &slices(keys), time);
        } else if let Some(address) = shared.settings.nodes.get(&node) {
            let mut command = redis::cmd(holds::NAME);
            command.arg(group).arg(time.as_millis() as u64).arg(keys);
            if self.send_command(node, *address, &command).and_then(|()| self.receive(node, 1)).is_ok() {
                self.holding_nodes.insert(node);
            }
        }
    }

    pub(crate) fn hold_here(&mut self, shared: &Shared, group: GroupId, keys: &[&[u8]], time: Duration) {
        self.holds.entry(group).and_modify(|hold| hold.renew(time)).or_insert_with(|| shared.holds.hold(keys, time));
    }

    /// Ends all holds.
    pub(crate) fn release(&mut self) {
        self.holds.clear();
        for node in std::mem::take(&mut self.holding_nodes) {
            if self.streams.contains_key(&node) {
                let command = redis::cmd(holds::NAME).get_packed_command();
                let _ = self.over(node, |stream| stream.write_all(&command)).and_then(|()| self.receive(node, 1));
            }
        }
    }

    /// Executes an entry wherever the group is led, and waits for transactions that have locked its keys.
    ///
    /// # Errors
    /// The error for the client.
    pub(crate) fn execute(&mut self, shared: &Shared, slot: u16, group: GroupId, entry: &[u8]) -> Told {
        self.execute_after(shared, slot, group, entry, None)
    }

    /// Like [`execute`](Self::execute), for a numbered entry that was proposed before, when this went wrong. It must not be left
    /// to the client then: it may have taken effect.
    pub(crate) fn execute_after(
        &mut self,
        shared: &Shared,
        slot: u16,
        group: GroupId,
        entry: &[u8],
        fault: Option<&ProposeError>,
    ) -> Told {
        let end = Instant::now() + PATIENCE;
        let doubt = fault.filter(|fault| **fault == ProposeError::Unknown).map(|fault| unknown(fault));
        loop {
            let told = self.execute_once(shared, slot, group, entry, doubt.clone());
            if !told.as_ref().is_ok_and(|answer| is_locked(answer)) {
                return told;
            }
            if Instant::now() >= end {
                return Err("TRYAGAIN a transaction has locked the key".into());
            }
            std::thread::sleep(LOCKED_PAUSE);
        }
    }

    /// `doubt` says why the entry may have taken effect already. One with a number can be repeated all the same.
    fn execute_once(
        &mut self,
        shared: &Shared,
        slot: u16,
        group: GroupId,
        entry: &[u8],
        mut doubt: Option<String>,
    ) -> Told {
        let end = Instant::now() + PATIENCE;
        let mut why = NO_LEADER.to_owned();
        let is_numbered = Machine::is_numbered(entry);
        while Instant::now() < end && (doubt.is_none() || is_numbered) {
            match shared.handle.leader(group) {
                Some(node) if node == shared.handle.node() => match self.propose(shared, group, entry).wait() {
                    Ok(Executed { answer, .. }) => {
                        return answer.ok_or("ERR it was done, but its reply is lost".into());
                    }
                    Err(ProposeError::Rejected(Rejection::NotLeader { .. }) | ProposeError::Superseded) => {}
                    Err(error @ ProposeError::Unknown) => doubt = Some(unknown(&error)),
                    Err(error) => return Err(doubt.unwrap_or_else(|| format!("ERR {error}"))),
                },
                Some(node) => {
                    let Some(address) = shared.settings.nodes.get(&node) else {
                        why = format!("CLUSTERDOWN node {node} leads, and nobody said where it serves clients");
                        break;
                    };
                    // What has no number is no client's command.
                    if !shared.settings.forwards && is_numbered && doubt.is_none() {
                        return Err(format!("MOVED {slot} {address}"));
                    }
                    match self.ask(node, *address, group, entry) {
                        Ok(Err(error)) if is_not_done(&error) => {}
                        Ok(Err(error)) if error.starts_with(UNKNOWN) => doubt = Some(unknown(&error)),
                        Ok(Err(error)) => return Err(doubt.unwrap_or(error)),
                        Ok(told) => return told,
                        Err(Broken { was_sent: true, error }) => {
                            doubt = Some(unknown(&format!("node {node} has not answered: {error}")));
                        }
                        Err(Broken { error, .. }) => {
                            why = format!("CLUSTERDOWN node {node}, which leads, cannot be reached: {error}");
                        }
                    }
                }
                None => {}
            }
            std::thread::sleep(PAUSE);
        }
        Err(doubt.unwrap_or(why))
    }

    /// Executes entries of several groups at the same time, with one try each.
    pub(crate) fn execute_all(&mut self, shared: &Shared, entries: &[Proposal]) -> Vec<Told> {
        let mut told = vec![Err(NO_LEADER.to_owned()); entries.len()];
        let mut by_node = BTreeMap::<NodeId, Vec<usize>>::new();
        for (at, (group, _)) in entries.iter().enumerate() {
            if let Some(leader) = shared.handle.leader(*group) {
                by_node.entry(leader).or_default().push(at);
            }
        }
        let own = by_node.remove(&shared.handle.node()).unwrap_or_default();
        let own: Vec<_> = own.into_iter().map(|at| (at, self.propose(shared, entries[at].0, &entries[at].1))).collect();
        let mut sent = Vec::new();
        for (node, places) in by_node {
            let Some(address) = shared.settings.nodes.get(&node) else { continue };
            let theirs: Vec<_> = places.iter().map(|at| (entries[*at].0, &entries[*at].1[..])).collect();
            sent.push((node, places, self.send(node, *address, &theirs)));
        }
        for (node, places, sent) in sent {
            match sent.and_then(|()| self.receive(node, places.len())) {
                Ok(answers) => places.into_iter().zip(answers).for_each(|(at, answer)| told[at] = answer),
                Err(Broken { was_sent: true, error }) => {
                    places.into_iter().for_each(|at| told[at] = Err(unknown(&error)))
                }
                Err(_) => {}
            }
        }
        for (at, sent) in own {
            told[at] = match sent.wait() {
                Ok(executed) => executed.answer.ok_or_else(|| unknown(&"the reply is lost")),
                Err(error @ (ProposeError::Rejected(_) | ProposeError::Superseded)) => Err(format!("TRYAGAIN {error}")),
                Err(error) => Err(unknown(&error)),
            };
        }
        told
    }

    fn ask(&mut self, node: NodeId, address: SocketAddr, group: GroupId, entry: &[u8]) -> Result<Told, Broken> {
        self.send(node, address, &[(group, entry)])?;
        Ok(self.receive(node, 1)?.remove(0))
    }

    fn send(&mut self, node: NodeId, address: SocketAddr, entries: &[(GroupId, &[u8])]) -> Result<(), Broken> {
        let mut command = redis::cmd(NAME);
        for (group, entry) in entries {
            command.arg(group).arg(entry);
        }
        self.send_command(node, address, &command)
    }

    fn send_command(&mut self, node: NodeId, address: SocketAddr, command: &redis::Cmd) -> Result<(), Broken> {
        if let std::collections::btree_map::Entry::Vacant(free) = self.streams.entry(node) {
            free.insert(connect(address).map_err(|error| Broken { was_sent: false, error })?);
        }
        self.over(node, |stream| stream.write_all(&command.get_packed_command()))
    }

    /// The answers to so many entries that were sent together.
    fn receive(&mut self, node: NodeId, count: usize) -> Result<Vec<Told>, Broken> {
        self.over(node, |stream| {
            // One request is under way at a time, so nothing comes after its reply.
            let mut frames = Frames::default();
            let is_list = |frames: &mut Frames| Ok(frames.line()?.map(|head| head == format!("*{count}").as_bytes()));
            if count > 1 && !read(stream, &mut frames, is_list)? {
                return Err(io::Error::other(format!("it does not answer {count} entries at once")));
            }
            (0..count).map(|_| read(stream, &mut frames, take_answer)).collect()
        })
    }

    /// Uses the connection to a node, and drops it if that fails.
    fn over<T>(&mut self, node: NodeId, talk: impl FnOnce(&mut TcpStream) -> io::Result<T>) -> Result<T, Broken> {
        talk(self.streams.get_mut(&node).expect("it was made to send")).map_err(|error| {
            self.streams.remove(&node);
            Broken { was_sent: true, error }
        })
    }
}

/// A connection that has failed.
struct Broken {
    /// The entry may have arrived.
    was_sent: bool,
    error: io::Error,
}

fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&address, PATIENCE)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(ANSWER_MAX))?;
    stream.set_write_timeout(Some(ANSWER_MAX))?;
    Ok(stream)
}

/// Reads until `take` finds what it looks for.
fn read<T>(
    stream: &mut TcpStream,
    frames: &mut Frames,
    take: impl Fn(&mut Frames) -> Result<Option<T>, &'static str>,
) -> io::Result<T> {
    let mut buffer = [0; 8 << 10];
    loop {
        let foreign = |_| io::Error::new(io::ErrorKind::InvalidData, "this is no server of the store");
        if let Some(taken) = take(frames).map_err(foreign)? {
            return Ok(taken);
        }
        match stream.read(&mut buffer) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(read) => frames.push(&buffer[..read]),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

fn take_answer(frames: &mut Frames) -> Result<Option<Told>, &'static str> {
    Ok(match frames.kind() {
        Some(b'-') => frames.line()?.map(|line| Err(String::from_utf8_lossy(&line[1..]).into_owned())),
        _ => frames.word(usize::MAX)?.map(|answer| Ok(answer.to_vec())),
    })
}
