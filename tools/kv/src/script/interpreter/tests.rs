use std::time::Duration;

use super::*;
use crate::lua::on_deep_stack;
use crate::machine::Machine;
use crate::resp::reply::Protocol;
use crate::script::sandbox::is_committed;

const KEYS: [&[u8]; 3] = [b"a", b"b", b"c"];
const NOW_MS: u64 = 1_000_000;

fn sandbox(machine: &Machine, now_ms: u64, seed: u64) -> Sandbox {
    Sandbox::new(vec![machine.snapshot(KEYS.map(Vec::from).into()).unwrap()], now_ms * 1000, seed)
}

fn run_for(time: Duration, text: &str) -> Response {
    let mut sandbox = sandbox(&Machine::new(usize::MAX), NOW_MS, 1);
    let script = Script { text: text.as_bytes(), keys: &KEYS, args: &[] };
    on_deep_stack(|| run(&mut sandbox, script, &Limit::new(time))).unwrap().unwrap()
}

fn run_to_end(text: &str) -> Response {
    run_for(Duration::from_secs(600), text)
}

#[test]
fn the_time_limit_ends_every_loop() {
    for text in [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "while true do xpcall(function() while true do end end, function() while true do end end) end",
        "while true do coroutine.resume(coroutine.create(function() while true do end end)) end",
        "error, type = nil while true do pcall(coroutine.wrap(function() while true do end end)) end",
        "while true do redis.pcall('get', KEYS[1]) end",
        "return string.find(string.rep('a', 10000), '.-.-.-.-b')",
        "return ('a'):rep(99):gsub(('a*'):rep(40) .. 'b', '')",
        "return string.find(string.rep('a', 9999999), string.rep('a', 999999) .. 'b', 1, true)",
        "while true do string.rep('', 2^31 - 1) end",
    ] {
        let error = run_for(Duration::from_millis(20), text).unwrap_err();
        assert_eq!(error.0, "ERR the script has run for more than 20 ms: it has no effect", "{text}");
    }
}

#[test]
fn what_crashed_or_stalled_the_interpreter_is_an_error() {
    for (text, argv) in [
        ("return {unpack({1,2,3}, 0, 2147483647)}", "too many results"),
        ("return {unpack({1,2,3}, -2^31, 2^32 + 5)}", "too many results"),
        ("table.insert({}, -2000000000, 1)", "out of bounds"),
        ("table.insert({}, 2^32 - 2000000000, 1)", "out of bounds"),
        ("return string.find('', string.rep('a*', 200000))", "too complex"),
        ("return load(function() collectgarbage() end)", "global variable 'load'"),
        ("return loadstring('return 1')", "global variable 'loadstring'"),
        ("\x1bLuaQ", "compiling"),
        ("local function f() return 1 + f() end f()", "stack overflow"),
        ("local function f() return (string.gsub('x', '.', f)) end f()", "stack overflow"),
        ("local function f() coroutine.wrap(f)() end f()", "stack overflow"),
        ("local s = 'x' while true do s = s .. s end", "memory"),
        ("return string.rep('x', 1000000000)", "memory"),
        ("local s = ('x'):rep(99999) return s:gsub('.', s)", "memory"),
        ("local t = {('x'):rep(99999)} for i = 1, 30 do t = {t, t} end return t", "too long"),
        ("local t = {} t[1] = t return t", "too deep"),
        ("local t = {} t[1] = t return cjson.encode(t)", "nesting"),
        ("return cjson.decode(('['):rep(99999))", "nested"),
        ("local s = ('x'):rep(2^20) while true do redis.call('set', KEYS[1], s) end", "the script's writes"),
        (
            "local function f() table.sort({1, 2}, function() pcall(cjson.decode, ('['):rep(999)) \
          pcall(string.find, '', ('a*'):rep(9999)) f() end) end f()",
            "stack overflow",
        ),
        ("error({})", "unknown error"),
        ("return redis.call('get', 'other')", "only keys that EVAL has named"),
    ] {
        let reply = run_to_end(text).unwrap_or_else(Reply::from);
        assert!(matches!(&reply, Reply::Error(error) if error.contains(argv)), "{text}: {reply:?}");
    }
}

#[test]
fn a_script_reads_the_globals_that_it_has_assigned() {
    assert_eq!(run_to_end("one, none, two = 1, nil, 2 two = nil return none or two or one"), Ok(Reply::Whole(1)));
}

#[test]
fn writes_that_would_stall_the_shards_are_refused() {
    let text = "for i = 1, 20 do local t = {} for j = 1, 5000 do t[j] = i * 5000 + j end redis.call('sadd', KEYS[1], unpack(t)) end \
                for i = 1, 1000 do redis.call('sunionstore', KEYS[2], KEYS[1]) end";
    assert!(run_to_end(text).unwrap_err().0.contains("would stop the group"));
}

