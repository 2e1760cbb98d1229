//! A state machine that is a table of callbacks.

use std::cell::OnceCell;
use std::ffi::{CString, c_char, c_void};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::{fs, io};

use synod::machine::{CheckpointFiles, ReceivedFiles};
use synod::{Checkpoint, CommittedBatch, MachineError, StateMachine};

use crate::boundary::{bytes, c_string, call_back, enter, lock, required};
use crate::error::{Fallible, invalid, synod_error};
use crate::result::synod_bytes;

/// A group's state machine. Only `apply` is required.
///
/// One callback runs at a time, on changing threads. `apply`, `query`, `checkpoint` and `snapshot` may wait for a disk
/// only if the node has apply_threads; `restore` always may. The others run on a shard's thread, unless they say otherwise.
/// A callback that fails returns an error from synod_error_new.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct synod_machine {
    struct_size: usize,
    /// The first argument of each callback.
    state: *mut c_void,
    /// Applies committed entries, deterministically. An error is fatal to the node, so return one only for a local fault,
    /// and skip an invalid entry.
    apply: Option<
        unsafe extern "C-unwind" fn(
            state: *mut c_void,
            first_index: u64,
            entries: *const synod_bytes,
            count: usize,
            responder: *mut synod_responder,
        ) -> *mut synod_error,
    >,
    /// Serves synod_query, and changes nothing. An error goes to the caller.
    query: Option<
        unsafe extern "C-unwind" fn(
            state: *mut c_void,
            request: synod_bytes,
            responder: *mut synod_responder,
        ) -> *mut synod_error,
    >,
    /// Frees `state`, as the last callback, on any thread; after a fatal error, even inside one of your calls.
    destroy: Option<unsafe extern "C-unwind" fn(state: *mut c_void)>,
    /// For a state on disk: the index of the last applied entry that survives a power cut. Store the index atomically with
    /// the data. Later entries are replayed after a restart, and checkpoints are taken only when a replica needs one.
    /// NULL for a state in memory, which restarts from periodic checkpoints.
    durable_index: Option<unsafe extern "C-unwind" fn(state: *mut c_void) -> u64>,
    /// Creates `directory` with files that hold the whole state and never change, such as hard links. The library syncs
    /// and owns the files. After an error it tries again later.
    checkpoint: Option<unsafe extern "C-unwind" fn(state: *mut c_void, directory: *const c_char) -> *mut synod_error>,
    /// Replaces the state with the checkpoint up to `index`; on disk, atomically and durably. Read the files or rename
    /// `directory`, but do not write to the files. The library deletes the rest. An error is fatal to the node.
    restore: Option<
        unsafe extern "C-unwind" fn(state: *mut c_void, index: u64, directory: *const c_char) -> *mut synod_error,
    >,
    /// Durably deletes the data on disk, because the group was dropped or has left this node. Also called on a new
    /// group's state machine that may have an earlier group's data, which is then replaced.
    dropped: Option<unsafe extern "C-unwind" fn(state: *mut c_void)>,
    /// Runs on the leader before an entry is proposed, and changes nothing. A response replaces the entry, for example
    /// with one that has a timestamp. An error refuses the entry.
    before_propose: Option<
        unsafe extern "C-unwind" fn(
            state: *mut c_void,
            entry: synod_bytes,
            responder: *mut synod_responder,
        ) -> *mut synod_error,
    >,
    /// Replaces a slow `checkpoint`: quickly sets `*snapshot` to an immutable view of the whole state, which is written
    /// in the background. If `*snapshot` stays NULL, `checkpoint` is called. It needs the next two callbacks.
    snapshot: Option<unsafe extern "C-unwind" fn(state: *mut c_void, snapshot: *mut *mut c_void) -> *mut synod_error>,
    /// Like `checkpoint`, for a snapshot. It may block: it has its own thread, and runs beside the other callbacks, even
    /// beside `restore`.
    write_snapshot:
        Option<unsafe extern "C-unwind" fn(snapshot: *mut c_void, directory: *const c_char) -> *mut synod_error>,
    /// Frees a snapshot, written or not: on any thread, beside the other callbacks, and before `destroy`.
    free_snapshot: Option<unsafe extern "C-unwind" fn(snapshot: *mut c_void)>,
    /// For a state on disk: durably stores a uid, 16 bytes, beside the data but in no checkpoint. A node then
    /// refuses the data of any other replica. It runs right after `open_machine`, on its thread. Return an error if the
    /// storage has data although `durable_index` is 0.
    store_uid: Option<unsafe extern "C-unwind" fn(state: *mut c_void, uid: *const u8) -> *mut synod_error>,
    /// Copies those 16 bytes to `uid`, or returns false if there are none.
    stored_uid: Option<unsafe extern "C-unwind" fn(state: *mut c_void, uid: *mut u8) -> bool>,
}

