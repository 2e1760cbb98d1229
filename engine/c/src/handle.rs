//! Starting and stopping nodes and clients.

use std::mem::MaybeUninit;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use synod::client::{AsyncClient, Connector};
use synod::config::{Bootstrap, ClusterConfig};
use synod::{Config, Handle, Node};

use self::synod_origin::*;
use crate::boundary::{
    boxed, c_string, choose, create, enter, lock, may_block, panicked, required, timeout, without_sigpipe,
};
use crate::config::synod_config;
use crate::error::synod_code::SYNOD_ERROR_OTHER;
use crate::error::{Fallible, invalid, io_error, stopped, synod_error};
use crate::executor::Executor;
use crate::logging::log_by_default;
use crate::options::{Hooks, synod_options};
use crate::result::{Value, synod_result};
use crate::{stderr, thread_exit, threads};

/// How often a stop checks whether it waits in vain.
const STOP_CHECK_INTERVAL: Duration = Duration::from_secs(1);

type RunningNode = Option<(Node, Arc<Hooks>)>;

/// A node in this process, or a client of nodes in other processes. Calls work with both, unless they say otherwise.
pub struct synod_handle {
    pub(crate) target: Target,
    pub(crate) executor: Arc<Executor>,
    node: Arc<Mutex<RunningNode>>,
}

pub(crate) enum Target {
    Node(Handle),
    Client(AsyncClient, Connector),
}

/// How a node gets its data directory.
#[repr(C)]
pub enum synod_origin {
    /// Does nothing if the node is initialized. Otherwise "dir" must be an empty directory, and the call waits until
    /// the other members' responses show which case below applies. Make sure that the volume is mounted: an empty mount
    /// point would replace the node. It never creates a cluster: use SYNOD_ORIGIN_NEW once, for any one member.
    SYNOD_ORIGIN_AUTO = 0,
    /// A member of a new cluster. Never use it again for a node that has lost its data.
    SYNOD_ORIGIN_NEW = 1,
    /// A further node of a running cluster; see synod_register_node.
    SYNOD_ORIGIN_JOIN = 2,
    /// The replacement for a node's lost directory.
    SYNOD_ORIGIN_REPLACE = 3,
}

impl synod_handle {
    pub(crate) fn node(&self) -> Fallible<&Handle> {
        match &self.target {
            Target::Node(node) => Ok(node),
            Target::Client(..) => Err(invalid("this call needs a node's handle, not a client's")),
        }
    }

    pub(crate) fn inspect<T>(&self, inspect: impl FnOnce(&Node) -> T) -> Fallible<T> {
        self.node().and_then(|_| may_block())?;
        drop(self.executor.permit()?);
        Ok(inspect(&lock(&self.node).as_ref().ok_or_else(stopped)?.0))
    }

    fn stop(&self) -> Fallible<()> {
        if self.executor.is_inherited() {
            return Ok(());
        }
        may_block()?;
        let executor = Arc::clone(&self.executor);
        let node = Arc::clone(&self.node);
        let (running, ended) = mpsc::channel::<()>();
        let stop = move || {
            executor.stop(|| {
                let Some((node, hooks)) = lock(&node).take() else { return };
                node.shutdown();
                hooks.close();
                // A static destructor runs after the exit handler.
                stderr::flush();
            });
            drop(running);
        };
        let thread = threads::spawn("synod-stop", stop).map_err(io_error)?;
        while ended.recv_timeout(STOP_CHECK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            if thread_exit::has_lost_a_thread() {
                let text = "a callback has ended its thread: stop handles before their callbacks' interpreter";
                return Err(synod_error::new(SYNOD_ERROR_OTHER, text));
            }
        }
        thread.join().map_err(|_| panicked())
    }
}

fn bootstrap(config: &Config, timeout: Duration) -> Fallible<()> {
    let mut last = String::new();
    let report = |why: &str| {
        if std::mem::replace(&mut last, why.into()) != why {
            tracing::warn!("{why}");
        }
    };
    Ok(Bootstrap::default().allow_root_disk(true).run_timeout(config, timeout, report).map(drop)?)
}

fn init(config: Option<&synod_config>, init: impl FnOnce(&Config) -> Fallible<()> + Send) -> Fallible<()> {
    let config = required(config, "config")?;
    log_by_default();
    without_sigpipe(|| init(&config.build(Config::from_settings)?))
}

