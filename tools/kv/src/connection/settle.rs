//! What a client has asked for goes to the groups, and their answers come back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use smallvec::SmallVec;
use synod::{Entries, ExecutedBatch, GroupId, Pending, ProposeError, Rejection};

use super::{Connection, LOCKED_PAUSE, OUT_BYTES_MAX, READ_PATIENCE};
use crate::command::Error;
use crate::gather::{BATCH_BYTES_MAX, ENOUGH, Written};
use crate::machine::{ENTRY_BYTES_MAX, Machine, is_locked};
use crate::others::unknown;
use crate::reads;
use crate::reply::Reply;
use crate::server::Shared;
use crate::stream::Stream;

/// Entries for one group.
struct Batch {
    group: GroupId,
    /// Where each one's first key is.
    slots: SmallVec<[u16; 8]>,
    entries: Entries,
    bytes: usize,
}

/// Entries that a client waits for.
pub(super) struct Writes {
    shared: Arc<Shared>,
    /// The numbers of all of them.
    numbers: Vec<u64>,
    sent: Vec<(Batch, Pending<Result<ExecutedBatch, ProposeError>>)>,
    /// To be sent with those that follow.
    open: Option<Batch>,
}

impl Drop for Writes {
    fn drop(&mut self) {
        // Nobody will repeat them.
        self.shared.numbers.settle(self.numbers.drain(..));
    }
}

impl Writes {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, numbers: Vec::new(), sent: Vec::new(), open: None }
    }

    pub(super) fn len(&self) -> usize {
        self.numbers.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.numbers.is_empty()
    }

    /// # Errors
    /// If the command is too long.
    pub(super) fn push(&mut self, slot: u16, group: GroupId, entry: Vec<u8>) -> Result<(), Error> {
        if entry.len() > ENTRY_BYTES_MAX {
            return Err(Error::new("ERR the command is too long"));
        }
        let mut entry = Machine::at(entry, self.shared.clock.now_ms());
        let receipt = self.shared.numbers.next();
        self.numbers.push(receipt.number);
        Machine::number(&mut entry, receipt);
        let fits = |open: &Batch| open.group == group && open.bytes + entry.len() <= BATCH_BYTES_MAX;
        if !self.open.as_ref().is_some_and(fits) {
            self.send();
        }
        let open =
            self.open.get_or_insert_with(|| Batch { group, slots: SmallVec::new(), entries: Entries::new(), bytes: 0 });
        open.entries.push(&entry).expect("one alone may be as long as that");
        open.slots.push(slot);
        open.bytes += entry.len();
        Ok(())
    }

    fn send(&mut self) {
        if let Some(batch) = self.open.take() {
            let outcome = self.shared.handle.execute_batch(batch.group, batch.entries.clone());
            self.sent.push((batch, outcome));
        }
    }

    /// All of it, each with its outcome.
    async fn settle(&mut self) -> SmallVec<[(Batch, Written); 1]> {
        // Only the last batch may wait for other clients: a later one would overtake it.
        let gathered = match &self.open {
            Some(of) => self.shared.gather.write(of.group, &of.entries, of.bytes, self.shared.writers_wanted()).await,
            None => None,
        };
        if gathered.is_none() {
            self.send();
        }
        let mut told = SmallVec::new();
        for (batch, outcome) in std::mem::take(&mut self.sent) {
            told.push((batch, outcome.await.map(|done| done.answers)));
        }
        told.extend(self.open.take().zip(gathered));
        told
    }
}

impl Connection {
    /// Answers everything that was asked so far.
    pub(super) async fn settle(&mut self, stream: &mut impl Stream) {
        if !self.writes.is_empty() {
            self.settle_writes().await;
        }
        if !self.reads.is_empty() {
            self.settle_reads(stream).await;
        }
    }

    async fn settle_writes(&mut self) {
        self.answer_writes().await;
        self.shared.numbers.settle(self.writes.numbers.drain(..));
    }

