//! `synod reader`: lists and drops readers' cursors. Also stores the cursor for `synod tail --reader`.
//!
//! A cursor is stored on every reachable replica, so that all of them retain the log. The highest cursor applies,
//! because a node that was down has a stale one until the others pass it on, as they do to replicas that join later.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use synod::admin::Membership;
use synod::client::log_requests::{Cursor, LogInfo, check_reader_name};
use synod::client::{Client, ClientError, Connector, ErrorKind};
use synod::{GroupId, NodeId};

use crate::clients::Clients;
use crate::error::ToolError;
use crate::placement::{holders, list, placed};
use crate::survey::Survey;
use crate::tail::Consumer;
use crate::target::{ClusterFile, check_group};
use crate::terminal::say;
use crate::waiting::{WaitFor, Waiting};

const EXAMPLES: &str = "\
Examples:
  synod tail --cluster demo/cluster.toml --group 1 --reader billing -- ./bill
  synod reader list --cluster demo/cluster.toml
  synod reader list --cluster demo/cluster.toml --group 1
  synod reader drop --cluster demo/cluster.toml --group 1 billing

  group  node      place     behind  reader
      1     1       1001         20  billing
      1     2       1001         20  billing

`synod tail --reader NAME` creates a reader: a named, durable cursor. `place` is the first index that the reader has \
not consumed. Every node retains its log from that index on, indefinitely. `behind` is the number of unconsumed \
entries. If the nodes show different cursors, the highest one applies. Both commands fail if a node does not \
answer.

Drop readers that are no longer used, or the logs grow until proposals are rejected. Stop the reader's `synod tail` \
first, or it creates the reader again.";

/// A node persists cursors at most twice a second, and its disk may be busy.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for the final cursor update on a node that has been unreachable.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval between cursor updates.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// The polling interval while the voters disagree on a reader.
const AGREEMENT_POLL: Duration = Duration::from_millis(100);
/// The retry interval for a node that cannot store cursors, such as a witness.
const UNSUPPORTED_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// List or drop readers (named cursors that keep the log from being trimmed)
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Show all readers and their cursors
    List(ListArgs),
    /// Delete a reader on all nodes, so that the log can be trimmed
    Drop(DropArgs),
}

#[derive(clap::Args)]
struct ListArgs {
    #[command(flatten)]
    cluster: ClusterFile,
    /// Only the readers of this group
    #[arg(long)]
    group: Option<GroupId>,
}

#[derive(clap::Args)]
struct DropArgs {
    #[command(flatten)]
    cluster: ClusterFile,
    /// The reader's group
    #[arg(long)]
    group: GroupId,
    /// The reader's name
    #[arg(value_name = "NAME")]
    name: String,
}

pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    match &args.action {
        Action::List(list) => show(&list.cluster.read()?, list.group),
        Action::Drop(DropArgs { cluster, group, name }) => {
            check_reader_name(name).map_err(ToolError::Usage)?;
            let cluster = cluster.read()?;
            check_group(&cluster, *group)?;
            drop_everywhere(cluster, *group, name)
        }
    }
}

fn show(cluster: &Connector, group: Option<GroupId>) -> Result<(), ToolError> {
    if let Some(group) = group {
        check_group(cluster, group)?;
    }
    let mut clients = Clients::new(cluster);
    let _waiting = Waiting::new(cluster, WaitFor::All, "to list the readers");
    let (mut cursors, mut failures) = (Vec::new(), Vec::new());
    let survey = Survey::take(&mut clients, cluster);
    let holders = group.map(|group| Vec::from_iter(survey.holders(group)));
    let is_asked = |node: &NodeId| holders.as_ref().is_none_or(|holders| holders.contains(node));
    for (node, response) in survey.nodes.into_iter().filter(|(node, _)| is_asked(node)) {
        match response.and_then(|_| clients.of(node).cursors(node, group, TIMEOUT)) {
            Ok(readers) => cursors.extend(readers.into_iter().map(|reader| (node, reader))),
            Err(error) => failures.push(error.to_string()),
        }
    }
    say(table(cursors));
    if failures.is_empty() {
        return Ok(());
    }
    Err(ToolError::Failed(format!("the list may be incomplete or outdated: {}", failures.join("; "))))
}

