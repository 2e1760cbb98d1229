//! The `peers` file of a data directory: each peer's identity, and each shard's initial members.
//!
//! The cluster's initial members are recorded in each of their data directories at creation. The replicas that they had
//! at first contact, the *founders*, are the initial voters of a shard's groups. Nodes that join or are added to the
//! config later have no founders. A founder may vote only after *mutual* contact with every other initial member: each
//! of the two has persisted the other's replica id. So all of them know any founder that has ever voted, and a wiped
//! data directory, which has new replica ids, never gets mutual contact and never votes.
//!
//! Invariants:
//! - A founder is never forgotten or replaced, whatever happens to its node or to the config.
//! - Nodes with different initial members reject each other: they belong to two clusters, even if the cluster ids are
//!   equal.
//! - Contact is mutual only between founders that both present their current ids.
//! - Facts about a peer are persisted before they are reported to it.
//! - Once a data directory's replacement has appeared, the old one is never accepted again.
//!
//! Two nodes may disagree on a third member's founder if that member was wiped after contacting only one of them. Then
//! neither of its replicas can vote, as each lacks contact with one of the two; only a replacement can.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

use rkyv::rancor::Failure;
use synod_transport::hello::{Founders, Hello, HelloStatus, KnownPeer, Refusal};

use crate::api::outcome::NodeId;
use crate::data_dir::error::{DataDirError, io_error};
use crate::data_dir::founders::fingerprint;
use crate::data_dir::sealed::{self, Broken};
use crate::stable_layout::archived;

pub(super) const MAGIC: [u8; 8] = *b"SYNODPRS";
const FORMAT: u32 = 2;
pub(super) const PEERS: &str = "peers";
/// How many ids of replaced data directories are remembered per peer; the oldest are evicted first.
const RETIRED_MAX: usize = 64;

/// A shard's initial members as (node, replica id), sorted by node.
pub(crate) type Genesis = Vec<(NodeId, u128)>;

archived! {
    /// The content of the `peers` file.
    #[derive(Clone, PartialEq, Eq, Hash, Debug)]
    struct PeersV2 {
        /// The random id (incarnation) of the data directory that owns this file.
        owner: u128,
        /// The initial members, sorted; empty if this node is not one of them.
        founding: Vec<NodeId>,
        peers: Vec<PeerV1>,
    }
}

archived! {
    #[derive(Clone, PartialEq, Eq, Hash, Debug)]
    struct PeerV1 {
        node: NodeId,
        incarnation: u128,
        /// The highest boot count seen from the peer's current data directory.
        boot: u64,
        /// The ids (incarnations) of the peer's replaced data directories, oldest first.
        retired: Vec<u128>,
        /// The peer's initial replicas, indexed by shard.
        founders: Vec<FounderV1>,
    }
}

archived! {
    /// A peer's initial replica in one shard.
    #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
    struct FounderV1 {
        /// The replica id; 0 until the first handshake with the peer.
        replica: u128,
        /// Whether the peer has persisted this node's initial replica too.
        mutual: bool,
    }
}

/// The local end of a handshake.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LocalIdentity {
    pub(crate) shard: usize,
    pub(crate) replica: u128,
    /// Whether this replica can be an initial member.
    pub(crate) founder: bool,
}

/// The identity that a peer claims in its hello or reply.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerIdentity {
    pub(crate) node: NodeId,
    pub(crate) incarnation: u128,
    pub(crate) boot: u64,
    pub(crate) founder: bool,
    pub(crate) replica: u128,
    /// The id of this node's initial replica that the peer has persisted, or 0.
    pub(crate) knows: u128,
}

impl From<&Hello> for PeerIdentity {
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

/// The result of a handshake with a peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Contact {
    /// The id of the peer's initial replica as now recorded, or 0.
    pub(crate) founder: u128,
    /// Whether another handshake round is needed: the peer is an initial member, and has not yet confirmed this node's
    /// replica id.
    pub(crate) greet: bool,
    /// The shard's initial members, if this handshake completed the contact with all of them.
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

