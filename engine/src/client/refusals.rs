//! Recovers the errors of admin commands, which the released protocol carries only as texts, so that a client reports the
//! same kind and effect as a handle.

use crate::api::error::Error;
use crate::api::groups::GroupError as Group;
use crate::api::membership::MembershipError as Members;
use crate::api::outcome::TransferError as Transfer;

/// An error whose message is part of `text`, apart from its numbers.
pub(super) fn refusal_like(text: &str) -> Option<Error> {
    let groups = [
        Group::Configured(0),
        Group::BadNumber(0),
        Group::Quorum { phase_2: 0, voters: 0 },
        Group::TooMany,
        Group::NoSuchShard { shard: 0, shards: 0 },
        Group::TooManyPlaced,
        Group::UsedUp,
        Group::Ending,
    ];
    let members = [
        Members::VersionConflict { version: 0 },
        Members::VotesAlready(0),
        Members::IsWitness(0),
        Members::NoWitness(0),
        Members::OtherKind(0, 0),
        Members::Witnesses { phase_2: 0, voters: 0, witnesses: 0 },
        Members::DoesNotVote(0),
        Members::UnknownNode(0),
        Members::LastVoter(0),
        Members::TooMany,
        Members::WouldStop(0),
        Members::Quorum { phase_2: 0, voters: 0 },
        Members::TooFew { voters: 0, needed: 0, reached: 0 },
        Members::NotCaughtUp(0),
        Members::NoRoom { node: 0, needed_mib: 0, free_mib: 0 },
    ];
    let transfers =
        [Transfer::Witness(0), Transfer::NotReady(0), Transfer::Busy, Transfer::TimedOut, Transfer::Stopping];
    let words = |text: &str| text.replace(|letter: char| letter.is_ascii_digit(), "");
    let text = words(text);
    let all = [&groups.map(Error::from)[..], &members.map(Error::from), &transfers.map(Error::from)];
    all.into_iter().flatten().find(|error| text.contains(&words(&error.to_string()))).cloned()
}
