//! The calls that have a timeout, each with its outcome when no shard responds.
//!
//! `.ci/api` fails for a public call that is neither here nor in `untimed.txt`. It finds `caller.name(` and `Type::name(`
//! in each `cases!`.

use futures_util::StreamExt;
use synod::admin::{GroupSurvey, MembershipChange, NodeChange};
use synod::backup::{Claim, Download, Opening, Restore, Source, Survivor, Upload};
use synod::client::protocol::{MadeGroupV1, Request};
use synod::client::{Appender, AsyncClient, Client, Connector, ErrorKind, NodeClient};
use synod::config::{Bootstrap, Member, Retention};
use synod::error::{GroupError, MembershipError, TransferError};
use synod::log::{Bounds, Commit, Log, LogError, Writer};
use synod::placement::{PlacementCommand, PlacementError, Replicas};
use synod::{Config, Consistency, Entries, Handle, Pending, ReadError, RequestId, SubmitError, Subscription};
use synod_sim::{PATIENCE, free_addresses};

use super::{BEGINNING, Empty, TIMEOUT, block_on};

const ID: RequestId = RequestId { client: 1, sequence: 1 };
const GROUP_9: MadeGroupV1 = MadeGroupV1 { group: 9, uid: 1, ending: false };
const CLAIM: Claim = Claim { archive: 1, next_index: 0, blocks_writes: false };
const INFO: Request = Request::Info { group: 1, behind: 0 };

pub(super) struct Case<T> {
    pub(super) text: &'static str,
    /// Returns whether the call had the expected outcome.
    pub(super) call: fn(T) -> bool,
}

