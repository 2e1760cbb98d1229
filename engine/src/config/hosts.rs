//! Addresses with host names, such as `db-1.internal:7000`.
//!
//! A [`Member`] holds a [`SocketAddr`], which cannot store a name. So each process interns its host names, and
//! represents each by a placeholder address in the discard-only prefix `100::/64` (RFC 6666). A placeholder is
//! meaningless to other processes. Call [`resolve`] before every connection attempt, because DNS may change. Use
//! [`show`] to display or store an address.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV6, ToSocketAddrs};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use synod_transport::net::listen::DialError;

use crate::config::Member;
use crate::platform::process::Process;
use crate::platform::threads;

/// The prefix of placeholder addresses; the low bits are the name's index in `HOSTS`.
const PLACEHOLDER_PREFIX: u128 = 0x0100_0000_0000_0000_5359_4e4f_0000_0000;
/// The minimum time that a lookup is cached: all shards dial at about the same time.
const CACHE_TTL_MIN: Duration = Duration::from_secs(1);
/// The maximum length of a host name, and of one dot-separated label.
const HOST_BYTES_MAX: usize = 253;
const LABEL_BYTES_MAX: usize = 63;

static HOSTS: Mutex<Vec<Arc<Host>>> = Mutex::new(Vec::new());

/// An interned host name.
struct Host {
    name: String,
    known: Mutex<CacheEntry>,
    /// Signalled when a lookup has ended.
    found: Condvar,
}

/// A host's DNS cache entry.
#[derive(Default)]
struct CacheEntry {
    /// The process in which a lookup is in progress.
    busy: Option<Process>,
    /// The last lookup's result and its expiry.
    last: Option<(Result<Vec<SocketAddr>, String>, Instant)>,
    /// The first address from the last successful lookup.
    at: Option<SocketAddr>,
}

/// Parses an address: `10.0.0.1:7000`, `[fd00::1]:7000` or `db-1.internal:7000`. Case-insensitive; does no DNS lookup.
///
/// # Errors
/// A one-line description of the problem.
pub fn parse(text: &str) -> Result<SocketAddr, String> {
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    let wrong = |why: &str| Err(format!("{text:?} is not a valid address: {why}"));
    let Some((host, port)) = text.rsplit_once(':') else {
        return wrong("it has no port. Write HOST:PORT");
    };
    let digits = port.bytes().all(|byte| byte.is_ascii_digit());
    let Some(port) = port.parse::<u16>().ok().filter(|port| digits && *port > 0) else {
        return wrong("after the last colon there must be a port, from 1 to 65535");
    };
    if host.contains([':', '[', ']']) {
        return wrong("an IPv6 address is written in brackets, as in [fd00::1]:7000");
    }
    let mut parts = host.strip_suffix('.').unwrap_or(host).split('.');
    let is_part = |part: &str| {
        let plain = part.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_');
        plain && (1..=LABEL_BYTES_MAX).contains(&part.len()) && !part.starts_with('-') && !part.ends_with('-')
    };
    if host.len() > HOST_BYTES_MAX || !parts.clone().all(is_part) {
        return wrong("the name of a host has letters, digits and hyphens, with dots between its parts");
    }
    // The resolver would read `10.1` as 10.0.0.1.
    if parts.next_back().is_some_and(|part| part.bytes().all(|byte| byte.is_ascii_digit())) {
        return wrong("an IPv4 address has four numbers from 0 to 255");
    }
    Ok(named(&host.to_ascii_lowercase(), port))
}

/// Interns a name and returns its placeholder address.
fn named(name: &str, port: u16) -> SocketAddr {
    let mut hosts = hosts();
    let index = hosts.iter().position(|host| host.name == name).unwrap_or_else(|| {
        hosts.push(Arc::new(Host { name: name.to_owned(), known: Mutex::default(), found: Condvar::new() }));
        hosts.len() - 1
    });
    SocketAddrV6::new(Ipv6Addr::from_bits(PLACEHOLDER_PREFIX | index as u128), port, 0, 0).into()
}

fn hosts() -> MutexGuard<'static, Vec<Arc<Host>>> {
    // Poisoning is harmless: the list is append-only.
    HOSTS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The host that a placeholder address stands for.
fn host(address: SocketAddr) -> Option<Arc<Host>> {
    let IpAddr::V6(ip) = address.ip() else { return None };
    let index = u32::try_from(ip.to_bits() ^ PLACEHOLDER_PREFIX).ok()?;
    hosts().get(index as usize).cloned()
}

