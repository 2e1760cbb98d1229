//! The errors of specific calls. Each has a `kind()` and `may_have_taken_effect()`, and converts into [`Error`].

use synod_transport::tls::TlsError;

use crate::api::batch::{MalformedBatch, TooLarge};
use crate::api::calls::RpcError;
use crate::api::error::{Error, ErrorKind};
pub use crate::api::groups::GroupError;
use crate::api::log::LogError;
pub use crate::api::membership::MembershipError;
pub use crate::api::outcome::{Overload, ProposeError, Rejection, TransferError};
use crate::api::placement::PlacementError;
use crate::api::reads::ReadError;
use crate::api::submit::SubmitError;
use crate::client::{CallError, ClientError};
pub use crate::config::ConfigError;
pub use crate::config::introductions::RegisterError;
pub use crate::data_dir::error::DataDirError;
use crate::node::StartError;
use crate::start::repair::RepairError;
pub use crate::start::reshard::ReshardError;

macro_rules! converts {
    ($error:ty) => {
        impl From<$error> for Error {
            fn from(error: $error) -> Self {
                Self::new(error.kind(), &error).with_effect(error.may_have_taken_effect())
            }
        }
    };
}

/// Takes the kind of each variant, and the variants after which the call may have an effect.
macro_rules! classify {
    ($error:ty { $($variant:pat => $kind:expr,)+ } $(effect: $effect:pat)?) => {
        impl $error {
            /// The category of the failure.
            pub fn kind(&self) -> ErrorKind {
                match self {
                    $($variant => $kind,)+
                }
            }

            /// See [`Error::may_have_taken_effect`].
            pub fn may_have_taken_effect(&self) -> bool {
                false $(|| matches!(self, $effect))?
            }
        }

        converts!($error);
    };
}

classify!(Rejection {
    Self::NotLeader { leader: Some(_) } => ErrorKind::NotLeader,
    Self::NotLeader { leader: None } => ErrorKind::Unavailable,
    Self::Overloaded { .. } => ErrorKind::Overloaded,
    Self::TooLarge => ErrorKind::TooLarge,
    Self::UnknownGroup | Self::GroupDropped => ErrorKind::NotFound,
    Self::HandleClosed => ErrorKind::Superseded,
    Self::Stopping => ErrorKind::Stopping,
    Self::Refused => ErrorKind::Refused,
});

classify!(SubmitError {
    // The node has tried to reach that leader until the timeout.
    Self::Rejected(Rejection::NotLeader { .. }) => ErrorKind::Unavailable,
    Self::Rejected(rejection) => rejection.kind(),
    Self::NeedsUpgrade(_) => ErrorKind::NeedsUpgrade,
    Self::Unknown | Self::IdOutdated | Self::IdExpired => ErrorKind::OutcomeUnknown,
    Self::AnswerLost(_) => ErrorKind::AnswerLost,
    Self::IdReused => ErrorKind::IdReused,
    Self::Fenced => ErrorKind::Fenced,
    Self::Sealed => ErrorKind::Sealed,
    Self::EmptyBatch | Self::IdLifetimeTooShort { .. } => ErrorKind::Invalid,
    Self::ZeroTimeout => ErrorKind::Unavailable,
} effect: Self::Unknown | Self::IdOutdated | Self::IdExpired | Self::AnswerLost(_));

classify!(ProposeError {
    Self::Rejected(rejection) => rejection.kind(),
    Self::Superseded => ErrorKind::Superseded,
    Self::Duplicate => ErrorKind::AnswerLost,
    Self::OutOfSession => ErrorKind::Conflict,
    Self::SessionExpired => ErrorKind::SessionExpired,
    Self::Unknown => ErrorKind::OutcomeUnknown,
} effect: Self::Duplicate | Self::SessionExpired | Self::Unknown);

classify!(LogError {
    Self::OutcomeUnknown(_) => ErrorKind::OutcomeUnknown,
    Self::IndexLost => ErrorKind::AnswerLost,
    Self::Fenced { .. } => ErrorKind::Fenced,
    Self::Sealed => ErrorKind::Sealed,
    Self::UnexpectedIndex { .. } | Self::Conflict(_) => ErrorKind::Conflict,
    Self::SessionExpired => ErrorKind::SessionExpired,
    Self::BeyondEnd { .. } => ErrorKind::Invalid,
    Self::Pinned(_) => ErrorKind::Pinned,
    Self::NotFound => ErrorKind::NotFound,
    Self::TooLarge => ErrorKind::TooLarge,
    Self::Refused => ErrorKind::Refused,
    Self::Denied(_) => ErrorKind::Denied,
    Self::NeedsUpgrade(_) => ErrorKind::NeedsUpgrade,
    Self::Unavailable(obstacle) => ErrorKind::of_obstacle(obstacle),
} effect: Self::OutcomeUnknown(_) | Self::IndexLost);

classify!(ReadError {
    Self::Trimmed { .. } => ErrorKind::Trimmed,
    Self::UnknownGroup(_) => ErrorKind::NotFound,
    Self::Disk(_) | Self::NotLeader { .. } | Self::TimedOut | Self::Moving => ErrorKind::Unavailable,
    Self::Stopping => ErrorKind::Stopping,
    Self::Overloaded => ErrorKind::Overloaded,
    Self::Witness => ErrorKind::Witness,
    Self::NoMachine => ErrorKind::Invalid,
});

