//! `synod status`: leaders, replica progress and cluster health.

mod json;
mod placement;
mod report;
mod snapshot;
mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::io::IsTerminal;
use std::time::Duration;

use synod::admin::catalog_group;
use synod::backup::BackupStatus;
use synod::client::log_requests::PeerInfo;
use synod::client::{ClientError, ErrorKind};
use synod::clock::time_text;
use synod::config::{Cluster, Retention};
use synod::error::Overload;
use synod::monitoring::ReplicaHealth;
use synod::{GroupId, NodeId};

use crate::clients::Clients;
use crate::error::ToolError;
use crate::output::STDOUT;
use crate::survey::Survey;
use crate::target::ClusterFile;
use crate::terminal::{complain, say};
use report::Report;

const TIMEOUT: Duration = Duration::from_secs(2);
/// The escape sequence that clears a terminal.
const CLEAR: &str = "\x1b[H\x1b[2J";

const EXAMPLES: &str = "\
Examples:
  synod status --cluster demo/cluster.toml
  synod status --cluster demo/cluster.toml --wait 60   # before you stop a node
  synod status --cluster demo/cluster.toml --nodes --watch
  synod status --cluster demo/cluster.toml --placement
  synod status --cluster demo/cluster.toml --json | jq .problems

  group leader node process shard applied next ... quorum log_mib first   keep
      1      2    1   40211     0      17 1001 ...    2+2 28/4096   501 window
                  2   40212     0      17 1001 ...    2+2 28/4096   501 window
                  3    down

Problems are printed first, on stderr. The table has one line per replica:
  process     the node's process id
  shard       the shard (thread) that runs the replica
  applied     the last slot that the node has applied
  next        the index of the next entry
  chain       a running checksum of the applied entries; nodes with the same
              `applied` must have the same `chain`
  votes       whether the node votes in the group; a `witness` votes, but
              stores no entries
  lease       whether the leader can serve linearizable reads locally; it
              acquires a lease on the first such read
  checkpoint  the last index that the node's newest checkpoint covers
  pins        how many readers keep the node's log from being trimmed
  pinned      the lowest pinned index
  quorum      election (phase 1) quorum + commit (phase 2) quorum
  log_mib     the size of the shard's WAL / its limit, in MiB
  first       the first index that the node retains
  keep        the log's retention setting (`synod group keep`)
  writer      the exclusive writer's epoch, or `sealed` (`synod help log`);
              shown if any group has either

--wait returns once any one node can be stopped without making a group or catalog unavailable. That requires that \
all nodes and voters are up and caught up; each voter can vote, receives heartbeats from the other voters, and has \
WAL and disk space; no replica lacks entries that another may have; no group is moving; and no quorum needs every \
voter. A cluster or placed group configured with one or two replicas cannot tolerate a failure: --wait then only \
waits for those replicas, and prints a notice.

The exit status is 1 if a group has no leader that a quorum follows, or if --wait times out.";

/// Show each group's leader and each replica's progress
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    cluster: ClusterFile,
    /// First wait, for up to this many seconds, until any one node can be stopped safely
    #[arg(long, value_name = "SECONDS")]
    wait: Option<u32>,
    /// Show one line per node instead: release, certificate expiry, status page, I/O mode and round trips
    #[arg(long)]
    nodes: bool,
    /// Show each node's groups instead, after the under-replicated and the moving groups
    #[arg(long, conflicts_with_all = ["nodes", "json"])]
    placement: bool,
    /// Print everything as one line of JSON (see tools/README.md)
    #[arg(long, conflicts_with = "nodes")]
    json: bool,
    /// Refresh at this interval, until Ctrl-C
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "2", conflicts_with = "wait")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=86_400))]
    watch: Option<u64>,
}

pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    let cluster = args.cluster.read()?;
    let mut clients = Clients::new(&cluster);
    loop {
        let report = Report::take(&mut clients, &cluster, args.wait);
        if args.watch.is_some() && !args.json && std::io::stdout().is_terminal() {
            say(CLEAR);
        }
        let text = if args.json {
            json::render(&clients.cluster(), &report)
        } else {
            report.problems.iter().for_each(complain);
            report.socket_limits().for_each(complain);
            report.archive_lag().into_iter().for_each(complain);
            report.note().filter(|_| args.wait.is_some()).into_iter().for_each(complain);
            if args.placement {
                placement::table(&cluster, &report.survey)
            } else if args.nodes {
                report.nodes_table(&cluster)
            } else {
                table(&cluster, &report.survey, &report.logs)
            }
        };
        say(text);
        let Some(seconds) = args.watch.filter(|_| STDOUT.failure().is_none()) else {
            return report.failure.map_or(Ok(()), |why| Err(ToolError::Failed(why)));
        };
        report.failure.iter().for_each(complain);
        std::thread::sleep(Duration::from_secs(seconds));
    }
}

