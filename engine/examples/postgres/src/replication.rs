//! A physical replication connection to PostgreSQL.

use std::io;
use std::os::fd::OwnedFd;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use fallible_iterator::FallibleIterator;
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, ScramSha256};
use postgres_protocol::message::backend::{Header, Message};
use postgres_protocol::message::frontend;
use synod::shard_local::ShardStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream, lookup_host};

use crate::wal::{Position, lsn_text, parse_lsn};
use crate::{Error, Result, invalid};

const SYNTAX_ERROR: &str = "42601";
const UNDEFINED_SETTING: &str = "42704";
pub(crate) const UNDEFINED_FILE: &str = "58P01";

#[derive(clap::Args)]
pub(crate) struct Server {
    /// The primary's host, or the directory of its socket; PGHOST sets the default
    #[arg(long, default_value = variable("PGHOST", "/var/run/postgresql"))]
    host: String,
    /// The primary's port; PGPORT sets the default
    #[arg(long, default_value = variable("PGPORT", "5432"))]
    port: String,
    /// A role with the attribute REPLICATION; PGUSER sets the default, and PGPASSWORD has its password
    #[arg(long, default_value = variable("PGUSER", "postgres"))]
    user: String,
    /// Connect to another host, although the WAL then crosses the network unencrypted
    #[arg(long)]
    allow_plaintext: bool,
}

