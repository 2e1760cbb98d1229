//! `synod tail`: streams a group's committed entries to stdout, verbatim.
//!
//! Tolerates transient problems, such as a node restart or a slow consumer. Invariant: an entry counts as consumed only
//! when it is completely written and, if stdout is a pipe, has been read from the pipe.

use std::collections::VecDeque;
use std::fs::File;
use std::io::Write;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, fstat};
use rustix::io::ioctl_fionread;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag;
use synod::client::log_requests::check_reader_name;
use synod::client::{Client, ClientError, ErrorKind};
use synod::{CommittedEntries, GroupId, NodeId, time_text};

use crate::error::ToolError;
use crate::placement::{holders, list, placed};
use crate::reader::{self, Places};
use crate::target::Source;
use crate::waiting::{QUIET, note};

const EXAMPLES: &str = "\
Examples:
  synod tail --cluster demo/cluster.toml --node 2 --group 1 --until-end > copy
  synod tail --cluster demo/cluster.toml --node 3 --group 1 --from 1001
  synod tail --cluster demo/cluster.toml --node 2 --group 1 --reader billing |
    ./billing

Entries are written verbatim, without separators, so lines appended with `synod append` come out unchanged.

With --until-end, the command exits after the last entry that was committed when it started. Otherwise it follows the \
log until you stop it or its output is closed.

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
const HOLD: Duration = Duration::from_secs(1);
/// The maximum retry backoff.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The response timeout before reconnecting: the initial value, and the maximum after repeated timeouts.
const ANSWER: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(16));
/// The default of `--patience`.
const PATIENCE: Duration = Duration::from_secs(60);
/// The timeout for finding the leader, as in the other commands.
const LEADER_TIME: Duration = Duration::from_secs(30);
/// `PIPE_BUF`: a write of this size to a writable pipe never blocks. Regular files get larger writes.
const PIECE_BYTES: usize = 4096;
const FILE_PIECE_BYTES: usize = 256 << 10;
/// The polling interval for a full pipe.
const LOOK: Duration = Duration::from_millis(100);
/// After a signal, how long to wait for the consumer to drain the pipe.
const LAST_WORDS: Duration = Duration::from_secs(1);

/// Write a group's committed entries to stdout, and follow the log
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    of: Source,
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
}

pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    if let Some(name) = &args.reader {
        check_reader_name(name).map_err(ToolError::Usage)?;
    }
    let ((mut client, node), group) = (args.of.open()?, args.of.group);
    let patience = args.patience.map_or(PATIENCE, |seconds| Duration::from_secs(seconds.into()));
    let patience = args.until_end.then_some(patience);
    let end = match patience {
        Some(patience) => find_end(&mut client, (node, group), patience)?,
        None => u64::MAX,
    };
    let output = Output::new()?;
    let mut copying = Copying::new(&mut client, (node, group), end, patience);
    copying.follows = args.of.node.is_none();
    let Some(name) = &args.reader else { return copying.copy(args.from.unwrap_or(1), &output) };

    let from = copying.find_place(name, args.from)?;
    output.begin_at(from);
    output.end_with_signals()?;
    let output = Arc::new(output);
    let places = Places::keep(copying.client.connector(), group, name, &output);
    let copied = copying.copy(from, &output);
    output.drain();
    copied.and(places.finish())
}

/// Writes a node's entries from index `from` up to, but not including, `end` to stdout.
pub(crate) fn copy(client: &mut Client, node: NodeId, group: GroupId, from: u64, end: u64) -> Result<(), ToolError> {
    Copying::new(client, (node, group), end, Some(PATIENCE)).copy(from, &Output::new()?)
}

