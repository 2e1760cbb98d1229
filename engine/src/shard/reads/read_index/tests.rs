//! Tests of reads while a state machine is being restored.

use std::error::Error;
use std::sync::{Arc, Mutex};

use super::{IndexRead, IndexReadReply};
use crate::api::machine::{CommittedBatch, StateMachine};
use crate::api::reads::{Consistency, ReadError};
use crate::shard::Shard;
use crate::shard::clients::ClientLiveness;
use crate::shard::group::apply_job::AtReadIndex;
use crate::shard::tests::started_with;

struct Nothing;

impl StateMachine for Nothing {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, _: &CommittedBatch<'_>) -> Result<(), Box<dyn Error + Send + Sync>> {
        Ok(())
    }
}

/// Each read's result: whether it got a state machine, or an error.
type Results = Arc<Mutex<Vec<Result<bool, ReadError>>>>;

/// Starts a stale read of the only group with deadline `until_ns`, and serves the reads that are ready.
fn read(shard: &mut Shard, until_ns: u64, results: &Results) {
    let results = Arc::clone(results);
    let reply = move |result: AtReadIndex<'_>| {
        results.lock().unwrap().push(result.map(|(_, machine)| machine.is_some()));
    };
    let reply = IndexReadReply::Query(Box::new(reply));
    shard.start_index_read(1, IndexRead::new(Consistency::Stale, until_ns, ClientLiveness::default(), reply));
    shard.serve_index_reads();
}

#[test]
fn a_read_waits_while_the_state_machine_is_being_restored() {
    let mut shard = started_with(1);
    let (idx, results) = (shard.groups.find(1).unwrap(), Results::default());
    shard.groups[idx].checkpoints.restoring = true;
    let now_ns = shard.cx.now_ns;
    read(&mut shard, now_ns + 5, &results);
    assert!(results.lock().unwrap().is_empty());
    read(&mut shard, now_ns, &results);
    assert_eq!(*results.lock().unwrap(), [Err(ReadError::TimedOut)]);
    shard.groups[idx].checkpoints.restoring = false;
    shard.groups[idx].delivery.return_machine(Box::new(Nothing), None);
    shard.serve_index_reads();
    assert_eq!(results.lock().unwrap()[1..], [Ok(true)]);
}
