//! Introspection: `INFO`, `CONFIG GET` and `COMMAND`.

use std::fmt::Write;
use std::sync::atomic::Ordering;

use synod::tls::Access;

use super::builtin;
use super::session::Session;
use crate::cluster::read;
use crate::command::{self, Args, Command, Keys, is, pattern};
use crate::resp::Error;
use crate::resp::reply::Reply;

/// The Redis version reported to clients. The supported commands behave as in this version.
pub(super) const REDIS_VERSION: &str = "7.2.0";

fn resident_bytes() -> Option<usize> {
    let pages: usize = std::fs::read_to_string("/proc/self/statm").ok()?.split(' ').nth(1)?.parse().ok()?;
    Some(pages * rustix::param::page_size())
}

pub(super) async fn info(session: &Session, wanted: Args<'_, '_>) -> Reply {
    let service = &session.service;
    let usage = read::usage(&session.cluster).await;
    let stats = &service.stats;
    let human = |bytes: usize| format!("{:.2}M", bytes as f64 / f64::from(1 << 20));
    let keyspace = format!("keys={},expires={},avg_ttl=0", usage.keys, usage.expiring);
    let field = |name, value: &dyn std::fmt::Display| (name, value.to_string());
    let sections = [
        (
            "Server",
            vec![
                field("redis_version", &REDIS_VERSION),
                field("synod_version", &env!("CARGO_PKG_VERSION")),
                field("redis_mode", &"cluster"),
                field("tcp_port", &service.settings.listen.port()),
                field("uptime_in_seconds", &service.since.elapsed().as_secs()),
            ],
        ),
        (
            "Clients",
            vec![
                field("connected_clients", &stats.clients.get()),
                field("maxclients", &service.settings.clients_max),
                field("blocked_clients", &stats.blocked.get()),
                field("pubsub_clients", &stats.subscribers.get()),
            ],
        ),
        (
            "Memory",
            vec![
                field("used_memory", &usage.bytes),
                field("used_memory_human", &human(usage.bytes)),
                field("used_memory_rss", &resident_bytes().unwrap_or(0)),
                field("maxmemory", &usage.bytes_max),
                field("maxmemory_human", &human(usage.bytes_max)),
                field("maxmemory_policy", &"noeviction"),
            ],
        ),
        ("Persistence", vec![field("loading", &0), field("aof_enabled", &1)]),
        (
            "Stats",
            vec![
                field("total_connections_received", &stats.connections.load(Ordering::Relaxed)),
                field("total_commands_processed", &stats.commands.load(Ordering::Relaxed)),
                field("acl_access_denied_auth", &stats.refused_logins.load(Ordering::Relaxed)),
                field("client_output_buffer_limit_disconnections", &stats.overflows.load(Ordering::Relaxed)),
            ],
        ),
        (
            "Replication",
            vec![field("role", &if !session.forwards && session.view().is_replica() { "slave" } else { "master" })],
        ),
        ("Cluster", vec![field("cluster_enabled", &1)]),
        ("Keyspace", Vec::from_iter((usage.keys > 0).then(|| field("db0", &keyspace)))),
    ];
    let is_wanted = |section: &str| {
        wanted.is_empty()
            || wanted.iter().any(|name| [section, "all", "default", "everything"].iter().any(|choice| is(name, choice)))
    };
    let section = |(name, fields): (&str, Vec<(&str, String)>)| {
        fields.into_iter().fold(format!("# {name}\r\n"), |mut text, (name, value)| {
            write!(text, "{name}:{value}\r\n").expect("writes to memory succeed");
            text
        })
    };
    Reply::text(&sections.into_iter().filter(|(name, _)| is_wanted(name)).map(section).collect::<Vec<_>>().join("\r\n"))
}

