//! Reports on stderr, once per wait, why a command is taking long.

use std::io::{IsTerminal, Write};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

use synod::admin::catalog_group;
use synod::client::{ClientError, Connector, ErrorKind};
use synod::config::Member;
use synod::config::hosts::show;
use synod::{GroupId, NodeId};

/// Shorter waits are not reported.
pub(crate) const REPORT_AFTER: Duration = Duration::from_secs(2);
/// The timeout for probing whether a node is up. A probe takes up to five round trips, possibly between continents.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Prints the reason for a wait on stderr, with a prefix that differs from that of errors.
pub(crate) fn report_wait(text: impl std::fmt::Display) {
    let mut err = std::io::stderr();
    // Overwrites the progress line.
    let line = if err.is_terminal() { "\r\x1b[K" } else { "" };
    let _ = writeln!(err, "{line}synod waits: {text}");
}

/// The nodes that a command is waiting for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WaitFor {
    Node(NodeId),
    /// The leader of a group or catalog, and a quorum of its voters.
    Leader(GroupId),
    All,
}

/// Reports a long wait on stderr unless dropped first, from a background thread, because the waiting thread is blocked.
pub(crate) struct Waiting {
    update_tx: Sender<bool>,
    waits: bool,
}

impl Waiting {
    /// Starts a wait. `what` is an infinitive, such as "to trim its log".
    pub(crate) fn new(cluster: &Connector, party: WaitFor, what: impl Into<String>) -> Self {
        let (update_tx, updates) = channel();
        let (cluster, what) = (cluster.clone(), what.into());
        std::thread::spawn(move || watch(&cluster, party, &what, &updates));
        Self { update_tx, waits: true }
    }

    /// Restarts the timer on `progress`. If `waits` is false, pauses the timer until the next call.
    pub(crate) fn update(&mut self, progress: bool, waits: bool) {
        if progress || self.waits != waits {
            self.waits = waits;
            // The receiving thread outlives this sender.
            let _ = self.update_tx.send(waits);
        }
    }
}

fn watch(cluster: &Connector, party: WaitFor, what: &str, updates: &Receiver<bool>) {
    let mut waits = true;
    loop {
        let update = if waits { updates.recv_timeout(REPORT_AFTER) } else { updates.recv().map_err(Into::into) };
        match update {
            Ok(next) => waits = next,
            Err(RecvTimeoutError::Disconnected) => return,
            Err(RecvTimeoutError::Timeout) => {
                let text = describe(cluster, party, what);
                // The wait may have ended in the meantime.
                match updates.try_recv() {
                    Ok(next) => waits = next,
                    Err(std::sync::mpsc::TryRecvError::Disconnected) => return,
                    Err(std::sync::mpsc::TryRecvError::Empty) => {
                        report_wait(text);
                        waits = false;
                    }
                }
            }
        }
    }
}

/// Describes the wait, and the nodes that may be causing it.
fn describe(cluster: &Connector, party: WaitFor, what: &str) -> String {
    let group = if let WaitFor::Leader(group) = party { group } else { catalog_group(0) };
    let is_asked = |member: &&Member| !matches!(party, WaitFor::Node(node) if node != member.node);
    let asked = || cluster.members.iter().filter(is_asked).copied();
    // Probe in parallel, because any node may hang.
    let probes: Vec<_> = asked()
        .map(|member| {
            let mut client = cluster.client();
            std::thread::spawn(move || {
                let info = client.group_info(member.node, group, PROBE_TIMEOUT)?;
                Ok(info.is_some_and(|info| info.leader == member.node && info.epoch > 0))
            })
        })
        .collect();
    let leads = probes.into_iter().map(|probe| probe.join().expect("no probe panics"));
    let answers = Vec::from_iter(asked().zip(leads));
    let mut text = text(party, what, &answers);
    // A leader that does not make progress knows why: a full log, and what holds it.
    if let WaitFor::Leader(_) = party
        && let Some((leader, _)) = answers.iter().find(|(_, leads)| matches!(leads, Ok(true)))
        && let Ok(health) = cluster.client().health(leader.node, PROBE_TIMEOUT)
    {
        for problem in health.problems {
            text.push_str(&format!("; node {}: {problem}", leader.node));
        }
    }
    text
}

/// `answers` says whether each probed node leads the group.
fn text(party: WaitFor, what: &str, answers: &[(Member, Result<bool, ClientError>)]) -> String {
    let name = |member: &Member| format!("node {} at {}", member.node, show(member.address));
    let failures = answers.iter().filter_map(|(member, leads)| Some((member, leads.as_ref().err()?)));
    let (too_old, silent): (Vec<_>, Vec<_>) = failures.partition(|(_, error)| error.kind() == ErrorKind::NeedsUpgrade);
    let silent = Vec::from_iter(silent.into_iter().map(|(member, _)| name(member)));
    let who = match party {
        WaitFor::Node(node) => format!("node {node}"),
        WaitFor::Leader(group) => match group.checked_sub(catalog_group(0)) {
            Some(number) => format!("the leader of directory {number}"),
            None => format!("the leader of group {group}"),
        },
        WaitFor::All => "the cluster".into(),
    };
    let mut reasons = Vec::new();
    if let Some((_, error)) = too_old.first() {
        reasons.push(error.to_string());
    } else if matches!(party, WaitFor::Leader(_)) && !answers.iter().any(|(_, leads)| matches!(leads, Ok(true))) {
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
pub(crate) mod tests {
    use super::*;

    pub(crate) fn too_old() -> ClientError {
        let reason =
            "runs Synod 0.1.2 or earlier: upgrade it to 0.1.3 first, or stop all nodes and upgrade them together";
        ClientError::Connection { node: 1, address: "127.0.0.1:7001".parse().unwrap(), reason: reason.into() }
    }

    #[test]
    fn who_is_silent_is_named() {
        let member = |node: NodeId| Member { node, address: format!("127.0.0.1:{}", 7000 + node).parse().unwrap() };
        let silent = || ClientError::Failed("no response".into());
        let answers =
            |leads: [Option<bool>; 3]| Vec::from_iter((1..).map(member).zip(leads.map(|of| of.ok_or_else(silent))));
        let refused = text(WaitFor::Leader(1), "to append", &[(member(1), Err(too_old()))]);
        assert_eq!(refused, format!("for the leader of group 1 to append: {}", too_old()));
        let leader = |group, leads| text(WaitFor::Leader(group), "to append", &answers(leads));
        assert_eq!(
            leader(1, [Some(false), None, None]),
            "for the leader of group 1 to append: no node leads it, and node 2 at 127.0.0.1:7002 and node 3 at \
             127.0.0.1:7003 do not answer"
        );
        assert_eq!(leader(catalog_group(1), [Some(true); 3]), "for the leader of directory 1 to append");
        let named = Member { node: 4, address: synod::config::hosts::parse("db-4.internal:7004").unwrap() };
        assert!(
            text(WaitFor::All, "to append", &[(named, Err(silent()))])
                .ends_with("node 4 at db-4.internal:7004 does not answer")
        );
        assert_eq!(
            text(WaitFor::Node(2), "to trim its log", &answers([None; 3])[1..2]),
            "for node 2 to trim its log: node 2 at 127.0.0.1:7002 does not answer"
        );
    }
}
