//! What a node remembers of its peers for good: whose directory is whose, and which replicas a shard began with.
//!
//! The initial voters of a shard's groups are the cluster's *founding members*. Every founding node's directory names them
//! from its creation on. The replicas that they had at their first contact are the shard's *founders*. Members that are added
//! to the config later are not founders, and neither is a node that was created to join. A replica may vote in a shard
//! only after *mutual* contact with every other member: each of the two has stored the other's replica id durably. So a
//! replica that has ever voted is known to all other members, and the replica of an emptied directory, which has another id,
//! gets no mutual contact: it never votes.
//!
//! Invariants:
//! - A founder is never forgotten or exchanged for another, whatever happens to its node or to the config.
//! - Two nodes that name different founding members have no contact: they belong to two clusters, even if the ids are equal.
//! - Contact is mutual only between founders, both with their current ids.
//! - A peer is told what is known about it only once that is durable.
//! - A directory is accepted as its node's only until a replacement has appeared, and never again after that.
//!
//! Two nodes may disagree on a third member's founder if that member's directory was emptied before it had met both. Then
//! neither of its replicas can vote, as each lacks contact with one of the two; only a replacement can.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

use rkyv::rancor::Failure;
use rkyv::{Archive, Deserialize, Serialize};
use synod_transport::hello::{Hello, HelloStatus, KnownPeer, Refusal};

use crate::api::outcome::NodeId;
use crate::data_dir::error::{DirectoryError, io_error};
use crate::data_dir::sealed::{self, Broken};

const MAGIC: [u8; 8] = *b"SYNODPRS";
const FORMAT: u32 = 2;
pub(super) const PEERS: &str = "peers";
/// How many replaced directories are remembered per peer; beyond that the oldest is forgotten.
const RETIRED_MAX: usize = 64;

/// The replicas that a shard began with, one per member, sorted by node.
pub(crate) type Genesis = Vec<(NodeId, u128)>;

/// Everything that a node knows about its peers.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Hash, Debug)]
struct PeersV2 {
    /// The incarnation of the directory that this belongs to.
    owner: u128,
    /// The founding members, in order, if this node was created as one of them; empty if it was created later.
    founding: Vec<NodeId>,
    peers: Vec<PeerV1>,
}

#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Hash, Debug)]
struct PeerV1 {
    node: NodeId,
    incarnation: u128,
    /// The highest boot count seen of this incarnation.
    boot: u64,
    /// The incarnations that were replaced, oldest first.
    retired: Vec<u128>,
    /// By shard.
    founders: Vec<FounderV1>,
}

/// What is known about a peer's founder in one shard.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct FounderV1 {
    /// 0 until the first contact.
    replica: u128,
    /// Whether the founder knows this node's founder, too.
    mutual: bool,
}

/// One end of a contact: this node's shard.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Me {
    pub(crate) shard: usize,
    pub(crate) replica: u128,
    /// Whether that replica may be a founder.
    pub(crate) founder: bool,
}

/// The other end: what a peer said about itself, in a hello or in the answer to one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Said {
    pub(crate) node: NodeId,
    pub(crate) incarnation: u128,
    pub(crate) boot: u64,
    pub(crate) founder: bool,
    pub(crate) replica: u128,
    /// Our replica that the peer has durably stored as a founder; 0 for none.
    pub(crate) knows: u128,
}

impl From<&Hello> for Said {
    fn from(hello: &Hello) -> Self {
        Self {
            node: hello.node,
            incarnation: hello.incarnation,
            boot: hello.boot,
            founder: hello.founder,
            replica: hello.replica,
            knows: hello.target_replica,
        }
    }
}

/// The result of a contact.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Met {
    /// The peer's founder as this node knows it from now on; 0 for none.
    pub(crate) founder: u128,
    /// Whether to greet the peer: it is that founder, and has not yet said that it knows this node's.
    pub(crate) greet: bool,
    /// The shard's founders, if this contact was with the last of them.
    pub(crate) genesis: Option<Genesis>,
}

impl PeersV2 {
    fn peer(&self, node: NodeId) -> Option<&PeerV1> {
        self.peers.iter().find(|peer| peer.node == node)
    }

    fn known(&self, node: NodeId) -> Option<KnownPeer> {
        self.peer(node).map(|peer| KnownPeer {
            incarnation: peer.incarnation,
            boot: peer.boot,
            retired: peer.retired.clone(),
        })
    }

