//! Asks Linux which user owns a TCP socket of this host: see sock_diag(7).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::{Mutex, PoisonError};

use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};
use zerocopy::big_endian::U16;
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const IPPROTO_TCP: u8 = 6;
const INET_DIAG_NOCOOKIE: [u32; 2] = [u32::MAX; 2];

/// `nlmsghdr`
#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct Header {
    length: u32,
    kind: u16,
    flags: u16,
    sequence: u32,
    port: u32,
}

/// `inet_diag_sockid`
#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct SocketId {
    ports: [U16; 2],
    addresses: [[u8; 16]; 2],
    interface: u32,
    cookie: [u32; 2],
}

/// `inet_diag_req_v2`
#[derive(IntoBytes, Immutable)]
#[repr(C)]
struct Request {
    header: Header,
    family: u8,
    protocol: u8,
    extensions: u16,
    states: u32,
    socket: SocketId,
}

/// `inet_diag_msg`
#[derive(FromBytes, IntoBytes)]
#[repr(C)]
struct Response {
    header: Header,
    family_and_state: [u8; 4],
    socket: SocketId,
    timer_and_queues: [u32; 3],
    uid: u32,
    inode: u32,
}

/// The socket stays open, so that a process without a free descriptor can still ask.
#[derive(Debug)]
pub(in crate::net) struct SocketOwners(Mutex<OwnedFd>);

impl SocketOwners {
    pub(in crate::net) fn open() -> io::Result<Self> {
        let protocol = Some(netlink::SOCK_DIAG);
        let socket =
            rustix::net::socket_with(AddressFamily::NETLINK, SocketType::DGRAM, SocketFlags::CLOEXEC, protocol)?;
        Ok(Self(Mutex::new(socket)))
    }

    /// The user whose socket is bound to `local` and connected to `remote`.
    pub(in crate::net) fn owner(&self, local: SocketAddr, remote: SocketAddr) -> io::Result<u32> {
        let octets = |address: SocketAddr| match address.ip() {
            IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
            IpAddr::V6(ip) => ip.octets(),
        };
        let length = size_of::<Request>() as u32;
        let request = Request {
            header: Header { length, kind: SOCK_DIAG_BY_FAMILY, flags: NLM_F_REQUEST, sequence: 0, port: 0 },
            family: if local.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 }.as_raw() as u8,
            protocol: IPPROTO_TCP,
            extensions: 0,
            states: u32::MAX,
            socket: SocketId {
                ports: [local.port().into(), remote.port().into()],
                addresses: [octets(local), octets(remote)],
                interface: 0,
                cookie: INET_DIAG_NOCOOKIE,
            },
        };
        let mut response = Response::new_zeroed();
        let socket = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // The kernel responds within the send.
        rustix::net::send(&*socket, request.as_bytes(), SendFlags::empty())?;
        rustix::net::recv(&*socket, response.as_mut_bytes(), RecvFlags::DONTWAIT)?;
        // A socket that was closed shows root as its user.
        if response.header.kind != SOCK_DIAG_BY_FAMILY || response.inode == 0 {
            return Err(io::Error::new(io::ErrorKind::NotFound, "no process of this host has the socket open"));
        }
        Ok(response.uid)
    }
}
