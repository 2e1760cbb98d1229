//! The Rust items that the user docs of release b6ea905 name in prose, or that its examples use.

use std::time::Duration;

use synod::client::{AsyncClient, Client, Connector, PolledClient};
use synod::config::{Bootstrap, Member, Retention, new_cluster_id};
use synod::log::{Bounds, Commit, Log, LogError, Writer};
use synod::machine::{CheckpointFiles, MachineFactory, Router};
use synod::monitoring::Report;
use synod::placement::PlacementCommand;
use synod::propose::{Epoch, Proposer};
use synod::shard_local::{Producer, ShardStream};
use synod::testing::{Check, Disk, File, Simulator, TestCluster};
use synod::tls::DevAuthority;
use synod::{
    Config, Consistency, Entries, Error, ErrorKind, Event, Executed, Handle, Node, NodeId, Options, Pending, ReadError,
    ReadPoint, RequestId, StartError, StateMachine, SubmitError,
};
use synod_archive::{Archive, RestoreOptions, RunOptions};

/// The table on the crate's front page.
mod modules {
    use synod::{
        admin, backup, batch, client, config, error, limits, log, log_store, machine, monitoring, placement, propose,
        rpc, shard_local, testing, tls, transport,
    };
}

/// The examples' other imports.
mod examples {
    use synod::backup::Source;
    use synod::client::log_requests::LogInfo;
    use synod::client::{CallError, ClientError};
    use synod::config::DiskBackend;
    use synod::error::{ConfigError, Overload, ProposeError, Rejection};
    use synod::log_store::{Disk, DiskDone, DiskError, DiskOp, LogPlace, LogStore, SegmentSource};
}

fn node(node: Node, config: Config, options: Options) {
    let _ = (Node::init, Node::start, Node::prepare_shutdown, Node::shutdown, Node::shutdown_async);
    let _ = node.metrics().families();
    let _ = (Config::from_env, config.metrics, config.tls);
    let _ = (options.apply_threads, options.on_fatal, options.transport, options.without_glommio);
    let _ = (Report::default().unready("reason"), Error::kind, Error::may_have_taken_effect);
}

fn handle(handle: Handle, stream: std::net::TcpStream) {
    let _ = (Handle::submit, Handle::submit_once, Handle::propose, Handle::open_session, Handle::open_log);
    let _ = (Handle::read, Handle::read_index, Handle::query_bytes, Handle::subscribe, Handle::set_cursor);
    let _ = (Handle::create_group, Handle::drop_group, Handle::place_replicas, Handle::report, Handle::call);
    let _ = (Handle::leader, Handle::wait_leader, Handle::info);
    let _ = (Handle::leader_async, Handle::wait_leader_async, Handle::info_async);
    handle.on_call(|_| ());
    let _ = handle.admit_client(&stream);
    let _ = handle.on_shard(1, |_| ());
    let _ = handle.serve_on_shard(0, stream, |_: ShardStream| async {});

    // Only in the examples.
    let _ = (Handle::execute_batch, Handle::propose_in_session, Handle::proposer, Handle::shard_of);
    let _ = (Handle::set_retention, Handle::take_checkpoint, Handle::transfer_leadership);
}

fn state_machine<M: StateMachine>() {
    let _ = (M::apply_batches, M::before_propose, M::checkpoints_on_demand, M::dropped, M::query_bytes);
}

fn clients() {
    let _ = |cluster: Connector| AsyncClient::on_tokio(cluster);
    let _ = (AsyncClient::submit_once, AsyncClient::query_bytes, AsyncClient::read_index);
    let _ = (AsyncClient::create_group, AsyncClient::groups, AsyncClient::drop_group);
    let _ = (Client::appender, Client::read, Client::read_index, Client::trim);
    let _ = (Client::set_read_ahead, Client::set_timeout);
}

fn writers() {
    let _ = (Log::writer, Log::exclusive_writer_after, Log::bounds, Log::seal, Log::truncate);
    let _ = (Log::with_timeout, Log::refusal_reason);
    let _ = (Writer::append_at, Writer::append_batch, Writer::settle);
}

fn backups() {
    let _ = (Log::fetch_checkpoint, Log::begin, Archive::read);
}

fn testing() {
    let _ = (TestCluster::cut_off, TestCluster::reconnect, File::len, File::set_len);
    let _ = [Check::Determinism, Check::Checkpoint, Check::DurableIndex];
}

fn variants(event: Event, command: PlacementCommand, submit: SubmitError, log: LogError) {
    use synod::ErrorKind::*;
    let _ = [AnswerLost, Denied, Fenced, IdReused, Invalid, NotFound, NotLeader];
    let _ = [OutcomeUnknown, Overloaded, Pinned, Refused, Sealed, Unavailable];
    let _ = [Consistency::Linearizable, Consistency::Quorum, Consistency::AtLeast(1), Consistency::Stale];
    let _ = ReadError::UnknownGroup;
    let _ = matches!(event, Event::LeaderReady { .. } | Event::LeaderChanged { .. });
    let _ = matches!(command, PlacementCommand::Create { .. });
    let _ =
        matches!(submit, SubmitError::Rejected(_) | SubmitError::IdReused | SubmitError::Fenced | SubmitError::Sealed);
    let _ = matches!(log, LogError::IndexLost | LogError::OutcomeUnknown(_) | LogError::Pinned(_));
    let _ = matches!(log, LogError::Fenced { .. } | LogError::Sealed);
}
