//! Keeps the other users of a host from a loopback port that asks for no credentials.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};

use rustix::process::geteuid;

use super::platform::socket_owners::SocketOwners;

/// Admits the connections of this process's user and of root, who can both read its files anyway.
#[derive(Debug)]
pub struct OwnUser(SocketOwners);

impl OwnUser {
    /// The check for the port that this process has bound at `listener`.
    ///
    /// # Errors
    /// If the system does not tell who owns a socket. Only Linux does.
    pub fn at(listener: SocketAddr) -> io::Result<Self> {
        let owners = SocketOwners::open()?;
        let anyone = if listener.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        owners.owner(listener, SocketAddr::new(anyone, 0))?;
        Ok(Self(owners))
    }

    /// Checks who has opened an accepted connection.
    ///
    /// # Errors
    /// Why the connection is refused.
    pub fn admit(&self, stream: &TcpStream) -> Result<(), String> {
        let own = geteuid().as_raw();
        match stream.peer_addr().and_then(|dialer| self.0.owner(dialer, stream.local_addr()?)) {
            Ok(user) if user == own || user == 0 => Ok(()),
            Ok(user) => {
                Err(format!("this port serves only the user {own} and root, and the dialer is the user {user}"))
            }
            Err(error) => {
                Err(format!("this port serves only the user {own} and root, and the dialer is unknown: {error}"))
            }
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_dialer_is_admitted_only_while_it_owns_its_socket() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let check = OwnUser::at(address).unwrap();
        let dialer = TcpStream::connect(address).unwrap();
        let (accepted, _) = listener.accept().unwrap();
        assert_eq!(check.admit(&accepted), Ok(()));
        drop(dialer);
        // Another test's fork may hold the socket for a moment.
        while check.admit(&accepted).is_ok() {
            std::thread::yield_now();
        }
        assert!(check.admit(&accepted).unwrap_err().contains("the dialer is unknown"));
    }
}
