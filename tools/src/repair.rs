//! `synod repair`: disaster recovery after the permanent loss of a quorum.

use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

use synod::admin::repair::{
    GroupFinding, Repair, RepairError, RepairNote, RepairOptions, SetAsideFinding, SetAsideLogs,
};
use synod::config::new_cluster_id;
use synod::{Config, GroupId, NodeId};

use crate::error::ToolError;
use crate::target::{has_variables, node_config};
use crate::terminal::{complain, say};

const EXAMPLES: &str = "\
A group that permanently loses most of its voters stops, because the survivors cannot know which entries were \
acknowledged. This command creates a new cluster from the surviving data. Entries that only the lost nodes had are \
lost, even if they were acknowledged. If you can restore a majority, with the data directories exactly as the nodes \
left them, do that instead.

1. Stop the surviving node and inspect its data (read-only). If several nodes survive, inspect each. Continue with the \
most up-to-date one, or pass it copies of the other data directories with --with.
     synod repair --config node-2.toml
     synod repair --config node-2.toml --with copy-of-node-5

2. Write a config for the repaired node, here new-2.toml: a copy of node-2.toml with a new `dir` and the `cluster` id \
that step 1 suggests. Then run the repair. Node 2 becomes the only voter of every group. The old data directory keeps \
its data, but no node can start on it.
     synod repair --config node-2.toml --into new-2.toml --accept-data-loss
     synod serve --config new-2.toml

3. Add the other nodes, with the new `cluster` id and new data directories.
     synod init --replace --config new-1.toml
     synod serve --config new-1.toml
     synod node add --cluster new-cluster.toml --node 1
   Archiving and truncation wait until each lost node is replaced, or
   forgotten with `synod member forget`.

4. Give all clients the new cluster file.

A node that has only SYNOD_* variables needs no --config, and takes --new-cluster and --new-dir instead of --into. \
tools/deploy/README.md has the steps for containers.

If the lost nodes turn up again, never start them. They could form a quorum of the old cluster and diverge from the \
new one. The two clusters never mix, but clients with the old cluster file would not notice the split.

The repair copies all of the node's groups, static and dynamic, into the new cluster. Beware of groups that still have \
a quorum elsewhere: their two copies will diverge.

The new cluster keeps all entries that the node knows to be chosen, followed by all that it has accepted, acknowledged \
or not. If a leader's disk was lost, a state machine with its own storage may be ahead of the log: check that it has \
applied nothing beyond the index shown in step 1, or restore it.

With --damaged-too, a log without checkpoints keeps the entries on both sides of the damage. \
Readers get an error at a lost entry, until \
`synod trim` gives it up. Named readers keep their places. A log with checkpoints ends at damage that no checkpoint \
follows. For a state machine, choose by its own storage: if that has applied the damaged entries, add \
--continue-after-damage; if it has not, or there is none, add --end-at-damage.

The repair copies logs and checkpoints, but not a state machine's own storage. Give the repaired node the survivor's, \
unless step 1 names another node for a group.

DIR/repairs.jsonl records the repair, and the repaired node logs a warning at every start.