/// Takes a callback's responses, on its thread and until it returns.
pub struct synod_responder<'a> {
    count: usize,
    take: &'a mut dyn FnMut(usize, &[u8]),
}

/// Responds to `entries[position]` of `apply`. In the other callbacks, `position` is 0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn synod_respond(
    responder: Option<&mut synod_responder>,
    position: usize,
    data: *const c_void,
    size: usize,
) -> *mut synod_error {
    enter(|| {
        let synod_responder { count, take } = required(responder, "responder")?;
        if position >= *count {
            return Err(invalid(format_args!("`position` is {position}, but must be below {count}")));
        }
        // SAFETY: the caller lends the bytes.
        unsafe { bytes(data, size) }.map(|response| take(position, response))
    })
}

/// Whether any state machine has `before_propose`. Only then do submissions keep their entries, to explain a refusal.
pub(crate) static MAY_REFUSE: AtomicBool = AtomicBool::new(false);

/// The directory in which checkpoints pass between the state machines and the node.
pub(crate) struct Staging {
    root: PathBuf,
    paths: Mutex<u64>,
}

impl Staging {
    pub(crate) fn new(root: PathBuf) -> Self {
        Self { root, paths: 0.into() }
    }

    /// Deletes the leftovers of a crash, once. The node must have locked its data directory.
    pub(crate) fn prepare(&self) -> io::Result<()> {
        let mut paths = lock(&self.paths);
        if *paths == 0 {
            let cleared = if self.root.exists() { fs::remove_dir_all(&self.root) } else { Ok(()) };
            cleared
                .and_then(|()| fs::DirBuilder::new().mode(0o700).create(&self.root))
                .map_err(|error| io::Error::other(format!("{}: {error}", self.root.display())))?;
            *paths = 1;
        }
        Ok(())
    }

    fn new_path(&self) -> PathBuf {
        let mut paths = lock(&self.paths);
        *paths += 1;
        self.root.join(paths.to_string())
    }
}

/// Destroys the state when the state machine and all of its snapshots are gone.
struct Owner(synod_machine);

// SAFETY: the header says that callbacks run on changing threads.
unsafe impl Send for Owner {}
// SAFETY: the table never changes, and a snapshot uses only the callbacks that may run beside the others.
unsafe impl Sync for Owner {}

impl Drop for Owner {
    fn drop(&mut self) {
        // SAFETY: no other user of the state is left.
        call_back(|| self.0.destroy.map(|destroy| unsafe { destroy(self.0.state) }));
    }
}

/// A checkpoint whose files are written when the node's helper thread asks for them.
struct Snapshot {
    owner: Arc<Owner>,
    view: *mut c_void,
    name: CString,
    files: CheckpointFiles,
    written: OnceCell<Result<(), MachineError>>,
}

// SAFETY: the header says that a snapshot is written and freed on other threads.
unsafe impl Send for Snapshot {}

