//! How a lock client reaches the leader of its lock.
//!
//! It prefers the addresses that the nodes announce. Those are out of reach from behind a published port, but a store
//! with `--forward` serves every key at the addresses that the client was given.

use std::time::Duration;

use redis::cluster::ClusterClient;
use redis::{Cmd, ConnectionLike, FromRedisValue, RedisResult};

use super::Endpoint;

pub(super) struct Route {
    cluster: ClusterClient,
    given: Vec<Endpoint>,
    timeout: Duration,
    /// The position in `given` of the node to use; `None` for the announced addresses.
    direct: Option<usize>,
    /// The announced addresses have worked, so no others are tried.
    reaches_announced: bool,
    connection: Option<Box<dyn ConnectionLike + Send>>,
    failures: usize,
}

impl Route {
    pub(super) fn new(cluster: ClusterClient, given: Vec<Endpoint>, timeout: Duration) -> Self {
        Self { cluster, given, timeout, direct: None, reaches_announced: false, connection: None, failures: 0 }
    }

    /// Whether a way to the store is still untried.
    pub(super) fn has_alternative(&self) -> bool {
        !self.reaches_announced && self.failures <= self.given.len()
    }

    /// After a failure the next request reconnects, to discover the current leader.
    pub(super) fn query<T: FromRedisValue>(&mut self, command: &Cmd) -> RedisResult<T> {
        let result = self.connect().and_then(|connection| command.query(connection));
        if result.is_ok() {
            self.reaches_announced |= self.direct.is_none();
            return result;
        }
        self.connection = None;
        self.failures += 1;
        if !self.reaches_announced {
            let next = self.direct.map_or(0, |position| position + 1);
            self.direct = (next < self.given.len()).then_some(next);
        }
        result
    }

    fn connect(&mut self) -> RedisResult<&mut dyn ConnectionLike> {
        let connection: Box<dyn ConnectionLike + Send> = match (self.connection.take(), self.direct) {
            (Some(connection), _) => connection,
            (None, Some(position)) => Box::new(self.given[position].open_within(self.timeout)?),
            (None, None) => Box::new(self.cluster.get_connection()?),
        };
        Ok(self.connection.insert(connection).as_mut())
    }
}