/// Explains why a group has no leader.
fn why_leaderless(survey: &Survey, peers: &BTreeMap<NodeId, Vec<PeerInfo>>) -> String {
    let of_node = |(node, peers): (&NodeId, &Vec<PeerInfo>)| {
        let node = *node;
        peers
            .iter()
            .filter(|peer| peer.waited_for)
            .map(move |peer| (peer.node, (node, peer.clone())))
            .collect::<Vec<_>>()
    };
    // For each missing node, quote the first node that reports it, unless a later one knows the reason.
    let mut missing = BTreeMap::<NodeId, (NodeId, PeerInfo)>::new();
    for (node, reported) in peers.iter().flat_map(of_node) {
        let known = missing.get(&node).is_some_and(|(_, info)| info.away.is_some());
        if !known {
            missing.insert(node, reported);
        }
    }
    if !missing.is_empty() {
        let mut answers = survey.nodes.iter().map(|(_, answer)| answer.as_ref());
        let is_empty = answers.all(|answer| answer.is_ok_and(|info| info.groups.iter().all(|of| of.next_index <= 1)));
        let advice = if is_empty {
            ". If that lasts, a node was emptied before all had met. No node has entries, so stop all, empty their data \
             directories, and run `synod init` again"
        } else {
            ". If the cluster is not new, a node that has lost its data needs `synod init --replace`"
        };
        let waited = missing.into_iter().map(|(node, (by, info))| match info.away {
            Some((_, why)) => format!("node {node} (node {by} has no connection to it at {}: {why})", info.address),
            None => format!("node {node} (node {by} is just connecting to it)"),
        });
        let waited = waited.collect::<Vec<_>>().join(", ");
        return format!(
            "a new cluster starts once all its initial members have connected, and is waiting for {waited}{advice}"
        );
    }
    let is_too_old = |error: &&ClientError| error.kind() == ErrorKind::NeedsUpgrade;
    if let Some(error) = survey.nodes.iter().filter_map(|(_, answer)| answer.as_ref().err()).find(is_too_old) {
        return error.to_string();
    }
    let down: Vec<String> =
        survey.nodes.iter().filter(|entry| entry.1.is_err()).map(|entry| format!("node {}", entry.0)).collect();
    let now = match down.len() {
        0 => "an election may be in progress, or waits for nodes that are out of space. If too few nodes have a vote, see \
              `synod help repair`".into(),
        1 => format!("{} does not answer", down[0]),
        _ => format!("{} do not answer", down.join(", ")),
    };
    format!("enough of its voters must be up (a majority, unless `synod member show` says otherwise), and {now}")
}

/// The log status of each replica.
type Logs = BTreeMap<(NodeId, GroupId), LogStatus>;

#[derive(Clone, Copy, Debug, Default)]
struct LogStatus {
    backup: BackupStatus,
    first_index: u64,
    keep: Option<Retention>,
    /// Why the replica rejects proposals, and for how many seconds it has done so.
    refuses: Option<(Overload, u64)>,
    health: ReplicaHealth,
    writer_epoch: u64,
    is_sealed: bool,
}

impl LogStatus {
    fn writer(&self) -> Option<String> {
        if self.is_sealed {
            Some("sealed".into())
        } else {
            (self.writer_epoch > 0).then(|| self.writer_epoch.to_string())
        }
    }
}

/// One message per node that rejects proposals for lack of space. The node's health report has the remedy.
fn out_of_space_messages(logs: &Logs) -> Vec<String> {
    let nodes: BTreeSet<NodeId> = logs.keys().map(|(node, _)| *node).collect();
    let of_node = |node: NodeId| {
        let logs = logs.range((node, 0)..(node, catalog_group(0)));
        let refusing = logs.filter_map(|((_, group), log)| Some((*group, log.refuses?.1)));
        let (groups, seconds): (Vec<GroupId>, Vec<u64>) = refusing.unzip();
        let time = time_text(Duration::from_secs(seconds.into_iter().max()?));
        let plural = if groups.len() == 1 { "" } else { "s" };
        Some(format!("node {node} has rejected proposals of group{plural} {} for {time}", placement::named(&groups)))
    };
    nodes.into_iter().filter_map(of_node).collect()
}

