//! A program with its own choices for rustls and rkyv. `.ci/install` builds it outside the workspace, with rustls's
//! default provider and the opposite of each of rkyv's format features.
//!
//! It runs the nodes of a stopped `synod local --dir DIR`, appends a line to group 1, and prints its lines.

use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

use rustls::crypto::CryptoProvider;
use synod::client::Client;
use synod::{Config, Node, Options};
use synod_archive::Archive;

const TIMEOUT: Duration = Duration::from_secs(60);

fn main() -> Result<(), Box<dyn Error>> {
    let dir = PathBuf::from(std::env::args_os().nth(1).ok_or("usage: host DIR")?);

    // Opening sends no request.
    assert!(Archive::open("s3://bucket").is_err_and(|error| error.to_string().contains("provider of rustls")));
    assert!(CryptoProvider::get_default().is_none(), "Synod has chosen the provider");
    // This installs the provider of rustls's features, and panics unless there is exactly one.
    #[allow(deprecated, reason = "many libraries call it")]
    drop(rustls::ClientConfig::builder());
    Archive::open("s3://bucket")?;

    let configs = (1..=3).map(|node| Config::read(&dir.join(format!("node-{node}.toml"))));
    let configs = configs.collect::<Result<Vec<_>, _>>()?;
    let mut client = Client::new(configs[0].cluster());
    let nodes = configs.into_iter().map(|config| Node::start(config, Options::default()));
    let nodes = nodes.collect::<Result<Vec<_>, _>>()?;
    nodes[0].handle().submit(1, b"from the host\n", TIMEOUT).wait()?;
    for entry in client.read(1, 1, 1, TIMEOUT)?.entries.iter() {
        print!("{}", String::from_utf8_lossy(entry));
    }
    for node in nodes {
        node.shutdown();
    }
    Ok(())
}
