//! The items of `synod-kv` that the user docs of release b6ea905 name, or that its examples use. Nothing here runs.
//!
//! This file is frozen: if it fails to compile, restore the item.

#![expect(dead_code, reason = "the code is only compiled")]

use std::error::Error;
use std::net::SocketAddr;
use std::time::Duration;

use synod::{Handle, StateMachine};
use synod_kv::{LockClient, Machine, Reply, Server, Settings};

fn machine() -> Box<dyn StateMachine> {
    let _ = Machine::entry;
    Box::new(Machine::new(1 << 30))
}

fn bank(handle: Handle, listen: SocketAddr) -> Result<bool, Box<dyn Error>> {
    let nodes = [(1, listen)].into();
    let settings = Settings { listen, nodes, groups: 4, forwards: true, clients_max: 100, threads: None };
    let server = Server::start(handle, settings)?;
    let (reply, version) = server.read(&[b"get", b"account"])?;
    let replies = server.execute(&[&[b"del", b"account"]], &[(b"account", version)])?;
    Ok(matches!(reply, Reply::Bytes(_)) && replies.is_some())
}

fn fenced_file(address: SocketAddr, time: Duration) -> Result<Option<u64>, Box<dyn Error>> {
    Ok(LockClient::new(&[address])?.lock("notes", time, time)?.map(|held| held.token()))
}