impl Checkpoint for Snapshot {
    fn directory(&self) -> Option<&Path> {
        let write = self.owner.0.write_snapshot.expect("checked by `Machine::new`");
        // SAFETY: the view is valid until this value is dropped, and the name outlives the call.
        let write = || unsafe { synod_error::take(write(self.view, self.name.as_ptr())) };
        self.written.get_or_init(|| call_back(write).map_err(machine_error)).as_ref().ok()?;
        self.files.directory()
    }

    /// Reports why there is no directory.
    fn write(mut self: Box<Self>, _: &mut dyn io::Write) -> io::Result<()> {
        Err(self.written.take().and_then(Result::err).map_or(io::ErrorKind::Unsupported.into(), io::Error::other))
    }
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        // SAFETY: this is the view's last use.
        call_back(|| self.owner.0.free_snapshot.map(|free| unsafe { free(self.view) }));
    }
}

/// Invariant: the table's callbacks may be called with its `state` until this value is dropped.
pub(crate) struct Machine {
    table: synod_machine,
    owner: Arc<Owner>,
    staging: Arc<Staging>,
    /// A buffer for `apply`.
    entries: Vec<synod_bytes>,
}

// SAFETY: the header says that callbacks run on changing threads. `entries` is used only within a call.
unsafe impl Send for Machine {}

impl Machine {
    pub(crate) fn new(table: synod_machine, staging: &Arc<Staging>) -> Result<Self, MachineError> {
        let machine = Self { table, owner: Arc::new(Owner(table)), staging: Arc::clone(staging), entries: Vec::new() };
        if table.apply.is_none() || machine.takes_checkpoints() != table.restore.is_some() {
            return Err("a synod_machine needs `apply`, and both or neither of `checkpoint` and `restore`".into());
        }
        if table.snapshot.is_some() && (table.write_snapshot.is_none() || table.free_snapshot.is_none()) {
            return Err("a synod_machine with `snapshot` needs `write_snapshot` and `free_snapshot`".into());
        }
        if table.store_uid.is_some() != table.stored_uid.is_some() {
            return Err("a synod_machine needs both or neither of `store_uid` and `stored_uid`".into());
        }
        if machine.takes_checkpoints() {
            staging.prepare()?;
        }
        Ok(machine)
    }

    pub(crate) fn query(&self, request: &[u8]) -> Fallible<Option<Vec<u8>>> {
        self.request(required(self.table.query, "synod_machine.query")?, request)
    }

    fn request(
        &self,
        callback: unsafe extern "C-unwind" fn(*mut c_void, synod_bytes, *mut synod_responder) -> *mut synod_error,
        request: &[u8],
    ) -> Fallible<Option<Vec<u8>>> {
        let mut response = None;
        let mut responder = synod_responder { count: 1, take: &mut |_, bytes| response = Some(bytes.to_vec()) };
        // SAFETY: see the invariant; the arguments outlive the call.
        call_back(|| unsafe { synod_error::take(callback(self.table.state, request.into(), &mut responder)) })?;
        Ok(response)
    }
}

pub(crate) fn machine_error(error: synod_error) -> MachineError {
    error.to_string().into()
}

impl StateMachine for Machine {
    fn durable_index(&self) -> u64 {
        // SAFETY: see the invariant.
        self.table.durable_index.map_or(0, |callback| call_back(|| unsafe { callback(self.table.state) }))
    }

    fn stored_uid(&self) -> Option<u128> {
        let callback = self.table.stored_uid?;
        let mut uid = [0; 16];
        // SAFETY: see the invariant; the bytes outlive the call.
        call_back(|| unsafe { callback(self.table.state, uid.as_mut_ptr()) }).then(|| u128::from_le_bytes(uid))
    }

    fn store_uid(&mut self, uid: u128) -> Result<(), MachineError> {
        let Some(callback) = self.table.store_uid else { return Ok(()) };
        let uid = uid.to_le_bytes();
        // SAFETY: see the invariant; the bytes outlive the call.
        call_back(|| unsafe { synod_error::take(callback(self.table.state, uid.as_ptr())) }).map_err(machine_error)
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
        self.apply_batches(std::slice::from_ref(batch))
    }

