//! Replies, and their RESP encoding.

use std::io::Write;

use redis_protocol::resp2::decode::decode_range;
use redis_protocol::resp2::types::RangeFrame;
use serde::{Deserialize, Serialize};

use crate::resp::Error;
use crate::resp::number;

/// The RESP version of a connection. A client selects it with `HELLO`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Protocol {
    /// RESP2, which every client supports.
    #[default]
    #[doc(alias = "RESP2")]
    Two,
    /// RESP3, which adds types for maps, sets and doubles.
    #[doc(alias = "RESP3")]
    Three,
}

/// The reply to a command.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// A constant simple string, such as `OK`.
    #[doc(alias = "SimpleString")]
    Word(&'static str),
    /// A simple string that is built at run time, such as a script's status reply.
    Status(String),
    /// An error: an uppercase code, followed by the message.
    Error(String),
    /// An integer.
    #[doc(alias = "Integer")]
    Whole(i64),
    /// A double; a bulk string in RESP2.
    #[doc(alias = "Double")]
    Real(f64),
    /// A bulk string.
    Bytes(Vec<u8>),
    /// Null; the null bulk string in RESP2.
    #[doc(alias = "Null")]
    Nothing,
    /// Null; the null array in RESP2.
    #[doc(alias = "NullArray")]
    NoList,
    /// An array.
    List(Vec<Self>),
    /// A set; an array in RESP2.
    Set(Vec<Self>),
    /// A map, as alternating keys and values; an array in RESP2.
    Map(Vec<Self>),
    /// Members of a sorted set with their scores.
    Scores(Vec<(Vec<u8>, f64)>),
}

impl From<Error> for Reply {
    fn from(error: Error) -> Self {
        Self::Error(error.0.into_owned())
    }
}

impl Reply {
    /// `OK`.
    pub const OK: Self = Self::Word("OK");

    pub(crate) fn count(count: usize) -> Self {
        Self::Whole(i64::try_from(count).unwrap_or(i64::MAX))
    }

    /// 1 for true, 0 for false.
    pub(crate) fn is(so: bool) -> Self {
        Self::Whole(so.into())
    }

    pub(crate) fn bytes(bytes: &[u8]) -> Self {
        Self::Bytes(bytes.to_vec())
    }

    /// The reply to `TIME`, for a Unix time in microseconds.
    pub(crate) fn time(us: u64) -> Self {
        Self::List([us / 1_000_000, us % 1_000_000].map(|part| Self::Bytes(part.to_string().into_bytes())).into())
    }

    pub(crate) fn maybe(bytes: Option<impl AsRef<[u8]>>) -> Self {
        bytes.map_or(Self::Nothing, |bytes| Self::bytes(bytes.as_ref()))
    }

    pub(crate) fn text(text: &str) -> Self {
        Self::bytes(text.as_bytes())
    }

    pub(crate) fn encoded(&self, protocol: Protocol) -> Vec<u8> {
        let mut out = Vec::new();
        self.write(protocol, &mut out);
        out
    }

    /// Parses a RESP2 reply, and returns it with the remaining bytes. `None` if it is incomplete or malformed.
    pub fn read(bytes: &[u8]) -> Option<(Self, &[u8])> {
        // Parse arrays here, since `redis-protocol` does not distinguish the null array from the null string.
        if let Some(rest) = bytes.strip_prefix(b"*") {
            let (count, mut rest) = rest.split_at(rest.iter().position(|byte| *byte == b'\n')? + 1);
            let count = number::integer(count.trim_ascii_end())?;
            let mut replies = Vec::new();
            for _ in 0..count {
                let (reply, after) = Self::read(rest)?;
                replies.push(reply);
                rest = after;
            }
            return Some((if count == -1 { Self::NoList } else { Self::List(replies) }, rest));
        }
        let (frame, taken) = decode_range(bytes).ok()??;
        let text = |(begin, end)| String::from_utf8_lossy(&bytes[begin..end]).into_owned();
        let reply = match frame {
            RangeFrame::SimpleString((begin, end)) if bytes[begin..end] == *b"OK" => Self::OK,
            RangeFrame::SimpleString(range) => Self::Status(text(range)),
            RangeFrame::Error(range) => Self::Error(text(range)),
            RangeFrame::Integer(number) => Self::Whole(number),
            RangeFrame::BulkString((begin, end)) => Self::bytes(&bytes[begin..end]),
            RangeFrame::Null => Self::Nothing,
            RangeFrame::Array(_) => return None,
        };
        Some((reply, &bytes[taken..]))
    }

