//! The pub/sub commands of a connection.

use super::session::Session;
use crate::cluster::channels::{By, Subscriber};
use crate::command::pattern::is_match;
use crate::command::{Args, is};
use crate::resp::reply::{Protocol, Reply};

/// Writes a push message: an array in RESP2, and the push type in RESP3.
fn push(protocol: Protocol, parts: Vec<Reply>, out: &mut Vec<u8>) {
    let start = out.len();
    Reply::List(parts).write(protocol, out);
    if protocol == Protocol::Three {
        out[start] = b'>';
    }
}

/// Writes queued messages until `out` reaches `bytes_max`.
pub(super) fn deliver(session: &Session, out: &mut Vec<u8>, bytes_max: usize) {
    let Some((subscriber, _)) = &session.subscriber else { return };
    while out.len() < bytes_max
        && let Some(delivery) = subscriber.next()
    {
        let mut parts = match delivery.pattern {
            Some(pattern) => vec![Reply::text("pmessage"), Reply::bytes(&pattern)],
            None => vec![Reply::text("message")],
        };
        parts.extend([&delivery.published.0, &delivery.published.1].map(|bytes| Reply::bytes(bytes)));
        push(session.protocol, parts, out);
    }
}

pub(super) fn change(session: &mut Session, command: &str, args: Args<'_, '_>, out: &mut Vec<u8>) {
    let by = if command.starts_with('p') { By::Pattern } else { By::Name };
    let ends = command.ends_with("unsubscribe");
    let Session { cluster, service, id, .. } = session;
    let (subscriber, _) =
        session.subscriber.get_or_insert_with(|| (Subscriber::new(cluster, *id), service.stats.subscribers.count()));
    let names = if args.is_empty() { subscriber.names(by) } else { args.iter().map(|name| name.to_vec()).collect() };
    let mut confirmed = Vec::new();
    for name in names {
        if ends {
            subscriber.unsubscribe(by, &name)
        } else {
            subscriber.subscribe(by, &name)
        }
        confirmed.push((Reply::Bytes(name), subscriber.count()));
    }
    let count = subscriber.count();
    confirmed.extend(confirmed.is_empty().then_some((Reply::Nothing, count)));
    // No message may follow the confirmation of an unsubscribe.
    if ends {
        deliver(session, out, usize::MAX);
    }
    for (name, count) in confirmed {
        push(session.protocol, vec![Reply::text(command), name, Reply::count(count)], out);
    }
    if count == 0 {
        session.subscriber = None;
    }
}

/// Executes `PUBSUB`, for the subscriptions on this node.
pub(super) fn inspect(session: &Session, args: Args<'_, '_>) -> Option<Reply> {
    let channels = &session.cluster.channels;
    Some(match args {
        [what, pattern @ ..] if is(what, "channels") && pattern.len() <= 1 => {
            let names = channels
                .names(By::Name)
                .into_iter()
                .filter(|name| pattern.iter().all(|pattern| is_match(pattern, name)));
            Reply::List(names.map(|name| Reply::bytes(&name)).collect())
        }
        [what, names @ ..] if is(what, "numsub") => Reply::List(
            names.iter().flat_map(|name| [Reply::bytes(name), Reply::count(channels.subscribers(name))]).collect(),
        ),
        [what] if is(what, "numpat") => Reply::count(channels.names(By::Pattern).len()),
        _ => return None,
    })
}
