//! The glommio executor.

use std::time::Duration;

use glommio::{LocalExecutor, LocalExecutorBuilder, Placement};

/// Whether this build includes glommio.
pub(crate) const IS_BUILT: bool = true;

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
