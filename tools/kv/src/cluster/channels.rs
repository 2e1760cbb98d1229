//! Pub/sub. A message is sent to every node once, outside the log; an unreachable node misses it.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

use tokio::sync::Notify;

use super::Cluster;
use super::requests::{self, Request};
use crate::command::pattern::is_match;

/// A subscriber with a larger backlog is disconnected, as in Redis.
pub(crate) const INBOX_BYTES_MAX: usize = 32 << 20;
/// The memory overhead of a queued delivery.
const DELIVERY_BYTES: usize = 64;

/// Whether a subscription is to a channel name or to a pattern.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum By {
    Name = 0,
    Pattern = 1,
}

/// A message for one subscription.
pub(crate) struct Delivery {
    pub(crate) pattern: Option<Arc<[u8]>>,
    /// The channel and the message, which all subscribers share.
    pub(crate) published: Arc<(Vec<u8>, Vec<u8>)>,
}

impl Delivery {
    fn bytes(&self) -> usize {
        DELIVERY_BYTES + self.published.0.len() + self.published.1.len()
    }
}

#[derive(Default)]
struct Queue {
    deliveries: VecDeque<Delivery>,
    bytes: usize,
    has_overflowed: bool,
}

#[derive(Default)]
struct Inbox {
    queue: Mutex<Queue>,
    arrived: Notify,
}

impl Inbox {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().expect("no holder panics")
    }

    fn push(&self, delivery: Delivery) {
        let mut queue = self.queue();
        if queue.has_overflowed || queue.bytes >= INBOX_BYTES_MAX {
            *queue = Queue { has_overflowed: true, ..Queue::default() };
        } else {
            queue.bytes += delivery.bytes();
            queue.deliveries.push_back(delivery);
        }
        self.arrived.notify_one();
    }
}

/// The subscribers' inboxes, by channel name or pattern and then by client id.
type Subscriptions = HashMap<Arc<[u8]>, HashMap<u64, Arc<Inbox>>>;

/// The subscriptions on this node, indexed by [`By`].
#[derive(Default)]
pub(crate) struct Channels(RwLock<[Subscriptions; 2]>);

impl Channels {
    fn all(&self) -> RwLockReadGuard<'_, [Subscriptions; 2]> {
        self.0.read().expect("no holder panics")
    }

    fn all_mut(&self) -> RwLockWriteGuard<'_, [Subscriptions; 2]> {
        self.0.write().expect("no holder panics")
    }

    /// Calls `on_each` for each subscription that matches `channel`, and returns their number.
    fn visit(&self, channel: &[u8], mut on_each: impl FnMut(Option<&Arc<[u8]>>, &Inbox)) -> usize {
        let [names, patterns] = &*self.all();
        let by_pattern = patterns.iter().filter(|(pattern, _)| is_match(pattern, channel));
        let matches = names.get(channel).map(|inboxes| (None, inboxes)).into_iter();
        let matches = matches.chain(by_pattern.map(|(pattern, inboxes)| (Some(pattern), inboxes)));
        matches.map(|(pattern, inboxes)| inboxes.values().map(|inbox| on_each(pattern, inbox)).count()).sum()
    }

    /// Delivers a message to the local subscriptions, and returns their number.
    pub(super) fn deliver(&self, channel: Vec<u8>, message: Vec<u8>) -> usize {
        let published = Arc::new((channel, message));
        self.visit(&published.0, |pattern, inbox| {
            inbox.push(Delivery { pattern: pattern.cloned(), published: Arc::clone(&published) });
        })
    }

    /// The number of local subscriptions that match `channel`.
    pub(super) fn receivers(&self, channel: &[u8]) -> usize {
        self.visit(channel, |_, _| ())
    }

    pub(crate) fn names(&self, by: By) -> Vec<Arc<[u8]>> {
        self.all()[by as usize].keys().cloned().collect()
    }

    /// The number of clients that subscribe to `channel` by name.
    pub(crate) fn subscribers(&self, channel: &[u8]) -> usize {
        self.all()[By::Name as usize].get(channel).map_or(0, HashMap::len)
    }
}

/// Sends a message to the subscribers on all nodes. Returns the number of local receivers, as Redis Cluster does.
pub(crate) fn publish(cluster: &Cluster, channel: Vec<u8>, message: Vec<u8>) -> usize {
    requests::broadcast(cluster, &Request::Publish { channel: channel.clone(), message: message.clone() });
    cluster.channels.deliver(channel, message)
}

/// One client's subscriptions. Dropping this unsubscribes the client.
pub(crate) struct Subscriber {
    cluster: Arc<Cluster>,
    client: u64,
    inbox: Arc<Inbox>,
    names: [BTreeSet<Vec<u8>>; 2],
}

impl Subscriber {
    pub(crate) fn new(cluster: &Arc<Cluster>, client: u64) -> Self {
        Self { cluster: Arc::clone(cluster), client, inbox: Arc::default(), names: Default::default() }
    }

    pub(crate) fn count(&self) -> usize {
        self.names.iter().map(BTreeSet::len).sum()
    }

    pub(crate) fn names(&self, by: By) -> Vec<Vec<u8>> {
        self.names[by as usize].iter().cloned().collect()
    }

    pub(crate) fn subscribe(&mut self, by: By, name: &[u8]) {
        self.names[by as usize].insert(name.to_vec());
        let all = &mut self.cluster.channels.all_mut()[by as usize];
        all.entry(name.into()).or_default().insert(self.client, Arc::clone(&self.inbox));
    }

    pub(crate) fn unsubscribe(&mut self, by: By, name: &[u8]) {
        self.names[by as usize].remove(name);
        let all = &mut self.cluster.channels.all_mut()[by as usize];
        if all.get_mut(name).is_some_and(|inboxes| inboxes.remove(&self.client).is_some() && inboxes.is_empty()) {
            all.remove(name);
        }
    }

    /// Returns when a message has arrived since the last call.
    pub(crate) async fn arrival(&self) {
        self.inbox.arrived.notified().await;
    }

    pub(crate) fn has_messages(&self) -> bool {
        !self.inbox.queue().deliveries.is_empty()
    }

    pub(crate) fn next(&self) -> Option<Delivery> {
        let mut queue = self.inbox.queue();
        let delivery = queue.deliveries.pop_front()?;
        queue.bytes -= delivery.bytes();
        Some(delivery)
    }

    /// Whether messages were dropped because the client does not read them.
    pub(crate) fn has_overflowed(&self) -> bool {
        self.inbox.queue().has_overflowed
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        for by in [By::Name, By::Pattern] {
            for name in self.names(by).iter() {
                self.unsubscribe(by, name);
            }
        }
    }
}
