//! `synod archive`: continuous backup to object storage, and restore to a point.

mod prune;

use std::time::{Duration, Instant, SystemTime};

use chrono::{DateTime, FixedOffset};
use humantime::format_rfc3339_millis as time_of;
use synod::GroupId;
use synod::client::Connector;
use synod_archive::{Archive, ArchivedGroup, Contents, RestoreOptions, RestoreProgress, Round, RunOptions};

use crate::error::ToolError;
use crate::serve::{set_up_process, start_logging};
use crate::target::ClusterFile;
use crate::terminal::{Progress, complain, say};

const EXAMPLES: &str = "\
Examples:
  synod archive run --cluster demo/cluster.toml --to s3://backups/demo
  synod archive list s3://backups/demo
  synod archive restore --cluster new/cluster.toml --from s3://backups/demo \\
    --time 2026-12-31T09:30:00Z
  synod archive restore --cluster demo/cluster.toml --from s3://backups/demo \\
    --group 1 --index 500 --as 9
  synod archive verify s3://backups/demo --cluster demo/cluster.toml
  synod archive prune s3://backups/demo --older-than 30days --dry-run

An archive is a directory, or s3://BUCKET/PREFIX. S3 uses the variables AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, \
AWS_REGION and, for other providers, AWS_ENDPOINT_URL.

From the first `run` on, the cluster retains the entries that are not archived, even while no archiver runs. End that \
with `release`. An archiver keeps no local state: kill it at any time, start it anywhere, or run two.

`restore` needs a running cluster of the same application, of any size, in which the groups are empty or missing. \
Nobody can use a group before it is complete. After an interruption, run the same command again. Each group gets a \
prefix of its log, but the groups are not cut at one instant: for a key-value store, use `synod kv backup`.";

/// The interval between progress lines in a log.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// Back a cluster up continuously to object storage, and restore it to a point
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Archive all groups, also new ones, until you stop the command
    Run(RunArgs),
    /// Fill a new cluster from an archive
    Restore(RestoreArgs),
    /// Show the times, groups and indexes that an archive offers
    List {
        /// The archive
        url: String,
    },
    /// Read and check a whole archive; fail if it is damaged or has a gap
    Verify(VerifyArgs),
    /// Delete what only old points need
    Prune(prune::Args),
    /// End a cluster's archive, so that the cluster no longer retains entries for it
    Release(ClusterFile),
}

#[derive(clap::Args)]
struct RunArgs {
    /// The archive, which is created if necessary
    #[arg(long, value_name = "URL")]
    to: String,
    /// The longest time between two points; a busy cluster may get more
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = interval)]
    interval: Duration,
    /// The time between two checkpoints of a state machine
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = interval)]
    checkpoint_interval: Duration,
    /// What happens when entries that are not archived fill a WAL
    #[arg(long, value_name = "ACTION", default_value = "block")]
    when_stalled: WhenStalled,
    /// Exit as soon as the archive has caught up
    #[arg(long)]
    once: bool,
    /// Allow a directory on tmpfs or ramfs, where a reboot loses the archive
    #[arg(long)]
    allow_tmpfs: bool,
    #[command(flatten)]
    cluster: ClusterFile,
}

#[derive(clap::Args)]
#[command(mut_arg("cluster", |cluster| {
    cluster.required(false).help("Also check that the archive has all entries that this cluster counts as archived")
}))]
struct VerifyArgs {
    /// The archive
    url: String,
    #[command(flatten)]
    cluster: ClusterFile,
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum WhenStalled {
    /// The cluster rejects writes
    Block,
    /// The cluster deletes the entries, and the archive gets a gap
    Gap,
}

#[derive(clap::Args)]
#[command(mut_arg("cluster", |cluster| cluster.required(false)))]
struct RestoreArgs {
    /// The archive
    #[arg(long, value_name = "URL")]
    from: String,
    /// Restore only these groups [default: all]
    #[arg(long, value_delimiter = ',')]
    group: Vec<GroupId>,
    /// Restore no entry that was committed after this time, such as 2026-12-31T09:30:00Z [default: the newest point]
    #[arg(long, value_parser = time)]
    time: Option<SystemTime>,
    /// Restore one group up to and including this index
    #[arg(long)]
    index: Option<u64>,
    /// Create missing groups with this many replicas [default: on all nodes]
    #[arg(long, value_name = "COUNT")]
    copies: Option<std::num::NonZeroUsize>,
    /// Give groups that had a window one again, even if that deletes the oldest restored entries
    #[arg(long)]
    window: bool,
    /// Restore a point although it is known to lack entries or a group
    #[arg(long)]
    allow_incomplete: bool,
    /// Restore one group under this id, beside the original
    #[arg(long = "as", value_name = "ID")]
    into: Option<GroupId>,
    /// Only print the plan, without asking the cluster
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    cluster: ClusterFile,
}

fn interval(text: &str) -> Result<Duration, &'static str> {
    synod::config::parse_duration(text)
        .filter(|time| time.as_millis() >= 10)
        .ok_or("give at least 10ms, such as 500ms, 5s or 1h")
}

