//! Lua 5.1 pattern matching. Reimplemented because Lua's matcher cannot be interrupted, and can overflow the stack.

use mlua::{Error, Lua, LuaString, MultiValue, Result, Value};

use super::interpreter::{Guard, MEMORY_BYTES_MAX};
use crate::lua::values::string;

const CAPTURES_MAX: usize = 32;
/// As in later Lua versions. In a debug build, each level takes 4 KiB of stack.
const DEPTH_MAX: usize = 200;
/// The number of steps between two checks of the guard.
const STEPS: usize = 1 << 14;

#[derive(Clone, Copy)]
enum Capture {
    Open(usize),
    Closed(usize, usize),
    Position(usize),
}

struct Matcher<'a> {
    text: &'a [u8],
    captures: Vec<Capture>,
    steps: usize,
    guard: &'a Guard,
}

fn is_in_class(byte: u8, class: u8) -> bool {
    let is_in = match class.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => byte.is_ascii_whitespace() || byte == 0x0b,
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return class == byte,
    };
    is_in != class.is_ascii_uppercase()
}

/// Whether `byte` matches one pattern item: a literal, a class or a set.
fn matches_item(byte: u8, item: &[u8]) -> bool {
    let (is_negated, mut set) = match item {
        [b'.'] => return true,
        [b'%', class] => return is_in_class(byte, *class),
        [b'[', b'^', set @ .., _] => (true, set),
        [b'[', set @ .., _] => (false, set),
        _ => return item == [byte],
    };
    loop {
        let (is_in, rest) = match set {
            [] => return is_negated,
            [b'%', class, rest @ ..] => (is_in_class(byte, *class), rest),
            [first, b'-', last, rest @ ..] => ((*first..=*last).contains(&byte), rest),
            [plain, rest @ ..] => (*plain == byte, rest),
        };
        if is_in {
            return !is_negated;
        }
        set = rest;
    }
}

fn split_item(pattern: &[u8]) -> Result<(&[u8], &[u8])> {
    let len = match pattern {
        [b'%'] => return Err(Error::runtime("malformed pattern (ends with '%')")),
        [b'%', ..] => 2,
        [b'[', ..] => {
            let mut end = if pattern.get(1) == Some(&b'^') { 2 } else { 1 };
            // The first byte of a set may be `]`.
            loop {
                let byte = pattern.get(end).ok_or_else(|| Error::runtime("malformed pattern (missing ']')"))?;
                end += if *byte == b'%' { 2 } else { 1 };
                if pattern.get(end) == Some(&b']') {
                    break end + 1;
                }
            }
        }
        _ => 1,
    };
    Ok(pattern.split_at(len))
}

