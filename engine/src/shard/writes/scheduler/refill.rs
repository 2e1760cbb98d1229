//! Briefly delays the next batch so that callers who just got a response can join it.
//!
//! Closed-loop callers, on other threads or over TCP, propose again one by one. If the first one started a round, the
//! rest would wait for the next, and from then on each round would carry only half of them. So the shard waits for them,
//! for at most half the latency of their last proposals. Waits that time out back off exponentially.
//!
//! Invariant: a wait is bounded by [`WAIT_NS_MAX`] and [`CALLERS_MAX`], and a lone caller never starts one.

/// This many callers are enough to amortize a WAL frame.
const CALLERS_MAX: u32 = 512;
const WAIT_NS_MAX: u64 = 1_000_000;
/// The most batching delays to skip after one has timed out.
const BACKOFF_MAX: u32 = 255;

#[derive(Default, Debug)]
pub(super) struct Refill {
    /// The number of callers that have not proposed again, and the deadline for them.
    missing: u32,
    until_ns: u64,
    /// The number of batching delays to skip after the next timeout, and the number still to skip.
    backoff: u32,
    skips: u32,
}

/// A batching delay: its deadline, and the number of proposals that would end it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Wait {
    pub(super) until_ns: u64,
    pub(super) missing: u32,
}

impl Refill {
    /// Records that `callers` got responses in this turn, the last with a latency of `took_ns`.
    pub(super) fn on_responses(&mut self, callers: u32, took_ns: u64, now_ns: u64) {
        if self.missing > 0 {
            self.missing = (self.missing + callers).min(CALLERS_MAX);
        } else if callers > 1 && self.skips > 0 {
            self.skips -= 1;
        } else if callers > 1 {
            self.missing = callers.min(CALLERS_MAX);
            self.until_ns = now_ns + (took_ns / 2).min(WAIT_NS_MAX);
        }
    }

    pub(super) fn on_proposals(&mut self, calls: u32) {
        let ends_wait = self.missing > 0 && calls >= self.missing;
        if ends_wait {
            self.backoff /= 2;
        }
        self.missing = self.missing.saturating_sub(calls);
    }

    /// Ends a batching delay that has timed out. Called after the event loop turn's proposals.
    pub(super) fn expire(&mut self, now_ns: u64) {
        debug_assert!(self.missing <= CALLERS_MAX && self.skips <= BACKOFF_MAX);
        if self.missing > 0 && now_ns >= self.until_ns {
            self.missing = 0;
            self.skips = self.backoff;
            self.backoff = (2 * self.backoff + 1).min(BACKOFF_MAX);
        }
    }

    /// The current batching delay.
    pub(super) fn wait(&self, now_ns: u64) -> Option<Wait> {
        if self.missing == 0 || now_ns >= self.until_ns {
            return None;
        }
        Some(Wait { until_ns: self.until_ns, missing: self.missing })
    }
}

#[cfg(test)]
mod tests {
    use super::super::{FRAME_WORTH_BYTES, Scheduler};
    use super::*;
    use crate::api::outcome::Committed;
    use crate::shard::context::request_address::RequestAddress;
    use crate::shard::tests::started_with;
    use crate::shard::writes::batches::{ProposalReply, ProposalRun};
    use crate::shard::writes::proposals::Completion;

    /// The number of rounds, out of 1,000, in which the batch waits if `returning` of 8 callers propose again in time.
    fn waits(returning: u32) -> usize {
        let mut refill = Refill::default();
        let round = |now_ns: &u64| {
            refill.on_responses(8, 400, *now_ns);
            let wait = refill.wait(*now_ns);
            assert!(wait.is_none_or(|wait| wait == Wait { until_ns: now_ns + 200, missing: 8 }));
            (0..returning).for_each(|_| refill.on_proposals(1));
            assert_eq!(refill.wait(now_ns + 199).is_some(), wait.is_some() && returning < 8);
            refill.expire(now_ns + 200);
            wait.is_some()
        };
        (1..=1000).map(|round| round * 1000).filter(round).count()
    }

    #[test]
    fn callers_are_waited_for_only_while_they_come_back() {
        assert_eq!([waits(8), waits(7)], [1000, 11]);
    }

    #[test]
    fn requests_over_tcp_are_waited_for() {
        let mut shard = started_with(1);
        shard.cx.now_ns += 1000;
        let (group, committed) = (shard.groups.find(1).unwrap(), Committed { slot: 1, first_index: 1, count: 1 });
        for request in 0..3 {
            let reply = ProposalReply::Client(RequestAddress { connection: 100, request });
            let run = ProposalRun { reply, tag: 0, count: 1, submitted_ns: 0, handle: None };
            shard.writes.proposals.completions.push(Completion { run, idx: group, outcome: Ok(committed) });
        }
        shard.deliver_completions();
        assert_eq!(shard.writes.scheduler.awaited_proposals(shard.cx.now_ns), 3);
    }

    #[test]
    fn a_large_batch_does_not_wait() {
        let mut scheduler = Scheduler::default();
        scheduler.on_responses(8, 400, 1000);
        assert_eq!(
            [FRAME_WORTH_BYTES - 1, FRAME_WORTH_BYTES].map(|bytes| scheduler.delays_proposals(bytes, 1000)),
            [Some(1200), None]
        );
    }

    #[test]
    fn a_lone_caller_is_never_waited_for() {
        let mut refill = Refill::default();
        refill.on_responses(1, 400, 1000);
        assert_eq!(refill.wait(1000), None);
    }
}
