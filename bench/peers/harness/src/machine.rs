//! The state machine, which verifies the entries on every replica, and completes the load's entries on the leader.

use std::os::fd::BorrowedFd;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::Flags;
use crate::load::{Load, Stamp};
use crate::replica::Event;
use crate::tasks::Tasks;

/// A summary of the applied entries, which must end up the same on all replicas.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Applied {
    pub(crate) entries: u64,
    /// The sum of the entries' due times, which does not depend on how the groups interleave.
    digest: u64,
}

/// The state machine of all groups of a replica.
pub struct Machine {
    flags: Flags,
    epoch: Instant,
    /// For each group, the sequence number of the next entry.
    expected: Vec<u64>,
    finished_groups: usize,
    applied: Applied,
    load: Option<Load>,
    tasks: Option<Tasks>,
}

impl Machine {
    pub(crate) fn new(flags: Flags) -> Self {
        let expected = vec![0; flags.groups as usize];
        Self {
            flags,
            epoch: Instant::now(),
            expected,
            finished_groups: 0,
            applied: Applied::default(),
            load: None,
            tasks: None,
        }
    }

    fn now_ns(&self) -> u64 {
        self.epoch.elapsed().as_nanos() as u64
    }

    /// Starts the load. Call this on the leader once it leads all groups.
    pub fn start_load(&mut self) {
        if self.flags.tasks {
            self.tasks = Some(Tasks::start(&self.flags, self.epoch));
        } else {
            self.load = Some(Load::new(&self.flags, self.now_ns()));
        }
    }

    /// Readable when tasks have entries for `take_due`.
    pub fn wakeup(&self) -> Option<BorrowedFd<'static>> {
        self.tasks.as_ref().map(|_| Tasks::wakeup())
    }

    /// Whether the load has been started.
    pub fn is_loaded(&self) -> bool {
        self.load.is_some() || self.tasks.is_some()
    }

    /// Whether the last entry of every group is applied here. The replica must keep serving the others.
    pub fn is_finished(&self) -> bool {
        self.finished_groups == self.expected.len()
    }

    /// The entries that must be proposed now, as one batch for each group that has any.
    pub fn take_due(&mut self) -> Vec<(usize, Vec<Bytes>)> {
        if let Some(tasks) = &mut self.tasks {
            return tasks.take_due();
        }
        let now_ns = self.now_ns();
        self.load.as_mut().map(|load| load.take_due(now_ns)).unwrap_or_default()
    }

    /// How long until `take_due` must be called again, unless entries are applied before. `None` is forever.
    pub fn idle_time(&self) -> Option<Duration> {
        self.load.as_ref()?.idle_ns(self.now_ns()).map(Duration::from_nanos)
    }

    /// Applies committed entries. Fails if one is lost, repeated, reordered, truncated or from another group.
    pub fn apply<E: AsRef<[u8]>>(&mut self, group: usize, entries: impl IntoIterator<Item = E>) -> Result<()> {
        let now_ns = self.now_ns();
        for entry in entries {
            let (entry, expected) = (entry.as_ref(), self.expected[group]);
            ensure!(entry.len() == self.flags.payload as usize, "group {group} committed {} bytes", entry.len());
            let stamp = Stamp::read(entry);
            ensure!(
                (stamp.group, stamp.sequence) == (group, expected),
                "group {group} committed {stamp:?} instead of its entry {expected}"
            );
            self.expected[group] += 1;
            if stamp.due_ns == Stamp::LAST {
                self.finished_groups += 1;
                if self.is_finished() {
                    Event::Finished(self.applied).emit();
                }
                continue;
            }
            self.applied.entries += 1;
            self.applied.digest = self.applied.digest.wrapping_add(stamp.due_ns);
            if let Some(load) = &mut self.load {
                load.complete(stamp, now_ns);
            } else if let Some(tasks) = &mut self.tasks {
                tasks.complete(group);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::tests::flags;

    #[test]
    fn only_the_next_entry_of_the_group_is_applied() {
        let flags = flags("--groups 2 --window 3");
        let batches = Load::new(&flags, 0).take_due(0);
        let (own, other) = (&batches[0].1, &batches[1].1);
        let apply = |entries: &[&[u8]]| Machine::new(flags.clone()).apply(0, entries);
        apply(&[&own[0], &own[1], &own[2]]).unwrap();
        assert!(apply(&[&own[0], &own[2]]).is_err(), "lost");
        assert!(apply(&[&own[0], &own[0]]).is_err(), "repeated");
        assert!(apply(&[&other[0]]).is_err(), "from another group");
        assert!(apply(&[&own[0][..20]]).is_err(), "truncated");
    }
}
