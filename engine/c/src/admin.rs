//! Groups, members and leaders. These calls are rare, so they only block.

use std::ffi::c_char;
use std::mem::MaybeUninit;
use std::time::Duration;

use synod::admin::{MembershipChange, catalog_group};
use synod::client::Client;
use synod::config::{Member, Retention, hosts};
use synod::error::{ProposeError, RegisterError, Rejection};
use synod::{Handle, ReadError};

use self::synod_change::*;
use crate::boundary::{choose, create, enter, may_block, required, text, timeout, within, without_sigpipe};
use crate::error::synod_code::SYNOD_ERROR_UNAVAILABLE;
use crate::error::{Fallible, invalid, synod_error};
use crate::handle::{Target, synod_handle};
use crate::result::{Value, synod_result};

/// A change of a group's voters.
#[repr(C)]
pub enum synod_change {
    /// Gives the node a vote, once it has caught up.
    SYNOD_ADD_VOTER = 1,
    /// The same for a node that is configured as a witness.
    SYNOD_ADD_WITNESS = 2,
    /// Takes the node's vote away.
    SYNOD_REMOVE_VOTER = 3,
}

/// `address` must be null, or a string.
pub(crate) unsafe fn member(node: u64, address: *const c_char) -> Fallible<Member> {
    // SAFETY: see above.
    Ok(Member { node, address: hosts::parse(unsafe { text(address, "address") }?).map_err(invalid)? })
}

pub(crate) fn run<T: Send>(
    handle: Option<&synod_handle>,
    timeout_ms: u32,
    at_node: impl FnOnce(&Handle, Duration) -> Fallible<T>,
    by_client: impl FnOnce(&mut Client, Duration) -> Fallible<T> + Send,
) -> Fallible<T> {
    let handle = may_block().and(required(handle, "handle"))?;
    let timeout = timeout(timeout_ms);
    drop(handle.executor.permit()?);
    match &handle.target {
        Target::Node(node) => at_node(node, timeout),
        Target::Client(_, connector) => without_sigpipe(|| {
            let mut client = connector.client();
            client.set_timeout(timeout);
            by_client(&mut client, timeout)
        }),
    }
}

/// The group id of a catalog: a replicated list of groups, with its own leader and voters. Group G is in catalog G
/// modulo the cluster's first number of shards.
#[unsafe(no_mangle)]
pub extern "C" fn synod_catalog_group(number: u16) -> u64 {
    catalog_group(number.into())
}

/// Creates a group on all nodes, with an id above the config's "groups". Blocks.
#[unsafe(no_mangle)]
pub extern "C" fn synod_create_group(handle: Option<&synod_handle>, group: u64, timeout_ms: u32) -> *mut synod_error {
    enter(|| {
        run(
            handle,
            timeout_ms,
            |node, timeout| Ok(node.create_group(group, timeout).wait().map(drop)?),
            |client, _| Ok(client.create_group(group, 0).map(drop)?),
        )
    })
}

/// Deletes a created group with all its data. Blocks.
#[unsafe(no_mangle)]
pub extern "C" fn synod_drop_group(handle: Option<&synod_handle>, group: u64, timeout_ms: u32) -> *mut synod_error {
    enter(|| {
        run(
            handle,
            timeout_ms,
            |node, timeout| Ok(node.drop_group(group, timeout).wait().map(drop)?),
            |client, _| Ok(client.drop_group(group).map(drop)?),
        )
    })
}

/// Sets whether a log retains all entries until they are truncated, as a database's WAL must, or only the newest. The
/// config's "keep" is the default. A node must lead the group. Blocks.
#[unsafe(no_mangle)]
pub extern "C" fn synod_set_retention(
    handle: Option<&synod_handle>,
    group: u64,
    retains_all: bool,
    timeout_ms: u32,
) -> *mut synod_error {
    let retention = if retains_all { Retention::UntilTrimmed } else { Retention::Window };
    let at_node = |node: &Handle, timeout| {
        Ok(node
            .set_retention(group, retention)
            .wait_timeout(timeout)
            .unwrap_or(Err(ProposeError::Unknown))
            .map(drop)?)
    };
    enter(|| run(handle, timeout_ms, at_node, |client, _| Ok(client.set_retention(group, retention)?)))
}

