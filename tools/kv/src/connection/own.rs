//! Commands that concern the connection, the node or the cluster, and no key.

use std::time::Duration;

use super::{Connection, Transaction};
use crate::clock::keeper;
use crate::command::{self, Args, Error, is};
use crate::reply::{Protocol, Reply};
use crate::request::Words;
use crate::script::runner;
use crate::slots::slot_of;

type Run = fn(&mut Connection, Args<'_, '_>) -> Result<Reply, Error>;

/// What clients take for the version of Redis: its commands are those of this one, as far as they are here.
const REDIS_VERSION: &str = "7.2.0";

/// Name, number of words as in [`Command::arity`](crate::Command::arity), and what to do.
const COMMANDS: &[(&str, isize, Run)] = &[
    ("ping", -1, |_, args| command::constant::ping(args)),
    ("echo", 2, |_, args| command::constant::ping(args)),
    ("quit", -1, |client, _| {
        client.ends = true;
        Ok(Reply::OK)
    }),
    ("reset", 1, |client, _| {
        (client.protocol, client.takes_stale, client.transaction) = (Protocol::Two, false, None);
        client.watched.clear();
        client.name.clear();
        Ok(Reply::Word("RESET"))
    }),
    ("select", 2, |_, args| match args[0] {
        b"0" => Ok(Reply::OK),
        _ => Err(Error::new("ERR SELECT is not allowed in cluster mode")),
    }),
    ("hello", -1, hello),
    ("auth", -2, |_, _| {
        Err(Error::new(
            "ERR AUTH <password> called without any password configured for the default user. Are you sure your \
             configuration is correct?",
        ))
    }),
    ("client", -2, client),
    ("command", -1, commands),
    ("config", -2, config),
    ("info", -1, |client, _| Ok(Reply::Bytes(info(client).into_bytes()))),
    ("cluster", -2, cluster),
    ("readonly", 1, |client, _| {
        client.takes_stale = true;
        Ok(Reply::OK)
    }),
    ("readwrite", 1, |client, _| {
        client.takes_stale = false;
        Ok(Reply::OK)
    }),
    ("script", -2, |client, args| match args {
        [what, text] if is(what, "load") => {
            runner::check_syntax(&client.shared, text)?;
            Ok(Reply::Bytes(client.shared.scripts.add(text).into_bytes()))
        }
        [what] if is(what, "kill") => client.shared.runner.running.kill().map(|()| Reply::OK),
        [what, names @ ..] if is(what, "exists") && !names.is_empty() => {
            Ok(Reply::List(names.iter().map(|name| Reply::is(client.shared.scripts.has(name))).collect()))
        }
        [what, ..] if is(what, "flush") && args.len() <= 2 => {
            client.shared.scripts.clear();
            Ok(Reply::OK)
        }
        _ => Err(unknown_part(args, "script")),
    }),
    ("time", 1, |client, _| Ok(Reply::time(client.shared.clock.now_us()))),
    (keeper::NAME, 1, |_, _| Ok(keeper::reply())),
    // From another node, for a client of that one.
    (crate::others::NAME, -3, execute),
    (crate::holds::NAME, -1, hold),
    ("multi", 1, |client, _| {
        if client.transaction.is_some() {
            return Ok(Reply::Error("ERR MULTI calls can not be nested".into()));
        }
        client.transaction = Some(Transaction::default());
        Ok(Reply::OK)
    }),
    ("watch", -2, |client, args| {
        if client.transaction.is_some() {
            return Ok(Reply::Error("ERR WATCH inside MULTI is not allowed".into()));
        }
        if !client.shared.settings.forwards {
            client.common_group(slot_of(args[0]), args.iter().copied())?;
        }
        for key in args {
            let (group, name) = (client.shared.group_of(slot_of(key)), key.to_vec());
            let read = move |machine: &crate::Machine| (machine.version(&name), name);
            let told =
                client.shared.handle.query(group, synod::Consistency::Linearizable, super::READ_PATIENCE, read).wait();
            let (version, name) = told.map_err(|error| Error(format!("CLUSTERDOWN {error}").into()))?;
            client.watched.push((name, version));
        }
        Ok(Reply::OK)
    }),
    ("unwatch", 1, |client, _| {
        client.watched.clear();
        Ok(Reply::OK)
    }),
    ("discard", 1, |client, _| {
        client.watched.clear();
        client.transaction.take().map(|_| Reply::OK).ok_or(Error::new("ERR DISCARD without MULTI"))
    }),
];

