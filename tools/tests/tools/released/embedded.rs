//! The formats that only programs on the library of 4b983c3 write: request ids, and checkpoints that are sets of files.
//!
//! The fixture is one node with a [`Shelf`]. It has committed requests 1 and 2, taken a checkpoint, and committed request 3.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use synod::machine::{CheckpointFiles, ReceivedFiles};
use synod::{
    Checkpoint, CommittedBatch, Config, Consistency, ErrorKind, MachineError, Node, Options, RequestId, StateMachine,
    SubmitError,
};

use super::{last_release, this_release};
use crate::async_client::{block_on, client_of};
use crate::cluster::TestCluster;
use crate::process::{PATIENCE, arg, check_refused, output};

/// Its checkpoint has a file for each entry, which is named for the index.
struct Shelf {
    dir: PathBuf,
    entries: Vec<Vec<u8>>,
    restored_index: u64,
}

impl StateMachine for Shelf {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
        self.entries.extend(batch.iter().map(|(_, entry)| entry.to_vec()));
        Ok(())
    }

    fn takes_checkpoints(&self) -> bool {
        true
    }

    fn checkpoint(&mut self) -> Result<Box<dyn Checkpoint>, MachineError> {
        let dir = self.dir.with_extension("taken");
        fs::create_dir(&dir)?;
        self.entries.iter().zip(1..).try_for_each(|(entry, index)| fs::write(dir.join(index.to_string()), entry))?;
        Ok(Box::new(CheckpointFiles::new(dir)))
    }

    fn restore_files(&mut self, index: u64, files: ReceivedFiles<'_>) -> Result<(), MachineError> {
        files.install(&self.dir)?;
        self.entries = (1..=index).map(|index| fs::read(self.dir.join(index.to_string()))).collect::<Result<_, _>>()?;
        self.restored_index = index;
        Ok(())
    }
}

fn start(cluster: &TestCluster) -> Node {
    let dir = cluster.cluster_file().with_file_name("shelf");
    let shelf = move || Shelf { dir: dir.clone(), entries: Vec::new(), restored_index: 0 };
    let options = Options { machines: Some(Arc::new(move |_| Ok(Some(Box::new(shelf()))))), ..Options::default() };
    Node::start(Config::read(&cluster.config_file(1)).unwrap(), options).unwrap()
}

fn request(number: u64) -> (RequestId, Vec<u8>) {
    (RequestId { client: number.into(), sequence: 7 }, format!("request {number}\n").into_bytes())
}

/// Returns the request's index.
fn submit(node: &Node, number: u64) -> u64 {
    let (id, entry) = request(number);
    match node.handle().submit_once(1, id, &entry, PATIENCE).wait() {
        Err(SubmitError::AnswerLost(Some(committed))) => committed.first_index,
        result => result.unwrap().committed.first_index,
    }
}

#[test]
fn request_ids_and_the_files_of_a_checkpoint_are_all_there() {
    let cluster = TestCluster::unpack_stopped("embedded-4b983c3.tar.xz");
    let shown = output(&["meta", "show", arg(&cluster.node_dir(1))]);
    assert!(shown.contains("synod.checkpoint version 6") && shown.contains("synod.requests version 1"), "{shown}");
    check_refused(&cluster.config_file(1), &["group 1", "was written with a state machine"]);
    let node = start(&cluster);
    assert_eq!([4, 3, 2, 1].map(|number| submit(&node, number)), [4, 3, 2, 1]);
    let read = |shelf: &Shelf| (shelf.restored_index, shelf.entries.clone());
    let state = node.handle().query(1, Consistency::Linearizable, PATIENCE, read).wait().unwrap();
    assert_eq!(state, (2, (1..=4).map(|number| request(number).1).collect()));
}

#[test]
#[ignore = "needs the earlier releases"]
fn requests_take_effect_once_across_an_upgrade_and_a_rollback() {
    let released = &*last_release();
    let mut cluster = TestCluster::unpack_as(released, "log-bb8ef8d.tar.xz");
    let (mut expected, client) = (cluster.tail(1, 4, &[]), client_of(&cluster));
    let new = this_release();
    let steps = [(new, 1), (new, 2), (released, 1), (released, 2), (new, 1), (new, 2), (new, 3), (new, 1)];
    cluster.wait_whole();
    let dated = block_on(client.new_request_id(4)).unwrap();
    assert_eq!(block_on(client.submit_once(4, dated, b"dated")).unwrap_err().kind(), ErrorKind::NeedsUpgrade);
    for ((program, node), (id, entry)) in steps.into_iter().zip((1..).map(request)) {
        let id = id.remembered_for(Duration::from_secs(30));
        let submit = || block_on(client.submit_once(4, id, &entry)).unwrap().committed.first_index;
        let index = submit();
        cluster.stop(node);
        cluster.serve_as(program, node);
        cluster.wait_whole();
        assert_eq!(submit(), index);
        expected.extend(entry);
    }
    let dated = block_on(client.new_request_id(4)).unwrap();
    block_on(client.submit_once(4, dated, b"dated\n")).unwrap();
    expected.extend(b"dated\n");
    cluster.check_tails(4, &expected);
}
