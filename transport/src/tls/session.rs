//! One connection's encryption, sans-IO: bytes in, bytes out. Shards, blocking threads and the simulator drive it alike.

use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::ops::Range;

use rustls::pki_types::CertificateDer;
use rustls::{AlertDescription, CertificateError, Connection, Error, HandshakeKind};

use super::certificate::date;

/// The most that waits encrypted for the socket, and the most that is taken from it at once.
const BUFFER_BYTES_MAX: usize = 256 << 10;
const INBOX_BYTES_MIN: usize = 4 << 10;

/// Bytes that have arrived and are not decrypted yet. rustls alone would ask the socket for 4 KiB at a time.
#[derive(Default)]
pub struct Inbox {
    bytes: Vec<u8>,
    left: Range<usize>,
}

impl Inbox {
    /// Where to put what arrives next. It grows while it gets filled.
    ///
    /// # Panics
    /// If [`Session::decrypt`] has not asked for more.
    pub fn space(&mut self) -> &mut [u8] {
        assert!(self.left.is_empty(), "what has arrived is decrypted first");
        if self.left.end == self.bytes.len() {
            self.bytes.resize((2 * self.bytes.len()).clamp(INBOX_BYTES_MIN, BUFFER_BYTES_MAX), 0);
        }
        &mut self.bytes
    }

    /// So many bytes were put there.
    pub fn filled(&mut self, bytes: usize) {
        self.left = 0..bytes;
    }
}

/// One end of a connection.
pub struct Session(Connection);

impl Session {
    pub(super) fn new(connection: impl Into<Connection>) -> Self {
        let mut connection = connection.into();
        connection.set_buffer_limit(Some(BUFFER_BYTES_MAX));
        Self(connection)
    }

    pub(super) fn certificates(&self) -> &[CertificateDer<'static>] {
        self.0.peer_certificates().filter(|_| !self.is_handshaking()).unwrap_or_default()
    }

    /// Whether the handshake is still under way.
    pub fn is_handshaking(&self) -> bool {
        self.0.is_handshaking()
    }

    /// Whether it goes on from an earlier session.
    pub fn is_resumed(&self) -> bool {
        self.0.handshake_kind() == Some(HandshakeKind::Resumed)
    }

    /// Takes what has arrived, as far as it belongs to the handshake.
    ///
    /// # Errors
    /// The connection is over; [`Session::send`] tells the other end why.
    pub fn shake_hands(&mut self, inbox: &mut Inbox) -> io::Result<()> {
        while self.is_handshaking() && !inbox.left.is_empty() {
            self.take(inbox)?;
        }
        Ok(())
    }

    fn take(&mut self, inbox: &mut Inbox) -> io::Result<()> {
        match self.0.read_tls(&mut &inbox.bytes[inbox.left.clone()])? {
            0 => return Err(ErrorKind::UnexpectedEof.into()),
            taken => inbox.left.start += taken,
        }
        let taken = self.0.process_new_packets();
        taken.map(drop).map_err(|error| io::Error::new(ErrorKind::PermissionDenied, explain("its", &error)))
    }

    /// Decrypts into `out`, which is not empty. Returns how many bytes: 0 at the end, `None` if more must arrive first.
    ///
    /// # Errors
    /// The connection is over.
    pub fn decrypt(&mut self, inbox: &mut Inbox, out: &mut [u8]) -> io::Result<Option<usize>> {
        let mut filled = 0;
        while filled < out.len() {
            match self.0.reader().read(&mut out[filled..]) {
                Ok(0) => break,
                Ok(bytes) => filled += bytes,
                Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
                Err(_) if inbox.left.is_empty() => return Ok((filled > 0).then_some(filled)),
                Err(_) => self.take(inbox)?,
            }
        }
        Ok(Some(filled))
    }

    /// Encrypts as much as there is room for, and returns how much.
    ///
    /// # Errors
    /// The connection is over.
    pub fn encrypt(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.writer().write_vectored(slices)
    }

    /// Whether encrypted bytes wait to be sent.
    pub fn has_unsent(&self) -> bool {
        self.0.wants_write()
    }

    /// Gives `to` what waits, until it takes no more. Returns whether that was all.
    ///
    /// # Errors
    /// Those of `to`.
    pub fn send(&mut self, to: &mut dyn Write) -> io::Result<bool> {
        while self.has_unsent() && self.0.write_tls(to)? > 0 {}
        Ok(!self.has_unsent())
    }
}

/// An error in words that say what to do. `whose` stands before "certificate".
pub(super) fn explain(whose: &str, error: &Error) -> String {
    use {AlertDescription as Alert, CertificateError as Wrong};
    match error {
        Error::InvalidCertificate(wrong) => {
            let why = match wrong {
                Wrong::UnknownIssuer | Wrong::BadSignature => "is not signed by a CA in the `ca` file here".into(),
                Wrong::ExpiredContext { not_after, .. } => {
                    format!("expired on {}: renew it", date(not_after.as_secs()))
                }
                Wrong::NotValidYetContext { not_before, .. } => {
                    format!("is not valid before {}: check the clocks", date(not_before.as_secs()))
                }
                Wrong::InvalidPurpose | Wrong::InvalidPurposeContext { .. } => {
                    "lacks an extended key usage: a client needs clientAuth, a node serverAuth too".into()
                }
                other => format!("cannot be used: {other}"),
            };
            format!("{whose} certificate {why}")
        }
        Error::NoCertificatesPresented => "it shows no certificate".into(),
        Error::AlertReceived(Alert::UnknownCA | Alert::DecryptError) => {
            "it does not trust the CA of our certificate: add that to its `ca` file, or use another certificate".into()
        }
        Error::AlertReceived(Alert::CertificateExpired) => {
            "by its clock our certificate has expired or is not valid yet".into()
        }
        other => format!("TLS: {other}"),
    }
}
