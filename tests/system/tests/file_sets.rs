//! Real nodes whose state is a directory of files that never change, with checkpoints on demand.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use synod::machine::{CheckpointFiles, ReceivedFiles};
use synod::{Checkpoint, CommittedBatch, MachineError, Options, StateMachine};
use synod_sim::{Cluster, PATIENCE, wait_until};

use crate::formats::recorded;

const ENTRY_BYTES: usize = 512 << 10;

/// Each entry becomes a file that is named for its index. The tests only stop nodes cleanly, so nothing is synced.
struct Shelf(PathBuf);

fn files(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

impl StateMachine for Shelf {
    fn durable_index(&self) -> u64 {
        files(&self.0).len() as u64
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
        fs::create_dir_all(&self.0)?;
        Ok(batch.iter().try_for_each(|(index, entry)| fs::write(self.0.join(index.to_string()), entry))?)
    }

    fn takes_checkpoints(&self) -> bool {
        true
    }

    fn checkpoints_on_demand(&self) -> bool {
        true
    }

    fn checkpoint(&mut self) -> Result<Box<dyn Checkpoint>, MachineError> {
        let links = self.0.with_extension("links");
        fs::create_dir(&links)?;
        files(&self.0).iter().try_for_each(|file| fs::hard_link(file, links.join(file.file_name().unwrap())))?;
        Ok(Box::new(CheckpointFiles::new(links)))
    }

    fn restore_files(&mut self, _: u64, files: ReceivedFiles<'_>) -> Result<(), MachineError> {
        let new = self.0.with_extension("new");
        files.install(&new)?;
        let _ = fs::remove_dir_all(&self.0);
        Ok(fs::rename(new, &self.0)?)
    }
}

/// Three nodes with one group that has a shelf. Node 3 is stopped, and the others have trimmed entries that it lacks.
struct Behind {
    cluster: Cluster,
    /// The parent of the nodes' shelves.
    shelves: PathBuf,
    last_index: u8,
}

impl Behind {
    /// `shelves`: by default beside the nodes' directories.
    fn new(shelves: Option<&Path>) -> Self {
        let cluster = Cluster::prepare(3, |config| {
            (config.groups, config.shards, config.segment_mib, config.retain_mib) = (2, 1, 4, 4);
            // A larger cache would still have the trimmed entries, and no checkpoint would be needed.
            (config.cache_mib, config.pin) = (1, Some(false));
        });
        let mut this = Self { shelves: shelves.unwrap_or(cluster.dir()).into(), cluster, last_index: 1 };
        (1..=3).for_each(|node| this.start(node));
        this.cluster.node(3).submit(1, &[1; ENTRY_BYTES], PATIENCE).wait().unwrap();
        this.cluster.stop_node(3);
        while [1, 2].iter().any(|node| this.cluster.node(*node).info(1).unwrap().first_index <= 2) {
            this.last_index += 1;
            this.cluster.node(1).submit(1, &[this.last_index; ENTRY_BYTES], PATIENCE).wait().unwrap();
        }
        this
    }

    fn shelf(&self, node: u64) -> PathBuf {
        self.shelves.join(format!("shelf-{node}"))
    }

    fn start(&mut self, node: u64) {
        let shelf = self.shelf(node);
        let machines = Arc::new(move |group| Ok((group == 1).then(|| Box::new(Shelf(shelf.clone())) as _)));
        self.cluster.start_with(node, Options { machines: Some(machines), apply_threads: 1, ..Options::default() });
    }

    /// Starts node 3, and checks that its shelf gets all files.
    fn catch_up(&mut self) {
        self.start(3);
        wait_until("node 3 has all files", || files(&self.shelf(3)).len() == usize::from(self.last_index));
        for index in 1..=self.last_index {
            let file = self.shelf(3).join(index.to_string());
            wait_until("the file is whole", || fs::read(&file).unwrap() == [index; ENTRY_BYTES]);
        }
        assert_eq!(recorded(&self.cluster, 3), ["9", "synod.checkpoint version 6"]);
    }

    fn checkpoint_files(&self) -> Vec<PathBuf> {
        self.cluster.configs.iter().flat_map(|config| files(&config.dir.join("shard-0/checkpoints"))).collect()
    }
}

#[test]
fn a_node_that_was_away_gets_the_files_and_no_node_stores_them_twice() {
    let mut behind = Behind::new(None);
    assert_eq!(behind.checkpoint_files().len(), 0, "nobody has needed a checkpoint");
    assert_eq!(recorded(&behind.cluster, 1), ["8"]);
    behind.catch_up();
    let stored = behind.checkpoint_files().into_iter().filter_map(|file| fs::metadata(file).ok());
    assert!(stored.filter(|file| file.nlink() == 1).map(|file| file.len()).sum::<u64>() < ENTRY_BYTES as u64 / 10);
}

#[test]
fn files_on_another_file_system_are_copied() {
    let shelves = tempfile::tempdir_in("/dev/shm").unwrap();
    let mut behind = Behind::new(Some(shelves.path()));
    let device = |path: &Path| fs::metadata(path).unwrap().dev();
    assert_ne!(device(shelves.path()), device(behind.cluster.dir()), "set TMPDIR to a directory outside /dev/shm");
    behind.catch_up();
}

#[test]
fn a_set_restores_a_machine_after_the_number_of_shards_has_changed() {
    let mut behind = Behind::new(None);
    behind.catch_up();
    (1..=3).for_each(|node| behind.cluster.stop_node(node));
    fs::remove_dir_all(behind.shelf(3)).unwrap();
    behind.cluster.configs[2].shards = 2;
    // No peer is up: the files can only come from the node's own checkpoint.
    behind.start(3);
    let first = behind.shelf(3).join("1");
    wait_until("node 3 has restored its shelf", || fs::read(&first).is_ok_and(|file| file == [1; ENTRY_BYTES]));
    (1..=2).for_each(|node| behind.start(node));
    behind.cluster.stop_node(3);
    behind.catch_up();
}

/// Its checkpoint is large, and is not finished while the lock is held.
#[derive(Clone)]
struct Gated(Option<Arc<Mutex<()>>>);

impl Checkpoint for Gated {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        let Some(gate) = self.0 else { return Ok(()) };
        out.write_all(&vec![7; 1 << 20])?;
        drop(gate.lock());
        Ok(())
    }
}

