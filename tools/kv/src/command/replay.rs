//! Executes log entries that contain a script, on every replica. Logs of release 3b0b169 have such entries, and programs
//! that call [`Machine::entry`](crate::Machine::entry) may propose them.
//!
//! A script is stopped after a step budget, and keeps its effects so far. Steps count instructions and Lua's memory, so
//! **any change to the prelude, or to allocations in Lua, changes which scripts in existing logs complete**. The guards
//! against crashes and stalls therefore stay outside Lua: commands are [metered](cost) in Rust, and calls of C
//! functions are checked in a trial run on a copy of the keys.

mod cost;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use mlua::{Function, HookTriggers, Lua, LuaOptions, StdLib, Value, Variadic, VmState};

use super::{Args, Command, Error, Response};
use crate::lua::values::{Budget, cause, from_lua};
use crate::lua::{Script, on_deep_stack};
use crate::resp::number;
use crate::resp::reply::Reply;
use crate::store::Store;

const MEMORY_BYTES_MAX: usize = 16 << 20;
/// A script's step budget. An instruction is one step.
const STEPS_MAX: u64 = 2_000_000;
/// The trial run must get at least as far as the real run, and its guards use steps too.
const TRIAL_STEPS_MAX: u64 = 4 * STEPS_MAX;
/// The [`cost`] budget: about a second.
const COST_MAX: u64 = 1_000_000_000;
/// The number of instructions between two calls of the counting hook.
const INSTRUCTIONS: u32 = 1_000;
/// The maximum size of a reply, and of a command.
const MESSAGE_BYTES_MAX: usize = 16 << 20;

const PRELUDE: &str = include_str!("replay/prelude.lua");
const GUARDS: &str = include_str!("replay/guards.lua");

/// A script's resource usage so far.
#[derive(Default)]
struct Steps {
    is_trial: bool,
    steps: Cell<u64>,
    cost: Cell<u64>,
    /// Why the script must not run without guards.
    hazard: Cell<Option<&'static str>>,
}

impl Steps {
    fn is_over(&self) -> bool {
        let most = if self.is_trial { TRIAL_STEPS_MAX } else { STEPS_MAX };
        self.steps.get() > most || self.cost.get() > COST_MAX || self.hazard.get().is_some()
    }

    fn add(&self, steps: u64) -> mlua::Result<()> {
        self.steps.set(self.steps.get().saturating_add(steps));
        if self.is_over() { Err(mlua::Error::runtime("it takes too long")) } else { Ok(()) }
    }

    fn add_cost(&self, cost: u64) -> mlua::Result<()> {
        self.cost.set(self.cost.get().saturating_add(cost));
        self.add(0)
    }
}

pub(crate) fn run(store: &mut Store, script: Script<'_, '_>) -> Response {
    let both = || {
        let trial = Rc::new(Steps { is_trial: true, ..Steps::default() });
        // A script can reach the two guarded functions only through these names.
        let names = |name: &[u8]| script.text.windows(name.len()).any(|word| word == name);
        if names(b"unpack") || names(b"table") || names(b"_G") {
            let _ = execute(&mut store.copy_of(script.keys), script, &trial);
        }
        if let Some(hazard) = trial.hazard.get() {
            return Err(mlua::Error::runtime(hazard).to_string());
        }
        execute(store, script, &Rc::default()).map_err(|error| cause(&error).to_string())
    };
    // Panic on failure: a replica that skipped the script would diverge.
    let ended = on_deep_stack(both).expect("the script thread can be spawned");
    let ended = ended.unwrap_or_else(|| Err("it has too many keys, arguments or values".into()));
    ended.map_err(|text| Error(format!("ERR Error running script: {}", text.lines().next().unwrap_or_default()).into()))
}

/// Converts a number to an `int` as Lua's C libraries do.
fn c_int(number: f64) -> i64 {
    if number.abs() < i64::MAX as f64 { (number as i64 as i32).into() } else { 0 }
}

