//! `synod tail`: streams a group's committed entries to stdout, verbatim.
//!
//! Tolerates transient problems, such as a node restart or a slow consumer. Invariant: an entry counts as consumed only
//! when it is completely written and, if stdout is a pipe, has been read from the pipe.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{IsTerminal, Write};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, fstat};
use rustix::io::ioctl_fionread;
use synod::client::log_requests::check_reader_name;
use synod::client::{Client, ClientError, ErrorKind};
use synod::clock::time_text;
use synod::{CommittedEntries, GroupId, NodeId};
use synod_archive::Archive;

use crate::archive::block_on;
use crate::error::ToolError;
use crate::placement::{holders, list, placed};
use crate::reader::{self, CursorUpdater};
use crate::signals;
use crate::target::Source;
use crate::terminal::complain;
use crate::waiting::{REPORT_AFTER, report_wait};

const EXAMPLES: &str = "\
Examples:
  synod tail --cluster demo/cluster.toml --node 2 --group 1 --until-end > copy
  synod tail --cluster demo/cluster.toml --node 3 --group 1 --from 1001
  synod tail --cluster demo/cluster.toml --node 2 --group 1 --reader billing |
    ./billing
  synod tail --cluster demo/cluster.toml --group 1 --archive s3://backups/demo

Entries are written verbatim, without separators, so lines appended with `synod append` come out unchanged.

With --until-end, the command exits after the last entry that was committed when it started. Otherwise it follows the \
log until you stop it, its output is closed, or the log is sealed.

Without --node, the command follows the group when it moves to other nodes.

If the node restarts, the command reconnects and continues. It fails on permanent errors: the group does not exist, \
the node is a witness or belongs to another cluster, or the entries were trimmed. With --until-end, it also fails \
after --patience seconds without progress. Without --until-end, it also fails if the node is unreachable at the start.

With --reader, the cluster stores a named cursor and retains the entries after it. The next command with the same name \
resumes from the cursor, on any node; --from applies only to a new name. Run only one command per name at a time. An \
unused reader pins the log until you drop it: see `synod help reader`.

The cursor passes an entry once the consumer has read it from the pipe, and the command waits for that before it \
exits. After SIGKILL, up to a second of entries may be delivered again. After SIGINT, SIGTERM or a normal exit, none \
is.";

/// The long-poll duration of a read. Between reads, the command checks whether stdout is still open.
const LONG_POLL: Duration = Duration::from_secs(1);
/// The maximum retry backoff.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The response timeout before reconnecting: the initial value, and the maximum after repeated timeouts.
const RESPONSE_TIMEOUT: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(16));
/// The default of `--patience`.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for finding the leader, as in the other commands.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// `PIPE_BUF`: a write of this size to a writable pipe never blocks. Files and `/dev/null` get larger writes.
const PIPE_WRITE_BYTES: usize = 4096;
const FILE_WRITE_BYTES: usize = 256 << 10;
/// The polling interval for a full pipe.
const PIPE_POLL: Duration = Duration::from_millis(100);
/// After a signal, how long to wait for the consumer to drain the pipe.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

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
    /// Begin in this archive, and pass over to the live log; without a cluster, end with the archive
    #[arg(long, value_name = "URL", conflicts_with_all = ["reader", "node", "zone", "patience"])]
    archive: Option<String>,
}

pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    if let Some(url) = &args.archive {
        return block_on(copy_from_archive(args, url));
    }
    if let Some(name) = &args.reader {
        check_reader_name(name).map_err(ToolError::Usage)?;
    }
    let ((mut client, node), group) = (args.source.open()?, args.source.group);
    let timeout = args.patience.map_or(STALL_TIMEOUT, |seconds| Duration::from_secs(seconds.into()));
    let timeout = args.until_end.then_some(timeout);
    let end = match timeout {
        Some(timeout) => find_end(&mut client, (node, group), timeout)?,
        None => u64::MAX,
    };
    // A new reader begins at the node's first entry, and so gets no error.
    if args.reader.is_some() && args.from.is_none() {
        never_copied(&mut client, (node, group), 1).iter().for_each(complain);
    }
    let mut output = Output::new()?;
    let mut copier = Copier::new(&mut client, (node, group), end, timeout);
    copier.follows = args.source.node.is_none();
    let Some(name) = &args.reader else { return copier.copy(args.from.unwrap_or(1), &output) };

    let (uid, from) = copier.find_cursor(name, args.from)?;
    output.begin_at(from);
    output.end_with_signals()?;
    let output = Arc::new(output);
    let updater = CursorUpdater::keep(copier.client.connector(), (group, uid), name, &output);
    let copied = copier.copy(from, &output);
    output.drain();
    copied.and(updater.finish())
}