LOGS SET ASIDE BY A ROLLBACK
Release bb8ef8d mistakes a WAL of release 3b0b169 for damaged (\"the file was cut short\"), renames it to \
shard-N.damaged-ID, and starts empty. No data is lost yet, and no new cluster is needed. Stop the nodes, and on each \
run:
     synod repair --config node-2.toml               # lists those logs
     synod repair --config node-2.toml --bring-back
Then start the nodes with this release. Do not restore a WAL that the node set aside for any other reason.";

/// Create a new cluster from the surviving nodes after a quorum is permanently lost
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The config file of the surviving node, which must be stopped [default: its SYNOD_* variables]
    #[arg(long, value_name = "FILE", required = !has_variables())]
    config: Option<PathBuf>,
    /// The data directory of another surviving node, or a copy; may be repeated
    #[arg(long, value_name = "DIR")]
    with: Vec<PathBuf>,
    /// Show only this group; a repair always covers all groups
    #[arg(long, conflicts_with = "accept_data_loss")]
    group: Option<GroupId>,
    /// The config file of the repaired node: the same as --config, except for `cluster` and `dir`
    #[arg(long, value_name = "FILE", group = "target")]
    into: Option<PathBuf>,
    /// Instead of --into: the repaired node's `cluster`; all else but `dir` stays
    #[arg(long, value_name = "ID", group = "target", requires = "new_dir")]
    new_cluster: Option<String>,
    /// With --new-cluster: the repaired node's `dir`
    #[arg(long, value_name = "DIR", requires = "new_cluster")]
    new_dir: Option<PathBuf>,
    /// Perform the repair; without this flag, nothing is changed
    #[arg(long, requires = "target")]
    accept_data_loss: bool,
    /// Do not ask for confirmation, for scripts
    #[arg(long, requires = "accept_data_loss")]
    yes: bool,
    /// Merge the intact parts of damaged WALs, and of those that were set aside
    #[arg(long)]
    damaged_too: bool,
    /// Also repair groups in which this node is not a voter
    #[arg(long)]
    without_vote_too: bool,
    /// End a log without checkpoints before its first lost entry, for a state machine that is rebuilt from the log
    #[arg(long, requires = "damaged_too")]
    end_at_damage: bool,
    /// Keep the entries after damage that no checkpoint follows, for a state machine whose own storage is past it
    #[arg(long, requires = "damaged_too", conflicts_with = "end_at_damage")]
    continue_after_damage: bool,
    /// Restore intact WALs that an older release set aside as "cut short"; creates no new cluster
    #[arg(long, conflicts_with_all = ["with", "group", "target", "damaged_too", "without_vote_too"])]
    #[arg(conflicts_with_all = ["new_dir", "accept_data_loss", "yes", "end_at_damage", "continue_after_damage"])]
    bring_back: bool,
}

impl Args {
    /// The config of the repaired node, if the flags give one.
    fn target(&self, old: &Config) -> Result<Option<Config>, ToolError> {
        match self.new_cluster.clone().zip(self.new_dir.clone()) {
            Some((cluster, dir)) => Ok(Some(Config { cluster, dir, ..old.clone() })),
            None => self
                .into
                .as_deref()
                .map(|file| Config::read(file).map_err(|error| ToolError::in_file(file, error)))
                .transpose(),
        }
    }

    /// How to go on after a look at the survivor.
    fn next_step(&self) -> String {
        let cluster = new_cluster_id();
        match &self.config {
            Some(file) => format!(
                "write the repaired node's config: a copy of {} with a new `dir` and\n  cluster = \"{cluster:032x}\"\n\
                 and pass it with --into and --accept-data-loss",
                file.display()
            ),
            None => format!(
                "mount an empty volume, and add\n  --new-cluster {cluster:032x} --new-dir DIR --accept-data-loss"
            ),
        }
    }
}

pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    let config = node_config(args.config.as_deref())?;
    if args.bring_back {
        return bring_back(&config);
    }
    let into = args.target(&config)?;
    // Repairing from the empty replacement WALs would lose all data in the WALs that were set aside.
    let set_aside = match SetAsideLogs::examine(&config) {
        // An unreadable log that was set aside must not prevent a repair.
        Err(RepairError::Io { .. }) => Vec::new(),
        examined => examined?.findings().to_vec(),
    };
    if !args.damaged_too && set_aside.iter().any(|finding| finding.entries.is_ok()) {
        set_aside.iter().for_each(|finding| say(describe_set_aside(finding, "can be brought back")));
        let flag = args.config.as_ref().map_or_else(String::new, |file| format!(" --config {}", file.display()));
        let advice = format!(
            "If the node set them aside because \"the file was cut short\", run `synod repair{flag} --bring-back`. If \
             it gave another reason, run this command again with --damaged-too"
        );
        if into.is_some() {
            return Err(ToolError::Failed(format!("nothing was changed: intact logs are set aside. {advice}")));
        }
        say(format_args!("Nothing was changed. {advice}.\n"));
        return Ok(());
    }
    let options = RepairOptions {
        with: args.with.clone(),
        damaged_too: args.damaged_too,
        without_vote_too: args.without_vote_too,
        end_at_damage: args.end_at_damage,
        continue_after_damage: args.continue_after_damage,
    };
    let repair = Repair::examine(&config, &options)?;
    if let Some(group) = args.group.filter(|group| repair.findings().iter().all(|finding| finding.group != *group)) {
        return Err(ToolError::Failed(format!(
            "{} has no group {group}: its groups are 1 to {}, and those created at run time",
            config.dir.display(),
            config.groups
        )));
    }
    let warnings = repair.warnings();
    warn(&warnings);
    let shown = repair.findings().iter().filter(|finding| args.group.is_none_or(|group| finding.group == group));
    shown.for_each(|finding| {
        let lacks_state = repair.missing_state(finding.group).is_some();
        say(GroupReport { node: config.node, finding, lacks_state, may_be_damaged: args.damaged_too })
    });
    match into {
        Some(into) if args.accept_data_loss => {
            repair.check(&into)?;
            if !args.yes {
                confirm(&config)?;
            }
            let seconds = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
            let command = std::env::args().collect::<Vec<_>>().join(" ");
            repair.carry_out(&into, &RepairNote { seconds, command })?;
            warn(&repair.warnings()[warnings.len()..]);
            say(format_args!(
                "Node {} is the only voter of cluster {}, in {}. Start it, add the other nodes, and make them voters \
                 (`synod help repair`, step 3). Never start a node on an old data directory again. If a state machine \
                 has storage of its own, keep it: the repaired node needs it.\n",
                into.node,
                into.cluster,
                into.dir.display()
            ));
        }
        into => {
            if let Some(obstacle) = repair.obstacle() {
                return Err(ToolError::Failed(flags(&obstacle)));
            }
            into.iter().try_for_each(|into| repair.check(into))?;
            say(DataLossWarning);
            say("Nothing was changed.");
            if into.is_none() {
                say(format_args!(" To continue, {}", args.next_step()));
            }
            say("\n");
        }
    }
    Ok(())
}

fn warn(warnings: &[String]) {
    for warning in warnings {
        say(format_args!("WARNING: {}\n", flags(warning)));
    }
}

fn bring_back(config: &Config) -> Result<(), ToolError> {
    let logs = SetAsideLogs::examine(config)?;
    let findings = logs.findings().to_vec();
    if findings.iter().all(|finding| finding.entries.is_err()) {
        findings.iter().for_each(|finding| say(describe_set_aside(finding, "")));
        let dir = config.dir.display();
        return Err(ToolError::Failed(format!("{dir} has no log that can be brought back: nothing was changed")));
    }
    logs.bring_back()?;
    findings.iter().for_each(|finding| say(describe_set_aside(finding, "is back")));
    say("Do the same on the other nodes, and start them all with this release.\n");
    Ok(())
}

fn describe_set_aside(SetAsideFinding { shard, entries, .. }: &SetAsideFinding, verdict: &str) -> String {
    match entries {
        Ok(entries) => format!("shard {shard}: the log that was set aside, with {entries} entries, {verdict}\n"),
        Err(reason) => format!("shard {shard}: the log that was set aside stays there: {reason}\n"),
    }
}