/// As in libpq, an empty variable counts as unset.
fn variable(name: &str, default: &'static str) -> &'static str {
    std::env::var(name).ok().filter(|value| !value.is_empty()).map_or(default, |value| value.leak())
}

/// Either kind also takes a Unix socket.
enum Socket {
    Tokio(TcpStream),
    Shard(ShardStream),
}

pub(crate) struct Connection {
    socket: Socket,
    buffer: Vec<u8>,
    input: BytesMut,
}

impl Connection {
    pub(crate) async fn open(Server { host, port, user, allow_plaintext }: &Server, application: &str) -> Result<Self> {
        let port: u16 = port.parse().map_err(|_| invalid(format_args!("--port or PGPORT: {port:?} is not a port")))?;
        let failed = |error| io::Error::other(format!("cannot connect to PostgreSQL at {host}, port {port}: {error}"));
        let socket = if host.starts_with('/') {
            let socket = UnixStream::connect(format!("{host}/.s.PGSQL.{port}")).await.map_err(failed)?;
            TcpStream::from_std(OwnedFd::from(socket.into_std()?).into())?
        } else {
            let addresses = Vec::from_iter(lookup_host((&**host, port)).await.map_err(failed)?);
            if !allow_plaintext && !addresses.iter().all(|address| address.ip().is_loopback()) {
                return Err(invalid(format_args!(
                    "{host} is no loopback address, and the connection has no TLS: run this on the primary's host, \
                     with its socket or localhost, or add --allow-plaintext on a trusted network"
                )));
            }
            let socket = TcpStream::connect(&*addresses).await.map_err(failed)?;
            socket.set_nodelay(true)?;
            socket
        };
        let mut this = Self { socket: Socket::Tokio(socket), buffer: vec![0; 128 << 10], input: BytesMut::new() };
        let parameters = [("user", &**user), ("replication", "true"), ("application_name", application)];
        this.send(|out| frontend::startup_message(parameters, out)).await?;
        let password = std::env::var("PGPASSWORD").unwrap_or_default();
        let mut scram = ScramSha256::new(password.as_bytes(), ChannelBinding::unsupported());
        loop {
            match this.receive().await? {
                Message::AuthenticationSasl(_) => {
                    this.send(|out| frontend::sasl_initial_response(SCRAM_SHA_256, scram.message(), out)).await?;
                }
                Message::AuthenticationSaslContinue(body) => {
                    scram.update(body.data())?;
                    this.send(|out| frontend::sasl_response(scram.message(), out)).await?;
                }
                Message::AuthenticationSaslFinal(body) => scram.finish(body.data())?,
                Message::AuthenticationOk | Message::BackendKeyData(_) => {}
                Message::ReadyForQuery(_) => return Ok(this),
                _ => return Err(invalid("pg_hba.conf must allow `trust`, `peer` or `scram-sha-256`")),
            }
        }
    }

    /// Returns the socket, and a function that continues the connection on a shard's thread.
    pub(crate) fn detach(self) -> Result<(std::net::TcpStream, impl FnOnce(ShardStream) -> Self + Send)> {
        let Self { socket: Socket::Tokio(socket), buffer, input } = self else { unreachable!("it is detached once") };
        Ok((socket.into_std()?, |socket| Self { socket: Socket::Shard(socket), buffer, input }))
    }

    async fn send(&mut self, encode: impl FnOnce(&mut BytesMut) -> io::Result<()>) -> Result<()> {
        let mut message = BytesMut::with_capacity(64);
        encode(&mut message)?;
        match &mut self.socket {
            Socket::Tokio(socket) => Ok(socket.write_all(&message).await?),
            Socket::Shard(socket) => Ok(socket.write_all(&message).await?),
        }
    }

    /// Cancelling this loses no message.
    async fn receive(&mut self) -> Result<Message> {
        loop {
            let Some(header) = Header::parse(&self.input)?.filter(|header| self.input.len() > header.len() as usize)
            else {
                let bytes = match &mut self.socket {
                    Socket::Tokio(socket) => socket.read(&mut self.buffer).await?,
                    Socket::Shard(socket) => socket.read(&mut self.buffer).await?,
                };
                self.input.put(&self.buffer[..bytes]);
                if bytes == 0 {
                    return Err(io::Error::other("PostgreSQL has closed the connection").into());
                }
                continue;
            };
            // Notices, settings, and the start of the stream, which the library does not know.
            if b"NSW".contains(&header.tag()) {
                self.input.advance(1 + header.len() as usize);
                continue;
            }
            let message = Message::parse(&mut self.input)?.expect("the message is complete");
            let Message::ErrorResponse(body) = message else { return Ok(message) };
            let field = |kind| {
                Some(
                    String::from_utf8_lossy(body.fields().find(|field| Ok(field.type_() == kind)).ok()??.value_bytes())
                        .into_owned(),
                )
            };
            return Err(Error::Postgres {
                code: field(b'C').unwrap_or_default(),
                message: field(b'M').unwrap_or_default(),
            });
        }
    }

    pub(crate) async fn start(&mut self, command: &str) -> Result<()> {
        self.send(|out| frontend::query(command, out)).await
    }

    /// Runs a command, and returns the columns of its row; none after an error with the `tolerated` code.
    pub(crate) async fn query(&mut self, command: &str, tolerated: Option<&str>) -> Result<Vec<String>> {
        self.start(command).await?;
        self.finish(tolerated).await
    }

    async fn finish(&mut self, tolerated: Option<&str>) -> Result<Vec<String>> {
        let mut columns = Vec::new();
        loop {
            match self.receive().await {
                Ok(Message::DataRow(row)) => {
                    let text =
                        |range: Option<_>| Ok(String::from_utf8_lossy(&row.buffer()[range.unwrap_or(0..0)]).into());
                    columns = row.ranges().map(text).collect()?;
                }
                Ok(Message::ReadyForQuery(_)) => return Ok(columns),
                Err(Error::Postgres { code, .. }) if Some(&*code) == tolerated => {}
                other => drop(other?),
            }
        }
    }

    /// A setting's value; empty if the server does not know the setting.
    pub(crate) async fn show(&mut self, name: &str) -> Result<String> {
        Ok(self.query(&format!("SHOW {name}"), Some(UNDEFINED_SETTING)).await?.concat())
    }

    /// The server, and the end of its durable WAL.
    pub(crate) async fn identify(&mut self) -> Result<Position> {
        let system = self.query("IDENTIFY_SYSTEM", None).await?;
        let segment = self.show("wal_segment_size").await?.replace("1GB", "1024MB");
        let generation = self.show("synod.generation").await?;
        let parse = || {
            let [system, timeline, lsn] = system.first_chunk()?;
            Some(Position {
                system: system.parse().ok()?,
                generation: if generation.is_empty() { 0 } else { generation.parse().ok()? },
                segment_bytes: segment.strip_suffix("MB")?.parse::<u32>().ok()? << 20,
                timeline: timeline.parse().ok()?,
                lsn: parse_lsn(lsn)?,
            })
        };
        parse().ok_or_else(|| {
            invalid(format_args!("PostgreSQL's identity is unexpected: {system:?} {segment} {generation:?}"))
        })
    }

    pub(crate) async fn history(&mut self, timeline: u32) -> Result<String> {
        match timeline {
            1 => Ok(String::new()),
            _ => Ok(self.query(&format!("TIMELINE_HISTORY {timeline}"), None).await?.pop().unwrap_or_default()),
        }
    }

    /// The position from which the slot `synod` retains the WAL, if it does.
    pub(crate) async fn slot_position(&mut self) -> Result<Option<u64>> {
        Ok(self.slot().await?.get(1).and_then(|lsn| parse_lsn(lsn)))
    }

    pub(crate) async fn has_slot(&mut self) -> Result<bool> {
        Ok(!self.slot().await?.concat().is_empty())
    }

    async fn slot(&mut self) -> Result<Vec<String>> {
        // Versions before 15 lack this command.
        self.query("READ_REPLICATION_SLOT synod", Some(SYNTAX_ERROR)).await
    }

    /// Reads durable WAL without confirming it. Returns `None` if the server has removed that WAL.
    pub(crate) async fn read_wal(&mut self, start: Position, end: u64) -> Result<Option<Vec<u8>>> {
        let (length, mut bytes) = (end.saturating_sub(start.lsn) as usize, Vec::new());
        if length == 0 {
            return Ok(Some(bytes));
        }
        self.start(&format!("START_REPLICATION PHYSICAL {} TIMELINE {}", lsn_text(start.lsn), start.timeline)).await?;
        while bytes.len() < length {
            match self.next_wal().await {
                Ok(Some((_, data))) => bytes.extend_from_slice(&data),
                // This answers a keepalive: position 0 means none.
                Ok(None) => self.confirm(0).await?,
                Err(Error::Postgres { code, .. }) if code == UNDEFINED_FILE => {
                    return self.finish(None).await.map(|_| None);
                }
                Err(error) => return Err(error),
            }
        }
        self.send(|out| {
            frontend::copy_done(out);
            Ok(())
        })
        .await?;
        self.finish(Some(UNDEFINED_FILE)).await?;
        bytes.truncate(length);
        Ok(Some(bytes))
    }

    /// The stream's next WAL and its position, or `None` for a keepalive. Cancelling this loses no message.
    pub(crate) async fn next_wal(&mut self) -> Result<Option<(u64, Bytes)>> {
        let Message::CopyData(body) = self.receive().await? else {
            return Err(io::Error::other("PostgreSQL has ended the stream").into());
        };
        // XLogData: a tag, the position, the end of the server's WAL, its clock, and the bytes.
        let data = body.into_bytes();
        Ok((data.len() >= 25 && data[0] == b'w').then(|| ((&data[1..]).get_u64(), data.slice(25..))))
    }

    /// Reports a position as durable, which lets the commits before it return.
    pub(crate) async fn confirm(&mut self, lsn: u64) -> Result<()> {
        // A tag, the written, flushed and applied positions, a clock, and whether a response is requested.
        let mut status = [0; 34];
        let mut fields = &mut status[..];
        fields.put_u8(b'r');
        fields.put_u64(lsn);
        fields.put_u64(lsn);
        // The log has nothing to apply, and `synchronous_commit = remote_apply` waits for this position.
        fields.put_u64(lsn);
        self.send(|out| frontend::CopyData::new(&status[..]).map(|message| message.write(out))).await
    }
}
