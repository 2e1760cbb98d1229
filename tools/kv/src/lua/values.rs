//! Conversions between replies and Lua values.

use mlua::{Lua, Table, Value};

use crate::resp::number;
use crate::resp::reply::Reply;

/// The maximum nesting depth of a reply.
const DEPTH_MAX: usize = 32;

/// The remaining byte budget of a command or reply. Each element has a fixed overhead, even if it is empty.
pub(crate) struct Budget(pub(crate) usize);

impl Budget {
    pub(crate) fn take(&mut self, bytes: usize) -> mlua::Result<()> {
        self.0 =
            self.0.checked_sub(bytes + 16).ok_or_else(|| mlua::Error::runtime("a command or reply is too long"))?;
        Ok(())
    }
}

/// Unwraps callback errors to their root cause.
pub(crate) fn cause(error: &mlua::Error) -> &mlua::Error {
    match error {
        mlua::Error::CallbackError { cause: deeper, .. } => cause(deeper),
        other => other,
    }
}

/// Builds a Lua array, holding one reference at a time: mlua is limited to 8,000.
pub(crate) fn list(lua: &Lua, values: impl Iterator<Item = mlua::Result<Value>>) -> mlua::Result<Value> {
    let table = lua.create_table_with_capacity(values.size_hint().0, 0)?;
    for (index, value) in (1..).zip(values) {
        table.raw_seti(index, value?)?;
    }
    Ok(Value::Table(table))
}

pub(crate) fn string(lua: &Lua, bytes: &[u8]) -> mlua::Result<Value> {
    lua.create_string(bytes).map(Value::String)
}

pub(crate) fn to_lua(lua: &Lua, reply: &Reply) -> mlua::Result<Value> {
    let named = |name: &str, text: &str| {
        let table = lua.create_table()?;
        table.set(name, text)?;
        Ok(Value::Table(table))
    };
    match reply {
        Reply::Word(word) => named("ok", word),
        Reply::Status(word) => named("ok", word),
        Reply::Error(error) => named("err", error),
        Reply::Whole(number) => Ok(Value::Number(*number as f64)),
        Reply::Real(number) => string(lua, number::text(*number).as_bytes()),
        Reply::Bytes(bytes) => string(lua, bytes),
        Reply::Nothing | Reply::NoList => Ok(Value::Boolean(false)),
        Reply::List(replies) | Reply::Set(replies) | Reply::Map(replies) => {
            list(lua, replies.iter().map(|reply| to_lua(lua, reply)))
        }
        Reply::Scores(members) => {
            let flat = members.iter().flat_map(|(member, score)| [member.clone(), number::text(*score).into_bytes()]);
            list(lua, flat.map(|bytes| string(lua, &bytes)))
        }
    }
}

pub(crate) fn from_lua(value: &Value, depth: usize, budget: &mut Budget) -> mlua::Result<Reply> {
    budget.take(0)?;
    let special = |table: &Table, name: &str| match table.raw_get::<Value>(name) {
        Ok(Value::String(text)) => Some(text.as_bytes().to_vec()),
        _ => None,
    };
    Ok(match value {
        Value::Boolean(true) => Reply::Whole(1),
        Value::Integer(number) => Reply::Whole(*number),
        Value::Number(number) => Reply::Whole(*number as i64),
        Value::String(text) => {
            budget.take(text.as_bytes().len())?;
            Reply::bytes(&text.as_bytes())
        }
        Value::Table(_) if depth == DEPTH_MAX => return Err(mlua::Error::runtime("the reply is too deep")),
        Value::Table(table) => {
            if let Some(error) = special(table, "err") {
                return Ok(Reply::Error(String::from_utf8_lossy(&error).into_owned()));
            }
            match special(table, "ok") {
                Some(word) if word == b"OK" => return Ok(Reply::OK),
                Some(word) => return Ok(Reply::Status(String::from_utf8_lossy(&word).into_owned())),
                None => {}
            }
            let mut replies = Vec::new();
            for index in 1_i64.. {
                match table.raw_get(index)? {
                    Value::Nil => break,
                    value => replies.push(from_lua(&value, depth + 1, budget)?),
                }
            }
            Reply::List(replies)
        }
        _ => Reply::Nothing,
    })
}
