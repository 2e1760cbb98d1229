//! `synod reader`: lists and drops the places of readers; also how `synod tail --reader` keeps one.
//!
//! A place is kept on every node that answers, so that the log also stays where it is not being read. The furthest
//! place counts: a node that was away has an earlier one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::Duration;

use synod::client::log_requests::{ReaderPlace, check_reader_name};
use synod::client::{Client, ClientError, Connector, ErrorKind};
use synod::{GroupId, NodeId};

use crate::error::ToolError;
use crate::placement::{holders, placed};
use crate::survey::Survey;
use crate::tail::Output;
use crate::target::{ClusterFile, check_group};
use crate::terminal::{complain, say};
use crate::waiting::{Waiting, Whom};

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

/// How long a node may take to answer: it writes places down at most twice a second, on a disk that may be busy.
const PATIENCE: Duration = Duration::from_secs(5);
/// The same at the end of a command, for a node that has not been answering.
const LITTLE_PATIENCE: Duration = Duration::from_secs(1);
/// The time between two notes of a place.
const PERIOD: Duration = Duration::from_secs(1);
/// How long to leave a node alone that cannot note places, because it is a witness or runs an older release.
const LONG_PERIOD: Duration = Duration::from_secs(30);

/// List or drop readers, for which the nodes keep their logs
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Show all readers, and how far they have got
    List(Listed),
    /// Forget a reader on all nodes, which need not keep their logs for it any more
    Drop(Dropped),
}

#[derive(clap::Args)]
struct Listed {
    #[command(flatten)]
    cluster: ClusterFile,
    /// Only the readers of this group
    #[arg(long)]
    group: Option<GroupId>,
}

