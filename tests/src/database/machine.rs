//! The database's state machines. Each keeps its rows in a table that is named after the group's id, so the table
//! outlives both the group and the process. A row is the unique number at the start of an entry.
//!
//! Checks: all tables of a group hold prefixes of one history, and no row is in two places.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use synod::machine::MachineFactory;
use synod::simulation::SimMoves;
use synod::{Checkpoint, CommittedBatch, GroupId, MachineError, StateMachine};

use super::features::{Feature, Features};
use super::script::FENCED;
use crate::disk::Dice;

pub(super) type Row = u64;

pub(super) fn row_of(entry: &[u8]) -> Row {
    Row::from_le_bytes(*entry.first_chunk().expect("an entry begins with its row"))
}

#[derive(Default)]
struct Table {
    rows: Vec<Row>,
    synced: usize,
}

/// The state machines' side of one node.
#[derive(Default)]
pub(super) struct Host {
    tables: BTreeMap<GroupId, Table>,
    /// The newest state machine of each id, until its group is known.
    opened: BTreeMap<GroupId, Arc<OnceLock<u128>>>,
    /// The result of a `restore`, which takes effect when the simulator says so.
    pub(super) restored: Option<(GroupId, Vec<Row>)>,
    pub(super) is_starting: bool,
    /// A call has blocked the shard's thread.
    pub(super) is_blocked: bool,
    /// A call has returned an error, so the node may stop.
    pub(super) has_failed: bool,
    /// The process has died within a call. The rest of the turn has no effect.
    pub(super) is_dead: bool,
    /// The process's durable record of its state machines; after its death, as of then.
    pub(super) moves: Option<SimMoves>,
    /// What the state machines with odd ids have stored.
    uids: BTreeMap<GroupId, u128>,
}

impl Host {
    pub(super) fn finish_restore(&mut self, (id, rows): (GroupId, Vec<Row>)) {
        self.tables.insert(id, Table { synced: rows.len(), rows });
    }

    /// The ids of the tables that have rows.
    pub(super) fn tables(&self) -> Vec<GroupId> {
        self.tables.iter().filter(|(_, table)| !table.rows.is_empty()).map(|(id, _)| *id).collect()
    }

    pub(super) fn rows(&self, id: GroupId) -> &[Row] {
        self.tables.get(&id).map_or(&[], |table| &table.rows)
    }
}

/// The state that the simulator shares with all state machines.
pub(super) struct Database {
    pub(super) dice: Dice,
    pub(super) features: Features,
    pub(super) has_faults: bool,
    /// The node at which every checkpoint fails.
    pub(super) without_checkpoints: Option<usize>,
    pub(super) hosts: Vec<Host>,
    /// The number of rows in the backup of each restored group, by uid.
    pub(super) restored: BTreeMap<u128, u64>,
    /// The rows of each group, by uid.
    histories: BTreeMap<u128, Vec<Row>>,
    /// The group and the index of each row.
    positions: BTreeMap<Row, (u128, u64)>,
}

#[derive(Clone)]
pub(super) struct Shared(Arc<Mutex<Database>>);

impl Shared {
    pub(super) fn new(nodes: usize, features: Features, dice: Dice) -> Self {
        Self(Arc::new(Mutex::new(Database {
            dice,
            features,
            has_faults: true,
            without_checkpoints: None,
            hosts: (0..nodes).map(|_| Host::default()).collect(),
            restored: BTreeMap::new(),
            histories: BTreeMap::new(),
            positions: BTreeMap::new(),
        })))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Database> {
        self.0.try_lock().expect("a run has one thread")
    }

    pub(super) fn factory(&self, node: usize) -> MachineFactory {
        let shared = self.clone();
        Arc::new(move |id| {
            let (mut database, uid) = (shared.lock(), Arc::default());
            if database.is_bare(id) && database.features.uses(Feature::BareLogs) {
                return Ok(None);
            }
            database.hosts[node].opened.insert(id, Arc::clone(&uid));
            let in_memory = database.is_in_memory(id);
            let on_demand = !in_memory && id != 3 && database.features.uses(Feature::OnDemand);
            Ok(Some(Box::new(Machine { shared: shared.clone(), node, id, uid, in_memory, on_demand })))
        })
    }
}

impl Database {
    fn is_in_memory(&mut self, id: GroupId) -> bool {
        id % 2 == 1 && self.features.uses(Feature::InMemory)
    }