    /// Appends the reply's encoding to `out`.
    pub fn write(&self, protocol: Protocol, out: &mut Vec<u8>) {
        let is_new = protocol == Protocol::Three;
        let head = |out: &mut Vec<u8>, kind: char, number: usize| {
            write!(out, "{kind}{number}\r\n").expect("writes to memory succeed");
        };
        let all = |out: &mut Vec<u8>, replies: &[Self]| {
            for reply in replies {
                reply.write(protocol, out);
            }
        };
        match self {
            Self::Word(word) => {
                for part in [b"+", word.as_bytes(), b"\r\n"] {
                    out.extend_from_slice(part);
                }
            }
            // The text may contain client input, which must not inject a line break.
            Self::Error(text) | Self::Status(text) => {
                out.push(if matches!(self, Self::Error(_)) { b'-' } else { b'+' });
                out.extend(text.bytes().map(|byte| if byte == b'\r' || byte == b'\n' { b' ' } else { byte }));
                out.extend_from_slice(b"\r\n");
            }
            Self::Whole(number) => write!(out, ":{number}\r\n").expect("writes to memory succeed"),
            Self::Real(float) if is_new => out.extend_from_slice(format!(",{}\r\n", number::text(*float)).as_bytes()),
            Self::Real(float) => Self::Bytes(number::text(*float).into_bytes()).write(protocol, out),
            Self::Bytes(bytes) => {
                head(out, '$', bytes.len());
                out.extend_from_slice(bytes);
                out.extend_from_slice(b"\r\n");
            }
            Self::Nothing | Self::NoList if is_new => out.extend_from_slice(b"_\r\n"),
            Self::Nothing => out.extend_from_slice(b"$-1\r\n"),
            Self::NoList => out.extend_from_slice(b"*-1\r\n"),
            Self::Map(replies) if is_new => {
                head(out, '%', replies.len() / 2);
                all(out, replies);
            }
            Self::Set(replies) if is_new => {
                head(out, '~', replies.len());
                all(out, replies);
            }
            Self::Scores(members) => {
                head(out, '*', if is_new { members.len() } else { 2 * members.len() });
                for (member, score) in members {
                    if is_new {
                        head(out, '*', 2);
                    }
                    Self::bytes(member).write(protocol, out);
                    Self::Real(*score).write(protocol, out);
                }
            }
            Self::List(replies) | Self::Set(replies) | Self::Map(replies) => {
                head(out, '*', replies.len());
                all(out, replies);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_reads_the_same() {
        let replies = vec![Reply::OK, Reply::Error("ERR no".into()), Reply::Whole(-5), Reply::Nothing, Reply::NoList];
        let reply = Reply::List([replies, vec![Reply::bytes(b"a\r\nb"), Reply::List(Vec::new())]].concat());
        let mut out = Vec::new();
        reply.write(Protocol::Two, &mut out);
        assert_eq!(Reply::read(&out), Some((reply, &[][..])));
        (0..out.len()).for_each(|end| assert_eq!(Reply::read(&out[..end]), None));
        assert_eq!(Reply::read(b"*999999999999\r\n"), None);
    }

    #[test]
    fn both_protocols_have_their_forms() {
        let reply = Reply::List(vec![
            Reply::OK,
            Reply::Error("ERR no\r\nway".into()),
            Reply::Real(1.5),
            Reply::Nothing,
            Reply::Map(vec![Reply::bytes(b"a"), Reply::Whole(-1)]),
        ]);
        let written = |protocol| {
            let mut out = Vec::new();
            reply.write(protocol, &mut out);
            String::from_utf8(out).unwrap()
        };
        let two = "*5\r\n+OK\r\n-ERR no  way\r\n$3\r\n1.5\r\n$-1\r\n*2\r\n$1\r\na\r\n:-1\r\n";
        assert_eq!(written(Protocol::Two), two);
        assert_eq!(written(Protocol::Three), "*5\r\n+OK\r\n-ERR no  way\r\n,1.5\r\n_\r\n%1\r\n$1\r\na\r\n:-1\r\n");
    }
}
