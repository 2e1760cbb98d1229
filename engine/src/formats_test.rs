//! The pages that describe formats state the versions that the code writes, and derived encodings stay as they are.

mod recorded;

use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;
use synod_core::{Ballot, Body, MemberId, Slot, Value};
use synod_transport::{datagram, frame, hello};
use synod_wal::segment;

use crate::api::backup::{Beginning, Claim, Opening};
use crate::api::groups::{DynamicGroup, GroupChange, GroupError};
use crate::api::holes::{Hole, HoleState};
use crate::api::keep::Retention;
use crate::api::log::{Bounds, LogError};
use crate::api::outcome::{Overload, Rejection};
use crate::api::placement::room::{Bytes, Footprint, ReplicaSize, RoomMap};
use crate::api::placement::{GroupLayout, Layout, Move, NodeLayout, PlacementCommand, Policy, Replicas};
use crate::api::reads::Consistency;
use crate::checkpoint::{format, packs};
use crate::codec::persist::Summary;
use crate::codec::wire;
use crate::codec::wire::group_commands::{CommandOutcome, GroupCommand};
use crate::codec::wire::holes::{holdings_record, wanted_record};
use crate::codec::wire::log_calls::{BackupCall, LogCall, LogOutcome, Operation, Stamp};
use crate::codec::wire::placement::{PlacementMessage, Profile, RoomReport, WalRoom};
use crate::codec::wire::queries::QueryFailure;
use crate::codec::wire::survivors::{AdoptedBatch, SurvivorCall};
use crate::data_dir::meta;
use crate::protocol::log_requests::{AdminReply, AdminRequest};
use crate::state::apply::ApplyState;
use crate::state::backup::BackupCommand;
use crate::state::catalog::{self, CatalogState, placing};
use crate::state::control::LogCommand;
use crate::state::holdings::Holdings;
use crate::state::holes::RecordedHoles;
use crate::state::kind::{BatchKind, KindFields};
use crate::state::payload::BatchHeader;
use crate::state::placements::Command;
use crate::state::sessions::command::Command as SessionCommand;
use crate::state::sessions::ids::{SequenceNumber, SessionId};
use crate::state::varint;

#[test]
fn pages_state_the_versions_that_are_written() {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs");
    if !docs.is_dir() {
        eprintln!("skipped: a package has no pages");
        return;
    }
    let (segment, log_frame) = (segment::SEGMENT_VERSION, synod_wal::frame::FRAME_VERSION);
    let (record, meta, checkpoint, pack) = (wire::RECORD_VERSION, meta::FORMAT, format::VERSION, packs::VERSION);
    let (least, protocol) = (hello::PROTOCOL_VERSION_MIN, hello::PROTOCOL_VERSION_MAX);
    assert_eq!(segment, log_frame, "the table of compatibility has one row for both");
    for (page, heading, row) in [
        ("internals/wal_format.md", "## Segment header", format!("| version | {segment} |")),
        ("internals/wal_format.md", "## Frame", format!("| version | {log_frame} |")),
        ("internals/wal_format.md", "## Record", format!("| version | {record}:")),
        ("internals/recovery.md", "### Files", format!("| format | `meta` {meta},")),
        ("internals/checkpoints.md", "## Files", format!("| version | {checkpoint};")),
        ("internals/checkpoints.md", "### Packs", format!("| version | {pack} |")),
        ("internals/wire_format.md", "## Frame", format!("| version | {}:", frame::FRAME_VERSION)),
        (
            "internals/wire_format.md",
            "### Hello",
            format!("| version_min | lowest version of the messages that the dialer speaks; now {least} |"),
        ),
        ("internals/wire_format.md", "### Hello", format!("| version_max | the highest; now {protocol}.")),
        ("internals/wire_format.md", "## Datagrams", format!("| version | {} |", datagram::DATAGRAM_VERSION)),
        ("internals/formats.md", "# Formats", format!("| segment and frame of the log | {segment} |")),
        ("internals/formats.md", "# Formats", format!("| record in a frame | {record} |")),
        ("internals/formats.md", "# Formats", format!("| a node's `meta` | {meta} |")),
        ("internals/formats.md", "# Formats", format!("| checkpoint | {checkpoint} |")),
        (
            "internals/formats.md",
            "# Formats",
            format!("| placement, in summaries, checkpoints and messages | {} |", placing::VERSION),
        ),
        ("internals/formats.md", "# Formats", format!("| pack of checkpoints | {pack} |")),
        (
            "internals/formats.md",
            "# Formats",
            format!("| messages between nodes and with clients | {least} to {protocol} |"),
        ),
    ] {
        let text = format!("\n{}", std::fs::read_to_string(docs.join(page)).unwrap());
        // Up to the next heading of any level.
        let section = text.split("\n#").find(|section| format!("#{section}").starts_with(heading));
        let section = section.unwrap_or_else(|| panic!("{page} has no {heading:?}"));
        assert!(section.contains(&row), "docs/{page}, {heading:?}, does not say {row:?}");
    }
}

