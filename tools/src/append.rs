//! `synod append`: replicates stdin line by line, exactly once.
//!
//! Batches go through a shared writer, so any node that can be reached forwards them. A writer whose session expired
//! while the input was idle is replaced.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::Read;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Instant;

use synod::client::{AsyncClient, Connector};
use synod::clock::time_text;
use synod::log::{Commit, Log, LogError, Writer};
use synod::{Entries, GroupId};
use tokio::sync::mpsc::{Receiver, Sender, channel};

use crate::error::ToolError;
use crate::lines::{BATCH_BYTES, LineTooLong, Lines};
use crate::target::{ClusterFile, check_group};
use crate::terminal::{Progress, complain};
use crate::waiting::{WaitFor, Waiting};

/// Batches that wait between the input's thread and the writer, which has the real buffer.
const AHEAD_BATCHES: usize = 4;

const EXAMPLES: &str = "\
Examples:
  synod append --cluster demo/cluster.toml --group 1 < input.txt
  journalctl -f | synod append --cluster demo/cluster.toml --group 2

Each line becomes one entry of up to 64 MiB, including its newline. A last line without a newline is an entry too. \
`synod tail` outputs the same bytes.

Lines are sent as soon as they are read. Each is appended exactly once and in order, even if the leader fails. If \
the leader is out of reach, another node forwards the lines. Up to 32 MiB are in flight on a long link, so network \
latency has little effect on throughput.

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
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(ToolError::no_client)?.block_on(append(&cluster, args.group))
}

async fn append(cluster: &Connector, group: GroupId) -> Result<(), ToolError> {
    let waiting = Waiting::new(cluster, WaitFor::Leader(group), "to append");
    let start = Instant::now();
    let log = AsyncClient::on_tokio(cluster.clone()).map_err(ToolError::no_client)?.open_log(group);
    let opened = log.writer_without_indexes().await;
    let writer =
        opened.map_err(|error| ToolError::Failed(format!("{} (nothing was appended)", explain(group, &error))))?;
    let mut appends = Appends { log, group, writer, sent: VecDeque::new(), entries: 0, bytes: 0, waiting };
    let (input, mut batches) = channel(AHEAD_BATCHES);
    // If the input never ends, this thread runs until the process exits.
    std::thread::spawn(move || read_all(&mut std::io::stdin().lock(), &input));
    let end = appends.append_all(&mut batches).await?;
    let failure = match end {
        End::Eof => None,
        End::Unreadable(error) => Some(ToolError::Io { what: appends.with_progress("cannot read stdin"), error }),
        End::Line(error) => Some(ToolError::Failed(appends.with_progress(error))),
    };
    let Appends { writer, entries, bytes, .. } = appends;
    writer.close().await;
    if let Some(failure) = failure {
        return Err(failure);
    }
    let took = time_text(start.elapsed());
    complain(format_args!("appended {entries} entries, {bytes} bytes to group {group} in {took}"));
    Ok(())
}

fn explain(group: GroupId, error: &LogError) -> String {
    match error {
        LogError::NotFound => format!("there is no group {group}, or it was dropped"),
        LogError::Unavailable(why) => format!("group {group} takes no entries, and the time is up: {why}"),
        _ => format!("group {group}: {error}"),
    }
}

/// Why the input ended.
#[derive(Debug)]
enum End {
    Eof,
    Unreadable(std::io::Error),
    Line(LineTooLong),
}

/// Splits the input into batches, until EOF or until the receiver is dropped.
fn read_all(input: &mut impl Read, batches: &Sender<Result<Entries, End>>) {
    let mut lines = Lines::default();
    let mut buffer = vec![0; BATCH_BYTES];
    loop {
        let read = match input.read(&mut buffer) {
            Ok(read) => read,
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => continue,
            Err(error) => {
                let _ = batches.blocking_send(Err(End::Unreadable(error)));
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
            let is_over = batch.is_err();
            if batches.blocking_send(batch).is_err() || is_over {
                return;
            }
        }
    }
}

/// The command's progress and its current writer.
struct Appends {
    log: Log,
    group: GroupId,
    writer: Writer,
    /// The batches that are not known to be committed. A writer that has stopped gives no commit.
    sent: VecDeque<(Entries, Result<Commit, LogError>)>,
    /// What is committed.
    entries: u64,
    bytes: u64,
    waiting: Waiting,
}

enum Event {
    /// That of the oldest batch.
    Outcome(Result<u64, LogError>),
    Input(Result<Entries, End>),
}

impl Appends {
    /// Returns once all lines before the input's end are committed.
    async fn append_all(&mut self, input: &mut Receiver<Result<Entries, End>>) -> Result<End, ToolError> {
        let mut progress = Progress::new();
        let mut ended = None;
        loop {
            if let Some(end) = ended.take_if(|_| self.sent.is_empty()) {
                return Ok(end);
            }
            self.waiting.update(false, !self.sent.is_empty());
            match poll_fn(|context| self.poll_event(input, context)).await {
                Event::Outcome(outcome) => self.on_outcome(outcome).await?,
                Event::Input(Ok(batch)) => self.send(batch).await,
                Event::Input(Err(end)) => ended = Some(end),
            }
            progress.update(|| format!("{} entries, {} bytes", self.entries, self.bytes));
        }
    }

    fn poll_event(&mut self, input: &mut Receiver<Result<Entries, End>>, context: &mut Context<'_>) -> Poll<Event> {
        let outcome = match self.sent.front_mut() {
            Some((_, Ok(commit))) => Pin::new(commit).poll(context),
            Some((_, Err(error))) => Poll::Ready(Err(error.clone())),
            None => Poll::Pending,
        };
        if outcome.is_ready() {
            return outcome.map(Event::Outcome);
        }
        match input.poll_recv(context) {
            Poll::Ready(Some(batch)) => Poll::Ready(Event::Input(batch)),
            Poll::Ready(None) | Poll::Pending => Poll::Pending,
        }
    }

    async fn send(&mut self, batch: Entries) {
        let commit = self.writer.append_batch(&batch).await;
        self.sent.push_back((batch, commit));
    }

    async fn on_outcome(&mut self, outcome: Result<u64, LogError>) -> Result<(), ToolError> {
        match outcome {
            Ok(_) | Err(LogError::IndexLost) => {
                let (batch, _) = self.sent.pop_front().expect("an outcome has its batch");
                self.entries += batch.len() as u64;
                self.bytes += batch.concatenated().len() as u64;
                self.waiting.update(true, true);
            }
            // The input was idle for too long. None of the sent batches was committed.
            Err(LogError::SessionExpired) => {
                self.writer = self.log.writer_without_indexes().await.map_err(|error| self.failure(&error))?;
                for (batch, _) in std::mem::take(&mut self.sent) {
                    self.send(batch).await;
                }
            }
            Err(error @ LogError::OutcomeUnknown(_)) => {
                let first = self.entries + 1;
                let last = self.entries + self.sent.iter().map(|(batch, _)| batch.len() as u64).sum::<u64>();
                let doubt = format!("lines {first} to {last} may or may not have been appended");
                return Err(ToolError::Failed(self.with_progress(format!("{}; {doubt}", explain(self.group, &error)))));
            }
            Err(error) => return Err(self.failure(&error)),
        }
        Ok(())
    }

    fn failure(&self, error: &LogError) -> ToolError {
        ToolError::Failed(self.with_progress(explain(self.group, error)))
    }

    /// Adds the number of appended lines to an error message.
    fn with_progress(&self, failure: impl std::fmt::Display) -> String {
        format!("{failure} ({} earlier lines were appended)", self.entries)
    }
}
