//! Repeats a log call until it has a result, fails permanently or times out.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use super::Link;
use super::pipeline::{no_response, obstacle_and_pause};
use crate::api::batch::Entries;
use crate::api::binding::Binding;
use crate::api::log::LogError;
use crate::client::flow::ATTEMPT_TIMEOUT;
use crate::client::milliseconds;
use crate::client::retry::{Deadline, Failure, GRACE};
use crate::codec::wire::log_calls::{LogCall, LogOutcome, Operation};

/// The attempts of one call. They need a tokio runtime, and do not own it.
pub(in crate::client) struct Attempts {
    link: Arc<dyn Link>,
    operation: Operation,
    entries: Arc<Entries>,
    binding: Binding,
    in_doubt: AtomicU32,
}

impl Attempts {
    pub(in crate::client) fn new(link: Arc<dyn Link>, operation: Operation, entries: Arc<Entries>) -> Self {
        Self { link, operation, entries, binding: Binding::default(), in_doubt: AtomicU32::new(0) }
    }

    pub(super) fn with_binding(self, binding: Binding) -> Self {
        Self { binding, ..self }
    }

    /// Whether an attempt may have taken effect, or still may.
    pub(super) fn are_in_doubt(&self) -> bool {
        self.in_doubt.load(Ordering::Relaxed) > 0
    }

    pub(in crate::client) async fn run<T>(
        &self,
        deadline: Deadline,
        result_in: fn(&LogOutcome) -> Option<T>,
    ) -> Result<T, LogError> {
        let attempt = || async {
            let wait_ms = milliseconds(deadline.left().min(ATTEMPT_TIMEOUT));
            let call = LogCall { uid: self.binding.uid(), wait_ms, operation: self.operation };
            // The attempt counts as in doubt before it is sent, so the count stays true if it is cancelled.
            let open = self.in_doubt.fetch_add(1, Ordering::Relaxed) + 1;
            let limit = Duration::from_nanos(call.wait_ns()) + GRACE;
            let outcome = tokio::time::timeout(limit, self.link.call(call, Arc::clone(&self.entries))).await;
            let outcome = outcome.unwrap_or(LogOutcome::Unknown);
            self.in_doubt.store(outcome.attempts_in_doubt(open), Ordering::Relaxed);
            result_in(&outcome).ok_or_else(|| match outcome {
                LogOutcome::Failed(error) | LogOutcome::Rejected(error) => Failure::Final(error),
                outcome => {
                    let (obstacle, pause) = obstacle_and_pause(outcome);
                    Failure::Transient(obstacle, pause)
                }
            })
        };
        deadline.retry_async(attempt, no_response).await
    }
}