fn install_guards(lua: &Lua, steps: &Rc<Steps>) -> mlua::Result<()> {
    let counted = Rc::clone(steps);
    let check_unpack = lua.create_function(move |_, (first, last): (f64, f64)| {
        // CVE-2025-46817: the count overflows.
        if c_int(last) - c_int(first) >= i32::MAX.into() {
            counted.hazard.set(Some("too many results to unpack"));
        }
        counted.add(0)
    })?;
    let counted = Rc::clone(steps);
    let moved = Cell::new(0);
    let check_insert = lua.create_function(move |_, position: f64| {
        // The prelude charges only for the moves from position 1 on.
        moved.set(moved.get() + (-c_int(position)).max(0) as u64);
        if 20 * moved.get() > COST_MAX {
            counted.hazard.set(Some("it takes too long"));
        }
        counted.add(0)
    })?;
    lua.load(GUARDS).set_name("=guards").call((check_unpack, check_insert))
}

fn execute(store: &mut Store, Script { text, keys, args }: Script<'_, '_>, steps: &Rc<Steps>) -> mlua::Result<Reply> {
    let lua = Lua::new_with(StdLib::TABLE | StdLib::STRING | StdLib::MATH, LuaOptions::default())?;
    if steps.is_trial {
        install_guards(&lua, steps)?;
    }
    let before = lua.used_memory();
    lua.set_memory_limit(before + MEMORY_BYTES_MAX * if steps.is_trial { 2 } else { 1 })?;
    let globals = lua.globals();
    let list = |argv: Args<'_, '_>| {
        lua.create_sequence_from(argv.iter().map(|word| lua.create_string(word)).collect::<mlua::Result<Vec<_>>>()?)
    };
    globals.set("KEYS", list(keys)?)?;
    globals.set("ARGV", list(args)?)?;
    let redis = lua.create_table()?;
    globals.set("redis", &redis)?;
    let declared = keys.iter().copied().collect::<BTreeSet<_>>();
    let store = RefCell::new(store);
    let counted = Rc::clone(steps);
    lua.set_hook(HookTriggers::new().every_nth_instruction(INSTRUCTIONS), move |lua, _| {
        // Each instruction may have copied all of the script's memory.
        let copied = lua.used_memory().saturating_sub(before) as u64 / 16;
        counted.add(u64::from(INSTRUCTIONS) + copied).map(|()| VmState::Continue)
    })?;
    let result: Value = lua.scope(|scope| {
        let call = scope.create_function(|lua, argv: Variadic<Value>| {
            to_lua(lua, &command(&mut store.borrow_mut(), &declared, steps, &argv)?)
        })?;
        let charge = scope.create_function(|_, count: f64| steps.add(count as u64))?;
        let is_over = scope.create_function(|_, ()| Ok(steps.is_over()))?;
        // An `f64` holds 53 bits exactly.
        let draw =
            scope.create_function(|_, ()| Ok((store.borrow().next_random() >> 11) as f64 / (1_u64 << 53) as f64))?;
        let name = scope.create_function(|_, text: mlua::LuaString| {
            steps.add(text.as_bytes().len() as u64 / 10)?;
            Ok(crate::lua::name_of(&text.as_bytes()))
        })?;
        redis.set("sha1hex", name)?;
        let run: Function = lua.load(PRELUDE).set_name("=prelude").call((call, charge, is_over, draw))?;
        run.call(lua.load(text).set_name("=script").set_mode(mlua::chunk::ChunkMode::Text).into_function()?)
    })?;
    from_lua(&result, 0, &mut Budget(MESSAGE_BYTES_MAX))
}

fn command(store: &mut Store, declared: &BTreeSet<&[u8]>, steps: &Steps, argv: &[Value]) -> mlua::Result<Reply> {
    let mut budget = Budget(MESSAGE_BYTES_MAX);
    let word = |value: &Value| match value {
        Value::String(text) => {
            budget.take(text.as_bytes().len())?;
            steps.add(text.as_bytes().len() as u64 / 100)?;
            Ok(text.as_bytes().to_vec())
        }
        Value::Integer(number) => Ok(number.to_string().into_bytes()),
        Value::Number(number) if number.is_nan() => Ok(b"nan".to_vec()),
        Value::Number(number) => Ok(number::text(*number).into_bytes()),
        _ => Err(mlua::Error::runtime("a command is made of texts and numbers")),
    };
    let argv = argv.iter().map(word).collect::<mlua::Result<Vec<_>>>()?;
    let argv: Vec<&[u8]> = argv.iter().map(Vec::as_slice).collect();
    let allowed = |command: &'static Command| {
        if command.name.starts_with("lock.") || command.name == "eval" {
            return Err(Error::new("ERR this command is not allowed from script"));
        }
        if command.keys_of(&argv).iter().any(|key| !declared.contains(key)) || command.keys.first == 0 {
            return Err(Error::new("ERR a script may use only keys that EVAL has named"));
        }
        Ok(command)
    };
    let command = match Command::of(&argv).and_then(allowed) {
        Ok(command) => command,
        Err(error) => return Ok(error.into()),
    };
    steps.add_cost(cost::of_command(store, command, &argv))?;
    let bytes = cost::of_size(store, command, &argv);
    let reply = command.execute(store, &argv[1..]).unwrap_or_else(Reply::from);
    steps.add_cost(cost::of_reply(&reply) + cost::of_size(store, command, &argv).saturating_sub(bytes))?;
    Ok(reply)
}