classify!(TransferError {
    Self::NotLeader { leader } => Rejection::NotLeader { leader: *leader }.kind(),
    Self::UnknownGroup(_) => ErrorKind::NotFound,
    Self::Witness(_) => ErrorKind::Witness,
    Self::NotReady(_) | Self::TimedOut => ErrorKind::Unavailable,
    Self::Busy => ErrorKind::Busy,
    Self::Stopping => ErrorKind::Stopping,
} effect: Self::TimedOut | Self::Stopping);

classify!(GroupError {
    Self::Rejected(rejection) => rejection.kind(),
    Self::Exists(_) => ErrorKind::Exists,
    Self::UnknownGroup(_) => ErrorKind::NotFound,
    Self::Configured(_) | Self::BadNumber(_) | Self::Quorum { .. } | Self::NoSuchShard { .. } => ErrorKind::Invalid,
    Self::TooMany | Self::TooManyPlaced | Self::UsedUp => ErrorKind::Invalid,
    Self::Busy | Self::Ending => ErrorKind::Busy,
    Self::Superseded => ErrorKind::Superseded,
    Self::Unknown => ErrorKind::OutcomeUnknown,
} effect: Self::Ending | Self::Unknown);

classify!(MembershipError {
    Self::Rejected(rejection) => rejection.kind(),
    Self::VersionConflict { .. } | Self::VotesAlready(_) | Self::DoesNotVote(_) => ErrorKind::Conflict,
    Self::IsWitness(_) | Self::NoWitness(_) | Self::OtherKind(..) | Self::Witnesses { .. } => ErrorKind::Invalid,
    Self::LastVoter(_) | Self::TooMany | Self::Quorum { .. } => ErrorKind::Invalid,
    Self::UnknownNode(_) => ErrorKind::NotFound,
    Self::WouldStop(_) | Self::TooFew { .. } | Self::NotCaughtUp(_) => ErrorKind::Unavailable,
    Self::NoRoom { .. } => ErrorKind::Overloaded,
    Self::Busy => ErrorKind::Busy,
    Self::Unknown => ErrorKind::OutcomeUnknown,
} effect: Self::Unknown);

classify!(RegisterError {
    Self::Rejected(rejection) => rejection.kind(),
    Self::NoNumber | Self::Itself(_) | Self::NoAddress(_) | Self::Plaintext(_) | Self::TooMany => ErrorKind::Invalid,
    Self::Configured { .. } | Self::AddressInUse { .. } => ErrorKind::Conflict,
    Self::NotKept(_) => ErrorKind::Io,
    Self::Unknown => ErrorKind::OutcomeUnknown,
} effect: Self::Unknown);

classify!(PlacementError {
    Self::Rejected(rejection) => rejection.kind(),
    Self::Refused(_) => ErrorKind::Conflict,
    Self::Unknown => ErrorKind::OutcomeUnknown,
} effect: Self::Unknown);

classify!(RpcError {
    Self::Unreachable(_) => ErrorKind::Unreachable,
    Self::NeedsUpgrade => ErrorKind::NeedsUpgrade,
    Self::Overloaded => ErrorKind::Overloaded,
    Self::NoHandler => ErrorKind::Unavailable,
    Self::NoResponse => ErrorKind::OutcomeUnknown,
} effect: Self::NoResponse);

classify!(ConfigError {
    Self::Read { .. } => ErrorKind::Io,
    Self::Parse { .. } | Self::Invalid(_) => ErrorKind::Invalid,
});

classify!(DataDirError {
    Self::NotInitialised(_) => ErrorKind::NotFound,
    Self::NotEmpty(_) => ErrorKind::Exists,
    Self::InUse(_) => ErrorKind::Busy,
    Self::InMemory(_) => ErrorKind::Invalid,
    Self::Foreign { .. } | Self::Groups { .. } | Self::Quorum { .. } | Self::Kind { .. } => ErrorKind::Invalid,
    Self::Damaged(_) | Self::IntroducedDamaged(_) | Self::MixedUp(_) => ErrorKind::Damaged,
    Self::Format(_) => ErrorKind::NeedsUpgrade,
    Self::Repaired { .. } | Self::NeverStarted(_) | Self::HalfDone(_) | Self::MachineMissing(_) => ErrorKind::Conflict,
    Self::Io { .. } => ErrorKind::Io,
});

classify!(StartError {
    Self::Config(error) => error.kind(),
    Self::Directory(error) => error.kind(),
    Self::Reshard(error) => error.kind(),
    Self::Listen { .. } => ErrorKind::Io,
    Self::Shard { .. } => ErrorKind::Other,
});

classify!(RepairError {
    Self::Config(error) => error.kind(),
    Self::Directory(error) => error.kind(),
    Self::Damaged(_) => ErrorKind::Damaged,
    Self::Refused(_) => ErrorKind::Invalid,
    Self::Io { .. } => ErrorKind::Io,
} effect: Self::Io { .. } | Self::Directory(DataDirError::Io { .. }));

classify!(ReshardError { Self { .. } => ErrorKind::Other, });
classify!(TooLarge { Self => ErrorKind::TooLarge, });
classify!(MalformedBatch { Self => ErrorKind::Invalid, });

impl CallError {
    /// See [`Error::may_have_taken_effect`].
    pub fn may_have_taken_effect(&self) -> bool {
        matches!(self.kind(), ErrorKind::OutcomeUnknown | ErrorKind::AnswerLost)
    }
}

converts!(CallError);
converts!(ClientError);

impl From<TlsError> for Error {
    fn from(error: TlsError) -> Self {
        Self::new(ErrorKind::Invalid, &error)
    }
}
