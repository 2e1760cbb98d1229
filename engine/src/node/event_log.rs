//! Rate-limited logging of leader changes and rejected connections.

use std::collections::BTreeMap;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use super::spawn;
use crate::api::outcome::{GroupId, NodeId};
use crate::clock::now_ns;
use crate::node::leader_changes::{LeaderChanges, Line, format_counts};
use crate::shard::context::events::{Event, OnEvent};

/// A group event that a shard reports.
enum Message {
    LeaderChanged(GroupId, Option<NodeId>),
    Dropped(GroupId),
    Stop,
}

/// The thread that logs leader changes, so that no shard blocks on log output.
pub(super) struct EventLogger {
    tx: Sender<Message>,
    thread: Option<JoinHandle<()>>,
}

impl EventLogger {
    pub(super) fn start() -> Self {
        let (tx, rx) = mpsc::channel();
        Self { tx, thread: Some(spawn("synod-teller", move || run(&rx))) }
    }

    /// An event listener for a shard. It also forwards every event to the embedder's listener.
    pub(super) fn listener(&self, owner: Option<OnEvent>) -> OnEvent {
        let tx = self.tx.clone();
        Arc::new(move |event| {
            let message = match event {
                Event::LeaderChanged { group, leader, .. } => Some(Message::LeaderChanged(*group, *leader)),
                Event::GroupDropped { group } | Event::GroupLeft { group } => Some(Message::Dropped(*group)),
                _ => None,
            };
            // The send fails only while the node stops.
            if let Some(message) = message {
                drop(tx.send(message));
            }
            if let Some(owner) = &owner {
                owner(event);
            }
        })
    }

    /// For a forked child, which lacks the thread.
    pub(super) fn abandon(&mut self) {
        std::mem::forget(self.thread.take());
    }

    pub(super) fn stop(&mut self) {
        let _ = self.tx.send(Message::Stop);
        if let Some(thread) = self.thread.take() {
            drop(thread.join());
        }
    }
}

fn run(rx: &Receiver<Message>) {
    let mut changes = LeaderChanges::default();
    loop {
        let message = match changes.due_ns() {
            Some(due_ns) => rx.recv_timeout(Duration::from_nanos(due_ns.saturating_sub(now_ns()))),
            None => rx.recv().map_err(RecvTimeoutError::from),
        };
        match message {
            Ok(Message::LeaderChanged(group, leader)) => changes.moved(now_ns(), group, leader),
            Ok(Message::Dropped(group)) => changes.forget(group),
            Ok(Message::Stop) | Err(RecvTimeoutError::Disconnected) => return,
            Err(RecvTimeoutError::Timeout) => {}
        }
        match changes.line(now_ns()) {
            Some(Line::One { group, before, leader: Some(leader) }) => {
                tracing::info!(group, leader, before, "a group has another leader");
            }
            Some(Line::One { group, before, leader: None }) => {
                tracing::warn!(group, before, "a group has no leader, as far as this node knows");
            }
            Some(Line::Many { groups, leaders }) => {
                tracing::info!(groups, leaders = format_counts(&leaders), "groups have other leaders");
            }
            None => {}
        }
    }
}

/// The interval at which the same reason for rejecting a connection is logged again.
const REPEAT_INTERVAL_NS: u64 = 3600 * 1_000_000_000;
/// The most distinct rejections logged per hour, so that nobody who can reach the port can fill the disk.
const REFUSALS_MAX: usize = 64;

/// Deduplicates log lines by reason, because a rejected peer keeps redialing.
#[derive(Default)]
pub(super) struct LogDedup(Mutex<BTreeMap<String, u64>>);

impl LogDedup {
    /// Whether a rejected connection should be logged.
    pub(super) fn should_log(&self, reason: &str, now_ns: u64) -> bool {
        let mut logged = self.0.lock().expect("no holder panics");
        logged.retain(|_, logged_ns| now_ns < *logged_ns + REPEAT_INTERVAL_NS);
        let is_new = logged.len() < REFUSALS_MAX && !logged.contains_key(reason);
        if is_new {
            logged.insert(reason.to_owned(), now_ns);
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_told_once_an_hour_and_strangers_cannot_flood_the_log() {
        let refusals = LogDedup::default();
        let logged =
            |now_ns| (0..1000).filter(|n| refusals.should_log(&format!("cluster {}", n % 100), now_ns)).count();
        assert_eq!(
            [logged(1), logged(REPEAT_INTERVAL_NS), logged(REPEAT_INTERVAL_NS + 1)],
            [REFUSALS_MAX, 0, REFUSALS_MAX]
        );
    }
}
