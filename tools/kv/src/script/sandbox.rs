//! A private copy of some keys, on which commands run before their effects are proposed.
//!
//! Sans-IO. Invariant: if the [watched](Effects::watched) keys are unchanged, the recorded
//! [commands](Effects::commands) reproduce the sandbox's state, at any log index and time. So commands that depend on
//! randomness or on the time are recorded by their results.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use crate::command::blocking::{Pop, is_blocking};
use crate::command::{Command, Response};
use crate::machine::{Machine, Snapshot};
use crate::resp::Error;
use crate::resp::reply::Reply;
use crate::resp::strings::{Strings, joined_len, owned};
use crate::store::Store;

/// The maximum size of the recorded commands: they must fit into one entry.
const EFFECTS_BYTES_MAX: usize = 32 << 20;
/// The maximum growth of the keys' memory usage.
const GROWTH_BYTES_MAX: usize = 128 << 20;
/// The CPU time limit of the recorded commands. Applying them blocks each replica's shard for as long.
const APPLY_TIME_MAX: Duration = Duration::from_millis(250);

/// A conditional transaction that reproduces a sandbox's writes in the groups.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Effects {
    pub(crate) watched: Vec<(Vec<u8>, u64)>,
    pub(crate) commands: Vec<Strings>,
    /// Pairs of a channel and a message, to publish after the commit.
    pub(crate) messages: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Effects {
    /// The log entry, for effects whose keys are all in one group.
    pub(crate) fn entry(&self) -> Vec<u8> {
        let watched: Vec<(&[u8], u64)> = self.watched.iter().map(|(key, version)| (&key[..], *version)).collect();
        Machine::admitted_transaction(&self.commands, &watched)
    }
}

pub(crate) struct Sandbox {
    store: Store,
    /// A synthetic log index, greater than any real one.
    index: u64,
    /// The cluster time in microseconds, as of `clock_read_at`.
    clock_us: u64,
    clock_read_at: Instant,
    /// Each key's version in the snapshot, and whether a command has used the key.
    keys: BTreeMap<Vec<u8>, (u64, bool)>,
    commands: Vec<Strings>,
    messages: Vec<(Vec<u8>, Vec<u8>)>,
    /// Deadlines are recorded last: if one passed before the entry is applied, later commands would miss their key.
    has_deadlines: bool,
    bytes_at_first: usize,
    effects_bytes: usize,
    apply_time: Duration,
    apply_time_max: Duration,
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

impl Sandbox {
    pub(crate) fn new(snapshots: Vec<Snapshot>, clock_us: u64, seed: u64) -> Self {
        let mut store = Store::default();
        let mut keys = BTreeMap::new();
        let mut now_ms = clock_us / 1000;
        for snapshot in snapshots {
            now_ms = now_ms.max(snapshot.now_ms);
            store.is_full |= snapshot.is_full;
            for (key, item) in snapshot.items {
                let version = item.as_ref().map_or(0, |item| item.version);
                store.put(&key, item);
                keys.insert(key, (version, false));
            }
        }
        // The keys were alive when the snapshots were asked for. Only the log expires keys, so stop before a deadline
        // that has passed since.
        store.advance(now_ms.min(store.next_deadline_ms().map_or(u64::MAX, |deadline_ms| deadline_ms - 1)));
        store.has_exact_versions = true;
        Self {
            bytes_at_first: store.bytes(),
            store,
            index: 1 << 63 | seed >> 2,
            clock_us,
            clock_read_at: Instant::now(),
            keys,
            commands: Vec::new(),
            messages: Vec::new(),
            has_deadlines: false,
            effects_bytes: 0,
            apply_time: Duration::ZERO,
            apply_time_max: APPLY_TIME_MAX,
        }
    }

    /// Unix time in microseconds.
    pub(crate) fn time_us(&self) -> u64 {
        self.clock_us + self.clock_read_at.elapsed().as_micros() as u64
    }

    /// Keeps test results independent of the speed of the build and the host.
    #[cfg(test)]
    pub(crate) fn lift_time_limit(&mut self) {
        self.apply_time_max = Duration::MAX;
    }

    pub(crate) fn next_random(&self) -> u64 {
        self.store.next_random() ^ self.index
    }

    /// Adds the key to the read set, and returns its version in the snapshot.
    pub(crate) fn watch(&mut self, key: &[u8]) -> u64 {
        let (version, is_used) = self.keys.get_mut(key).expect("commands use only keys of the snapshot");
        *is_used = true;
        *version
    }

    pub(crate) fn effects_bytes(&self) -> usize {
        self.effects_bytes
    }

