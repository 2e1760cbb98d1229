//! `--rtt`: a TCP proxy in front of a replica, which holds all bytes for half a round trip in each direction.
//!
//! It needs no privileges. TCP sees only the short hops to and from the proxy, so the result is that of a link without
//! loss or slow start, whose socket buffers have [`IN_FLIGHT_BYTES_MAX`].
//!
//! The harnesses in `bench/peers` include this file, so that all systems get the same delay.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::thread;
use std::time::{Duration, Instant};

/// Beyond this many bytes in one direction, the sender gets backpressure.
const IN_FLIGHT_BYTES_MAX: usize = 32 << 20;
const READ_BYTES: usize = 256 << 10;

/// Accepts connections until it is dropped. A connection lasts until one of its ends closes.
pub(super) struct DelayProxy {
    address: SocketAddr,
    is_stopped: Arc<AtomicBool>,
}

impl DelayProxy {
    pub(super) fn start(target: SocketAddr, round_trip: Duration) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let proxy = Self { address: listener.local_addr()?, is_stopped: Arc::default() };
        let is_stopped = Arc::clone(&proxy.is_stopped);
        thread::Builder::new().spawn(move || {
            for dialer in listener.incoming().take_while(|_| !is_stopped.load(Ordering::SeqCst)) {
                // The replica may be down. The dialer then sees its connection close, and retries.
                let _ = dialer.and_then(|dialer| {
                    let replica = TcpStream::connect(target)?;
                    forward(dialer.try_clone()?, replica.try_clone()?, round_trip / 2)?;
                    forward(replica, dialer, round_trip / 2)
                });
            }
        })?;
        Ok(proxy)
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for DelayProxy {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        // Wakes the thread that accepts.
        let _ = TcpStream::connect(self.address);
    }
}

/// Starts the two threads of one direction.
fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let ((send, chunks), (report_written, written)) = (channel(), channel::<usize>());
    thread::Builder::new().spawn(move || {
        let (mut buffer, mut in_flight) = (vec![0; READ_BYTES], 0);
        while let Ok(bytes @ 1..) = from.read(&mut buffer)
            && send.send((Instant::now() + delay, buffer[..bytes].to_vec())).is_ok()
        {
            in_flight = in_flight + bytes - written.try_iter().sum::<usize>();
            while in_flight > IN_FLIGHT_BYTES_MAX
                && let Ok(bytes) = written.recv()
            {
                in_flight -= bytes;
            }
        }
    })?;
    thread::Builder::new().spawn(move || {
        for (due, bytes) in chunks {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&bytes).is_err() {
                break;
            }
            let _ = report_written.send(bytes.len());
        }
        let _ = to.shutdown(Shutdown::Both);
    })?;
    Ok(())
}