/// Blocks until a group has a leader, and stores its id.
#[unsafe(no_mangle)]
pub extern "C" fn synod_wait_leader(
    handle: Option<&synod_handle>,
    group: u64,
    timeout_ms: u32,
    leader: Option<&mut MaybeUninit<u64>>,
) -> *mut synod_error {
    let none = || synod_error::new(SYNOD_ERROR_UNAVAILABLE, format_args!("this node knows no leader of group {group}"));
    let at_node = |node: &Handle, timeout| {
        let permit = required(handle, "handle")?.executor.permit()?;
        permit.block_on(async { node.wait_leader_async(group, timeout).await.ok_or_else(none) })
    };
    enter(|| {
        required(leader, "leader")?.write(run(handle, timeout_ms, at_node, |client, _| Ok(client.leader(group)?.0))?);
        Ok(())
    })
}

/// Makes node `to` the group's leader. A node must lead the group. Blocks.
#[unsafe(no_mangle)]
pub extern "C" fn synod_transfer_leadership(
    handle: Option<&synod_handle>,
    group: u64,
    to: u64,
    timeout_ms: u32,
) -> *mut synod_error {
    enter(|| {
        run(
            handle,
            timeout_ms,
            |node, timeout| Ok(node.transfer_leadership(group, to, timeout).wait()?),
            |client, timeout| Ok(client.transfer_leadership(group, to, timeout)?),
        )
    })
}

/// Makes a further node at "host:port" known to the cluster. It gets no vote: synod_add_node does both. Blocks.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn synod_register_node(
    handle: Option<&synod_handle>,
    node: u64,
    address: *const c_char,
    is_witness: bool,
    timeout_ms: u32,
) -> *mut synod_error {
    enter(|| {
        // SAFETY: the caller lends a string.
        let member = unsafe { member(node, address) }?;
        let at_node = |node: &Handle, timeout| {
            let registered = node.register_node(member, is_witness);
            Ok(registered.wait_timeout(timeout).unwrap_or(Err(RegisterError::Unknown))?)
        };
        let by_client = |client: &mut Client, timeout| {
            let (leader, _) = client.leader(catalog_group(0))?;
            Ok(client.register_node(leader, member, is_witness, timeout)?)
        };
        run(handle, timeout_ms, at_node, by_client).map(drop)
    })
}

/// A group's `voters` and their `version`, as this node or, for a client, the leader knows them. Blocks.
#[unsafe(no_mangle)]
pub extern "C" fn synod_members(
    handle: Option<&synod_handle>,
    group: u64,
    timeout_ms: u32,
    out: Option<&mut MaybeUninit<*mut synod_result>>,
) -> *mut synod_error {
    let at_node = |node: &Handle, timeout| {
        let node = node.clone();
        let members = within(timeout, move || node.membership(group))?.ok_or(ReadError::TimedOut)?;
        Ok(members.ok_or(Rejection::UnknownGroup)?)
    };
    create(out, || {
        let members = run(handle, timeout_ms, at_node, |client, _| Ok(client.membership(group)?))?;
        Ok(Value::Members(members.into()).into_raw())
    })
}

/// Makes a synod_change, if the voters still have `version`. For all groups at once, see synod_add_node.
/// A node must lead the group. Blocks.
#[unsafe(no_mangle)]
pub extern "C" fn synod_change_members(
    handle: Option<&synod_handle>,
    group: u64,
    version: u64,
    change: u32,
    node: u64,
    timeout_ms: u32,
) -> *mut synod_error {
    let changes = [
        (SYNOD_ADD_VOTER as u32, MembershipChange::Add(node)),
        (SYNOD_ADD_WITNESS as u32, MembershipChange::AddWitness(node)),
        (SYNOD_REMOVE_VOTER as u32, MembershipChange::Remove(node)),
    ];
    enter(|| {
        let change = choose(change, "synod_change", changes)?;
        let at_node = |node: &Handle, timeout| Ok(node.change_membership(group, version, change, timeout).wait()?);
        run(handle, timeout_ms, at_node, |client, _| Ok(client.change_membership(group, version, change)?)).map(drop)
    })
}
