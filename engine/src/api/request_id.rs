//! Request ids, and what each kind of them lets a group do: `docs/internals/request_ids.md#kinds-of-ids`.
//!
//! The kind is in the top bits of `client`, so that an id stays two plain numbers, which users store and send.

use std::num::NonZeroU64;
use std::sync::Once;
use std::time::Duration;

use crate::api::submit::SubmitError;

/// Identifies a request so that retries are deduplicated: see [`Handle::submit_once`](crate::Handle::submit_once).
///
/// Get one from [`Handle::new_request_id`](crate::Handle::new_request_id). It takes effect at most once, however late it
/// is retried. For an id of your own, such as an idempotency key, call [`RequestId::remembered_for`]. Without that
/// call, it counts as being as old as its group, and is refused once the group has forgotten any request.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct RequestId {
    /// Unique among the group's clients. A client has at most one request in flight. The log stores a 62-bit hash of it.
    pub client: u128,
    /// Increases with each of the client's requests; gaps are allowed.
    pub sequence: u32,
}

/// The first protocol version whose nodes check the age of an id.
pub(crate) const DATED_IDS_VERSION: u16 = 12;

/// The top 64 bits of the client ids under which an [`AsyncClient`](crate::client::AsyncClient) sends its own batches.
pub(crate) const OWN_CLIENT_PREFIX: u64 = 0x5379_6e6f_6443_6c69;
const UNDATED_PREFIX: u64 = 0x5379_6e6f_6455_6e64;
/// The top 32 bits of a key. Its seconds follow.
const KEY_TAG: u64 = 0x5379_6e4b;
/// The top 24 bits of a dated id. Its index follows, and then as many random bits.
const DATED_TAG: u128 = 0xd5_79e4;
const INDEX_BITS: u32 = 52;
const INDEX_MAX: u64 = (1 << INDEX_BITS) - 1;
pub(crate) const HASH_BITS: u32 = 62;
const HASH_MAX: u64 = (1 << HASH_BITS) - 1;

/// Why a request that its group does not remember can be taken for new.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum IdKind {
    /// The group has forgotten nothing since the id was made.
    Dated { masked_index: u64 },
    /// The group has forgotten nothing at all.
    Undated,
    /// The caller retries for at most this long. An async client sends a date with its own retries.
    Key { seconds: u32, sent_date: Option<NonZeroU64> },
    /// An async client has made the id, and sends a date with each attempt.
    ClientsOwn { sent_date: Option<NonZeroU64> },
    /// The id is from a client of release 0.1.3, which knows no error for its age.
    Unmarked,
}

impl IdKind {
    /// The first index at which the request may take effect in the group with this uid, if the leader is to check that.
    /// For an id from another group, it is far beyond the log's end.
    pub(crate) fn since(self, uid: u128) -> Option<u64> {
        match self {
            Self::Dated { masked_index } => Some(masked_index ^ index_mask(uid)),
            Self::Undated => Some(1),
            Self::Key { sent_date, .. } | Self::ClientsOwn { sent_date } => sent_date.map(NonZeroU64::get),
            Self::Unmarked => None,
        }
    }

    /// Whether the id itself says how old it is.
    pub(crate) fn has_own_date(self) -> bool {
        matches!(self, Self::Dated { .. } | Self::Undated)
    }

    /// Takes the date that a client has sent along with an id that has none.
    pub(crate) fn set_sent_date(&mut self, since: Option<u64>) {
        if let Self::Key { sent_date, .. } | Self::ClientsOwn { sent_date } = self {
            *sent_date = since.and_then(NonZeroU64::new);
        }
    }

    pub(crate) fn is_clients_own(self) -> bool {
        matches!(self, Self::ClientsOwn { .. })
    }

    pub(crate) fn is_dated(self) -> bool {
        matches!(self, Self::Dated { .. })
    }

    /// Checks that a group remembers a key for as long as its caller has stated. Each call may take `retry_ns`, which is
    /// half of the ids' lifetime, so the last one must begin within the other half.
    pub(crate) fn check_lifetime(self, retry_ns: u64) -> Result<(), SubmitError> {
        match self {
            Self::Key { seconds, .. } if u64::from(seconds) * 1_000_000_000 > retry_ns => {
                Err(SubmitError::IdLifetimeTooShort { seconds })
            }
            _ => Ok(()),
        }
    }
}

