//! The Rust programs in the user docs of release b6ea905, word for word.

/// README.md
mod readme {
    use std::{error::Error, sync::Arc, time::Duration};
    use synod::{CommittedBatch, Consistency::Linearizable, MachineError, Options, StateMachine, testing::TestCluster};

    struct Counter(usize);

    impl StateMachine for Counter {
        fn durable_index(&self) -> u64 {
            0 // The last index that you have saved to disk. Later entries are kept, and replayed at a restart.
        }

        fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
            self.0 += batch.entries.len();
            Ok(())
        }
    }

    fn main() -> Result<(), Box<dyn Error>> {
        // Three nodes in this process, with their logs in memory. Each has a counter for its one group.
        let cluster = TestCluster::start(3, |_config| Options {
            machines: Some(Arc::new(|_group| Ok(Some(Box::new(Counter(0)))))),
            ..Options::default()
        })?;
        let (group, timeout) = (1, Duration::from_secs(60));

        cluster.handle(1).submit(group, b"hello", timeout).wait()?; // or .await
        let count = cluster.handle(3).query(group, Linearizable, timeout, |counter: &Counter| counter.0).wait()?;
        println!("node 3 counts {count}");
        Ok(())
    }
}

/// docs/client.md
mod client_1 {
    use futures_util::StreamExt;
    use synod::Consistency;
    use synod::client::{AsyncClient, Connector};

    async fn run() -> Result<(), Box<dyn std::error::Error>> {
        let client = AsyncClient::new(Connector::read("cluster.toml".as_ref())?)?;

        let executed = client.submit(1, b"hello").await?;
        println!("index {}, answer {:?}", executed.committed.first_index, executed.answer);

        let read = client.read(1, 1, Consistency::Linearizable).await?;
        println!("{} entries", read.entries.len());

        let mut tail = client.subscribe(1, executed.committed.first_index + 1);
        while let Some(read) = tail.next().await {
            read?.entries.iter().for_each(|entry| println!("{} bytes", entry.len()));
        }
        Ok(())
    }
}

/// docs/client.md
mod client_2 {
    use synod::Entries;
    use synod::client::{Connector, ErrorKind};

    fn run() -> Result<(), Box<dyn std::error::Error>> {
        let mut client = Connector::read("cluster.toml".as_ref())?.client();
        match client.create_group(9, 0) {
            Err(error) if error.kind() != ErrorKind::Exists => return Err(error.into()),
            _ => {}
        }
        let session = client.open_session(9)?;
        client.append(9, session, 1, &Entries::one(b"hello")?)?;
        client.close_session(9, session)?;
        Ok(())
    }
}

/// docs/embedding.md
mod embedding_1 {
    use std::time::Duration;
    use synod::{GroupError, GroupId, Handle};

    async fn open_table(node: &Handle, table: GroupId) -> Result<(), GroupError> {
        loop {
            match node.create_group(table, Duration::from_secs(10)).await {
                Ok(_) | Err(GroupError::Exists(_)) => return Ok(()), // ready for `submit`
                Err(GroupError::Unknown) => continue,                // a leader has failed during the call
                Err(error) => return Err(error),
            }
        }
    }
}

/// docs/embedding.md
mod embedding_2 {
    use std::time::Duration;
    use synod::{Handle, SubmitError};

    async fn write(log: &Handle, entry: &[u8]) -> Result<Vec<u8>, String> {
        match log.submit(1, entry, Duration::from_secs(10)).await {
            Ok(executed) => Ok(executed.answer.unwrap_or_default()), // the response from `apply`
            Err(SubmitError::Unknown) => Err("the time is up: it may take effect, once".into()),
            Err(SubmitError::AnswerLost(_)) => Err("it is committed, but the response is lost".into()),
            Err(error) => Err(format!("it takes no effect: {error}")),
        }
    }
}

