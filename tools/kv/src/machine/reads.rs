//! Batches of read-only commands, executed on a group's shard.

use serde::{Deserialize, Serialize};

use super::{LOCKED, Machine, PREFETCHED};
use crate::resp::reply::{Protocol, Reply};
use crate::resp::strings::{join, joined_len, split};

/// Once the replies exceed this size, the remaining reads are deferred until those replies are sent.
const OUT_BYTES_MAX: usize = 1 << 20;

/// Commands packed into one buffer, because freeing many allocations on another thread is expensive.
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

    pub(crate) fn push(&mut self, argv: &[&[u8]]) {
        let bytes = joined_len(argv);
        self.joined.reserve(4 + bytes);
        self.joined.extend_from_slice(&(bytes as u32).to_le_bytes());
        join(argv, &mut self.joined);
        self.len += 1;
    }

    /// Checks `len` against the buffer, for a value received from another node.
    pub(crate) fn is_complete(&self) -> bool {
        split(&self.joined).count() == self.len
    }

    /// Removes the first `count` commands.
    pub(crate) fn skip(&mut self, count: usize) {
        let bytes: usize = split(&self.joined).take(count).map(|command| 4 + command.len()).sum();
        self.joined.drain(..bytes);
        self.len -= count;
    }
}

/// Executes the reads of several clients, and returns each client's replies and remaining reads. A client stops at a
/// locked key, or, after at least one reply, when the total exceeds [`OUT_BYTES_MAX`].
pub(crate) fn execute(machine: &Machine, now_ms: u64, clients: Vec<(Reads, Protocol)>) -> Vec<(Vec<u8>, Reads)> {
    let commands: Vec<&[u8]> = clients.iter().flat_map(|(reads, _)| split(&reads.joined)).collect();
    let mut first = 0;
    let mut fetched = 0;
    let mut bytes = 0;
    let mut replies = Vec::with_capacity(clients.len());
    let mut argv = Vec::new();
    let mut out = Vec::new();
    for (reads, protocol) in &clients {
        let mut done = 0;
        while done < reads.len && (done == 0 || bytes + out.len() <= OUT_BYTES_MAX) {
            let at = first + done;
            if at >= fetched {
                machine.prefetch(commands[at..].iter().copied());
                fetched = at + PREFETCHED;
            }
            argv.clear();
            argv.extend(split(commands[at]));
            match machine.read_at(&argv, now_ms) {
                Reply::Error(text) if text == LOCKED => break,
                reply => reply.write(*protocol, &mut out),
            }
            done += 1;
        }
        first += reads.len;
        bytes += out.len();
        // The next client's replies probably have a similar size.
        let next = Vec::with_capacity(out.len().min(4096));
        replies.push((std::mem::replace(&mut out, next), done));
    }
    let rest = |((mut reads, _), (out, done)): ((Reads, Protocol), _)| {
        reads.skip(done);
        (out, reads)
    };
    clients.into_iter().zip(replies).map(rest).collect()
}
