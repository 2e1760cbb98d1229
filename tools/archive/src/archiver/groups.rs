//! Claims a group, and reads its state.

use synod::GroupId;
use synod::backup::{Claim, GroupState, Source};
use synod::log::LogError;

use crate::error::{Error, Result};

/// The format of the key-value store's state machine.
const STORE_FORMAT: &str = "synod-kv";

pub(crate) fn check_claim(state: &GroupState, archive: u32) -> Result<()> {
    let text = "the cluster does not continue this archive: it was restored or created anew, or has released the \
                archive; give it an archive at a new URL";
    state.claim.filter(|claim| claim.archive == archive).map(drop).ok_or_else(|| Error::refused(text))
}

/// `since` is the end of the log in the archive's last state of the group, or 0 for a new group.
pub(super) async fn claimed_state(group: GroupId, source: &Source, claim: Claim, since: u64) -> Result<GroupState> {
    if since == 0 {
        check_restorable(group, &source.state(0).await?)?;
        source.claim(claim).await.map_err(|error| match error {
            LogError::Conflict(_) => Error::from(error).with_remedy("end that archive with `synod archive release`"),
            error => error.into(),
        })?;
    }
    let state = source.state(since).await?;
    check_claim(&state, claim.archive)?;
    if state.bounds.next_index < since && !state.is_restoring {
        let text = format!("the log has gone back from index {since}, as if all nodes ran on old copies of their data");
        return Err(Error::refused(text).with_remedy("run `synod archive release`, and archive to a new URL"));
    }
    Ok(state)
}

/// For a group whose claim is ahead of this archive. `breaks_promise`: there would be a gap, and none is allowed.
pub(super) fn check_outdated(group: GroupId, archived_end: u64, breaks_promise: bool) -> Result<()> {
    let text = "this is an outdated copy of the archive, or has lost its newest objects";
    if !breaks_promise {
        tracing::warn!(
            group,
            "{text}: archiving what the log still has. Keep the other copy for its points and dropped groups"
        );
        return Ok(());
    }
    let remedy = "continue with the other copy, and keep this one as it is. If the other is lost, run once with --when-stalled gap";
    Err(Error::refused(format_args!("{text}: it lacks the entries from index {archived_end}")).with_remedy(remedy))
}

/// The operator must learn this now, and not at the restore.
pub(super) fn check_restorable(group: GroupId, state: &GroupState) -> Result<()> {
    if state.has_machine && !state.takes_checkpoints && state.bounds.first_index > 1 {
        tracing::error!(group, "the group cannot be restored: its log is trimmed, and it takes no checkpoints");
    }
    let text = "a key-value store cannot be restored from an archive, which could hold half a transaction across \
                groups: use `synod kv backup` and `synod kv restore`";
    if state.formats.iter().any(|name| name == STORE_FORMAT) { Err(Error::refused(text)) } else { Ok(()) }
}
