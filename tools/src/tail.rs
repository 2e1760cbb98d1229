//! `synod tail`: streams a group's committed entries to stdout, verbatim.
//!
//! Tolerates transient problems, such as a node restart or a slow consumer. Invariant: a reader's cursor passes an entry
//! only once its [`Consumer`] has it safe.

mod consumer;
mod file;
mod output;
mod resume;

use std::ffi::OsString;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use synod::client::log_requests::check_reader_name;
use synod::client::{Client, ClientError, ErrorKind};
use synod::clock::time_text;
use synod::{CommittedEntries, Consistency, GroupId, NodeId};
use synod_archive::Archive;

pub(crate) use self::consumer::Consumer;
use self::consumer::{Advance, Destination};
use self::output::Output;
use crate::archive::block_on;
use crate::error::ToolError;
use crate::placement::{holders, list, placed};
use crate::reader::{CursorUpdater, Reader, log_of};
use crate::signals;
use crate::target::Source;
use crate::waiting::{REPORT_AFTER, WaitFor, Waiting, report_wait};

const EXAMPLES: &str = "\
Examples:
  synod tail --cluster demo/cluster.toml --node 2 --group 1 --until-end > copy
  synod tail --cluster demo/cluster.toml --node 3 --group 1 --from 1001
  synod tail --cluster demo/cluster.toml --group 1 --reader audit >> audit.log
  synod tail --cluster demo/cluster.toml --group 1 --reader billing -- ./bill
  synod tail --cluster demo/cluster.toml --group 1 --archive s3://backups/demo

Entries are written verbatim, without separators, so lines appended with `synod append` come out unchanged.

With --until-end, the command exits after the last entry that was committed when it started, as a quorum confirms. For \
one node's copy without a quorum, use `synod read --node N --consistency stale`. Without --until-end, the command \
follows the log until you stop it, its output is closed, or the log is sealed.

Without --node, the command follows the group when it moves to other nodes.

If the node restarts, the command reconnects and continues. It fails on permanent errors: the group does not exist, \
the node is a witness or belongs to another cluster, or the entries were trimmed. With --until-end, it also fails \
after --patience seconds without progress. Without --until-end, it also fails if the node is unreachable at the start.

With --reader, the cluster stores a named cursor and retains the entries after it. The next command with the same \
name resumes from the cursor, on any node, once a quorum is up; --from is only for a new name, up to the log's next \
index. Run only one command per name at a time. An unused reader pins the log until you drop it: see `synod help \
reader`.

The cursor passes an entry only once it is safe:
  >> FILE     when the file is synced
  -- COMMAND  when the command has read its stdin and exited with 0; it runs
              once per batch, and $FIRST_INDEX is the batch's first index
A pipe or a terminal cannot confirm entries, and so needs --advance. A batch whose command fails is delivered again, \
and after SIGKILL so is up to a second of entries.

A file holds each entry once, in order, and nothing else. An empty file begins at the cursor. Any other file continues \
where it ends, even within an entry, and the cursor moves there. The command compares the file with the log to find \
that place, and fails if they differ, or if the entries that it needs are trimmed. Then use a new file; to begin that at \
another index, drop the reader and give --from. For a file that other programs write to, use `--advance unconfirmed`.";

/// The long-poll duration of a read. Between reads, the command checks whether stdout is still open.
const LONG_POLL: Duration = Duration::from_secs(1);
/// The maximum retry backoff.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The response timeout before reconnecting: the initial value, and the maximum after repeated timeouts.
const RESPONSE_TIMEOUT: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(16));
/// The default of `--patience`.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for finding the leader without `--patience`, as in the other commands.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause before the group's end is requested again.
const END_PAUSE: Duration = Duration::from_millis(50);

/// Write a group's committed entries to stdout, and follow the log
#[derive(clap::Args)]
#[command(after_help = EXAMPLES, mut_arg("cluster", optional_with_archive))]
pub(crate) struct Args {
    #[command(flatten)]
    source: Source,
    /// The index of the first entry to write [default: 1; with --reader, the first retained entry]
    #[arg(long, value_name = "INDEX", value_parser = clap::value_parser!(u64).range(1..))]
    from: Option<u64>,
    /// Exit after the last entry that was committed when the command started
    #[arg(long)]
    until_end: bool,
    /// With --until-end: fail after this many seconds without progress [default: 60]
    #[arg(long, value_name = "SECONDS", requires = "until_end", value_parser = clap::value_parser!(u32).range(1..))]
    patience: Option<u32>,
    /// Resume from this named cursor, and keep it up to date
    #[arg(long, value_name = "NAME")]
    reader: Option<String>,
    /// With --reader, for a pipe or a terminal: when the cursor moves
    #[arg(long, value_name = "WHEN", requires = "reader", conflicts_with_all = ["command", "archive"])]
    advance: Option<Advance>,
    /// Begin in this archive, and pass over to the live log; without a cluster, end with the archive
    #[arg(long, value_name = "URL", conflicts_with_all = ["reader", "node", "zone", "patience"])]
    archive: Option<String>,
    /// With --reader: run this command for each batch of entries, instead of writing them to stdout
    #[arg(last = true, requires = "reader", conflicts_with = "archive")]
    command: Vec<OsString>,
}

