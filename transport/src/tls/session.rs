//! One connection's TLS state, sans-IO. Shards, blocking threads and the simulator all drive it the same way.

use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::ops::Range;

use rustls::pki_types::CertificateDer;
use rustls::{AlertDescription, CertificateError, Connection, Error, HandshakeKind};

use super::certificate::date;

/// The limit on buffered outgoing ciphertext, and on one read from the socket.
const BUFFER_BYTES_MAX: usize = 256 << 10;
const INBOX_BYTES_MIN: usize = 4 << 10;
const SHRUNK_INBOX_BYTES: usize = 32 << 10;

/// Received ciphertext. Without this buffer, rustls would read only 4 KiB at a time.
#[derive(Default)]
pub struct Inbox {
    bytes: Vec<u8>,
    left: Range<usize>,
}

impl Inbox {
    /// The buffer for the next read. It grows whenever a read fills it.
    ///
    /// # Panics
    /// If undecrypted bytes remain.
    pub fn space(&mut self) -> &mut [u8] {
        assert!(self.left.is_empty(), "received bytes are decrypted before the next read");
        if self.left.end == self.bytes.len() {
            self.bytes.resize((2 * self.bytes.len()).clamp(INBOX_BYTES_MIN, BUFFER_BYTES_MAX), 0);
        }
        &mut self.bytes
    }

    /// Reports that a read put `bytes` bytes into [`Inbox::space`].
    pub fn filled(&mut self, bytes: usize) {
        self.left = 0..bytes;
    }

    /// Frees the room that long reads have added, except for the undecrypted bytes.
    pub(crate) fn shrink(&mut self) {
        if self.bytes.len() > SHRUNK_INBOX_BYTES {
            self.bytes = self.bytes[self.left.clone()].to_vec();
            self.left = 0..self.bytes.len();
            self.bytes.resize(self.left.end.max(SHRUNK_INBOX_BYTES), 0);
        }
    }
}

/// The TLS state of one end of a connection.
pub struct Session(Connection);

impl Session {
    pub(super) fn new(connection: impl Into<Connection>) -> Self {
        let mut connection = connection.into();
        connection.set_buffer_limit(Some(BUFFER_BYTES_MAX));
        Self(connection)
    }

    pub(super) fn certificates(&self) -> &[CertificateDer<'static>] {
        if self.is_handshaking() {
            return &[];
        }
        self.0.peer_certificates().unwrap_or_default()
    }

    /// Whether the handshake is still in progress.
    pub fn is_handshaking(&self) -> bool {
        self.0.is_handshaking()
    }

    /// Whether an earlier session was resumed.
    pub fn is_resumed(&self) -> bool {
        self.0.handshake_kind() == Some(HandshakeKind::Resumed)
    }

    /// Consumes the handshake bytes in `inbox`.
    ///
    /// # Errors
    /// If the handshake fails; [`Session::send`] then sends the alert.
    pub fn shake_hands(&mut self, inbox: &mut Inbox) -> io::Result<()> {
        while self.is_handshaking() && !inbox.left.is_empty() {
            self.consume_ciphertext(inbox)?;
        }
        Ok(())
    }

    fn consume_ciphertext(&mut self, inbox: &mut Inbox) -> io::Result<()> {
        match self.0.read_tls(&mut &inbox.bytes[inbox.left.clone()])? {
            0 => return Err(ErrorKind::UnexpectedEof.into()),
            taken => inbox.left.start += taken,
        }
        match self.0.process_new_packets() {
            Ok(_) => Ok(()),
            Err(error) => Err(io::Error::new(ErrorKind::PermissionDenied, explain("its", &error))),
        }
    }

    /// Decrypts into `out`, which is not empty. Returns the byte count: 0 at the end, `None` if more input is needed.
    ///
    /// # Errors
    /// On a TLS error, which ends the connection.
    pub fn decrypt(&mut self, inbox: &mut Inbox, out: &mut [u8]) -> io::Result<Option<usize>> {
        let mut filled = 0;
        while filled < out.len() {
            match self.0.reader().read(&mut out[filled..]) {
                Ok(0) => break,
                Ok(bytes) => filled += bytes,
                Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
                Err(_) if inbox.left.is_empty() => return Ok((filled > 0).then_some(filled)),
                Err(_) => self.consume_ciphertext(inbox)?,
            }
        }
        Ok(Some(filled))
    }

    /// Encrypts as many bytes as the buffer has room for, and returns their number.
    ///
    /// # Errors
    /// On a TLS error, which ends the connection.
    pub fn encrypt(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.writer().write_vectored(slices)
    }

    /// Whether encrypted bytes wait to be sent.
    pub fn has_unsent(&self) -> bool {
        self.0.wants_write()
    }

    /// Writes buffered ciphertext to `to` until it accepts no more. Returns whether the buffer is empty.
    ///
    /// # Errors
    /// If `to` fails.
    pub fn send(&mut self, to: &mut dyn Write) -> io::Result<bool> {
        while self.has_unsent() && self.0.write_tls(to)? > 0 {}
        Ok(!self.has_unsent())
    }
}

/// Describes an error and its remedy. `whose` precedes the word "certificate".
pub(super) fn explain(whose: &str, error: &Error) -> String {
    use {AlertDescription as Alert, CertificateError as Wrong};
    match error {
        Error::InvalidCertificate(cause) => {
            let why = match cause {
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
        Error::NoCertificatesPresented => "the other end presents no certificate".into(),
        Error::AlertReceived(Alert::UnknownCA | Alert::DecryptError) => {
            "the other end does not trust the CA of our certificate: add that to its `ca` file, or use another certificate".into()
        }
        Error::AlertReceived(Alert::CertificateExpired) => {
            "by the other end's clock, our certificate has expired or is not valid yet".into()
        }
        other => format!("TLS: {other}"),
    }
}