/// A line of hexadecimal digits for each value. Its decoder must also take any one byte changed, and refuse a part.
fn lines<T: Serialize + DeserializeOwned + PartialEq>(values: &[T]) -> String {
    let line = |value: &T| {
        let bytes = varint::encode(value);
        for (at, byte) in (0..bytes.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
            let changed = [&bytes[..at], &[byte], &bytes[at + 1..]].concat();
            assert_eq!(varint::decode::<T>(&changed).as_ref() == Some(value), changed == bytes);
            assert!(varint::decode::<T>(&bytes[..at]).is_none());
        }
        bytes.iter().map(|byte| format!("{byte:02x}")).chain(["\n".into()]).collect::<String>()
    };
    values.iter().map(line).collect()
}

#[test]
fn placement_has_the_bytes_of_its_first_version() {
    let (zone, step) = (Some("a".to_owned()), Move { group: 7, version: 300, nodes: vec![1, 2] });
    let commands = [
        Command::Reset,
        Command::Node { node: 1, replica: u128::MAX / 7, zone: zone.clone() },
        Command::Drain { node: 2, drained: true },
        Command::Create { id: 7, phase_2: 1, policy: Policy::Zones, nodes: vec![1] },
        Command::Set { id: 7, version: 5, policy: Policy::Pinned, nodes: vec![3] },
        Command::Set { id: 1, version: 0, policy: Policy::Free, nodes: vec![1, 3] },
        Command::Settle { id: 1, version: 2 },
        Command::Follow { version: 4 },
    ];
    let (pieces, mut state) = (commands.iter().flat_map(Command::pieces), CatalogState::default());
    pieces
        .clone()
        .zip(1..)
        .for_each(|(piece, slot)| state.apply(Slot(slot), catalog::CatalogCommand::Piece(piece), None));
    assert_eq!(state.assignment(7).unwrap().incarnation_of(3), Some(6));
    let node =
        NodeLayout { node: 1, zone: zone.clone(), capacity: 50, witness: false, up: true, full: false, drained: true };
    let group = GroupLayout { group: 7, version: 6, policy: None, nodes: vec![3], leaving: vec![1], moving: true };
    let text = [
        lines(&commands),
        pieces
            .map(|piece| piece.kind_fields())
            .map(|fields| format!("{:x?}\n", (fields.client, fields.sequence)))
            .collect(),
        format!("{:x?}\n", state.encode_words().collect::<Vec<_>>()),
        lines(&[
            PlacementMessage::Profile(Profile { zone, capacity: 50, groups_max: 99, groups_everywhere: true }),
            PlacementMessage::Stays(vec![(9, 6)]),
            PlacementMessage::Awaited { uid: 9, readers: vec![("r".into(), 2)] },
            PlacementMessage::Reached { uid: 9, chosen: 2 },
            PlacementMessage::Settled { id: 7, version: 6 },
            PlacementMessage::Wish(step.clone()),
            PlacementMessage::Needs(false),
        ]),
        lines(&[
            PlacementCommand::Create { group: 7, replicas: Replicas::Copies(3), phase_2: 2 },
            PlacementCommand::Place { group: 7, replicas: Replicas::Zones(vec!["a".into()]), force: true },
            PlacementCommand::Place { group: 7, replicas: Replicas::Nodes(vec![4]), force: false },
            PlacementCommand::Move(step),
            PlacementCommand::Drain { directory: 2, node: 3, drained: true },
        ]),
        lines(&[Layout { directories: 2, nodes: vec![node], groups: vec![group], ..Layout::default() }]),
    ];
    assert_eq!(text.join("\n"), include_str!("../tests/golden/placement-1.txt"));
}

