//! Retries admin commands whose outcome is unknown, for example after a change of the catalog's leader.

use std::time::{Duration, Instant};

use synod::client::{ClientError, ErrorKind};

const RETRY_DELAY: Duration = Duration::from_millis(50);
/// A catalog takes one command for a group at a time, so a group is busy for a commit. Other causes may last.
const BUSY_GRACE: Duration = Duration::from_secs(3);

/// Whether a failed command may have been executed anyway.
pub(crate) fn may_have_taken_effect(error: &ClientError) -> bool {
    error.is_outcome_unknown() || matches!(error, ClientError::Connection { .. })
}

/// Sends a command, and retries for up to `limit` while its outcome is unknown. A retry may be rejected because an
/// earlier attempt succeeded, so a rejection of kind `done` after a retry gives `None`. Another client's command could
/// cause the same rejection. A command that finds its group busy had no effect, and is repeated briefly too.
pub(crate) fn retry_unknown<T>(
    limit: Duration,
    done: Option<ErrorKind>,
    mut command: impl FnMut() -> Result<T, ClientError>,
) -> Result<Option<T>, ClientError> {
    let start = Instant::now();
    let mut is_repeated = false;
    loop {
        match command() {
            Err(error) if may_have_taken_effect(&error) && start.elapsed() < limit => is_repeated = true,
            Err(error) if error.kind() == ErrorKind::Busy && start.elapsed() < limit.min(BUSY_GRACE) => {}
            Err(error) if is_repeated && done == Some(error.kind()) => return Ok(None),
            outcome => return outcome.map(Some),
        }
        std::thread::sleep(RETRY_DELAY);
    }
}

#[cfg(test)]
mod tests {
    use synod::error::GroupError;

    use super::*;

    #[test]
    fn a_refusal_counts_as_done_only_after_an_unknown_outcome() {
        let exists = GroupError::Exists(9).to_string();
        let create = |seconds, outcomes: &[Result<u8, GroupError>]| {
            let mut outcomes = outcomes.iter().cloned();
            let command = || outcomes.next().unwrap().map_err(|error| ClientError::Failed(error.to_string()));
            retry_unknown(Duration::from_secs(seconds), Some(ErrorKind::Exists), command)
                .map_err(|error| error.to_string())
        };
        let unknown = || Err(GroupError::Unknown);
        assert_eq!(create(60, &[unknown(), unknown(), Ok(7)]), Ok(Some(7)));
        assert_eq!(create(60, &[unknown(), Err(GroupError::Exists(9))]), Ok(None));
        assert_eq!(create(60, &[Err(GroupError::Exists(9))]), Err(exists.clone()));
        assert_eq!(create(60, &[Err(GroupError::Busy), Ok(7)]), Ok(Some(7)));
        assert_eq!(create(60, &[Err(GroupError::Busy), Err(GroupError::Exists(9))]), Err(exists));
        assert_eq!(create(0, &[Err(GroupError::Busy)]), Err(GroupError::Busy.to_string()));
        assert_eq!(create(60, &[unknown(), Err(GroupError::TooMany)]), Err(GroupError::TooMany.to_string()));
        assert_eq!(create(0, &[unknown()]), Err(GroupError::Unknown.to_string()));
    }
}