    pub(super) fn is_bare(&self, id: GroupId) -> bool {
        id == FENCED && self.features.allows(Feature::BareLogs)
    }

    /// Checks an entry against its group's history, or extends that history.
    pub(super) fn record(&mut self, position @ (uid, index): (u128, u64), entry: &[u8]) {
        let (row, history) = (row_of(entry), self.histories.entry(uid).or_default());
        assert_eq!(*self.positions.entry(row).or_insert(position), position, "double write of row {row}");
        assert!(entry.chunks(size_of::<Row>()).all(|copy| row_of(copy) == row), "row {row} has changed");
        history.extend((index > history.len() as u64).then_some(row));
        assert_eq!(history.get(index as usize - 1), Some(&row), "divergence at index {index}");
    }

    /// Checks the number of rows that a reader sees.
    pub(super) fn check_visible(&self, uid: u128, rows: u64) {
        assert!(self.restored.get(&uid).is_none_or(|all| rows == 0 || rows >= *all), "a half-restored group is read");
    }

    /// Whether a fault strikes now: once in `calls`, if the run has the fault.
    pub(super) fn strikes(&mut self, fault: Feature, calls: usize) -> bool {
        self.has_faults && self.dice.below(calls) == 0 && self.features.uses(fault)
    }

    pub(super) fn history(&self, uid: u128) -> &[Row] {
        self.histories.get(&uid).map_or(&[], Vec::as_slice)
    }

    pub(super) fn position(&self, row: Row) -> Option<(u128, u64)> {
        self.positions.get(&row).copied()
    }

    pub(super) fn rows(&self) -> u64 {
        self.positions.len() as u64
    }

    /// Tells the state machines that a shard has just opened which groups they belong to.
    pub(super) fn bind(&mut self, node: usize, uid_of: impl Fn(GroupId) -> Option<u128>) {
        for (id, cell) in std::mem::take(&mut self.hosts[node].opened) {
            if let Some(uid) = uid_of(id).filter(|_| !self.hosts[node].is_dead) {
                cell.set(uid).expect("a state machine is bound once");
                self.check(node, id, uid);
            } else if Arc::strong_count(&cell) > 1 {
                // An apply thread has opened the state machine, and its own shard has yet to take a turn.
                self.hosts[node].opened.insert(id, cell);
            }
        }
    }

    fn check(&self, node: usize, id: GroupId, uid: u128) {
        let (rows, history) = (self.hosts[node].rows(id), self.history(uid));
        assert!(history.starts_with(rows), "divergence: node {} has {rows:?} in group {id}, not {history:?}", node + 1);
    }

    /// Ends a node's process. Its tables keep all of their unsynced rows, or none.
    pub(super) fn crash(&mut self, node: usize) {
        let Host { mut tables, uids, .. } = std::mem::take(&mut self.hosts[node]);
        tables.retain(|id, _| !self.is_in_memory(*id));
        for table in tables.values_mut() {
            table.synced = [table.synced, table.rows.len()][self.dice.below(2)];
            table.rows.truncate(table.synced);
        }
        self.hosts[node] = Host { tables, uids, ..Host::default() };
    }
}

pub(super) struct Machine {
    shared: Shared,
    node: usize,
    id: GroupId,
    uid: Arc<OnceLock<u128>>,
    in_memory: bool,
    on_demand: bool,
}

impl Machine {
    fn uid(&self) -> u128 {
        *self.uid.get().expect("only a group's state machine is used")
    }

