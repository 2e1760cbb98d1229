//! Differential test: sends the same random commands to a real Redis and to this store, and compares the replies.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use synod_sim::free_addresses;

use super::*;
use crate::lua::Script;
use crate::script::interpreter;
use crate::script::running::Limit;
use crate::script::sandbox::Sandbox;

/// A Redis process that is stopped on drop.
struct Redis {
    process: Child,
    stream: BufReader<TcpStream>,
}

impl Drop for Redis {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Redis {
    fn start() -> Self {
        let address = free_addresses(1)[0];
        let (host, port) = (address.ip().to_string(), address.port().to_string());
        let mut command = Command::new("redis-server");
        command.args(["--bind", &host, "--save", "", "--appendonly", "no", "--port", &port]);
        let process = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("redis-server is installed");
        let begin = Instant::now();
        let stream = loop {
            match TcpStream::connect(address) {
                Ok(stream) => break stream,
                Err(error) => assert!(begin.elapsed() < Duration::from_secs(20), "it does not listen: {error}"),
            }
            std::thread::sleep(Duration::from_millis(10));
        };
        Self { process, stream: BufReader::new(stream) }
    }

    fn call(&mut self, argv: &[&[u8]]) -> Parsed {
        let mut sent = format!("*{}\r\n", argv.len()).into_bytes();
        for word in argv {
            sent.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
            sent.extend_from_slice(word);
            sent.extend_from_slice(b"\r\n");
        }
        self.stream.get_mut().write_all(&sent).unwrap();
        Parsed::read(&mut self.stream)
    }
}

/// A parsed RESP reply.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Parsed {
    Line(String),
    Bytes(Option<String>),
    List(Option<Vec<Self>>),
}

impl Parsed {
    fn read(from: &mut impl BufRead) -> Self {
        let mut line = String::new();
        from.read_line(&mut line).unwrap();
        let line = line.trim_end().to_owned();
        let count = || line[1..].parse::<i64>().unwrap();
        match line.as_bytes()[0] {
            b'$' => Self::Bytes(usize::try_from(count()).ok().map(|len| {
                let mut bytes = vec![0; len + 2];
                from.read_exact(&mut bytes).unwrap();
                let text = String::from_utf8_lossy(&bytes[..len]).into_owned();
                // Redis before 7.2 writes a tenth with 17 places.
                let number = text.parse::<f64>().ok().filter(|_| text.contains('.'));
                number.map_or(text, |number| number.to_string())
            })),
            b'*' => Self::List(usize::try_from(count()).ok().map(|len| (0..len).map(|_| Self::read(from)).collect())),
            _ => Self::Line(line),
        }
    }

    /// Sorts a reply whose order is unspecified.
    fn sorted(self, step: usize) -> Self {
        let Self::List(Some(list)) = self else { return self };
        let mut parts: Vec<Vec<Self>> = list.chunks(step).map(<[Self]>::to_vec).collect();
        parts.sort();
        Self::List(Some(parts.concat()))
    }
}