/// Whether a command does not wait for the end of a transaction.
pub(super) fn is_at_once(name: &[u8]) -> bool {
    ["discard", "quit", "reset", "watch", "multi"].iter().any(|own| is(name, own))
}

/// Whether a command waits for groups, other nodes or Lua.
pub(super) fn waits(words: &Words) -> bool {
    let loads = matches!(&words[..], [name, what, _] if is(name, "script") && is(what, "load"));
    loads || ["watch", "cluster", crate::others::NAME, crate::holds::NAME].iter().any(|own| is(&words[0], own))
}

/// Whether a command must know which group has which keys.
pub(super) fn needs_groups(words: &Words) -> bool {
    if is(&words[0], "cluster") {
        return words.len() > 1 && !["info", "keyslot", "myid"].iter().any(|what| is(&words[1], what));
    }
    is(&words[0], "watch") || matches!(find(words), Ok(None))
}

/// What to do for such a command.
pub(super) fn find(words: &Words) -> Result<Option<Run>, Error> {
    let asked = &words[0];
    let Some((name, arity, run)) = COMMANDS.iter().find(|(name, ..)| name.len() == asked.len() && is(asked, name))
    else {
        return Ok(None);
    };
    let (fits, count) = (words.len() == arity.unsigned_abs(), arity.unsigned_abs());
    if fits || *arity < 0 && words.len() > count { Ok(Some(*run)) } else { Err(Error::arguments(name)) }
}

/// Executes entries, each in the group that is named before it, all at the same time. Several are answered with a list.
fn execute(client: &mut Connection, args: Args<'_, '_>) -> Result<Reply, Error> {
    let (pairs, []) = args.as_chunks() else { return Err(Error::SYNTAX) };
    let group = |[group, _]: &[&[u8]; 2]| crate::number::whole(group).and_then(|group| u64::try_from(group).ok());
    let groups: Vec<u64> = pairs.iter().map(group).collect::<Option<_>>().ok_or(Error::NO_WHOLE)?;
    let sent: Vec<_> = groups
        .iter()
        .zip(pairs)
        .map(|(group, [_, entry])| client.others.propose(&client.shared, *group, entry))
        .collect();
    let replies = sent.into_iter().map(|sent| match sent.wait() {
        Ok(executed) => Reply::maybe(executed.answer),
        Err(error @ synod::ProposeError::Unknown) => Reply::Error(format!("{} {error}", crate::others::UNKNOWN)),
        Err(error) => client.refusal(0, error),
    });
    let mut replies: Vec<Reply> = replies.collect();
    Ok(if replies.len() == 1 { replies.remove(0) } else { Reply::List(replies) })
}

fn hold(client: &mut Connection, args: Args<'_, '_>) -> Result<Reply, Error> {
    let number = |word| crate::number::whole(word).and_then(|of| u64::try_from(of).ok()).ok_or(Error::NO_WHOLE);
    match args {
        [] => client.others.release(),
        [group, ms, keys @ ..] => {
            client.others.hold_here(&client.shared, number(group)?, keys, Duration::from_millis(number(ms)?));
        }
        _ => return Err(Error::SYNTAX),
    }
    Ok(text(""))
}

fn text(text: &str) -> Reply {
    Reply::bytes(text.as_bytes())
}

fn hello(client: &mut Connection, args: Args<'_, '_>) -> Result<Reply, Error> {
    let mut rest = args;
    let mut protocol = client.protocol;
    if let [version, after @ ..] = args {
        protocol = match *version {
            b"2" => Protocol::Two,
            b"3" => Protocol::Three,
            _ => return Err(Error::new("NOPROTO unsupported protocol version")),
        };
        rest = after;
    }
    while !rest.is_empty() {
        rest = match rest {
            [option, _, _, after @ ..] if is(option, "auth") => after,
            [option, name, after @ ..] if is(option, "setname") => {
                client.name = name.to_vec();
                after
            }
            _ => return Err(Error::SYNTAX),
        };
    }
    client.protocol = protocol;
    Ok(Reply::Map(vec![
        text("server"),
        text("redis"),
        text("version"),
        text(REDIS_VERSION),
        text("proto"),
        Reply::Whole(if protocol == Protocol::Three { 3 } else { 2 }),
        text("id"),
        Reply::Whole(client.id as i64),
        text("mode"),
        text("cluster"),
        text("role"),
        text("master"),
        text("modules"),
        Reply::List(Vec::new()),
    ]))
}