/// docs/embedding.md
mod embedding_3 {
    use std::{io::Read, sync::Arc};
    use synod::{Checkpoint, CommittedBatch, MachineError, Options, StateMachine};

    #[derive(Default)]
    struct Sum(u64);

    impl StateMachine for Sum {
        /// The state is in memory: a restart restores the newest checkpoint and replays the later entries.
        fn durable_index(&self) -> u64 {
            0
        }

        fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
            for (index, entry) in batch.iter() {
                // An entry that is not a number adds 0, on every replica.
                let number = std::str::from_utf8(entry).ok().and_then(|text| text.parse().ok());
                self.0 = self.0.wrapping_add(number.unwrap_or(0));
                batch.answer(index, || self.0.to_string().into_bytes());
            }
            Ok(())
        }

        fn takes_checkpoints(&self) -> bool {
            true
        }

        fn checkpoint(&mut self) -> Result<Box<dyn Checkpoint>, MachineError> {
            Ok(Box::new(self.0.to_le_bytes().to_vec()))
        }

        fn restore(&mut self, _index: u64, input: &mut dyn Read) -> Result<(), MachineError> {
            let mut bytes = [0; 8];
            input.read_exact(&mut bytes)?;
            self.0 = u64::from_le_bytes(bytes);
            Ok(())
        }
    }

    /// For `Node::start`: one state machine per group.
    fn options() -> Options {
        Options { machines: Some(Arc::new(|_group| Ok(Some(Box::new(Sum::default()))))), ..Options::default() }
    }
}

/// docs/embedding.md
mod embedding_4 {
    use std::time::Duration;
    use synod::{Consistency, Handle};

    async fn get(node: &Handle, key: &[u8]) -> Result<Vec<u8>, synod::Error> {
        node.query_bytes(1, Consistency::Linearizable, Duration::from_secs(10), key).await
    }
}

/// docs/testing.md
mod testing_1 {
    use std::time::Duration;
    use synod::Options;
    use synod::testing::TestCluster;

    fn main() -> Result<(), Box<dyn std::error::Error>> {
        let timeout = Duration::from_secs(60);
        let mut cluster = TestCluster::start(3, |config| {
            config.groups = 4;
            Options::default() // with your `machines`
        })?;
        cluster.handle(1).submit(1, b"hello", timeout).wait()?;

        let leader = cluster.wait_leader(1, timeout).ok_or("no leader")?;
        cluster.kill(leader);
        let written = cluster.handle(leader % 3 + 1).submit(1, b"world", timeout).wait()?;
        assert_eq!(written.committed.first_index, 2);

        cluster.restart(leader)?;
        let read = cluster.handle(leader).read(1, 2, timeout).wait()?;
        assert!(read.entries.iter().eq([b"world"]));
        Ok(())
    }
}

/// docs/testing.md
mod testing_2 {
    use std::io::Read;
    use synod::testing::{Disk, File, Simulator};
    use synod::{Checkpoint, CommittedBatch, MachineError, StateMachine};

    struct Sum {
        file: File,
        sum: u64,
        synced: u64,
    }

    impl Sum {
        fn open(disk: &Disk) -> Result<Self, MachineError> {
            let (file, mut bytes) = (disk.open("sum"), [0; 16]);
            if !file.is_empty() {
                file.sync()?; // a process that was killed may have left unsynced writes
                file.read_at(0, &mut bytes)?;
            }
            let (sum, index) = (bytes[..8].try_into()?, bytes[8..].try_into()?);
            Ok(Self { file, sum: u64::from_le_bytes(sum), synced: u64::from_le_bytes(index) })
        }

        /// The sum and its index share a sector, so they reach the disk together.
        fn store(&mut self, index: u64, sync: bool) -> Result<(), MachineError> {
            self.file.write_at(0, &[self.sum.to_le_bytes(), index.to_le_bytes()].concat())?;
            if sync {
                self.file.sync()?;
                self.synced = index;
            }
            Ok(())
        }
    }

