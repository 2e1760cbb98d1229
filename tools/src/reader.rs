//! `synod reader`: lists and drops readers' cursors. Also stores the cursor for `synod tail --reader`.
//!
//! A cursor is stored on every reachable replica, so that all of them retain the log. The highest cursor applies,
//! because a node that was down has a stale one. The nodes pass it on to the replicas that join later.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::Duration;

use synod::client::log_requests::{Cursor, check_reader_name};
use synod::client::{Client, ClientError, Connector, ErrorKind};
use synod::{GroupId, NodeId};

use crate::clients::Clients;
use crate::error::ToolError;
use crate::placement::{holders, placed};
use crate::survey::Survey;
use crate::tail::Output;
use crate::target::{ClusterFile, check_group};
use crate::terminal::{complain, say};
use crate::waiting::{WaitFor, Waiting};

const EXAMPLES: &str = "\
Examples:
  synod tail --cluster demo/cluster.toml --node 2 --group 1 --reader billing |
    ./billing
  synod reader list --cluster demo/cluster.toml
  synod reader list --cluster demo/cluster.toml --group 1
  synod reader drop --cluster demo/cluster.toml --group 1 billing

  group  node      place     behind  reader
      1     1       1001         20  billing
      1     2       1001         20  billing

`synod tail --reader NAME` creates a reader: a named, durable cursor. `place` is the first index that the reader has \
not consumed. Every node retains its log from that index on, indefinitely. `behind` is the number of unconsumed \
entries. If the nodes show different cursors, the highest one applies.

Drop readers that are no longer used, or the logs grow until proposals are rejected. Stop the reader's `synod tail` \
first, or it creates the reader again.";

/// A node persists cursors at most twice a second, and its disk may be busy.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for the final cursor update on a node that has been unreachable.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval between cursor updates.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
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
    let nodes = Survey::take(&mut clients, cluster).nodes;
    let asked = nodes.len();
    for (node, response) in nodes {
        match response.and_then(|_| clients.of(node).cursors(node, group, TIMEOUT)) {
            Ok(readers) => cursors.extend(readers.into_iter().map(|reader| (node, reader))),
            Err(error) => failures.push(error),
        }
    }
    say(table(cursors));
    failures.iter().for_each(complain);
    if failures.len() == asked {
        return Err(ToolError::Failed("no node can list its readers".into()));
    }
    Ok(())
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
        "node {} may still have the cursor of reader {name:?}: run this again when it answers, and give new readers \
         other names until then ({})",
        nodes.join(", "),
        reasons.join("; ")
    )))
}

/// Returns the index at which a reader resumes, and pins `node`'s log there. A new reader starts at `from`, or at the
/// first retained entry.
/// Returns the group's uid too.
pub(crate) fn find_cursor(
    client: &mut Client,
    node: NodeId,
    group: GroupId,
    name: &str,
    from: Option<u64>,
) -> Result<(u128, u64), ClientError> {
    let Some(log) = client.log(node, group, TIMEOUT)? else {
        return Err(ClientError::Unknown(format!("group {group}, as far as node {node} knows")));
    };
    let mut first = log.first_index;
    let nodes = holders(client.connector(), group);
    // An unreachable node has no higher cursor, unless the reader last ran while only such nodes were up.
    let (mut known, mut failures) = (Vec::new(), Vec::new());
    for node in &nodes {
        match client.cursors(*node, Some(group), TIMEOUT) {
            Ok(cursors) => known.extend(cursors),
            Err(error) => failures.push(error),
        }
    }
    // Compare the groups' unique ids: a node that was down may still have a dropped group with the same number.
    let known = known.into_iter().filter(|reader| reader.name == name && reader.uid == log.uid);
    let cursor = known.max_by_key(|reader| (reader.generation, reader.index)).map(|reader| reader.index);
    failures.retain(|error| matches!(error, ClientError::Connection { .. }));
    let is_minority = 2 * failures.len() > nodes.len();
    if let Some(cursor) = cursor {
        if is_minority {
            complain(format_args!(
                "most nodes do not respond, so reader {name:?} continues at index {cursor}, where the others last saw it"
            ));
        }
        client.set_cursor_by_uid(node, (group, log.uid), name, cursor, TIMEOUT)?;
        return Ok((log.uid, cursor));
    }
    // A reader that only the silent nodes know would begin anew, and skip the entries that are trimmed here.
    if from.is_none() && is_minority {
        return Err(ClientError::Unknown(format!(
            "reader {name:?} on the nodes that respond, but most do not: start them, or create it with `--from {first}`"
        )));
    }
    loop {
        let begin = from.unwrap_or(first);
        if begin < first {
            client.drop_cursor(node, group, name, TIMEOUT)?;
            return Err(ClientError::Trimmed { group, first_index: first });
        }
        client.set_cursor_by_uid(node, (group, log.uid), name, begin, TIMEOUT)?;
        // The log may have been trimmed before the pin took effect.
        first = client.log(node, group, TIMEOUT)?.map_or(first, |log| log.first_index);
        if first <= begin {
            return Ok((log.uid, begin));
        }
    }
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
    pub(crate) fn keep(cluster: &Connector, (group, uid): (GroupId, u128), name: &str, output: &Arc<Output>) -> Self {
        let (cluster, reader, output) = (cluster.clone(), name.to_owned(), Arc::clone(output));
        let (stop, ends) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            // One thread per node, so that a hung node does not delay the others.
            let start = |node| {
                let (stop, ends) = mpsc::channel();
                let (note, client) = (
                    NodeUpdater { node, group, uid, name: reader.clone(), output: Arc::clone(&output) },
                    cluster.client(),
                );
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
        Self { name: name.to_owned(), thread, stop }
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
    group: GroupId,
    uid: u128,
    name: String,
    output: Arc<Output>,
}

impl NodeUpdater {
    fn keep(&self, mut client: Client, stop: &Receiver<()>) -> Result<(), ClientError> {
        let (mut stored, mut reachable, mut rest) = (None, true, Duration::ZERO);
        loop {
            let is_last = stop.recv_timeout(rest) != Err(RecvTimeoutError::Timeout);
            let cursor = self.output.cursor();
            rest = UPDATE_INTERVAL;
            let timeout = if is_last && !reachable { SHORT_TIMEOUT } else { TIMEOUT };
            if stored != Some(cursor) {
                match client.set_cursor_by_uid(self.node, (self.group, self.uid), &self.name, cursor, timeout) {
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