fn client(client: &mut Connection, args: Args<'_, '_>) -> Result<Reply, Error> {
    match args {
        [what] if is(what, "id") => Ok(Reply::Whole(client.id as i64)),
        [what] if is(what, "getname") => Ok(Reply::maybe(Some(&client.name).filter(|name| !name.is_empty()))),
        [what, name] if is(what, "setname") => {
            client.name = name.to_vec();
            Ok(Reply::OK)
        }
        [what, _, _] if is(what, "setinfo") => Ok(Reply::OK),
        [what, _] if is(what, "no-evict") || is(what, "no-touch") => Ok(Reply::OK),
        _ => Err(unknown_part(args, "client")),
    }
}

fn unknown_part(args: Args<'_, '_>, command: &str) -> Error {
    let part = String::from_utf8_lossy(args[0]);
    Error(
        format!(
            "ERR unknown subcommand or wrong number of arguments for '{part}'. Try {} HELP.",
            command.to_uppercase()
        )
        .into(),
    )
}

fn commands(_: &mut Connection, args: Args<'_, '_>) -> Result<Reply, Error> {
    let one = |command: &command::Command| {
        let flag = Reply::Word(if command.writes() { "write" } else { "readonly" });
        let keys = command.keys;
        let number = |number: isize| Reply::Whole(number as i64);
        Reply::List(vec![
            text(command.name),
            number(command.arity),
            Reply::Set(vec![flag]),
            number(keys.first as isize),
            number(keys.last),
            number(keys.step as isize),
            Reply::Set(Vec::new()),
            Reply::Set(Vec::new()),
            Reply::List(Vec::new()),
            Reply::List(Vec::new()),
        ])
    };
    match args {
        [] => Ok(Reply::List(command::all().map(one).collect())),
        [what] if is(what, "count") => Ok(Reply::count(command::all().count())),
        // Without descriptions, `redis-cli` completes and explains commands by itself.
        [what, ..] if is(what, "docs") => Ok(Reply::Map(Vec::new())),
        [what, names @ ..] if is(what, "info") => {
            Ok(Reply::List(names.iter().map(|name| command::find(name).map_or(Reply::NoList, one)).collect()))
        }
        _ => Err(unknown_part(args, "command")),
    }
}

fn config(client: &mut Connection, args: Args<'_, '_>) -> Result<Reply, Error> {
    let [what, patterns @ ..] = args else { return Err(Error::SYNTAX) };
    if !is(what, "get") || patterns.is_empty() {
        return Err(Error::new("ERR settings are in the file of the node, and cannot be changed here"));
    }
    let clients = client.shared.settings.clients_max.to_string();
    let settings =
        [("appendonly", "yes"), ("appendfsync", "always"), ("save", ""), ("databases", "1"), ("maxclients", &clients)];
    let wanted = settings.iter().filter(|(name, _)| {
        patterns.iter().any(|pattern| crate::pattern::fits(&pattern.to_ascii_lowercase(), name.as_bytes()))
    });
    Ok(Reply::Map(wanted.flat_map(|(name, value)| [text(name), text(value)]).collect()))
}

fn info(client: &Connection) -> String {
    let shared = &client.shared;
    let version = env!("CARGO_PKG_VERSION");
    format!(
        "# Server\r\nredis_version:{REDIS_VERSION}\r\nsynod_version:{version}\r\nredis_mode:cluster\r\ntcp_port:{}\r\n\
         uptime_in_seconds:{}\r\n\r\n# Clients\r\nconnected_clients:{}\r\nmaxclients:{}\r\n\r\n# Persistence\r\nloading:0\r\n\
         aof_enabled:1\r\n\r\n# Replication\r\nrole:master\r\n\r\n# Cluster\r\ncluster_enabled:1\r\n",
        shared.settings.listen.port(),
        shared.since.elapsed().as_secs(),
        shared.client_count(),
        shared.settings.clients_max,
    )
}