#[test]
fn the_steps_of_admin_commands_keep_their_bytes() {
    let requests = lines(&[
        AdminRequest::Create { group: 7, phase_2: 2, replicas: Some(Replicas::Copies(3)), token: 300, wait_ms: 5 },
        AdminRequest::Keep { uid: 9, keep: Retention::Window },
        AdminRequest::Fence { node: 4, token: 300, hold_ms: 5 },
        AdminRequest::Forget { node: 4, token: 300 },
        AdminRequest::Forgotten,
    ]);
    assert_eq!(requests, "000702010003ac0205\n010901\n0204ac0205\n0304ac02\n04\n");
    let abandon = AdminRequest::Abandon { group: 7, uid: 9, voters: vec![3, 4], quorum: 2 };
    assert_eq!(lines(&[abandon]), "06070902030402\n");
    let beginning = crate::api::backup::Beginning { token: 3, first_index: 4, has_checkpoint: true };
    assert_eq!(lines(&[AdminRequest::ExpectRestore { group: 7, beginning, hold_ms: 5 }]), "070703040105\n");
    let replies = lines(&[
        AdminReply::Done,
        AdminReply::Retry { reason: "a".into() },
        AdminReply::Unknown,
        AdminReply::Created { uid: 9, version: 6 },
        AdminReply::Exists { is_foreign: true },
        AdminReply::Nodes(vec![4]),
    ]);
    assert_eq!(replies, "00\n010161\n02\n030906\n0401\n050104\n");
    assert_eq!(
        lines(&[PlacementCommand::DrainBeside { directory: 2, node: 3, drained: vec![3, 4] }]),
        "040203020304\n"
    );
}

/// The words of the apply state after these batches.
fn state_after(kinds: &[BatchKind]) -> Vec<u64> {
    let (mut state, mut bytes) = (ApplyState::default(), Vec::new());
    let batches = kinds.iter().map(|kind| kind.kind_fields()).map(|KindFields { client, sequence }| {
        Body::Batch(BatchHeader { entries: 1, client, sequence, ..BatchHeader::default() })
    });
    for body in [Body::EpochStart].into_iter().chain(batches) {
        state.apply_header(state.slot.next(), &Value { origin: Ballot::new(1, MemberId(1)), body });
    }
    state.encode(&mut bytes);
    let words = Vec::from_iter(bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes));
    assert_eq!(ApplyState::decode(&mut words.iter().copied()), Some(state));
    words
}

#[test]
fn writers_have_the_bytes_of_their_first_version() {
    let commands = [
        LogCommand::Fence { writer_epoch: 1, token: 300 },
        LogCommand::Truncate { writer_epoch: 1, before: 2 },
        LogCommand::Seal,
    ];
    let stamps = [
        Stamp::Session { session: SessionId(4), sequence: SequenceNumber(5) },
        Stamp::Conditional { session: SessionId(4), index: 5 },
        Stamp::Exclusive { writer_epoch: 1, index: 1 },
    ];
    let [fence, truncate, seal] = commands.map(BatchKind::Log);
    let words = state_after(&[fence, stamps[2].into(), truncate, seal]);

    let operations = [
        Operation::Bounds,
        Operation::Read { from_index: 3 },
        Operation::OpenSession,
        Operation::CloseSession(SessionId(4)),
    ];
    let operations =
        operations.into_iter().chain(commands.map(Operation::Command)).chain(stamps.map(Operation::Append));
    let text = [
        format!("{words:x?}\n"),
        lines(&Vec::from_iter(operations.map(|operation| LogCall { uid: Some(9), wait_ms: 6, operation }))),
        lines(&[
            LogOutcome::Done(3),
            LogOutcome::Bounds(Bounds { first_index: 2, next_index: 3, writer_epoch: 4, is_sealed: true, uid: 9 }),
            LogOutcome::Entries { next_index: 3, is_sealed: true },
            LogOutcome::Trimmed { first_index: 2 },
            LogOutcome::NotLeader(Some(2)),
            LogOutcome::retry("a"),
            LogOutcome::Unknown,
            LogOutcome::Rejected(LogError::Unavailable("a".into())),
            LogOutcome::Failed(LogError::Fenced { epoch: 4 }),
        ]),
        lines(&[
            LogError::Sealed,
            LogError::UnexpectedIndex { expected: 5 },
            LogError::SessionExpired,
            LogError::Pinned("a".into()),
            LogError::NotFound,
            LogError::TooLarge,
            LogError::Refused,
            LogError::NeedsUpgrade(2),
        ]),
    ];
    assert_eq!(text.join("\n"), include_str!("../tests/golden/writers-1.txt"));
}

