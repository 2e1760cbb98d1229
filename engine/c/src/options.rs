//! A node's callbacks: the factory of its state machines, events and fatal errors.

use std::ffi::{c_char, c_void};
use std::path::Path;
use std::sync::{Arc, Once, PoisonError, RwLock};

use synod::{Config, Event, GroupId, MachineError, Options, StateMachine};

use self::synod_event_kind::*;
use crate::boundary::{c_string, call_back, optional_text, versioned};
use crate::error::{Fallible, synod_error};
use crate::machine::{Machine, Staging, machine_error, synod_machine};

/// The kind of an event, with the fields that it sets.
#[repr(C)]
pub enum synod_event_kind {
    /// Only `text` describes the event.
    SYNOD_EVENT_OTHER = 0,
    /// `node` leads `group` in the epoch `number`; both are 0 if no leader is known.
    SYNOD_EVENT_LEADER_CHANGED = 1,
    /// The voters of `group` have the version `number`.
    SYNOD_EVENT_MEMBERS_CHANGED = 2,
    /// This node has a new replica of `group`.
    SYNOD_EVENT_REPLICA_ADDED = 3,
    /// `group` was dropped, or has left this node.
    SYNOD_EVENT_REPLICA_REMOVED = 4,
    /// `group` has taken a checkpoint up to the index `number`.
    SYNOD_EVENT_CHECKPOINT_TAKEN = 5,
    /// `group` has restored another node's checkpoint up to the index `number`.
    SYNOD_EVENT_CHECKPOINT_INSTALLED = 6,
    /// The shard `number` has reached `node`.
    SYNOD_EVENT_PEER_CONNECTED = 7,
    /// The shard `number` has lost `node`.
    SYNOD_EVENT_PEER_LOST = 8,
    /// The shard `number` rejects writes, because its disk or its WAL is full.
    SYNOD_EVENT_FULL = 9,
    /// This node leads `group` in the epoch `number`, and has applied all entries of earlier leaders. The group's next
    /// SYNOD_EVENT_LEADER_CHANGED ends the leadership. `node` is this node.
    SYNOD_EVENT_LEADER_READY = 10,
}

/// Something that has happened at this node.
#[repr(C)]
pub struct synod_event {
    /// A synod_event_kind.
    kind: u32,
    group: u64,
    node: u64,
    number: u64,
    /// A description for people.
    text: *const c_char,
}

/// A node's callbacks; each may be NULL. They run on the node's threads, several at a time, until synod_stop returns.
#[repr(C)]
#[derive(Default)]
pub struct synod_options {
    struct_size: usize,
    /// The first argument of each callback.
    context: *mut c_void,
    /// Opens a group's state machine, or leaves `*machine` NULL for a group without one. The table is copied after this
    /// callback has returned, so keep it in your state and not on the stack. An error is fatal to the node.
    /// It may wait for a disk while the node starts, and later only if the node has apply_threads.
    open_machine: Option<
        unsafe extern "C-unwind" fn(
            context: *mut c_void,
            group: u64,
            machine: *mut *const synod_machine,
        ) -> *mut synod_error,
    >,
    /// The number of threads for state machines that block. With 0 they run on their shards, which is faster.
    apply_threads: usize,
    /// Receives events, in order for each group. It must return quickly.
    on_event: Option<unsafe extern "C-unwind" fn(context: *mut c_void, event: *const synod_event)>,
    /// The node has failed: exit, or have another thread stop the node, without waiting for that. It runs at most
    /// once. Without this callback, the process exits.
    on_fatal: Option<unsafe extern "C-unwind" fn(context: *mut c_void, reason: *const c_char)>,
    /// An existing directory on the state machines' file system, below which `checkpoint` and `restore` get their
    /// directories. NULL means the node's "dir".
    staging_dir: *const c_char,
}

pub(crate) struct Hooks {
    options: synod_options,
    /// Whether the context is still valid. A stuck shard may outlive its node.
    is_open: RwLock<bool>,
    fatal: Once,
    node: u64,
    staging: Arc<Staging>,
}

// SAFETY: the header says that the callbacks run on other threads. `staging_dir` is read only by `new`.
unsafe impl Send for Hooks {}
// SAFETY: the header says that several callbacks run at a time.
unsafe impl Sync for Hooks {}