    /// Records an accepted peer, and returns the state of its initial replica.
    fn meet(&mut self, me: &LocalIdentity, claimed: &PeerIdentity, shards: usize) -> FounderV1 {
        let at = self.peers.iter().position(|peer| peer.node == claimed.node).unwrap_or_else(|| {
            self.peers.push(PeerV1 {
                node: claimed.node,
                incarnation: claimed.incarnation,
                boot: claimed.boot,
                retired: Vec::new(),
                founders: vec![FounderV1::default(); shards],
            });
            self.peers.len() - 1
        });
        let peer = &mut self.peers[at];
        if peer.incarnation == claimed.incarnation {
            peer.boot = peer.boot.max(claimed.boot);
        } else {
            assert!(!peer.retired.contains(&claimed.incarnation), "a replaced incarnation is never accepted");
            if peer.retired.len() == RETIRED_MAX {
                peer.retired.remove(0);
            }
            peer.retired.push(std::mem::replace(&mut peer.incarnation, claimed.incarnation));
            peer.boot = claimed.boot;
        }
        // A shard added by resharding has no initial members of its own.
        let Some(known) = peer.founders.get_mut(me.shard) else { return FounderV1::default() };
        if me.founder && claimed.founder && known.replica == 0 {
            known.replica = claimed.replica;
        }
        let founders = me.founder && claimed.founder && known.replica == claimed.replica;
        if founders && claimed.knows == me.replica {
            known.mutual = true;
        }
        *known
    }

    /// Processes a handshake without side effects. Returns the updated peer table and the result.
    fn contact(
        &self,
        owner: &Owner,
        me: &LocalIdentity,
        claimed: &PeerIdentity,
        judge: impl FnOnce(Option<&KnownPeer>) -> Result<(), Refusal>,
    ) -> Result<(Self, Contact), Refusal> {
        judge(self.known(claimed.node).as_ref())?;
        let mut next = self.clone();
        let known = next.meet(me, claimed, owner.shards);
        let founders = me.founder && claimed.founder && known.replica == claimed.replica;
        let new = self.genesis(owner, me.shard).is_none();
        let genesis = if new { next.genesis(owner, me.shard) } else { None };
        Ok((next, Contact { founder: known.replica, greet: founders && claimed.knows == 0, genesis }))
    }

    /// A shard's initial members, once this node and each of them have persisted each other's replica id.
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
    /// The initial replica id of each shard; `None` if this node cannot be an initial member.
    pub(crate) founders: Option<Vec<u128>>,
    /// The cluster's original shard count. Only those shards have initial members.
    pub(crate) shards: usize,
}

/// What a node knows of its peers, and the file that stores it.
#[derive(Debug)]
pub(crate) struct Peers {
    dir: PathBuf,
    owner: Owner,
    table: Mutex<PeersV2>,
}

/// Creates the `peers` file for a new data directory. `founding` lists the initial members, sorted; it is empty if the
/// cluster already exists.
pub(crate) fn init(dir: &Path, incarnation: u128, founding: Vec<NodeId>) -> Result<(), DataDirError> {
    write(dir, &PeersV2 { owner: incarnation, founding, peers: Vec::new() }).map_err(io_error(&dir.join(PEERS)))
}

/// A 32-bit hash of the initial members; 0 only for an empty list.
pub(super) fn digest(founding: &[NodeId]) -> u32 {
    let bytes: Vec<u8> = founding.iter().flat_map(|node| node.to_le_bytes()).collect();
    if founding.is_empty() { 0 } else { crc32c::crc32c(&bytes).max(1) }
}

