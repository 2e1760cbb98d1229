//! Runs one script in a fresh Lua state, with Redis's libraries and error messages.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::LazyLock;

use mlua::chunk::ChunkMode;
use mlua::{Function, HookTriggers, Lua, LuaOptions, LuaString, StdLib, Table, Value, Variadic, VmState};

use super::running::Limit;
use super::sandbox::Sandbox;
use super::{json, patterns};
use crate::command::{self, Command, Response, is};
use crate::lua::Script;
use crate::lua::name_of;
use crate::lua::values::{Budget, cause, from_lua, list, string, to_lua};
use crate::resp::Error;
use crate::resp::number;
use crate::resp::reply::Reply;
use crate::store::Store;

/// The limit on Lua's memory, and on the size of a command, reply or string that is built in Rust.
pub(super) const MEMORY_BYTES_MAX: usize = 64 << 20;
/// The instructions between two limit checks. Few, because a single instruction may copy all of Lua's memory.
const INSTRUCTIONS: u32 = 100;
/// The script's name in error messages.
const NAME: &str = "@user_script";
/// Precompiled, because compiling it takes longer than running most scripts.
static RUNTIME: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let lua = Lua::new();
    lua.load(include_str!("runtime.lua")).set_name("=redis").into_function().expect("runtime.lua compiles").dump(false)
});

/// Tracks whether a script must stop. The state is sticky, so a script cannot escape by catching the error.
pub(super) struct Guard {
    limit: Limit,
    reason: RefCell<Option<String>>,
}

impl Guard {
    fn stop(&self, reason: String) {
        self.reason.borrow_mut().get_or_insert(reason);
    }

    pub(super) fn check(&self) -> mlua::Result<()> {
        self.limit.check().unwrap_or_else(|reason| self.stop(reason));
        self.reason.borrow().as_ref().map_or(Ok(()), |reason| Err(mlua::Error::runtime(reason)))
    }

    /// The message for an error raised in Rust. Stops the script if it is out of memory.
    fn explain(&self, error: &mlua::Error) -> String {
        match cause(error) {
            mlua::Error::RuntimeError(text) => text.lines().next().unwrap_or_default().into(),
            mlua::Error::MemoryError(_) => {
                self.stop(out_of_memory());
                out_of_memory()
            }
            other => other.to_string(),
        }
    }
}

fn out_of_memory() -> String {
    format!("the script needs more than {} MiB of memory", MEMORY_BYTES_MAX >> 20)
}

fn new_lua() -> mlua::Result<Lua> {
    let lua = Lua::new_with(StdLib::TABLE | StdLib::STRING | StdLib::MATH, LuaOptions::default())?;
    lua.set_memory_limit(MEMORY_BYTES_MAX)?;
    Ok(lua)
}

fn compile(lua: &Lua, text: &[u8]) -> Result<Function, Error> {
    lua.load(text).set_name(NAME).set_mode(ChunkMode::Text).into_function().map_err(|error| {
        let why = if let mlua::Error::SyntaxError { message, .. } = error { message } else { error.to_string() };
        Error(format!("ERR Error compiling script (new function): {why}").into())
    })
}

pub(crate) fn check_syntax(text: &[u8]) -> Result<(), Error> {
    compile(&new_lua().map_err(|error| Error(format!("ERR {error}").into()))?, text).map(drop)
}

/// Runs a script. A Lua error becomes an error reply, and the writes before it stay in the sandbox, as in Redis.
///
/// Fails if the script was killed or hit a limit. The sandbox must then be discarded.
pub(crate) fn run(sandbox: &mut Sandbox, script: Script<'_, '_>, limit: &Limit) -> Response {
    let guard = Rc::new(Guard { limit: limit.clone(), reason: RefCell::default() });
    let ended = execute(sandbox, script, &guard).map_err(|error| guard.explain(&error));
    let ended = guard.reason.take().map_or(ended, Err);
    ended.map_err(|reason| Error(format!("ERR {reason}: it has no effect").into()))
}

