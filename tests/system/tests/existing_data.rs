//! A database that had data before it was replicated, and data that belongs to another group.

use std::collections::BTreeMap;
use std::io::Read;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use synod::admin::NodeChange;
use synod::client::ErrorKind;
use synod::machine::ReceivedFiles;
use synod::{Checkpoint, CommittedBatch, Consistency, GroupId, MachineError, Node, Options, StateMachine};
use synod_sim::{Cluster, PATIENCE, wait_until};

#[derive(Clone, Default, PartialEq, Debug)]
struct Stored {
    bytes: Vec<u8>,
    index: u64,
    uid: Option<u128>,
}

/// One node's databases, which outlive its data directory.
#[derive(Clone, Default)]
struct Disk {
    groups: Arc<Mutex<BTreeMap<GroupId, Stored>>>,
    stores_uids: bool,
    /// A restore waits for this lock.
    restoring: Arc<Mutex<()>>,
    fatal: Arc<Mutex<Option<String>>>,
}

impl Disk {
    fn options(&self) -> Options {
        let (disk, fatal) = (self.clone(), Arc::clone(&self.fatal));
        Options {
            machines: Some(Arc::new(move |group| Ok(Some(Box::new(Appends(disk.clone(), group)))))),
            on_fatal: Some(Arc::new(move |why| *fatal.lock().unwrap() = Some(why.into()))),
            ..Options::default()
        }
    }

    fn with<T>(&self, group: GroupId, change: impl FnOnce(&mut Stored) -> T) -> T {
        change(self.groups.lock().unwrap().entry(group).or_default())
    }

    fn get(&self, group: GroupId) -> Stored {
        self.with(group, |stored| stored.clone())
    }

    fn put(&self, group: GroupId, new: &Stored) {
        self.with(group, |stored| stored.clone_from(new));
    }
}

const NO_DUMP: &[u8] = b"the database itself";

/// Concatenates its entries.
struct Appends(Disk, GroupId);

impl StateMachine for Appends {
    fn durable_index(&self) -> u64 {
        self.0.with(self.1, |stored| stored.index)
    }

    fn stored_uid(&self) -> Option<u128> {
        self.0.with(self.1, |stored| stored.uid)
    }

    fn store_uid(&mut self, uid: u128) -> Result<(), MachineError> {
        self.0.with(self.1, |stored| stored.uid = self.0.stores_uids.then_some(uid));
        Ok(())
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
        for (index, entry) in batch.iter() {
            self.0.with(self.1, |stored| (stored.bytes.extend(entry), stored.index = index));
        }
        Ok(())
    }

    fn takes_checkpoints(&self) -> bool {
        true
    }

    fn checkpoints_on_demand(&self) -> bool {
        true
    }

    fn checkpoint(&mut self) -> Result<Box<dyn Checkpoint>, MachineError> {
        Ok(Box::new(self.0.get(self.1).bytes))
    }

    fn restore(&mut self, index: u64, input: &mut dyn Read) -> Result<(), MachineError> {
        drop(self.0.restoring.lock().unwrap());
        let mut bytes = Vec::new();
        input.read_to_end(&mut bytes)?;
        if bytes == NO_DUMP {
            return Err("this is no dump".into());
        }
        self.0.with(self.1, |stored| (stored.bytes, stored.index) = (bytes, index));
        Ok(())
    }

    fn restore_files(&mut self, index: u64, files: ReceivedFiles<'_>) -> Result<(), MachineError> {
        let dir = tempfile::tempdir()?;
        files.install(&dir.path().join("files"))?;
        let open = |name| std::fs::File::open(dir.path().join("files").join(name));
        self.restore(index, &mut open("a")?.chain(open("more/b")?))
    }

    fn dropped(&mut self) {
        self.0.put(self.1, &Stored::default());
    }
}

fn started(nodes: usize, stores_uids: bool) -> (Cluster, Vec<Disk>) {
    let mut cluster = Cluster::prepare(nodes, |_| ());
    let disks = Vec::from_iter((0..nodes).map(|_| Disk { stores_uids, ..Disk::default() }));
    for (node, disk) in (1..).zip(&disks) {
        cluster.start_with(node, disk.options());
    }
    (cluster, disks)
}

fn read(cluster: &Cluster, node: u64, group: GroupId) -> Vec<u8> {
    let get = |machine: &Appends| machine.0.get(machine.1).bytes;
    cluster.node(node).query(group, Consistency::Linearizable, PATIENCE, get).wait().unwrap()
}

fn lose_data_directory(cluster: &mut Cluster, node: u64) {
    cluster.stop_node(node);
    let config = &cluster.configs[node as usize - 1];
    std::fs::remove_dir_all(&config.dir).unwrap();
    Node::init_replacement(config).unwrap();
}

fn refusal(cluster: &Cluster, node: u64, disk: &Disk) -> String {
    Node::start(cluster.configs[node as usize - 1].clone(), disk.options()).err().expect("a refusal").to_string()
}

