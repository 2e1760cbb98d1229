//! A custom log store that wraps the built-in one to count the bytes written. It could also copy, delay or fail writes.
//!
//! `cargo run -p synod --example log_store`

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use synod::config::{DiskBackend, Member, new_cluster_id};
use synod::log_store::{Disk, DiskDone, DiskError, DiskOp, LogPlace, LogStore, SegmentSource};
use synod::{Config, Node, Options};

/// The built-in file store, plus a count of the bytes written.
#[derive(Default)]
struct CountingStore {
    bytes: Arc<AtomicU64>,
}

struct CountingDisk {
    disk: Box<dyn Disk>,
    bytes: Arc<AtomicU64>,
}

impl LogStore for CountingStore {
    fn segments(&self, location: &LogPlace) -> io::Result<Box<dyn SegmentSource>> {
        DiskBackend::Uring.segments(location)
    }

    fn open(&self, location: &LogPlace, tail: Option<u64>) -> Result<Box<dyn Disk>, DiskError> {
        let disk = DiskBackend::Uring.open(location, tail)?;
        Ok(Box::new(CountingDisk { disk, bytes: Arc::clone(&self.bytes) }))
    }
}

impl Disk for CountingDisk {
    fn submit(&mut self, op: DiskOp) {
        if let DiskOp::Write { data, .. } = &op {
            self.bytes.fetch_add(data.bytes().len() as u64, Ordering::Relaxed);
        }
        self.disk.submit(op);
    }

    fn poll(&mut self, done: &mut Vec<DiskDone>) {
        self.disk.poll(done);
    }

    fn event_fd(&self) -> BorrowedFd<'_> {
        self.disk.event_fd()
    }

    fn wait(&mut self, done: &mut Vec<DiskDone>) {
        self.disk.wait(done);
    }

    fn in_flight(&self) -> usize {
        self.disk.in_flight()
    }
}

/// Runs a single-node cluster. A larger cluster differs only in `members`.
pub fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = std::env::temp_dir().join(format!("synod-example-log-store-{}", std::process::id()));
    let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    let mut config = Config::new(new_cluster_id(), 1, &dir, vec![Member { node: 1, address }]);
    config.allow_tmpfs = true; // only because this example's data is thrown away
    Node::init(&config)?;
    let store = Arc::new(CountingStore::default());
    let node = Node::start(config, Options { log_store: Some(store.clone()), ..Options::default() })?;
    let log = node.handle();
    log.wait_leader(1, Duration::from_secs(10)).ok_or("no leader")?;
    let committed = log.propose(1, b"an entry").wait()?;
    println!(
        "index {} is durable; {} bytes of log were written",
        committed.first_index,
        store.bytes.load(Ordering::Relaxed)
    );
    node.shutdown();
    Ok(std::fs::remove_dir_all(dir)?)
}
