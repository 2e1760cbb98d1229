//! TLS between simulated shards, using the same sessions as real connections.

use std::collections::BTreeMap;
use std::io::{self, IoSlice, Read};

use synod::config::TlsConfig;
use synod_transport::tls::{DevAuthority, Inbox, Principal, Session, Settings, Tls};

use super::Shards;

/// Without credentials, bytes pass as they are.
#[derive(Default)]
pub(super) struct Encryption {
    credentials: Vec<Tls>,
    /// By (node, peer): the session, and the plaintext that it has not accepted yet.
    ends: BTreeMap<(usize, usize), (Session, Vec<u8>)>,
}

impl Shards {
    /// Gives all nodes certificates, before they are started.
    ///
    /// # Panics
    /// If the certificate files cannot be written.
    pub fn encrypted(mut self) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let authority = DevAuthority::open(dir.path()).unwrap();
        for node in 1..=self.nodes.len() as u64 {
            authority.issue(7, Principal::Node(node)).unwrap();
            let TlsConfig { certificate, key, ca, revoked, accept_plaintext, .. } =
                TlsConfig::dev(dir.path(), Principal::Node(node));
            let settings = Settings {
                cluster: 7,
                node: Some(node),
                certificate,
                key,
                ca,
                revoked,
                names: BTreeMap::new(),
                accept_plaintext,
            };
            self.encryption.credentials.push(Tls::load(settings).unwrap());
        }
        self
    }
}

impl Encryption {
    pub(super) fn connect(&mut self, a: usize, b: usize) {
        if let (Some(dialer), Some(listener)) = (self.credentials.get(a), self.credentials.get(b)) {
            self.ends.insert((a, b), (dialer.dial(b as u64 + 1).unwrap(), Vec::new()));
            self.ends.insert((b, a), (listener.accept().unwrap(), Vec::new()));
        }
    }

    pub(super) fn send(&mut self, end: (usize, usize), bytes: &[u8], wire: &mut Vec<u8>) {
        let Some((session, waiting)) = self.ends.get_mut(&end) else { return wire.extend_from_slice(bytes) };
        waiting.extend_from_slice(bytes);
        let taken = session.encrypt(&[IoSlice::new(waiting)]).unwrap();
        waiting.drain(..taken);
        session.send(wire).unwrap();
    }

    pub(super) fn receive(&mut self, end: (usize, usize), wire: Vec<u8>) -> io::Result<Vec<u8>> {
        let Some((session, _)) = self.ends.get_mut(&end) else { return Ok(wire) };
        let (mut wire, mut inbox, mut buf, mut plain) = (&wire[..], Inbox::default(), [0; 4096], Vec::new());
        while let arrived @ 1.. = wire.read(inbox.space())? {
            inbox.filled(arrived);
            while let Some(bytes @ 1..) = session.decrypt(&mut inbox, &mut buf)? {
                plain.extend_from_slice(&buf[..bytes]);
            }
        }
        Ok(plain)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::Dice;
    use crate::shards::Setup;

    const SECRET: &[u8] = b"nobody on the way may read this";

    /// Whether a proposal can be read on its way to a follower.
    fn is_overheard(world: &mut Shards, follower: usize) -> bool {
        world.propose_in(1, 0, SECRET);
        world.wire(0, follower).windows(SECRET.len()).any(|bytes| bytes == SECRET)
    }

    #[test]
    fn entries_stay_secret_and_whole_while_bytes_are_changed_and_nodes_restart() {
        assert!(is_overheard(&mut Shards::new(Setup::default()).led(), 1), "without TLS the check finds them");
        for seed in 0..4 {
            let (mut world, mut dice) =
                (Shards::new(Setup { seed, ..Setup::default() }).encrypted().led(), Dice::new(seed));
            for _ in 0..30 {
                let follower = 1 + dice.below(2);
                assert!(!is_overheard(&mut world, follower));
                let wire = world.wire(0, follower);
                match dice.below(3) {
                    0 => *wire.iter_mut().nth_back(dice.below(64)).unwrap() ^= 1,
                    // A replay.
                    1 => wire.extend_from_within(..),
                    _ => {
                        world.kill(follower);
                        world.start(follower);
                    }
                }
                world.run(200);
            }
            world.run(2000);
            world.agree(&[0, 1, 2]);
            assert_eq!(world.info(2).next_index, 31, "seed {seed}");
        }
    }
}