#[test]
fn an_imported_state_reaches_every_replica_and_each_later_one() {
    let (mut cluster, disks) = started(3, true);
    let (dump, other) = (cluster.dir().join("dump"), cluster.dir().join("other"));
    let mut expected = Vec::from_iter((0..9_000_000_u32).map(|number| (number % 251) as u8));
    std::fs::write(&dump, &expected).unwrap();
    std::fs::write(&other, b"other").unwrap();
    let import = |node, path| cluster.node(node).open_log(1).import_state(path, 40, |_, _| ());

    let interrupted = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        let crash = |_, _| std::panic::resume_unwind(Box::new(()));
        cluster.node(2).open_log(1).import_state(&dump, 40, crash)
    }));
    assert!(interrupted.is_err());
    assert_eq!(import(3, &other).unwrap_err().kind(), ErrorKind::Conflict);
    let mut progress = Vec::new();
    cluster.node(1).open_log(1).import_state(&dump, 40, |sent, all| progress.push((sent, all))).unwrap();
    assert_eq!(progress.last(), Some(&(9_000_000, 9_000_000)));
    assert!(read(&cluster, 3, 1) == expected);
    assert_eq!(cluster.node(3).submit(1, b"new", PATIENCE).wait().unwrap().committed.first_index, 41);
    import(2, &dump).expect("it is a retry");
    assert_eq!(import(2, &other).unwrap_err().kind(), ErrorKind::Conflict);

    lose_data_directory(&mut cluster, 3);
    disks[2].put(1, &Stored::default());
    cluster.start_with(3, disks[2].options());
    expected.extend(b"new");
    assert!((1..=3).all(|node| read(&cluster, node, 1) == expected));
}

#[test]
fn a_file_that_the_machine_rejects_stops_no_node() {
    let (mut cluster, disks) = started(3, true);
    let (wrong, dump) = (cluster.dir().join("wrong"), cluster.dir().join("dump"));
    std::fs::write(&wrong, NO_DUMP).unwrap();
    std::fs::write(&dump, b"rows").unwrap();
    let import = |cluster: &Cluster, path| cluster.node(2).open_log(9).import_state(path, 1, |_, _| ());
    cluster.node(1).create_group(9, PATIENCE).wait().unwrap();
    let refusal = import(&cluster, &wrong).unwrap_err().to_string();
    assert!(refusal.contains("this is no dump") && refusal.contains("drop the group"), "{refusal}");
    for (node, disk) in (1..).zip(&disks) {
        cluster.stop_node(node);
        cluster.start_with(node, disk.options());
    }
    assert_eq!(import(&cluster, &wrong).unwrap_err().kind(), ErrorKind::Conflict);
    cluster.node(3).drop_group(9, PATIENCE).wait().unwrap();
    cluster.node(2).create_group(9, PATIENCE).wait().unwrap();
    import(&cluster, &dump).unwrap();
    assert!((1..=3).all(|node| read(&cluster, node, 9) == b"rows"));
    assert!(disks.iter().all(|disk| disk.fatal.lock().unwrap().is_none()));
}

#[test]
fn a_directory_is_imported_as_files_and_only_into_an_unused_group() {
    let (cluster, _disks) = started(1, false);
    let (node, dir) = (cluster.node(1), cluster.dir().join("old"));
    let import = |group, index| node.open_log(group).import_state(&dir, index, |_, _| ());
    assert_eq!(import(1, 1).unwrap_err().kind(), ErrorKind::Io);
    std::fs::create_dir_all(dir.join("more")).unwrap();
    std::fs::write(dir.join("a"), b"one ").unwrap();
    std::fs::write(dir.join("more/b"), b"two").unwrap();
    assert_eq!(import(1, 0).unwrap_err().kind(), ErrorKind::Invalid);
    node.submit(1, b"used", PATIENCE).wait().unwrap();
    assert_eq!(import(1, 1).unwrap_err().kind(), ErrorKind::Conflict);

    node.create_group(9, PATIENCE).wait().unwrap();
    import(9, 1).unwrap();
    assert_eq!(read(&cluster, 1, 9), b"one two");
    assert!(dir.join("more/b").exists());
}

