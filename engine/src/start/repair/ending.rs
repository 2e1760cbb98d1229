//! Decides whether a damaged log ends at its damage, or continues after it.
//!
//! The right choice depends on the state machine's own storage, which only the operator knows. So the options decide,
//! and every cut gets a warning.

use super::merge::{AtDamage, MergedLog};
use super::{RepairError, RepairOptions};

/// The options that say where damaged logs end.
#[derive(Clone, Copy, Default)]
pub(super) struct EndingWish {
    /// For logs without checkpoints.
    ends_at_damage: bool,
    /// For logs with checkpoints.
    continues_after_damage: bool,
}

/// A merged log, and how it has treated damage.
pub(super) struct Ending {
    pub(super) at_damage: AtDamage,
    pub(super) merged: MergedLog,
    pub(super) warning: Option<String>,
}

impl EndingWish {
    pub(super) fn of(options: &RepairOptions) -> Self {
        Self { ends_at_damage: options.end_at_damage, continues_after_damage: options.continue_after_damage }
    }

    /// Merges a log that may have holes. A survivor was told to trim the entries before `trim_index`.
    pub(super) fn choose(
        self,
        name: &str,
        has_checkpoints: bool,
        trim_index: u64,
        merge: impl Fn(AtDamage) -> Result<MergedLog, RepairError>,
    ) -> Result<Ending, RepairError> {
        let continued = Ending { at_damage: AtDamage::Pass, merged: merge(AtDamage::Pass)?, warning: None };
        let at_damage = match (has_checkpoints, self.ends_at_damage) {
            (true, _) => AtDamage::Choose,
            (false, true) => AtDamage::End,
            (false, false) => return Ok(continued),
        };
        let ended = Ending { at_damage, merged: merge(at_damage)?, warning: None };
        let long = &continued.merged.group;
        let short = &ended.merged.group;
        let is_cut = short.evidence.last() < long.evidence.last();
        let released_index = trim_index.max(long.apply.control().first_index());
        let loses_live_start =
            short.apply.next_index < released_index || short.first_index() > long.first_index().max(released_index);
        Ok(match at_damage {
            AtDamage::Choose if is_cut && self.continues_after_damage => continued,
            AtDamage::Choose if is_cut => ended.with_warning(format!(
                "the log of {name} ends at its damage, because no checkpoint follows it: later entries are left out, \
                 although they are intact. If its state machine has storage of its own that has applied the damaged \
                 entries, keep them with `continue_after_damage`"
            )),
            AtDamage::End if loses_live_start && continued.merged.lost.is_empty() => continued,
            AtDamage::End if loses_live_start => continued.with_warning(format!(
                "`end_at_damage` does not apply to {name}, which would lose its first live entries: the log keeps all \
                 its intact entries"
            )),
            AtDamage::End if is_cut => ended.with_warning(format!(
                "the log of {name} ends at its damage: later entries are left out, although they are intact, and \
                 later truncations, seals and changes of its writer are undone"
            )),
            _ => ended,
        })
    }

    /// The advice for a state machine that cannot pass a continued log's holes.
    pub(super) fn remedy(self, has_checkpoints: bool) -> &'static str {
        match (has_checkpoints, self.ends_at_damage) {
            (true, _) => "leave out `continue_after_damage`",
            (false, false) => "use `end_at_damage`",
            (false, true) => "repair the repaired node with `end_at_damage`, or restore a backup",
        }
    }
}

impl Ending {
    fn with_warning(self, warning: String) -> Self {
        Self { warning: Some(warning), ..self }
    }
}
