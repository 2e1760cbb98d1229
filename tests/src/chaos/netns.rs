//! Network namespaces: one for each node, and a hub with a bridge, where the clients are.
//!
//! Invariants: no packet leaves these namespaces; their names contain the process id, so that leftovers of a killed run
//! are found and removed; dropping [`Namespaces`] deletes them.

use std::fs::File;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::fd::AsFd;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use synod::NodeId;

use super::host::call;
use super::{NODES, RunError};

const PREFIX: &str = "synod-chaos-";
const PORT: u16 = 7400;

/// The namespaces of a run. The creating thread enters the hub, and its child threads inherit that.
pub struct Namespaces {
    names: Vec<String>,
    /// The namespace that this thread came from.
    home: File,
}

impl Namespaces {
    /// Creates the namespaces, and enters the hub.
    ///
    /// # Errors
    /// Without root, or without `ip`.
    pub fn make() -> Result<Self, RunError> {
        Self::make_for(NODES)
    }

    /// Like [`Self::make`], for any number of nodes.
    ///
    /// # Errors
    /// Without root, or without `ip`.
    pub fn make_for(nodes: u64) -> Result<Self, RunError> {
        static RUNS: AtomicU32 = AtomicU32::new(0);
        let run = RUNS.fetch_add(1, Ordering::Relaxed);
        if run == 0 {
            remove_stale()?;
        }
        let home = Path::new("/proc/thread-self/ns/net");
        let home = File::open(home).map_err(|error| RunError::Io { what: home.display().to_string(), error })?;
        let mut made = Self { names: Vec::new(), home };
        for place in 0..=nodes {
            let name = format!("{PREFIX}{}-{run}-{place}", std::process::id());
            call(&["ip", "netns", "add", &name], "")?;
            made.names.push(name);
        }
        made.wire()?;
        let hub = Path::new("/var/run/netns").join(&made.names[0]);
        let entered = File::open(&hub)
            .and_then(|hub| Ok(move_into_link_name_space(hub.as_fd(), Some(LinkNameSpaceType::Network))?));
        entered.map_err(|error| RunError::Io { what: format!("cannot enter {}", hub.display()), error })?;
        Ok(made)
    }

    /// Where a node listens.
    pub fn address(node: NodeId) -> SocketAddr {
        SocketAddr::from(([10, 231, 77, node as u8], PORT))
    }

    /// The command prefix that runs a program in a node's namespace.
    pub fn command_prefix(&self, node: NodeId) -> Vec<String> {
        ["ip", "netns", "exec", &self.names[node as usize]].map(String::from).to_vec()
    }

    /// Gives a node the address that node `as_node` would have, instead of its own.
    ///
    /// # Errors
    /// If `ip` fails.
    pub fn readdress(&self, node: NodeId, as_node: NodeId) -> Result<(), RunError> {
        let (there, address) = (&self.names[node as usize], format!("{}/24", Self::address(as_node).ip()));
        call(&["ip", "-n", there, "address", "flush", "dev", "eth0"], "")?;
        call(&["ip", "-n", there, "address", "add", &address, "dev", "eth0"], "").map(drop)
    }

    /// Replaces a node's nftables rules: it drops the incoming packets that match `rules`.
    pub(super) fn drop_at(&self, node: NodeId, rules: &[String]) -> Result<(), RunError> {
        let rules: String = rules.iter().map(|rule| format!("    {rule} counter drop\n")).collect();
        let hook = "type filter hook input priority 0; policy accept;";
        let text = format!("flush ruleset\ntable inet chaos {{\n  chain input {{\n    {hook}\n{rules}  }}\n}}\n");
        call(&["ip", "netns", "exec", &self.names[node as usize], "nft", "-f", "-"], &text)?;
        Ok(())
    }

    /// How many packets a node has dropped under its current rules.
    pub(super) fn dropped_at(&self, node: NodeId) -> Result<u64, RunError> {
        let rules = call(&["ip", "netns", "exec", &self.names[node as usize], "nft", "list", "ruleset"], "")?;
        let counts = rules.split("counter packets ").skip(1);
        Ok(counts.filter_map(|rest| rest.split_whitespace().next()?.parse::<u64>().ok()).sum())
    }

    fn wire(&self) -> Result<(), RunError> {
        let hub = &self.names[0];
        call(&["ip", "-n", hub, "link", "set", "lo", "up"], "")?;
        call(&["ip", "-n", hub, "link", "add", "hub", "type", "bridge"], "")?;
        call(&["ip", "-n", hub, "address", "add", "10.231.77.254/24", "dev", "hub"], "")?;
        call(&["ip", "-n", hub, "link", "set", "hub", "up"], "")?;
        for node in 1..self.names.len() as u64 {
            let (there, port) = (&self.names[node as usize], format!("to-{node}"));
            let address = format!("{}/24", Self::address(node).ip());
            let pair = ["link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", there];
            call(&[&["ip", "-n", hub], &pair[..]].concat(), "")?;
            call(&["ip", "-n", hub, "link", "set", &port, "master", "hub", "up"], "")?;
            call(&["ip", "-n", there, "link", "set", "lo", "up"], "")?;
            call(&["ip", "-n", there, "address", "add", &address, "dev", "eth0"], "")?;
            call(&["ip", "-n", there, "link", "set", "eth0", "up"], "")?;
        }
        Ok(())
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        if let Err(error) = move_into_link_name_space(self.home.as_fd(), Some(LinkNameSpaceType::Network)) {
            eprintln!("chaos: cannot leave the namespace of this run: {error}");
        }
        for name in &self.names {
            if let Err(cause) = call(&["ip", "netns", "delete", name], "") {
                eprintln!("chaos: {cause}");
            }
        }
    }
}

/// Removes what killed runs left behind.
fn remove_stale() -> Result<(), RunError> {
    let list = call(&["ip", "netns", "list"], "")?;
    for name in list.lines().filter_map(|line| line.split_whitespace().next()) {
        let Some((pid, _)) = name.strip_prefix(PREFIX).and_then(|rest| rest.split_once('-')) else { continue };
        if !Path::new("/proc").join(pid).exists() {
            call(&["ip", "netns", "delete", name], "")?;
        }
    }
    Ok(())
}