/// Formats the readers as a table. The name comes last, since it may contain spaces.
fn table(mut cursors: Vec<(NodeId, Cursor)>) -> String {
    let end = |group| {
        cursors
            .iter()
            .filter(|(_, reader)| reader.group == group)
            .map(|(_, reader)| reader.next_index)
            .max()
            .unwrap_or(0)
    };
    let ends: Vec<u64> = cursors.iter().map(|(_, reader)| end(reader.group)).collect();
    let mut lines: Vec<_> = cursors.drain(..).zip(ends).collect();
    lines.sort_by(|((a, reader_a), _), ((b, reader_b), _)| {
        (reader_a.group, &reader_a.name, a).cmp(&(reader_b.group, &reader_b.name, b))
    });
    let mut out = format!("{:>7} {:>5} {:>10} {:>10}  reader\n", "group", "node", "place", "behind");
    for ((node, Cursor { group, name, index, .. }), end) in lines {
        let behind = end.saturating_sub(index);
        out += &format!("{group:>7} {node:>5} {index:>10} {behind:>10}  {name}\n");
    }
    out
}

fn drop_everywhere(cluster: Connector, group: GroupId, name: &str) -> Result<(), ToolError> {
    let nodes = holders(&cluster, group);
    let _waiting = Waiting::new(&cluster, WaitFor::All, format!("to drop reader {name:?}"));
    let mut client = cluster.client();
    let (mut dropped, mut failures) = (Vec::new(), Vec::new());
    // All are listed first, since the first drop spreads to the other nodes.
    let listed = Vec::from_iter(nodes.into_iter().map(|node| (node, client.cursors(node, Some(group), TIMEOUT))));
    for (node, known) in listed {
        match known.map(|readers| readers.iter().any(|reader| reader.name == name)) {
            Ok(false) => {}
            Ok(true) => match client.drop_cursor(node, group, name, TIMEOUT) {
                Ok(()) => dropped.push(node.to_string()),
                Err(error) => failures.push((node, error)),
            },
            Err(error) => failures.push((node, error)),
        }
    }
    if !dropped.is_empty() {
        say(format_args!("reader {name:?} of group {group} is dropped on node {}\n", dropped.join(", ")));
    }
    if failures.is_empty() {
        return match dropped.is_empty() {
            false => Ok(()),
            true => Err(ToolError::Failed(format!(
                "group {group} has no reader {name:?}: `synod reader list` shows all readers"
            ))),
        };
    }
    let (nodes, reasons): (Vec<_>, Vec<_>) =
        failures.iter().map(|(node, error)| (node.to_string(), error.to_string())).unzip();
    Err(ToolError::Failed(format!(
        "node {} may still have the cursor of reader {name:?}: run this again when it answers ({})",
        nodes.join(", "),
        reasons.join("; ")
    )))
}

/// A named reader, as the replicas know it when `synod tail` starts.
#[derive(Clone)]
pub(crate) struct Reader {
    group: GroupId,
    uid: u128,
    name: String,
    /// `None` for a new reader.
    cursor: Option<u64>,
}

