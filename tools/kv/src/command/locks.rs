//! The `LOCK.*` commands, which are not part of Redis.

use super::{Args, Command, Error, ONE, Response, free, integer, is, read};
use crate::resp::reply::Reply;
use crate::store::Store;

/// The longest lease: a day.
const LEASE_MS_MAX: u64 = 86_400_000;

pub(super) const COMMANDS: &[Command] = &[
    // Allowed at the memory limit, so that holders can renew.
    free("lock.take", -4, ONE, take),
    free("lock.leave", 3, ONE, |store, args| Ok(Reply::is(store.leave_lock(args[0], args[1], None)))),
    read("lock.place", 3, ONE, |store, args| {
        Ok(store.locks.position(args[0], args[1]).map_or(Reply::Whole(-1), Reply::count))
    }),
    read("lock.info", 2, ONE, |store, args| {
        let Some(lock) = store.locks.0.get(args[0]) else { return Ok(Reply::List(Vec::new())) };
        let owners = lock.claims.iter().map(|claim| Reply::bytes(&claim.owner));
        Ok(Reply::List([Reply::Whole(lock.token as i64)].into_iter().chain(owners).collect()))
    }),
    // Proposed by the leader when a lease has expired.
    free("lock.end", 4, ONE, |store, args| {
        let renewed = u64::try_from(integer(args[2])?).map_err(|_| Error::NOT_INTEGER)?;
        Ok(Reply::is(store.leave_lock(args[0], args[1], Some(renewed))))
    }),
];

/// Replies with the fencing token (0 unless the owner holds the lock), and the queue position (-1 if not queued).
fn take(store: &mut Store, args: Args<'_, '_>) -> Response {
    let lease_ms = u64::try_from(integer(args[2])?).ok().filter(|ms| (100..=LEASE_MS_MAX).contains(ms));
    let lease_ms = lease_ms.ok_or(Error::new("ERR a lease takes from 100 ms to a day"))?;
    let waits = match &args[3..] {
        [] => true,
        [option] if is(option, "nowait") => false,
        _ => return Err(Error::SYNTAX),
    };
    let (position, token) = store.take_lock(args[0], args[1], lease_ms, waits);
    let before = position.map_or(Reply::Whole(-1), Reply::count);
    Ok(Reply::List(vec![Reply::Whole(if position == Some(0) { token as i64 } else { 0 }), before]))
}
