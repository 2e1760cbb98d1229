//! The life cycle of simulated TCP connections: dial, handshake, delivery and close, as each end sees them.

use synod::simulation::SimPeer;

use super::network::{ConnId, Direction};
use super::plan::{MS, S, around};
use super::world::{Event, Node, World};

impl World {
    pub(super) fn redial(&mut self, link: usize) {
        if !std::mem::replace(&mut self.network.links[link].dialing, true) {
            let after = MS + around(&mut self.dice, 10 * MS);
            self.after(after, Event::Dial { link });
        }
    }

    pub(super) fn dial(&mut self, link: usize) {
        let nodes = self.network.links[link].nodes;
        let [low, high] = nodes;
        self.network.links[link].dialing = false;
        let is_connected = self.network.links[link].believes[1].is_some();
        if self.nodes[high].process.is_none() || is_connected || !self.network.is_current(link) {
            return;
        }
        let passes = self.network.passes(low, high) && self.network.passes(high, low);
        let reachable = passes && self.know_each_other(nodes);
        if !reachable || self.nodes[low].process.is_none() || self.nodes[low].paused || self.nodes[high].paused {
            self.network.links[link].dialing = true;
            let after = around(&mut self.dice, 50 * MS);
            return self.after(after, Event::Dial { link });
        }
        self.network.links[link].dialing = true;
        let conn = self.network.connect(link);
        let lives = nodes.map(|node| self.nodes[node].life);
        let after = around(&mut self.dice, self.plan.delay_ns);
        self.after(after, Event::Accept { link, conn, lives });
    }

    /// A shard's peer address: node id, shard, and the node's shard count.
    pub(super) fn peer(&self, node: usize, shard: usize) -> (u64, usize, usize) {
        (node as u64 + 1, shard, self.shards_of(node))
    }

    /// Gives one end of a link the connection and the other end's hello.
    fn shake_hands(&mut self, link: usize, end: usize, conn: ConnId) {
        let link = &self.network.links[link];
        let [(to, to_shard), (from, shard)] = [end, 1 - end].map(|end| (link.nodes[end], link.shards[end]));
        let Node { boot, replicas, process, .. } = &self.nodes[from];
        let (own, log) = (self.peer(to, to_shard), self.nodes[to].replicas[to_shard]);
        let seen = process.as_ref().map_or(0, |process| process.shards[shard].seen_of(own, log));
        let (peer, hello) = (self.peer(from, shard), SimPeer { boot: *boot, replica: replicas[shard], seen });
        let moves = self.nodes[from].moves.clone();
        self.with_shard(to, to_shard, |sim| sim.shard_connected(peer, conn, hello, &moves));
    }

    pub(super) fn accept(&mut self, link: usize, conn: ConnId, lives: [u64; 2]) {
        let nodes = self.network.links[link].nodes;
        if self.nodes[nodes[0]].life == lives[0] && self.network.is_current(link) {
            if let Some(old) = self.network.links[link].believes[0].replace(conn) {
                self.mark("connection replaced");
                let after = around(&mut self.dice, self.plan.delay_ns);
                self.after(after, Event::Closed { conn: old, end: 0 });
                self.network.forget_dead(old);
            }
            self.shake_hands(link, 0, conn);
        }
        let after = around(&mut self.dice, self.plan.delay_ns);
        if let Some(state) = self.network.conns.get_mut(&conn) {
            // No data may overtake the handshake response.
            state.directions[0].last_ns = self.now_ns + after;
        }
        self.after(after, Event::Connected { link, conn, lives });
    }

    pub(super) fn connected(&mut self, link: usize, conn: ConnId, lives: [u64; 2]) {
        let nodes = self.network.links[link].nodes;
        if self.nodes[nodes[1]].life != lives[1] {
            return self.network.forget_dead(conn);
        }
        self.network.links[link].dialing = false;
        let accepted = self.network.links[link].believes[0] == Some(conn);
        if !accepted || !self.network.is_current(link) || !self.network.passes(nodes[0], nodes[1]) {
            // The handshake response is lost, which leaves the accepting end with a half-open connection.
            self.network.forget_dead(conn);
            return self.redial(link);
        }
        self.network.links[link].believes[1] = Some(conn);
        self.shake_hands(link, 1, conn);
    }

