//! The simulated network. TCP bytes arrive in order, but may be delayed, held back by a partition, or lost when the
//! connection closes. UDP datagrams may also be duplicated or reordered.
//!
//! Invariants: an open connection loses, duplicates and reorders nothing; each end detects a close independently,
//! perhaps much later than the other or never.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use synod_transport::frame::Decoder;

/// A connection id, unique within a run.
pub type ConnId = u64;

/// The socket buffer size of each direction.
const SOCKET_BYTES: usize = 256 << 10;

/// A pair of shards on two nodes that may share groups. The second end dials.
#[derive(Debug)]
pub struct Link {
    /// The node indexes, lower first.
    pub nodes: [usize; 2],
    /// Their shards.
    pub shards: [usize; 2],
    /// Their nodes' shard counts. After a resharding, the other node may still believe in the link's connection.
    counts: [usize; 2],
    /// The connection that each end considers open.
    pub believes: [Option<ConnId>; 2],
    /// Whether a dial is in progress or scheduled.
    pub dialing: bool,
}

/// One direction of a connection.
#[derive(Debug, Default)]
pub struct Direction {
    /// The arrival time of the last chunk sent.
    pub last_ns: u64,
    /// Bytes in flight.
    pub bytes: usize,
    /// The chunks in flight with their arrival times, in order. A partition or a paused node holds them back.
    pub pieces: VecDeque<(u64, Vec<u8>)>,
    /// A black hole: all bytes are lost, without an error at either end.
    pub dead: bool,
}

/// A connection.
pub struct Conn {
    /// Its link.
    pub link: usize,
    /// From the first end to the second, and back.
    pub directions: [Direction; 2],
    /// What each end has received and not yet decoded.
    pub decoders: [Option<Decoder>; 2],
    /// Whether a partition keeps this end from learning that the connection has ended.
    pub close_held: [bool; 2],
}

/// All links and connections.
pub struct Network {
    /// By pair of nodes and shard.
    pub links: Vec<Link>,
    /// The connections that at least one end considers open.
    pub conns: BTreeMap<ConnId, Conn>,
    /// Partitioned directions, as (from, to).
    blocked: BTreeSet<(usize, usize)>,
    /// Directions that lose all datagrams.
    udp_blocked: BTreeSet<(usize, usize)>,
    /// The extra latency of each direction.
    lag_ns: BTreeMap<(usize, usize), u64>,
    next: ConnId,
    /// By node and shard: its links, and which end of each it is.
    ends: Vec<Vec<Vec<(usize, usize)>>>,
    /// Each node's shard count.
    counts: Vec<usize>,
}

impl Network {
    /// A network without connections. `counts` has each node's shard count.
    pub fn new(counts: &[usize]) -> Self {
        let mut network = Self {
            links: Vec::new(),
            conns: BTreeMap::new(),
            blocked: BTreeSet::new(),
            udp_blocked: BTreeSet::new(),
            lag_ns: BTreeMap::new(),
            next: 1,
            ends: Vec::new(),
            counts: counts.to_vec(),
        };
        network.add_links();
        network
    }

    /// Changes a stopped node's shard count, and returns its links.
    pub fn set_shards(&mut self, node: usize, shards: usize) -> Vec<usize> {
        self.counts[node] = shards;
        self.add_links();
        (0..self.links.len()).filter(|link| self.links[*link].nodes.contains(&node) && self.is_current(*link)).collect()
    }

    /// Adds the links that the current shard counts need.
    fn add_links(&mut self) {
        for low in 0..self.counts.len() {
            for high in low + 1..self.counts.len() {
                let (nodes, counts) = ([low, high], [self.counts[low], self.counts[high]]);
                if self.links.iter().any(|link| (link.nodes, link.counts) == (nodes, counts)) {
                    continue;
                }
                for shards in BTreeSet::from_iter((0..counts[0] * counts[1]).map(|key| counts.map(|count| key % count)))
                {
                    self.links.push(Link { nodes, shards, counts, believes: [None; 2], dialing: false });
                }
            }
        }
        self.ends = self.counts.iter().map(|count| vec![Vec::new(); *count]).collect();
        for (at, link) in self.links.iter().enumerate() {
            for end in (0..2).filter(|end| link.counts[*end] == self.counts[link.nodes[*end]]) {
                self.ends[link.nodes[end]][link.shards[end]].push((at, end));
            }
        }
    }

    /// Whether both ends of a link still have the shard counts that it was made for.
    pub fn is_current(&self, link: usize) -> bool {
        self.links[link].counts == self.links[link].nodes.map(|node| self.counts[node])
    }

    /// How many links a node's shard has.
    pub fn ends(&self, node: usize, shard: usize) -> usize {
        self.ends[node][shard].len()
    }

    /// One of a shard's links, and which end of it the shard is.
    pub fn end(&self, node: usize, shard: usize, at: usize) -> (usize, usize) {
        self.ends[node][shard][at]
    }

    /// Whether bytes get from one node to another.
    pub fn passes(&self, from: usize, to: usize) -> bool {
        !self.blocked.contains(&(from, to))
    }

    /// Blocks one direction, or opens it.
    pub fn set_blocked(&mut self, from: usize, to: usize, blocked: bool) {
        if blocked {
            self.blocked.insert((from, to));
        } else {
            self.blocked.remove(&(from, to));
        }
    }

    /// Whether a datagram may get from one node to another.
    pub fn passes_datagrams(&self, from: usize, to: usize) -> bool {
        self.passes(from, to) && !self.udp_blocked.contains(&(from, to))
    }

    /// Loses all datagrams of one direction from now on, or stops losing them.
    pub fn set_udp_blocked(&mut self, from: usize, to: usize, udp_blocked: bool) {
        if udp_blocked {
            self.udp_blocked.insert((from, to));
        } else {
            self.udp_blocked.remove(&(from, to));
        }
    }

    /// The additional delay of bytes from one node to another, on average.
    pub fn lag_ns(&self, from: usize, to: usize) -> u64 {
        if self.lag_ns.is_empty() { 0 } else { self.lag_ns.get(&(from, to)).copied().unwrap_or(0) }
    }

    /// Makes one direction slow, or, with 0, fast again.
    pub fn set_lag(&mut self, from: usize, to: usize, lag_ns: u64) {
        if lag_ns > 0 {
            self.lag_ns.insert((from, to), lag_ns);
        } else {
            self.lag_ns.remove(&(from, to));
        }
    }

    /// Creates a connection that neither end has accepted yet.
    pub fn connect(&mut self, link: usize) -> ConnId {
        let id = self.next;
        self.next += 1;
        let conn = Conn {
            link,
            directions: Default::default(),
            decoders: [Some(Decoder::new()), Some(Decoder::new())],
            close_held: [false; 2],
        };
        self.conns.insert(id, conn);
        id
    }

    /// The free space in an end's socket buffer.
    pub fn room(&self, conn: ConnId, end: usize) -> usize {
        self.conns.get(&conn).map_or(0, |conn| SOCKET_BYTES.saturating_sub(conn.directions[end].bytes))
    }

    /// The node at an end of a connection.
    pub fn node(&self, conn: ConnId, end: usize) -> Option<usize> {
        self.conns.get(&conn).map(|conn| self.links[conn.link].nodes[end])
    }

    /// Removes a connection if neither end considers it open.
    pub fn forget_dead(&mut self, conn: ConnId) {
        if let Some(state) = self.conns.get(&conn)
            && !self.links[state.link].believes.contains(&Some(conn))
        {
            self.conns.remove(&conn);
        }
    }
}