/// Makes the operator confirm by typing the old cluster's id.
fn confirm(config: &Config) -> Result<(), ToolError> {
    if !std::io::stdin().is_terminal() {
        return Err(ToolError::Usage(
            "cannot ask for confirmation, because stdin is not a terminal: add --yes in scripts".into(),
        ));
    }
    say(DataLossWarning);
    say(format_args!("To abandon cluster {}, type its id: ", config.cluster));
    let _ = std::io::stdout().flush();
    let mut typed = String::new();
    std::io::stdin()
        .read_line(&mut typed)
        .map_err(|error| ToolError::Io { what: "cannot read the answer".into(), error })?;
    if typed.trim() == config.cluster {
        Ok(())
    } else {
        complain("the id does not match");
        Err(ToolError::Failed("not confirmed: nothing was changed".into()))
    }
}

/// Replaces the library's option names in a message with this command's flags.
fn flags(text: &str) -> String {
    text.replace("`damaged_too`", "--damaged-too")
        .replace("`without_vote_too`", "--without-vote-too")
        .replace("`end_at_damage`", "--end-at-damage")
        .replace("`continue_after_damage`", "--continue-after-damage")
}

impl From<RepairError> for ToolError {
    fn from(error: RepairError) -> Self {
        match error {
            RepairError::Config(error) => Self::Config(error),
            other => Self::Failed(flags(&other.to_string()).replace('\n', " ")),
        }
    }
}

struct DataLossWarning;

impl std::fmt::Display for DataLossWarning {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(
            "What a repair costs: entries that only the lost nodes had are lost without trace, even if they were \
             acknowledged.\nEntries accepted here are treated as chosen, even if they were never acknowledged.\nThe \
             lost \
             nodes must never be started again: they would diverge from the new cluster.\n",
        )
    }
}

/// Formats the repair's findings for one group.
struct GroupReport<'a> {
    node: NodeId,
    finding: &'a GroupFinding,
    lacks_state: bool,
    may_be_damaged: bool,
}

impl std::fmt::Display for GroupReport<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let of = self.finding;
        let voters: Vec<String> = of.voters.iter().map(NodeId::to_string).collect();
        let voters = if voters.is_empty() { "unknown".into() } else { voters.join(", ") };
        let dropped = if of.ending { ", is being dropped" } else { "" };
        writeln!(f, "{}: version {}, voters {voters}{dropped}", of.name(), of.version)?;
        if !of.votes {
            writeln!(f, "  node {} has no vote in it", self.node)?;
        }
        let verdict = if self.may_be_damaged { "only damage can have cost entries" } else { "no entry is lost" };
        if self.lacks_state {
            writeln!(f, "  incomplete without its state machine's own data: see the warning above")?;
        } else if of.quorum {
            writeln!(f, "  these replicas are a quorum of its voters: {verdict}")?;
        } else if of.whole {
            let why = "enough to have all acknowledged entries, though too few to make progress";
            writeln!(f, "  these replicas are {why}: {verdict}")?;
        }
        let from = if of.from == self.node { String::new() } else { format!(", from node {}", of.from) };
        writeln!(f, "  known as chosen: slots up to {}, entries up to index {}{from}", of.chosen, of.index)?;
        if of.gone > 0 {
            writeln!(f, "  trimmed: slots up to {}, of which only the effect is known", of.gone)?;
        }
        writeln!(f, "  accepted: slots up to {}; promised: ballot {}", of.accepted, of.promised)?;
        if of.kept > 0 {
            writeln!(
                f,
                "  treated as chosen, but unconfirmed: {} slot(s) with {} entries, up to index {}",
                of.kept,
                of.kept_entries,
                of.index + of.kept_entries
            )?;
        }
        if of.dropped > 0 {
            writeln!(f, "  dropped: {} vote(s), for values that a higher ballot has replaced", of.dropped)?;
        }
        if of.lost > 0 {
            writeln!(f, "  lost: {} slot(s) after those are known to have been chosen", of.lost)?;
        }
        writeln!(
            f,
            "  after the repair: version {}, node {} the only voter, at ballot {}",
            of.new_version, self.node, of.new_ballot
        )
    }
}