impl Args {
    fn patience(&self, default: Duration) -> Duration {
        self.patience.map_or(default, |seconds| Duration::from_secs(seconds.into()))
    }
}

pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    if let Some(url) = &args.archive {
        return block_on(copy_from_archive(args, url));
    }
    if let Some(name) = &args.reader {
        check_reader_name(name).map_err(ToolError::Usage)?;
    }
    let group = args.source.group;
    let (mut client, node) = args.source.open(args.patience(LEADER_TIMEOUT))?;
    let end = if args.until_end {
        find_end(&mut client, group, Some(node), args.patience(LEADER_TIMEOUT))?
    } else {
        u64::MAX
    };
    let mut copier = Copier::new(&mut client, (node, group), end, args.until_end.then(|| args.patience(STALL_TIMEOUT)));
    copier.follows = args.source.node.is_none();
    match &args.reader {
        Some(name) => copy_to_reader(args, name, copier),
        None => copier.copy(args.from.unwrap_or(1), &Output::new()?),
    }
}

fn copy_to_reader(args: &Args, name: &str, mut copier: Copier<'_>) -> Result<(), ToolError> {
    let group = copier.group;
    copier.reader = Some(name.to_owned());
    let reader = copier.retry(|client, node| Reader::find(client, node, group, name, args.patience(LEADER_TIMEOUT)))?;
    if let Some((from, cursor)) = args.from.zip(reader.cursor()).filter(|(from, cursor)| from != cursor) {
        return Err(ToolError::Failed(format!(
            "reader {name:?} exists, and is at index {cursor}: leave out --from to resume there, or run `synod reader \
             drop` first to begin at index {from}"
        )));
    }
    let interrupted = Arc::<AtomicBool>::default();
    // All refusals come before the reader is created, which would pin the log.
    let mut destination = Destination::choose(&args.command, args.advance)?;
    let mut from = args.from;
    if let Some(from) = from.filter(|_| reader.cursor().is_none()) {
        let end = copier.readable(args)?.end;
        if end < from {
            return Err(ToolError::Failed(format!(
                "the log of group {group} ends with index {}: a new reader begins at index {end} at the latest",
                end - 1
            )));
        }
    }
    if let Destination::File { file, offset } = &mut destination
        && file.bytes > 0
    {
        let next = resume::find_end_of(file, &reader, args.from, copier.readable(args)?, &mut copier)?;
        from = Some(next.index);
        *offset = next.offset;
    }
    if from.is_none() && reader.cursor().is_none() {
        let log = copier.retry(|client, node| log_of(client, node, group))?;
        if log.backup.is_restoring {
            return Err(ToolError::Failed(format!("group {group} is being restored: start the reader afterwards")));
        }
        if let Some(end) = log.backup.restored_end.filter(|end| log.first_index < *end) {
            return Err(ToolError::Failed(format!(
                "group {group} has no reader {name:?}, and was restored up to index {}: an earlier reader of that name \
                 may have read those entries. Say where it begins, from `--from {}` for all entries to `--from {end}` \
                 for only new ones",
                end - 1,
                log.first_index
            )));
        }
    }
    let from = copier.retry(|client, node| reader.begin(client, node, from))?;
    let consumer = destination.open(from, reader.uid(), &interrupted)?;
    signals::interrupt_once(&interrupted)
        .map_err(|error| ToolError::Io { what: "cannot wait for signals".into(), error })?;
    let updater = CursorUpdater::keep(copier.client.connector(), &reader, &consumer);
    let copied = copier.copy(from, &*consumer);
    let finished = consumer.finish();
    copied.and(finished).and(updater.finish())?;
    if args.until_end && interrupted.load(Ordering::Relaxed) && consumer.cursor() < copier.end {
        return Err(ToolError::Failed(format!("a signal came before the end: {}", copier.resume_hint(from))));
    }
    Ok(())
}