impl Hooks {
    /// `options` must be null or valid, with callbacks that are valid until [`Self::close`].
    pub(crate) unsafe fn new(options: *const synod_options, config: &Config) -> Fallible<Self> {
        // SAFETY: the struct begins with its size, and consists of words that may be zero.
        let options = if options.is_null() { Default::default() } else { unsafe { versioned(options, "options") }? };
        // SAFETY: the caller lends a string.
        let parent = unsafe { optional_text(options.staging_dir, "staging_dir") }?.map_or(&*config.dir, Path::new);
        // The program may change its working directory.
        let parent = std::path::absolute(parent).unwrap_or_else(|_| parent.into());
        let staging = Staging::new(parent.join(format!("staging-{}-{}", config.cluster, config.node))).into();
        Ok(Self { options, is_open: true.into(), fatal: Once::new(), node: config.node, staging })
    }

    pub(crate) fn options(self: &Arc<Self>) -> Options {
        let [machines, events, hooks] = std::array::from_fn(|_| Arc::clone(self));
        let set = &self.options;
        Options {
            machines: set.open_machine.map(|_| Arc::new(move |group| machines.open_machine(group)) as _),
            events: set.on_event.map(|_| Arc::new(move |event: &Event| events.on_event(event)) as _),
            on_fatal: set
                .on_fatal
                .map(|_| Arc::new(move |reason: &str| hooks.fatal.call_once(|| hooks.on_fatal(reason))) as _),
            apply_threads: set.apply_threads,
            without_glommio: true,
            ..Options::default()
        }
    }

    pub(crate) fn close(&self) {
        *self.is_open.write().unwrap_or_else(PoisonError::into_inner) = false;
    }

    /// Runs `call` with a callback and its context, if both are valid.
    fn call<F, T>(&self, callback: Option<F>, call: impl FnOnce(F, *mut c_void) -> T) -> Option<T> {
        // The lock is held during the callback, so `close` waits for running callbacks.
        let is_open = self.is_open.read().unwrap_or_else(PoisonError::into_inner);
        if !*is_open {
            return None;
        }
        callback.map(|callback| call_back(|| call(callback, self.options.context)))
    }

    fn open_machine(&self, group: GroupId) -> Result<Option<Box<dyn StateMachine>>, MachineError> {
        // SAFETY: see `call`. The table begins with its size, and consists of words that may be zero.
        let table = self.call(self.options.open_machine, |open, context| unsafe {
            let mut table = std::ptr::null();
            synod_error::take(open(context, group, &mut table))?;
            (!table.is_null()).then(|| versioned(table, "machine")).transpose()
        });
        let Some(table) = table.ok_or("the node has stopped")?.map_err(machine_error)? else { return Ok(None) };
        Ok(Some(Box::new(Machine::new(table, &self.staging)?)))
    }

    fn on_fatal(&self, reason: &str) {
        let reason = c_string(reason);
        // SAFETY: see `call`.
        self.call(self.options.on_fatal, |callback, context| unsafe { callback(context, reason.as_ptr()) });
    }

    fn on_event(&self, event: &Event) {
        let (kind, group, node, number) = match *event {
            Event::LeaderChanged { group, leader, epoch } => {
                (SYNOD_EVENT_LEADER_CHANGED, group, leader.unwrap_or(0), epoch.map_or(0, |epoch| epoch.number()))
            }
            Event::LeaderReady { group, epoch } => (SYNOD_EVENT_LEADER_READY, group, self.node, epoch.number()),
            Event::ConfigurationChanged { group, version, .. } => (SYNOD_EVENT_MEMBERS_CHANGED, group, 0, version),
            Event::GroupMade { group } | Event::GroupArrived { group } => (SYNOD_EVENT_REPLICA_ADDED, group, 0, 0),
            Event::GroupDropped { group } | Event::GroupLeft { group } => (SYNOD_EVENT_REPLICA_REMOVED, group, 0, 0),
            Event::CheckpointTaken { group, index } => (SYNOD_EVENT_CHECKPOINT_TAKEN, group, 0, index),
            Event::CheckpointInstalled { group, index } => (SYNOD_EVENT_CHECKPOINT_INSTALLED, group, 0, index),
            Event::PeerConnected { shard, node } => (SYNOD_EVENT_PEER_CONNECTED, 0, node, shard as u64),
            Event::PeerLost { shard, node } => (SYNOD_EVENT_PEER_LOST, 0, node, shard as u64),
            Event::DiskFull { shard } | Event::LogFull { shard, .. } => (SYNOD_EVENT_FULL, 0, 0, shard as u64),
            _ => (SYNOD_EVENT_OTHER, 0, 0, 0),
        };
        let text = c_string(format!("{event:?}"));
        let event = synod_event { kind: kind as u32, group, node, number, text: text.as_ptr() };
        // SAFETY: see `call`.
        self.call(self.options.on_event, |callback, context| unsafe { callback(context, &event) });
    }
}
