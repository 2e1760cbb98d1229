//! io_uring and glommio.

use std::time::Duration;

use glommio::{LocalExecutor, LocalExecutorBuilder, Placement};
use rustix::process::{Resource, getrlimit};
use synod_wal::disk::{Disk, DiskConfig, UringDisk};
use synod_wal::ops::DiskError;

/// Whether this build includes the io_uring driver.
pub(crate) const IS_BUILT: bool = true;
/// The locked-memory limit that glommio needs to start an executor.
const LOCKED_KIB_MIN: u64 = 512;
/// An estimate for a shard's five rings and glommio's buffers.
const SHARD_RINGS_KIB: u64 = 384;
const RAISE_LIMIT: &str = "raise the limit (`ulimit -l`, or LimitMEMLOCK= of a service)";

/// Checks that the system allows io_uring, because glommio would panic or give a vague error. The error includes the
/// remedy.
pub(crate) fn probe() -> Result<(), String> {
    match getrlimit(Resource::Memlock).current.map(|bytes| bytes >> 10) {
        Some(kib) if kib < LOCKED_KIB_MIN => Err(format!(
            "only {kib} KiB of memory may be locked, and io_uring needs {LOCKED_KIB_MIN} KiB: {RAISE_LIMIT}"
        )),
        _ => UringDisk::probe(),
    }
}

/// Checks that the rings of `shards` shards fit. Some kernels count rings as locked memory, and only a trial shows
/// which.
pub(crate) fn probe_memory(shards: usize) -> Result<(), String> {
    let kib = shards as u64 * SHARD_RINGS_KIB;
    // Skip the trial if possible: closed rings stay accounted for a while, and would crowd out the real ones.
    let fits = getrlimit(Resource::Memlock).current.is_none_or(|bytes| kib <= bytes >> 10);
    if fits { Ok(()) } else { UringDisk::probe_memory(kib) }
}

pub(crate) fn open_disk(config: DiskConfig, blocks_alone: Option<bool>) -> Result<Box<dyn Disk>, DiskError> {
    Ok(Box::new(UringDisk::new(config)?.blocking_alone(blocks_alone)))
}

/// The executor that hosts a shard's loop, and the tasks that embedders start there.
pub(crate) struct Executor(LocalExecutor);

impl Executor {
    pub(crate) fn new() -> Result<Self, String> {
        LocalExecutorBuilder::new(Placement::Unbound)
            // The WAL has its own ring, so glommio needs little I/O memory.
            .io_memory(64 << 10)
            .ring_depth(128)
            .preempt_timer(Duration::from_millis(10))
            .make()
            .map(Self)
            .map_err(|error| format!("the shard's executor cannot start: {error}"))
    }

    pub(crate) fn run<T>(&self, task: impl Future<Output = T>) -> T {
        self.0.run(task)
    }

    /// Yields to the other tasks of this thread's executor, and returns whether any have run.
    pub(crate) async fn run_other_tasks() -> bool {
        let executor = glommio::executor();
        // glommio updates its task count only when it leaves a queue: after a plain yield, this task's own runs would
        // accumulate.
        executor.yield_task_queue_now().await;
        executor.executor_stats().tasks_executed() > 1
    }
}