fn table(cluster: &Cluster, survey: &Survey, logs: &Logs) -> String {
    let has_writers = logs.values().any(|log| log.writer().is_some());
    let last_column = |text: &str| if has_writers { format!(" {text:>6}") } else { String::new() };
    let mut out = format!(
        "{:>7} {:>6} {:>5} {:>8} {:>5} {:>10} {:>10} {:>9} {:>7} {:>6} {:>10} {:>5} {:>10} {:>6} {:>9} {:>10} {:>13}{}\n",
        "group",
        "leader",
        "node",
        "process",
        "shard",
        "applied",
        "next",
        "chain",
        "votes",
        "lease",
        "checkpoint",
        "pins",
        "pinned",
        "quorum",
        "log_mib",
        "first",
        "keep",
        last_column("writer")
    );
    let mut line = |text: std::fmt::Arguments| writeln!(out, "{text}").expect("a string takes all");
    let mut groups = Vec::from_iter(survey.groups(cluster));
    groups.sort_by_cached_key(|group| std::cmp::Reverse(survey.copies_lacking(*group)));
    for group in groups {
        let holders: Vec<NodeId> = survey.holders(group).collect();
        let leader = survey.leader(group).map_or("none".into(), |node| node.to_string());
        for (at, (node, answer)) in survey.nodes.iter().filter(|(node, _)| holders.contains(node)).enumerate() {
            let head = if at == 0 { format!("{group:>7} {leader:>6}") } else { " ".repeat(14) };
            match (answer, survey.group(*node, group)) {
                (Ok(up), Some(info)) => {
                    let log = logs.get(&(*node, group));
                    let first_index = log.map_or(info.first_index, |log| log.first_index);
                    let keep = log.and_then(|log| log.keep);
                    line(format_args!(
                        "{head} {node:>5} {:>8} {:>5} {:>10} {:>10}  {:08x} {:>7} {:>6} {:>10} {:>5} {:>10} {:>6} {:>9} {:>10} \
                     {:>13}{}",
                        up.process,
                        info.shard,
                        info.applied_slot,
                        info.next_index,
                        info.chain,
                        match (info.votes, info.witness) {
                            (true, true) => "witness",
                            (votes, _) =>
                                if votes {
                                    "yes"
                                } else {
                                    "no"
                                },
                        },
                        if info.lease { "yes" } else { "no" },
                        index(info.checkpoint_index),
                        info.pins,
                        index(info.pinned_index),
                        format!("{}+{}", info.phase_1, info.phase_2),
                        format!("{}/{}", info.log_bytes >> 20, info.log_bytes_max >> 20),
                        first_index,
                        keep.map_or("-".into(), |keep| keep.to_string()),
                        last_column(log.and_then(LogStatus::writer).as_deref().unwrap_or("-"))
                    ))
                }
                (Ok(up), None) => line(format_args!("{head} {node:>5} {:>8}    missing", up.process)),
                (Err(_), _) => line(format_args!("{head} {node:>5}     down")),
            }
        }
    }
    out
}

/// Formats an index, with a dash for 0 (none).
fn index(index: u64) -> String {
    if index == 0 { "-".into() } else { index.to_string() }
}

#[cfg(test)]
mod tests {
    use synod::client::NodeInfo;
    use synod::client::protocol::GroupInfoV1;
    use synod::config::Member;

    use super::*;

    pub(super) fn info(group: u64, leader: u64, epoch: u64) -> GroupInfoV1 {
        GroupInfoV1 {
            group,
            leader,
            epoch,
            chosen_slot: 17,
            applied_slot: 17,
            next_index: 1001,
            first_index: 1,
            chain: 0x00f0_1c22,
            elections: 1,
            configuration: 0,
            phase_1: 2,
            phase_2: 2,
            votes: group != 2,
            witness: false,
            lease: leader == 2,
            checkpoint_index: if leader == 2 { 900 } else { 0 },
            pinned_index: if leader == 2 { 850 } else { 0 },
            pins: u64::from(leader == 2),
            pin_seconds: 0,
            log_bytes: 128 << 20,
            log_bytes_max: 4 << 30,
            shard: 0,
        }
    }

    pub(super) fn cluster() -> Cluster {
        let member = |node: u64| Member { node, address: format!("127.0.0.1:{}", 7000 + node).parse().unwrap() };
        Cluster { cluster: "1".repeat(32), groups: 2, shards: 1, members: vec![member(1), member(2), member(3)] }
    }