/// Whether an address is a placeholder for a host name.
pub fn is_name(address: SocketAddr) -> bool {
    host(address).is_some()
}

/// Formats an address, showing the host name instead of a placeholder.
pub fn show(address: SocketAddr) -> String {
    host(address).map_or_else(|| address.to_string(), |host| format!("{}:{}", host.name, address.port()))
}

/// Whether an address is loopback. Of host names, only `localhost` and `*.localhost` count.
pub(crate) fn is_loopback(address: SocketAddr) -> bool {
    host(address).map_or(address.ip().is_loopback(), |host| {
        let name = host.name.strip_suffix('.').unwrap_or(&host.name);
        name == "localhost" || name.ends_with(".localhost")
    })
}

/// Resolves a host name to all of its addresses; an IP address resolves to itself. Blocks for up to `timeout`, so never
/// call this on a shard's thread.
///
/// # Errors
/// If the lookup fails or times out.
pub fn resolve(address: SocketAddr, timeout: Duration) -> io::Result<Vec<SocketAddr>> {
    let Some(host) = host(address) else { return Ok(vec![address]) };
    let mut found = host.look_up(Instant::now() + timeout)?;
    for at in found.iter_mut() {
        at.set_port(address.port());
    }
    Ok(found)
}

/// The member with its host name resolved, so that the address can be sent to other processes.
pub(crate) fn resolve_member(member: Member, timeout: Duration) -> io::Result<Member> {
    let found = resolve(member.address, timeout)?;
    Ok(Member { address: found[0], ..member })
}

/// Resolves an address and dials each result that `allows` accepts, until one responds to the handshake.
///
/// # Errors
/// The outer error means that there is no address to dial; the inner one is from dialing.
pub(crate) fn dial_each<T>(
    address: SocketAddr,
    timeout: Duration,
    allows: impl Fn(SocketAddr) -> bool,
    dial: impl Fn(SocketAddr, Duration) -> Result<T, DialError>,
) -> io::Result<Result<T, DialError>> {
    let mut found = resolve(address, timeout)?;
    found.retain(|at| allows(*at));
    let each = timeout / found.len().max(1) as u32;
    let mut failure = None;
    for at in found {
        match dial(at, each) {
            Err(error @ (DialError::Connect { .. } | DialError::Handshake { .. })) => {
                failure.get_or_insert(error);
            }
            answer => return Ok(answer),
        }
    }
    failure.map(Err).ok_or_else(|| plaintext(address))
}

/// The error for a name that resolves to a remote host while plaintext is not allowed.
pub(crate) fn plaintext(address: SocketAddr) -> io::Error {
    let text = format!("{} is a remote host, and TLS is not enforced: set `allow_plaintext = true`", show(address));
    io::Error::new(io::ErrorKind::PermissionDenied, text)
}

/// The resolved address, if it is available without blocking.
pub(crate) fn known(address: SocketAddr) -> Option<SocketAddr> {
    let Some(host) = host(address) else { return Some(address) };
    let mut at = host.known.try_lock().ok()?.at?;
    at.set_port(address.port());
    Some(at)
}

