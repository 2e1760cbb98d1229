//! raft-rs over raft-engine: one event loop, and one synced write per turn for all groups.
//!
//! The leader sends its appends before its own write. A follower's responses are "persisted messages", which travel
//! with the write and are sent once it is durable.

mod disk;
mod store;

use std::convert::Infallible;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use harness::net::Links;
use harness::{Machine, Replica};
use protobuf::Message as _;
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{Config, RawNode, StateRole};

use crate::disk::{Disk, Write};
use crate::store::Store;

/// The heartbeat interval. It is long, because raft-rs sends heartbeats for each group.
const TICK: Duration = Duration::from_secs(1);
/// The heartbeat interval after the load, when the followers only wait for the last commit index.
const FINAL_TICK: Duration = Duration::from_millis(20);
/// A group's log is compacted once this many entries are no longer needed.
const COMPACT_ENTRIES: u64 = 4096;

#[derive(clap::Args)]
struct Settings {
    /// Write on a thread of its own, as TiKV's store-io-pool-size does, instead of in the event loop
    #[arg(long)]
    write_thread: bool,
    /// MiB of log files that raft-engine fills with zeros beforehand
    #[arg(long, value_name = "N", default_value_t = 64)]
    prefill_mib: u16,
}

struct Node {
    groups: Vec<RawNode<Store>>,
    /// The groups that may have a `Ready`, some of them more than once.
    touched: Vec<usize>,
    machine: Machine,
    links: Links,
}

impl Node {
    fn send(&mut self, group: usize, message: &Message) {
        self.links.queue(message.to, group, |output| message.write_to_vec(output).expect("no field is required"));
    }

    /// One message with a whole batch yields one append for each follower, where `propose` yields one for each entry.
    fn propose(&mut self) -> Result<()> {
        for (group, entries) in self.machine.take_due() {
            let node = &mut self.groups[group];
            let entries = entries.into_iter().map(|data| Entry { data, ..Entry::default() }).collect();
            node.step(Message {
                msg_type: MessageType::MsgPropose,
                from: node.raft.id,
                entries,
                ..Message::default()
            })?;
            self.touched.push(group);
        }
        Ok(())
    }

    /// Sends and applies what the touched groups have ready, and adds to `write` what they must persist.
    fn advance(&mut self, write: &mut Write) -> Result<()> {
        while let Some(group) = self.touched.pop() {
            let node = &mut self.groups[group];
            if !node.has_ready() {
                continue;
            }
            let mut ready = node.ready();
            let (messages, committed) = (ready.take_messages(), ready.take_committed_entries());
            write.add(group, &mut ready)?;
            node.mut_store().append(ready.take_entries());
            node.advance_append_async(ready);
            if let Some(last) = committed.last() {
                // A new leader's first entry is empty.
                self.machine.apply(group, committed.iter().map(|entry| &entry.data).filter(|data| !data.is_empty()))?;
                node.advance_apply_to(last.index);
                let mut needed = last.index;
                if node.raft.state == StateRole::Leader {
                    needed = node.raft.prs().iter().map(|(_, peer)| peer.matched).fold(needed, u64::min);
                }
                if node.store().first() + COMPACT_ENTRIES <= needed {
                    node.mut_store().compact(needed);
                    write.compact(group, needed);
                }
            }
            messages.iter().for_each(|message| self.send(group, message));
        }
        Ok(())
    }

    fn persisted(&mut self, write: &Write) {
        for &(group, number) in &write.readies {
            self.groups[group].on_persist_ready(number);
            self.touched.push(group);
        }
        write.messages.iter().for_each(|(group, message)| self.send(*group, message));
    }
}

fn run(replica: Replica, settings: Settings) -> Result<Infallible> {
    let mut disk = Disk::open(&replica.dir(), settings.prefill_mib.into(), settings.write_thread)?;
    let config = Config {
        id: replica.id,
        heartbeat_tick: 1,
        election_tick: 30,
        max_size_per_msg: 1 << 20,
        max_inflight_msgs: 1024,
        // The next append or heartbeat carries the commit index.
        skip_bcast_commit: true,
        ..Config::default()
    };
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    let groups = (0..replica.groups()).map(|_| RawNode::new(&config, Store::default(), &logger));
    let mut node = Node {
        groups: groups.collect::<Result<_, _>>()?,
        touched: (0..replica.groups()).collect(),
        machine: replica.machine(),
        links: Links::new(replica.connect()?),
    };
    if replica.leads() {
        node.groups.iter_mut().try_for_each(RawNode::campaign)?;
    }
    let mut last_tick = Instant::now();
    loop {
        let tick = if replica.leads() && node.machine.is_finished() { FINAL_TICK } else { TICK };
        if tick <= last_tick.elapsed() {
            last_tick = Instant::now();
            node.touched.extend((0..node.groups.len()).filter(|&group| node.groups[group].tick()));
        }
        if replica.leads() && !node.machine.is_loaded() && node.groups.iter().all(|g| 0 < g.raft.raft_log.committed) {
            node.machine.start_load();
        }
        // Applying first makes room in the windows, so that the new entries join this turn's write.
        let mut write = Write::default();
        node.advance(&mut write)?;
        node.propose()?;
        node.advance(&mut write)?;
        node.links.flush()?;
        if let Some(write) = disk.submit(write)? {
            node.persisted(&write);
            node.links.flush()?;
        }

        node.touched.retain(|&group| node.groups[group].has_ready());
        let until_tick =
            if node.touched.is_empty() { tick.saturating_sub(last_tick.elapsed()) } else { Duration::ZERO };
        let timeout = node.machine.idle_time().map_or(until_tick, |idle| idle.min(until_tick));
        node.links.poll(
            [disk.wakeup(), node.machine.wakeup()].into_iter().flatten(),
            Some(timeout),
            |group, body| {
                node.touched.push(group);
                // The entries share the one copy.
                Ok(node.groups[group].step(Message::parse_from_carllerche_bytes(&Bytes::copy_from_slice(body))?)?)
            },
        )?;
        for write in disk.take_durable()? {
            node.persisted(&write);
        }
    }
}

fn main() -> ExitCode {
    harness::main(run)
}