macro_rules! cases {
    ($caller:ident: $($call:expr,)+) => {
        &[$(Case { text: stringify!($call), call: |#[allow(unused_mut)] mut $caller| $call }),+]
    };
}

fn entry(bytes: usize) -> Entries {
    Entries::one(&vec![7; bytes]).unwrap()
}

fn create() -> PlacementCommand {
    PlacementCommand::Create { group: 8, replicas: Replicas::Nodes(vec![1]), phase_2: 0 }
}

fn new_node() -> Member {
    Member { node: 7, address: free_addresses(1)[0] }
}

fn commit_fails(append: impl Future<Output = Result<Commit, LogError>>) -> bool {
    block_on(block_on(append).unwrap()).is_err()
}

pub(super) const HANDLE: &[Case<Handle>] = cases! { node:
    node.submit(1, b"x", TIMEOUT).wait() == Err(SubmitError::Unknown),
    block_on(node.submit(1, b"x", TIMEOUT)) == Err(SubmitError::Unknown),
    block_on(node.submit(1, &vec![7; 8 << 20], TIMEOUT)) == Err(SubmitError::Unknown),
    node.submit_once(1, ID, b"x", TIMEOUT).wait_timeout(PATIENCE).ok() == Some(Err(SubmitError::Unknown)),
    node.new_request_id(1, TIMEOUT).wait().is_err(),
    node.submit_batch(1, entry(1), TIMEOUT).wait() == Err(SubmitError::Unknown),
    node.submit_batch_once(1, ID, entry(1), TIMEOUT).wait() == Err(SubmitError::Unknown),
    Pending::wait_timeout(node.info_async(1), TIMEOUT).is_err(),
    node.read_index(1, Consistency::Linearizable, TIMEOUT).wait() == Err(ReadError::TimedOut),
    block_on(node.query(2, Consistency::Stale, TIMEOUT, |_: &Empty| ())) == Err(ReadError::TimedOut),
    block_on(node.query_bytes(2, Consistency::Stale, TIMEOUT, b"")).is_err(),
    node.call(2, Vec::new(), TIMEOUT).wait().is_err(),
    node.wait_leader(1, TIMEOUT).is_none(),
    block_on(node.wait_leader_async(1, TIMEOUT)).is_none(),
    node.transfer_leadership(1, 2, TIMEOUT).wait() == Err(TransferError::TimedOut),
    node.create_group(9, TIMEOUT).wait() == Err(GroupError::Unknown),
    node.drop_group(9, TIMEOUT).wait() == Err(GroupError::Unknown),
    node.migrate_group(2, 0, TIMEOUT).wait() == Err(GroupError::Unknown),
    node.place_replicas(create(), TIMEOUT).wait() == Err(PlacementError::Unknown),
    node.change_membership(1, 0, MembershipChange::Add(2), TIMEOUT).wait() == Err(MembershipError::Unknown),
    node.change_nodes(NodeChange::Remove(2), TIMEOUT, |_| ()).wait().is_err(),
    node.trim_log(1, 1, TIMEOUT).wait().is_err(),
};

/// A read gives its shard at least 10 s.
pub(super) const HANDLE_READ: &[Case<Handle>] = cases! { node:
    node.read(1, 1, TIMEOUT).wait().err() == Some(ReadError::TimedOut),
};

pub(super) const SUBSCRIPTION: &[Case<Subscription>] = cases! { tail:
    tail.next(TIMEOUT).is_ok_and(|read| read.entries.is_empty()),
};

pub(super) const LOG: &[Case<Log>] = cases! { log:
    block_on(log.bounds()).is_err(),
    block_on(log.writer()).is_err(),
    block_on(log.writer_without_indexes()).is_err(),
    block_on(log.exclusive_writer()).is_err(),
    block_on(log.seal()).is_err(),
    block_on(log.truncate(1)).is_err(),
    block_on(log.refusal_reason(b"x")).is_none(),
    block_on(log.fetch_checkpoint()).is_err(),
    block_on(log.begin(BEGINNING)).is_err(),
    log.import_state("Cargo.toml".as_ref(), 1, |_, _| ()).is_err_and(|error| error.kind() != ErrorKind::Io),
};

pub(super) const KNOWN_LOG: &[Case<(Log, Bounds)>] = cases! { known:
    block_on(Log::exclusive_writer_after(&known.0, known.1)).is_err(),
};

pub(super) const WRITER: &[Case<Writer>] = cases! { writer:
    commit_fails(writer.append(b"x")),
    commit_fails(writer.append(&vec![7; 8 << 20])),
    commit_fails(writer.append_at(1, b"x")),
    commit_fails(writer.append_batch(&entry(1))),
    // More than a writer buffers.
    (0..100).any(|_| block_on(writer.append(&vec![7; 1 << 20])).is_err()),
    block_on(writer.append(b"x")).is_ok() && block_on(writer.flush()).is_err(),
    block_on(writer.append(b"x")).is_ok() && block_on(writer.settle()) != Ok(1),
    block_on(writer.truncate(1)).is_err(),
};

pub(super) const DOWNLOAD: &[Case<Download>] = cases! { download:
    (0..1000).any(|_| block_on(download.next()).is_err()),
};

pub(super) const RESTORE: &[Case<Restore>] = cases! { restore:
    block_on(restore.needs_checkpoint()).is_err(),
    block_on(restore.upload(None)).is_err(),
    commit_fails(restore.writer().append(b"x")),
    block_on(restore.open(Opening { next_index: 5, writer_epoch: 0, is_sealed: false }, &[])).is_err(),
};

pub(super) const UPLOAD: &[Case<Upload>] = cases! { upload:
    block_on(upload.write(&vec![7; 8 << 20])).is_err(),
    block_on(upload.finish()).is_err(),
};

pub(super) const SOURCE: &[Case<Source>] = cases! { source:
    block_on(source.state(1)).is_err(),
    block_on(source.subscribe(1).next()).unwrap().is_err(),
    block_on(source.claim(CLAIM)).is_err(),
    block_on(source.release(1)).is_err(),
};

pub(super) const SURVIVOR: &[Case<Survivor>] = cases! { survivor:
    block_on(survivor.check_unchanged()).is_err(),
    block_on(survivor.fetch_checkpoint()).is_err(),
};

pub(super) const ASYNC_CLIENT: &[Case<AsyncClient>] = cases! { client:
    block_on(client.submit(1, b"x")).is_err(),
    block_on(client.submit(1, &vec![7; 8 << 20])).is_err(),
    block_on(client.submit_batch(1, entry(1 << 20))).is_err(),
    block_on(client.submit_once(1, ID, b"x")).is_err(),
    block_on(client.new_request_id(1)).is_err(),
    block_on(client.read_index(1, Consistency::Linearizable)).is_err(),
    block_on(client.query_bytes(1, Consistency::Linearizable, b"")).is_err(),
    block_on(client.read(1, 1, Consistency::Stale)).is_err(),
    block_on(client.subscribe(1, 1).next()).unwrap().is_err(),
    block_on(client.with_zone("near").read(1, 1, Consistency::Stale)).is_err(),
    block_on(client.create_group(9, None)).is_err(),
    block_on(client.drop_group(9)).is_err(),
    block_on(client.groups()).is_err(),
    block_on(client.open_survivor(1, 1, 1)).is_err(),
};

pub(super) const CLIENT: &[Case<Client>] = cases! { client:
    client.leader(1).is_err(),
    client.open_session(1).is_err(),
    client.reopen_session(1, 5).is_err(),
    client.close_session(1, 5).is_err(),
    client.append(1, 5, 1, &entry(1)).is_err(),
    client.append(1, 5, 1, &entry(8 << 20)).is_err(),
    client.call(1, &Request::Append { group: 1, session: None, entries: entry(8 << 20) }, TIMEOUT).is_err(),
    client.read(1, 1, 1, TIMEOUT).is_err(),
    client.read_within(1, 1, 1, TIMEOUT, TIMEOUT).is_err(),
    client.read_index(1, 1, Consistency::Linearizable, TIMEOUT).is_err(),
    client.trim(1, 1, 1, TIMEOUT).is_err(),
    client.hold_log(1, 1, 1, 1, PATIENCE, TIMEOUT).is_err(),
    client.set_retention(1, Retention::UntilTrimmed).is_err(),
    client.set_retention_of(GROUP_9, Retention::UntilTrimmed).is_err(),
    client.claim_cluster(None).is_err(),
    client.confirmed_leader(1).is_err(),
    client.membership(1).is_err(),
    client.change_membership(1, 0, MembershipChange::Remove(3)).is_err(),
    { client.set_timeout(PATIENCE); client.transfer_leadership(1, 2, TIMEOUT).is_err() },
    client.create_group(9, 0).is_err(),
    client.create_group_on(9, 0, &Replicas::Copies(1)).is_err(),
    client.create_group_for_restore(9, 0, &Replicas::Copies(1), BEGINNING).is_err(),
    client.drop_group(9).is_err(),
    client.survey_group(9).is_err(),
    client.holes(1, 1, TIMEOUT).is_err(),
    client.accept_loss(1, 1, 2, TIMEOUT).is_err(),
    client.abandon_group(&GroupSurvey::default()).is_err(),
    client.migrate_group(2, 0).is_err(),
    client.place_replicas(&create()).is_err(),
    client.locate(1).is_err(),
    client.layout(1, TIMEOUT).is_err(),
    client.current_layout().is_err(),
    client.dynamic_groups(1, TIMEOUT).is_err(),
    client.register_node(1, new_node(), false, TIMEOUT).is_err(),
    client.registered_nodes(1, TIMEOUT).is_err(),
    client.forget(3).is_err(),
    client.change_nodes(NodeChange::Remove(3), TIMEOUT, |_| ()).is_err(),
    client.forgotten(1, TIMEOUT).is_err(),
    client.info(1, TIMEOUT).is_err(),
    client.info(77, TIMEOUT).is_err(),
    client.group_info(1, 1, TIMEOUT).is_err(),
    client.info_of_groups(1, &[1, 2], TIMEOUT).is_err(),
    client.log(1, 1, TIMEOUT).is_err(),
    client.logs(1, TIMEOUT).is_err(),
    client.logs_of_groups(1, &[1, 2], TIMEOUT).is_err(),
    client.peers(1, TIMEOUT).is_err(),
    client.health(1, TIMEOUT).is_err(),
    client.statistics(1, TIMEOUT).is_err(),
    client.cursors(1, None, TIMEOUT).is_err(),
    client.set_cursor(1, 1, "reader", 1, TIMEOUT).is_err(),
    client.set_cursor_by_uid(1, (9, 1), "reader", 1, TIMEOUT).is_err(),
    client.drop_cursor(1, 1, "reader", TIMEOUT).is_err(),
};

pub(super) const APPENDER: &[Case<Appender>] = cases! { appender:
    // More than the window.
    (0..1000).any(|_| appender.append(&entry(1 << 20)).is_err()),
    appender.append(&entry(1)).and_then(|_| appender.wait(PATIENCE)).is_err(),
    appender.append(&entry(1)).and_then(|_| appender.flush()).is_err(),
    appender.append(&entry(8 << 20)).and_then(|_| appender.flush()).is_err(),
};

pub(super) const NODE_CLIENT: &[Case<NodeClient>] = cases! { connection:
    connection.call(&INFO, TIMEOUT).is_err(),
    connection.receive(TIMEOUT).is_ok_and(|reply| reply.is_none()),
};

/// Only for frozen nodes: a handshake needs no shard.
pub(super) const CONNECTOR: &[Case<Connector>] = cases! { cluster:
    cluster.connect(cluster.members[0], 1, TIMEOUT).is_err(),
    cluster.connect_polled(cluster.members[0], 1, TIMEOUT).is_err(),
    NodeClient::connect(&cluster, cluster.members[0], 1, TIMEOUT).is_err(),
};

pub(super) const EMPTY_NODE: &[Case<(Bootstrap, Config)>] = cases! { new:
    Bootstrap::run_timeout(new.0, &new.1, TIMEOUT, |_| ()).is_err_and(|error| error.kind() == ErrorKind::Unavailable),
};