impl Host {
    /// The system resolver has no timeout, so lookups run on a separate thread. A caller that times out finds the
    /// result on its next attempt.
    fn look_up(self: &Arc<Self>, deadline: Instant) -> io::Result<Vec<SocketAddr>> {
        let failed = |kind, why: &str| Err(io::Error::new(kind, format!("{} cannot be looked up: {why}", self.name)));
        let mut known = self.known();
        loop {
            let now = Instant::now();
            match &known.last {
                Some((Ok(found), until)) if now < *until => return Ok(found.clone()),
                Some((Err(why), until)) if now < *until => return failed(io::ErrorKind::NotFound, why),
                _ if deadline <= now => return failed(io::ErrorKind::TimedOut, "no answer in time"),
                _ => {}
            }
            if !known.busy.is_some_and(Process::is_current) {
                let host = Arc::clone(self);
                threads::spawn("synod-look-up", move || host.query_resolver())?;
                known.busy = Some(Process::current());
            }
            known = self.found.wait_timeout(known, deadline - now).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    fn query_resolver(&self) {
        let begin = Instant::now();
        let found = (&*self.name, 0).to_socket_addrs().map(|found| {
            let mut found: Vec<SocketAddr> = found.collect();
            // The resolver rotates the list with each response.
            found.sort_unstable();
            found.dedup();
            found
        });
        let found = match found {
            Ok(found) if found.is_empty() => Err("it has no address".into()),
            found => found.map_err(|error| error.to_string()),
        };
        let mut known = self.known();
        if let Ok(found) = &found {
            known.at = found.first().copied();
        }
        known.busy = None;
        // Cache a slow result for longer, so that a caller that timed out still finds it on retry.
        known.last = Some((found, Instant::now() + begin.elapsed().max(CACHE_TTL_MIN)));
        self.found.notify_all();
    }

    fn known(&self) -> MutexGuard<'_, CacheEntry> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(60);

    #[test]
    fn an_address_is_shown_as_it_was_written_but_for_its_case() {
        for (text, shown, name) in [
            ("127.0.0.1:7000", "127.0.0.1:7000", false),
            ("[::1]:7000", "[::1]:7000", false),
            ("db-1.internal:7000", "db-1.internal:7000", true),
            ("DB_1.Internal.:7000", "db_1.internal.:7000", true),
            ("7up:1", "7up:1", true),
        ] {
            let address = parse(text).unwrap();
            assert_eq!((show(address), is_name(address)), (shown.into(), name));
            assert_eq!(parse(&shown.to_uppercase()), Ok(address));
        }
        assert_ne!(parse("db-1:1"), parse("db-1:2"));
        assert_ne!(parse("db-1:1"), parse("db-2:1"));
    }

    #[test]
    fn what_is_no_address_is_refused_with_a_reason() {
        for (text, words) in [
            ("db-1.internal", "no port"),
            ("db-1:http", "from 1 to 65535"),
            ("db-1:0", "from 1 to 65535"),
            ("db-1:70000", "from 1 to 65535"),
            ("fd00::1:7000", "in brackets"),
            ("10.0.0:7000", "four numbers"),
            ("10.0.0.256:7000", "four numbers"),
            ("db 1:7000", "letters, digits"),
            ("-db:7000", "letters, digits"),
            ("a..b:7000", "letters, digits"),
            (":7000", "letters, digits"),
            ("größe:7000", "letters, digits"),
            ("http://db-1:7000", "in brackets"),
        ] {
            let why = parse(text).unwrap_err();
            assert!(why.contains(words) && why.lines().count() == 1, "{text}: {why}");
        }
        assert!(parse(&format!("{}:1", ["a"; 128].join("."))).is_err(), "it is too long");
    }

    #[test]
    fn names_are_looked_up_and_addresses_are_not() {
        let local = parse("LocalHost:7000").unwrap();
        assert!(is_loopback(local) && !is_loopback(parse("localhost.internal:7000").unwrap()));
        let found = resolve(local, LIMIT).unwrap();
        assert!(!found.is_empty() && found.iter().all(|at| at.ip().is_loopback() && at.port() == 7000), "{found:?}");
        assert_eq!(known(local), Some(found[0]));
        let plain = "10.0.0.1:1".parse().unwrap();
        assert_eq!((resolve(plain, Duration::ZERO).unwrap(), known(plain)), (vec![plain], Some(plain)));
        // The timeout holds.
        let never = resolve(parse("never.localhost:1").unwrap(), Duration::ZERO).unwrap_err();
        assert_eq!((never.kind(), known(parse("nobody:1").unwrap())), (io::ErrorKind::TimedOut, None));
    }

    #[test]
    fn a_name_that_leads_nowhere_is_an_error_for_who_dials() {
        let address = parse("db-9.internal:7000").unwrap();
        let host = host(address).unwrap();
        let found = |found| host.known().last = Some((found, Instant::now() + LIMIT));
        let dial = |allows: fn(SocketAddr) -> bool| {
            let dial = |addr, _| -> Result<(), _> {
                Err(DialError::Connect { addr, source: io::ErrorKind::ConnectionRefused.into() })
            };
            dial_each(address, LIMIT, allows, dial).map(|tried| tried.unwrap_err().to_string())
        };
        found(Err("no such host".into()));
        assert_eq!(dial(|_| true).unwrap_err().to_string(), "db-9.internal cannot be looked up: no such host");
        found(Ok(vec!["10.0.0.1:0".parse().unwrap(), "10.0.0.2:0".parse().unwrap()]));
        assert!(dial(|_| true).unwrap().contains("10.0.0.1:7000"));
        assert!(dial(|at| at.ip().is_loopback()).unwrap_err().to_string().contains("allow_plaintext"));
    }
}