    fn apply_batches(&mut self, batches: &[CommittedBatch<'_>]) -> Result<(), MachineError> {
        let apply = self.table.apply.expect("checked by `new`");
        let Self { table, entries, .. } = self;
        let first_index = batches[0].first_index;
        entries.clear();
        for batch in batches {
            assert_eq!(batch.first_index, first_index + entries.len() as u64, "batches are consecutive");
            entries.extend(batch.entries.iter().map(synod_bytes::from));
        }
        let take = &mut |position, bytes: &[u8]| {
            let index = first_index + position as u64;
            batches[batches.partition_point(|batch| batch.first_index <= index) - 1].answer(index, || bytes.to_vec());
        };
        let mut responder = synod_responder { count: entries.len(), take };
        // SAFETY: see the invariant; the batches outlive the call.
        call_back(|| unsafe {
            synod_error::take(apply(table.state, first_index, entries.as_ptr(), entries.len(), &mut responder))
        })
        .map_err(machine_error)
    }

    fn query_bytes(&self, request: &[u8]) -> Result<Vec<u8>, MachineError> {
        self.query(request).map(Option::unwrap_or_default).map_err(machine_error)
    }

    fn prepares_proposals(&self) -> bool {
        let may_refuse = self.table.before_propose.is_some();
        MAY_REFUSE.fetch_or(may_refuse, Ordering::Relaxed);
        may_refuse
    }

    fn before_propose(&mut self, entry: &[u8]) -> Result<Option<Vec<u8>>, MachineError> {
        self.table.before_propose.map_or(Ok(None), |callback| self.request(callback, entry).map_err(machine_error))
    }

    fn takes_checkpoints(&self) -> bool {
        self.table.checkpoint.is_some() || self.table.snapshot.is_some()
    }

    fn checkpoints_on_demand(&self) -> bool {
        self.takes_checkpoints() && self.table.durable_index.is_some()
    }

    fn checkpoint(&mut self) -> Result<Box<dyn Checkpoint>, MachineError> {
        let path = self.staging.new_path();
        let mut view = std::ptr::null_mut();
        let name = c_string(path.as_os_str().as_bytes());
        let files = CheckpointFiles::new(path);
        if let Some(snapshot) = self.table.snapshot {
            // SAFETY: see the invariant; `view` outlives the call.
            call_back(|| unsafe { synod_error::take(snapshot(self.table.state, &mut view)) }).map_err(machine_error)?;
        }
        if !view.is_null() {
            return Ok(Box::new(Snapshot {
                owner: Arc::clone(&self.owner),
                view,
                name,
                files,
                written: OnceCell::new(),
            }));
        }
        let checkpoint = self.table.checkpoint.ok_or("the synod_machine has no `checkpoint`")?;
        // SAFETY: see the invariant; the name outlives the call.
        call_back(|| unsafe { synod_error::take(checkpoint(self.table.state, name.as_ptr())) })
            .map_err(machine_error)?;
        Ok(Box::new(files))
    }

    fn restore_files(&mut self, index: u64, files: ReceivedFiles<'_>) -> Result<(), MachineError> {
        let restore = self.table.restore.ok_or("the synod_machine has no `restore`")?;
        let path = self.staging.new_path();
        let name = c_string(path.as_os_str().as_bytes());
        let _deletes_the_rest = CheckpointFiles::new(&path);
        files.install(&path)?;
        // SAFETY: see the invariant; the name outlives the call.
        call_back(|| unsafe { synod_error::take(restore(self.table.state, index, name.as_ptr())) })
            .map_err(machine_error)
    }

    fn dropped(&mut self) {
        // SAFETY: see the invariant.
        call_back(|| self.table.dropped.map(|dropped| unsafe { dropped(self.table.state) }));
    }
}