/// The group's next index, according to its leader.
fn find_end(client: &mut Client, (node, group): (NodeId, GroupId), patience: Duration) -> Result<u64, ToolError> {
    let patience = patience.min(LEADER_TIME);
    client.set_timeout(patience.min(QUIET));
    let found = match client.leader(group) {
        Err(error @ ClientError::NoLeader { .. }) if QUIET < patience => {
            if let Some(reason) = client.refusal(node) {
                return Err(ToolError::Failed(format!("node {node}: {reason}")));
            }
            note(error);
            client.set_timeout(patience - QUIET);
            client.leader(group)
        }
        found => found,
    };
    Ok(found?.1.next_index)
}

/// Why no entries arrive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Why {
    Unreachable,
    /// The node responds with an error.
    Refused,
    /// The node knows no leader.
    Leaderless,
    /// The node is behind; true if it is making progress.
    Lags(bool),
}

/// Copies a node's entries to stdout, retrying on transient errors.
struct Copying<'a> {
    client: &'a mut Client,
    node: NodeId,
    group: GroupId,
    /// The end index, exclusive.
    end: u64,
    /// The timeout without progress. `None` means no timeout once the node has responded.
    patience: Option<Duration>,
    /// The value of `--reader`.
    reader: Option<String>,
    /// Whether to switch to the leader if the node fails; true without `--node`.
    follows: bool,
    /// Whether the node has ever responded.
    met: bool,
    /// When entries last arrived.
    came: Instant,
    /// When entries last arrived or the node last applied a slot.
    got_on: Instant,
    /// The node's applied slot at the last query.
    applied: Option<u64>,
    /// The reason last reported for the current wait.
    told: Option<Why>,
    pause: Duration,
    answer: Duration,
}

impl<'a> Copying<'a> {
    fn new(client: &'a mut Client, (node, group): (NodeId, GroupId), end: u64, patience: Option<Duration>) -> Self {
        let now = Instant::now();
        Self {
            client,
            node,
            group,
            end,
            patience,
            reader: None,
            follows: false,
            met: false,
            came: now,
            got_on: now,
            applied: None,
            told: None,
            pause: Duration::ZERO,
            // Without a timeout, the first connection failure is fatal, so give the node more time.
            answer: if patience.is_none() { ANSWER.1 } else { ANSWER.0 },
        }
    }

