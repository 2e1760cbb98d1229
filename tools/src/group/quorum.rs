//! Groups that have lost their quorum: recognizing them, and `synod group drop --accept-loss`.

use std::time::{Duration, Instant};

use synod::GroupId;
use synod::admin::GroupSurvey;
use synod::client::Client;

use crate::error::ToolError;
use crate::placement::{self, list};
use crate::terminal::say;

/// How long a group gets to show that it has, or lacks, a quorum: a node may be restarting, or may just have failed.
const GRACE: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(100);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The survey of a placed group, if the group stays without a quorum. Other failures are left to the caller's command.
pub(crate) fn lost(client: &mut Client, group: GroupId) -> Option<GroupSurvey> {
    let layout = placement::placed(client, group)?;
    for node in layout.nodes.iter().chain(&layout.leaving) {
        // The usual case needs neither the catalog nor the nodes that are down.
        if let Ok(Some(info)) = client.group_info(*node, group, PROBE_TIMEOUT)
            && info.epoch > 0
            && let Ok(Some(log)) = client.log(*node, group, PROBE_TIMEOUT)
            && log.health.voters_available >= info.phase_2 as usize
        {
            return None;
        }
    }
    let survey = survey_until(client, group, GroupSurvey::has_quorum).ok()?;
    if survey.has_quorum() { None } else { Some(survey) }
}

/// The survey of a group that must have lost its quorum. `instead` is the advice for a group that has one.
pub(super) fn require_lost(client: &mut Client, group: GroupId, instead: &str) -> Result<GroupSurvey, ToolError> {
    let survey = survey_until(client, group, |survey| !survey.has_quorum())?;
    if survey.has_quorum() {
        return Err(ToolError::Failed(format!("group {group} has its quorum: {instead}")));
    }
    Ok(survey)
}

fn survey_until(
    client: &mut Client,
    group: GroupId,
    is_expected: fn(&GroupSurvey) -> bool,
) -> Result<GroupSurvey, ToolError> {
    let start = Instant::now();
    loop {
        let survey = client.survey_group(group)?;
        if is_expected(&survey) || start.elapsed() >= GRACE {
            return Ok(survey);
        }
        std::thread::sleep(PAUSE);
    }
}

pub(crate) fn describe(survey: &GroupSurvey) -> String {
    format!(
        "group {} has lost its quorum: it needs {} of the voters {}, and has {}",
        survey.group,
        survey.quorum,
        list(&survey.voters),
        match &survey.available()[..] {
            [] => "none".into(),
            nodes => format!("only {}", list(nodes)),
        }
    )
}

/// Fails if a group cannot move, for lack of a quorum.
pub(super) fn check_move(client: &mut Client, group: GroupId) -> Result<(), ToolError> {
    let Some(survey) = lost(client, group) else { return Ok(()) };
    Err(ToolError::Failed(format!(
        "{}. Start the other nodes. If they are gone for good, `synod group rebuild --cluster FILE --group {group}` \
         shows what can be saved, and `synod help group` how to drop the group",
        describe(&survey)
    )))
}

/// Fails if a group cannot take part in its drop.
pub(super) fn check_drop(client: &mut Client, group: GroupId) -> Result<(), ToolError> {
    let Some(survey) = lost(client, group) else { return Ok(()) };
    Err(ToolError::Failed(format!(
        "{}. Start the other nodes. If they are gone for good, --accept-loss drops the group anyway, with {}. To keep \
         entries, see `synod group rebuild --cluster FILE --group {group}`",
        describe(&survey),
        contents(&survey)
    )))
}

/// The entries that a drop deletes.
fn contents(survey: &GroupSurvey) -> String {
    let logs = Vec::from_iter(survey.replicas.iter().filter(|replica| !replica.info.witness).map(|of| of.log));
    let end = logs.iter().map(|log| log.next_index).max().unwrap_or(1);
    let first = logs.iter().map(|log| log.first_index).min().unwrap_or(end);
    let mut text = "all its entries".to_owned();
    if first < end {
        text += &format!(" ({first} to {}, and any later ones)", end - 1);
    }
    if logs.iter().any(|log| log.backup.lag_seconds.is_some()) {
        text += ", even those that its archive lacks";
    }
    text
}

/// `synod group drop --accept-loss`.
pub(super) fn abandon(client: &mut Client, group: GroupId) -> Result<(), ToolError> {
    let survey = require_lost(client, group, "drop it without --accept-loss")?;
    say(format_args!("{}\ndropping it, with {}\n", describe(&survey), contents(&survey)));
    client.abandon_group(&survey)?;
    say(format_args!("group {group}, uid {:032x}, is dropped\n", survey.uid));
    warn_of_silent_nodes(&survey);
    Ok(())
}

/// Nodes that reach each other, but not the catalog, cannot learn of the drop.
pub(super) fn warn_of_silent_nodes(survey: &GroupSurvey) {
    let silent = Vec::from_iter(survey.silent.iter().copied().filter(|node| survey.voters.contains(node)));
    if silent.len() >= survey.quorum {
        say(format_args!(
            "the lost voters ({}) are a quorum of the old group: if they run without reaching the catalog, they still \
             serve it. Keep them stopped, or delete their data directories\n",
            list(&silent)
        ));
    }
}
