//! OmniPaxos over the bare WAL: one thread, and one sync per turn of its event loop for all groups.
//!
//! OmniPaxos takes a write for durable once the storage call returns. The storage here only buffers, so the loop keeps
//! the contract: it syncs before it receives again, and a follower syncs before it sends.

mod storage;

use std::convert::Infallible;
use std::process::ExitCode;

use anyhow::{Result, bail};
use bytes::Bytes;
use harness::net::{self, Links};
use harness::{LEADER, Machine, NODES, Replica, Wal};
use omnipaxos::messages::Message;
use omnipaxos::messages::sequence_paxos::{PaxosMessage, PaxosMsg};
use omnipaxos::storage::NoSnapshot;
use omnipaxos::util::LogEntry;
use omnipaxos::{ClusterConfig, CompactionErr, OmniPaxos, ServerConfig};
use serde::{Deserialize, Serialize};

use crate::storage::{Records, Store};

/// The leader trims a group's log whenever it has grown by this many entries.
const TRIM_ENTRIES: usize = 4096;

#[derive(clap::Args)]
struct Settings {}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Entry(Bytes);

impl omnipaxos::storage::Entry for Entry {
    type Snapshot = NoSnapshot;
}

struct Group {
    paxos: OmniPaxos<Entry, Store>,
    applied: usize,
}

impl Group {
    fn apply(&mut self, group: usize, machine: &mut Machine) -> Result<()> {
        if self.paxos.get_decided_idx() == self.applied {
            return Ok(());
        }
        let Some(entries) = self.paxos.read_decided_suffix(self.applied) else {
            bail!("group {group} cannot read its decided entries");
        };
        let previous = self.applied;
        self.applied += entries.len();
        // The machine notices if another kind of entry stands for a decided one.
        let decided = |entry| if let LogEntry::Decided(Entry(bytes)) = entry { Some(bytes) } else { None };
        machine.apply(group, entries.into_iter().filter_map(decided))?;
        if machine.is_loaded() && previous / TRIM_ENTRIES < self.applied / TRIM_ENTRIES {
            // The slower follower lacks the batch that was just decided. With batches above `TRIM_ENTRIES`, the first
            // trim is therefore always refused, and the log would grow without end.
            if let Err(CompactionErr::NotAllDecided(everywhere)) = self.paxos.trim(Some(self.applied - TRIM_ENTRIES)) {
                let _ = self.paxos.trim(Some(everywhere));
            }
        }
        Ok(())
    }
}

fn run(replica: Replica, _: Settings) -> Result<Infallible> {
    let (mut wal, records) = (Wal::create(&replica.dir())?, Records::default());
    let mut groups = Vec::new();
    for group in 0..replica.groups() {
        let cluster = ClusterConfig { configuration_id: 1, nodes: NODES.into(), flexible_quorum: None };
        let server = ServerConfig { pid: replica.id, buffer_size: 16, ..ServerConfig::default() };
        let mut paxos = cluster.build_for_server(server, Store::new(group, records.clone()))?;
        if replica.leads() {
            paxos.try_become_leader();
        }
        groups.push(Group { paxos, applied: 0 });
    }
    let (mut machine, mut links) = (replica.machine(), Links::new(replica.connect()?));
    let mut touched: Vec<usize> = (0..groups.len()).collect();
    let mut messages = Vec::new();
    loop {
        let leads = |group: &Group| group.paxos.get_current_leader() == Some((LEADER, true));
        if replica.leads() && !machine.is_loaded() && groups.iter().all(leads) {
            machine.start_load();
        }
        for (group, entries) in machine.take_due() {
            // Unlike `append`, this message takes a whole batch, and needs no timer to flush one.
            let msg = PaxosMsg::ProposalForward(entries.into_iter().map(Entry).collect());
            groups[group].paxos.handle_incoming(Message::SequencePaxos(PaxosMessage { from: LEADER, to: LEADER, msg }));
            touched.push(group);
        }
        for group in touched.drain(..) {
            groups[group].paxos.take_outgoing_messages(&mut messages);
            for message in messages.drain(..) {
                links.queue(message.get_receiver(), group, |output| net::encode(output, &message));
            }
        }
        // An established leader writes while its followers do.
        if machine.is_loaded() {
            links.flush()?;
        }
        records.sync(&mut wal)?;
        links.flush()?;
        links.poll(machine.wakeup(), machine.idle_time(), |group, body| {
            groups[group].paxos.handle_incoming(net::decode(body)?);
            touched.push(group);
            // After each message, since the next one may trim the log.
            groups[group].apply(group, &mut machine)
        })?;
    }
}

fn main() -> ExitCode {
    harness::main(run)
}