impl RequestId {
    /// States that every retry of this id of your own begins within `time` after the first call. **A later one may take
    /// effect again.** A call fails with [`IdLifetimeTooShort`](SubmitError::IdLifetimeTooShort) unless
    /// [`request_id_seconds`](crate::Config::request_id_seconds) is at least twice as long.
    ///
    /// The group takes the result for the same request as `self`, whatever the time.
    #[must_use]
    pub fn remembered_for(self, time: Duration) -> Self {
        let seconds = u32::try_from(time.as_nanos().div_ceil(1_000_000_000)).unwrap_or(u32::MAX);
        self.with_prefix(KEY_TAG << 32 | u64::from(seconds))
    }

    /// An id that takes effect only in the group with this uid, and only from `next_index` on.
    pub(crate) fn dated(uid: u128, next_index: u64, random: u64) -> Self {
        let index = next_index.min(INDEX_MAX) ^ index_mask(uid);
        let client = (DATED_TAG << INDEX_BITS | u128::from(index)) << INDEX_BITS | u128::from(random & INDEX_MAX);
        Self { client, sequence: 0 }
    }

    /// A caller's id as it enters the library, after which it differs from one of an earlier release's client.
    pub(crate) fn marked(self) -> Self {
        static WARNING: Once = Once::new();
        if self.kind() != IdKind::Unmarked {
            return self;
        }
        WARNING.call_once(|| {
            tracing::warn!(
                "a request id has no age, and such ids are refused after request_id_seconds: get ids from \
                 `new_request_id`, or call `remembered_for` on your own"
            );
        });
        self.with_prefix(UNDATED_PREFIX)
    }

    pub(crate) fn kind(self) -> IdKind {
        match (self.client >> 64) as u64 {
            OWN_CLIENT_PREFIX => IdKind::ClientsOwn { sent_date: None },
            UNDATED_PREFIX => IdKind::Undated,
            prefix if prefix >> 32 == KEY_TAG => IdKind::Key { seconds: prefix as u32, sent_date: None },
            _ if self.client >> (2 * INDEX_BITS) == DATED_TAG => {
                IdKind::Dated { masked_index: (self.client >> INDEX_BITS) as u64 & INDEX_MAX }
            }
            _ => IdKind::Unmarked,
        }
    }

    /// Whether an async client has generated this id for a batch of plain submissions.
    pub(crate) fn is_clients_own(self) -> bool {
        self.kind().is_clients_own()
    }

    /// The hash of `client` in the log. Client ids that differ only in their low bits, such as counters, never collide.
    pub(crate) fn client_hash(self) -> u64 {
        let high = mix(mix((self.client >> 64) as u64).wrapping_add(self.client as u64 >> HASH_BITS));
        (self.client as u64 ^ high) & HASH_MAX
    }

    /// The id with these top bits and the same hash, so that nodes of all releases take both for one request.
    fn with_prefix(self, prefix: u64) -> Self {
        let top = Self { client: u128::from(prefix) << 64, ..self };
        Self { client: top.client | u128::from(self.client_hash() ^ top.client_hash()), ..self }
    }
}

fn index_mask(uid: u128) -> u64 {
    mix(mix((uid >> 64) as u64) ^ uid as u64) & INDEX_MAX
}

/// The finalizer of SplitMix64. It is part of the on-disk format.
fn mix(number: u64) -> u64 {
    let number = (number ^ number >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ number >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ number >> 31
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_of_the_caller_stays_the_same_request_in_each_form() {
        for client in [7, u128::MAX] {
            let id = RequestId { client, sequence: 3 };
            let key = id.remembered_for(Duration::from_millis(1500));
            let forms = [id, id.marked(), key.marked(), key.remembered_for(Duration::MAX)];
            let key_for = |seconds| IdKind::Key { seconds, sent_date: None };
            let kinds = [IdKind::Unmarked, IdKind::Undated, key_for(2), key_for(!0)];
            assert_eq!(forms.map(RequestId::kind), kinds);
            assert!(forms.iter().all(|form| (form.client_hash(), form.sequence) == (id.client_hash(), 3)));
        }
    }

    /// Users store ids, and retry them after an upgrade.
    #[test]
    fn a_dated_id_keeps_its_bits_and_has_its_index_only_in_its_group() {
        let id = RequestId::dated(5, 1000, 9).marked();
        assert_eq!(id.client, 0xd579_e4f6_13db_ebb4_6340_0000_0000_0009);
        assert_eq!(id.kind().since(5), Some(1000));
        assert!(id.kind().since(6) > Some(1 << 40));
    }
}