/// A time without a zone is refused: a guess could restore the very mistake that is to be undone.
fn time(text: &str) -> Result<SystemTime, &'static str> {
    // As RFC 3339, `date` and PostgreSQL print it.
    let time = text.parse::<DateTime<FixedOffset>>().or_else(|_| DateTime::parse_from_str(text, "%F %T%.f%#z"));
    time.map(SystemTime::from)
        .map_err(|_| "give the time with its zone, such as 2026-12-31T09:30:00Z or 2026-12-31T10:30:00.250+01:00")
}

impl From<synod_archive::Error> for ToolError {
    fn from(error: synod_archive::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

pub(crate) fn block_on(work: impl Future<Output = Result<(), ToolError>>) -> Result<(), ToolError> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    runtime.map_err(ToolError::no_client)?.block_on(work)
}

pub(crate) fn run(Args { action }: &Args) -> Result<(), ToolError> {
    match action {
        Action::Run(_) | Action::Restore(RestoreArgs { dry_run: false, .. }) => set_up_process()?,
        _ => start_logging()?,
    }
    block_on(async {
        match action {
            Action::Run(args) => follow(args, &args.cluster.read()?).await?,
            Action::Restore(args) => restore(args).await?,
            Action::List { url } => list(&Archive::open(url)?.list().await?),
            Action::Verify(args) => verify(&Archive::open(&args.url)?, args.cluster.read_if_named()?).await?,
            Action::Prune(args) => prune::run(args).await?,
            Action::Release(cluster) => {
                say(format_args!("released {}\n", groups(synod_archive::release(&cluster.read()?).await?)))
            }
        }
        Ok(())
    })
}

fn groups(count: usize) -> String {
    format!("{count} group{}", if count == 1 { "" } else { "s" })
}

fn mib(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}

async fn follow(args: &RunArgs, cluster: &Connector) -> Result<(), ToolError> {
    let mut options = RunOptions::default();
    (options.interval, options.checkpoint_interval) = (args.interval, args.checkpoint_interval);
    (options.allows_gaps, options.once) = (args.when_stalled == WhenStalled::Gap, args.once);
    options.allows_tmpfs = args.allow_tmpfs;
    let (mut entries, mut bytes, mut reported, mut is_behind) = (0, 0, Instant::now(), true);
    let mut gaps = 0;
    let on_round = |round: &Round| {
        gaps += round.gaps;
        tracing::debug!(round.entries, round.bytes, lag_ms = round.lag.as_millis() as u64, "a round has ended");
        (entries, bytes) = (entries + round.entries, bytes + round.bytes);
        if is_behind && round.is_caught_up || reported.elapsed() > REPORT_INTERVAL {
            let state = if round.is_caught_up {
                "caught up".into()
            } else {
                format!("{} behind", synod::clock::time_text(round.lag))
            };
            say(format_args!(
                "{state}: {}; {entries} entries archived in this run, {}\n",
                groups(round.groups),
                mib(bytes)
            ));
            reported = Instant::now();
        }
        is_behind = !round.is_caught_up && (is_behind || round.failure.is_some());
    };
    Archive::open(&args.to)?.run(cluster, &options, on_round).await?;
    if gaps > 0 && !options.allows_gaps {
        return Err(ToolError::Failed("the archive has a new gap: see `synod archive list`".into()));
    }
    Ok(())
}

async fn restore(args: &RestoreArgs) -> Result<(), ToolError> {
    let mut options = RestoreOptions::default();
    (options.groups, options.time, options.index) = (args.group.clone(), args.time, args.index);
    options.window = args.window;
    options.allows_incomplete = args.allow_incomplete;
    (options.copies, options.into) = (args.copies.map(usize::from), args.into);
    if args.dry_run {
        let plan = Archive::open(&args.from)?.plan_restore(&options).await?;
        plan.warnings.iter().for_each(complain);
        say(format_args!("would restore {} from the point {}\n", groups(plan.groups.len()), time_of(plan.time)));
        plan.groups.iter().for_each(describe);
        return Ok(());
    }
    let (mut line, mut reported) = (Progress::new(), Instant::now());
    let on_progress = move |&RestoreProgress {
                                checkpoint_bytes: (loaded, bytes), entries: (done, entries), ..
                            }: &RestoreProgress| {
        let text = || format!("checkpoints: {} of {}; entries: {done} of {entries}", mib(loaded), mib(bytes));
        line.update(text);
        if reported.elapsed() > REPORT_INTERVAL {
            tracing::info!("{}", text());
            reported = Instant::now();
        }
    };
    let done = Archive::open(&args.from)?.restore(&args.cluster.read()?, &options, on_progress).await?;
    let point = args.index.map_or_else(|| time_of(done.time).to_string(), |index| format!("index {index}"));
    say(format_args!(
        "restored {} to {point}: {} of checkpoints, {} entries\n",
        groups(done.groups),
        mib(done.checkpoint_bytes.1),
        done.entries.1
    ));
    Ok(())
}

fn describe(group: &ArchivedGroup) {
    let (first, last) = (group.indexes.start, group.indexes.end - 1);
    let entries =
        if first > last { format!("no entries, next index {first}") } else { format!("entries {first} to {last}") };
    let checkpoint = match group.checkpoint_index {
        Some(index) => format!(", newest checkpoint at {index}"),
        None if group.is_restorable => String::new(),
        None => ", NOT RESTORABLE without a checkpoint".into(),
    };
    say(format_args!("group {}: {entries}{checkpoint}\n", group.group));
}

pub(crate) fn warn_if_behind(contents: &Contents) {
    if let Some(lag) = lag(contents) {
        complain(format_args!("{lag}: see the archiver's log"));
    }
}

fn lag(contents: &Contents) -> Option<String> {
    Some(match contents.behind_since? {
        SystemTime::UNIX_EPOCH => "no point of the archive is known to have all groups and entries".into(),
        time => format!("the archive is known to be complete only up to {}", time_of(time)),
    })
}

fn list(contents: &Contents) {
    say(format_args!(
        "cluster {}: points from {} to {}\n",
        contents.cluster,
        time_of(contents.oldest),
        time_of(contents.newest)
    ));
    warn_if_behind(contents);
    contents.groups.iter().for_each(describe);
    for (group, time) in &contents.dropped {
        say(format_args!("group {group} was dropped: its last point is {}\n", time_of(*time)));
    }
    gaps(contents).for_each(|gap| say(format_args!("{gap}\n")));
}

fn gaps(contents: &Contents) -> impl Iterator<Item = String> {
    contents.gaps.iter().map(|gap| {
        let (first, last, after) = (gap.indexes.start, gap.indexes.end - 1, time_of(gap.after));
        format!(
            "group {} has a GAP after {after}: entries {first} to {last} were deleted or lost before they were archived",
            gap.group
        )
    })
}

async fn verify(archive: &Archive, cluster: Option<Connector>) -> Result<(), ToolError> {
    let mut line = Progress::new();
    let totals = archive.verify(move |totals| line.update(|| format!("verified {}", mib(totals.bytes)))).await?;
    say(format_args!("{} data objects are intact, {}\n", totals.objects, mib(totals.bytes)));
    if let Some(cluster) = &cluster {
        archive.verify_against(cluster).await?;
    }
    let contents = archive.list().await?;
    let unrestorable = contents.groups.iter().filter(|group| !group.is_restorable);
    let unrestorable = unrestorable.map(|of| format!("group {} lacks a checkpoint", of.group));
    let mut faults = gaps(&contents).chain(unrestorable).chain(lag(&contents));
    faults.next().map_or(Ok(()), |fault| Err(ToolError::Failed(format!("{fault}: see `synod archive list`"))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_needs_a_zone_in_any_usual_form() {
        for text in [
            "2026-12-31T10:30:00+01:00",
            "2026-12-31 10:30:00.000+01",
            "2026-12-31 04:00:00 -0530",
            "2026-12-31 09:30:00 UTC",
        ] {
            assert_eq!(time_of(time(text).unwrap()).to_string(), "2026-12-31T09:30:00.000Z");
        }
        assert!(time("2026-12-31 09:30:00").is_err());
    }
}