    /// The index at which a reader resumes or starts.
    fn find_place(&mut self, name: &str, from: Option<u64>) -> Result<u64, ToolError> {
        self.reader = Some(name.to_owned());
        loop {
            match reader::find_place(self.client, self.node, self.group, name, from) {
                Ok(place) => return Ok(place),
                Err(error @ ClientError::Connection { .. }) => self.wait_out(error, from.unwrap_or(1))?,
                Err(error @ ClientError::Trimmed { first_index, .. }) => {
                    return Err(ToolError::Failed(format!("{error}; begin with `--from {first_index}`")));
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Writes entries from index `next` on, until `end`, a signal, or a closed stdout.
    fn copy(&mut self, mut next: u64, output: &Output) -> Result<(), ToolError> {
        while next < self.end && !output.is_over() {
            match self.client.read_within(self.node, self.group, next, HOLD, self.answer) {
                Ok(read) => {
                    // Shrink the timeout gradually, to avoid reconnecting to a slow node repeatedly.
                    self.answer = if self.met { (self.answer / 2).max(ANSWER.0) } else { ANSWER.0 };
                    (self.met, self.pause) = (true, Duration::ZERO);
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
                    self.came = Instant::now();
                    (self.got_on, self.told) = (self.came, None);
                }
                Err(error) => self.wait_out(error, next)?,
            }
        }
        Ok(())
    }

    /// Handles an empty response, which is normal when following the log.
    fn wait_for_entries(&mut self, next: u64) -> Result<(), ToolError> {
        if self.patience.is_none() {
            (self.came, self.told) = (Instant::now(), None);
            return Ok(());
        }
        let info = match self.client.group_info(self.node, self.group, self.answer) {
            Ok(Some(info)) => info,
            // The group has just been removed. The next read reports that.
            Ok(None) => return Ok(()),
            Err(error) => return self.wait_out(error, next),
        };
        let gets_on = self.applied.replace(info.applied_slot).is_none_or(|before| before < info.applied_slot);
        if gets_on {
            self.got_on = Instant::now();
        }
        let Self { node, group, end, .. } = *self;
        let (why, text) = if info.leader == 0 {
            let text = format!(
                "node {node} knows no leader of group {group}: enough voters must be up, and it must reach them"
            );
            (Why::Leaderless, text)
        } else {
            let how = if gets_on { "makes progress" } else { "makes no progress" };
            let text = format!("node {node} lags and {how}: it has entry {} of {} in group {group}", next - 1, end - 1);
            (Why::Lags(gets_on), text)
        };
        self.wait(why, &text, next)
    }

    /// Backs off after a transient error, and returns a permanent one.
    fn wait_out(&mut self, error: ClientError, next: u64) -> Result<(), ToolError> {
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
                if !self.met && self.patience.is_none() {
                    return Err(ToolError::Failed(format!("{error}; {}", self.how_to_go_on(next))));
                }
                Why::Unreachable
            }
            ClientError::Failed(_) if error.kind() == ErrorKind::Witness => return Err(error.into()),
            ClientError::Failed(_) if error.kind() == ErrorKind::NotFound => {
                if let Some(of) = placed(self.client, self.group).filter(|of| !of.is_on(self.node) && !of.is_dropped())
                {
                    return Err(ToolError::Failed(format!(
                        "{error}: it is on nodes {}; leave out --node, and {}",
                        list(&of.nodes),
                        self.how_to_go_on(next)
                    )));
                }
                if !self.is_anywhere() {
                    return Err(error.into());
                }
                Why::Refused
            }
            ClientError::Failed(_) => Why::Refused,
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
        if why == Why::Unreachable && self.told == Some(why) && self.client.refusal(self.node).is_some() {
            return Err(error.into());
        }
        self.pause = (self.pause * 2).clamp(Duration::from_millis(10), PAUSE_MAX);
        self.answer = (self.answer * 2).min(ANSWER.1);
        std::thread::sleep(self.pause);
        Ok(())
    }

    /// Whether any node has the group. A new group does not exist on every node yet.
    fn is_anywhere(&mut self) -> bool {
        let nodes = holders(self.client.connector(), self.group);
        nodes.into_iter().any(|node| matches!(self.client.group_info(node, self.group, ANSWER.0), Ok(Some(_))))
    }

    /// Reports a long stall once per reason, and fails when the timeout expires.
    fn wait(&mut self, why: Why, text: &str, next: u64) -> Result<(), ToolError> {
        if self.patience.is_some_and(|patience| patience <= self.got_on.elapsed()) {
            return Err(ToolError::Failed(format!(
                "{text}; there was no progress for {}: {}",
                time_text(self.got_on.elapsed()),
                self.how_to_go_on(next)
            )));
        }
        if self.told != Some(why) && QUIET <= self.came.elapsed() {
            self.told = Some(why);
            note(text);
        }
        Ok(())
    }

    fn how_to_go_on(&self, next: u64) -> String {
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
    taken: Mutex<Taken>,
    /// Set by SIGINT or SIGTERM, to stop writing.
    over: Arc<AtomicBool>,
}

/// The consumer's progress.
#[derive(Default)]
struct Taken {
    /// Bytes written.
    written: u64,
    /// For each entry that may still be in the pipe: its end offset in the output, and the next index.
    on_their_way: VecDeque<(u64, u64)>,
    /// The first unconsumed index.
    next: u64,
}

impl Output {
    fn new() -> Result<Self, ToolError> {
        let failed = |error| ToolError::Io { what: "cannot use stdout".into(), error };
        // Bypass the standard library's buffer, which would accept entries that never reach the consumer.
        let out = File::from(std::io::stdout().as_fd().try_clone_to_owned().map_err(failed)?);
        let kind = fstat(&out).map(|stat| FileType::from_raw_mode(stat.st_mode));
        let piece_bytes = if kind == Ok(FileType::RegularFile) { FILE_PIECE_BYTES } else { PIECE_BYTES };
        let is_pipe = kind == Ok(FileType::Fifo);
        Ok(Self { out, is_pipe, piece_bytes, taken: Mutex::default(), over: Arc::default() })
    }

    /// Sets the first index that will be written.
    fn begin_at(&self, index: u64) {
        self.taken().next = index;
    }

    /// Makes the first SIGINT or SIGTERM stop the output. A second signal terminates the process.
    fn end_with_signals(&self) -> Result<(), ToolError> {
        for signal in [SIGINT, SIGTERM] {
            flag::register_conditional_default(signal, Arc::clone(&self.over))
                .and_then(|_| flag::register(signal, Arc::clone(&self.over)))
                .map_err(|error| ToolError::Io { what: "cannot wait for signals".into(), error })?;
        }
        Ok(())
    }

    /// Whether a signal has arrived or the pipe is closed.
    fn is_over(&self) -> bool {
        self.over.load(Ordering::Relaxed) || self.has_no_reader()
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
        let (mut piece, mut ends) = (Vec::new(), Vec::new());
        while let Some(entry) = entries.next() {
            piece.extend_from_slice(entry);
            next += 1;
            ends.push((piece.len() as u64, next));
            if entries.peek().is_some_and(|more| piece.len() + more.len() <= self.piece_bytes) {
                continue;
            }
            let failed = |error| ToolError::Io { what: format!("cannot write index {whole} to stdout"), error };
            if !self.write_piece(&piece, &ends).map_err(failed)? {
                break;
            }
            whole = next;
            piece.clear();
            ends.clear();
        }
        // Prunes the list of entries in the pipe.
        self.place();
        Ok(whole)
    }

    /// Writes entries; `ends` has each one's end offset and the next index. Returns false on a signal or a closed pipe,
    /// possibly after a partial entry.
    fn write_piece(&self, mut piece: &[u8], ends: &[(u64, u64)]) -> std::io::Result<bool> {
        {
            let mut taken = self.taken();
            let before = taken.written;
            taken.on_their_way.extend(ends.iter().map(|(end, next)| (before + end, *next)));
        }
        while !piece.is_empty() {
            // After a signal, finish the current entry unless that would block.
            if self.poll(PollFlags::OUT, LOOK).is_empty() {
                if self.over.load(Ordering::Relaxed) {
                    return Ok(false);
                }
                continue;
            }
            let mut taken = self.taken();
            match (&self.out).write(&piece[..piece.len().min(self.piece_bytes)]) {
                Ok(bytes) => {
                    taken.written += bytes as u64;
                    piece = &piece[bytes..];
                }
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        Ok(!self.over.load(Ordering::Relaxed))
    }

    /// The first index that the consumer has not read.
    pub(crate) fn place(&self) -> u64 {
        let mut taken = self.taken();
        let read = taken.written.saturating_sub(self.unread());
        while let Some((end, next)) = taken.on_their_way.front().copied()
            && end <= read
        {
            taken.next = next;
            taken.on_their_way.pop_front();
        }
        taken.next
    }

    /// Bytes that are still in the pipe, if it is one.
    fn unread(&self) -> u64 {
        if self.is_pipe { ioctl_fionread(&self.out).unwrap_or(0) } else { 0 }
    }

    /// Waits until the consumer has drained or closed the pipe.
    fn drain(&self) {
        let begun = Instant::now();
        while self.unread() > 0 && !self.has_no_reader() {
            if self.over.load(Ordering::Relaxed) && LAST_WORDS <= begun.elapsed() {
                return;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    fn taken(&self) -> MutexGuard<'_, Taken> {
        // Each change is a single step, so a panicking thread leaves consistent data.
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
