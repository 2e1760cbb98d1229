//! `synod wal`: inspects a node's write-ahead logs.

use std::cmp::Reverse;
use std::io::{self, BufWriter, Write};
use std::path::PathBuf;

use synod::GroupId;
use synod::admin::inspect::{Inspector, LogSurvey, Record, Usage};

use crate::error::ToolError;
use crate::terminal::{Progress, say};
use crate::{export, meta};

const EXAMPLES: &str = "\
Examples:
  synod wal verify demo/node-1
  synod wal stat demo/node-1
  synod wal dump demo/node-1 --group 1 --from-slot 5 --to-slot 9 --entries
  synod wal fetch --cluster demo/cluster.toml --node 2 --group 1 \\
    --from 100 --to 200 --out part.export

These commands are read-only, and the node may be running. The exit status is 1 if a WAL is damaged, or for \
`verify` any other file; the records before the damage are still shown.

`dump` shows the node's votes: an accepted value is not necessarily chosen, and a slot can appear more than once. \
`fetch` reads committed entries by index, like `synod export`.";

/// Verify and inspect a node's write-ahead logs (WALs)
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Verify every file that a start reads: the WALs, the checkpoints and the node's own files
    #[command(after_help = EXAMPLES)]
    Verify(Logs),
    /// Show the space used, by record kind and by group
    #[command(after_help = EXAMPLES)]
    Stat {
        #[command(flatten)]
        logs: Logs,
        /// How many of the largest groups to show
        #[arg(long, value_name = "NUMBER", default_value_t = 20)]
        top: usize,
    },
    /// Print the records, one per line
    #[command(after_help = EXAMPLES)]
    Dump(Dump),
    /// Write a range of a running node's log to a file
    #[command(after_help = EXAMPLES)]
    Fetch(export::Args),
}

#[derive(clap::Args)]
struct Logs {
    /// The node's data directory
    dir: PathBuf,
    /// Only the WAL of this shard, numbered from 0
    #[arg(long)]
    shard: Option<usize>,
}

#[derive(clap::Args)]
struct Dump {
    #[command(flatten)]
    logs: Logs,
    /// Only the records of this group
    #[arg(long)]
    group: Option<GroupId>,
    /// Only accepted values, from this slot on
    #[arg(long, value_name = "SLOT")]
    from_slot: Option<u64>,
    /// Only accepted values, up to this slot
    #[arg(long, value_name = "SLOT")]
    to_slot: Option<u64>,
    /// Also print the entries, escaping bytes that are not printable ASCII
    #[arg(long)]
    entries: bool,
}

pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    match &args.action {
        Action::Verify(logs) => logs.verify(),
        Action::Stat { logs, top } => logs.each(|_, survey| {
            say(verdict(survey) + &usage(survey, *top));
            Ok(())
        }),
        Action::Dump(dump) => match dump.logs.each(|inspector, survey| dump.print(inspector, survey)) {
            // The consumer closed the pipe, as `head` does.
            Err(ToolError::Io { error, .. }) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            printed => printed,
        },
        Action::Fetch(args) => export::run(args),
    }
}

impl Logs {
    fn verify(&self) -> Result<(), ToolError> {
        let mut damage = meta::open(&self.dir)?.verify_node_files();
        let logs = self.each(|inspector, survey| {
            say(verdict(survey));
            match inspector.verify_checkpoints(survey) {
                Ok(0) => {}
                Ok(count) => say(format_args!("  and has {count} intact checkpoint(s)\n")),
                Err(files) => {
                    say(format_args!("  but has {} unusable checkpoint file(s)\n", files.len()));
                    damage.extend(files);
                }
            }
            Ok(())
        });
        damage.extend(logs.err().map(|error| error.to_string()));
        if damage.is_empty() { Ok(()) } else { Err(ToolError::Failed(damage.join("; "))) }
    }

