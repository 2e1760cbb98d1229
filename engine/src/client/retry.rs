//! Retry loops, blocking and async: repeat a call until it succeeds, fails permanently or times out.

use std::time::{Duration, Instant};

use super::ClientError;
use crate::api::outcome::GroupId;

/// The default delay between attempts.
pub(super) const PAUSE: Duration = Duration::from_millis(50);
/// How long an attempt may outlast its deadline, so that the node has time to report the outcome.
pub(super) const GRACE: Duration = Duration::from_millis(500);

/// Why an attempt failed. `?` converts an error to `Final`.
#[derive(Debug)]
pub(super) enum Failure<E = ClientError> {
    /// A retry would fail too, or is not safe.
    Final(E),
    /// A retry may succeed after the delay. If the deadline passes first, the call fails with this error.
    Transient(E, Duration),
}

impl<E> From<E> for Failure<E> {
    fn from(error: E) -> Self {
        Self::Final(error)
    }
}

impl<E> Failure<E> {
    pub(super) fn transient(error: E) -> Self {
        Self::Transient(error, PAUSE)
    }
}

impl Failure {
    /// The leader of a group has not been reached yet.
    pub(super) fn no_leader(group: GroupId, obstacle: impl ToString, pause: Duration) -> Self {
        Self::Transient(ClientError::NoLeader { group, waited: Duration::ZERO, last: obstacle.to_string() }, pause)
    }
}

/// A call's deadline. Not an `Instant`, which a very long timeout would overflow.
#[derive(Clone, Copy)]
pub(super) struct Deadline {
    start: Instant,
    timeout: Duration,
}

impl Deadline {
    pub(super) fn after(timeout: Duration) -> Self {
        Self { start: Instant::now(), timeout }
    }

    pub(super) fn never() -> Self {
        Self::after(Duration::MAX)
    }

    pub(super) fn left(self) -> Duration {
        self.timeout.saturating_sub(self.start.elapsed())
    }

    /// The time left for I/O, which includes the grace period.
    pub(super) fn left_for_io(self) -> Duration {
        self.timeout.saturating_add(GRACE).saturating_sub(self.start.elapsed())
    }

    /// Shortens the timeout for reaching one node, so that a frozen node leaves time to try another.
    pub(super) fn share(self, timeout: Duration) -> Duration {
        timeout.min(self.left_for_io() / 2)
    }

    pub(super) fn begun_before(self, time: Duration) -> Self {
        Self { start: self.start.checked_sub(time).unwrap_or(self.start), ..self }
    }

    pub(super) fn extended(self, time: Duration) -> Self {
        Self { timeout: self.timeout.saturating_add(time), ..self }
    }

    pub(super) fn restarted(self) -> Self {
        Self::after(self.timeout)
    }

    pub(super) fn has_passed(self) -> bool {
        self.left().is_zero()
    }

    /// Makes at least one attempt, and passes each the remaining time.
    pub(super) fn retry<T>(self, mut attempt: impl FnMut(Duration) -> Result<T, Failure>) -> Result<T, ClientError> {
        loop {
            let (mut error, pause) = match attempt(self.left()) {
                Ok(value) => return Ok(value),
                Err(Failure::Final(error)) => return Err(error),
                Err(Failure::Transient(error, pause)) => (error, pause),
            };
            std::thread::sleep(pause.min(self.left()));
            if self.has_passed() {
                if let ClientError::NoLeader { waited, .. } = &mut error {
                    *waited = self.start.elapsed();
                }
                return Err(error);
            }
        }
    }

    /// Repeats a request to one node while the group migrates between that node's shards.
    pub(super) fn retry_during_migration<T>(
        self,
        mut attempt: impl FnMut(Duration) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        self.retry(|left| match attempt(left) {
            Err(error) if error.is_migrating() => Err(Failure::transient(error)),
            outcome => Ok(outcome?),
        })
    }

    /// Like [`Deadline::retry`], but cancels an overdue attempt. Fails with `timed_out` if no attempt has finished.
    pub(super) async fn retry_async<T, E, F: Future<Output = Result<T, Failure<E>>>>(
        self,
        attempt: impl Fn() -> F,
        timed_out: impl FnOnce() -> E,
    ) -> Result<T, E> {
        let mut last = None;
        while let Ok(outcome) = tokio::time::timeout(self.left().saturating_add(GRACE), attempt()).await {
            let (error, pause) = match outcome {
                Ok(value) => return Ok(value),
                Err(Failure::Final(error)) => return Err(error),
                Err(Failure::Transient(error, pause)) => (error, pause),
            };
            last = Some(error);
            tokio::time::sleep(pause.min(self.left())).await;
            if self.has_passed() {
                break;
            }
        }
        Err(last.unwrap_or_else(timed_out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_transient_failures_are_repeated_and_only_in_time() {
        let run = |timeout, failures: Vec<Failure>| {
            let mut failures = failures.into_iter();
            let outcome = Deadline::after(timeout).retry(|_| failures.next().map_or(Ok(()), Err));
            (outcome.map_err(|error| error.to_string()), failures.len())
        };
        let transient = |text: &str| Failure::Transient(ClientError::Failed(text.into()), Duration::ZERO);
        assert_eq!(run(Duration::MAX, vec![transient("a"), transient("b")]), (Ok(()), 0));
        let failures = vec![transient("a"), ClientError::Failed("b".into()).into(), transient("c")];
        assert_eq!(run(Duration::MAX, failures), (Err("b".into()), 1));
        assert_eq!(run(Duration::ZERO, vec![transient("a"), transient("b")]), (Err("a".into()), 1));
    }
}