#[test]
fn backups_have_the_bytes_of_their_first_version() {
    let commands = [
        BackupCommand::Begin(Beginning { token: 3, first_index: 9, has_checkpoint: true }),
        BackupCommand::Loaded,
        BackupCommand::RequestClient { index: 5, client: 1 << 63 | 6 },
        BackupCommand::RequestFingerprint { index: 5, fingerprint: 7 },
        BackupCommand::Open(Opening { next_index: 9, writer_epoch: 4, is_sealed: true }),
        BackupCommand::Release { archive: 8 },
        BackupCommand::Claim(Claim { archive: 8, next_index: 0, blocks_writes: true }),
    ];
    let (kinds, headers) =
        (commands.map(BatchKind::Backup), commands.map(|command| BatchKind::Backup(command).kind_fields()));
    assert_eq!(headers.map(BatchKind::of), kinds);
    let headers = headers.map(|fields| (fields.client, fields.sequence));
    let calls = [
        BackupCall::State { since: 2 },
        BackupCall::Checkpoint { index: 2 },
        BackupCall::Download { slot: 2, id: 3, offset: 4 },
        BackupCall::StartUpload { upload: 2 },
        BackupCall::Upload { upload: 2, offset: 3.try_into().unwrap(), is_last: true },
        BackupCall::Remember,
    ];
    let text = [
        format!("{headers:x?}\n{:x?}\n", state_after(&kinds)),
        lines(&Vec::from_iter(calls.into_iter().chain(commands.map(BackupCall::Command)).map(Operation::Backup))),
        lines(&[
            LogOutcome::Checkpoint { slot: 2, id: 3, bytes: 4 },
            LogOutcome::Data(vec![5]),
            LogOutcome::Failed(LogError::Conflict("a".into())),
        ]),
    ];
    assert_eq!(text.join("\n"), include_str!("../tests/golden/backups-1.txt"));
}

#[test]
fn holes_have_the_bytes_of_their_first_version() {
    let summary = Summary {
        promised: Ballot::ZERO,
        chosen: Slot(3),
        apply: ApplyState::unknown(Slot(3), 6),
        arrival: 0,
        stay: 0,
        accepted: Vec::new(),
        holes: Some(RecordedHoles { first: Slot(2), last: Slot(3), floor: 4, kept: Some(Slot(1)) }),
    };
    let (header, body) = summary.encode(9);
    assert_eq!(Summary::decode(&header, &body), Some(summary));
    let holdings = Holdings { entries: [1..4, 6..u64::MAX].into_iter().collect(), state_index: 5 };
    let hole = |state| Hole { indexes: 4..6, state };
    let text = [
        lines(&[body, wanted_record(9, [2..4, 7..8].into_iter()), holdings_record(9, 3, &holdings)]),
        lines(&[AdminRequest::Holes(4), AdminRequest::AcceptLoss(3)]),
        lines(&[AdminReply::Holes([HoleState::Filling(2), HoleState::Awaits(3), HoleState::Lost].map(hole).into())]),
    ];
    assert_eq!(text.join("\n"), include_str!("../tests/golden/holes-1.txt"));
}