impl Reader {
    /// Looks a reader up in the group that `node` has, and changes nothing. Waits up to `timeout` for a quorum, and for
    /// the voters to agree that the reader exists.
    pub(crate) fn find(
        client: &mut Client,
        node: NodeId,
        group: GroupId,
        name: &str,
        timeout: Duration,
    ) -> Result<Self, ClientError> {
        let mut reader = Self { group, uid: log_of(client, node, group)?.uid, name: name.to_owned(), cursor: None };
        let cluster = client.connector();
        let _waiting = Waiting::new(cluster, WaitFor::Leader(group), format!("to agree on reader {name:?}"));
        let start = Instant::now();
        let mut clients = Clients::new(cluster);
        clients.of(node).set_timeout(timeout);
        // This needs a quorum. Fewer voters may all have missed the reader's creation, or its drop.
        let Membership { voters, witnesses, .. } = clients.of(node).membership(group)?;
        let mut nodes = BTreeSet::from_iter(holders(cluster, group).into_iter().chain(voters.iter().copied()));
        nodes.retain(|node| !witnesses.contains(node));
        let mut known = BTreeMap::new();
        loop {
            let responses = clients.ask(nodes, |client, node| reader.cursor_on(client, node));
            known.extend(responses.into_iter().filter_map(|(node, response)| Some((node, response.ok()?))));
            let newest = known.values().flatten().max_by_key(|cursor| (cursor.generation, cursor.index));
            // Nodes do not list dropped readers. So a voter without the cursor has either not got it yet, or knows of a
            // drop that the others have missed. Their next exchange settles that.
            let lacking = Vec::from_iter(voters.iter().copied().filter(|node| matches!(known.get(node), Some(None))));
            if newest.is_none() || lacking.is_empty() {
                reader.cursor = newest.map(|cursor| cursor.index);
                return Ok(reader);
            }
            if timeout <= start.elapsed() {
                return Err(ClientError::Failed(format!(
                    "some nodes have a cursor of reader {name:?}, but node {} has none: if you have dropped the reader, \
                     run `synod reader drop` again; otherwise see `synod status` for nodes that cannot reach each other",
                    list(&lacking)
                )));
            }
            nodes = known.keys().copied().collect();
            std::thread::sleep(AGREEMENT_POLL);
        }
    }

    /// Fails if the node has no replica of the group. A node that was down may have a dropped group with the same id.
    fn cursor_on(&self, client: &mut Client, node: NodeId) -> Result<Option<Cursor>, ClientError> {
        if log_of(client, node, self.group)?.uid != self.uid {
            return Err(unknown_group(node, self.group));
        }
        let cursors = client.cursors(node, Some(self.group), TIMEOUT)?;
        Ok(cursors.into_iter().find(|cursor| cursor.name == self.name && cursor.uid == self.uid))
    }

    pub(crate) fn cursor(&self) -> Option<u64> {
        self.cursor
    }

    /// Returns the index at which the reader resumes, and pins `node`'s log there: at `from`, or else at its cursor, or
    /// else at the first retained entry.
    pub(crate) fn begin(&self, client: &mut Client, node: NodeId, from: Option<u64>) -> Result<u64, ClientError> {
        let group = self.group;
        if let Some(cursor) = self.cursor {
            let begin = from.unwrap_or(cursor);
            return self.store(client, node, begin, TIMEOUT).map(|()| begin);
        }
        let mut first_index = log_of(client, node, group)?.first_index;
        loop {
            let begin = from.unwrap_or(first_index);
            if begin < first_index {
                client.drop_cursor(node, group, &self.name, TIMEOUT)?;
                return Err(ClientError::Trimmed { group, first_index });
            }
            self.store(client, node, begin, TIMEOUT)?;
            // The log may have been trimmed before the pin took effect.
            first_index = log_of(client, node, group)?.first_index;
            if first_index <= begin {
                return Ok(begin);
            }
        }
    }

    /// The uid of the reader's group.
    pub(crate) fn uid(&self) -> u128 {
        self.uid
    }

    fn store(&self, client: &mut Client, node: NodeId, cursor: u64, timeout: Duration) -> Result<(), ClientError> {
        client.set_cursor_by_uid(node, (self.group, self.uid), &self.name, cursor, timeout)
    }
}