fn execute(sandbox: &mut Sandbox, script: Script<'_, '_>, guard: &Rc<Guard>) -> mlua::Result<Reply> {
    let lua = new_lua()?;
    let function = match compile(&lua, script.text) {
        Ok(function) => function,
        Err(error) => return Ok(error.into()),
    };
    let globals = lua.globals();
    for (name, argv) in [("KEYS", script.keys), ("ARGV", script.args)] {
        globals.set(name, list(&lua, argv.iter().map(|arg| string(&lua, arg)))?)?;
    }
    let redis = lua.create_table()?;
    redis.set("sha1hex", lua.create_function(|_, text: LuaString| Ok(name_of(&text.as_bytes())))?)?;
    globals.set("redis", redis)?;
    globals.set("bit", bit_library(&lua)?)?;
    globals.set("cjson", json::library(&lua, guard)?)?;
    let declared: BTreeSet<&[u8]> = script.keys.iter().copied().collect();
    let mut rng = Store::default();
    let line = Cell::new(None);
    let is_handled = Cell::new(false);
    rng.begin(sandbox.next_random());
    let (is_done, result): (bool, Value) = lua.scope(|scope| {
        let call = scope.create_function_mut(|lua, (argv, count): (Table, usize)| {
            let reply = call(sandbox, &declared, guard, &argv, count)?.unwrap_or_else(Reply::from);
            Ok((to_lua(lua, &reply)?, matches!(reply, Reply::Error(_))))
        })?;
        let check = scope.create_function(|_, ()| guard.check())?;
        let explain =
            scope.create_function(|_, error: Value| Ok(error.as_error().map(|error| guard.explain(error))))?;
        let record_line = scope.create_function(|lua, ()| {
            let script_line = |frame: &mlua::debug::Debug| {
                let number = frame.current_line()?;
                let is_in_script = frame.source().source.as_deref() == Some(NAME);
                is_in_script.then_some(number)
            };
            line.set((0..20).map_while(|level| lua.inspect_stack(level, script_line)).flatten().next());
            is_handled.set(true);
            Ok(())
        })?;
        let search = scope.create_function(|lua, (text, pattern, from, kind)| {
            patterns::search(lua, guard, text, pattern, from, kind)
        })?;
        let replace = scope.create_function(|lua, (text, pattern, template, most)| {
            patterns::replace(lua, guard, text, pattern, template, most)
        })?;
        let draw = scope.create_function_mut(|_, seed: Option<f64>| {
            if let Some(seed) = seed {
                rng.begin(seed.to_bits());
            }
            // An `f64` holds 53 bits exactly.
            Ok((rng.next_random() >> 11) as f64 / (1_u64 << 53) as f64)
        })?;
        let natives = (call, check, explain, record_line, search, replace, draw);
        let run: Function = lua.load(&RUNTIME[..]).set_mode(ChunkMode::Binary).call(natives)?;
        let checked = Rc::clone(guard);
        let triggers = HookTriggers::new().every_nth_instruction(INSTRUCTIONS);
        // Global, so that it also applies to coroutines.
        lua.set_global_hook(triggers, move |_, _| checked.check().map(|()| VmState::Continue))?;
        run.call(function)
    })?;
    if is_done {
        return from_lua(&result, 0, &mut Budget(MEMORY_BYTES_MAX));
    }
    // Lua does not call the error handler when it is out of memory.
    if !is_handled.get() {
        return Err(mlua::Error::runtime(out_of_memory()));
    }
    // A tail call leaves no line number on the stack.
    let line = line.get().or((!script.text.contains(&b'\n')).then_some(1));
    let line = line.map(|line| format!(":{line}")).unwrap_or_default();
    let text = |value: Value| lua.coerce_string(value).map(|text| text.map(|text| text.to_string_lossy()));
    let why = match result {
        Value::Error(error) => format!("ERR user_script{line}: {}", guard.explain(&error)),
        Value::Table(table) => text(table.raw_get("err")?)?.unwrap_or_else(|| "ERR unknown error".into()),
        other => format!("ERR {}", text(other.clone())?.unwrap_or_else(|| other.type_name().into())),
    };
    Ok(Reply::Error(format!("{why} script: {}, on {NAME}{line}.", name_of(script.text))))
}