#[test]
fn reports_of_room_keep_their_bytes() {
    let bytes = Bytes { wal: 3, disk: 300 };
    let replicas = Some(vec![ReplicaSize { group: 7, bytes, is_settled: true }]);
    let report = RoomReport { wal: WalRoom { until_trimmed: 1, any: 2 }, shards: vec![bytes], replicas };
    let map = RoomMap { free: [(4, vec![bytes])].into(), groups: [(7, Footprint { key: 1, bytes })].into() };
    let text = [lines(&[PlacementMessage::Room(report)]), lines(&[varint::encode(&map)])];
    assert_eq!(text.join("\n"), include_str!("../tests/golden/room-1.txt"));
}

#[test]
fn group_commands_have_the_bytes_of_their_first_version() {
    assert_eq!(lines(&[Operation::GroupCommand]), "07\n");
    let commands = lines(&[
        GroupCommand::Change(GroupChange::Create(7, 2)),
        GroupCommand::Change(GroupChange::Drop(7, None)),
        GroupCommand::Change(GroupChange::Migrate(7, 3)),
        GroupCommand::CreateOn { group: 7, replicas: Replicas::Copies(3), phase_2: 2 },
    ]);
    assert_eq!(commands, "00000702\n00010700\n00020703\n0107000302\n");
    let outcomes = lines(&[
        CommandOutcome::Changed(DynamicGroup { group: 7, uid: 9, ending: true }),
        CommandOutcome::Placed { version: 5 },
        CommandOutcome::Refused("a".into()),
        CommandOutcome::Failed(GroupError::Unknown),
        Rejection::Refused.into(),
        Rejection::Overloaded { what: Overload::Large, retry_after_ms: 4 }.into(),
    ]);
    assert_eq!(outcomes, "00070901\n0105\n020161\n030d\n030007\n0300010904\n");
}

#[test]
fn the_calls_of_a_rebuild_have_the_bytes_of_their_first_version() {
    let calls = [
        SurvivorCall::Adoption,
        SurvivorCall::Body { slot: 5 },
        SurvivorCall::State { since: 5 },
        SurvivorCall::Checkpoint { index: 5 },
        SurvivorCall::Download { slot: 5, id: 6, offset: 7 },
    ];
    assert_eq!(lines(&calls.map(Operation::Survivor)), "0900\n090105\n090205\n090305\n0904050607\n");
    assert_eq!(lines(&[AdoptedBatch { first_index: 4, slots: 5..=6, client: 7, sequence: 8 }]), "0405060708\n");
}

#[test]
fn queries_have_the_bytes_of_their_first_version() {
    let levels = [Consistency::Linearizable, Consistency::Quorum, Consistency::AtLeast(5), Consistency::Stale];
    assert_eq!(lines(&levels.map(Operation::Query)), "0800\n0801\n080205\n0803\n");
    let responses = [
        Ok(vec![5]),
        Err(QueryFailure::NoMachine),
        Err(QueryFailure::NoMethod),
        Err(QueryFailure::Refused("a".into())),
        Err(QueryFailure::Panicked("a".into())),
        Err(QueryFailure::ResponseTooLarge { bytes: 5 }),
    ];
    assert_eq!(
        lines(&responses.map(LogOutcome::Queried)),
        "0c000105\n0c0100\n0c0101\n0c01020161\n0c01030161\n0c010405\n"
    );
}

#[test]
fn the_commands_of_release_0_1_3_keep_their_headers() {
    let on = catalog::TargetShard::new(1, 4, true);
    for (kind, client, sequence) in [
        (BatchKind::SharedRequests, 0xe500_0000_0000_0000, 0),
        (BatchKind::Command(SessionCommand::ForgetRequestsBefore { index: 9 }), 0xffff_ffff_ffff_fffa, 9),
        (BatchKind::Backup(BackupCommand::Requests { last_index: 9 }), 0xf700_0000_0000_0009, 0),
        (BatchKind::Catalog(catalog::CatalogCommand::migrate(7, Slot(5), on)), 0xc000_0001_8004_0001, 5),
    ] {
        let fields = KindFields { client, sequence };
        assert_eq!((kind.kind_fields(), BatchKind::of(fields)), (fields, kind));
    }
}
