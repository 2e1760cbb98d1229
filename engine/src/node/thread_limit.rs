//! Checks at startup that the system allows all of a node's threads.
//!
//! The limit may come from `ulimit -u`, a cgroup or the kernel, and other processes count against it, so only a trial
//! shows it. Without the trial, a refusal would surface as a panic in whichever library starts the next thread.

use std::io;
use std::sync::RwLock;
use std::thread::{Builder, scope};

use crate::config::{Config, ConfigError};
use crate::platform::threads::with_signals_blocked;

pub(crate) const ADVICE: &str = "raise the limit (`ulimit -u`, TasksMax= of a service, or a container's pids limit)";
/// A shard's own thread, and those for its WAL's files, its superblock, its checkpoints, and glommio or the portable
/// driver's writes. The kernel's worker for the WAL's ring counts against the limit too.
const THREADS_PER_SHARD: usize = 6;
/// The listener, the monitoring server and the other helpers, and a few for handshakes.
const THREADS_PER_NODE: usize = 16;
const TRIAL_STACK_BYTES: usize = 256 << 10;

pub(super) fn check(config: &Config, peers: usize, apply_threads: usize) -> Result<(), ConfigError> {
    let needed = THREADS_PER_NODE + config.shards * THREADS_PER_SHARD + peers + apply_threads;
    let gate = RwLock::new(());
    scope(|scope| {
        let closed = gate.write();
        let mut threads = Vec::new();
        let mut trial: io::Result<()> = Ok(());
        for _ in 0..needed {
            let builder = Builder::new().name("synod-trial".into()).stack_size(TRIAL_STACK_BYTES);
            // Each thread waits at the gate, so that all count against the limit at once.
            match with_signals_blocked(|| builder.spawn_scoped(scope, || drop(gate.read()))) {
                Ok(thread) => threads.push(thread),
                Err(error) => {
                    trial = Err(error);
                    break;
                }
            }
        }
        let started = threads.len();
        drop(closed);
        // The scope alone would not wait until the threads have exited.
        for thread in threads {
            let _ = thread.join();
        }
        trial.map_err(|error| {
            ConfigError::Invalid(format!(
                "with `shards = {}` the node needs {needed} threads, but the system allows only {started} more \
                 ({error}): {ADVICE}, or lower `shards`",
                config.shards
            ))
        })
    })
}