impl Matcher<'_> {
    fn spend(&mut self, steps: usize) -> Result<()> {
        self.steps += steps;
        if self.steps < STEPS {
            return Ok(());
        }
        self.steps = 0;
        self.guard.check()
    }

    fn matches_item_at(&mut self, at: usize, item: &[u8]) -> Result<bool> {
        self.spend(item.len())?;
        Ok(self.text.get(at).is_some_and(|byte| matches_item(*byte, item)))
    }

    /// The start and end of the first match at or after `from`.
    fn find(&mut self, from: usize, pattern: &[u8], is_anchored: bool) -> Result<Option<(usize, usize)>> {
        for begin in from..=if is_anchored { from } else { self.text.len() } {
            self.captures.clear();
            if let Some(end) = self.match_at(begin, pattern, 0)? {
                return Ok(Some((begin, end)));
            }
        }
        Ok(None)
    }

    fn find_plain(&mut self, from: usize, wanted: &[u8]) -> Result<Option<(usize, usize)>> {
        for begin in from..=self.text.len() {
            self.spend(1 + wanted.len() / 16)?;
            if self.text[begin..].starts_with(wanted) {
                return Ok(Some((begin, begin + wanted.len())));
            }
        }
        Ok(None)
    }

    /// The end of a match that starts at `at`.
    fn match_at(&mut self, mut at: usize, mut pattern: &[u8], depth: usize) -> Result<Option<usize>> {
        if depth > DEPTH_MAX {
            return Err(Error::runtime("pattern too complex"));
        }
        loop {
            self.spend(1)?;
            let (end, rest) = match pattern {
                [] => return Ok(Some(at)),
                [b'$'] => return Ok((at == self.text.len()).then_some(at)),
                [b'(', b')', rest @ ..] => return self.open(Capture::Position(at), at, rest, depth),
                [b'(', rest @ ..] => return self.open(Capture::Open(at), at, rest, depth),
                [b')', rest @ ..] => return self.close(at, rest, depth),
                [b'%', b'b', open, close, rest @ ..] => (self.balanced(at, *open, *close)?, rest),
                [b'%', b'b', ..] => return Err(Error::runtime("unbalanced pattern")),
                [b'%', b'f', b'[', ..] => {
                    let (set, rest) = split_item(&pattern[2..])?;
                    self.spend(set.len())?;
                    let byte = |at: usize| self.text.get(at).copied().unwrap_or(0);
                    ((!matches_item(byte(at.wrapping_sub(1)), set) && matches_item(byte(at), set)).then_some(at), rest)
                }
                [b'%', b'f', ..] => return Err(Error::runtime("missing '[' after '%f' in pattern")),
                [b'%', digit @ b'0'..=b'9', rest @ ..] => (self.repeated(at, *digit)?, rest),
                _ => match split_item(pattern)? {
                    (item, [b'?', rest @ ..]) => {
                        if self.matches_item_at(at, item)?
                            && let Some(end) = self.match_at(at + 1, rest, depth + 1)?
                        {
                            return Ok(Some(end));
                        }
                        (Some(at), rest)
                    }
                    (item, [b'*', rest @ ..]) => return self.longest(at, item, 0, rest, depth),
                    (item, [b'+', rest @ ..]) => return self.longest(at, item, 1, rest, depth),
                    (item, [b'-', rest @ ..]) => return self.shortest(at, item, rest, depth),
                    (item, rest) => (self.matches_item_at(at, item)?.then_some(at + 1), rest),
                },
            };
            let Some(end) = end else { return Ok(None) };
            at = end;
            pattern = rest;
        }
    }

    fn longest(&mut self, at: usize, item: &[u8], least: usize, rest: &[u8], depth: usize) -> Result<Option<usize>> {
        let mut most = 0;
        while self.matches_item_at(at + most, item)? {
            most += 1;
        }
        (least..=most).rev().find_map(|count| self.match_at(at + count, rest, depth + 1).transpose()).transpose()
    }

    fn shortest(&mut self, mut at: usize, item: &[u8], rest: &[u8], depth: usize) -> Result<Option<usize>> {
        loop {
            let end = self.match_at(at, rest, depth + 1)?;
            if end.is_some() || !self.matches_item_at(at, item)? {
                return Ok(end);
            }
            at += 1;
        }
    }

    fn open(&mut self, capture: Capture, at: usize, rest: &[u8], depth: usize) -> Result<Option<usize>> {
        if self.captures.len() == CAPTURES_MAX {
            return Err(Error::runtime("too many captures"));
        }
        self.captures.push(capture);
        let end = self.match_at(at, rest, depth + 1)?;
        if end.is_none() {
            self.captures.pop();
        }
        Ok(end)
    }

    fn close(&mut self, at: usize, rest: &[u8], depth: usize) -> Result<Option<usize>> {
        let open = |(index, capture): (usize, &Capture)| match capture {
            Capture::Open(begin) => Some((index, *begin)),
            _ => None,
        };
        let last = self.captures.iter().enumerate().rev().find_map(open);
        let (index, begin) = last.ok_or_else(|| Error::runtime("invalid pattern capture"))?;
        self.captures[index] = Capture::Closed(begin, at);
        let end = self.match_at(at, rest, depth + 1)?;
        if end.is_none() {
            self.captures[index] = Capture::Open(begin);
        }
        Ok(end)
    }

    fn balanced(&mut self, at: usize, open: u8, close: u8) -> Result<Option<usize>> {
        if self.text.get(at) != Some(&open) {
            return Ok(None);
        }
        let mut unclosed: i64 = 1;
        for next in at + 1..self.text.len() {
            self.spend(1)?;
            if self.text[next] == close {
                unclosed -= 1;
            } else if self.text[next] == open {
                unclosed += 1;
            }
            if unclosed == 0 {
                return Ok(Some(next + 1));
            }
        }
        Ok(None)
    }

    /// Matches a back-reference.
    fn repeated(&mut self, at: usize, digit: u8) -> Result<Option<usize>> {
        match self.captures.get(usize::from(digit.wrapping_sub(b'1'))).copied() {
            Some(Capture::Closed(begin, end)) => {
                self.spend(end - begin)?;
                Ok(self.text[at..].starts_with(&self.text[begin..end]).then_some(at + end - begin))
            }
            Some(Capture::Position(_)) => Ok(None),
            _ => Err(Error::runtime("invalid capture index")),
        }
    }

    /// Appends the replacement of a match.
    fn expand(&mut self, begin: usize, end: usize, template: &[u8], out: &mut Vec<u8>) -> Result<()> {
        self.spend(template.len())?;
        let mut bytes = template.iter().copied();
        while let Some(byte) = bytes.next() {
            if byte == b'%' {
                match bytes.next().unwrap_or(0) {
                    b'0' => out.extend_from_slice(&self.text[begin..end]),
                    b'1' if self.captures.is_empty() => out.extend_from_slice(&self.text[begin..end]),
                    digit @ b'1'..=b'9' => match self.captures.get(usize::from(digit - b'1')) {
                        Some(Capture::Closed(begin, end)) => out.extend_from_slice(&self.text[*begin..*end]),
                        Some(Capture::Position(at)) => out.extend_from_slice((at + 1).to_string().as_bytes()),
                        Some(Capture::Open(_)) => return Err(Error::runtime("unfinished capture")),
                        None => return Err(Error::runtime("invalid capture index")),
                    },
                    escaped => out.push(escaped),
                }
            } else {
                out.push(byte);
            }
            if out.len() > MEMORY_BYTES_MAX {
                return Err(Error::MemoryError(String::new()));
            }
        }
        Ok(())
    }
}

