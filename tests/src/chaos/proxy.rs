//! A fault-injecting TCP proxy between two nodes.
//!
//! Invariant: a connection that has lost or altered bytes is closed when its fault ends, if the nodes have not closed
//! it: no node has to continue on a broken stream.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use socket2::SockRef;

use super::RunError;
use crate::disk::Dice;

const POLL: Duration = Duration::from_millis(20);
const CONNECT: Duration = Duration::from_secs(1);
const CHUNK: usize = 64 << 10;

/// The fault on a link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fault {
    None,
    /// Bytes are delayed by one to two times this duration.
    Delay(Duration),
    /// Connections are closed cleanly in the middle of a frame.
    Cut,
    /// Connections are reset in the middle of a frame.
    Reset,
    /// Bytes are dropped silently.
    Swallow,
    /// One bit in each chunk is flipped.
    Corrupt,
    /// Each chunk is sent twice.
    Double,
    /// Bandwidth is throttled.
    Slow,
}

/// The proxies of all links.
pub(super) struct Proxies {
    links: Vec<Arc<Link>>,
    stop: Arc<AtomicBool>,
}

struct Link {
    address: SocketAddr,
    target: SocketAddr,
    fault: Mutex<Fault>,
    /// The number of chunks that a fault has affected.
    touched: AtomicU64,
    seed: u64,
}

/// Both ends of a connection. They are closed when both directions have ended.
struct Pair {
    ends: [TcpStream; 2],
    dead: AtomicBool,
}

impl Proxies {
    /// Starts a proxy to each of these addresses.
    pub(super) fn start(targets: &[SocketAddr], seed: u64) -> Result<Self, RunError> {
        let stop = Arc::new(AtomicBool::new(false));
        let mut links = Vec::new();
        for target in targets {
            let listen = || -> std::io::Result<(TcpListener, SocketAddr)> {
                let listener = TcpListener::bind("127.0.0.1:0")?;
                listener.set_nonblocking(true)?;
                let address = listener.local_addr()?;
                Ok((listener, address))
            };
            let (listener, address) = listen().map_err(|error| RunError::Io { what: "a relay".into(), error })?;
            let link = Link {
                address,
                target: *target,
                fault: Mutex::new(Fault::None),
                touched: AtomicU64::new(0),
                seed: seed ^ u64::from(address.port()),
            };
            let link = Arc::new(link);
            links.push(Arc::clone(&link));
            let stop = Arc::clone(&stop);
            std::thread::spawn(move || accept(&listener, &link, &stop));
        }
        Ok(Self { links, stop })
    }

    /// The listen address of a link's proxy.
    pub(super) fn address(&self, link: usize) -> SocketAddr {
        self.links[link].address
    }

    pub(super) fn len(&self) -> usize {
        self.links.len()
    }

    /// Sets the fault on a link.
    pub(super) fn set(&self, link: usize, fault: Fault) {
        *self.links[link].fault.lock().expect("no holder panics") = fault;
    }

    /// How many chunks faults have affected so far, on all links.
    pub(super) fn touched(&self) -> u64 {
        self.links.iter().map(|link| link.touched.load(Ordering::Relaxed)).sum()
    }
}

impl Drop for Proxies {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn accept(listener: &TcpListener, link: &Arc<Link>, stop: &Arc<AtomicBool>) {
    let mut number = 0;
    while !stop.load(Ordering::Relaxed) {
        match listener.accept() {
            Ok((near, _)) => {
                let Ok(far) = TcpStream::connect_timeout(&link.target, CONNECT) else { continue };
                let pair = Arc::new(Pair { ends: [near, far], dead: AtomicBool::new(false) });
                for from in 0..2 {
                    number += 1;
                    let mut dice = Dice::new(link.seed ^ number << 32);
                    let (pair, link, stop) = (Arc::clone(&pair), Arc::clone(link), Arc::clone(stop));
                    std::thread::spawn(move || {
                        // When one direction ends, for any reason, close the other too.
                        let _ = pump(&pair, from, &link, &mut dice, &stop);
                        pair.dead.store(true, Ordering::Relaxed);
                    });
                }
            }
            Err(_) => std::thread::sleep(POLL),
        }
    }
}

/// Passes bytes from one end to the other until either is gone.
fn pump(pair: &Pair, from: usize, link: &Link, dice: &mut Dice, stop: &AtomicBool) -> std::io::Result<()> {
    let (mut reader, mut writer) = (&pair.ends[from], &pair.ends[1 - from]);
    reader.set_nonblocking(false)?;
    reader.set_read_timeout(Some(POLL))?;
    // A node that does not read must not block this thread forever.
    writer.set_write_timeout(Some(CONNECT))?;
    writer.set_nodelay(true)?;
    let mut buffer = vec![0; CHUNK];
    let mut broken = false;
    while !stop.load(Ordering::Relaxed) && !pair.dead.load(Ordering::Relaxed) {
        let fault = *link.fault.lock().expect("no holder panics");
        if broken && fault == Fault::None {
            break;
        }
        let limit = if fault == Fault::Slow { 512 } else { CHUNK };
        let read = match reader.read(&mut buffer[..limit]) {
            Ok(0) => break,
            Ok(read) => read,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => continue,
            Err(error) => return Err(error),
        };
        let piece = &mut buffer[..read];
        link.touched.fetch_add(u64::from(fault != Fault::None), Ordering::Relaxed);
        match fault {
            Fault::None => writer.write_all(piece)?,
            Fault::Delay(by) => {
                std::thread::sleep(by + by.mul_f64(dice.below(1000) as f64 / 1000.0));
                writer.write_all(piece)?;
            }
            Fault::Slow => {
                std::thread::sleep(POLL);
                writer.write_all(piece)?;
            }
            Fault::Cut | Fault::Reset => {
                writer.write_all(&piece[..read / 2])?;
                if fault == Fault::Reset {
                    // Without lingering, closing resets the connection.
                    for end in &pair.ends {
                        SockRef::from(end).set_linger(Some(Duration::ZERO))?;
                    }
                    return Ok(());
                }
                break;
            }
            Fault::Swallow => broken = true,
            Fault::Corrupt => {
                piece[dice.below(read)] ^= 1 << dice.below(8);
                broken = true;
                writer.write_all(piece)?;
            }
            Fault::Double => {
                broken = true;
                writer.write_all(piece)?;
                writer.write_all(piece)?;
            }
        }
    }
    pair.ends.iter().try_for_each(|end| end.shutdown(Shutdown::Both))
}
