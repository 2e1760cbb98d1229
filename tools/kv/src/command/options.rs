//! Options that several commands take.

use super::{Args, Error, integer, is};
use crate::command::pattern::is_match;
use crate::resp::number;
use crate::resp::reply::Reply;
use crate::store::Store;

/// The latest allowed deadline, so that sums of times cannot overflow.
pub(crate) const TIME_MAX: i64 = i64::MAX / 2;

/// The unit of an expiry argument: `EX`, `PX`, `EXAT` or `PXAT`.
#[derive(Clone, Copy)]
pub(super) struct Unit {
    pub(super) ms: i64,
    pub(super) is_absolute: bool,
}

impl Unit {
    pub(super) fn named(arg: &[u8]) -> Option<Self> {
        let units = [("ex", 1000, false), ("px", 1, false), ("exat", 1000, true), ("pxat", 1, true)];
        let (_, ms, is_absolute) = units.into_iter().find(|(name, ..)| is(arg, name))?;
        Some(Self { ms, is_absolute })
    }

    /// Converts an expiry argument to a deadline in Unix milliseconds.
    pub(super) fn deadline(self, store: &Store, text: &[u8], command: &str) -> Result<i64, Error> {
        let invalid = || Error(format!("ERR invalid expire time in '{command}' command").into());
        let ms = integer(text)?.checked_mul(self.ms).ok_or_else(invalid)?;
        let since = if self.is_absolute { 0 } else { store.now_ms() as i64 };
        ms.checked_add(since).filter(|ms| *ms <= TIME_MAX).ok_or_else(invalid)
    }

    /// Like [`Unit::deadline`], but the argument must be positive.
    pub(super) fn positive_deadline(self, store: &Store, text: &[u8], command: &str) -> Result<u64, Error> {
        let given = integer(text)?;
        let deadline = self.deadline(store, text, command)?;
        let invalid = Error(format!("ERR invalid expire time in '{command}' command").into());
        if given > 0 { Ok(deadline as u64) } else { Err(invalid) }
    }
}

/// The arguments of `SCAN`, `HSCAN`, `SSCAN` and `ZSCAN`.
pub(super) struct Scan<'a> {
    pub(super) from: u64,
    pub(super) count: usize,
    pattern: Option<&'a [u8]>,
    pub(super) kind: Option<&'a [u8]>,
}

impl<'a> Scan<'a> {
    /// `has_kinds`: whether the `TYPE` option is allowed.
    pub(super) fn read(args: Args<'_, 'a>, has_kinds: bool) -> Result<Self, Error> {
        let from = number::integer(args[0]).and_then(|from| u64::try_from(from).ok());
        let mut scan =
            Self { from: from.ok_or(Error::new("ERR invalid cursor"))?, count: 10, pattern: None, kind: None };
        for pair in args[1..].chunks(2) {
            match *pair {
                [option, value] if is(option, "match") => scan.pattern = Some(value),
                [option, value] if is(option, "count") => {
                    scan.count =
                        usize::try_from(integer(value)?).ok().filter(|count| *count > 0).ok_or(Error::SYNTAX)?;
                }
                [option, value] if is(option, "type") && has_kinds => scan.kind = Some(value),
                _ => return Err(Error::SYNTAX),
            }
        }
        Ok(scan)
    }

    pub(super) fn wants(&self, name: &[u8]) -> bool {
        self.pattern.is_none_or(|pattern| is_match(pattern, name))
    }

    /// Builds the reply: the next cursor, and the matches.
    pub(super) fn reply(next: u64, found: Vec<Reply>) -> Reply {
        Reply::List(vec![Reply::Bytes(next.to_string().into_bytes()), Reply::List(found)])
    }
}
