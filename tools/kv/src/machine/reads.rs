//! Batches of read-only commands, executed on a group's shard.

use serde::{Deserialize, Serialize};

use super::{LOCKED, Machine, PREFETCHED};
use crate::resp::Error;
use crate::resp::reply::{Protocol, Reply};
use crate::resp::strings::{join, joined_len, split};
use crate::store::AsOf;

/// Once the replies exceed this size, the remaining reads are deferred until those replies are sent.
const OUT_BYTES_MAX: usize = 1 << 20;

/// The error for a linearizable read that is [ahead of the log](AsOf::is_ahead_of_log).
pub(crate) const EXPIRY_NOT_LOGGED: Error =
    Error::new("TRYAGAIN a key has expired, but its group cannot log that now: see `synod status`");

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

    /// The commands after the first `count`.
    pub(crate) fn after(&self, count: usize) -> Self {
        let bytes: usize = split(&self.joined).take(count).map(|command| 4 + command.len()).sum();
        Self { joined: self.joined[bytes..].to_vec(), len: self.len - count }
    }
}

/// Executes the reads of several clients, and returns each client's replies and remaining reads. A client stops at a
/// locked key, or, after at least one reply, when the total exceeds [`OUT_BYTES_MAX`].
pub(crate) fn execute(
    machine: &Machine,
    now_ms: u64,
    is_stale: bool,
    clients: &[(Reads, Protocol)],
) -> AsOf<Vec<(Vec<u8>, Reads)>> {
    let commands: Vec<&[u8]> = clients.iter().flat_map(|(reads, _)| split(&reads.joined)).collect();
    let mut first = 0;
    let mut fetched = 0;
    let mut bytes = 0;
    let mut is_ahead_of_log = false;
    let mut replies = Vec::with_capacity(clients.len());
    let mut argv = Vec::new();
    let mut out = Vec::new();
    for (reads, protocol) in clients {
        let mut done = 0;
        while done < reads.len && (done == 0 || bytes + out.len() <= OUT_BYTES_MAX) {
            let at = first + done;
            if at >= fetched {
                machine.prefetch(commands[at..].iter().copied());
                fetched = at + PREFETCHED;
            }
            argv.clear();
            argv.extend(split(commands[at]));
            let read = machine.as_of(now_ms, |machine| machine.read_command(&argv));
            match read.value {
                Reply::Error(text) if text == LOCKED => break,
                _ if read.is_ahead_of_log && !is_stale => {
                    is_ahead_of_log = true;
                    Reply::from(EXPIRY_NOT_LOGGED).write(*protocol, &mut out);
                }
                reply => reply.write(*protocol, &mut out),
            }
            done += 1;
        }
        first += reads.len;
        bytes += out.len();
        // The next client's replies probably have a similar size.
        let next = Vec::with_capacity(out.len().min(4096));
        replies.push((std::mem::replace(&mut out, next), reads.after(done)));
    }
    AsOf { value: replies, is_ahead_of_log }
}
