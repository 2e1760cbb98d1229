//! Synced writes to raft-engine, in the event loop or on a thread of their own.

use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::mpsc::{self, Receiver, Sender};

use anyhow::{Context, Result, anyhow};
use raft::Ready;
use raft::eraftpb::{Entry, Message};
use raft_engine::{Command, Config, Engine, LogBatch, MessageExt, ReadableSize};
use rustix::event::EventfdFlags;

const FILE_MIB: u64 = 32;

struct EntryIndex;

impl MessageExt for EntryIndex {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

/// The records of many groups, and the work that must wait until they are durable.
#[derive(Default)]
pub struct Write {
    batch: LogBatch,
    must_sync: bool,
    /// Groups, with the number of a `Ready`.
    pub readies: Vec<(usize, u64)>,
    pub messages: Vec<(usize, Message)>,
}

impl Write {
    pub fn add(&mut self, group: usize, ready: &mut Ready) -> Result<()> {
        // Otherwise only the commit index has changed, which Raft does not need to persist.
        if ready.must_sync() {
            self.must_sync = true;
            self.batch.add_entries::<EntryIndex>(group as u64, ready.entries())?;
            if let Some(state) = ready.hs() {
                self.batch.put_message(group as u64, b"state".to_vec(), state)?;
            }
        }
        self.readies.push((group, ready.number()));
        self.messages.extend(ready.take_persisted_messages().into_iter().map(|message| (group, message)));
        Ok(())
    }

    pub fn compact(&mut self, group: usize, index: u64) {
        self.batch.add_command(group as u64, Command::Compact { index });
    }

    fn merge(&mut self, mut later: Self) -> Result<()> {
        self.must_sync |= later.must_sync;
        self.readies.append(&mut later.readies);
        self.messages.append(&mut later.messages);
        Ok(self.batch.merge(&mut later.batch)?)
    }

    fn persist(mut self, engine: &Engine) -> Result<Self> {
        engine.write(&mut self.batch, self.must_sync).context("cannot write to raft-engine")?;
        Ok(self)
    }
}

pub enum Disk {
    Inline(Box<Engine>),
    Thread { writes: Sender<Write>, durable: Receiver<Result<Write>>, wakeup: OwnedFd, in_flight: usize },
}

impl Disk {
    pub fn open(dir: &Path, prefill_mib: u64, thread: bool) -> Result<Self> {
        let engine = open_engine(dir, prefill_mib).context("cannot open raft-engine")?;
        if !thread {
            return Ok(Self::Inline(Box::new(engine)));
        }
        let ((writes, queue), (results, durable)) = (mpsc::channel::<Write>(), mpsc::channel());
        let wakeup = rustix::event::eventfd(0, EventfdFlags::NONBLOCK)?;
        let signal = wakeup.try_clone()?;
        std::thread::spawn(move || {
            for mut write in &queue {
                // Group commit: one sync for everything that was queued during the last one.
                let merged = queue.try_iter().try_for_each(|later| write.merge(later));
                let _ = results.send(merged.and_then(|()| write.persist(&engine)));
                rustix::io::write(&signal, &1_u64.to_ne_bytes()).expect("the counter is far from full");
            }
        });
        Ok(Self::Thread { writes, durable, wakeup, in_flight: 0 })
    }

    /// Returns `write` if it is durable already. Otherwise a later `take_durable` returns it.
    pub fn submit(&mut self, write: Write) -> Result<Option<Write>> {
        match self {
            _ if write.readies.is_empty() => Ok(None),
            Self::Inline(engine) => write.persist(engine).map(Some),
            Self::Thread { in_flight: 0, .. } if write.batch.is_empty() => Ok(Some(write)),
            Self::Thread { writes, in_flight, .. } => {
                *in_flight += write.readies.len();
                writes.send(write).map(|()| None).map_err(|_| anyhow!("the write thread has panicked"))
            }
        }
    }

    /// Becomes readable when `take_durable` has a result.
    pub fn wakeup(&self) -> Option<BorrowedFd<'_>> {
        match self {
            Self::Inline(_) => None,
            Self::Thread { wakeup, .. } => Some(wakeup.as_fd()),
        }
    }

    pub fn take_durable(&mut self) -> Result<Vec<Write>> {
        let Self::Thread { durable, wakeup, in_flight, .. } = self else { return Ok(Vec::new()) };
        // Fails if the counter is 0 already.
        let _ = rustix::io::read(wakeup, &mut [0; 8]);
        let writes: Vec<Write> = durable.try_iter().collect::<Result<_>>()?;
        *in_flight -= writes.iter().map(|write| write.readies.len()).sum::<usize>();
        Ok(writes)
    }
}

/// Opens an engine in the state of one that has run for long: its next writes overwrite recycled files, so that a sync
/// has no file system metadata to write.
fn open_engine(dir: &Path, prefill_mib: u64) -> Result<Engine> {
    let mut config = Config { dir: dir.to_string_lossy().into_owned(), ..Config::default() };
    // The payloads are random.
    config.batch_compression_threshold = ReadableSize(0);
    if prefill_mib == 0 {
        return Ok(Engine::open(config)?);
    }
    config.target_file_size = ReadableSize::mb(FILE_MIB);
    config.prefill_for_recycle = true;
    config.prefill_limit = Some(ReadableSize::mb(prefill_mib));
    let engine = Engine::open(config)?;
    // The first file is never a recycled one, so an unused group fills it.
    let mut batch = LogBatch::default();
    let incompressible = (0..FILE_MIB << 17).flat_map(|word| word.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes());
    let filler = Entry { index: 1, data: Vec::from_iter(incompressible).into(), ..Entry::default() };
    batch.add_entries::<EntryIndex>(u64::MAX, &[filler])?;
    engine.write(&mut batch, true)?;
    // raft-engine leaves the zeros in the page cache, where they would stall the first sync of each file.
    for file in dir.read_dir()? {
        File::open(file?.path())?.sync_all()?;
    }
    Ok(engine)
}