pub(super) fn config(session: &Session, args: Args<'_, '_>) -> Result<Reply, Error> {
    let [what, patterns @ ..] = args else { return Err(Error::SYNTAX) };
    if !is(what, "get") || patterns.is_empty() {
        return Err(Error::new("ERR settings are in the file of the node, and cannot be changed here"));
    }
    let clients = session.service.settings.clients_max.to_string();
    let memory = session.cluster.topology.usage().bytes_max.to_string();
    let settings = [
        ("appendonly", "yes"),
        ("appendfsync", "always"),
        ("save", ""),
        ("databases", "1"),
        ("maxclients", &clients),
        ("maxmemory", &memory),
        ("maxmemory-policy", "noeviction"),
    ];
    let is_wanted =
        |name: &str| patterns.iter().any(|wanted| pattern::is_match(&wanted.to_ascii_lowercase(), name.as_bytes()));
    let wanted = settings.iter().filter(|(name, _)| is_wanted(name));
    Ok(Reply::Map(wanted.flat_map(|(name, value)| [Reply::text(name), Reply::text(value)]).collect()))
}

/// A command as `COMMAND` lists it.
fn describe(name: &str, arity: isize, keys: Keys, flags: &[&'static str]) -> Reply {
    let head = [
        Reply::text(name),
        Reply::Whole(arity as i64),
        Reply::Set(flags.iter().map(|flag| Reply::Word(flag)).collect()),
    ];
    let keys = [keys.first as i64, keys.last as i64, keys.step as i64].map(Reply::Whole);
    let rest = [Reply::Set(Vec::new()), Reply::Set(Vec::new()), Reply::List(Vec::new()), Reply::List(Vec::new())];
    Reply::List(head.into_iter().chain(keys).chain(rest).collect())
}

fn description(name: &[u8]) -> Option<Reply> {
    const NO_KEYS: Keys = Keys { first: 0, last: 0, step: 0 };
    if let Some(builtin) = builtin::find(name) {
        let keys = if builtin.name == "watch" { Keys { first: 1, last: -1, step: 1 } } else { NO_KEYS };
        let flag = match builtin.access {
            None => "no_auth",
            Some(Access::Admin) => "admin",
            Some(_) => "fast",
        };
        return Some(describe(builtin.name, builtin.arity, keys, &[flag]));
    }
    let is_by_name = is(name, "evalsha");
    let command = command::find_for_client(if is_by_name { b"eval" } else { name })?;
    let name = if is_by_name { "evalsha" } else { command.name };
    Some(match () {
        () if command.may_lack_keys() => describe(name, command.arity, NO_KEYS, &["noscript", "movablekeys"]),
        () if command.is_publish() => describe(name, command.arity, NO_KEYS, &["pubsub"]),
        () if command::blocking::is_blocking(command) => {
            describe(name, command.arity, command.keys, &["write", "blocking"])
        }
        () => describe(name, command.arity, command.keys, &[if command.writes() { "write" } else { "readonly" }]),
    })
}

/// `None` for an unknown subcommand.
pub(super) fn commands(args: Args<'_, '_>) -> Option<Result<Reply, Error>> {
    let names = || {
        let of_keys = command::all().map(|command| command.name).chain(["evalsha"]);
        of_keys.chain(builtin::names()).collect::<std::collections::BTreeSet<_>>().into_iter()
    };
    Some(Ok(match args {
        [] => Reply::List(names().filter_map(|name| description(name.as_bytes())).collect()),
        [what] if is(what, "count") => Reply::count(names().len()),
        [what] if is(what, "list") => Reply::List(names().map(Reply::text).collect()),
        // Given no docs, `redis-cli` falls back to its built-in completion and help.
        [what, ..] if is(what, "docs") => Reply::Map(Vec::new()),
        [what, names @ ..] if is(what, "info") => {
            Reply::List(names.iter().map(|name| description(name).unwrap_or(Reply::NoList)).collect())
        }
        [what, name, args @ ..] if is(what, "getkeys") => return Some(keys_of(name, args)),
        _ => return None,
    }))
}

fn keys_of(name: &[u8], args: Args<'_, '_>) -> Result<Reply, Error> {
    let argv = [&[if is(name, "evalsha") { b"eval" } else { name }], args].concat();
    let keys = match builtin::find(name) {
        Some(builtin) => {
            if builtin.name == "watch" {
                args.to_vec()
            } else {
                Vec::new()
            }
        }
        None => Command::for_client(&argv).or(Err(Error::new("ERR Invalid command specified")))?.keys_of(&argv),
    };
    if keys.is_empty() {
        return Err(Error::new("ERR The command has no key arguments"));
    }
    Ok(Reply::List(keys.into_iter().map(Reply::bytes).collect()))
}
