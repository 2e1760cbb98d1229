//! The thread pool on which state machines may block, shared by all shards of a node.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, unbounded};

use super::mailbox::{Mail, MailSender};
use super::panic_text;
use crate::shard::driver::Job;

pub(super) const APPLY_THREADS_MAX: usize = 1024;

/// The job queue; each job carries its shard's number. Unbounded, since a group has at most one job at a time.
pub(crate) type JobSender = Sender<(usize, Job)>;

pub(super) struct ApplyThreads {
    jobs: JobSender,
    /// Each thread, with the group whose job it is running, or 0.
    threads: Vec<(JoinHandle<()>, Arc<AtomicU64>)>,
}

impl ApplyThreads {
    pub(super) fn start(count: usize, senders: &[MailSender]) -> Self {
        let (jobs, receiver) = unbounded();
        let thread = |number| {
            let receiver = receiver.clone();
            let senders = senders.to_vec();
            let group = Arc::new(AtomicU64::new(0));
            let shown = Arc::clone(&group);
            (super::spawn(&format!("synod-apply-{number}"), move || work(&receiver, &senders, &shown)), group)
        };
        Self { jobs, threads: (0..count).map(thread).collect() }
    }

    pub(super) fn sender(&self) -> JobSender {
        self.jobs.clone()
    }

    /// Waits for running jobs, so that their state machines are dropped. The shards must have stopped.
    pub(super) fn stop(self, deadline: Instant) {
        drop(self.jobs);
        for (thread, group) in self.threads {
            while !thread.is_finished() && Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(1));
            }
            if !thread.is_finished() {
                let group = group.load(Ordering::Relaxed);
                tracing::error!(
                    group,
                    "a state machine has not returned: the node stops without waiting for its thread"
                );
            }
        }
    }
}

fn work(jobs: &Receiver<(usize, Job)>, senders: &[MailSender], shown: &AtomicU64) {
    for (shard, job) in jobs.iter().filter(|(shard, _)| !senders[*shard].is_closed()) {
        let group = job.group();
        shown.store(group, Ordering::Relaxed);
        // After a panic the state machine is dropped, and the shard stops.
        senders[shard].send_wait(match catch_unwind(AssertUnwindSafe(|| job.run())) {
            Ok(done) => Mail::JobDone(Box::new(done)),
            Err(panic) => Mail::Failed(format!("the state machine of group {group} panicked: {}", panic_text(&*panic))),
        });
        shown.store(0, Ordering::Relaxed);
    }
}
