//! A cause has one error kind and one effect, through a handle and through both clients.

use std::sync::Arc;
use std::time::Duration;

use synod::admin::MembershipChange;
use synod::client::{AsyncClient, Client};
use synod::error::{Overload, Rejection};
use synod::{CommittedBatch, Entries, Error, ErrorKind, MachineError, Options, RequestId, StateMachine, SubmitError};
use synod_sim::{Cluster, PATIENCE};

/// All calls are refused with this kind, and without an effect.
macro_rules! refused {
    ($kind:expr; $($call:expr),+ $(,)?) => {$(
        let error: Error = $call.map(drop).unwrap_err().into();
        assert_eq!((error.kind(), error.may_have_taken_effect()), ($kind, false), "{}: {error}", stringify!($call));
    )+};
}

#[tokio::test]
#[allow(clippy::useless_conversion, reason = "some calls return `Error` itself")]
async fn handles_and_clients_report_refusals_alike() {
    use ErrorKind::{Conflict, Exists, Invalid, NotFound, TooLarge, Unavailable};
    let cluster = Cluster::start(1, |config| (config.groups, config.shards) = (2, 2));
    let (node, file) = (cluster.leader(1), cluster.configs[0].cluster());
    let (mut blocking, client) = (Client::new(file.clone()), AsyncClient::new(file).unwrap());
    for group in [9, 10, 11] {
        client.create_group(group, None).await.unwrap();
    }
    client.drop_group(11).await.unwrap();
    assert_eq!(client.groups().await, Ok(vec![1, 2, 9, 10]));

    for (id, kind) in [(9, Exists), (1, Invalid), (1 << 63, Invalid)] {
        refused!(kind; node.create_group(id, PATIENCE).await, blocking.create_group(id, 0));
        refused!(kind; client.create_group(id, None).await);
    }
    refused!(NotFound; node.drop_group(11, PATIENCE).await, blocking.drop_group(11), client.drop_group(11).await);
    refused!(Invalid; blocking.create_group(12, 5));
    refused!(Invalid; node.migrate_group(9, 7, PATIENCE).await, blocking.migrate_group(9, 7));
    refused!(Unavailable; node.transfer_leadership(1, 7, PATIENCE).await, blocking.transfer_leadership(1, 7, PATIENCE));
    let version = node.membership(1).unwrap().version;
    for (version, change, kind) in [
        (99, MembershipChange::Remove(1), Conflict),
        (version, MembershipChange::Remove(1), Invalid),
        (version, MembershipChange::Add(1), Conflict),
        (version, MembershipChange::Add(7), NotFound),
    ] {
        refused!(kind; node.change_membership(1, version, change, PATIENCE).await);
        refused!(kind; blocking.change_membership(1, version, change));
    }

    let (entry, session, huge) = (Entries::one(b"x").unwrap(), blocking.open_session(1).unwrap(), vec![0; 65 << 20]);
    refused!(NotFound; node.submit(11, b"x", PATIENCE).await, client.submit(11, b"x").await);
    refused!(NotFound; node.open_log(11).seal().await, client.open_log(11).seal().await);
    refused!(NotFound; blocking.append(11, session, 1, &entry));
    refused!(Conflict; blocking.append(1, session, 5, &entry));
    refused!(TooLarge; node.submit(1, &huge, PATIENCE).await, client.submit(1, &huge).await);
}

#[tokio::test]
async fn handles_and_clients_report_closed_logs_and_outages_alike() {
    let mut cluster = Cluster::start(2, |config| config.groups = 3);
    let (node, client) = (cluster.node(1).clone(), AsyncClient::new(cluster.configs[0].cluster()).unwrap());
    let id = RequestId { client: 1, sequence: 2 };
    client.submit_once(3, id, b"x").await.unwrap();
    refused!(ErrorKind::IdReused; node.submit_once(3, id, b"y", PATIENCE).await, client.submit_once(3, id, b"y").await);
    node.open_log(1).seal().await.unwrap();
    node.open_log(2).exclusive_writer().await.unwrap();
    for (group, kind) in [(1, ErrorKind::Sealed), (2, ErrorKind::Fenced)] {
        refused!(kind; node.submit(group, b"x", PATIENCE).await, client.submit(group, b"x").await);
        refused!(kind; node.open_log(group).writer().await, client.open_log(group).writer().await);
    }

    cluster.stop_node(2);
    let timeout = Duration::from_millis(300);
    let client = client.with_timeout(timeout);
    refused!(ErrorKind::Unavailable; node.open_log(3).with_timeout(timeout).seal().await, client.open_log(3).seal().await);
}

