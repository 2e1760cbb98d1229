//! Leader election as a service: the group's leader acts as an application's master, with its epoch as fencing token.
//!
//! A master checks that it still leads before each write, but it may stall between the check and the write. So each
//! write carries the token, and the storage rejects any token older than the newest it has seen.
//!
//! `cargo run -p synod --example election`

mod cluster;

use std::error::Error;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use cluster::{Cluster, GROUP, RETRY_DELAY, TIMEOUT};
use synod::error::ProposeError;
use synod::propose::{Epoch, Proposer};
use synod::{Consistency, Entries, Event, Handle, NodeId, Options};

/// A leader change: the node that reported it, the new leader, and the leader's epoch.
type LeaderChange = (NodeId, NodeId, Epoch);

/// The external resource that the masters write to. It does not know the leader; it only compares fencing tokens.
#[derive(Default)]
struct Storage {
    newest: u64,
}

impl Storage {
    fn write(&mut self, token: Epoch) -> Result<(), String> {
        if token.number() < self.newest {
            return Err(format!("token {token} is stale"));
        }
        self.newest = token.number();
        Ok(())
    }
}

/// A node's term as the master.
struct Term {
    node: Handle,
    /// Bound to the epoch: its proposals commit in this term or never.
    journal: Proposer,
}

impl Term {
    fn token(&self) -> Epoch {
        self.journal.epoch()
    }

    /// Whether this node still leads in the same epoch. The first call contacts a quorum and obtains a lease. While
    /// calls keep coming, the lease is renewed and serves them without a round trip.
    fn is_current(&self) -> bool {
        let read = self.node.read_index(GROUP, Consistency::Linearizable, TIMEOUT).wait();
        read.is_ok_and(|read| read.epoch == Some(self.token()))
    }

    /// Records a piece of work in the log, then writes to the storage.
    fn work(&mut self, storage: &mut Storage) -> Result<(), Box<dyn Error>> {
        if !self.is_current() {
            return Err("the term is over".into());
        }
        self.journal.propose(Entries::one(b"a piece of work")?).wait()?;
        Ok(storage.write(self.token())?)
    }
}

/// Runs the current leader as the master, then waits until an event listener has reported that leader.
fn serve(cluster: &Cluster, storage: &mut Storage, changes: &Receiver<LeaderChange>) -> Result<Term, Box<dyn Error>> {
    // A term may end at any time, even this early. In that case, retry with the next leader.
    let term = cluster.with_leader(|node| {
        let mut term = Term { journal: node.proposer(GROUP)?, node: node.clone() };
        (1..=3).try_for_each(|_| term.work(storage))?;
        Ok(term)
    })?;
    let (node, token) = (term.node.node(), term.token());
    let lease = term.node.info(GROUP).is_some_and(|info| info.lease);
    println!("node {node} was the master with token {token}, lease: {lease}");
    let listener = loop {
        match changes.recv_timeout(TIMEOUT)? {
            (listener, leader, epoch) if (leader, epoch) == (node, token) => break listener,
            _ => {}
        }
    };
    println!("node {listener} reported node {node} as the leader, with token {token}");
    Ok(term)
}

/// Elects three masters in turn, and checks that the deposed ones are fenced off.
pub fn main() -> Result<(), Box<dyn Error>> {
    let (sender, changes) = channel();
    let options = move |node| {
        let sender = sender.clone();
        // The listener runs on the shard threads and must not block, so it only forwards the event.
        let listener = move |event: &Event| {
            if let Event::LeaderChanged { leader: Some(leader), epoch: Some(epoch), .. } = event {
                let _ = sender.send((node, *leader, *epoch));
            }
        };
        Options { events: Some(Arc::new(listener)), ..Options::default() }
    };
    let mut cluster = Cluster::start("election", options)?;
    let mut storage = Storage::default();

    let mut first = serve(&cluster, &mut storage, &changes)?;
    let next =
        cluster.handles().map(|node| node.node()).find(|node| *node != first.node.node()).ok_or("no other node")?;
    println!("node {} transfers leadership to node {next}", first.node.node());
    let deadline = Instant::now() + TIMEOUT;
    while first.is_current() && Instant::now() < deadline {
        // The leadership transfer may fail, for example while the two nodes are not connected.
        if first.node.transfer_leadership(GROUP, next, Duration::from_secs(5)).wait().is_err() {
            std::thread::sleep(RETRY_DELAY);
        }
    }

    let second = serve(&cluster, &mut storage, &changes)?;
    assert!(second.token() > first.token());
    // The first master is deposed: both the group and the storage reject its writes.
    let late = first.journal.propose(Entries::one(b"late")?).wait();
    assert!(matches!(late, Err(ProposeError::Rejected(_))), "{late:?}");
    assert!(!first.is_current() && storage.write(first.token()).is_err());

    println!("node {} is stopped", second.node.node());
    cluster.stop_node(second.node.node());
    let third = serve(&cluster, &mut storage, &changes)?;
    assert!(third.token() > second.token() && third.node.node() != second.node.node());
    assert!(!second.is_current() && storage.write(second.token()).is_err());
    println!("the stale tokens {} and {} are rejected", first.token(), second.token());
    cluster.shutdown()
}
