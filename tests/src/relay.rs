//! A TCP proxy in front of a node that can stall its connections without losing bytes.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The poll interval during a stall.
const POLL: Duration = Duration::from_millis(2);

/// The proxy. Its threads end with their connections, or with the process.
#[derive(Debug)]
pub struct Relay {
    address: SocketAddr,
    still: Arc<AtomicBool>,
}

impl Relay {
    /// Listens on `address` and forwards connections to `target`.
    ///
    /// # Panics
    /// If the address cannot be bound.
    pub fn start(address: SocketAddr, target: SocketAddr) -> Self {
        let listener = TcpListener::bind(address).unwrap_or_else(|error| panic!("a relay at {address}: {error}"));
        let address = listener.local_addr().expect("it is bound");
        let still = Arc::<AtomicBool>::default();
        let stands = Arc::clone(&still);
        std::thread::spawn(move || {
            for near in listener.incoming().flatten() {
                let Ok(far) = TcpStream::connect(target) else { continue };
                let ends = Arc::new([near, far]);
                for from in 0..2 {
                    let (ends, stands) = (Arc::clone(&ends), Arc::clone(&stands));
                    std::thread::spawn(move || {
                        // When one direction ends, for any reason, close the other too.
                        let _ = pump(&ends[from], &ends[1 - from], &stands);
                        ends.iter().for_each(|end| drop(end.shutdown(Shutdown::Both)));
                    });
                }
            }
        });
        Self { address, still }
    }

    /// The listen address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Stalls or resumes all connections.
    pub fn stand_still(&self, still: bool) {
        self.still.store(still, Ordering::SeqCst);
    }
}

fn pump(mut from: &TcpStream, mut to: &TcpStream, still: &AtomicBool) -> std::io::Result<()> {
    from.set_read_timeout(Some(POLL))?;
    to.set_nodelay(true)?;
    let mut buffer = vec![0; 64 << 10];
    loop {
        if still.load(Ordering::SeqCst) {
            std::thread::sleep(POLL);
            continue;
        }
        match from.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(read) => {
                while still.load(Ordering::SeqCst) {
                    std::thread::sleep(POLL);
                }
                to.write_all(&buffer[..read])?;
            }
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
            Err(error) => return Err(error),
        }
    }
}