/// Says why a node lacks an entry that nobody trimmed: its log began after another node's damage.
fn never_copied(client: &mut Client, (node, group): (NodeId, GroupId), index: u64) -> Option<String> {
    let log = client.log(node, group, RESPONSE_TIMEOUT.0).ok()??;
    let (holder, before) = log.sole_copy.filter(|(_, before)| index < *before && *before <= log.first_index)?;
    let has_lost_them = |client: &mut Client| {
        client.log(holder, group, RESPONSE_TIMEOUT.0).ok().flatten().is_some_and(|log| before <= log.first_index)
    };
    Some(if has_lost_them(client) {
        format!(
            "node {holder} has lost its sole copy of the entries of group {group} before index {before}: see `synod status`"
        )
    } else {
        format!(
            "the entries of group {group} before index {before} are only on node {holder}: read them with `--node {holder}`"
        )
    })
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
        Some(cluster) => cluster.client().leader(group)?.1.next_index,
        None => u64::MAX,
    };
    while next < end && !output.should_stop() {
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

/// The group's next index, according to its leader.
fn find_end(client: &mut Client, (node, group): (NodeId, GroupId), timeout: Duration) -> Result<u64, ToolError> {
    let timeout = timeout.min(LEADER_TIMEOUT);
    client.set_timeout(timeout.min(REPORT_AFTER));
    let found = match client.leader(group) {
        Err(error @ ClientError::NoLeader { .. }) if REPORT_AFTER < timeout => {
            if let Some(reason) = client.refusal(node) {
                return Err(ToolError::Failed(format!("node {node}: {reason}")));
            }
            report_wait(error);
            client.set_timeout(timeout - REPORT_AFTER);
            client.leader(group)
        }
        found => found,
    };
    Ok(found?.1.next_index)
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

/// Copies a node's entries to stdout, retrying on transient errors.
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

    /// The group's uid, and the index at which a reader resumes or starts.
    fn find_cursor(&mut self, name: &str, from: Option<u64>) -> Result<(u128, u64), ToolError> {
        self.reader = Some(name.to_owned());
        loop {
            match reader::find_cursor(self.client, self.node, self.group, name, from) {
                Ok(cursor) => return Ok(cursor),
                Err(error @ ClientError::Connection { .. }) => self.back_off(error, from.unwrap_or(1))?,
                Err(error @ ClientError::Trimmed { first_index, .. }) => {
                    return Err(ToolError::Failed(format!("{error}; begin with `--from {first_index}`")));
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Writes entries from index `next` on, until `end`, a signal, or a closed stdout.
    fn copy(&mut self, mut next: u64, output: &Output) -> Result<(), ToolError> {
        while next < self.end && !output.should_stop() {
            match self.client.read_within(self.node, self.group, next, LONG_POLL, self.response_timeout) {
                Ok(read) => {
                    // Shrink the response timeout gradually, to avoid reconnecting to a slow node repeatedly.
                    self.response_timeout = if self.has_responded {
                        (self.response_timeout / 2).max(RESPONSE_TIMEOUT.0)
                    } else {
                        RESPONSE_TIMEOUT.0
                    };
                    (self.has_responded, self.pause) = (true, Duration::ZERO);
                    if read.entries.is_empty() {
                        self.wait_for_entries(next)?;
                        continue;
                    }
                    if read.first_index != next {
                        let found = read.first_index;
                        return Err(ToolError::Failed(format!(
                            "node {} answered with index {found} instead of {next}",
                            self.node
                        )));
                    }
                    next = output.write(&read, self.end)?;
                    // Time spent blocked on stdout does not count towards the timeout.
                    self.last_entries = Instant::now();
                    (self.last_progress, self.reported) = (self.last_entries, None);
                }
                Err(error) => self.back_off(error, next)?,
            }
        }
        Ok(())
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
        if self.follows
            && matches!(error, ClientError::Connection { .. } | ClientError::Failed(_))
            && let Ok((leader, _)) = self.client.leader(self.group)
            && leader != self.node
        {
            self.node = leader;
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
                if let Some(reason) = never_copied(self.client, (self.node, self.group), next) {
                    return Err(ToolError::Failed(format!("entry {next} cannot be read: {reason}")));
                }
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

/// Stdout, and the consumer's position in it.
pub(crate) struct Output {
    out: File,
    is_pipe: bool,
    piece_bytes: usize,
    /// Whether a write may block. Otherwise a poll precedes each write, so that signals and cursor updates are handled.
    may_block: bool,
    consumed: Mutex<Consumed>,
    /// Set by SIGINT or SIGTERM, to stop writing.
    interrupted: Arc<AtomicBool>,
}

/// The progress of the process that reads stdout.
#[derive(Default)]
struct Consumed {
    /// Bytes written.
    written: u64,
    /// For each entry that may still be in the pipe: its end offset in the output, and the next index.
    in_pipe: VecDeque<(u64, u64)>,
    /// The index of the first entry that the consumer has not read.
    next: u64,
}

impl Output {
    fn new() -> Result<Self, ToolError> {
        let failed = |error| ToolError::Io { what: "cannot use stdout".into(), error };
        // Bypass the standard library's buffer, which would accept entries that never reach the consumer.
        let out = File::from(std::io::stdout().as_fd().try_clone_to_owned().map_err(failed)?);
        let kind = fstat(&out).map(|stat| FileType::from_raw_mode(stat.st_mode));
        let is_file = kind == Ok(FileType::RegularFile) || kind == Ok(FileType::CharacterDevice) && !out.is_terminal();
        let piece_bytes = if is_file { FILE_WRITE_BYTES } else { PIPE_WRITE_BYTES };
        let is_pipe = kind == Ok(FileType::Fifo);
        Ok(Self { out, is_pipe, piece_bytes, may_block: true, consumed: Mutex::default(), interrupted: Arc::default() })
    }

    /// Sets the first index that will be written.
    fn begin_at(&self, index: u64) {
        self.consumed().next = index;
    }

    /// Makes the first SIGINT or SIGTERM stop the output. A second signal terminates the process.
    fn end_with_signals(&mut self) -> Result<(), ToolError> {
        self.may_block = false;
        signals::interrupt_once(&self.interrupted)
            .map_err(|error| ToolError::Io { what: "cannot wait for signals".into(), error })
    }

    /// Whether a signal has arrived or the pipe is closed.
    fn should_stop(&self) -> bool {
        self.interrupted.load(Ordering::Relaxed) || self.has_no_reader()
    }

    /// Whether stdout is a broken pipe. This needs polling, because an idle log causes no failing write.
    fn has_no_reader(&self) -> bool {
        // `poll` reports errors and hang-ups even with no flags.
        self.poll(PollFlags::empty(), Duration::ZERO).contains(PollFlags::ERR)
    }

    fn poll(&self, wanted: PollFlags, wait: Duration) -> PollFlags {
        let mut polled = [PollFd::new(&self.out, wanted)];
        let wait = Timespec::try_from(wait).expect("it is short");
        // A signal may interrupt the poll.
        if poll(&mut polled, Some(&wait)).is_ok() { polled[0].revents() } else { PollFlags::empty() }
    }

    /// Writes the entries below index `end`, and returns the next index. Stops early on a signal or a closed pipe.
    fn write(&self, read: &CommittedEntries, end: u64) -> Result<u64, ToolError> {
        let wanted = usize::try_from(end - read.first_index).unwrap_or(usize::MAX);
        let mut entries = read.entries.iter().take(wanted).peekable();
        let (mut next, mut whole) = (read.first_index, read.first_index);
        let (mut rest, mut piece_bytes, mut ends) = (read.entries.concatenated(), 0, Vec::new());
        while let Some(entry) = entries.next() {
            piece_bytes += entry.len();
            next += 1;
            ends.push((piece_bytes as u64, next));
            if entries.peek().is_some_and(|more| piece_bytes + more.len() <= self.piece_bytes) {
                continue;
            }
            let failed = |error| ToolError::Io { what: format!("cannot write index {whole} to stdout"), error };
            if !self.write_piece(&rest[..piece_bytes], &ends).map_err(failed)? {
                break;
            }
            whole = next;
            (rest, piece_bytes) = (&rest[piece_bytes..], 0);
            ends.clear();
        }
        // Prunes the list of entries in the pipe.
        self.cursor();
        Ok(whole)
    }

    /// Writes entries; `ends` has each one's end offset and the next index. Returns false on a signal or a closed pipe,
    /// possibly after a partial entry.
    fn write_piece(&self, mut piece: &[u8], ends: &[(u64, u64)]) -> std::io::Result<bool> {
        {
            let mut consumed = self.consumed();
            let before = consumed.written;
            consumed.in_pipe.extend(ends.iter().map(|(end, next)| (before + end, *next)));
        }
        let mut polls = !self.may_block;
        while !piece.is_empty() {
            // After a signal, finish the current entry unless that would block.
            if polls && self.poll(PollFlags::OUT, PIPE_POLL).is_empty() {
                if self.interrupted.load(Ordering::Relaxed) {
                    return Ok(false);
                }
                continue;
            }
            let mut consumed = self.consumed();
            match (&self.out).write(&piece[..piece.len().min(self.piece_bytes)]) {
                Ok(bytes) => {
                    consumed.written += bytes as u64;
                    piece = &piece[bytes..];
                }
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                // The parent process has made stdout non-blocking.
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => polls = true,
                Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        Ok(!self.interrupted.load(Ordering::Relaxed))
    }

    /// The first index that the consumer has not read.
    pub(crate) fn cursor(&self) -> u64 {
        let mut consumed = self.consumed();
        let read = consumed.written.saturating_sub(self.unread());
        while let Some((end, next)) = consumed.in_pipe.front().copied()
            && end <= read
        {
            consumed.next = next;
            consumed.in_pipe.pop_front();
        }
        consumed.next
    }

    /// Bytes that are still in the pipe, if it is one.
    fn unread(&self) -> u64 {
        if self.is_pipe { ioctl_fionread(&self.out).unwrap_or(0) } else { 0 }
    }

    /// Waits until the consumer has drained or closed the pipe.
    fn drain(&self) {
        let begun = Instant::now();
        while self.unread() > 0 && !self.has_no_reader() {
            if self.interrupted.load(Ordering::Relaxed) && DRAIN_TIMEOUT <= begun.elapsed() {
                return;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    fn consumed(&self) -> MutexGuard<'_, Consumed> {
        // Each change is a single step, so a panicking thread leaves consistent data.
        self.consumed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