#[test]
fn patterns_match_as_those_of_lua() {
    let text = "
        local parts = {'a', 'b', '.', '%a', '%d', '%S', '[ab]', '[^a]', '[a-c%d]', '[]]', '[%]-]', '*', '+', '-', '?', '(', ')', '()', '^',
            '$', '%b()', '%f[%a]', '%1', '%', '[', '%z', '\\0', '(a*)', '(.-)'}
        local letters, state, out = {'a', 'a', 'b', '1', ' ', '(', ')', ']', '^', '\\0'}, 1, {}
        local function below(count) state = state * 16807 % 2147483647 return state % count end
        local function some(from, most)
            local all = '' for i = 1, below(most) do all = all .. from[1 + below(#from)] end return all
        end
        local function show(is_done, ...)
            local all = {...}
            for i = 1, select('#', ...) do all[i] = tostring(all[i]) end
            return is_done and table.concat(all, ',') or 'error'
        end
        local function each(text, pattern)
            local all = '' for one, two in text:gmatch(pattern) do all = all .. one .. ';' .. tostring(two) end return all
        end
        for round = 1, 3000 do
            local text, pattern, from = some(letters, 9), some(parts, 6), below(9) - 3
            out[round] = table.concat({text, pattern, from, show(pcall(string.find, text, pattern, from, round % 9 == 0)),
                show(pcall(string.match, text, pattern, from)), show(pcall(each, text, pattern)),
                show(pcall(string.gsub, text, pattern, some({'x', '%0', '%1', '%2', '%%'}, 3), below(5))),
                pcall(string.gsub, text, pattern, type) and show(pcall(string.gsub, text, pattern, {a = 1, b = false})) or '',
                show(pcall(string.gsub, text, pattern, function(one, two) return two or one .. one end))}, ' | ')
        end
        return out";
    let expected: Vec<String> = Lua::new().load(text).eval().unwrap();
    let Ok(Reply::List(lines)) = run_to_end(text) else { panic!("{:?}", run_to_end(text)) };
    assert_eq!(lines.len(), expected.len());
    for (line, expected) in lines.iter().zip(expected) {
        let Reply::Bytes(line) = line else { panic!("{line:?}") };
        assert_eq!(String::from_utf8_lossy(line), expected);
    }
}

fn apply(machine: &mut Machine, index: u64, now_ms: u64, entry: Vec<u8>) -> Vec<u8> {
    let entry = synod::StateMachine::before_propose(machine, &Machine::at(entry, now_ms)).unwrap().unwrap();
    machine.execute(index, &entry).unwrap()
}

fn split(line: &str) -> Vec<&[u8]> {
    line.split(' ').map(str::as_bytes).collect()
}

/// The entry is applied at another index, and later than the script has run: deadlines may pass in between.
#[test]
fn the_recorded_writes_leave_the_keys_as_the_script_saw_them() {
    const LINES: &str = "set K 1|set K 2 px 5|set K 3 ex 9 nx get|set K 4 keepttl|setex K 7 5|psetex K 8 6|set K 7 pxat 1|incr K|\
        append K 1|getex K px 6|getex K persist|pexpire K 4|expire K 50 gt|expire K -1|persist K|del K|rename K K|getdel K|mset K 1 K 2|\
        sadd K a b c d e f|spop K|spop K 2|smove K K a|sunionstore K K K|rpush K x y|lpop K|lmove K K left right|zadd K 1 m|zpopmin K";
    let (lines, rng): (Vec<&str>, _) = (LINES.split('|').collect(), Store::default());
    let random_below = |end: usize| (rng.next_random() >> 33) as usize % end;
    let (mut machine, mut commits) = (Machine::new(usize::MAX), 0);
    for index in 1..3000 {
        let now_ms = NOW_MS + 20 * index;
        let mut sandbox = sandbox(&machine, now_ms, rng.next_random());
        let mut ran = Vec::new();
        for _ in 0..random_below(8) {
            let mut argv = split(lines[random_below(lines.len())]);
            argv.iter_mut().filter(|word| **word == b"K").for_each(|word| *word = KEYS[random_below(3)]);
            let _ = sandbox.execute(Command::of(&argv).unwrap(), &argv);
            ran.push(argv.join(&b' ').escape_ascii().to_string());
        }
        let reads = KEYS.map(|key| ["pexpiretime", "get", "smembers"].map(|name| vec![name.as_bytes(), key])).concat();
        let seen: Vec<Reply> = reads
            .iter()
            .map(|argv| sandbox.execute(Command::of(argv).unwrap(), argv).unwrap_or_else(Reply::from))
            .collect();
        if !is_committed(&apply(&mut machine, index, now_ms + 10, sandbox.finish().entry())).unwrap() {
            continue;
        }
        commits += 1;
        for (reads, seen) in reads.chunks(3).zip(seen.chunks(3)) {
            let found: Vec<Reply> = reads.iter().map(|argv| machine.read_command(argv)).collect();
            match seen[0] {
                Reply::Whole(ms @ 0..) if ms as u64 <= now_ms + 10 => assert_eq!(found[0], Reply::Whole(-2), "{ran:?}"),
                _ => assert_eq!(found, seen, "{ran:?}"),
            }
        }
    }
    assert!(commits > 2500, "{commits}");
}

#[test]
fn writes_take_effect_whole_and_only_on_unchanged_keys() {
    let mut machine = Machine::new(1000);
    let effects = |machine: &Machine| {
        let mut sandbox = sandbox(machine, NOW_MS, 1);
        let text = b"redis.call('set', KEYS[2], (redis.call('get', KEYS[1]) or 0) + 1)";
        run(&mut sandbox, Script { text, keys: &KEYS, args: &[] }, &Limit::new(Duration::MAX)).unwrap();
        sandbox.finish().entry()
    };
    let stale = effects(&machine);
    apply(&mut machine, 1, NOW_MS, Machine::entry(&split("set a 5"), Protocol::Two));
    assert_eq!(is_committed(&apply(&mut machine, 2, NOW_MS, stale)), Ok(false));
    let fresh = effects(&machine);
    // A key that it has not used changes, and fills the store.
    apply(&mut machine, 3, NOW_MS, Machine::entry(&[b"set", b"c", &[0; 2000]], Protocol::Two));
    assert_eq!(is_committed(&apply(&mut machine, 4, NOW_MS, fresh)), Ok(true));
    assert_eq!(machine.read(&split("get b")), Reply::bytes(b"6"));
}
