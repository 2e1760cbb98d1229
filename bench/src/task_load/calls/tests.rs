//! The account of the tasks' load through stalls, and the order of its calls.

use super::*;
use crate::account::arithmetic::{self, Driven};
use crate::conditions::Load;
use crate::messages::Sample;

struct Tasks {
    calls: Calls,
    /// The next entry of the schedule.
    number: u64,
    ready: Vec<CallId>,
    in_flight: Vec<CallId>,
}

impl Tasks {
    fn new(load: Load) -> Self {
        let plan = arithmetic::plan(load);
        let groups = Vec::from_iter(plan.groups_of(0));
        let mut calls = Calls::new(
            &plan,
            &groups,
            plan.payloads().unwrap(),
            arithmetic::scope(load),
            Order::RealTime { violations: 0 },
        );
        let ready = match load {
            Load::Closed { window } => calls.fill_windows(window, 0),
            Load::Open { .. } => Vec::new(),
        };
        Self { calls, number: 0, ready, in_flight: Vec::new() }
    }
}

impl Driven for Tasks {
    fn send(&mut self, now_ns: u64) {
        while let Some(schedule) = self.calls.schedule()
            && let Some(due_ns) = schedule.due_ns(self.number).filter(|due_ns| *due_ns <= now_ns)
        {
            self.ready.push(self.calls.add_scheduled(schedule.group_of(self.number) as usize, due_ns));
            self.number += 1;
        }
        self.in_flight.extend(self.ready.drain(..).filter(|id| self.calls.begin(*id, 0).is_some()));
    }

    fn commit(&mut self, now_ns: u64) {
        for id in self.in_flight.drain(..) {
            self.calls.complete(id, Completion::Committed.into(), now_ns);
            if self.calls.schedule().is_none() {
                self.ready.push(id);
            }
        }
    }

    fn close(mut self, now_ns: u64) -> Sample {
        let unknown: u64 = self.calls.outcomes().iter().map(|(_, outcomes)| outcomes.unknown_count()).sum();
        assert_eq!(unknown, self.in_flight.len() as u64, "an entry in flight may take effect");
        self.calls.close(now_ns).into()
    }
}

#[test]
fn stalls_count_as_arithmetic_says() {
    arithmetic::check_stalls(Tasks::new);
}

#[test]
fn an_entry_may_overtake_only_those_in_flight() {
    let Tasks { mut calls, ready, .. } = Tasks::new(Load::Closed { window: 2 });
    let (first, second) = (ready[0], ready[1]);
    let at = |index| Outcome { completion: Completion::Committed, index: Some(index) };
    assert!(calls.begin(first, 0).is_some() && calls.begin(second, 0).is_some());
    calls.complete(first, at(3), 0);
    calls.complete(second, at(1), 0);
    assert_eq!(calls.outcomes()[0].1.order(), Order::RealTime { violations: 0 });
    assert_eq!(calls.begin(second, 0).unwrap().number, 2);
    calls.complete(second, at(2), 0);
    assert_eq!(calls.outcomes()[0].1.order(), Order::RealTime { violations: 1 });
}
