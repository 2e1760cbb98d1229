//! Redis's `cjson` library. Implemented here because Lua strings are arbitrary bytes, which Rust's JSON crates reject.

use std::rc::Rc;

use mlua::{Error, Lua, LuaString, Result, Table, Value};

use super::interpreter::{Guard, MEMORY_BYTES_MAX};
use crate::lua::values::string;

const DEPTH_MAX: usize = 200;
/// Pairs of a byte and its escape letter.
const ESCAPES: [(u8, u8); 8] =
    [(b'"', b'"'), (b'\\', b'\\'), (b'/', b'/'), (8, b'b'), (12, b'f'), (b'\n', b'n'), (b'\r', b'r'), (b'\t', b't')];

pub(super) fn library(lua: &Lua, guard: &Rc<Guard>) -> Result<Table> {
    let library = lua.create_table()?;
    let guard = Rc::clone(guard);
    let encode = move |lua: &Lua, value: Value| {
        let mut encoder = Encoder { lua, guard: &guard, out: Vec::new() };
        encoder.value(value, 0)?;
        string(lua, &encoder.out)
    };
    let decode = |lua: &Lua, text: LuaString| {
        let text = text.as_bytes();
        let mut decoder = Decoder { lua, text: &text, at: 0 };
        let value = decoder.value(0)?;
        if decoder.peek().is_some() { Err(decoder.expected("the end")) } else { Ok(value) }
    };
    library.set("encode", lua.create_function(encode)?)?;
    library.set("decode", lua.create_function(decode)?)?;
    library.set("null", Value::NULL)?;
    Ok(library)
}

struct Encoder<'a> {
    lua: &'a Lua,
    guard: &'a Guard,
    out: Vec<u8>,
}

fn refused(kind: &str, why: &str) -> Error {
    Error::runtime(format!("Cannot serialise {kind}: {why}"))
}

impl Encoder<'_> {
    fn push(&mut self, bytes: &[u8]) -> Result<()> {
        self.out.extend_from_slice(bytes);
        if self.out.len() > MEMORY_BYTES_MAX { Err(Error::MemoryError(String::new())) } else { Ok(()) }
    }

    fn value(&mut self, value: Value, depth: usize) -> Result<()> {
        match value {
            Value::Nil | Value::LightUserData(_) => self.push(b"null"),
            Value::Boolean(is) => self.push(if is { b"true" } else { b"false" }),
            Value::Number(number) if !number.is_finite() => Err(refused("number", "must not be NaN or Inf")),
            Value::Number(_) | Value::Integer(_) => {
                self.push(&self.lua.coerce_string(value)?.expect("numbers coerce to strings").as_bytes())
            }
            Value::String(text) => self.string(&text.as_bytes()),
            Value::Table(_) if depth == DEPTH_MAX => Err(refused("table", "excessive nesting")),
            Value::Table(table) => self.table(&table, depth + 1),
            other => Err(refused(other.type_name(), "type not supported")),
        }
    }

    fn string(&mut self, text: &[u8]) -> Result<()> {
        self.push(b"\"")?;
        for byte in text {
            match ESCAPES.iter().find(|(plain, _)| plain == byte) {
                Some((_, letter)) => self.push(&[b'\\', *letter])?,
                None if byte.is_ascii_control() => self.push(format!("\\u{byte:04x}").as_bytes())?,
                None => self.push(&[*byte])?,
            }
        }
        self.push(b"\"")
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<()> {
        self.guard.check()?;
        let mut count = 0;
        let mut last = 0;
        let mut is_list = true;
        for pair in table.pairs::<Value, Value>() {
            match pair?.0 {
                Value::Integer(index @ 1..) => {
                    count += 1;
                    last = last.max(index);
                }
                _ => is_list = false,
            }
        }
        if is_list && count > 0 {
            if last > 10 && last > 2 * count {
                return Err(refused("table", "excessively sparse array"));
            }
            for index in 1..=last {
                self.push(if index == 1 { b"[" } else { b"," })?;
                self.value(table.raw_get(index)?, depth)?;
            }
            return self.push(b"]");
        }
        self.push(b"{")?;
        for (index, pair) in table.pairs::<Value, Value>().enumerate() {
            let (key, value) = pair?;
            let kind = key.type_name();
            let key =
                self.lua.coerce_string(key)?.ok_or_else(|| refused(kind, "table key must be a number or string"))?;
            self.push(if index == 0 { b"" } else { b"," })?;
            self.string(&key.as_bytes())?;
            self.push(b":")?;
            self.value(value, depth)?;
        }
        self.push(b"}")
    }
}