    async fn answer_writes(&mut self) {
        let told = self.writes.settle().await;
        let is_done = |outcome: &Written| {
            outcome.as_ref().is_ok_and(|answers| answers.iter().all(|of| of.as_ref().is_some_and(|of| !is_locked(of))))
        };
        if told.iter().all(|(_, outcome)| is_done(outcome)) {
            let answers = told.into_iter().flat_map(|(_, outcome)| outcome.into_iter().flatten());
            answers.flatten().for_each(|answer| self.out.extend_from_slice(&answer));
            return;
        }
        // One by one.
        let (mut all, mut last) = (Vec::new(), Vec::new());
        for (Batch { group, slots, entries, .. }, outcome) in told {
            let mut answers = outcome.map(Vec::into_iter);
            for (slot, entry) in slots.into_iter().zip(entries.iter()) {
                let told = answers.as_mut().map(|answers| answers.next().flatten()).map_err(|error| *error);
                all.push((slot, group, entry.to_vec(), told));
            }
        }
        let is_refused = |told: &Result<Option<Vec<u8>>, ProposeError>| match told {
            Ok(answer) => answer.as_deref().is_some_and(is_locked),
            Err(error) => matches!(
                error,
                ProposeError::Rejected(Rejection::NotLeader { .. }) | ProposeError::Superseded | ProposeError::Unknown
            ),
        };
        // If later ones of the same group were executed here, the earlier ones would come after them.
        let (mut executed, mut perhaps) = (BTreeSet::new(), BTreeSet::new());
        for (_, group, _, told) in all.iter().rev() {
            let is_unknown = *told == Err(ProposeError::Unknown);
            last.push(!executed.contains(group) && (is_unknown || !perhaps.contains(group)));
            if is_unknown {
                perhaps.insert(*group);
            } else if !is_refused(told) {
                executed.insert(*group);
            }
        }
        let mut failed = BTreeMap::new();
        for (slot, group, entry, told) in all {
            let is_last = last.pop().expect("there is one for each");
            match told {
                Ok(Some(answer)) if !is_locked(&answer) => self.out.extend_from_slice(&answer),
                Ok(None) => self.reply(&Reply::Error("ERR it was done, but its reply is lost".into())),
                // One that waited in vain is enough.
                told if is_last && failed.contains_key(&group) => {
                    let is_unknown = told == Err(ProposeError::Unknown);
                    let error: &String = &failed[&group];
                    self.reply(&Reply::Error(if is_unknown { unknown(error) } else { error.clone() }));
                }
                told if is_last && self.is_tried_again(told.as_ref().err()) => {
                    let again = move |client: &mut Self| {
                        client.others.execute_after(&client.shared, slot, group, &entry, told.as_ref().err())
                    };
                    match self.aside(again).await {
                        Ok(answer) => self.out.extend_from_slice(&answer),
                        Err(error) => {
                            self.reply(&Reply::Error(error.clone()));
                            if !error.starts_with("MOVED") {
                                failed.insert(group, error);
                            }
                        }
                    }
                }
                Ok(_) => self.reply(&Reply::Error(
                    "TRYAGAIN a transaction has locked the key, and later commands have taken effect".into(),
                )),
                Err(error) => self.reply(&self.refusal(slot, error)),
            }
        }
    }

    /// Whether an entry that was refused with this error, or because a key is locked, is given to whoever leads, or will lead in a
    /// moment.
    fn is_tried_again(&self, error: Option<&ProposeError>) -> bool {
        match error {
            Some(ProposeError::Rejected(Rejection::NotLeader { leader: Some(_) })) => self.shared.settings.forwards,
            Some(
                ProposeError::Rejected(Rejection::NotLeader { leader: None })
                | ProposeError::Superseded
                | ProposeError::Unknown,
            )
            | None => true,
            _ => false,
        }
    }

    /// Answers reads. Their replies are made a few at a time, as each may be long.
    async fn settle_reads(&mut self, stream: &mut impl Stream) {
        let mut reads = std::mem::take(&mut self.reads);
        let protocol = self.protocol;
        let mut since = Instant::now();
        while !reads.is_empty() {
            let count = reads.len();
            let told = if self.takes_stale || count >= ENOUGH {
                let now_ms = self.shared.clock.now_ms();
                let read = move |machine: &Machine| reads::execute(machine, now_ms, vec![(reads, protocol)]).remove(0);
                self.shared.handle.query(self.reads_from, self.consistency(), READ_PATIENCE, read).await
            } else {
                self.shared.gather.read(self.reads_from, reads, protocol).await
            };
            match told {
                Ok((answers, rest)) => {
                    self.out.extend_from_slice(&answers);
                    reads = rest;
                    if reads.len() < count {
                        since = Instant::now();
                    } else if since.elapsed() < READ_PATIENCE {
                        self.shared.waits.sleep(LOCKED_PAUSE).await;
                    } else {
                        reads.skip(1);
                        self.reply(&Reply::Error("TRYAGAIN a transaction has locked the key".into()));
                    }
                    if self.out.len() > OUT_BYTES_MAX && self.send(stream).await.is_err() {
                        self.ends = true;
                        return;
                    }
                }
                Err(error) => {
                    return (0..count).for_each(|_| self.reply(&Reply::Error(format!("CLUSTERDOWN {error}"))));
                }
            }
        }
    }

    /// Why something was not written.
    pub(super) fn refusal(&self, slot: u16, error: ProposeError) -> Reply {
        let text = match error {
            ProposeError::Rejected(Rejection::NotLeader { leader }) => {
                match leader.and_then(|leader| self.shared.settings.nodes.get(&leader)) {
                    Some(address) => format!("MOVED {slot} {address}"),
                    None => "CLUSTERDOWN no node leads the key's group now".into(),
                }
            }
            ProposeError::Rejected(Rejection::TooLarge) => "ERR the command is too long".into(),
            ProposeError::Rejected(Rejection::UnknownGroup | Rejection::GroupDropped) => format!(
                "CLUSTERDOWN this node lacks group {}, which has the key: if it was dropped, its keys are lost",
                self.shared.group_of(slot)
            ),
            ProposeError::Rejected(why) => format!("TRYAGAIN {why}"),
            ProposeError::Superseded => "TRYAGAIN the leader has changed: the command has no effect".into(),
            error => format!("ERR {error}"),
        };
        Reply::Error(text)
    }
}