pub(crate) fn log_of(client: &mut Client, node: NodeId, group: GroupId) -> Result<LogInfo, ClientError> {
    client.log(node, group, TIMEOUT)?.ok_or_else(|| unknown_group(node, group))
}

fn unknown_group(node: NodeId, group: GroupId) -> ClientError {
    ClientError::Unknown(format!("group {group}, as far as node {node} knows"))
}

/// Stores a reader's cursor periodically on every replica, in the background.
pub(crate) struct CursorUpdater {
    name: String,
    /// Returns the result of each node's final cursor update.
    thread: JoinHandle<Vec<Result<(), String>>>,
    /// Dropping this stops the thread.
    stop: Sender<()>,
}

impl CursorUpdater {
    pub(crate) fn keep(cluster: &Connector, reader: &Reader, consumer: &Arc<dyn Consumer>) -> Self {
        let (group, name) = (reader.group, reader.name.clone());
        let (cluster, reader, consumer) = (cluster.clone(), reader.clone(), Arc::clone(consumer));
        let (stop, ends) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            // One thread per node, so that a hung node does not delay the others.
            let start = |node| {
                let (stop, ends) = mpsc::channel();
                let (note, client) =
                    (NodeUpdater { node, reader: reader.clone(), consumer: Arc::clone(&consumer) }, cluster.client());
                (std::thread::spawn(move || note.keep(client, &ends)), stop)
            };
            let mut threads: BTreeMap<_, _> =
                holders(&cluster, group).into_iter().map(|node| (node, start(node))).collect();
            let mut client = cluster.client();
            while ends.recv_timeout(UPDATE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let Some(now) = placed(&mut client, group) else { continue };
                threads.retain(|node, _| now.is_on(*node));
                for node in now.nodes {
                    threads.entry(node).or_insert_with(|| start(node));
                }
            }
            let threads: Vec<_> = threads.into_values().map(|(thread, _over)| thread).collect();
            let ends = threads.into_iter().filter_map(|thread| thread.join().ok());
            ends.map(|end| end.map_err(|error| error.to_string())).collect()
        });
        Self { name, thread, stop }
    }

    /// Stores the final cursor. Succeeds if at least one node has it.
    pub(crate) fn finish(self) -> Result<(), ToolError> {
        drop(self.stop);
        let ends = self.thread.join().unwrap_or_default();
        let is_stored = ends.iter().any(Result::is_ok);
        let failure = ends.into_iter().filter_map(Result::err).next_back().unwrap_or("the group is gone".into());
        if is_stored {
            return Ok(());
        }
        let name = self.name;
        Err(ToolError::Failed(format!(
            "no node has stored the cursor of reader {name:?}, so some entries will be delivered again: {failure}"
        )))
    }
}

/// Updates a reader's cursor on one node.
struct NodeUpdater {
    node: NodeId,
    reader: Reader,
    consumer: Arc<dyn Consumer>,
}

impl NodeUpdater {
    fn keep(&self, mut client: Client, stop: &Receiver<()>) -> Result<(), ClientError> {
        let (mut stored, mut reachable, mut rest) = (None, true, Duration::ZERO);
        loop {
            let is_last = stop.recv_timeout(rest) != Err(RecvTimeoutError::Timeout);
            let cursor = self.consumer.cursor();
            rest = UPDATE_INTERVAL;
            let timeout = if is_last && !reachable { SHORT_TIMEOUT } else { TIMEOUT };
            if stored != Some(cursor) {
                match self.reader.store(&mut client, self.node, cursor, timeout) {
                    Ok(()) => (stored, reachable) = (Some(cursor), true),
                    Err(error) if is_last => return Err(error),
                    Err(ClientError::Connection { .. }) => reachable = false,
                    // The replica may still be moving to this node.
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    Err(_) => rest = UNSUPPORTED_RETRY_INTERVAL,
                }
            }
            if is_last {
                return Ok(());
            }
        }
    }
}