/// Initializes a node's data directory, with a synod_origin. Blocks.
#[unsafe(no_mangle)]
pub extern "C" fn synod_node_init(config: Option<&synod_config>, origin: u32) -> *mut synod_error {
    let ways = [
        (SYNOD_ORIGIN_AUTO as u32, (|config| bootstrap(config, Duration::MAX)) as fn(&Config) -> _),
        (SYNOD_ORIGIN_NEW as u32, |config| Ok(Node::init(config)?)),
        (SYNOD_ORIGIN_JOIN as u32, |config| Ok(Node::init_joining(config)?)),
        (SYNOD_ORIGIN_REPLACE as u32, |config| Ok(Node::init_replacement(config)?)),
    ];
    enter(|| init(config, choose(origin, "synod_origin", ways)?))
}

/// Like synod_node_init with SYNOD_ORIGIN_AUTO, which waits without a limit. After the timeout it fails with
/// SYNOD_ERROR_UNAVAILABLE, names the members that it waited for, and leaves "dir" empty.
#[unsafe(no_mangle)]
pub extern "C" fn synod_node_init_auto(config: Option<&synod_config>, timeout_ms: u32) -> *mut synod_error {
    enter(|| init(config, |config| bootstrap(config, timeout(timeout_ms))))
}

/// Starts a node from its data directory, and blocks until it has recovered. `options` may be NULL: the groups are then
/// logs without state machines. Callbacks may run before this function returns.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn synod_node_start(
    config: Option<&synod_config>,
    options: *const synod_options,
    out: Option<&mut MaybeUninit<*mut synod_handle>>,
) -> *mut synod_error {
    create(out, || {
        let config = required(config, "config")?.build(Config::from_settings)?;
        // SAFETY: the caller lends its options.
        let hooks = Arc::new(unsafe { Hooks::new(options, &config) }?);
        log_by_default();
        let start = || {
            let executor = Executor::start()?.into();
            let node = Node::start(config, hooks.options()).inspect_err(|_| hooks.close())?;
            Ok(synod_handle {
                target: Target::Node(node.handle()),
                executor,
                node: Arc::new(Some((node, hooks)).into()),
            })
        };
        without_sigpipe(start).map(boxed)
    })
}

/// Opens a client. It connects on demand, finds the leaders, and fails over. Blocks briefly.
#[unsafe(no_mangle)]
pub extern "C" fn synod_client_open(
    config: Option<&synod_config>,
    out: Option<&mut MaybeUninit<*mut synod_handle>>,
) -> *mut synod_error {
    let open = || {
        log_by_default();
        let connector = Connector::new(required(config, "config")?.build(ClusterConfig::from_settings)?)?;
        let target = Target::Client(AsyncClient::new(connector.clone()).map_err(io_error)?, connector);
        Ok(synod_handle { target, executor: Executor::start()?.into(), node: Arc::default() })
    };
    create(out, || without_sigpipe(open).map(boxed))
}

/// Stops a handle; a node first transfers its leadership. Calls in flight end, perhaps with an error, except for a
/// client's calls about groups and members. Later calls fail with SYNOD_ERROR_STOPPED. Idempotent.
///
/// Blocks until all callbacks have returned and the state machines are destroyed. Only a state machine that is stuck
/// for 10 s is left behind, and is destroyed when it returns.
#[unsafe(no_mangle)]
pub extern "C" fn synod_stop(handle: Option<&synod_handle>) -> *mut synod_error {
    enter(|| required(handle, "handle")?.stop())
}

/// Stops and frees a handle, or ignores NULL. Its writers and subscriptions may be freed before or afterwards. Blocks;
/// after an error the handle is not freed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn synod_handle_free(handle: *mut synod_handle) -> *mut synod_error {
    enter(|| {
        // SAFETY: the handle is valid. It is only borrowed here, because callbacks may use it until it has stopped.
        let Some(shared) = unsafe { handle.as_ref() }.filter(|handle| !handle.executor.is_inherited()) else {
            return Ok(());
        };
        shared.stop()?;
        // SAFETY: the handle is from `boxed`, and the caller gives it up.
        drop(unsafe { Box::from_raw(handle) });
        Ok(())
    })
}

/// A node's metrics in Prometheus's format, as `text`. Blocks for up to half a second.
#[unsafe(no_mangle)]
pub extern "C" fn synod_metrics(
    handle: Option<&synod_handle>,
    out: Option<&mut MaybeUninit<*mut synod_result>>,
) -> *mut synod_error {
    create(out, || {
        let metrics = required(handle, "handle")?.inspect(Node::metrics)?;
        Ok(Value::Text(c_string(metrics.to_prometheus())).into_raw())
    })
}