    /// The group's uid, and the number of rows.
    pub(super) fn query(&self) -> (u128, u64) {
        let database = self.shared.lock();
        database.check(self.node, self.id, self.uid());
        let rows = database.hosts[self.node].rows(self.id).len() as u64;
        database.check_visible(self.uid(), rows);
        (self.uid(), rows)
    }
}

impl StateMachine for Machine {
    fn durable_index(&self) -> u64 {
        let database = self.shared.lock();
        let table = database.hosts[self.node].tables.get(&self.id).filter(|_| !self.in_memory);
        table.map_or(0, |table| table.synced as u64)
    }

    fn stored_uid(&self) -> Option<u128> {
        self.shared.lock().hosts[self.node].uids.get(&self.id).copied()
    }

    fn store_uid(&mut self, uid: u128) -> Result<(), MachineError> {
        let host = &mut self.shared.lock().hosts[self.node];
        if self.id % 2 == 1 && !self.in_memory && !host.is_dead {
            host.uids.insert(self.id, uid);
        }
        Ok(())
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
        let (database, node, id) = (&mut *self.shared.lock(), self.node, self.id);
        if database.hosts[node].is_dead || database.strikes(Feature::FailingApply, 300) {
            database.hosts[node].has_failed = true;
            return Err("a simulated error".into());
        }
        if !database.features.allows(Feature::ApplyThreads) && database.strikes(Feature::SlowApply, 100) {
            database.hosts[node].is_blocked = true;
        }
        let table = database.hosts[node].tables.entry(id).or_default();
        for (index, entry) in batch.iter() {
            let row = row_of(entry);
            assert_eq!(
                table.rows.len() as u64 + 1,
                index,
                "divergence: the next index of group {id} at node {}",
                node + 1
            );
            table.rows.push(row);
            batch.answer(index, || row.to_le_bytes().to_vec());
        }
        if database.dice.below(3) == 0 {
            table.synced = table.rows.len();
        }
        batch.iter().for_each(|(index, entry)| database.record((self.uid(), index), entry));
        database.check(node, id, self.uid());
        Ok(())
    }

    fn takes_checkpoints(&self) -> bool {
        true
    }

    fn checkpoints_on_demand(&self) -> bool {
        self.on_demand
    }

    fn checkpoint(&mut self) -> Result<Box<dyn Checkpoint>, MachineError> {
        let mut database = self.shared.lock();
        if database.without_checkpoints == Some(self.node) || database.strikes(Feature::FailingCheckpoint, 8) {
            return Err("a simulated error".into());
        }
        let rows = database.hosts[self.node].rows(self.id);
        Ok(Box::new(Vec::from_iter(rows.iter().flat_map(|row| row.to_le_bytes()))))
    }

    fn restore(&mut self, index: u64, input: &mut dyn io::Read) -> Result<(), MachineError> {
        let (mut database, mut bytes) = (self.shared.lock(), Vec::new());
        input.read_to_end(&mut bytes)?;
        let rows: Vec<Row> = bytes.chunks(size_of::<Row>()).map(row_of).collect();
        assert_eq!(rows.len() as u64, index, "divergence: the rows in a checkpoint of group {}", self.id);
        let fails = database.strikes(Feature::FailingRestore, 6);
        let host = &mut database.hosts[self.node];
        if fails || host.is_dead {
            host.has_failed = true;
            return Err("a simulated error".into());
        } else if host.is_starting {
            host.finish_restore((self.id, rows));
        } else {
            host.restored = Some((self.id, rows));
        }
        Ok(())
    }

    fn dropped(&mut self) {
        let mut database = self.shared.lock();
        let (dies, blocks) = (database.strikes(Feature::FailingDropped, 16), database.strikes(Feature::SlowDropped, 8));
        let deletes = !dies || database.dice.below(2) == 0;
        let host = &mut database.hosts[self.node];
        tracing::debug!(node = self.node + 1, group = self.id, dies, deletes, "dropped");
        if deletes && !host.is_dead {
            host.tables.remove(&self.id);
            host.uids.remove(&self.id);
        }
        if dies && !host.is_dead {
            host.moves = host.moves.as_ref().map(SimMoves::with_machines_as_now);
        }
        host.is_dead |= dies;
        host.is_blocked |= blocks;
    }
}
