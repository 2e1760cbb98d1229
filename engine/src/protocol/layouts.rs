//! The fixed-size parts of clients' requests. Released clients send these bytes, so no layout may change.

use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// The start of a request of [`v1`](super::v1) or [`log_requests`](super::log_requests). The arguments follow.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct RequestHeader {
    pub(super) operation: u8,
    /// Written as zeros, and ignored.
    pub(super) unused: [u8; 7],
    pub(super) group: U64,
}

const _: () = assert!(size_of::<RequestHeader>() == 16);

impl RequestHeader {
    #[inline]
    pub(super) fn new(operation: u8, group: u64) -> Self {
        Self { operation, unused: [0; 7], group: group.into() }
    }
}

/// The first arguments of `Append` and `AppendPart`. Both are 0 outside a session.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct SessionLayout {
    pub(super) session: U64,
    pub(super) sequence: U64,
}

const _: () = assert!(size_of::<SessionLayout>() == 16);

impl SessionLayout {
    /// Takes the session id and the first entry's sequence number.
    #[inline]
    pub(super) fn new(numbers: Option<(u64, u64)>) -> Self {
        let (session, sequence) = numbers.unwrap_or((0, 0));
        Self { session: session.into(), sequence: sequence.into() }
    }
}

/// The arguments of `AppendPart` between the session and the part's bytes.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct AppendPartLayout {
    pub(super) total: U32,
    pub(super) offset: U32,
}

const _: () = assert!(size_of::<AppendPartLayout>() == 8);

/// The arguments of `ReadPart`.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct ReadPartLayout {
    pub(super) index: U64,
    /// Must fit a `u32`.
    pub(super) part: U64,
}

const _: () = assert!(size_of::<ReadPartLayout>() == 16);

/// The arguments of `Read`.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct ReadLayout {
    pub(super) from_index: U64,
    pub(super) bytes_max: U32,
    pub(super) wait_ms: U32,
}

const _: () = assert!(size_of::<ReadLayout>() == 16);

/// The arguments of `PlaceGroup`.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct PlaceGroupLayout {
    pub(super) wait_ms: U32,
    pub(super) shard: U32,
}

const _: () = assert!(size_of::<PlaceGroupLayout>() == 8);

/// The arguments of `ChangeMembership`. For a replacement, the old node follows as a `U64`.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct ChangeMembershipLayout {
    pub(super) version: U64,
    /// The node to add or remove, or the phase 2 quorum.
    pub(super) operand: U64,
    pub(super) wait_ms: U32,
}

const _: () = assert!(size_of::<ChangeMembershipLayout>() == 20);

/// The arguments of `Transfer`.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct TransferLayout {
    pub(super) to: U64,
    /// Must fit a `u32`.
    pub(super) timeout_ms: U64,
}

const _: () = assert!(size_of::<TransferLayout>() == 16);

/// The arguments of `Trim`.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct TrimLayout {
    pub(super) before: U64,
    pub(super) wait_ms: U32,
}

const _: () = assert!(size_of::<TrimLayout>() == 12);

/// The arguments of `ReadPoint`.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct ReadPointLayout {
    /// 0 unless the consistency is `AtLeast`.
    pub(super) index: U64,
    pub(super) consistency: U32,
    pub(super) wait_ms: U32,
}

const _: () = assert!(size_of::<ReadPointLayout>() == 16);