impl StateMachine for Gated {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, _: &CommittedBatch<'_>) -> Result<(), MachineError> {
        Ok(())
    }

    fn takes_checkpoints(&self) -> bool {
        true
    }

    fn checkpoint(&mut self) -> Result<Box<dyn Checkpoint>, MachineError> {
        Ok(Box::new(self.clone()))
    }
}

#[test]
fn small_checkpoints_do_not_wait_for_large_ones() {
    let mut cluster = Cluster::prepare(1, |config| (config.groups, config.shards) = (5, 1));
    let gate = Arc::new(Mutex::new(()));
    let of_machines = Arc::clone(&gate);
    let machines = Arc::new(move |group| Ok(Some(Box::new(Gated((group <= 2).then(|| of_machines.clone()))) as _)));
    cluster.start_with(1, Options { machines: Some(machines), ..Options::default() });
    let log = cluster.node(1);
    let checkpoint = |group| {
        log.submit(group, b"entry", PATIENCE).wait().unwrap();
        log.take_checkpoint(group)
    };
    // First no size is known, then all are.
    for index in 1..=2 {
        let closed = gate.lock().unwrap();
        let large = [checkpoint(1), checkpoint(2)];
        let small = [3, 4, 5].map(checkpoint);
        wait_until("the small ones are durable", || {
            (3..=5).all(|group| log.info(group).unwrap().checkpoint_index == index)
        });
        assert_eq!(log.info(1).unwrap().checkpoint_index, index - 1);
        drop(closed);
        large.into_iter().chain(small).for_each(|pending| assert_eq!(pending.wait(), Ok(index)));
    }
}