    /// Runs `show` on each shard's WAL, and then fails if any is damaged.
    fn each(&self, mut show: impl FnMut(&Inspector, &LogSurvey) -> Result<(), ToolError>) -> Result<(), ToolError> {
        let inspector = meta::open(&self.dir)?;
        let last = inspector.shards() - 1;
        if let Some(shard) = self.shard.filter(|shard| *shard > last) {
            return Err(ToolError::Failed(format!("there is no shard {shard}: the node's shards are 0 to {last}")));
        }
        let mut damage = Vec::new();
        for shard in self.shard.map_or(0..=last, |shard| shard..=shard) {
            let mut progress = Progress::new();
            let survey =
                inspector.survey(shard, &mut |bytes| progress.update(|| format!("shard {shard}: {} MiB", bytes >> 20)));
            drop(progress);
            show(&inspector, &survey)?;
            damage.extend(survey.damage.map(|why| format!("shard {shard}: {why}")));
        }
        if damage.is_empty() { Ok(()) } else { Err(ToolError::Failed(damage.join("; "))) }
    }
}

fn verdict(survey: &LogSurvey) -> String {
    let LogSurvey { shard, last_frame, .. } = survey;
    let (records, segments) = (survey.kinds.values().map(|usage| usage.records).sum::<u64>(), survey.segments.len());
    let state = if survey.damage.is_some() { "damaged" } else { "intact" };
    let note = survey.note.as_ref().map_or(String::new(), |note| format!("; {note}"));
    format!("shard {shard} is {state}: {records} records in {segments} segment(s), up to frame {last_frame}{note}\n")
}

fn usage(survey: &LogSurvey, top: usize) -> String {
    let filled: u64 = survey.segments.values().sum();
    let row = |name: &str, records: u64, bytes: u64| {
        format!("{records:>12} {bytes:>14} {:>5.1}%  {name}\n", 100.0 * bytes as f64 / filled.max(1) as f64)
    };
    let head = |name| format!("\n{:>12} {:>14} {:>6}  {name}\n", "records", "bytes", "share");
    let rows = |mut all: Vec<(String, Usage)>, top| -> String {
        all.sort_by_key(|(_, usage)| Reverse(usage.bytes));
        all.iter().take(top).map(|(name, usage)| row(name, usage.records, usage.bytes)).collect()
    };
    let padding = filled - survey.kinds.values().map(|usage| usage.bytes).sum::<u64>();
    let kinds = rows(survey.kinds.iter().map(|(kind, usage)| (kind.to_string(), *usage)).collect(), usize::MAX);
    let groups = rows(survey.groups.iter().map(|(uid, usage)| (survey.name(*uid), *usage)).collect(), top);
    [head("kind"), kinds, row("frame headers and padding", 0, padding), head("of"), groups, "\n".into()].concat()
}

impl Dump {
    fn wants(&self, survey: &LogSurvey, record: &Record<'_>) -> bool {
        self.group.is_none_or(|group| survey.group(record.uid()) == Some(group))
            && self.from_slot.is_none_or(|from| record.slot().is_some_and(|slot| slot >= from))
            && self.to_slot.is_none_or(|to| record.slot().is_some_and(|slot| slot <= to))
    }

    fn print(&self, inspector: &Inspector, survey: &LogSurvey) -> Result<(), ToolError> {
        let (mut out, mut written) = (BufWriter::new(io::stdout().lock()), Ok(()));
        let read = inspector.records(survey, &mut |record| {
            if written.is_ok() && self.wants(survey, record) {
                let mut entries = record.entries().filter(|_| self.entries).into_iter().flat_map(|batch| batch.iter());
                written = writeln!(out, "shard {} {}: {record}", survey.shard, survey.name(record.uid()))
                    .and_then(|()| entries.try_for_each(|entry| writeln!(out, "  \"{}\"", entry.escape_ascii())));
            }
        });
        written
            .and_then(|()| out.flush())
            .map_err(|error| ToolError::Io { what: "cannot write to stdout".into(), error })?;
        read.map_err(ToolError::Failed)
    }
}
