//! `synod append`: replicates stdin line by line, exactly once.
//!
//! Batches go through a client session, which retries unknown outcomes and deduplicates them across leader changes. A
//! session that expired while the input was idle is replaced, unless a batch in flight may have been committed.

use std::collections::VecDeque;
use std::io::Read;
use std::time::{Duration, Instant};

use synod::client::{Appended, Appender, Client, ClientError};
use synod::clock::time_text;
use synod::{Entries, GroupId};

use crate::error::ToolError;
use crate::lines::{BATCH_BYTES, LineTooLong, Lines};
use crate::read_ahead::{AheadReceiver, AheadSender, read_ahead};
use crate::target::{ClusterFile, check_group};
use crate::terminal::{Progress, complain};
use crate::waiting::{WaitFor, Waiting};

const EXAMPLES: &str = "\
Examples:
  synod append --cluster demo/cluster.toml --group 1 < input.txt
  journalctl -f | synod append --cluster demo/cluster.toml --group 2

Each line becomes one entry of up to 64 MiB, including its newline. A last line without a newline is an entry too. \
`synod tail` outputs the same bytes.

Lines are sent as soon as they are read. Each is appended exactly once and in order, even if the leader fails. Up to \
32 MiB are in flight on a long link, so network latency has little effect on throughput.

While the cluster is unavailable, the command retries. After 30 seconds without progress it fails, and reports how \
many lines were appended. It also fails if the group is dropped, even if a new group gets its id.";

/// Append each line of stdin to a group
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    cluster: ClusterFile,
    /// The group to append to
    #[arg(long)]
    group: GroupId,
}

pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    let cluster = args.cluster.read()?;
    check_group(&cluster, args.group)?;
    let waiting = Waiting::new(&cluster, WaitFor::Leader(args.group), "to append");
    let start = Instant::now();
    let mut client = cluster.client();
    let id = client
        .open_session(args.group)
        .map_err(|error| ToolError::Failed(format!("{error} (nothing was appended)")))?;
    let appender = client.appender(args.group, id, 1);
    let mut session = Session { client, group: args.group, id, appender, before: 0, lines_read: 0, bytes: 0, waiting };
    let (input, batches) = read_ahead();
    // If the input never ends, this thread runs until the process exits.
    std::thread::spawn(move || read_all(&mut std::io::stdin().lock(), &input));
    session.append_all(&batches)?;
    let (entries, Session { bytes, group, id, mut client, .. }) = (session.entries(), session);
    if let Err(error) = client.close_session(group, id) {
        // All entries are committed, and an unused session expires anyway.
        complain(format_args!("the session was not closed: {error}"));
    }
    let took = time_text(start.elapsed());
    complain(format_args!("appended {entries} entries, {bytes} bytes to group {group} in {took}"));
    Ok(())
}

/// Why the input ended.
#[derive(Debug)]
enum End {
    Eof,
    Unreadable(std::io::Error),
    Line(LineTooLong),
}

/// Splits the input into batches, until EOF or until the receiver is dropped.
fn read_all(input: &mut impl Read, batches: &AheadSender<Result<Entries, End>>) {
    let mut lines = Lines::default();
    let mut buffer = vec![0; BATCH_BYTES];
    loop {
        let read = match input.read(&mut buffer) {
            Ok(read) => read,
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => continue,
            Err(error) => {
                batches.send(Err(End::Unreadable(error)), 0);
                return;
            }
        };
        lines.push(&buffer[..read]);
        loop {
            let batch = match if read == 0 { lines.last() } else { lines.next_batch() } {
                Ok(Some(batch)) => Ok(batch),
                Ok(None) if read == 0 => Err(End::Eof),
                Ok(None) => break,
                Err(error) => Err(End::Line(error)),
            };
            let (over, bytes) = (batch.is_err(), batch.as_ref().map_or(0, |batch| batch.concatenated().len()));
            if !batches.send(batch, bytes) || over {
                return;
            }
        }
    }
}

/// The command's progress and its current client session.
struct Session {
    client: Client,
    group: GroupId,
    id: u64,
    appender: Appender,
    /// Entries acknowledged in earlier client sessions.
    before: u64,
    /// Entries read from the input.
    lines_read: u64,
    /// Bytes read from the input.
    bytes: u64,
    waiting: Waiting,
}

impl Session {
    fn append_all(&mut self, input: &AheadReceiver<Result<Entries, End>>) -> Result<(), ToolError> {
        let mut progress = Progress::new();
        let end = loop {
            match input.next(|limit| self.wait(limit, &mut progress))? {
                Ok(batch) => {
                    self.lines_read += batch.len() as u64;
                    self.bytes += batch.concatenated().len() as u64;
                    self.waiting.update(false, true);
                    let appended = self.appender.append(&batch);
                    self.on_appended(appended)?;
                }
                Err(end) => break end,
            }
        };
        // Even after an input error, the lines read before it are appended.
        while self.wait(Duration::from_secs(1), &mut progress)? {}
        assert_eq!(self.entries(), self.lines_read, "every line was appended");
        match end {
            End::Eof => Ok(()),
            End::Unreadable(error) => Err(ToolError::Io { what: self.with_progress("cannot read stdin"), error }),
            End::Line(error) => Err(ToolError::Failed(self.with_progress(error))),
        }
    }

    /// Handles responses for at most `limit`. Returns false if no batch is in flight.
    fn wait(&mut self, limit: Duration, progress: &mut Progress) -> Result<bool, ToolError> {
        if self.appender.is_settled() {
            self.waiting.update(false, false);
            return Ok(false);
        }
        let appended = self.appender.wait(limit);
        self.on_appended(appended)?;
        progress.update(|| format!("{} entries, {} bytes read", self.entries(), self.bytes));
        Ok(true)
    }

    /// Handles an append result. If the session has expired, resends the unacknowledged batches in a new one.
    fn on_appended(&mut self, mut appended: Result<Vec<Appended>, ClientError>) -> Result<(), ToolError> {
        let mut left = VecDeque::new();
        loop {
            match appended {
                Ok(acked) => self.waiting.update(!acked.is_empty(), true),
                // The input was idle for too long. None of the unacknowledged batches was committed.
                Err(ClientError::SessionExpired { perhaps_committed: false, .. }) => {
                    let opened = self.client.reopen_session(self.group, self.id);
                    self.id = opened.map_err(|error| ToolError::Failed(self.with_progress(error)))?;
                    self.before = self.entries();
                    let next = self.client.appender(self.group, self.id, 1);
                    let ended = std::mem::replace(&mut self.appender, next).into_unsettled();
                    ended.into_iter().rev().for_each(|batch| left.push_front(batch));
                }
                Err(error) => {
                    let (first, last) = (self.entries() + 1, self.lines_read);
                    return Err(ToolError::Failed(self.with_progress(format_args!(
                        "{error}; lines {first} to {last} may or may not have been appended"
                    ))));
                }
            }
            let Some(batch) = left.pop_front() else { return Ok(()) };
            appended = self.appender.append(&batch);
        }
    }

    /// Entries acknowledged.
    fn entries(&self) -> u64 {
        self.before + self.appender.unsettled_sequence() - 1
    }

    /// Adds the number of appended lines to an error message.
    fn with_progress(&self, failure: impl std::fmt::Display) -> String {
        format!("{failure} ({} earlier lines were appended)", self.entries())
    }
}
