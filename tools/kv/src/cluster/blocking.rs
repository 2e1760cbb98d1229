//! Blocking pops: a client registers as a [waiter](crate::machine::waiters) at the leaders of its keys' groups.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::{join_all, select_all};
use synod::{GroupId, NodeId};

use super::requests::{self, Query, Request};
use super::runtime::until;
use super::write::{self, Failure};
use super::{Cluster, RETRY_PAUSE, TIMEOUT, random, read};
use crate::command::blocking::Pop;
use crate::machine::Machine;
use crate::machine::waiters::{Ticket, Waiter};
use crate::resp::Error;
use crate::resp::reply::{Protocol, Reply};
use crate::resp::strings::{Strings, slices};

/// How long a client waits for the outcome of its pop.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(60);

/// A blocked client. Dropping it deregisters the client.
pub(crate) struct Blocked<'a> {
    cluster: &'a Arc<Cluster>,
    pop: &'a Pop<'a, 'a>,
    ticket: Ticket,
    keys: BTreeMap<GroupId, Strings>,
    is_new: bool,
}

impl<'a> Blocked<'a> {
    pub(crate) fn new(cluster: &'a Arc<Cluster>, pop: &'a Pop<'a, 'a>) -> Self {
        let ticket = Ticket { since_us: cluster.clock.now_us(), random: random() };
        Self { cluster, pop, ticket, keys: cluster.by_group(pop.sources.iter().copied()), is_new: true }
    }

    /// The replicas to register at, leader first.
    fn replicas(&self, group: GroupId) -> Vec<NodeId> {
        let topology = &self.cluster.topology;
        let mut replicas = topology.replicas(group);
        let leader = topology.leader(group);
        replicas.sort_by_key(|node| Some(*node) != leader || topology.is_silent(*node));
        replicas
    }

    async fn register(&self, group: GroupId, is_new: bool, waits: bool) -> Result<Option<Vec<u8>>, Error> {
        let waiter = Waiter { ticket: self.ticket, keys: self.keys[&group].clone(), kind: self.pop.kind(), is_new };
        let response =
            requests::query_among(self.cluster, group, Query::Wait { waiter, waits }, || self.replicas(group));
        response.await.map(|(_, granted)| granted)
    }

    async fn wait_for_grant_in(&self, group: GroupId) -> Result<Vec<u8>, Error> {
        loop {
            match self.register(group, false, true).await {
                Ok(Some(key)) => return Ok(key),
                Ok(None) => {}
                Err(error) if self.cluster.topology.is_gone(group) => return Err(error),
                Err(_) => self.cluster.runtime.sleep(RETRY_PAUSE).await,
            }
        }
    }

    /// Waits until a key has an element for this client, and returns that key. Cancel-safe.
    pub(crate) async fn wait_for_grant(&mut self) -> Result<Vec<u8>, Error> {
        if std::mem::take(&mut self.is_new) {
            let registered: Vec<_> = self.keys.keys().map(|group| self.register(*group, true, false)).collect();
            let granted = join_all(registered).await.into_iter().collect::<Result<Vec<_>, _>>()?;
            let is_granted = |key: &&&[u8]| granted.iter().flatten().any(|granted| granted == *key);
            if let Some(key) = self.pop.sources.iter().find(is_granted) {
                return Ok(key.to_vec());
            }
        }
        let grants: Vec<_> = self.keys.keys().map(|group| self.wait_for_grant_in(*group).boxed()).collect();
        select_all(grants).await.0
    }

    /// The first source key that exists. Checked on timeout: a null reply is only correct if all keys were empty.
    pub(crate) async fn first_existing_key(&self) -> Result<Option<Vec<u8>>, Error> {
        let versions = read::versions(self.cluster, self.pop.sources).await?;
        Ok(self.pop.sources.iter().find(|key| versions.get(**key) != Some(&0)).map(|key| key.to_vec()))
    }

    /// Pops an element, and returns the client's reply. `None` if another client was faster.
    pub(crate) async fn pop(&self, key: &[u8]) -> Result<Option<Reply>, Error> {
        let entry = Machine::entry(&self.pop.argv_for(key), Protocol::Two);
        write::wait_writable(self.cluster, &entry, Instant::now()).await?;
        let cluster = Arc::clone(self.cluster);
        let group = self.cluster.group_of_key(key);
        let mut popped = async move { write::execute_until_reply(&cluster, group, entry).await }.boxed();
        let Some(response) = until(self.cluster.runtime.sleep(OUTCOME_TIMEOUT), &mut popped).await else {
            // The pop may still take effect once the group has a quorum again.
            if let Some(pop) = self.pop.for_undo() {
                let cluster = Arc::clone(self.cluster);
                let key = key.to_vec();
                self.cluster.runtime.spawn(async move {
                    if let Some(reply) = popped.await.ok().and_then(|response| reply_to(&pop, &key, &response)) {
                        put_back(&cluster, &pop, &reply).await;
                    }
                });
            }
            return Err(Failure::Unknown("no quorum has confirmed it in time".into()).into());
        };
        let reply = reply_to(self.pop, key, &response?);
        if reply.is_none() {
            // The replica that issued the grant may lag.
            self.cluster.runtime.sleep(RETRY_PAUSE).await;
        }
        Ok(reply)
    }

    /// Pushes back an element that was popped for a client that has disconnected.
    pub(crate) async fn put_back(&self, reply: &Reply) {
        put_back(self.cluster, self.pop, reply).await;
    }
}

fn reply_to(pop: &Pop<'_, '_>, key: &[u8], response: &[u8]) -> Option<Reply> {
    pop.reply(key, Reply::read(response)?.0)
}

/// Pushes back the element in a reply that no client gets, however long the group has no leader.
async fn put_back(cluster: &Arc<Cluster>, pop: &Pop<'_, '_>, reply: &Reply) {
    let Some(argv) = pop.undo(reply) else { return };
    let group = cluster.group_of_key(&argv[1]);
    let entry = Machine::admitted_transaction(&[slices(&argv).to_vec()], &[]);
    while let Err(failure) = write::execute_until_reply(cluster, group, entry.clone()).await {
        if !matches!(failure, Failure::Rejected(_)) || !write::can_retry(cluster, group) {
            let key = argv[1].escape_ascii().to_string();
            let why = Error::from(failure).0;
            return tracing::error!(key, %why, "cannot push back an element that no client has got; it may be lost");
        }
        cluster.runtime.sleep(RETRY_PAUSE).await;
    }
}

impl Drop for Blocked<'_> {
    fn drop(&mut self) {
        for group in self.keys.keys() {
            // Registrations on other nodes expire by themselves.
            let request = Request::Group(*group, Query::StopWaiting(self.ticket));
            let nodes = self.replicas(*group).into_iter().enumerate();
            for (_, node) in nodes.filter(|(rank, node)| *rank == 0 || *node == self.cluster.handle.node()) {
                drop(requests::call::<()>(self.cluster, node, &request, TIMEOUT));
            }
        }
    }
}