/// Command templates. `K` is a key, `M` a member or value, `N` an integer, `F` a float, `T` a time in seconds, `R` a
/// score bound, and `L` a lexicographic bound, which is only meaningful if all scores are equal.
const LINES: &str = "\
GET K|SET K M|SET K N|SET K M NX|SET K M XX GET|SET K M EX T|SET K N KEEPTTL|SETNX K M|SETEX K T M|GETSET K M|GETDEL K|GETEX K PERSIST
GETEX K PX 100000|MGET K K K|MSET K M K N|MSETNX K M K M|APPEND K M|STRLEN K|GETRANGE K N N|SETRANGE K N M|INCR K|DECR K|INCRBY K N
DECRBY K N|INCRBYFLOAT K F|DEL K|DEL K K|EXISTS K K K|TYPE K|EXPIRE K T|PEXPIREAT K 99999999999990 GT|PEXPIREAT K 99999999999980 LT|EXPIREAT K 99999999999 NX
EXPIREAT K 99999999999 XX|PERSIST K
RENAME K K|RENAMENX K K|KEYS *|KEYS k[1-3]|HSET K M M|HSET K M N M F|HSET K M|HSETNX K M M|HGET K M|HMGET K M M|HDEL K M M|HLEN K
HSTRLEN K M|HEXISTS K M|HKEYS K|HVALS K|HGETALL K|HINCRBY K M N|HINCRBYFLOAT K M F|LPUSH K M M M|RPUSH K M N|LPUSHX K M|RPUSHX K M
LPOP K|RPOP K|LPOP K 2|RPOP K N|LLEN K|LRANGE K N N|LINDEX K N|LSET K N M|LINSERT K BEFORE M M|LINSERT K AFTER M N|LREM K N M|LTRIM K N N
LMOVE K K LEFT RIGHT|LMOVE K K RIGHT RIGHT|RPOPLPUSH K K|SADD K M M N|SREM K M M|SISMEMBER K M|SMISMEMBER K M N|SCARD K|SMEMBERS K
SMOVE K K M|SUNION K K|SINTER K K|SDIFF K K|SUNIONSTORE K K K|SINTERSTORE K K K|SDIFFSTORE K K K|ZADD K F M N M|ZADD K NX F M|ZADD K XX CH F M
ZADD K GT CH F M|ZADD K LT F M|ZADD K INCR F M|ZADD K GT LT F M|ZINCRBY K F M|ZREM K M M|ZSCORE K M|ZMSCORE K M M|ZCARD K|ZRANK K M|ZREVRANK K M
ZCOUNT K R R|ZLEXCOUNT names L L|ZRANGE K N N|ZRANGE K N N WITHSCORES|ZRANGE K N N REV|ZRANGE K R R BYSCORE|ZRANGE K R R BYSCORE REV LIMIT 1 2
ZRANGE names L L BYLEX|ZADD names 0 M 0 M|ZREVRANGE K N N WITHSCORES|ZRANGEBYSCORE K R R WITHSCORES LIMIT N N|ZREVRANGEBYSCORE K R R|ZRANGEBYLEX names L L
ZREVRANGEBYLEX names L L LIMIT 0 3|ZREMRANGEBYRANK K N N|ZREMRANGEBYSCORE K R R|ZREMRANGEBYLEX names L L|ZPOPMIN K|ZPOPMAX K 2|SPOP K 0|SRANDMEMBER K 0
TOUCH K K|UNLINK K|GET|SET K|SET K M EX|NOTHING K M|LPOP K M|ZADD K M M|EXPIRE K M|SETRANGE K -1 M|GETRANGE K M N|EXPIRETIME M|DBSIZE";