fn optional_with_archive(cluster: clap::Arg) -> clap::Arg {
    if cluster.is_required_set() { cluster.required(false).required_unless_present("archive") } else { cluster }
}

async fn copy_from_archive(args: &Args, url: &str) -> Result<(), ToolError> {
    let (cluster, group, output) = (args.source.optional_cluster()?, args.source.group, Output::new()?);
    let mut next = args.from.unwrap_or(1);
    let archive = Archive::open(url)?;
    let mut reader = archive.read(group, next, cluster.as_ref()).await?;
    if cluster.is_none() {
        archive.list().await.iter().for_each(crate::archive::warn_if_behind);
    }
    let end = match cluster.filter(|_| args.until_end) {
        Some(cluster) => tokio::task::block_in_place(|| find_end(&mut cluster.client(), group, None, LEADER_TIMEOUT))?,
        None => u64::MAX,
    };
    while next < end && !output.has_stopped() {
        let Ok(read) = tokio::time::timeout(LONG_POLL, reader.next()).await else { continue };
        let Some(read) = read? else { break };
        next = output.write(&read, end)?;
    }
    Ok(())
}

/// Writes a node's entries from index `from` up to, but not including, `end` to stdout.
pub(crate) fn copy(client: &mut Client, node: NodeId, group: GroupId, from: u64, end: u64) -> Result<(), ToolError> {
    Copier::new(client, (node, group), end, Some(STALL_TIMEOUT)).copy(from, &Output::new()?)
}

/// The group's next index, as a quorum confirms it. A leader that was just cut off would report too little by itself.
fn find_end(client: &mut Client, group: GroupId, source: Option<NodeId>, timeout: Duration) -> Result<u64, ToolError> {
    let start = Instant::now();
    let left = || timeout.saturating_sub(start.elapsed());
    let _waiting = Waiting::new(client.connector(), WaitFor::Leader(group), "to confirm the log's end");
    // The first attempts are short, since the node may be deposed, or refuse this client.
    let mut wait = REPORT_AFTER.min(timeout);
    client.set_timeout(wait);
    loop {
        let leader = client.leader(group);
        let last =
            leader.and_then(|(leader, _)| client.read_index(leader, group, Consistency::Quorum, wait.min(left())));
        let error = match last {
            Ok(last) => return Ok(last + 1),
            Err(error @ ClientError::Unknown(_)) => return Err(error.into()),
            Err(error) if error.kind() == ErrorKind::Denied => return Err(error.into()),
            Err(error) => error,
        };
        if let Some(node) = source
            && matches!(error, ClientError::NoLeader { .. })
            && !left().is_zero()
            && let Some(reason) = client.refusal(node)
        {
            return Err(ToolError::Failed(format!("node {node}: {reason}")));
        }
        std::thread::sleep(END_PAUSE);
        if left().is_zero() {
            return Err(ToolError::Failed(format!(
                "no quorum has confirmed the log's end within {}: {error}; see `synod status`, or take one node's copy \
                 with `synod read --node N --consistency stale`",
                time_text(timeout)
            )));
        }
        wait = (2 * wait).min(timeout);
        client.set_timeout(left());
    }
}

/// Why no entries arrive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stall {
    Unreachable,
    /// The node responds with an error.
    Refused,
    /// The node knows no leader.
    Leaderless,
    /// The node is behind; true if it is making progress.
    Lags(bool),
}

/// Copies a node's entries to a consumer, retrying on transient errors.
struct Copier<'a> {
    client: &'a mut Client,
    node: NodeId,
    group: GroupId,
    /// The log index at which to stop, exclusive.
    end: u64,
    /// The timeout without progress. `None` means no timeout once the node has responded.
    timeout: Option<Duration>,
    /// The value of `--reader`.
    reader: Option<String>,
    /// Whether to switch to the leader if the node fails; true without `--node`.
    follows: bool,
    /// Whether the node has ever responded.
    has_responded: bool,
    /// When entries last arrived.
    last_entries: Instant,
    /// When entries last arrived or the node last applied a slot.
    last_progress: Instant,
    /// The node's applied slot at the last query.
    applied: Option<u64>,
    /// The reason last reported for the current wait.
    reported: Option<Stall>,
    pause: Duration,
    response_timeout: Duration,
}

