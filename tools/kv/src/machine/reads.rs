//! A client's commands that only read, on their way to a group's shard.

use serde::{Deserialize, Serialize};

use super::{LOCKED, Machine, PREFETCHED};
use crate::resp::reply::{Protocol, Reply};
use crate::resp::words::{join, joined_len, split};

/// After so many bytes of replies, the remaining reads wait until those are sent.
const OUT_BYTES_MAX: usize = 1 << 20;

/// Commands in one piece of memory: it is costly to free many on another thread.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Reads {
    joined: Vec<u8>,
    len: usize,
}

impl Reads {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn push(&mut self, words: &[&[u8]]) {
        let bytes = joined_len(words);
        self.joined.reserve(4 + bytes);
        self.joined.extend_from_slice(&(bytes as u32).to_le_bytes());
        join(words, &mut self.joined);
        self.len += 1;
    }

    /// Whether it has as many commands as it says, when it comes from another node.
    pub(crate) fn is_whole(&self) -> bool {
        split(&self.joined).count() == self.len
    }

    /// Removes the first commands.
    pub(crate) fn skip(&mut self, count: usize) {
        let bytes: usize = split(&self.joined).take(count).map(|command| 4 + command.len()).sum();
        self.joined.drain(..bytes);
        self.len -= count;
    }
}

/// Executes the reads of several clients. Each gets replies until one finds a locked key, or until all replies together are
/// long and it has one. Returns their replies, and the reads that are left.
pub(crate) fn execute(machine: &Machine, now_ms: u64, clients: Vec<(Reads, Protocol)>) -> Vec<(Vec<u8>, Reads)> {
    let commands: Vec<&[u8]> = clients.iter().flat_map(|(reads, _)| split(&reads.joined)).collect();
    let (mut first, mut fetched, mut bytes) = (0, 0, 0);
    let (mut replies, mut words, mut out) = (Vec::with_capacity(clients.len()), Vec::new(), Vec::new());
    for (reads, protocol) in &clients {
        let mut done = 0;
        while done < reads.len && (done == 0 || bytes + out.len() <= OUT_BYTES_MAX) {
            let at = first + done;
            if at >= fetched {
                machine.prefetch(commands[at..].iter().copied());
                fetched = at + PREFETCHED;
            }
            words.clear();
            words.extend(split(commands[at]));
            match machine.read_at(&words, now_ms) {
                Reply::Error(text) if text == LOCKED => break,
                reply => reply.write(*protocol, &mut out),
            }
            done += 1;
        }
        (first, bytes) = (first + reads.len, bytes + out.len());
        // The next client's replies are likely as long.
        let next = Vec::with_capacity(out.len().min(4096));
        replies.push((std::mem::replace(&mut out, next), done));
    }
    let rest = |((mut reads, _), (out, done)): ((Reads, Protocol), _)| {
        reads.skip(done);
        (out, reads)
    };
    clients.into_iter().zip(replies).map(rest).collect()
}