/// Unlike [`values::to_lua`](crate::lua::values::to_lua), this fails for long lists, as in release 3b0b169.
fn to_lua(lua: &Lua, reply: &Reply) -> mlua::Result<Value> {
    let text = |bytes: &[u8]| lua.create_string(bytes).map(Value::String);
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
        Reply::Real(number) => text(number::text(*number).as_bytes()),
        Reply::Bytes(bytes) => text(bytes),
        Reply::Nothing | Reply::NoList => Ok(Value::Boolean(false)),
        Reply::List(replies) | Reply::Set(replies) | Reply::Map(replies) => {
            let all = replies.iter().map(|reply| to_lua(lua, reply)).collect::<mlua::Result<Vec<_>>>()?;
            lua.create_sequence_from(all).map(Value::Table)
        }
        Reply::Scores(members) => {
            let flat = members.iter().flat_map(|(member, score)| [member.clone(), number::text(*score).into_bytes()]);
            let all = flat.map(|bytes| text(&bytes)).collect::<mlua::Result<Vec<_>>>()?;
            lua.create_sequence_from(all).map(Value::Table)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run_in(store: &mut Store, text: &str, args: &[&str]) -> Reply {
        let args: Vec<&[u8]> = args.iter().map(|arg| arg.as_bytes()).collect();
        run(store, Script { text: text.as_bytes(), keys: &[b"key"], args: &args }).unwrap_or_else(Reply::from)
    }

    #[test]
    fn scripts_reply_as_in_redis() {
        let mut store = Store::default();
        let release =
            "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end";
        for (text, reply) in [
            ("return redis.call('set', KEYS[1], ARGV[1], 'px', 5000)", Reply::OK),
            (
                "return {1, 2.9, 'a', false, {true}, nil, 5}",
                Reply::List(vec![
                    Reply::Whole(1),
                    Reply::Whole(2),
                    Reply::bytes(b"a"),
                    Reply::Nothing,
                    Reply::List(vec![Reply::Whole(1)]),
                ]),
            ),
            ("return redis.pcall('lpush', KEYS[1], 1).err", Reply::Bytes(Error::WRONG_TYPE.0.as_bytes().to_vec())),
            ("redis.call('lpush', KEYS[1], 1)", Reply::Error(Error::WRONG_TYPE.0.into())),
            (
                "local ok, why = pcall(redis.call, 'lpush', KEYS[1], 1) return why.err",
                Reply::Bytes(Error::WRONG_TYPE.0.as_bytes().to_vec()),
            ),
            (
                "return {redis.call('type', KEYS[1]), redis.status_reply('FINE')}",
                Reply::List(vec![Reply::Status("string".into()), Reply::Status("FINE".into())]),
            ),
            ("return redis.error_reply('MY fault')", Reply::Error("MY fault".into())),
            (
                "return redis.call('get', 'other')",
                Reply::Error("ERR a script may use only keys that EVAL has named".into()),
            ),
            ("return tostring({}) .. tostring(1.5) .. tostring(nil)", Reply::bytes(b"table1.5nil")),
            ("local n = 0 for k, v in pairs({a = 1, b = 2}) do n = n + v end return n", Reply::Whole(3)),
            (
                "return {type(os), type(io), type(print), type(require), pcall(error, 'x')}",
                Reply::List(vec![
                    Reply::bytes(b"nil"),
                    Reply::bytes(b"nil"),
                    Reply::bytes(b"nil"),
                    Reply::bytes(b"nil"),
                    Reply::Nothing,
                    Reply::bytes(b"x"),
                ]),
            ),
            (release, Reply::Whole(1)),
            (release, Reply::Whole(0)),
        ] {
            assert_eq!(run_in(&mut store, text, &["me"]), reply, "{text}");
        }
    }

    #[test]
    fn scripts_end_and_know_nothing_of_each_other() {
        let mut store = Store::default();
        for text in [
            "while true do end",
            "while true do pcall(function() while true do end end) end",
            "error = function() end while true do pcall(function() while true do end end) end",
            "coroutine.wrap(function() while true do end end)()",
            "local s = 'x' while true do s = s .. s end",
            "return string.rep('x', 1000000000)",
            "local s = string.rep('x', 9999999) while true do local t = s .. 'y' end",
            "for i = 1, 99999 do string.rep('x', 999999) end",
            "return string.find(string.rep('a', 10000), '.-.-.-.-b')",
            "return string.find(string.rep('a', 20), string.rep('a*', 40) .. 'b')",
            "return string.find('', string.rep('a*', 200000))",
            "return string.find(string.rep('a', 999999), string.rep('a', 99999) .. 'b', 1, true)",
            "local t = {} t[1] = t return t",
            "local t = {1} for i = 1, 30 do t = {t, t} end return t",
            "local s, t = string.rep('x', 5000000), {} for i = 1, 7000 do t[i] = s end redis.call('rpush', KEYS[1], unpack(t))",
            "for key in pairs({[{}] = 1, a = 1}) do redis.call('set', KEYS[1], key) end",
            "return next({a = 1, b = 2}, 'a')",
            "error({})",
            "syntax error",
        ] {
            let reply = run_in(&mut store, text, &[]);
            assert!(matches!(&reply, Reply::Error(text) if text.starts_with("ERR ")), "{text}: {reply:?}");
        }
        run_in(&mut store, "x = 1 string.y = 2", &[]);
        assert_eq!(
            run_in(&mut store, "return {type(x), type(string.y)}", &[]),
            Reply::List(vec![Reply::bytes(b"nil"), Reply::bytes(b"nil")])
        );
        let drawn = [7, 7, 8].map(|index| {
            store.begin(index);
            run_in(&mut store, "return tostring(math.random()) .. math.random(10)", &[])
        });
        assert!(drawn[0] == drawn[1] && drawn[1] != drawn[2], "{drawn:?}");
    }

    #[test]
    fn scripts_that_crashed_or_stalled_end_with_an_error() {
        let mut store = Store::default();
        for text in [
            "return {unpack({1,2,3}, 0, 2147483647)}",
            "return {pcall(unpack, {}, '-2147483648', 2^32 + 5)}",
            "_G['unp' .. 'ack']({}, 0, 2147483647)",
            "table.insert({}, -2000000000, 1)",
            "while true do table.insert({}, -1000000, 1) end",
            "for i = 1, 300 do local t = {} for j = 1, 500 do t[j] = i * 500 + j end redis.call('sadd', KEYS[1], unpack(t)) end \
             while true do redis.call('sinter', KEYS[1], KEYS[1], KEYS[1], KEYS[1]) end",
            "local function deeper() return (string.gsub('x', '.', deeper)) end deeper()",
        ] {
            let reply = run_in(&mut store, text, &[]);
            assert!(matches!(&reply, Reply::Error(text) if text.starts_with("ERR ")), "{text}: {reply:?}");
        }
        assert!(matches!(run_in(&mut store, "return 1", &["x"; 9000]), Reply::Error(_)));
        let ordinary = "local t = {1, 2} table.insert(t, 1, 0) table.insert(t, -1, 9) return {unpack(t, 2, 3)}";
        assert_eq!(run_in(&mut store, ordinary, &[]), Reply::List(vec![Reply::Whole(0), Reply::Whole(1)]));
    }

    /// The counts come from release 3b0b169, whose own replicas differ by one or two percent.
    #[test]
    fn a_script_that_ran_out_of_steps_gets_as_far_again() {
        for (text, count) in [
            ("while true do redis.call('incr', KEYS[1]) end", 44_000.0),
            (
                "local t = {} while true do table.insert(t, 1, {unpack({1, 2}, 1, 2)}) redis.call('incr', KEYS[1]) end",
                1_605.0,
            ),
            ("for i = 1, 1e9 do local s = ('x'):rep(i % 500) .. i redis.call('incr', KEYS[1]) end", 14_450.0),
        ] {
            let mut store = Store::default();
            run_in(&mut store, text, &[]);
            let found = number::float(store.text(b"key").unwrap().unwrap()).unwrap();
            assert!((found / count - 1.0).abs() < 0.1, "{text}: {found}");
        }
    }
}
