//! Commands that the server handles itself: those about the connection, the node or the cluster.

use std::sync::LazyLock;

use rustc_hash::FxHashMap;
use synod::tls::Access;

use super::session::{DEFAULT_USER, Session, Transaction};
use super::view::node_id;
use super::{info, subscriptions};
use crate::cluster::backup::Backup;
use crate::cluster::{channels, read, runner};
use crate::command::{self, Args, Response, is};
use crate::resp::Error;
use crate::resp::reply::{Protocol, Reply};
use crate::store::slots::slot_of;

/// Enables [forwarding](crate::Settings::forwards) for this connection.
pub(crate) const FORWARD: &str = "synod.forward";
/// `BEGIN` starts a [`Backup`], and replies with its time and key count. `NEXT` returns a chunk, or null at the end.
pub(crate) const BACKUP: &str = "synod.backup";

pub(super) struct Builtin {
    pub(super) name: &'static str,
    /// As [`Command::arity`](crate::Command::arity).
    pub(super) arity: isize,
    /// The required role; `None` if the command is allowed before authentication.
    pub(super) access: Option<Access>,
}

const READ: Option<Access> = Some(Access::Read);

const COMMANDS: &[(&str, isize, Option<Access>)] = &[
    ("auth", -2, None),
    ("hello", -1, None),
    ("quit", -1, None),
    ("reset", 1, None),
    ("ping", -1, READ),
    ("echo", 2, READ),
    ("select", 2, READ),
    ("acl", -2, READ),
    ("client", -2, READ),
    ("command", -1, READ),
    ("config", -2, READ),
    ("info", -1, READ),
    ("cluster", -2, READ),
    ("asking", 1, READ),
    ("readonly", 1, READ),
    ("readwrite", 1, READ),
    ("time", 1, READ),
    ("multi", 1, READ),
    ("exec", 1, READ),
    ("discard", 1, READ),
    ("watch", -2, READ),
    ("unwatch", 1, READ),
    ("subscribe", -2, READ),
    ("psubscribe", -2, READ),
    ("unsubscribe", -1, READ),
    ("punsubscribe", -1, READ),
    ("pubsub", -2, READ),
    ("script", -2, Some(Access::Write)),
    (FORWARD, 1, Some(Access::Admin)),
    (BACKUP, 2, Some(Access::Admin)),
];

static BY_NAME: LazyLock<FxHashMap<&[u8], usize>> =
    LazyLock::new(|| COMMANDS.iter().enumerate().map(|(index, (name, ..))| (name.as_bytes(), index)).collect());

pub(super) fn find(name: &[u8]) -> Option<Builtin> {
    let (name, arity, access) = COMMANDS[command::look_up(&BY_NAME, name)?];
    Some(Builtin { name, arity, access })
}

pub(super) fn names() -> impl Iterator<Item = &'static str> {
    COMMANDS.iter().map(|(name, ..)| *name)
}

impl Builtin {
    pub(super) fn check(&self, argc: usize) -> Result<(), Error> {
        let count = self.arity.unsigned_abs();
        if argc == count || self.arity < 0 && argc > count { Ok(()) } else { Err(Error::arguments(self.name)) }
    }

    /// Whether the command runs immediately inside `MULTI`, instead of being queued.
    pub(super) fn bypasses_multi(&self) -> bool {
        matches!(self.name, "exec" | "discard" | "quit" | "reset" | "watch" | "multi")
    }

    pub(super) fn changes_subscriptions(&self) -> bool {
        self.name.ends_with("subscribe")
    }

    /// Whether the command needs the mapping from keys to groups.
    pub(super) fn needs_groups(&self, args: Args<'_, '_>) -> bool {
        match self.name {
            "cluster" => !["info", "keyslot", "myid"].iter().any(|subcommand| is(args[0], subcommand)),
            name => matches!(name, "watch" | BACKUP),
        }
    }
}

fn unknown_subcommand(command: &str, args: Args<'_, '_>) -> Error {
    let part = String::from_utf8_lossy(&args[0][..args[0].len().min(128)]);
    let command = command.to_uppercase();
    Error::coded(
        "ERR",
        format_args!("unknown subcommand or wrong number of arguments for '{part}'. Try {command} HELP."),
    )
}

