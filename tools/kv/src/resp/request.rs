//! Parses clients' commands: RESP arrays of bulk strings, or inline commands.
//!
//! Size limits are enforced before the data is buffered.

use crate::resp::frames::{BAD_LENGTH, Frames};
use crate::resp::strings::Strings;

/// The maximum size of an argument: a command must fit into one log entry.
pub(crate) const ARG_BYTES_MAX: usize = 32 << 20;
/// The maximum number of arguments, as in Redis.
const ARGS_MAX: usize = 1 << 20;
/// The maximum total size of a command's arguments.
pub(crate) const BYTES_MAX: usize = 48 << 20;

/// The limits before a client has authenticated, as in Redis.
const UNAUTHENTICATED_ARGS_MAX: usize = 10;
const UNAUTHENTICATED_ARG_BYTES_MAX: usize = 16 << 10;

const TOO_LONG: &str = "the command is too long";

/// An incremental command parser.
#[derive(Default)]
pub(crate) struct Requests {
    frames: Frames,
    /// The command being parsed, and the number of arguments still missing.
    argv: Strings,
    missing: usize,
    /// Argument buffers of the previous command, in reverse order, for reuse.
    spare: Strings,
    bytes: usize,
    is_unauthenticated: bool,
}

impl Requests {
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.frames.push(bytes);
    }

    /// Selects the lower limits for unauthenticated clients, or the normal limits.
    pub(crate) fn set_unauthenticated(&mut self, is_unauthenticated: bool) {
        self.is_unauthenticated = is_unauthenticated;
    }

    /// The number of bytes received but not parsed yet.
    pub(crate) fn unread(&self) -> usize {
        self.frames.unread()
    }

    /// Reuses the buffers of the command that was just returned, unless they are large.
    pub(crate) fn recycle(&mut self, mut argv: Strings) {
        if self.spare.len() + argv.capacity() <= 16 && argv.iter().all(|arg| arg.capacity() <= 1024) {
            self.spare.extend(argv.drain(..).rev());
            self.argv = argv;
        }
    }

    /// The next complete command, which may be empty. After an error, the stream cannot be parsed any further.
    pub(crate) fn next(&mut self) -> Result<Option<Strings>, &'static str> {
        if self.missing == 0 {
            let Some(line) = self.frames.line()? else { return Ok(None) };
            let Some(count) = line.strip_prefix(b"*") else {
                let argv = split(line).ok_or("unbalanced quotes in request")?;
                return if is_http(&argv) { Err("this port does not speak HTTP") } else { Ok(Some(argv)) };
            };
            let count = crate::resp::number::integer(count).filter(|count| *count <= ARGS_MAX as i64);
            self.missing = usize::try_from(count.ok_or("invalid multibulk length")?).unwrap_or(0);
            if self.is_unauthenticated && self.missing > UNAUTHENTICATED_ARGS_MAX {
                return Err("unauthenticated multibulk length");
            }
            self.bytes = 0;
        }
        while self.missing > 0 {
            let budget = BYTES_MAX.checked_sub(self.bytes + 4).ok_or(TOO_LONG)?;
            let (limit, if_longer) = match self.is_unauthenticated {
                true => (UNAUTHENTICATED_ARG_BYTES_MAX, "unauthenticated bulk length"),
                false if budget < ARG_BYTES_MAX => (budget, TOO_LONG),
                false => (ARG_BYTES_MAX, BAD_LENGTH),
            };
            let Some(arg) = self.frames.bulk_string(limit, if_longer)? else { return Ok(None) };
            let mut own = self.spare.pop().unwrap_or_default();
            arg.clone_into(&mut own);
            self.argv.push(own);
            self.bytes = self.bytes + arg.len() + 4;
            self.missing -= 1;
        }
        Ok(Some(std::mem::take(&mut self.argv)))
    }
}

/// Whether an inline command is the start of an HTTP request. A web page can make a browser send one to any port, with
/// commands as its body. Redis looks for `POST` and `Host:`; the request line covers methods that are commands, too.
fn is_http(argv: &Strings) -> bool {
    match &argv[..] {
        [_, target, version] if target.starts_with(b"/") && version.starts_with(b"HTTP/") => true,
        [name, ..] => name.eq_ignore_ascii_case(b"post") || name.eq_ignore_ascii_case(b"host:"),
        [] => false,
    }
}