/// In Lua 5.1, a pattern ends at its first NUL byte.
fn until_zero(pattern: &[u8]) -> &[u8] {
    pattern.split(|byte| *byte == 0).next().unwrap_or_default()
}

fn strip_anchor(pattern: &[u8]) -> (&[u8], bool) {
    pattern.strip_prefix(b"^").map_or((pattern, false), |rest| (rest, true))
}

/// Returns the first match's start, end and captures. `kind` is the calling `string` function, or `plain`.
pub(super) fn search(
    lua: &Lua,
    guard: &Guard,
    text: LuaString,
    pattern: LuaString,
    from: Option<f64>,
    kind: LuaString,
) -> Result<MultiValue> {
    let text = text.as_bytes();
    let whole = pattern.as_bytes();
    let from = from.map_or(1, |from| from as i64);
    let len = text.len() as i64;
    let pattern = until_zero(&whole);
    let from = (if from < 0 { from + len } else { from - 1 }).clamp(0, len) as usize;
    let mut matcher = Matcher { text: &text, captures: Vec::new(), steps: 0, guard };
    let found = match &*kind.as_bytes() {
        b"plain" => matcher.find_plain(from, &whole),
        b"find" if !pattern.iter().any(|byte| b"^$*+?.([%-".contains(byte)) => matcher.find_plain(from, &whole),
        b"gmatch" => matcher.find(from, pattern, false),
        _ => {
            let (pattern, is_anchored) = strip_anchor(pattern);
            matcher.find(from, pattern, is_anchored)
        }
    };
    let Some((begin, end)) = found? else { return Ok([Value::Nil].into_iter().collect()) };
    let number = |number: usize| Ok(Value::Number(number as f64));
    let captures = matcher.captures.iter().map(|capture| match *capture {
        Capture::Closed(begin, end) => string(lua, &text[begin..end]),
        Capture::Position(at) => number(at + 1),
        Capture::Open(_) => Err(Error::runtime("unfinished capture")),
    });
    [number(begin + 1), number(end)].into_iter().chain(captures).collect()
}

/// `string.gsub` with a string as the replacement.
pub(super) fn replace(
    lua: &Lua,
    guard: &Guard,
    text: LuaString,
    pattern: LuaString,
    template: LuaString,
    most: Option<f64>,
) -> Result<(Value, usize)> {
    let text = text.as_bytes();
    let pattern = pattern.as_bytes();
    let template = template.as_bytes();
    let (pattern, is_anchored) = strip_anchor(until_zero(&pattern));
    let most = most.map_or(usize::MAX, |most| most as usize).min(if is_anchored { 1 } else { usize::MAX });
    let mut matcher = Matcher { text: &text, captures: Vec::new(), steps: 0, guard };
    let mut out = Vec::new();
    let mut count = 0;
    let mut copied = 0;
    let mut from = 0;
    while count < most
        && let Some((begin, end)) = matcher.find(from, pattern, is_anchored)?
    {
        out.extend_from_slice(&text[copied..begin]);
        matcher.expand(begin, end, &template, &mut out)?;
        count += 1;
        copied = end;
        from = end.max(begin + 1);
    }
    out.extend_from_slice(&text[copied..]);
    Ok((string(lua, &out)?, count))
}
