//! Repeats a call until it succeeds, fails permanently, or its time is up: one loop that blocks, and its async twin.

use std::time::{Duration, Instant};

use super::ClientError;
use crate::api::outcome::GroupId;

/// The usual pause between two attempts.
pub(super) const PAUSE: Duration = Duration::from_millis(50);
/// How long after its deadline an async attempt may end. Nodes are given the deadline, and then say what has become of a request.
pub(super) const GRACE: Duration = Duration::from_millis(500);

/// Why an attempt has failed. `?` makes an error final.
#[derive(Debug)]
pub(super) enum Failure<E = ClientError> {
    /// Another attempt would fail too, or is not safe.
    Final(E),
    /// Another attempt may succeed after the pause. The call fails with this error if the time is up first.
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

/// The time that a call has. A timeout may be longer than a clock can represent, so this is no `Instant`.
#[derive(Clone, Copy)]
pub(super) struct Deadline {
    start: Instant,
    timeout: Duration,
}

impl Deadline {
    pub(super) fn after(timeout: Duration) -> Self {
        Self { start: Instant::now(), timeout }
    }

    pub(super) fn left(self) -> Duration {
        self.timeout.saturating_sub(self.start.elapsed())
    }

    pub(super) fn has_passed(self) -> bool {
        self.left().is_zero()
    }

    /// Makes at least one attempt. Each is given the time that is left.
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

    /// Like [`Deadline::retry`], and cancels an attempt that is late. The error is `timed_out` if none has ended.
    pub(super) async fn retry_async<T, E, F: Future<Output = Result<T, Failure<E>>>>(
        self,
        attempt: impl Fn() -> F,
        timed_out: impl FnOnce() -> E,
    ) -> Result<T, E> {
        let mut last = None;
        while let Ok(outcome) = tokio::time::timeout(self.left().saturating_add(GRACE), attempt()).await {
            let pause;
            (last, pause) = match outcome {
                Ok(value) => return Ok(value),
                Err(Failure::Final(error)) => return Err(error),
                Err(Failure::Transient(error, pause)) => (Some(error), pause),
            };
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
