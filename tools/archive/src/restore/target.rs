//! Checks that a cluster can take a plan, and only then creates and begins its groups.

use std::collections::BTreeMap;
use std::time::Duration;

use synod::GroupId;
use synod::admin::Cursor;
use synod::backup::{Beginning, GroupState, Restore, Source};
use synod::client::{AsyncClient, Connector};
use synod::config::Retention;
use synod::log::LogError;
use synod::placement::Replicas;

use super::{COMMANDS_IN_FLIGHT, RestoreOptions, each, room};
use crate::error::{Error, Result};
use crate::inventory::Size;
use crate::plan::Plan;
use crate::state::Group;
use crate::survey::{Logs, Survey, connect};

/// Each MiB of the checkpoints adds a second, since the replicas must fetch and restore them.
const TIMEOUT: Duration = Duration::from_secs(30);
const REMEDY: &str = "restore it under a new id (--as) or into a new cluster of the same application, leave it out \
                      (--group), or drop the group first, unless it is static";

/// All ids are the archive's, until [`Self::id_in_cluster`] maps them.
pub(super) struct Target<'a> {
    plan: &'a Plan,
    sizes: BTreeMap<GroupId, Size>,
    cluster: &'a Connector,
    options: &'a RestoreOptions,
    client: AsyncClient,
    /// From then on, a group may have new entries because this restore has opened it.
    has_begun: bool,
}

impl<'a> Target<'a> {
    pub(super) fn new(
        plan: &'a Plan,
        sizes: BTreeMap<GroupId, Size>,
        cluster: &'a Connector,
        options: &'a RestoreOptions,
    ) -> Result<Self> {
        if options.into.is_some_and(|id| !(1..1 << 62).contains(&id)) {
            return Err(Error::refused("a group's id is at least 1, and below 2^62"));
        }
        let client = connect(cluster)?.with_timeout(TIMEOUT + Duration::from_secs(plan.checkpoint_bytes() >> 20));
        Ok(Self { plan, sizes, cluster, options, client, has_begun: false })
    }

    fn id_in_cluster(&self, id: GroupId) -> GroupId {
        self.options.into.unwrap_or(id)
    }

    pub(super) async fn begin(&mut self) -> Result<BTreeMap<GroupId, Restore>> {
        let logs = Survey::new(self.cluster).logs().await?;
        let ids = Vec::from_iter(self.plan.groups.keys().copied());
        let states = each(ids.clone(), COMMANDS_IN_FLIGHT, |id| self.checked_state(id, &logs)).await?;
        // Used groups come first: unless they are from the same restore, they fail before anything has changed.
        let (used, empty): (Vec<_>, Vec<_>) = ids.into_iter().partition(|id| states[id].as_ref().is_some_and(is_used));
        let mut restores = each(used, COMMANDS_IN_FLIGHT, |id| self.begin_group(id)).await?;
        tracing::info!("restoring from the point {}", self.plan.point.time);
        self.prepare(&empty, &states).await?;
        self.check_room(&empty, &states).await?;
        restores.extend(each(empty, COMMANDS_IN_FLIGHT, |id| self.begin_group(id)).await?);
        self.has_begun = true;
        Ok(restores)
    }

    /// `None` if the group must be created.
    async fn checked_state(&self, id: GroupId, logs: &Logs) -> Result<Option<GroupState>> {
        let group = &self.plan.groups[&id];
        let id = self.id_in_cluster(id);
        for (&(_, uid), _) in logs.range((id, 0)..=(id, u128::MAX)) {
            let state = match Source::new(&self.client, id, uid).state(u64::MAX).await {
                Err(LogError::NotFound) => continue,
                state => state?,
            };
            return match obstacle(group, &state) {
                Some(text) if !self.has_begun => Err(Error::refused(text)),
                _ => Ok(Some(state)),
            };
        }
        if id > self.cluster.groups {
            return Ok(None);
        }
        match self.client.open_log(id).bounds().await {
            Err(LogError::NotFound) => {
                Err(Error::refused("a dropped static group cannot return: give it a new id with --as"))
            }
            bounds => bounds.and(Err(LogError::Unavailable("the group has only just started".into())))?,
        }
    }

    fn policy_of(&self, id: GroupId) -> Option<Retention> {
        crate::plan::restored_policy(&self.plan.groups[&id], self.options)
    }

