//! What a command answers, and its bytes on the way to a client.

use std::io::Write;

use redis_protocol::resp2::decode::decode_range;
use redis_protocol::resp2::types::RangeFrame;
use serde::{Deserialize, Serialize};

use crate::resp::Error;
use crate::resp::number;

/// The protocol that a client speaks: it says so with `HELLO`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Protocol {
    /// RESP2, which every client knows.
    #[default]
    Two,
    /// RESP3, which has types for maps, sets and numbers.
    Three,
}

/// An answer.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// A word, such as `OK`.
    Word(&'static str),
    /// A word that a script has chosen.
    Status(String),
    /// An error: a code in capitals, and the reason.
    Error(String),
    /// A whole number.
    Whole(i64),
    /// Any number.
    Real(f64),
    /// Bytes.
    Bytes(Vec<u8>),
    /// Nothing is there.
    Nothing,
    /// Nothing is there, where there could be a list.
    NoList,
    /// Answers in order.
    List(Vec<Self>),
    /// Answers in no order.
    Set(Vec<Self>),
    /// Names, each followed by its value.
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

    /// How many there are.
    pub(crate) fn count(count: usize) -> Self {
        Self::Whole(i64::try_from(count).unwrap_or(i64::MAX))
    }

    /// 1 for yes, 0 for no.
    pub(crate) fn is(so: bool) -> Self {
        Self::Whole(so.into())
    }

    pub(crate) fn bytes(bytes: &[u8]) -> Self {
        Self::Bytes(bytes.to_vec())
    }

    /// The reply to `TIME`, at so many microseconds since 1970.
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

    /// Reads a reply of [`Protocol::Two`]. Returns what comes after it, too; `None` if it is not whole.
    pub fn read(bytes: &[u8]) -> Option<(Self, &[u8])> {
        // Lists are taken apart here, since the parser has one frame for both kinds of nothing.
        if let Some(rest) = bytes.strip_prefix(b"*") {
            let (count, mut rest) = rest.split_at(rest.iter().position(|byte| *byte == b'\n')? + 1);
            let count = number::whole(count.trim_ascii_end())?;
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

    /// Appends its bytes.
    pub fn write(&self, protocol: Protocol, out: &mut Vec<u8>) {
        let is_new = protocol == Protocol::Three;
        let head = |out: &mut Vec<u8>, kind: char, number: usize| {
            write!(out, "{kind}{number}\r\n").expect("memory takes everything");
        };
        let all = |out: &mut Vec<u8>, replies: &[Self]| replies.iter().for_each(|reply| reply.write(protocol, out));
        match self {
            Self::Word(word) => {
                [b"+", word.as_bytes(), b"\r\n"].into_iter().for_each(|part| out.extend_from_slice(part))
            }
            // What a client has sent may be part of it, and must not end the line.
            Self::Error(text) | Self::Status(text) => {
                out.push(if matches!(self, Self::Error(_)) { b'-' } else { b'+' });
                out.extend(text.bytes().map(|byte| if byte == b'\r' || byte == b'\n' { b' ' } else { byte }));
                out.extend_from_slice(b"\r\n");
            }
            Self::Whole(number) => write!(out, ":{number}\r\n").expect("memory takes everything"),
            Self::Real(real) if is_new => out.extend_from_slice(format!(",{}\r\n", number::text(*real)).as_bytes()),
            Self::Real(real) => Self::Bytes(number::text(*real).into_bytes()).write(protocol, out),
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