#[tokio::test]
async fn handles_and_clients_report_a_full_log_alike() {
    let cluster = Cluster::start(1, |config| {
        (config.keep, config.segment_mib, config.retain_mib, config.wal_mib_max) =
            (synod::config::Retention::Window, 4, 4, 40)
    });
    let (node, file, entry) = (cluster.leader(1), cluster.configs[0].cluster(), vec![7; 256 << 10]);
    let (mut blocking, client) = (Client::new(file.clone()), AsyncClient::new(file).unwrap());
    let (session, timeout) = (blocking.open_session(1).unwrap(), Duration::from_secs(3));
    let client = client.with_timeout(timeout);
    let writers = [node.open_log(1).with_timeout(timeout).writer().await, client.open_log(1).writer().await];
    node.pin_log(1, "a reader", 1, Duration::from_secs(3600)).unwrap();
    let is_full =
        |outcome| matches!(outcome, Err(SubmitError::Rejected(Rejection::Overloaded { what: Overload::Log, .. })));
    assert!((0..1000).any(|_| is_full(node.submit(1, &entry, timeout).wait())));

    refused!(ErrorKind::Overloaded; client.submit(1, &entry).await);
    for writer in writers {
        let mut writer = writer.unwrap();
        refused!(ErrorKind::Overloaded; writer.append(&entry).await.unwrap().await);
    }
    blocking.set_timeout(timeout);
    assert_eq!(
        blocking.append(1, session, 1, &Entries::one(&entry).unwrap()).unwrap_err().kind(),
        ErrorKind::Overloaded
    );
}

struct Refusing;

impl StateMachine for Refusing {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, _: &CommittedBatch<'_>) -> Result<(), MachineError> {
        Ok(())
    }

    fn prepares_proposals(&self) -> bool {
        true
    }

    fn before_propose(&mut self, entry: &[u8]) -> Result<Option<Vec<u8>>, MachineError> {
        Err(format!("item {} has no price", entry[0]).into())
    }
}

#[tokio::test]
async fn the_reason_of_a_refusal_reaches_every_caller() {
    let mut cluster = Cluster::prepare(2, |config| config.preferred_leader = Some(1));
    let options = Options { machines: Some(Arc::new(|_| Ok(Some(Box::new(Refusing))))), ..Options::default() };
    (1..=2).for_each(|node| cluster.start_with(node, options.clone()));
    synod_sim::wait_until("node 1 leads", || cluster.leader(1).node() == 1);
    for (item, node) in (1..).zip(cluster.handles()) {
        refused!(ErrorKind::Refused; node.submit(1, &[item], PATIENCE).await);
        assert_eq!(node.open_log(1).refusal_reason(&[item]).await, Some(format!("item {item} has no price")));
    }
    let (file, entry) = (cluster.configs[0].cluster(), Entries::one(&[4]).unwrap());
    refused!(ErrorKind::Refused; Client::new(file.clone()).append(1, cluster.session(1, 1), 1, &entry));
    let client = AsyncClient::new(file).unwrap();
    assert!(client.submit(1, &[3]).await.unwrap_err().to_string().ends_with("item 3 has no price"));
    assert_eq!(client.open_log(1).refusal_reason(&[5]).await, None);

    // Records that end in their own CRC32C all have the same CRC32C.
    let records = [[6, 0xb9, 0xb4, 0xdc, 0x74], [7, 0xba, 0x37, 0xb7, 0x86]];
    for record in &records {
        refused!(ErrorKind::Refused; client.submit(1, record).await);
    }
    for record in &records {
        assert_eq!(client.open_log(1).refusal_reason(record).await, Some(format!("item {} has no price", record[0])));
    }
}