fn call(
    sandbox: &mut Sandbox,
    declared: &BTreeSet<&[u8]>,
    guard: &Guard,
    values: &Table,
    count: usize,
) -> mlua::Result<Response> {
    let mut budget = Budget(MEMORY_BYTES_MAX);
    let mut argv = Vec::with_capacity(count);
    for index in 1..=count {
        let arg = match values.raw_get(index)? {
            Value::String(text) => text.as_bytes().to_vec(),
            Value::Integer(number) => number.to_string().into_bytes(),
            Value::Number(number) if number.is_nan() => b"nan".to_vec(),
            Value::Number(number) => number::text(number).into_bytes(),
            _ => return Ok(Err(Error::new("ERR Lua redis lib command arguments must be strings or integers"))),
        };
        budget.take(arg.len())?;
        argv.push(arg);
    }
    let argv: Vec<&[u8]> = argv.iter().map(Vec::as_slice).collect();
    if matches!(argv[..], [name] if is(name, "time")) {
        return Ok(Ok(Reply::time(sandbox.time_us())));
    }
    let command = match allowed(&argv, declared) {
        Ok(command) => command,
        Err(error) => return Ok(Err(error)),
    };
    // Check before the command: a single command may take as long as it would outside a script.
    if command.writes() || command.is_publish() {
        sandbox.check().unwrap_or_else(|reason| guard.stop(reason));
    }
    guard.check()?;
    Ok(sandbox.execute(command, &argv))
}

fn allowed(argv: &[&[u8]], declared: &BTreeSet<&[u8]>) -> Result<&'static Command, Error> {
    let name = argv.first().ok_or(Error::new("ERR Please specify at least one argument for this redis lib call"))?;
    command::find_for_client(name).ok_or(Error::new("ERR Unknown Redis command called from script"))?;
    let command = Command::for_client(argv)
        .map_err(|_| Error::new("ERR Wrong number of args calling Redis command from script"))?;
    if command.name.starts_with("lock.") || command.name == "eval" {
        return Err(Error::new("ERR This Redis command is not allowed from script"));
    }
    let concerns_all = command.keys.first == 0 && !command.is_constant() && !command.is_publish();
    if concerns_all || command.keys_of(argv).iter().any(|key| !declared.contains(key)) {
        return Err(Error::new("ERR a script may use only keys that EVAL has named"));
    }
    Ok(command)
}

fn bit_library(lua: &Lua) -> mlua::Result<Table> {
    fn bits(number: f64) -> i32 {
        number.round_ties_even() as i64 as i32
    }
    type Unary = fn(i32) -> i32;
    type Binary = fn(i32, i32) -> i32;
    let library = lua.create_table()?;
    let unary: [(&str, Unary); 3] = [("tobit", |bits| bits), ("bnot", |bits| !bits), ("bswap", i32::swap_bytes)];
    for (name, run) in unary {
        library.set(name, lua.create_function(move |_, number: f64| Ok(run(bits(number))))?)?;
    }
    let binary: [(&str, Binary); 8] = [
        ("band", |one, other| one & other),
        ("bor", |one, other| one | other),
        ("bxor", |one, other| one ^ other),
        ("lshift", |of, by| of.wrapping_shl(by as u32)),
        ("rshift", |of, by| (of as u32).wrapping_shr(by as u32) as i32),
        ("arshift", |of, by| of.wrapping_shr(by as u32)),
        ("rol", |of, by| of.rotate_left(by as u32)),
        ("ror", |of, by| of.rotate_right(by as u32)),
    ];
    for (name, run) in binary {
        let all = move |_: &Lua, (first, more): (f64, Variadic<f64>)| {
            Ok(more.iter().copied().map(bits).fold(bits(first), run))
        };
        library.set(name, lua.create_function(all)?)?;
    }
    let hex = |_: &Lua, (number, digits): (f64, Option<f64>)| {
        let digits = digits.map_or(8, bits);
        let text = if digits < 0 { format!("{:08X}", bits(number)) } else { format!("{:08x}", bits(number)) };
        Ok(text[8 - digits.unsigned_abs().min(8) as usize..].to_owned())
    };
    library.set("tohex", lua.create_function(hex)?)?;
    Ok(library)
}

#[cfg(test)]
mod tests;
