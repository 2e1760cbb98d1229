//! Transfers money between accounts in different groups, from several threads at once. The total never changes.
//!
//! ```sh
//! cargo run --release -p synod-kv --example bank
//! ```

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Instant;

use synod::config::Member;
use synod::{Config, Node, Options, StateMachine};
use synod_kv::{Machine, Reply, Server, Settings};

const GROUPS: u64 = 4;
const ACCOUNTS: usize = 10;
const CLIENTS: usize = 4;
const TRANSFERS: usize = 500;

fn balance(reply: &Reply) -> Result<i64, Box<dyn Error>> {
    match reply {
        Reply::Bytes(text) => Ok(std::str::from_utf8(text)?.parse()?),
        other => Err(format!("no balance: {other:?}").into()),
    }
}

/// Transfers `amount` if the balance covers it. Returns whether it did.
fn transfer(server: &Server, from: &str, to: &str, amount: i64) -> Result<bool, Box<dyn Error>> {
    loop {
        // The account must still have this version when the money moves.
        let (there, version) = server.read(&[b"get", from.as_bytes()])?;
        if balance(&there)? < amount {
            return Ok(false);
        }
        let amount = amount.to_string();
        let moves: [&[&[u8]]; 2] =
            [&[b"decrby", from.as_bytes(), amount.as_bytes()], &[b"incrby", to.as_bytes(), amount.as_bytes()]];
        if server.execute(&moves, &[(from.as_bytes(), version)])?.is_some() {
            return Ok(true);
        }
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let mut config =
        Config::new(7, 1, dir.path().join("node-1"), vec![Member { node: 1, address: "127.0.0.1:7301".parse()? }]);
    config.groups = GROUPS;
    config.allow_tmpfs = true; // only because this example's data is thrown away
    Node::init(&config)?;
    let machines = Arc::new(|_| Ok(Some(Box::new(Machine::new(1 << 30)) as Box<dyn StateMachine>)));
    let node = Node::start(config, Options { machines: Some(machines), ..Options::default() })?;
    let listen = "127.0.0.1:7302".parse()?;
    let nodes = BTreeMap::from([(1, listen)]);
    let settings = Settings { listen, nodes, groups: GROUPS, forwards: true, clients_max: 100, threads: None };
    let server = Server::start(node.handle(), settings)?;

    let accounts: Vec<String> = (0..ACCOUNTS).map(|number| format!("account-{number}")).collect();
    let opened: Vec<[&[u8]; 3]> = accounts.iter().map(|name| [&b"set"[..], name.as_bytes(), b"100"]).collect();
    server.execute(&opened.iter().map(|words| &words[..]).collect::<Vec<_>>(), &[])?;

    let begin = Instant::now();
    std::thread::scope(|scope| {
        for client in 0..CLIENTS {
            let (server, accounts) = (&server, &accounts);
            scope.spawn(move || {
                for round in 0..TRANSFERS {
                    let (from, to) = ((client + round) % ACCOUNTS, (client + 3 * round + 1) % ACCOUNTS);
                    if from != to
                        && let Err(error) = transfer(server, &accounts[from], &accounts[to], (round % 20) as i64)
                    {
                        eprintln!("{error}");
                    }
                }
            });
        }
    });
    println!("{} transfers in {:.1} s", CLIENTS * TRANSFERS, begin.elapsed().as_secs_f64());

    let read: Vec<[&[u8]; 2]> = accounts.iter().map(|name| [&b"get"[..], name.as_bytes()]).collect();
    let replies = server.execute(&read.iter().map(|words| &words[..]).collect::<Vec<_>>(), &[])?.unwrap_or_default();
    let balances = replies.iter().map(balance).collect::<Result<Vec<_>, _>>()?;
    println!("balances {balances:?}: {} together", balances.iter().sum::<i64>());
    drop(server);
    node.shutdown();
    Ok(())
}
