//! A TCP proxy in front of a node that can stall or slow down its connections without losing bytes.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

/// A limited link makes up for sleeps that end this much too late.
const SLACK: Duration = Duration::from_millis(20);

/// Blocks threads while it is closed.
#[derive(Debug, Default)]
struct Gate {
    is_closed: Mutex<bool>,
    opened: Condvar,
}

impl Gate {
    fn set_closed(&self, is_closed: bool) {
        *self.is_closed.lock().unwrap() = is_closed;
        self.opened.notify_all();
    }

    fn pass(&self) {
        drop(self.opened.wait_while(self.is_closed.lock().unwrap(), |is_closed| *is_closed).unwrap());
    }
}

/// The proxy. Its threads end with their connections, or with the process.
#[derive(Debug)]
pub struct Relay {
    address: SocketAddr,
    still: Arc<Gate>,
    uplink: Arc<Uplink>,
}

/// The direction towards the node, which all connections share.
#[derive(Debug, Default)]
struct Uplink {
    bytes: AtomicU64,
    held: Gate,
    /// The bytes per second, and when the link is free again.
    limit: Mutex<Option<(u32, Instant)>>,
}

impl Uplink {
    fn carry(&self, bytes: usize) {
        self.bytes.fetch_add(bytes as u64, Ordering::SeqCst);
        self.held.pass();
        let arrival = self.limit.lock().unwrap().as_mut().map(|(rate, free_at)| {
            *free_at = (Instant::now() - SLACK).max(*free_at) + Duration::from_secs(bytes as u64) / *rate;
            *free_at
        });
        std::thread::sleep(arrival.map_or(Duration::ZERO, |at| at.saturating_duration_since(Instant::now())));
    }
}

impl Relay {
    /// Listens on `address` and forwards connections to `target`.
    ///
    /// # Panics
    /// If the address cannot be bound.
    pub fn start(address: SocketAddr, target: SocketAddr) -> Self {
        let listener = TcpListener::bind(address).unwrap_or_else(|error| panic!("a relay at {address}: {error}"));
        let address = listener.local_addr().expect("it is bound");
        let still = Arc::<Gate>::default();
        let uplink = Arc::<Uplink>::default();
        let (stands, shared) = (Arc::clone(&still), Arc::clone(&uplink));
        std::thread::spawn(move || {
            for near in listener.incoming().flatten() {
                let Ok(far) = TcpStream::connect(target) else { continue };
                let ends = Arc::new([near, far]);
                for from in 0..2 {
                    let (ends, stands) = (Arc::clone(&ends), Arc::clone(&stands));
                    let link = if from == 0 { Arc::clone(&shared) } else { Arc::default() };
                    std::thread::spawn(move || {
                        // When one direction ends, for any reason, close the other too.
                        let _ = pump(&ends[from], &ends[1 - from], &stands, &link);
                        ends.iter().for_each(|end| drop(end.shutdown(Shutdown::Both)));
                    });
                }
            }
        });
        Self { address, still, uplink }
    }

    /// The listen address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Limits the throughput towards the node.
    pub fn limit(&self, bytes_per_second: u32) {
        *self.uplink.limit.lock().unwrap() = Some((bytes_per_second, Instant::now()));
    }

    /// The bytes that were sent towards the node.
    pub fn bytes_sent(&self) -> u64 {
        self.uplink.bytes.load(Ordering::SeqCst)
    }

    /// Holds or releases the bytes towards the node. The first of them count as sent, and responses still pass.
    pub fn hold_requests(&self, is_held: bool) {
        self.uplink.held.set_closed(is_held);
    }

    /// Stalls or resumes all connections.
    pub fn stand_still(&self, still: bool) {
        self.still.set_closed(still);
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        // Stalled threads would not notice the end of their connections.
        self.stand_still(false);
        self.hold_requests(false);
    }
}

fn pump(mut from: &TcpStream, mut to: &TcpStream, still: &Gate, link: &Uplink) -> std::io::Result<()> {
    to.set_nodelay(true)?;
    let mut buffer = vec![0; 64 << 10];
    loop {
        let read = from.read(&mut buffer);
        // A stall also holds back the end of a connection.
        still.pass();
        match read {
            Ok(0) => return Ok(()),
            Ok(read) => {
                link.carry(read);
                to.write_all(&buffer[..read])?;
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}