    /// Creates the missing groups, and sets the retention policies. Fails first if a group has a reader.
    async fn prepare(&self, ids: &[GroupId], states: &BTreeMap<GroupId, Option<GroupState>>) -> Result<()> {
        let mut settings = Vec::from_iter(
            ids.iter()
                .map(|id| (self.id_in_cluster(*id), states[id].as_ref().map(|state| state.keep), self.policy_of(*id))),
        );
        settings.sort_by_key(|(_, found, _)| found.is_some());
        let mut admin = self.cluster.client();
        let copies = self.options.copies;
        let prepare_all = move || {
            for (id, ..) in settings.iter().filter(|(_, found, _)| found.is_some()) {
                let (leader, _) = admin.leader(*id)?;
                if let Some(Cursor { name, .. }) = admin.cursors(leader, Some(*id), TIMEOUT)?.first() {
                    return Err(Error::refused(format_args!(
                        "group {id} has the reader {name:?}, which would get all restored entries again: stop it, run \
                         `synod reader drop`, and start it after the restore"
                    )));
                }
            }
            for (id, found, keep) in settings {
                let created = match (found, copies) {
                    (Some(_), _) => Ok(()),
                    (None, None) => admin.create_group(id, 0).map(drop),
                    (None, Some(copies)) => admin.create_group_on(id, 0, &Replicas::Copies(copies)).map(drop),
                };
                // If the group exists after all, the next attempt checks it.
                let kept = created.and_then(|()| match keep {
                    Some(keep) if found != Some(keep) => admin.set_retention(id, keep),
                    _ => Ok(()),
                });
                kept.map_err(|error| Error::from(error).in_group(id))?;
            }
            Ok(())
        };
        tokio::task::spawn_blocking(prepare_all).await?
    }

    /// Only a group that exists has a known room. So a refusal drops the groups that were just created.
    async fn check_room(&self, ids: &[GroupId], states: &BTreeMap<GroupId, Option<GroupState>>) -> Result<()> {
        let mut needed = BTreeMap::new();
        for id in ids.iter().filter(|id| self.policy_of(**id) == Some(Retention::UntilTrimmed)) {
            let size = self.sizes.get(id).copied().unwrap_or_default();
            // The nodes may compress too. A doubt must not prevent a recovery, but a copy must not endanger its
            // original.
            let bytes = if self.options.into.is_some() { size.plain_bytes } else { size.compressed_bytes };
            needed.insert(self.id_in_cluster(*id), bytes);
        }
        let created = Vec::from_iter(ids.iter().filter(|id| states[id].is_none()).map(|id| self.id_in_cluster(*id)));
        let mut client = self.cluster.client();
        let check = move || {
            let Err(mut refusal) = room::check(&mut client, &needed) else { return Ok(()) };
            for id in created {
                if let Err(error) = client.drop_group(id) {
                    refusal = refusal.with_remedy(format_args!("the empty group {id} is left: {error}"));
                }
            }
            Err(refusal)
        };
        tokio::task::spawn_blocking(check).await?
    }

    async fn begin_group(&self, id: GroupId) -> Result<Restore> {
        let group = &self.plan.groups[&id];
        let token = crc32c::crc32c_append(self.plan.point.archive, &group.uid.to_le_bytes());
        let beginning =
            Beginning { token, first_index: group.kept_index(), has_checkpoint: group.checkpoint.is_some() };
        let restore =
            self.client.open_log(self.id_in_cluster(id)).begin(beginning).await.map_err(|error| match error {
                LogError::Conflict(_) => {
                    Error::from(error).with_remedy(format_args!("give the --time of an interrupted restore, {REMEDY}"))
                }
                error => error.into(),
            })?;
        if restore.next_index() > group.entries.end || restore.is_open() && restore.next_index() < group.entries.end {
            let text = format!("the group is already restored up to index {}", restore.next_index() - 1);
            return Err(Error::refused(text).with_remedy(REMEDY));
        }
        Ok(restore)
    }
}

fn is_used(GroupState { bounds, is_restoring, .. }: &GroupState) -> bool {
    bounds.next_index > 1 || bounds.writer_epoch > 0 || bounds.is_sealed || *is_restoring
}

/// Why a group in this state would not end up as planned.
fn obstacle(planned: &Group, state: &GroupState) -> Option<String> {
    let (opening, _) = planned.opening();
    let bounds = state.bounds;
    let is_as_planned = (bounds.next_index, bounds.writer_epoch, bounds.is_sealed)
        == (opening.next_index, opening.writer_epoch, opening.is_sealed)
        && (state.has_machine || bounds.first_index == planned.kept_index());
    if is_used(state) && !state.is_restoring && !is_as_planned {
        let last = bounds.next_index - 1;
        Some(format!(
            "the group has entries up to index {last}, a writer or a seal, and differs from that point; {REMEDY}"
        ))
    } else if planned.checkpoint.is_some() && !state.takes_checkpoints {
        Some("the group has no state machine that takes the archive's checkpoint: restore into nodes of the same application".into())
    } else {
        (state.has_machine && planned.checkpoint.is_none() && planned.kept_index() > 1)
            .then(|| "the group's state machine needs a checkpoint, or the log from index 1".into())
    }
}