#[test]
fn a_new_group_deletes_no_database_that_is_in_its_place() {
    let (mut cluster, disks) = started(1, false);
    let (node, disk) = (cluster.node(1), &disks[0]);
    node.create_group(9, PATIENCE).wait().unwrap();
    node.submit(9, b"dropped", PATIENCE).wait().unwrap();
    node.drop_group(9, PATIENCE).wait().unwrap();
    wait_until("the deletion", || disk.get(9).index == 0);
    let own = Stored { bytes: b"the user's".into(), index: 40, uid: None };
    disk.put(9, &own);
    cluster.stop_node(1);
    cluster.start_with(1, disk.options());
    assert_eq!(disk.get(9), own, "a start finishes no deletion twice");

    let _ = cluster.node(1).create_group(9, PATIENCE).wait();
    let wait_for_stop = || {
        wait_until("the node's stop", || disk.fatal.lock().unwrap().is_some());
        disk.fatal.lock().unwrap().take().unwrap()
    };
    assert!(wait_for_stop().contains("group 9 has data up to index 40"));
    cluster.stop_node(1);
    // The WAL may not show yet that the group is created.
    let restarted = Node::start(cluster.configs[0].clone(), disk.options());
    let reason = restarted.as_ref().map_or_else(ToString::to_string, |_| wait_for_stop());
    assert!(reason.contains("group 9 has data up to index 40"), "{reason}");
    drop(restarted);
    assert_eq!(disk.get(9), own);
    disk.put(9, &Stored::default());
    cluster.start_with(1, disk.options());
    cluster.node(1).submit(9, b"new", PATIENCE).wait().unwrap();
}

#[test]
fn a_new_data_directory_takes_a_database_only_on_an_operators_word() {
    for stores_uids in [true, false] {
        let (mut cluster, disks) = started(3, stores_uids);
        cluster.node(3).submit(1, b"one", PATIENCE).wait().unwrap();
        lose_data_directory(&mut cluster, 3);
        assert!(refusal(&cluster, 3, &disks[2]).contains("add the line `1` to the file `machines`"));
        std::fs::write(cluster.configs[2].dir.join("machines"), "1").unwrap();
        cluster.start_with(3, disks[2].options());
        cluster.node(1).submit(1, b" two", PATIENCE).wait().unwrap();
        assert_eq!(read(&cluster, 3, 1), b"one two");
    }
}

#[test]
fn the_data_of_a_cluster_that_was_founded_again_is_refused() {
    let (mut cluster, disks) = started(1, true);
    let config = cluster.configs[0].clone();
    cluster.node(1).submit(1, b"first", PATIENCE).wait().unwrap();
    cluster.stop_node(1);
    let first = disks[0].get(1);
    disks[0].put(1, &Stored::default());
    std::fs::remove_dir_all(&config.dir).unwrap();
    Node::init(&config).unwrap();
    cluster.start_with(1, disks[0].options());
    cluster.node(1).submit(1, b"second", PATIENCE).wait().unwrap();
    cluster.stop_node(1);
    disks[0].put(1, &first);
    assert!(refusal(&cluster, 1, &disks[0]).contains("group 1 has data up to index 1"));
}

#[test]
fn a_new_node_gets_no_vote_at_all_while_one_of_its_restores_hangs() {
    let (mut cluster, _disks) = started(1, true);
    let dump = cluster.dir().join("dump");
    std::fs::write(&dump, b"rows").unwrap();
    cluster.node(1).create_group(9, PATIENCE).wait().unwrap();
    cluster.node(1).open_log(9).import_state(&dump, 1, |_, _| ()).unwrap();
    let new = crate::node_changes::prepare_joining(&mut cluster, 1, |_| ());
    let disk = Disk::default();
    let held = disk.restoring.lock().unwrap();
    cluster.start_with(2, disk.options());
    let add = |timeout| cluster.node(1).change_nodes(NodeChange::Add(new), timeout, |_| ()).wait();
    assert_eq!(add(Duration::from_secs(3)).unwrap_err().kind(), ErrorKind::Unavailable);
    assert!([1, 9].into_iter().all(|group| cluster.node(1).membership(group).unwrap().voters == [1]));
    drop(held);
    add(PATIENCE).unwrap();
    assert_eq!(disk.get(9).bytes, b"rows");
}

#[test]
fn other_data_is_refused_whatever_its_index() {
    let (mut cluster, disks) = started(1, true);
    cluster.node(1).create_group(9, PATIENCE).wait().unwrap();
    cluster.node(1).submit(9, b"dropped", PATIENCE).wait().unwrap();
    let dropped = disks[0].get(9);
    cluster.node(1).drop_group(9, PATIENCE).wait().unwrap();
    cluster.node(1).create_group(9, PATIENCE).wait().unwrap();
    cluster.node(1).submit(9, b"current", PATIENCE).wait().unwrap();
    cluster.stop_node(1);
    let current = disks[0].get(9);
    let unreplicated = Stored { uid: None, ..dropped.clone() };
    let of_other_cluster = Stored { uid: Some(7), index: 0, ..dropped.clone() };
    for other in [dropped, unreplicated, of_other_cluster] {
        disks[0].put(9, &other);
        assert!(refusal(&cluster, 1, &disks[0]).contains("group 9 has"), "{other:?}");
        assert_eq!(disks[0].get(9), other);
    }
    disks[0].put(9, &current);
    cluster.start_with(1, disks[0].options());
    assert_eq!(read(&cluster, 1, 9), b"current");
}