/// Executes any built-in command except `EXEC` and those that change subscriptions.
pub(super) async fn run(session: &mut Session, name: &str, args: Args<'_, '_>) -> Response {
    let unknown = || unknown_subcommand(name, args);
    match name {
        "ping" if session.subscriber.is_some() && session.protocol == Protocol::Two && args.len() <= 1 => {
            return Ok(Reply::List(vec![Reply::text("pong"), Reply::bytes(args.first().copied().unwrap_or_default())]));
        }
        "ping" | "echo" => return command::constant::ping(args),
        "hello" => return hello(session, args).await,
        "reset" => {
            *session = Session::new(session.service.clone(), session.id);
            return Ok(Reply::Word("RESET"));
        }
        "acl" if args.len() == 1 && is(args[0], "whoami") => return Ok(Reply::bytes(session.user())),
        "acl" => return Err(Error::new("ERR users are in a file of the node: see `synod kv user --help`")),
        "client" => return client(session, args).ok_or_else(unknown),
        "command" => return info::commands(args).ok_or_else(unknown)?,
        "config" => return info::config(session, args),
        "info" => return Ok(info::info(session, args).await),
        "cluster" => return cluster(session, args).ok_or_else(unknown),
        "time" => return Ok(Reply::time(session.cluster.clock.now_us())),
        "pubsub" => return subscriptions::inspect(session, args).ok_or_else(unknown),
        "script" => return script(session, args).await,
        BACKUP => return backup(session, args[0]).await,
        "auth" => auth(session, args).await?,
        "quit" => session.ends = true,
        "select" if args[0] != b"0" => return Err(Error::new("ERR SELECT is not allowed in cluster mode")),
        "readonly" | "readwrite" => session.allows_stale = name == "readonly",
        FORWARD => session.forwards = true,
        // These two errors do not abort the transaction.
        "multi" if session.transaction.is_some() => {
            return Ok(Reply::Error("ERR MULTI calls can not be nested".into()));
        }
        "watch" if session.transaction.is_some() => {
            return Ok(Reply::Error("ERR WATCH inside MULTI is not allowed".into()));
        }
        "multi" => session.transaction = Some(Transaction::default()),
        "watch" => {
            session.check_leader(args).await?;
            session.watched.extend(read::versions(&session.cluster, args).await?);
        }
        "unwatch" => session.watched.clear(),
        "discard" => {
            session.transaction.take().ok_or(Error::new("ERR DISCARD without MULTI"))?;
            session.watched.clear();
        }
        _ => {}
    }
    Ok(Reply::OK)
}

pub(super) fn publish(session: &Session, args: Args<'_, '_>) -> Reply {
    Reply::count(channels::publish(&session.cluster, args[0].to_vec(), args[1].to_vec()))
}

async fn auth(session: &mut Session, args: Args<'_, '_>) -> Result<(), Error> {
    match args {
        [_] if !session.service.has_users() => Err(Error::new(
            "ERR AUTH <password> called without any password configured for the default user. Are you sure your \
             configuration is correct?",
        )),
        [password] => session.log_in(DEFAULT_USER, password).await,
        [name, password] => session.log_in(name, password).await,
        _ => Err(Error::SYNTAX),
    }
}

