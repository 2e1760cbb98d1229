//! A replicated key-value database on tokio and redb: 16 groups, and writes and linearizable reads at any node.
//!
//! ```sh
//! synod local --nodes 3 --groups 16 --dir demo     # creates a cluster; stop it with Ctrl-C
//! for n in 1 2 3; do cargo run -p synod --example database -- demo/node-$n.toml 127.0.0.1:500$n & done
//! echo 'set color blue' | nc -q1 127.0.0.1 5001    # returns the old value
//! echo 'get color' | nc -q1 127.0.0.1 5002
//! ```

use std::io::{self, BufRead, BufReader, Read, Write};
use std::{path::Path, sync::Arc, time::Duration};

use redb::{Database, ReadTransaction, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction};
use synod::{Checkpoint, CommittedBatch, Config, Consistency, Handle, MachineError, Node, Options, StateMachine};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

type Result<T> = std::result::Result<T, MachineError>;
const VALUES: TableDefinition<&str, &str> = TableDefinition::new("values");
const APPLIED: TableDefinition<(), u64> = TableDefinition::new("applied");
const UID: TableDefinition<(), u128> = TableDefinition::new("uid");
const TIMEOUT: Duration = Duration::from_secs(30);

/// One group's state machine: a redb file with the group's keys, the index of the last entry applied to it, and the
/// group's uid.
struct Keys(Database, u64, Option<u128>);

impl Keys {
    fn open(path: &Path) -> Result<Self> {
        let database = Database::create(path)?;
        let write = database.begin_write()?;
        let applied = write.open_table(APPLIED)?.get(())?.map_or(0, |index| index.value());
        let uid = write.open_table(UID)?.get(())?.map(|uid| uid.value());
        write.open_table(VALUES)?;
        write.commit()?;
        Ok(Self(database, applied, uid))
    }

    /// Commits the applied index atomically with the entries' effects, so that a restart resumes at the right entry.
    fn commit(&mut self, write: WriteTransaction, index: u64) -> Result<()> {
        write.open_table(APPLIED)?.insert((), index)?;
        write.commit()?;
        self.1 = index;
        Ok(())
    }

    fn get(&self, key: &str) -> Result<String> {
        Ok(self.0.begin_read()?.open_table(VALUES)?.get(key)?.map(|value| value.value().into()).unwrap_or_default())
    }
}

impl StateMachine for Keys {
    fn durable_index(&self) -> u64 {
        self.1
    }

    fn stored_uid(&self) -> Option<u128> {
        self.2
    }

    fn store_uid(&mut self, uid: u128) -> Result<()> {
        let write = self.0.begin_write()?;
        write.open_table(UID)?.insert((), uid)?;
        self.2 = Some(uid);
        Ok(write.commit()?)
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<()> {
        self.apply_batches(&[*batch])
    }

    fn apply_batches(&mut self, batches: &[CommittedBatch<'_>]) -> Result<()> {
        let (write, mut last) = (self.0.begin_write()?, self.1);
        let mut values = write.open_table(VALUES)?;
        for (batch, (index, entry)) in batches.iter().flat_map(|batch| batch.iter().map(move |entry| (batch, entry))) {
            // Every node skips an invalid entry. Returning an error would stop the node.
            if let Some((key, value)) = str::from_utf8(entry).ok().and_then(|text| text.split_once(' ')) {
                let old = values.insert(key, value)?;
                batch.answer(index, || old.map(|old| old.value().into()).unwrap_or_default());
            }
            last = index;
        }
        drop(values);
        self.commit(write, last)
    }

    fn takes_checkpoints(&self) -> bool {
        true
    }

    fn checkpoints_on_demand(&self) -> bool {
        true
    }

    fn checkpoint(&mut self) -> Result<Box<dyn Checkpoint>> {
        Ok(Box::new(Snapshot(self.0.begin_read()?)))
    }

    fn restore(&mut self, index: u64, input: &mut dyn Read) -> Result<()> {
        let write = self.0.begin_write()?;
        write.delete_table(VALUES)?;
        let mut values = write.open_table(VALUES)?;
        for line in BufReader::new(input).split(b'\n') {
            let line = String::from_utf8(line?)?;
            let (key, value) = line.split_once(' ').ok_or("a line without a value")?;
            values.insert(key, value)?;
        }
        drop(values);
        self.commit(write, index)
    }
}

struct Snapshot(ReadTransaction);

impl Checkpoint for Snapshot {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        for pair in self.0.open_table(VALUES).map_err(io::Error::other)?.iter().map_err(io::Error::other)? {
            let (key, value) = pair.map_err(io::Error::other)?;
            writeln!(out, "{} {}", key.value(), value.value())?;
        }
        Ok(())
    }
}

async fn execute(log: &Handle, groups: u64, line: &str) -> Result<String> {
    let group = |key: &str| 1 + u64::from(crc32c::crc32c(key.as_bytes())) % groups;
    match line.splitn(3, ' ').collect::<Vec<_>>()[..] {
        ["set", key, value] => {
            let executed = log.submit(group(key), format!("{key} {value}").as_bytes(), TIMEOUT).await?;
            Ok(String::from_utf8(executed.answer.unwrap_or_default())?)
        }
        ["get", key] => {
            let owned = key.to_owned();
            log.query(group(key), Consistency::Linearizable, TIMEOUT, move |keys: &Keys| keys.get(&owned)).await?
        }
        _ => Err("expected `set KEY VALUE` or `get KEY`".into()),
    }
}

async fn serve_client(log: Handle, groups: u64, mut client: TcpStream) -> io::Result<()> {
    let (input, mut output) = client.split();
    let mut lines = tokio::io::BufReader::new(input).lines();
    while let Some(line) = lines.next_line().await? {
        let reply = execute(&log, groups, &line)
            .await
            .map_or_else(|error| format!("error {error}"), |value| format!("ok {value}"));
        output.write_all(format!("{reply}\n").as_bytes()).await?;
    }
    Ok(())
}

/// Runs a node and serves its clients until `stop` completes.
pub async fn serve(config: Config, clients: TcpListener, stop: impl Future) -> Result<()> {
    let (dir, groups) = (config.dir.clone(), config.groups);
    let machine = move |group| Ok(Some(Box::new(Keys::open(&dir.join(format!("keys-{group}.redb")))?) as _));
    let node =
        Node::start(config, Options { machines: Some(Arc::new(machine)), apply_threads: 4, ..Options::default() })?;
    let log = node.handle();
    let accepting = tokio::spawn(async move {
        while let Ok((client, _)) = clients.accept().await {
            tokio::spawn(serve_client(log.clone(), groups, client));
        }
    });
    stop.await;
    accepting.abort();
    node.shutdown_async().await;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let [_, config, address] = &Vec::from_iter(std::env::args())[..] else {
        return Err("usage: NODE.toml ADDRESS".into());
    };
    serve(Config::read(config.as_ref())?, TcpListener::bind(address).await?, tokio::signal::ctrl_c()).await
}
