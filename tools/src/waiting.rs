//! Reports on stderr, once per wait, why a command is taking long.

use std::io::{IsTerminal, Write};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

use synod::client::Connector;
use synod::hosts::show;
use synod::{GroupId, Member, NodeId, directory_group};

/// Shorter waits are not reported.
pub(crate) const QUIET: Duration = Duration::from_secs(2);
/// The timeout for probing whether a node is up.
const PROBE: Duration = Duration::from_millis(500);

/// Prints the reason for a wait on stderr, with a prefix that differs from that of errors.
pub(crate) fn note(text: impl std::fmt::Display) {
    let mut err = std::io::stderr();
    // Overwrites the progress line.
    let line = if err.is_terminal() { "\r\x1b[K" } else { "" };
    let _ = writeln!(err, "{line}synod waits: {text}");
}

/// The party that the command waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Whom {
    Node(NodeId),
    /// The leader of a group or catalog, and a quorum of its voters.
    Leader(GroupId),
    All,
}

/// A wait that lasts until dropped. A background thread reports it, because the waiting thread is blocked.
pub(crate) struct Waiting {
    told: Sender<bool>,
    waits: bool,
}

impl Waiting {
    /// Starts a wait. `what` is an infinitive, such as "to trim its log".
    pub(crate) fn new(cluster: &Connector, whom: Whom, what: impl Into<String>) -> Self {
        let (told, tells) = channel();
        let (cluster, what) = (cluster.clone(), what.into());
        std::thread::spawn(move || watch(&cluster, whom, &what, &tells));
        Self { told, waits: true }
    }

    /// Restarts the timer on `progress`. If `waits` is false, pauses the timer until the next call.
    pub(crate) fn note(&mut self, progress: bool, waits: bool) {
        if progress || self.waits != waits {
            self.waits = waits;
            // The receiving thread outlives this sender.
            let _ = self.told.send(waits);
        }
    }
}

fn watch(cluster: &Connector, whom: Whom, what: &str, tells: &Receiver<bool>) {
    let mut waits = true;
    loop {
        let told = if waits { tells.recv_timeout(QUIET) } else { tells.recv().map_err(Into::into) };
        match told {
            Ok(next) => waits = next,
            Err(RecvTimeoutError::Disconnected) => return,
            Err(RecvTimeoutError::Timeout) => {
                let text = describe(cluster, whom, what);
                // The wait may have ended in the meantime.
                match tells.try_recv() {
                    Ok(next) => waits = next,
                    Err(std::sync::mpsc::TryRecvError::Disconnected) => return,
                    Err(std::sync::mpsc::TryRecvError::Empty) => {
                        note(text);
                        waits = false;
                    }
                }
            }
        }
    }
}

/// Describes the wait, and the nodes that may be causing it.
fn describe(cluster: &Connector, whom: Whom, what: &str) -> String {
    let group = if let Whom::Leader(group) = whom { group } else { directory_group(0) };
    let is_asked = |member: &&Member| !matches!(whom, Whom::Node(node) if node != member.node);
    let asked = || cluster.members.iter().filter(is_asked).copied();
    // Probe in parallel, because any node may hang.
    let probes: Vec<_> = asked()
        .map(|member| {
            let mut client = cluster.client();
            std::thread::spawn(move || {
                let info = client.group_info(member.node, group, PROBE).ok()?;
                Some(info.is_some_and(|info| info.leader == member.node && info.epoch > 0))
            })
        })
        .collect();
    let leads = probes.into_iter().map(|probe| probe.join().ok().flatten());
    text(whom, what, &asked().zip(leads).collect::<Vec<_>>())
}

/// `answers` says whether each probed node leads the group; `None` if it did not respond.
fn text(whom: Whom, what: &str, answers: &[(Member, Option<bool>)]) -> String {
    let name = |member: &Member| format!("node {} at {}", member.node, show(member.address));
    let silent: Vec<String> =
        answers.iter().filter(|(_, leads)| leads.is_none()).map(|(member, _)| name(member)).collect();
    let who = match whom {
        Whom::Node(node) => format!("node {node}"),
        Whom::Leader(group) => match group.checked_sub(directory_group(0)) {
            Some(number) => format!("the leader of directory {number}"),
            None => format!("the leader of group {group}"),
        },
        Whom::All => "the cluster".into(),
    };
    let mut reasons = Vec::new();
    if matches!(whom, Whom::Leader(_)) && answers.iter().all(|(_, leads)| *leads != Some(true)) {
        reasons.push("no node leads it".to_owned());
    }
    match &silent[..] {
        [] => {}
        [one] => reasons.push(format!("{one} does not answer")),
        [most @ .., last] => reasons.push(format!("{} and {last} do not answer", most.join(", "))),
    }
    let reasons = if reasons.is_empty() { String::new() } else { format!(": {}", reasons.join(", and ")) };
    format!("for {who} {what}{reasons}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_is_silent_is_named() {
        let member = |node: NodeId| Member { node, address: format!("127.0.0.1:{}", 7000 + node).parse().unwrap() };
        let answers = |leads: [Option<bool>; 3]| (1..).map(member).zip(leads).collect::<Vec<_>>();
        let leader = |group, leads| text(Whom::Leader(group), "to append", &answers(leads));
        assert_eq!(
            leader(1, [Some(false), None, None]),
            "for the leader of group 1 to append: no node leads it, and node 2 at 127.0.0.1:7002 and node 3 at \
             127.0.0.1:7003 do not answer"
        );
        assert_eq!(leader(directory_group(1), [Some(true); 3]), "for the leader of directory 1 to append");
        let named = Member { node: 4, address: synod::hosts::parse("db-4.internal:7004").unwrap() };
        assert!(
            text(Whom::All, "to append", &[(named, None)]).ends_with("node 4 at db-4.internal:7004 does not answer")
        );
        assert_eq!(
            text(Whom::Node(2), "to trim its log", &answers([None; 3])[1..2]),
            "for node 2 to trim its log: node 2 at 127.0.0.1:7002 does not answer"
        );
    }
}
