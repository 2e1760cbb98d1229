//! Rate-limited logging of leader changes and rejected connections.

use std::collections::BTreeMap;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use super::spawn;
use crate::api::outcome::{GroupId, NodeId};
use crate::clock::now_ns;
use crate::node::leader_changes::{Leads, Line, listed};
use crate::shard::events::{Event, OnEvent};

/// A group event that a shard reports.
enum Heard {
    Leads(GroupId, Option<NodeId>),
    Dropped(GroupId),
    Stop,
}

/// The thread that logs leader changes, so that no shard blocks on log output.
pub(super) struct Teller {
    heard: Sender<Heard>,
    thread: Option<JoinHandle<()>>,
}

impl Teller {
    pub(super) fn start() -> Self {
        let (heard, hears) = mpsc::channel();
        Self { heard, thread: Some(spawn("synod-teller", move || tell(&hears))) }
    }

    /// An event listener for a shard. It also forwards every event to the embedder's listener.
    pub(super) fn listener(&self, owner: Option<OnEvent>) -> OnEvent {
        let tell = self.heard.clone();
        Arc::new(move |event| {
            let heard = match event {
                Event::LeaderChanged { group, leader, .. } => Some(Heard::Leads(*group, *leader)),
                Event::GroupDropped { group } | Event::GroupLeft { group } => Some(Heard::Dropped(*group)),
                _ => None,
            };
            // The send fails only while the node stops.
            heard.into_iter().for_each(|heard| drop(tell.send(heard)));
            if let Some(owner) = &owner {
                owner(event);
            }
        })
    }

    pub(super) fn stop(&mut self) {
        let _ = self.heard.send(Heard::Stop);
        self.thread.take().into_iter().for_each(|thread| drop(thread.join()));
    }
}

fn tell(hears: &Receiver<Heard>) {
    let mut leads = Leads::default();
    loop {
        let heard = match leads.due_ns() {
            Some(due_ns) => hears.recv_timeout(Duration::from_nanos(due_ns.saturating_sub(now_ns()))),
            None => hears.recv().map_err(RecvTimeoutError::from),
        };
        match heard {
            Ok(Heard::Leads(group, leader)) => leads.moved(now_ns(), group, leader),
            Ok(Heard::Dropped(group)) => leads.forget(group),
            Ok(Heard::Stop) | Err(RecvTimeoutError::Disconnected) => return,
            Err(RecvTimeoutError::Timeout) => {}
        }
        match leads.line(now_ns()) {
            Some(Line::One { group, before, leader: Some(leader) }) => {
                tracing::info!(group, leader, before, "a group has another leader");
            }
            Some(Line::One { group, before, leader: None }) => {
                tracing::warn!(group, before, "a group has no leader, as far as this node knows");
            }
            Some(Line::Many { groups, leaders }) => {
                tracing::info!(groups, leaders = listed(&leaders), "groups have other leaders");
            }
            None => {}
        }
    }
}

/// How often the same rejection is logged again.
const REFUSED_AGAIN_NS: u64 = 3600 * 1_000_000_000;
/// The most distinct rejections logged in that time, so that nobody who can reach the port can fill the disk.
const REFUSALS_MAX: usize = 64;

/// Deduplicates log lines by reason, because a rejected peer keeps redialing.
#[derive(Default)]
pub(super) struct Refusals(Mutex<BTreeMap<String, u64>>);

impl Refusals {
    /// Whether a rejected connection should be logged.
    pub(super) fn is_news(&self, reason: &str, now_ns: u64) -> bool {
        let mut told = self.0.lock().expect("no holder panics");
        told.retain(|_, told_ns| now_ns < *told_ns + REFUSED_AGAIN_NS);
        let news = told.len() < REFUSALS_MAX && !told.contains_key(reason);
        if news {
            told.insert(reason.to_owned(), now_ns);
        }
        news
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_told_once_an_hour_and_strangers_cannot_flood_the_log() {
        let refusals = Refusals::default();
        let told = |now_ns| (0..1000).filter(|n| refusals.is_news(&format!("cluster {}", n % 100), now_ns)).count();
        assert_eq!([told(1), told(REFUSED_AGAIN_NS), told(REFUSED_AGAIN_NS + 1)], [REFUSALS_MAX, 0, REFUSALS_MAX]);
    }
}