#[derive(clap::Args)]
struct Dropped {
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
        Action::Drop(Dropped { cluster, group, name }) => {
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
    let mut client = cluster.client();
    let _waiting = Waiting::new(cluster, Whom::All, "to say which readers there are");
    let (mut places, mut failures) = (Vec::new(), Vec::new());
    let nodes = Survey::take(&mut client, cluster).nodes;
    let asked = nodes.len();
    for (node, answer) in nodes {
        match answer.and_then(|_| client.readers(node, group, PATIENCE)) {
            Ok(readers) => places.extend(readers.into_iter().map(|reader| (node, reader))),
            Err(error) => failures.push(error),
        }
    }
    say(table(places));
    failures.iter().for_each(complain);
    if failures.len() == asked {
        return Err(ToolError::Failed("no node can list its readers".into()));
    }
    Ok(())
}

/// The name comes last, since it may contain spaces.
fn table(mut places: Vec<(NodeId, ReaderPlace)>) -> String {
    let end = |group| places.iter().filter(|(_, of)| of.group == group).map(|(_, of)| of.next_index).max().unwrap_or(0);
    let ends: Vec<u64> = places.iter().map(|(_, of)| end(of.group)).collect();
    let mut lines: Vec<_> = places.drain(..).zip(ends).collect();
    lines.sort_by(|((a, of_a), _), ((b, of_b), _)| (of_a.group, &of_a.name, a).cmp(&(of_b.group, &of_b.name, b)));
    let mut out = format!("{:>7} {:>5} {:>10} {:>10}  reader\n", "group", "node", "place", "behind");
    for ((node, ReaderPlace { group, name, index, .. }), end) in lines {
        let behind = end.saturating_sub(index);
        out += &format!("{group:>7} {node:>5} {index:>10} {behind:>10}  {name}\n");
    }
    out
}

fn drop_everywhere(cluster: Connector, group: GroupId, name: &str) -> Result<(), ToolError> {
    let nodes = holders(&cluster, group);
    let _waiting = Waiting::new(&cluster, Whom::All, format!("to drop reader {name:?}"));
    let mut client = cluster.client();
    let (mut dropped, mut failures) = (Vec::new(), Vec::new());
    for node in nodes {
        let known = client.readers(node, Some(group), PATIENCE);
        match known.map(|readers| readers.iter().any(|reader| reader.name == name)) {
            Ok(false) => {}
            Ok(true) => match client.drop_reader(node, group, name, PATIENCE) {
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
        "node {} may still keep the place of reader {name:?}: run this again when it answers ({})",
        nodes.join(", "),
        reasons.join("; ")
    )))
}

/// Where a reader continues at a node, whose log is kept from there on; a new reader begins at `from`, or at the first
/// entry that is there.
pub(crate) fn find_place(
    client: &mut Client,
    node: NodeId,
    group: GroupId,
    name: &str,
    from: Option<u64>,
) -> Result<u64, ClientError> {
    let Some(log) = client.log(node, group, PATIENCE)? else {
        return Err(ClientError::Unknown(format!("group {group}, as far as node {node} knows")));
    };
    let mut first = log.first_index;
    let nodes = holders(client.connector(), group);
    // Nodes that do not answer have no later place than the others, unless the reader ended when only they were up.
    let known = nodes.into_iter().filter_map(|node| client.readers(node, Some(group), PATIENCE).ok()).flatten();
    // A node that was away for long may still have an earlier group with this number.
    let place = known.filter(|of| of.name == name && of.uid == log.uid).map(|of| of.index).max();
    if let Some(place) = place {
        client.place_reader(node, group, name, place, PATIENCE)?;
        return Ok(place);
    }
    loop {
        let begin = from.unwrap_or(first);
        if begin < first {
            client.drop_reader(node, group, name, PATIENCE)?;
            return Err(ClientError::Trimmed { group, first_index: first });
        }
        client.place_reader(node, group, name, begin, PATIENCE)?;
        // Before this call, it could still be trimmed.
        first = client.log(node, group, PATIENCE)?.map_or(first, |log| log.first_index);
        if first <= begin {
            return Ok(begin);
        }
    }
}

/// While a reader's entries are written, notes at every node of the group how far it has got.
pub(crate) struct Places {
    name: String,
    /// Gives what became of the last note at each node.
    thread: JoinHandle<Vec<Result<(), String>>>,
    /// The thread ends when this is dropped.
    over: Sender<()>,
}

impl Places {
    pub(crate) fn keep(cluster: &Connector, group: GroupId, name: &str, output: &Arc<Output>) -> Self {
        let (cluster, reader, output) = (cluster.clone(), name.to_owned(), Arc::clone(output));
        let (over, ends) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            // A thread for each node, so that one that does not answer holds up no other.
            let start = |node| {
                let (over, ends) = mpsc::channel();
                let (note, client) =
                    (Note { node, group, name: reader.clone(), output: Arc::clone(&output) }, cluster.client());
                (std::thread::spawn(move || note.keep(client, &ends)), over)
            };
            let mut threads: BTreeMap<_, _> =
                holders(&cluster, group).into_iter().map(|node| (node, start(node))).collect();
            let mut client = cluster.client();
            while ends.recv_timeout(PERIOD) == Err(RecvTimeoutError::Timeout) {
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
        Self { name: name.to_owned(), thread, over }
    }

    /// Notes the place one last time. It is enough if one node has it.
    pub(crate) fn finish(self) -> Result<(), ToolError> {
        drop(self.over);
        let ends = self.thread.join().unwrap_or_default();
        let is_noted = ends.iter().any(Result::is_ok);
        let failure = ends.into_iter().filter_map(Result::err).next_back().unwrap_or("the group is gone".into());
        if is_noted {
            return Ok(());
        }
        let name = self.name;
        Err(ToolError::Failed(format!(
            "no node has noted how far reader {name:?} has got, so it will get some entries again: {failure}"
        )))
    }
}

/// Keeps the place up to date at one node.
struct Note {
    node: NodeId,
    group: GroupId,
    name: String,
    output: Arc<Output>,
}

impl Note {
    fn keep(&self, mut client: Client, over: &Receiver<()>) -> Result<(), ClientError> {
        let (mut noted, mut answers, mut rest) = (None, true, Duration::ZERO);
        loop {
            let is_last = over.recv_timeout(rest) != Err(RecvTimeoutError::Timeout);
            let place = self.output.place();
            rest = PERIOD;
            let patience = if is_last && !answers { LITTLE_PATIENCE } else { PATIENCE };
            if noted != Some(place) {
                match client.place_reader(self.node, self.group, &self.name, place, patience) {
                    Ok(()) => (noted, answers) = (Some(place), true),
                    Err(error) if is_last => return Err(error),
                    Err(ClientError::Connection { .. }) => answers = false,
                    // The group may be on its way there.
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    Err(_) => rest = LONG_PERIOD,
                }
            }
            if is_last {
                return Ok(());
            }
        }
    }
}
