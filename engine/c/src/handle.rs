//! Starting and stopping nodes and clients.

use std::mem::MaybeUninit;
use std::sync::{Arc, Mutex};

use synod::client::{AsyncClient, Connector};
use synod::config::{Bootstrap, ClusterConfig};
use synod::{Config, Handle, Node, StartError};

use self::synod_origin::*;
use crate::boundary::{boxed, c_string, choose, create, enter, lock, may_block, required, without_sigpipe};
use crate::config::synod_config;
use crate::error::{Fallible, invalid, io_error, stopped, synod_error};
use crate::executor::Executor;
use crate::logging::log_by_default;
use crate::options::{Hooks, synod_options};
use crate::result::{Value, synod_result};

/// A node in this process, or a client of nodes in other processes. Calls work with both, unless they say otherwise.
pub struct synod_handle {
    pub(crate) target: Target,
    pub(crate) executor: Arc<Executor>,
    node: Mutex<Option<(Node, Arc<Hooks>)>>,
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
    /// point would replace the node.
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

    fn stop(&self) -> Fallible<()> {
        without_sigpipe(|| {
            self.executor.stop(|| {
                let Some((node, hooks)) = lock(&self.node).take() else { return };
                node.shutdown();
                hooks.close();
            });
            Ok(())
        })
    }
}

fn bootstrap(config: &Config) -> Result<(), StartError> {
    let mut last = String::new();
    let report = |why: &str| {
        if std::mem::replace(&mut last, why.into()) != why {
            tracing::warn!("{why}");
        }
    };
    Bootstrap::default().allow_root_disk(true).run(config, report).map(drop)
}

/// Initializes a node's data directory, with a synod_origin. Blocks.
#[unsafe(no_mangle)]
pub extern "C" fn synod_node_init(config: Option<&synod_config>, origin: u32) -> *mut synod_error {
    let ways = [
        (SYNOD_ORIGIN_AUTO as u32, bootstrap as fn(&Config) -> _),
        (SYNOD_ORIGIN_NEW as u32, Node::init),
        (SYNOD_ORIGIN_JOIN as u32, Node::init_joining),
        (SYNOD_ORIGIN_REPLACE as u32, Node::init_replacement),
    ];
    enter(|| {
        let (config, init) = (required(config, "config")?, choose(origin, "synod_origin", ways)?);
        log_by_default();
        without_sigpipe(|| Ok(init(&config.build(Config::from_settings)?)?))
    })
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
            Ok(synod_handle { target: Target::Node(node.handle()), executor, node: Some((node, hooks)).into() })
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
        Ok(synod_handle { target, executor: Executor::start()?.into(), node: None.into() })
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
        let Some(shared) = (unsafe { handle.as_ref() }) else { return Ok(()) };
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
        let handle = required(handle, "handle")?;
        handle.node().and_then(|_| may_block())?;
        let metrics = lock(&handle.node).as_ref().ok_or_else(stopped)?.0.metrics();
        Ok(Value::Text(c_string(metrics.to_prometheus())).into_raw())
    })
}