/// With two keys, `k1` and `k2`, and the arguments 3 and `x`.
const SCRIPTS: &[&str] = &[
    "return {KEYS[1], KEYS[2], ARGV[1], ARGV[2], ARGV[3], 'not seen'}",
    "return redis.call('set', KEYS[1], ARGV[1])",
    "return redis.call('incrby', KEYS[1], 2.0) + 1.9",
    "return {redis.call('get', KEYS[1]), redis.call('get', KEYS[2]), 1}",
    "return redis.call('zadd', KEYS[2], 1.5, 'a', 2, 'b')",
    "return redis.call('zrange', KEYS[2], 0, -1, 'withscores')",
    "return redis.call('zscore', KEYS[2], 'a') * 2",
    "return type(redis.call('zscore', KEYS[2], 'none'))",
    "return {redis.call('type', KEYS[2]).ok, redis.pcall('incr', KEYS[2]).err ~= nil}",
    "return redis.status_reply('OK')",
    "return {ok = 'OK'}",
    "return {1, {2, {3, 'four'}}, false, true}",
    "return {'a', nil, 'b'}",
    "return 3.99",
    "return -3.99",
    "return nil",
    "return false",
    "return ('%05.1f %s %d'):format(3.14159, 'x', 7)",
    "return tostring(10 / 3) .. tostring(1e15) .. tostring(1e100) .. tostring(100)",
    "redis.call('set', KEYS[1], 10 / 4) return redis.call('get', KEYS[1])",
    "redis.call('set', KEYS[1], 1e15) return redis.call('get', KEYS[1])",
    "redis.call('set', KEYS[1], 0.1 + 0.2) return redis.call('get', KEYS[1])",
    "redis.call('set', KEYS[1], 2^53) return redis.call('get', KEYS[1])",
    "local t = {5, 2, 9} table.sort(t) return table.concat(t, ',')",
    "return {pcall(function() error({code = 1}) end)}",
    "return select('#', redis.call('mget', KEYS[1], KEYS[2]))",
    "local n = 0 for word in string.gmatch('one two  three', '%a+') do n = n + #word end return n",
    "return {string.find('hello', 'l+'), string.gsub('hello', 'l', 'L')}",
    "return redis.sha1hex('abc')",
    "return #ARGV + tonumber(ARGV[1])",
    "return {string.match('2026-12-26T13:34:49', '(%d+)-(%d+)-(%d+)T(%d+):(%d+):(%d+)')}",
    "redis.call('del', KEYS[2]) for i = 1, 9000 do redis.call('rpush', KEYS[2], i) end return redis.call('lrange', KEYS[2], 0, -1)",
    "return redis.call('rpush', KEYS[2], unpack(redis.call('lrange', KEYS[2], 0, 7990)))",
    "local t, all = {a = 1, b = 2, c = 3}, 0 local k, v = next(t) while k do all = all + v k, v = next(t, k) end return all",
    "local n = 0 for k in pairs({[{}] = 1, a = 1}) do n = n + 1 end return n",
    "return {xpcall(function() error('x', 0) end, function(why) return why .. 'y' end)}",
    "return {xpcall(function() return 1, 2 end, error)}",
    "return {xpcall(function() redis.call('incrby', KEYS[1], 'x') end, type)}",
    "return {pcall(redis.call, 'incrby', KEYS[1], 'x')}",
    "return select('#', pcall(function() return nil, nil end))",
    "local time = redis.call('TIME') return {#time, type(time[1]), tonumber(time[1]) > 1e9}",
    "redis.call('set', KEYS[1], 'kept')\nredis.call('incr', KEYS[1])",
    "return redis.call('get', KEYS[1])",
    "error('x')",
    "error({err = 'MY x'})",
    "error()",
    "local t return t.x",
    "syntax error",
    "redis.call('set', KEYS[1], 'before')\nlocal x = misspelt\nredis.call('set', KEYS[1], 'after')",
    "return redis.call('get', KEYS[1])",
    "return {rawget(_G, 'none') == nil, pcall(function() return _G[1] end)}",
    "return redis.call('nosuch')",
    "return redis.call('get')",
    "return redis.call()",
    "return redis.pcall('get', {})",
    "return redis.call('ping')",
    "return {redis.error_reply('fault'), redis.error_reply('MY fault'), redis.replicate_commands(), redis.LOG_WARNING}",
    "local each = coroutine.wrap(function() coroutine.yield(redis.call('get', KEYS[1])) return 2 end) return {each(), each()}",
    "local t = {} for i = 1, 99 do t[i] = i * 37 % 101 end table.sort(t) table.remove(t) table.remove(t, 1) return t",
    "math.randomseed(7) local one = math.random(1e9) math.randomseed(7) return one == math.random(1e9)",
    "return {bit.tohex(255), bit.tohex(-1, -4), bit.band(7, -2, 3), bit.tobit(2^32 + 5), bit.rshift(-1, 28), bit.rol(2^31, 1)}",
    r#"return cjson.encode({1, 2, {a = 1.5}, 'x/"\n\127', cjson.null, {}, 1e15, 1 / 3, true, {[1] = 1, [3] = 2}})"#,
    r#"local t = cjson.decode(' {"a": [1, -2.5e1, "\\u00e4\\ud83d\\ude00\\n"], "b": null, "c": {}} ') return {t.a, t.b == cjson.null}"#,
    "return {(pcall(cjson.decode, '[1,]')), (pcall(cjson.decode, '{\"a\":1,}')), (pcall(cjson.decode, '1 2')), (pcall(cjson.decode, ''))}",
    "return cjson.encode({[1] = 1, [300] = 2})",
];