impl Peers {
    /// Loads the `peers` file. Without it the node refuses to start, because it would treat known peers as new.
    pub(crate) fn open(dir: &Path, owner: Owner) -> Result<Self, DataDirError> {
        let file = dir.join(PEERS);
        let bytes = match sealed::read(&file) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Err(DataDirError::Damaged(file)),
            read => read.map_err(io_error(&file))?,
        };
        let table = decode(&bytes).map_err(|broken| DataDirError::broken(file.clone(), broken))?;
        if table.owner != owner.incarnation {
            return Err(DataDirError::MixedUp(file));
        }
        if table.peers.iter().any(|peer| peer.founders.len() != owner.shards) {
            return Err(DataDirError::Damaged(file));
        }
        Ok(Self { dir: dir.to_owned(), owner, table: Mutex::new(table) })
    }

    pub(crate) fn is_initial_member(&self) -> bool {
        !self.table().founding.is_empty()
    }

    /// The initial members; empty if this node is not one of them.
    pub(crate) fn initial_members(&self) -> Vec<NodeId> {
        self.table().founding.clone()
    }

    /// The hash of the initial members for the handshake; 0 if this node is not one of them.
    pub(crate) fn founding(&self) -> u32 {
        digest(&self.table().founding)
    }

    /// A peer's recorded identity.
    pub(crate) fn known(&self, node: NodeId) -> Option<KnownPeer> {
        self.table().known(node)
    }

    /// The initial replica id of a peer's shard, or 0 if it is unknown.
    pub(crate) fn founder(&self, node: NodeId, shard: usize) -> u128 {
        self.table().peer(node).and_then(|peer| peer.founders.get(shard)).map_or(0, |founder| founder.replica)
    }

    /// A shard's initial members, once all are known. Always `None` if this data directory replaces a lost one.
    pub(crate) fn genesis(&self, shard: usize) -> Option<Genesis> {
        self.table().genesis(&self.owner, shard)
    }

    /// The first shard's founders that this node has met, itself included; none unless it is an initial member.
    pub(super) fn founders(&self) -> Founders {
        let table = self.table();
        let first_replica = |node: &NodeId| {
            if *node == self.owner.node {
                return self.owner.founders.as_ref()?.first().copied();
            }
            Some(table.peer(*node)?.founders.first()?.replica).filter(|replica| *replica != 0)
        };
        let fingerprints = table.founding.iter().filter_map(first_replica).map(fingerprint);
        Founders::new(fingerprints, table.genesis(&self.owner, 0).is_some())
    }

    /// The initial members with which a shard has not yet exchanged and persisted replica ids.
    pub(crate) fn missing(&self, shard: usize) -> Vec<NodeId> {
        let table = self.table();
        let met = |node: &NodeId| {
            table.peer(*node).and_then(|peer| peer.founders.get(shard)).is_some_and(|founder| founder.mutual)
        };
        table.founding.iter().copied().filter(|node| *node != self.owner.node && !met(node)).collect()
    }

    /// Validates a peer against its recorded identity and, if it is accepted, persists its claims before returning.
    ///
    /// # Errors
    /// When `judge` rejects the peer, or the file cannot be written.
    pub(crate) fn meet(
        &self,
        me: &LocalIdentity,
        claimed: &PeerIdentity,
        judge: impl FnOnce(Option<&KnownPeer>) -> Result<(), Refusal>,
    ) -> Result<Contact, Refusal> {
        let mut table = self.table();
        let (next, met) = table.contact(&self.owner, me, claimed, judge)?;
        if next != *table {
            write(&self.dir, &next).map_err(|error| {
                let file = self.dir.join(PEERS);
                tracing::error!(file = %file.display(), %error, "cannot persist a peer's identity");
                Refusal {
                    status: HelloStatus::Busy,
                    text: format!("node {} cannot persist your identity ({error}): see its log", self.owner.node),
                }
            })?;
        }
        let before = table.known(claimed.node).filter(|known| known.incarnation != claimed.incarnation);
        if let Some(before) = before {
            let old = format!("{:032x}", before.incarnation);
            let new = format!("{:032x}", claimed.incarnation);
            tracing::warn!(node = claimed.node, old, new, "a peer's directory was replaced by a new one");
        }
        *table = next;
        Ok(met)
    }

    fn table(&self) -> MutexGuard<'_, PeersV2> {
        self.table.lock().expect("no holder panics")
    }
}

fn decode(bytes: &[u8]) -> Result<PeersV2, Broken> {
    let archive = sealed::unseal(MAGIC, FORMAT, bytes)?;
    rkyv::from_bytes::<PeersV2, Failure>(&archive).map_err(|_| Broken::Damaged)
}

fn encode(table: &PeersV2) -> Vec<u8> {
    let archive = rkyv::to_bytes::<Failure>(table).expect("plain numbers always have an archive");
    sealed::seal(MAGIC, FORMAT, &archive)
}

fn write(dir: &Path, table: &PeersV2) -> std::io::Result<()> {
    sealed::replace(dir, PEERS, &encode(table))
}

#[cfg(test)]
mod tests;