struct Decoder<'a> {
    lua: &'a Lua,
    text: &'a [u8],
    at: usize,
}

impl Decoder<'_> {
    fn expected(&self, what: &str) -> Error {
        Error::runtime(format!("Expected {what} but found invalid token at character {}", self.at + 1))
    }

    /// Skips whitespace, and returns the next byte.
    fn peek(&mut self) -> Option<u8> {
        self.at = self.text.len() - self.text[self.at..].trim_ascii_start().len();
        self.text.get(self.at).copied()
    }

    fn take(&mut self, token: &[u8]) -> bool {
        let is_there = self.peek().is_some() && self.text[self.at..].starts_with(token);
        self.at += if is_there { token.len() } else { 0 };
        is_there
    }

    fn value(&mut self, depth: usize) -> Result<Value> {
        match () {
            () if depth > DEPTH_MAX => Err(Error::runtime("Found too many nested data structures")),
            () if self.take(b"\"") => self.string(),
            () if self.take(b"[") => self.table(b"]", depth + 1),
            () if self.take(b"{") => self.table(b"}", depth + 1),
            () if self.take(b"true") => Ok(Value::Boolean(true)),
            () if self.take(b"false") => Ok(Value::Boolean(false)),
            () if self.take(b"null") => Ok(Value::NULL),
            () => {
                let rest = &self.text[self.at..];
                let len = rest.iter().take_while(|byte| b"+-.0123456789eE".contains(byte)).count();
                let number = crate::resp::number::float(&rest[..len]).ok_or_else(|| self.expected("value"))?;
                self.at += len;
                Ok(Value::Number(number))
            }
        }
    }

    fn table(&mut self, end: &[u8], depth: usize) -> Result<Value> {
        let table = self.lua.create_table()?;
        let mut count = 0;
        while !self.take(end) {
            if count > 0 && !self.take(b",") {
                return Err(self.expected("comma or end"));
            }
            count += 1;
            let key = if end == b"]" { Value::Integer(count) } else { self.key()? };
            table.raw_set(key, self.value(depth)?)?;
        }
        Ok(Value::Table(table))
    }

    fn key(&mut self) -> Result<Value> {
        let key = if self.take(b"\"") { self.string()? } else { return Err(self.expected("object key string")) };
        if self.take(b":") { Ok(key) } else { Err(self.expected("colon")) }
    }

    /// Parses a string after its opening quote.
    fn string(&mut self) -> Result<Value> {
        let mut out = Vec::new();
        loop {
            match self.text[self.at..] {
                [b'"', ..] => break,
                [b'\\', b'u', ..] => {
                    let units: Vec<u16> = std::iter::from_fn(|| self.code_unit()).collect();
                    let text = String::from_utf16(&units).ok().filter(|text| !text.is_empty());
                    out.extend_from_slice(text.ok_or_else(|| self.expected("unicode escape"))?.as_bytes());
                }
                [b'\\', letter, ..] => {
                    let escape = ESCAPES.iter().find(|(_, escaped)| *escaped == letter);
                    let (byte, _) = escape.ok_or_else(|| self.expected("escape"))?;
                    out.push(*byte);
                    self.at += 2;
                }
                [plain, ..] => {
                    out.push(plain);
                    self.at += 1;
                }
                [] => return Err(self.expected("end of string")),
            }
        }
        self.at += 1;
        string(self.lua, &out)
    }

    fn code_unit(&mut self) -> Option<u16> {
        let digits = self.text[self.at..].strip_prefix(b"\\u")?.get(..4)?;
        let unit = u16::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()?;
        self.at += 6;
        Some(unit)
    }
}