    /// Records a peer that was accepted; returns what is known about its founder.
    fn meet(&mut self, me: &Me, said: &Said, shards: usize) -> FounderV1 {
        let at = self.peers.iter().position(|peer| peer.node == said.node).unwrap_or_else(|| {
            self.peers.push(PeerV1 {
                node: said.node,
                incarnation: said.incarnation,
                boot: said.boot,
                retired: Vec::new(),
                founders: vec![FounderV1::default(); shards],
            });
            self.peers.len() - 1
        });
        let peer = &mut self.peers[at];
        if peer.incarnation == said.incarnation {
            peer.boot = peer.boot.max(said.boot);
        } else {
            assert!(!peer.retired.contains(&said.incarnation), "who was replaced is not let in");
            if peer.retired.len() == RETIRED_MAX {
                peer.retired.remove(0);
            }
            peer.retired.push(std::mem::replace(&mut peer.incarnation, said.incarnation));
            peer.boot = said.boot;
        }
        // A shard that the cluster did not begin with has no founders of its own.
        let Some(known) = peer.founders.get_mut(me.shard) else { return FounderV1::default() };
        if me.founder && said.founder && known.replica == 0 {
            known.replica = said.replica;
        }
        let founders = me.founder && said.founder && known.replica == said.replica;
        known.mutual |= founders && said.knows == me.replica;
        *known
    }

    /// A whole contact: what is known after it, and its result.
    fn contact(
        &self,
        owner: &Owner,
        me: &Me,
        said: &Said,
        judge: impl FnOnce(Option<&KnownPeer>) -> Result<(), Refusal>,
    ) -> Result<(Self, Met), Refusal> {
        judge(self.known(said.node).as_ref())?;
        let mut next = self.clone();
        let known = next.meet(me, said, owner.shards);
        let founders = me.founder && said.founder && known.replica == said.replica;
        let new = self.genesis(owner, me.shard).is_none();
        let genesis = if new { next.genesis(owner, me.shard) } else { None };
        Ok((next, Met { founder: known.replica, greet: founders && said.knows == 0, genesis }))
    }

    /// A shard's founders, once contact with all of them has been mutual.
    fn genesis(&self, owner: &Owner, shard: usize) -> Option<Genesis> {
        if self.founding.is_empty() {
            return None;
        }
        let me = *owner.founders.as_ref()?.get(shard)?;
        let founder = |node: &NodeId| {
            if *node == owner.node {
                return Some((*node, me));
            }
            let known = self.peer(*node)?.founders.get(shard)?;
            known.mutual.then_some((*node, known.replica))
        };
        self.founding.iter().map(founder).collect()
    }
}

/// The node that a [`Peers`] belongs to.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Owner {
    pub(crate) node: NodeId,
    pub(crate) incarnation: u128,
    /// The replica of each shard's first log; `None` if this node is not a founder.
    pub(crate) founders: Option<Vec<u128>>,
    /// How many shards the cluster began with: only those have founders.
    pub(crate) shards: usize,
}

/// What a node knows of its peers, and the file that stores it.
#[derive(Debug)]
pub(crate) struct Peers {
    dir: PathBuf,
    owner: Owner,
    book: Mutex<PeersV2>,
}

/// Creates the file of a new directory, which knows nobody yet. `founding`: the members that found the cluster together with
/// this node, in order; empty if the cluster exists already.
pub(crate) fn init(dir: &Path, incarnation: u128, founding: Vec<NodeId>) -> Result<(), DirectoryError> {
    write(dir, &PeersV2 { owner: incarnation, founding, peers: Vec::new() }).map_err(io_error(&dir.join(PEERS)))
}

/// A number that two different lists of founding members share only with a probability of 2^-32; 0 for an empty list.
pub(super) fn digest(founding: &[NodeId]) -> u32 {
    let bytes: Vec<u8> = founding.iter().flat_map(|node| node.to_le_bytes()).collect();
    if founding.is_empty() { 0 } else { crc32c::crc32c(&bytes).max(1) }
}