    /// Fails, with the reason, if the writes so far exceed a limit.
    pub(crate) fn check(&self) -> Result<(), String> {
        if self.effects_bytes > EFFECTS_BYTES_MAX {
            return Err(format!("the script's writes have more than {} MiB", EFFECTS_BYTES_MAX >> 20));
        }
        if self.store.bytes() > self.bytes_at_first + GROWTH_BYTES_MAX {
            return Err(format!("the script's keys grow by more than {} MiB", GROWTH_BYTES_MAX >> 20));
        }
        if self.apply_time > self.apply_time_max {
            return Err(format!("the script's writes would stop the group for more than {:?}", self.apply_time_max));
        }
        Ok(())
    }

    /// Executes a command on keys of the snapshot.
    pub(crate) fn execute(&mut self, command: &Command, argv: &[&[u8]]) -> Response {
        let keys = command.keys_of(argv);
        for key in &keys {
            self.watch(key);
        }
        self.index += 1;
        self.store.begin(self.index);
        if command.is_publish() {
            self.effects_bytes += joined_len(argv);
            self.messages.push((argv[1].to_vec(), argv[2].to_vec()));
        }
        if !command.writes() {
            return command.execute(&mut self.store, &argv[1..]);
        }
        let versions = |store: &Store| keys.iter().map(|key| store.version(key)).collect::<Vec<_>>();
        let before = versions(&self.store);
        let begin = cpu_time();
        let reply = command.execute(&mut self.store, &argv[1..])?;
        // A write without key arguments may change any key.
        if keys.is_empty() || versions(&self.store) != before {
            self.apply_time += cpu_time().saturating_sub(begin);
            self.record(command, argv, &reply);
        }
        Ok(reply)
    }

    fn record(&mut self, command: &Command, argv: &[&[u8]], reply: &Reply) {
        let item = argv.get(1).and_then(|key| self.store.item(key));
        let recorded: Vec<&[u8]> = match (command.name, item) {
            ("set", _) if argv.len() == 3 => argv.to_vec(),
            ("set" | "setex" | "psetex" | "getex" | "expire" | "pexpire" | "expireat" | "pexpireat", None) => {
                vec![b"del", argv[1]]
            }
            ("set" | "setex" | "psetex", Some(item)) => {
                self.has_deadlines |= item.deadline_ms.is_some();
                vec![b"set", argv[1], item.text().expect("the key was just set")]
            }
            ("getex" | "expire" | "pexpire" | "expireat" | "pexpireat", _) => {
                self.has_deadlines = true;
                return;
            }
            ("spop", _) => {
                let popped = if let Reply::Set(members) = reply { &members[..] } else { std::slice::from_ref(reply) };
                let members = popped.iter().filter_map(|member| match member {
                    Reply::Bytes(name) => Some(&name[..]),
                    _ => None,
                });
                [b"srem", argv[1]].into_iter().chain(members).collect()
            }
            _ if is_blocking(command) => {
                let pop = Pop::parse(command.name, &argv[1..]).expect("the command has succeeded");
                let named = if let Reply::List(parts) = reply { parts.first() } else { None };
                pop.argv_for(if let Some(Reply::Bytes(key)) = named { key } else { argv[1] })
            }
            _ => argv.to_vec(),
        };
        self.effects_bytes += joined_len(&recorded);
        self.commands.push(owned(&recorded));
    }

    /// Takes the commands recorded so far, which [`finish`](Self::finish) then omits.
    pub(crate) fn take_commands(&mut self) -> Vec<Strings> {
        std::mem::take(&mut self.commands)
    }

    /// Returns the effects. Also drops the snapshot's values, which a shard must copy on write while they are shared.
    pub(crate) fn finish(mut self) -> Effects {
        let mut written = BTreeSet::new();
        let mut watched = Vec::new();
        for (key, (version, _)) in self.keys.into_iter().filter(|(_, (_, is_used))| *is_used) {
            if self.has_deadlines && self.store.version(&key) != version {
                written.insert(key.clone());
            }
            watched.push((key, version));
        }
        for key in written {
            match self.store.item(&key).map(|item| item.deadline_ms) {
                Some(Some(ms)) => self.commands.push(vec![b"pexpireat".into(), key, ms.to_string().into_bytes()]),
                Some(None) => self.commands.push(vec![b"persist".into(), key]),
                None => {}
            }
        }
        Effects { watched, commands: self.commands, messages: self.messages }
    }
}

/// Parses the reply to an [`Effects`] entry. Returns false if a watched key had changed, so that nothing was written.
pub(crate) fn is_committed(response: &[u8]) -> Result<bool, Error> {
    match Reply::read(response) {
        Some((Reply::NoList, _)) => Ok(false),
        Some((Reply::List(replies), _)) => replies.into_iter().try_fold(true, |_, reply| match reply {
            Reply::Error(error) => Err(Error(error.into())),
            _ => Ok(true),
        }),
        // A retried entry whose replies were too large to cache.
        _ => Ok(true),
    }
}