/// Splits an inline command at whitespace. Quoted arguments may contain spaces, and double-quoted ones escapes such as
/// `\n` and `\x00`. `None` if a quote is unterminated, or text directly follows a closing quote.
fn split(line: &[u8]) -> Option<Strings> {
    let mut argv = Strings::new();
    let mut rest = line.trim_ascii();
    while let Some(first) = rest.first() {
        let mut arg = Vec::new();
        if let quote @ (b'"' | b'\'') = first {
            rest = &rest[1..];
            loop {
                let (byte, after) = rest.split_first()?;
                rest = after;
                match *byte {
                    end if end == *quote => break,
                    b'\\' if *quote == b'"' => {
                        let (code, after) = rest.split_first()?;
                        if *code == b'x'
                            && let Some(hex) = rest.get(1..3)
                            && let Ok(hex) = std::str::from_utf8(hex)
                            && let Ok(byte) = u8::from_str_radix(hex, 16)
                        {
                            arg.push(byte);
                            rest = &rest[3..];
                            continue;
                        }
                        rest = after;
                        arg.push(match code {
                            b'n' => b'\n',
                            b'r' => b'\r',
                            b't' => b'\t',
                            b'a' => 7,
                            b'b' => 8,
                            plain => *plain,
                        });
                    }
                    b'\\' if rest.first() == Some(&b'\'') => {
                        arg.push(b'\'');
                        rest = &rest[1..];
                    }
                    plain => arg.push(plain),
                }
            }
            if rest.first().is_some_and(|next| !next.is_ascii_whitespace()) {
                return None;
            }
        } else {
            let end = rest.iter().position(u8::is_ascii_whitespace).unwrap_or(rest.len());
            arg.extend_from_slice(&rest[..end]);
            rest = &rest[end..];
        }
        argv.push(arg);
        rest = rest.trim_ascii_start();
    }
    Some(argv)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::frames::LINE_BYTES_MAX;

    fn argv(argv: &[&str]) -> Strings {
        argv.iter().map(|arg| arg.as_bytes().to_vec()).collect()
    }

    #[test]
    fn commands_are_read_whatever_pieces_they_come_in() {
        let sent =
            b"*2\r\n$3\r\nGET\r\n$4\r\na\r\nb\r\nPING\r\n*0\r\n\r\n set \"a b\\x41\\n\" 'c d'\n*1\r\n$4\r\nQUIT\r\n";
        let all = [
            argv(&["GET", "a\r\nb"]),
            argv(&["PING"]),
            argv(&[]),
            argv(&[]),
            argv(&["set", "a bA\n", "c d"]),
            argv(&["QUIT"]),
        ];
        for piece in 1..sent.len() {
            let (mut requests, mut read) = (Requests::default(), Vec::new());
            for part in sent.chunks(piece) {
                requests.push(part);
                while let Some(argv) = requests.next().unwrap() {
                    read.push(argv);
                }
            }
            assert_eq!(read, all, "in pieces of {piece}");
        }
    }

    #[test]
    fn what_is_too_long_or_no_command_is_refused_at_once() {
        let long = format!("*1\r\n${}\r\n", 1_u64 << 63);
        let line = "x".repeat(LINE_BYTES_MAX + 1);
        let (zeros, arg) = (format!("*1\r\n${}", "0".repeat(40)), format!("*1\r\n${}\r\n", ARG_BYTES_MAX + 1));
        let cases: [&str; 15] = [
            "POST * HTTP/1.1\r\n",
            "DEL /key HTTP/1.1\r\n",
            "host: localhost\r\n",
            &long,
            &line,
            &zeros,
            &arg,
            "*1\r\n$1\na\n",
            "*1\r\n*1\r\n",
            "*9999999\r\n",
            "*x\r\n",
            "*1\r\n$-1\r\n",
            "*1\r\n+OK\r\n",
            "set \"a\n",
            "set \"a\"b\n",
        ];
        for case in cases {
            let mut requests = Requests::default();
            requests.push(case.as_bytes());
            assert!(requests.next().is_err(), "{}", &case[..case.len().min(20)]);
        }
        let mut requests = Requests::default();
        requests.push(b"*3\r\n");
        for _ in 0..2 {
            requests.push(format!("${ARG_BYTES_MAX}\r\n").as_bytes());
            if requests.next().is_err() {
                return;
            }
            requests.push(&vec![b'x'; ARG_BYTES_MAX]);
            requests.push(b"\r\n");
        }
        assert!(requests.next().is_err(), "together they are too long");
    }
}