    #[test]
    fn the_table_shows_leaders_and_who_is_down() {
        let up = |node, groups| (node, Ok(NodeInfo { node, process: 4000 + node as u32, groups }));
        let down = (3, Err(ClientError::Failed("no".into())));
        // Node 1 has not heard yet that node 2 leads group 1.
        let one = up(1, vec![info(1, 1, 3), info(2, 0, 0)]);
        let two = up(2, vec![info(1, 2, 5)]);
        let survey = Survey { layout: Default::default(), nodes: vec![one, two, down] };
        // Node 1 has not reported its logs.
        let held = LogStatus { first_index: 501, keep: Some(Retention::UntilTrimmed), ..LogStatus::default() };
        let logs = Logs::from([((2, 1), held)]);
        let table = table(&cluster(), &survey, &logs);
        let words: Vec<Vec<&str>> = table.lines().map(|line| line.split_whitespace().collect()).collect();
        let names = ["group", "leader", "node", "process", "shard", "applied", "next", "chain", "votes", "lease"];
        assert_eq!(
            words[0],
            [&names[..], &["checkpoint", "pins", "pinned", "quorum", "log_mib", "first", "keep"]].concat()
        );
        assert_eq!(
            words[1],
            [
                "1", "2", "1", "4001", "0", "17", "1001", "00f01c22", "yes", "no", "-", "0", "-", "2+2", "128/4096",
                "1", "-"
            ]
        );
        assert_eq!(
            words[2],
            [
                "2",
                "4002",
                "0",
                "17",
                "1001",
                "00f01c22",
                "yes",
                "yes",
                "900",
                "1",
                "850",
                "2+2",
                "128/4096",
                "501",
                "until_trimmed"
            ]
        );
        assert_eq!(words[3], ["3", "down"]);
        assert_eq!(
            words[4],
            [
                "2", "none", "1", "4001", "0", "17", "1001", "00f01c22", "no", "no", "-", "0", "-", "2+2", "128/4096",
                "1", "-"
            ]
        );
        assert_eq!(words[5], ["2", "4002", "missing"]);
        assert_eq!(survey.leaderless(&cluster()), Some(2));
    }

    #[test]
    fn nodes_that_are_too_old_are_the_reason_for_a_missing_leader() {
        let refusal = crate::waiting::tests::too_old();
        let survey = Survey { layout: Default::default(), nodes: vec![(1, Err(refusal))] };
        assert!(why_leaderless(&survey, &BTreeMap::new()).contains("upgrade it to 0.1.3"));
    }

    #[test]
    fn a_node_without_room_says_since_when() {
        let full = LogStatus { refuses: Some((Overload::Disk, 31)), ..LogStatus::default() };
        let logs = Logs::from([((1, 1), LogStatus::default()), ((2, 1), full), ((2, 2), full)]);
        assert_eq!(out_of_space_messages(&logs), ["node 2 has rejected proposals of groups 1, 2 for 31 s"]);
    }

    #[test]
    fn a_group_made_at_run_time_needs_a_leader_too() {
        let led = |group| info(group, 1, 3);
        let survey = |third: &[Vec<GroupInfoV1>; 2]| {
            let nodes = third.iter().zip(1..).map(|(more, node)| {
                let groups = [vec![led(1), led(2)], more.clone()].concat();
                (node, Ok(NodeInfo { node, process: 4000, groups }))
            });
            Survey {
                layout: Default::default(),
                nodes: nodes.chain([(3, Err(ClientError::Failed("no".into())))]).collect(),
            }
        };
        let leaderless = |third: [Vec<GroupInfoV1>; 2]| survey(&third).leaderless(&cluster());
        let led_by_one = [vec![led(9)], vec![info(9, 0, 0)]];
        assert_eq!(survey(&led_by_one).groups(&cluster()).into_iter().collect::<Vec<_>>(), [1, 2, 9]);
        assert_eq!(leaderless(led_by_one), None);
        assert_eq!(leaderless([vec![info(9, 0, 0)], vec![info(9, 0, 0)]]), Some(9));
        // One node has not heard yet that the group was created, or dropped.
        assert_eq!(leaderless([vec![info(9, 0, 0)], vec![]]), None);
        // Its last slot is chosen.
        let ended = || GroupInfoV1 { votes: false, ..info(9, 0, 0) };
        assert_eq!(leaderless([vec![ended()], vec![ended()]]), None);
    }
}