    impl StateMachine for Sum {
        fn durable_index(&self) -> u64 {
            self.synced
        }

        fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
            self.sum += batch.iter().map(|(_, entry)| u64::from(entry[0])).sum::<u64>();
            let index = batch.first_index + batch.entries.len() as u64 - 1;
            self.store(index, index >= self.synced + 10)
        }

        fn takes_checkpoints(&self) -> bool {
            true
        }

        fn checkpoint(&mut self) -> Result<Box<dyn Checkpoint>, MachineError> {
            Ok(Box::new(self.sum.to_le_bytes().to_vec()))
        }

        fn restore(&mut self, index: u64, input: &mut dyn Read) -> Result<(), MachineError> {
            let mut bytes = [0; 8];
            input.read_exact(&mut bytes)?;
            self.sum = u64::from_le_bytes(bytes);
            self.store(index, true)
        }
    }

    fn main() {
        let simulator = Simulator::new(Sum::open, |machine| machine.sum, |random| vec![random.below(100) as u8]);
        let report = simulator.run(0..5).unwrap();
        assert!(report.restores > 0, "{report:?}");
    }
}

/// docs/writers.md
mod writers {
    use futures_util::TryStreamExt;
    use synod::client::AsyncClient;

    async fn become_primary(client: &AsyncClient, mut next: u64) -> Result<(), Box<dyn std::error::Error>> {
        // From here on, the old primary can append nothing.
        let mut writer = client.open_log(1).exclusive_writer().await?;

        // Replay its entries, from your last snapshot to the log's end.
        let mut tail = client.subscribe(1, next);
        while next.max(1) < writer.opened_at().next_index {
            let read = tail.try_next().await?.ok_or("the log has ended")?;
            next = read.first_index + read.entries.len() as u64;
        }

        writer.append(b"update").await?; // only queues the entry
        let commit = writer.append(b"commit").await?;
        let index = commit.await?; // both entries are durable

        // Once your snapshot covers them:
        writer.truncate(index + 1).await?;
        Ok(())
    }
}

/// The crate's front page.
mod front_page_1 {
    use std::{sync::Arc, time::Duration};
    use synod::{CommittedBatch, Config, Consistency, MachineError, Node, Options, StateMachine};

    struct Counter(usize);

    impl StateMachine for Counter {
        fn durable_index(&self) -> u64 {
            0 // The state is in memory, so a restart replays the log.
        }

        fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
            self.0 += batch.entries.len();
            Ok(())
        }
    }

    fn main() -> Result<(), synod::Error> {
        let config = Config::read("node-1.toml".as_ref())?; // `Node::init(&config)?` once, for a new node
        let mut options = Options::default();
        options.machines = Some(Arc::new(|_group| Ok(Some(Box::new(Counter(0))))));
        let node = Node::start(config, options)?;

        let (handle, timeout) = (node.handle(), Duration::from_secs(10));
        handle.submit(1, b"tick", timeout).wait()?; // or .await, on any executor
        let ticks = handle.query(1, Consistency::Linearizable, timeout, |of: &Counter| of.0).wait()?;
        println!("{ticks} ticks");
        Ok(())
    }
}

/// The crate's front page.
mod front_page_2 {
    fn redo(_: &[u8]) {}
    async fn take_over(handle: &synod::Handle) -> Result<(), synod::Error> {
        let mut writer = handle.open_log(1).exclusive_writer().await?; // Earlier writers can append no more.
        let mut index = writer.opened_at().first_index;
        while index < writer.opened_at().next_index {
            let read = handle.read(1, index, std::time::Duration::from_secs(10)).await?;
            read.entries.iter().for_each(redo);
            index += read.entries.len() as u64;
        }
        writer.append(b"begin").await?; // Appends are pipelined.
        let commit = writer.append(b"commit").await?;
        println!("durable up to index {}", commit.await?);
        Ok(())
    }
}