impl<'a> Copier<'a> {
    fn new(client: &'a mut Client, (node, group): (NodeId, GroupId), end: u64, timeout: Option<Duration>) -> Self {
        let now = Instant::now();
        client.set_read_ahead(true);
        // The copier repeats its searches for the leader, and has a timeout of its own.
        client.set_timeout(REPORT_AFTER);
        Self {
            client,
            node,
            group,
            end,
            timeout,
            reader: None,
            follows: false,
            has_responded: false,
            last_entries: now,
            last_progress: now,
            applied: None,
            reported: None,
            pause: Duration::ZERO,
            // Without a timeout, the first connection failure is fatal, so give the node more time.
            response_timeout: if timeout.is_none() { RESPONSE_TIMEOUT.1 } else { RESPONSE_TIMEOUT.0 },
        }
    }

    /// Repeats a step of a reader's start while the node is unreachable.
    fn retry<T>(&mut self, step: impl Fn(&mut Client, NodeId) -> Result<T, ClientError>) -> Result<T, ToolError> {
        loop {
            match step(self.client, self.node) {
                Ok(done) => return Ok(done),
                Err(error @ ClientError::Connection { .. }) => self.back_off(error, 1)?,
                Err(error @ ClientError::Trimmed { first_index, .. }) => {
                    return Err(ToolError::Failed(format!("{error}; begin with `--from {first_index}`")));
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// The indexes from the node's first entry to the group's end.
    fn readable(&mut self, args: &Args) -> Result<Range<u64>, ToolError> {
        let group = self.group;
        let mut end = self.end;
        if !args.until_end {
            end = find_end(&mut self.client.connector().client(), group, Some(self.node), LEADER_TIMEOUT)?;
        }
        Ok(self.retry(|client, node| log_of(client, node, group))?.first_index..end)
    }

    /// Writes entries from index `next` on, until `end`, or until the consumer stops.
    fn copy(&mut self, mut next: u64, consumer: &dyn Consumer) -> Result<(), ToolError> {
        while next < self.end && !consumer.has_stopped() {
            if let Some(read) = self.read(next)? {
                next = consumer.write(&read, self.end)?;
                // Time spent waiting for the consumer does not count towards the timeout.
                self.note_progress();
            }
        }
        Ok(())
    }

    /// Calls `visit` with committed entries, until it breaks.
    fn visit(
        &mut self,
        mut indexes: Range<u64>,
        mut visit: impl FnMut(&[u8]) -> Result<ControlFlow<()>, ToolError>,
    ) -> Result<(), ToolError> {
        while !indexes.is_empty() {
            let Some(read) = self.read(indexes.start)? else { continue };
            self.note_progress();
            for (entry, _) in read.entries.iter().zip(&mut indexes) {
                if visit(entry)?.is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Makes one attempt to read entries from index `next` on.
    fn read(&mut self, next: u64) -> Result<Option<CommittedEntries>, ToolError> {
        let read = match self.client.read_within(self.node, self.group, next, LONG_POLL, self.response_timeout) {
            Ok(read) => read,
            Err(error) => return self.back_off(error, next).map(|()| None),
        };
        // Shrink the response timeout gradually, to avoid reconnecting to a slow node repeatedly.
        self.response_timeout =
            if self.has_responded { (self.response_timeout / 2).max(RESPONSE_TIMEOUT.0) } else { RESPONSE_TIMEOUT.0 };
        (self.has_responded, self.pause) = (true, Duration::ZERO);
        if read.entries.is_empty() {
            return self.wait_for_entries(next).map(|()| None);
        }
        if read.first_index != next {
            let found = read.first_index;
            return Err(ToolError::Failed(format!("node {} answered with index {found} instead of {next}", self.node)));
        }
        Ok(Some(read))
    }

    fn note_progress(&mut self) {
        self.last_entries = Instant::now();
        (self.last_progress, self.reported) = (self.last_entries, None);
    }

    /// Handles an empty response, which is normal when following the log.
    fn wait_for_entries(&mut self, next: u64) -> Result<(), ToolError> {
        if self.timeout.is_none() {
            (self.last_entries, self.reported) = (Instant::now(), None);
            // The next read reports any error.
            if let Ok(Some(log)) = self.client.log(self.node, self.group, self.response_timeout)
                && log.is_sealed
            {
                self.end = log.next_index;
            }
            return Ok(());
        }
        let info = match self.client.group_info(self.node, self.group, self.response_timeout) {
            Ok(Some(info)) => info,
            // The group has just been removed. The next read reports that.
            Ok(None) => return Ok(()),
            Err(error) => return self.back_off(error, next),
        };
        let progresses = self.applied.replace(info.applied_slot).is_none_or(|before| before < info.applied_slot);
        if progresses {
            self.last_progress = Instant::now();
        }
        if info.leader == 0 && self.switch_to_leader() {
            return Ok(());
        }
        let Self { node, group, end, .. } = *self;
        let (why, text) = if info.leader == 0 {
            let text = format!(
                "node {node} knows no leader of group {group}: enough voters must be up, and it must reach them"
            );
            (Stall::Leaderless, text)
        } else {
            let how = if progresses { "makes progress" } else { "makes no progress" };
            let text = format!("node {node} lags and {how}: it has entry {} of {} in group {group}", next - 1, end - 1);
            (Stall::Lags(progresses), text)
        };
        self.wait(why, &text, next)
    }

    /// Sleeps after a transient error. Returns the error if it is permanent.
    fn back_off(&mut self, error: ClientError, next: u64) -> Result<(), ToolError> {
        if error.kind() == ErrorKind::Denied {
            return Err(error.into());
        }
        if matches!(error, ClientError::Connection { .. } | ClientError::Failed(_)) && self.switch_to_leader() {
            return Ok(());
        }
        let why = match &error {
            ClientError::Connection { .. } => {
                if !self.has_responded && self.timeout.is_none() {
                    return Err(ToolError::Failed(format!("{error}; {}", self.resume_hint(next))));
                }
                Stall::Unreachable
            }
            ClientError::Failed(_) if matches!(error.kind(), ErrorKind::Witness | ErrorKind::Damaged) => {
                return Err(error.into());
            }
            ClientError::Failed(_) if error.kind() == ErrorKind::NotFound => {
                if let Some(layout) =
                    placed(self.client, self.group).filter(|layout| !layout.is_on(self.node) && !layout.is_dropped())
                {
                    return Err(ToolError::Failed(format!(
                        "{error}: it is on nodes {}; leave out --node, and {}",
                        list(&layout.nodes),
                        self.resume_hint(next)
                    )));
                }
                if !self.group_exists_anywhere() {
                    return Err(error.into());
                }
                Stall::Refused
            }
            ClientError::Failed(_) => Stall::Refused,
            ClientError::Trimmed { first_index, .. } => {
                return Err(ToolError::Failed(match &self.reader {
                    None => format!("{error}; read the remaining entries with `--from {first_index}`"),
                    Some(name) => format!(
                        "{error}, and reader {name:?} is at index {next}: continue on another node, or drop the reader \
                         (`synod reader drop`) and begin with `--from {first_index}`"
                    ),
                }));
            }
            _ => return Err(error.into()),
        };
        self.wait(why, &error.to_string(), next)?;
        if why == Stall::Unreachable && self.reported == Some(why) && self.client.refusal(self.node).is_some() {
            return Err(error.into());
        }
        self.pause = (self.pause * 2).clamp(Duration::from_millis(10), PAUSE_MAX);
        self.response_timeout = (self.response_timeout * 2).min(RESPONSE_TIMEOUT.1);
        std::thread::sleep(self.pause);
        Ok(())
    }

    /// Without `--node`, continues at the leader. Returns whether that is another node.
    fn switch_to_leader(&mut self) -> bool {
        if self.follows
            && let Ok((leader, _)) = self.client.leader(self.group)
        {
            return std::mem::replace(&mut self.node, leader) != leader;
        }
        false
    }

    /// Whether any node has the group. A new group does not exist on every node yet.
    fn group_exists_anywhere(&mut self) -> bool {
        let nodes = holders(self.client.connector(), self.group);
        nodes
            .into_iter()
            .any(|node| matches!(self.client.group_info(node, self.group, RESPONSE_TIMEOUT.0), Ok(Some(_))))
    }

    /// Reports a long stall once per reason, and fails when the timeout expires.
    fn wait(&mut self, why: Stall, text: &str, next: u64) -> Result<(), ToolError> {
        if self.timeout.is_some_and(|timeout| timeout <= self.last_progress.elapsed()) {
            return Err(ToolError::Failed(format!(
                "{text}; there was no progress for {}: {}",
                time_text(self.last_progress.elapsed()),
                self.resume_hint(next)
            )));
        }
        if self.reported != Some(why) && REPORT_AFTER <= self.last_entries.elapsed() {
            self.reported = Some(why);
            report_wait(text);
        }
        Ok(())
    }

    fn resume_hint(&self, next: u64) -> String {
        match &self.reader {
            None => format!("resume with `--from {next}`"),
            Some(name) => format!("reader {name:?} resumes with the same command"),
        }
    }
}