    pub(super) fn send_all(&mut self, node: usize, shard: usize) {
        self.send_datagrams(node, shard);
        let ends = self.network.ends(node, shard);
        for at in 0..ends {
            let (link, end) = self.network.end(node, shard, at);
            if let Some(conn) = self.network.links[link].believes[end] {
                self.pump(node, shard, conn, end);
            }
        }
        let Some(process) = &mut self.nodes[node].process else { return };
        let (closed, heard) = (process.shards[shard].take_closed(), process.shards[shard].take_heard());
        for conn in closed {
            self.mark("connection closed by a shard");
            self.close(node, conn);
        }
        self.hear(node, &heard);
    }

    /// Moves a shard's pending output into the connection, as far as the socket buffer allows.
    pub(super) fn pump(&mut self, node: usize, shard: usize, conn: ConnId, end: usize) {
        let room = self.network.room(conn, end);
        let Some(process) = &mut self.nodes[node].process else { return };
        let bytes = process.shards[shard].take_output(conn, room);
        if bytes.is_empty() {
            return;
        }
        let Some(state) = self.network.conns.get(&conn) else { return };
        let nodes = self.network.links[state.link].nodes;
        let mean = self.plan.delay_ns + self.network.lag_ns(nodes[end], nodes[1 - end]);
        let Some(state) = self.network.conns.get_mut(&conn) else { return };
        let direction = &mut state.directions[end];
        direction.bytes += bytes.len();
        if direction.dead {
            return;
        }
        let arrives = (self.now_ns + around(&mut self.dice, mean)).max(direction.last_ns + 1);
        direction.last_ns = arrives;
        direction.pieces.push_back((arrives, bytes));
        self.after(arrives - self.now_ns, Event::Deliver { conn, end });
    }

    /// Delivers the chunks that have arrived, in order, unless a partition holds them back.
    pub(super) fn deliver(&mut self, conn: ConnId, end: usize) -> Result<(), String> {
        while let Some(state) = self.network.conns.get(&conn) {
            let nodes = self.network.links[state.link].nodes;
            let arrived = state.directions[end].pieces.front().is_some_and(|(arrives, _)| *arrives <= self.now_ns);
            if !arrived || state.directions[end].dead || !self.network.passes(nodes[end], nodes[1 - end]) {
                return Ok(());
            }
            let state = self.network.conns.get_mut(&conn).expect("it is there");
            let (_, bytes) = state.directions[end].pieces.pop_front().expect("it has arrived");
            self.deliver_chunk(conn, end, &bytes)?;
        }
        Ok(())
    }

    fn deliver_chunk(&mut self, conn: ConnId, end: usize, bytes: &[u8]) -> Result<(), String> {
        let state = self.network.conns.get_mut(&conn).expect("the caller has seen it");
        state.directions[end].bytes -= bytes.len();
        let link = state.link;
        let nodes = self.network.links[link].nodes;
        let (from, to, shards) = (nodes[end], nodes[1 - end], self.network.links[link].shards);
        if self.network.links[link].believes[1 - end] != Some(conn) {
            let after = around(&mut self.dice, self.plan.delay_ns);
            self.after(after, Event::Closed { conn, end: 1 - end });
            return Ok(());
        }
        let mut decoder = state.decoders[1 - end].take().expect("nobody else decodes");
        let mut rest = bytes;
        let mut bad = None;
        while !rest.is_empty() && bad.is_none() {
            let piece = 1 + self.dice.below(rest.len());
            rest = &rest[decoder.push(&rest[..piece])..];
            bad = self
                .with_shard(to, shards[1 - end], |sim| {
                    loop {
                        match decoder.next() {
                            Ok(Some(frame)) => sim.receive(conn, &frame),
                            Ok(None) => return None,
                            Err(error) => return Some(error),
                        }
                    }
                })
                .flatten();
        }
        if let Some(state) = self.network.conns.get_mut(&conn) {
            state.decoders[1 - end] = Some(decoder);
        }
        if let Some(error) = bad {
            return Err(format!("node {} sent node {} no frame: {error}", from + 1, to + 1));
        }
        // The socket has room again.
        if self.network.links[link].believes[end] == Some(conn) && !self.nodes[from].paused {
            self.pump(from, shards[end], conn, end);
        }
        Ok(())
    }

