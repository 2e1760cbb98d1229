//! Pushes that are never retried, to a list that transactions lock: each reply must agree with the final list.

use synod::{Consistency, Entries, Executed, GroupId, SubmitError};
use synod_sim::shards::{MS, answer};

use super::clients::{argv, entry};
use super::{Flaw, NOW_MS, STORM_MS, TIMEOUT_MS, World, hear, sleep};
use crate::cluster::transaction::Part;
use crate::cluster::write::failure_of;
use crate::machine::{Machine, is_locked};
use crate::resp::Error;
use crate::resp::reply::Reply;

const GROUP: GroupId = 2;

impl World {
    pub(super) async fn lock_list(&self) {
        let part = |group| (group, Part { commands: vec![argv("llen list")], watched: Vec::new() });
        while NOW_MS.get() < STORM_MS {
            self.transact(vec![part(1), part(GROUP)]).await;
            sleep(self.below(100)).await;
        }
    }

    /// In runs with apply threads, makes one follower after another lag behind the commits.
    pub(super) async fn delay_applies(&self) {
        while NOW_MS.get() < STORM_MS {
            let at = self.any_such(|shards, at| !shards.leads_in(GROUP, at));
            self.shards.borrow_mut().nodes[at].blocked.push(GROUP);
            sleep(TIMEOUT_MS).await;
            self.shards.borrow_mut().nodes[at].blocked.clear();
        }
    }

    pub(super) async fn push(&self) {
        let mut outcomes = Vec::new();
        while NOW_MS.get() < STORM_MS {
            sleep(1 + self.below(80)).await;
            let at = self.any_node();
            let (outcome, respond) = answer();
            let mut shards = self.shards.borrow_mut();
            let Some(now_ms) = self.time_at(at).filter(|_| shards.nodes[at].is_up()) else { continue };
            let push = Entries::one(&Machine::at(entry(&format!("rpush list {}", outcomes.len())), now_ms)).unwrap();
            // A timeout between the commit and the local apply loses the response.
            let timeout_ms = 1 + self.below(TIMEOUT_MS / 2);
            shards.shard(at).submit(GROUP, None, push, timeout_ms * MS, respond);
            outcomes.push(outcome);
        }
        let claims = Vec::from_iter(outcomes.iter().map(|outcome| self.is_done(outcome.lock().unwrap().take()?)));
        let list = loop {
            let read = |machine: &Machine| machine.read(&[b"lrange", b"list", b"0", b"-1"]);
            let reply = hear(self.look(self.any_replica(GROUP), GROUP, Consistency::Linearizable, read)).await;
            if let Some(Reply::List(list)) = reply {
                break list;
            }
        };
        for (number, is_done) in claims.into_iter().enumerate() {
            let element = Reply::Bytes(number.to_string().into());
            let copies = list.iter().filter(|other| **other == element).count();
            self.check("push", is_done.map_or(copies <= 1, |is_done| copies == usize::from(is_done)));
        }
    }

    /// Whether the reply says that the push took effect; `None` for an unknown outcome. A client has only the text.
    fn is_done(&self, outcome: Result<Executed, SubmitError>) -> Option<bool> {
        match outcome {
            Ok(done) => done.answer.map(|response| !is_locked(&response)),
            Err(SubmitError::AnswerLost(_)) if self.flaw == Flaw::CommittedIsDone => Some(true),
            Err(error) => {
                let text = Error::from(failure_of(GROUP, error)).0;
                (!text.starts_with("ERR the outcome is unknown")).then(|| text.starts_with("ERR it was done"))
            }
        }
    }
}