// ---- the cluster ----

fn node_id(node: u64) -> Reply {
    text(&format!("{node:040x}"))
}

fn cluster(client: &mut Connection, args: Args<'_, '_>) -> Result<Reply, Error> {
    let shared = &client.shared;
    // Only what needs no groups gets here before the store is open.
    let count = if shared.is_open() { shared.groups() } else { 0 };
    let groups = 1..=count;
    match args {
        [what, key] if is(what, "keyslot") => Ok(Reply::Whole(slot_of(key).into())),
        [what] if is(what, "myid") => Ok(node_id(shared.handle.node())),
        [what] if is(what, "info") => {
            let led = groups.filter(|group| shared.handle.leader(*group).is_some()).count() as u64;
            let state = if count > 0 && led == count { "ok" } else { "fail" };
            let nodes = shared.settings.nodes.len();
            Ok(text(&format!(
                "cluster_enabled:1\r\ncluster_state:{state}\r\ncluster_slots_assigned:16384\r\ncluster_known_nodes:{nodes}\r\n\
                 cluster_size:{count}\r\n"
            )))
        }
        [what] if is(what, "slots") => {
            let told = groups.filter_map(|group| {
                let (leader, slots) = (shared.handle.leader(group)?, shared.slots_of(group));
                let (first, others): (Vec<_>, Vec<_>) =
                    shared.settings.nodes.iter().partition(|(node, _)| **node == leader);
                let node = |(node, address): (&u64, &std::net::SocketAddr)| {
                    let (host, port) = (text(&address.ip().to_string()), Reply::Whole(address.port().into()));
                    Reply::List(vec![host, port, node_id(*node), Reply::List(Vec::new())])
                };
                let ends = [slots.start, slots.end - 1].map(|slot| Reply::Whole(slot.into()));
                Some(Reply::List(ends.into_iter().chain(first.into_iter().chain(others).map(node)).collect()))
            });
            Ok(Reply::List(told.collect()))
        }
        [what] if is(what, "shards") => {
            let map = |pairs: Vec<(&str, Reply)>| {
                Reply::Map(pairs.into_iter().flat_map(|(name, value)| [text(name), value]).collect())
            };
            let shard = |group| {
                let (leader, slots) = (shared.handle.leader(group), shared.slots_of(group));
                let node = |(node, address): (&u64, &std::net::SocketAddr)| {
                    map(vec![
                        ("id", node_id(*node)),
                        ("port", Reply::Whole(address.port().into())),
                        ("ip", text(&address.ip().to_string())),
                        ("endpoint", text(&address.ip().to_string())),
                        ("role", text(if leader == Some(*node) { "master" } else { "replica" })),
                        ("replication-offset", Reply::Whole(0)),
                        ("health", text("online")),
                    ])
                };
                let ends = [slots.start, slots.end - 1].map(|slot| Reply::Whole(slot.into()));
                map(vec![
                    ("slots", Reply::List(ends.into())),
                    ("nodes", Reply::List(shared.settings.nodes.iter().map(node).collect())),
                ])
            };
            Ok(Reply::List(groups.map(shard).collect()))
        }
        [what] if is(what, "nodes") => {
            let own = shared.handle.node();
            let leaders: Vec<_> = groups.map(|group| (group, shared.handle.leader(group))).collect();
            let line = |(node, address): (&u64, &std::net::SocketAddr)| {
                let led = leaders
                    .iter()
                    .filter(|(_, leader)| *leader == Some(*node))
                    .map(|(group, _)| shared.slots_of(*group));
                let slots: String = led.map(|slots| format!(" {}-{}", slots.start, slots.end - 1)).collect();
                let own = if *node == own { "myself," } else { "" };
                format!("{node:040x} {address}@{} {own}master - 0 0 {node} connected{slots}\n", address.port())
            };
            Ok(text(&shared.settings.nodes.iter().map(line).collect::<String>()))
        }
        _ => Err(unknown_part(args, "cluster")),
    }
}