    /// A node closes its end of a connection.
    pub(super) fn close(&mut self, node: usize, conn: ConnId) {
        let Some(state) = self.network.conns.get(&conn) else { return };
        let link = state.link;
        let Some(end) = self.network.links[link].nodes.iter().position(|at| *at == node) else { return };
        if self.network.links[link].believes[end] == Some(conn) {
            let delay = around(&mut self.dice, self.plan.delay_ns);
            self.after(delay, Event::Closed { conn, end });
            self.closed_here(conn, end);
        }
    }

    /// Kills a connection silently: in one direction, in both, or in both with only one end notified.
    pub(super) fn half_open(&mut self, conn: ConnId, end: usize) {
        let way = self.dice.below(3);
        let Some(state) = self.network.conns.get_mut(&conn) else { return };
        state.directions[end].dead = true;
        state.directions[1 - end].dead |= way > 0;
        if way > 1 && self.network.links[self.network.conns[&conn].link].believes[end] == Some(conn) {
            self.closed_here(conn, end);
        }
    }

    /// Notifies one end that its connection is closed.
    pub(super) fn closed(&mut self, conn: ConnId, end: usize) {
        let Some(state) = self.network.conns.get(&conn) else { return };
        let link = state.link;
        let nodes = self.network.links[link].nodes;
        if state.directions[1 - end].dead && self.nodes[nodes[end]].process.is_some() {
            // The notification is lost too.
            return;
        }
        if !self.network.passes(nodes[1 - end], nodes[end]) {
            self.network.conns.get_mut(&conn).expect("it is there").close_held[end] = true;
            return;
        }
        self.closed_here(conn, end);
    }

    /// Closes this node's dead connections at both ends.
    pub(super) fn close_dead_connections(&mut self, node: usize) {
        let of_node = |link: usize| self.network.links[link].nodes.contains(&node);
        // A direction that has lagged may hold messages back for minutes.
        let is_dead = |direction: &Direction| direction.dead || direction.last_ns > self.now_ns + S;
        let dead =
            self.network.conns.iter().filter(|(_, conn)| of_node(conn.link) && conn.directions.iter().any(is_dead));
        let dead: Vec<ConnId> = dead.map(|(conn, _)| *conn).collect();
        for conn in dead {
            self.closed_here(conn, 0);
            self.closed_here(conn, 1);
        }
    }

    fn closed_here(&mut self, conn: ConnId, end: usize) {
        let Some(state) = self.network.conns.get(&conn) else { return };
        let link = state.link;
        let nodes = self.network.links[link].nodes;
        if self.network.links[link].believes[end] == Some(conn) {
            self.network.links[link].believes[end] = None;
            let shard = self.network.links[link].shards[end];
            self.with_shard(nodes[end], shard, |sim| sim.disconnected(conn));
            if end == 1 {
                self.redial(link);
            }
        }
        self.network.forget_dead(conn);
    }

    pub(super) fn unblock(&mut self, from: usize, to: usize) {
        if self.network.passes(from, to) {
            return;
        }
        self.network.set_blocked(from, to, false);
        let ids: Vec<ConnId> = self.network.conns.keys().copied().collect();
        for conn in ids {
            let Some(state) = self.network.conns.get_mut(&conn) else { continue };
            let nodes = self.network.links[state.link].nodes;
            for end in 0..2 {
                if (nodes[end], nodes[1 - end]) != (from, to) {
                    continue;
                }
                self.queue.put(self.now_ns, Event::Deliver { conn, end });
                if std::mem::take(&mut state.close_held[1 - end]) {
                    self.queue.put(self.now_ns + 1, Event::Closed { conn, end });
                }
            }
        }
    }
}
