//! A server's address and credentials.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use redis::{
    Client, ClientTlsConfig, Cmd, Connection, ConnectionAddr, ConnectionInfo, ErrorKind, FromRedisValue,
    IntoConnectionInfo, Pipeline, RedisError, RedisResult, TlsCertificates, Value,
};

use super::Error;
use crate::server::builtin::FORWARD;
use crate::server::files::read_text;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A backup may take a minute to find a consistent cut.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

/// The address and credentials of a store node or a Redis server. `Display` and `Debug` print only the address.
#[derive(Clone)]
pub struct Endpoint {
    info: ConnectionInfo,
    ca: Option<PathBuf>,
    certificate_and_key: Option<(PathBuf, PathBuf)>,
}

impl std::str::FromStr for Endpoint {
    type Err = Error;

    /// Parses `HOST:PORT`, `redis://USER:PASSWORD@HOST:PORT/DATABASE` with optional parts, or `rediss://…` for TLS.
    fn from_str(text: &str) -> Result<Self, Error> {
        let url = if text.contains("://") { text.to_owned() } else { format!("redis://{text}") };
        let info = url.into_connection_info().map_err(|_| {
            Error::Refused(
                "an address must have the form HOST:PORT, redis://USER@HOST:PORT or rediss://USER@HOST:PORT".into(),
            )
        })?;
        Ok(Self { info, ca: None, certificate_and_key: None })
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.info.addr().fmt(f)
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Endpoint {
    /// Sets the password, unless the URL has one.
    #[must_use]
    pub fn password(self, password: &str) -> Self {
        let settings = self.info.redis_settings().clone();
        let settings = if settings.password().is_some() { settings } else { settings.set_password(password) };
        Self { info: self.info.set_redis_settings(settings), ..self }
    }

    /// With TLS, trusts the CAs in this file instead of the system's.
    #[must_use]
    pub fn ca(self, file: impl Into<PathBuf>) -> Self {
        Self { ca: Some(file.into()), ..self }
    }

    /// With TLS, presents this client certificate.
    #[must_use]
    pub fn certificate(self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        Self { certificate_and_key: Some((certificate.into(), key.into())), ..self }
    }

    pub(super) fn info(&self) -> &ConnectionInfo {
        &self.info
    }

    /// The endpoint of another node of the same cluster, with the same credentials, and by default the same host.
    pub(super) fn at(&self, host: Option<String>, port: u16) -> Self {
        let host = host.unwrap_or_else(|| match self.info.addr() {
            ConnectionAddr::Tcp(host, _) | ConnectionAddr::TcpTls { host, .. } => host.clone(),
            _ => "localhost".into(),
        });
        let address = match self.info.addr() {
            ConnectionAddr::TcpTls { insecure, .. } => {
                ConnectionAddr::TcpTls { host, port, insecure: *insecure, tls_params: None }
            }
            _ => ConnectionAddr::Tcp(host, port),
        };
        Self { info: self.info.clone().set_addr(address), ..self.clone() }
    }

    /// `None` without TLS.
    pub(super) fn certificates(&self) -> Result<Option<TlsCertificates>, Error> {
        if !matches!(self.info.addr(), ConnectionAddr::TcpTls { .. }) {
            let has_files = self.ca.is_some() || self.certificate_and_key.is_some();
            let refusal = || Error::Refused(format!("certificates need an address with TLS: rediss://{self}"));
            return if has_files { Err(refusal()) } else { Ok(None) };
        }
        crate::provider::provider().map_err(|error| Error::Refused(error.to_string()))?;
        let read =
            |file: &PathBuf| read_text(file).map(String::into_bytes).map_err(|error| Error::Refused(error.to_string()));
        let client_tls = match &self.certificate_and_key {
            Some((certificate, key)) => {
                Some(ClientTlsConfig { client_cert: read(certificate)?, client_key: read(key)? })
            }
            None => None,
        };
        Ok(Some(TlsCertificates { client_tls, root_cert: self.ca.as_ref().map(read).transpose()? }))
    }

    fn open(&self, certificates: Option<TlsCertificates>, timeouts: [Duration; 2]) -> RedisResult<Connection> {
        // The library would ignore the reply to its greeting, which may say why the server closes the connection.
        let info = self.info.clone().set_redis_settings(self.info.redis_settings().clone().set_skip_set_lib_name());
        let client = match certificates {
            Some(certificates) => Client::build_with_tls(info, certificates)?,
            None => Client::open(info)?,
        };
        let connection = client.get_connection_with_timeout(timeouts[0])?;
        connection.set_read_timeout(Some(timeouts[1]))?;
        connection.set_write_timeout(Some(timeouts[1]))?;
        Ok(connection)
    }

    /// Connects with one timeout for all I/O.
    pub(super) fn open_within(&self, timeout: Duration) -> RedisResult<Connection> {
        let invalid = |error: Error| (ErrorKind::InvalidClientConfig, "TLS", error.to_string());
        self.open(self.certificates().map_err(invalid)?, [timeout; 2])
    }

    pub(super) fn connect(&self) -> Result<Link, Error> {
        match self.open(self.certificates()?, [CONNECT_TIMEOUT, RESPONSE_TIMEOUT]) {
            Ok(connection) => Ok(Link { connection, server: self.to_string() }),
            Err(error) => Err(Error::Server { server: self.to_string(), why: explain(&error) }),
        }
    }

    /// Fails only if the server is reachable and rejects the credentials, where a retry would not help.
    pub(super) fn check_login(&self, timeout: Duration) -> Result<(), Error> {
        let pinged =
            self.open(self.certificates()?, [timeout; 2]).and_then(|mut open| redis::cmd("ping").exec(&mut open));
        match pinged {
            Err(error)
                if error.kind() == ErrorKind::AuthenticationFailed
                    || matches!(error.code(), Some("NOAUTH" | "DENIED")) =>
            {
                Err(Error::Server { server: self.to_string(), why: explain(&error) })
            }
            _ => Ok(()),
        }
    }

    /// Connects to a store, and enables forwarding on the connection.
    pub(super) fn connect_to_store(&self) -> Result<Link, Error> {
        let mut link = self.connect()?;
        if !link.knows(FORWARD)? {
            return Err(link.error("this is a Redis server, not a Synod store"));
        }
        link.query::<()>(&redis::cmd(FORWARD)).map(|()| link)
    }
}

/// Formats an error, preserving the server's error code and text.
fn explain(error: &RedisError) -> String {
    match error.code() {
        Some("NOAUTH") => "authentication required: give a user and a password".into(),
        Some(code) => format!("{code} {}", error.detail().unwrap_or_default()),
        None => error.to_string(),
    }
}

/// A connection whose errors include the server's address.
pub(super) struct Link {
    connection: Connection,
    server: String,
}

impl Link {
    pub(super) fn error(&self, why: impl Into<String>) -> Error {
        Error::Server { server: self.server.clone(), why: why.into() }
    }

    pub(super) fn query<T: FromRedisValue>(&mut self, command: &Cmd) -> Result<T, Error> {
        command.query(&mut self.connection).map_err(|error| self.error(explain(&error)))
    }

    /// `None` after an error with the generic code, which a server gives for a command that it lacks.
    pub(super) fn query_if_known<T: FromRedisValue>(&mut self, command: &Cmd) -> Result<Option<T>, Error> {
        match command.query(&mut self.connection) {
            Err(error) if error.code() == Some("ERR") => Ok(None),
            result => result.map(Some).map_err(|error| self.error(explain(&error))),
        }
    }

    pub(super) fn knows(&mut self, command: &str) -> Result<bool, Error> {
        Ok(self.query::<Vec<Value>>(redis::cmd("command").arg("info").arg(command))? != [Value::Nil])
    }

    /// The replies to all commands, or the first error among them.
    pub(super) fn query_all(&mut self, mut commands: Pipeline) -> Result<Vec<Value>, Error> {
        if commands.is_empty() {
            return Ok(Vec::new());
        }
        let replies = commands.ignore_errors().query::<Vec<Value>>(&mut self.connection);
        let checked = replies.and_then(|replies| replies.into_iter().map(Value::extract_error).collect());
        checked.map_err(|error| self.error(explain(&error)))
    }

    pub(super) fn parse<T: FromRedisValue>(&self, reply: Value) -> Result<T, Error> {
        T::from_redis_value(reply).map_err(|_| self.error("unexpected reply"))
    }
}