#[test]
#[ignore = "needs Redis"]
fn scripts_come_to_the_same_as_in_redis() {
    let mut redis = Redis::start();
    let mut machine = Machine::new(usize::MAX);
    for (index, script) in SCRIPTS.iter().enumerate() {
        let argv = [b"eval", script.as_bytes(), b"2", b"k1", b"k2", b"3", b"x"];
        let snapshot = machine.snapshot(vec![b"k1".into(), b"k2".into()]).unwrap();
        let (mut sandbox, mut ours) = (Sandbox::new(vec![snapshot], system_us(), 1), Vec::new());
        sandbox.lift_time_limit();
        let reply = interpreter::run(&mut sandbox, Script::parse(&argv[1..]).unwrap(), &Limit::new(Duration::MAX));
        reply.unwrap().write(Protocol::Two, &mut ours);
        machine.execute(index as u64 + 1, &sandbox.finish().entry()).unwrap();
        assert_eq!(Parsed::read(&mut &ours[..]), redis.call(&argv), "{script}");
    }
}

#[test]
#[ignore = "needs Redis"]
fn replies_are_those_of_redis() {
    let mut redis = Redis::start();
    let lines: Vec<&str> = LINES.split(['|', '\n']).collect();
    let mut machine = Machine::new(usize::MAX);
    let rng = Store::default();
    let roll = |sides: usize| (rng.next_random() >> 33) as usize % sides;
    let mut last = Vec::new();
    for index in 1..30_000_u64 {
        let pick = |from: &[&str]| from[roll(from.len())].to_owned();
        let line = pick(&lines);
        let argv = line.split(' ').map(|word| match word {
            "K" => pick(&["k1", "k2", "k3", "k4", "k5", "k6"]),
            "M" => pick(&["a", "b", "c", "dd", "", "7"]),
            "N" => pick(&["0", "1", "2", "-1", "-2", "3", "10", "x"]),
            "T" => pick(&["0", "-1", "1000", "9223372036854775807", "x"]),
            "F" => pick(&["1.5", "-0.25", "3", "0.1", "1e3", "inf", "x"]),
            "R" => pick(&["-inf", "+inf", "1", "(1.5", "3", "(3", "x"]),
            "L" => pick(&["-", "+", "[a", "(b", "[dd", "x"]),
            plain => plain.to_owned(),
        });
        let argv: Vec<String> = argv.collect();
        let argv: Vec<&[u8]> = argv.iter().map(String::as_bytes).collect();
        let entry = machine.before_propose(&Machine::entry(&argv, Protocol::Two)).unwrap().unwrap();
        let watched = argv.get(1).filter(|_| index % 3 == 0).map(|key| (*key, machine.version(key)));
        if let Some((key, _)) = watched {
            redis.call(&[b"watch", key]);
        }
        let ours = Parsed::read(&mut &machine.execute(index, &entry).unwrap()[..]);
        let theirs = redis.call(&argv);
        if let Some((key, version)) = watched {
            redis.call(&[b"multi"]);
            let is_changed = redis.call(&[b"exec"]) == Parsed::List(None);
            assert_eq!(machine.version(key) != version, is_changed, "for WATCH: {line} -> {theirs:?}");
        }
        let step = match line.split(' ').next().unwrap() {
            "KEYS" | "HKEYS" | "HVALS" | "SMEMBERS" | "SUNION" | "SINTER" | "SDIFF" => 1,
            "HGETALL" => 2,
            _ => usize::MAX,
        };
        last.push(format!(
            "{} -> {theirs:?}",
            argv.iter().map(|word| String::from_utf8_lossy(word)).collect::<Vec<_>>().join(" ")
        ));
        let recent = &last[last.len().saturating_sub(30)..];
        assert_eq!(ours.sorted(step), theirs.sorted(step), "\n{}", recent.join("\n"));
    }
}