impl Peers {
    /// Reads a directory's file. Without it the node does not start: it would treat peers that it has met as new.
    pub(crate) fn open(dir: &Path, owner: Owner) -> Result<Self, DirectoryError> {
        let file = dir.join(PEERS);
        let bytes = match sealed::read(&file) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Err(DirectoryError::Damaged(file)),
            read => read.map_err(io_error(&file))?,
        };
        let book = decode(&bytes).map_err(|broken| DirectoryError::broken(file.clone(), broken))?;
        if book.owner != owner.incarnation {
            return Err(DirectoryError::MixedUp(file));
        }
        if book.peers.iter().any(|peer| peer.founders.len() != owner.shards) {
            return Err(DirectoryError::Damaged(file));
        }
        Ok(Self { dir: dir.to_owned(), owner, book: Mutex::new(book) })
    }

    /// Whether this node is one of the founding members.
    pub(crate) fn founds(&self) -> bool {
        !self.book().founding.is_empty()
    }

    /// The founding members; empty if this node was created later.
    pub(crate) fn founding_members(&self) -> Vec<NodeId> {
        self.book().founding.clone()
    }

    /// Identifies the founding members in the handshake; 0 if this node is not one of them.
    pub(crate) fn founding(&self) -> u32 {
        digest(&self.book().founding)
    }

    /// What is known about a peer.
    pub(crate) fn known(&self, node: NodeId) -> Option<KnownPeer> {
        self.book().known(node)
    }

    /// The known founder of a peer's shard, 0 for none.
    pub(crate) fn founder(&self, node: NodeId, shard: usize) -> u128 {
        self.book().peer(node).and_then(|peer| peer.founders.get(shard)).map_or(0, |founder| founder.replica)
    }

    /// A shard's founders, once they are all known; at a replacement, never.
    pub(crate) fn genesis(&self, shard: usize) -> Option<Genesis> {
        self.book().genesis(&self.owner, shard)
    }

    /// The members with which this node has had no mutual contact in a shard yet.
    pub(crate) fn missing(&self, shard: usize) -> Vec<NodeId> {
        let book = self.book();
        let met =
            |node: &NodeId| book.peer(*node).and_then(|peer| peer.founders.get(shard)).is_some_and(|of| of.mutual);
        book.founding.iter().copied().filter(|node| *node != self.owner.node && !met(node)).collect()
    }

    /// Judges a peer by what is known about it and, if it is accepted, records what it said. What is returned is durable.
    ///
    /// # Errors
    /// The judge's refusal, or a refusal because nothing can be stored now.
    pub(crate) fn meet(
        &self,
        me: &Me,
        said: &Said,
        judge: impl FnOnce(Option<&KnownPeer>) -> Result<(), Refusal>,
    ) -> Result<Met, Refusal> {
        let mut book = self.book();
        let (next, met) = book.contact(&self.owner, me, said, judge)?;
        if next != *book {
            write(&self.dir, &next).map_err(|error| {
                let file = self.dir.join(PEERS);
                tracing::error!(file = %file.display(), %error, "what was learned of a peer cannot be kept");
                Refusal {
                    status: HelloStatus::Busy,
                    text: format!("node {} cannot write down who you are ({error}): see its log", self.owner.node),
                }
            })?;
        }
        let before = book.known(said.node).filter(|known| known.incarnation != said.incarnation);
        if let Some(before) = before {
            let (old, new) = (format!("{:032x}", before.incarnation), format!("{:032x}", said.incarnation));
            tracing::warn!(node = said.node, old, new, "a peer's directory was replaced by a new one");
        }
        *book = next;
        Ok(met)
    }

    fn book(&self) -> MutexGuard<'_, PeersV2> {
        self.book.lock().expect("no holder panics")
    }
}

fn decode(bytes: &[u8]) -> Result<PeersV2, Broken> {
    let archive = sealed::unseal(MAGIC, FORMAT, bytes)?;
    rkyv::from_bytes::<PeersV2, Failure>(&archive).map_err(|_| Broken::Damaged)
}

fn encode(book: &PeersV2) -> Vec<u8> {
    let archive = rkyv::to_bytes::<Failure>(book).expect("plain numbers always have an archive");
    sealed::seal(MAGIC, FORMAT, &archive)
}

fn write(dir: &Path, book: &PeersV2) -> std::io::Result<()> {
    sealed::replace(dir, PEERS, &encode(book))
}

#[cfg(test)]
mod tests;