async fn hello(session: &mut Session, args: Args<'_, '_>) -> Response {
    let (protocol, mut options) = match args {
        [] => (session.protocol, args),
        [b"2", options @ ..] => (Protocol::Two, options),
        [b"3", options @ ..] => (Protocol::Three, options),
        _ => return Err(Error::new("NOPROTO unsupported protocol version")),
    };
    let mut login = None;
    let mut name = None;
    while !options.is_empty() {
        options = match options {
            [option, user, password, rest @ ..] if is(option, "auth") => {
                login = Some((user, password));
                rest
            }
            [option, new, rest @ ..] if is(option, "setname") => {
                name = Some(new.to_vec());
                rest
            }
            _ => return Err(Error::SYNTAX),
        };
    }
    if let Some((user, password)) = login {
        session.log_in(user, password).await?;
    }
    if !session.is_authenticated() {
        return Err(Error::new(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> \
             option can be used to authenticate the client and select the RESP protocol version at the same time",
        ));
    }
    session.protocol = protocol;
    session.name = name.unwrap_or_else(|| std::mem::take(&mut session.name));
    let fields = [
        ("server", Reply::text("redis")),
        ("version", Reply::text(info::REDIS_VERSION)),
        ("proto", Reply::Whole(if protocol == Protocol::Three { 3 } else { 2 })),
        ("id", Reply::Whole(session.id as i64)),
        ("mode", Reply::text("cluster")),
        ("role", Reply::text("master")),
        ("modules", Reply::List(Vec::new())),
    ];
    Ok(Reply::Map(fields.into_iter().flat_map(|(name, value)| [Reply::text(name), value]).collect()))
}

fn client(session: &mut Session, args: Args<'_, '_>) -> Option<Reply> {
    Some(match args {
        [subcommand] if is(subcommand, "id") => Reply::Whole(session.id as i64),
        [subcommand] if is(subcommand, "getname") => Reply::maybe(Some(&session.name).filter(|name| !name.is_empty())),
        [subcommand, name] if is(subcommand, "setname") => {
            session.name = name.to_vec();
            Reply::OK
        }
        [subcommand, _, _] if is(subcommand, "setinfo") => Reply::OK,
        [subcommand, _] if is(subcommand, "no-evict") || is(subcommand, "no-touch") => Reply::OK,
        _ => return None,
    })
}

fn cluster(session: &Session, args: Args<'_, '_>) -> Option<Reply> {
    Some(match args {
        [subcommand, key] if is(subcommand, "keyslot") => Reply::Whole(slot_of(key).into()),
        [subcommand] if is(subcommand, "myid") => Reply::text(&node_id(session.cluster.handle.node())),
        [subcommand] if is(subcommand, "info") => session.view().info(),
        [subcommand] if is(subcommand, "slots") => session.view().slots(),
        [subcommand] if is(subcommand, "shards") => session.view().shards(),
        [subcommand] if is(subcommand, "nodes") => session.view().nodes(),
        _ => return None,
    })
}

async fn script(session: &Session, args: Args<'_, '_>) -> Response {
    let scripts = &session.service.scripts;
    match args {
        [subcommand, text] if is(subcommand, "load") => {
            runner::check_syntax(&session.cluster, text.to_vec()).await?;
            Ok(Reply::text(&scripts.add(text)))
        }
        [subcommand, names @ ..] if is(subcommand, "exists") && !names.is_empty() => {
            Ok(Reply::List(names.iter().map(|name| Reply::is(scripts.has(name))).collect()))
        }
        [subcommand] if is(subcommand, "kill") => {
            session.authorize("script|kill", Access::Admin)?;
            session.cluster.running.kill().map(|()| Reply::OK)
        }
        [subcommand, ..] if is(subcommand, "flush") && args.len() <= 2 => {
            session.authorize("script|flush", Access::Admin)?;
            scripts.clear();
            Ok(Reply::OK)
        }
        _ => Err(unknown_subcommand("script", args)),
    }
}

async fn backup(session: &mut Session, subcommand: &[u8]) -> Response {
    if is(subcommand, "begin") {
        let backup = session.backup.insert(Backup::begin(&session.cluster).await?);
        return Ok(Reply::List(
            [session.cluster.clock.now_ms(), backup.keys].map(|number| Reply::Whole(number as i64)).into(),
        ));
    }
    // The session keeps the backup only while more chunks can follow.
    let mut backup = match session.backup.take() {
        Some(backup) if is(subcommand, "next") => backup,
        _ => return Err(Error::new("ERR no backup has begun")),
    };
    let Some(chunk) = backup.next_chunk().await? else { return Ok(Reply::Nothing) };
    session.backup = Some(backup);
    Ok(Reply::Bytes(chunk))
}
