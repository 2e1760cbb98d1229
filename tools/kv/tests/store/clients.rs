//! Third-party Redis clients against a three-node store.

use std::process::Command;

use redis::cluster::ClusterClient;

use crate::nodes::Cluster;

fn run(program: &str, args: &[&str]) -> String {
    let output = Command::new(program).args(args).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{program} {args:?}: {text}{}", String::from_utf8_lossy(&output.stderr));
    text
}

#[test]
#[ignore = "needs Redis"]
fn redis_cli_and_redis_benchmark() {
    let cluster = Cluster::start(3, 3);
    cluster.ask("get ready");
    let (host, port) = (cluster.clients[&2].ip().to_string(), cluster.clients[&2].port().to_string());
    let cli = |args: &[&str]| run("redis-cli", &[&["-c", "-h", &host, "-p", &port], args].concat()).trim().to_owned();
    assert_eq!(cli(&["set", "greeting", "hello world"]), "OK");
    assert_eq!(cli(&["get", "greeting"]), "hello world");
    assert_eq!(cli(&["-3", "hgetall", "none"]), "");
    // It learns from the cluster who has which slots.
    let told = run(
        "redis-benchmark",
        &["-h", &host, "-p", &port, "--cluster", "-t", "set,get,incr", "-n", "2000", "-c", "8", "-q"],
    );
    assert_eq!(told.matches("requests per second").count(), 3, "{told}");
}

const PYTHON: &str = "
import sys, redis
from redis.cluster import RedisCluster
host, port, forwards = sys.argv[1], int(sys.argv[2]), sys.argv[3] == 'forwards'
r = redis.Redis(host=host, port=port, decode_responses=True) if forwards else RedisCluster(host=host, port=port, decode_responses=True)
for n in range(30):
    assert r.set(f'key-{n}', n), n
assert [r.get(f'key-{n}') for n in range(30)] == [str(n) for n in range(30)]
assert r.hset('h', mapping={'a': 1, 'b': 2}) == 2 and r.hgetall('h') == {'a': '1', 'b': '2'}
assert r.zadd('z', {'x': 1.5, 'y': 2}) == 2 and r.zrange('z', 0, -1, withscores=True) == [('x', 1.5), ('y', 2.0)]
with r.pipeline(transaction=forwards) as pipe:
    for n in range(30):
        pipe.incr(f'key-{n}')
    assert pipe.execute() == [n + 1 for n in range(30)]
if forwards:
    # Keys of several groups, together.
    assert r.mget([f'key-{n}' for n in range(30)]) == [str(n + 1) for n in range(30)]
    def move(pipe):
        balance = int(pipe.get('key-1'))
        pipe.multi()
        pipe.set('key-1', balance - 1)
        pipe.incr('key-2')
    assert r.transaction(move, 'key-1') == [True, 4]
assert r.set('lock', 'me', nx=True, px=60000) and r.set('lock', 'you', nx=True, px=60000) is None
with r.lock('job', timeout=10) as lock:
    assert lock.extend(5) and r.lock('job', timeout=10, blocking=False).acquire() is False
assert r.get('job') is None
for n in range(30):
    with r.lock(f'lock-{n}', timeout=10):
        pass
assert sorted(r.scan_iter('key-*')) == sorted(f'key-{n}' for n in range(30))
count = r.register_script('return redis.call(\"incrby\", KEYS[1], ARGV[1])')
assert [count(keys=['n'], args=[2]) for _ in range(3)] == [2, 4, 6]
print('fine')
";

#[test]
#[ignore = "needs redis-py"]
fn redis_py_plain_and_for_clusters() {
    // The system's one has the system's packages.
    let pythons = ["python3", "/usr/bin/python3"];
    let has_redis = |python: &&str| {
        Command::new(python).args(["-c", "import redis.cluster"]).output().is_ok_and(|ran| ran.status.success())
    };
    let python = pythons.into_iter().find(has_redis).expect("redis-py is installed");
    for forwards in [false, true] {
        let cluster = Cluster::start_with(3, 3, forwards);
        (1..=3).for_each(|node| drop(cluster.client(node)));
        let (host, port) = (cluster.clients[&1].ip().to_string(), cluster.clients[&1].port().to_string());
        let how = if forwards { "forwards" } else { "cluster" };
        assert_eq!(run(python, &["-c", PYTHON, &host, &port, how]), "fine\n");
    }
}

#[test]
fn redis_rs_plain_and_for_clusters() {
    let cluster = Cluster::start_with(3, 3, true);
    cluster.ask("get ready");
    let nodes: Vec<String> = cluster.clients.values().map(|address| format!("redis://{address}")).collect();
    let mut plain = redis::Client::open(&nodes[0][..]).unwrap().get_connection().unwrap();
    let mut all = ClusterClient::new(nodes).unwrap().get_connection().unwrap();
    for key in 0..30 {
        let () = redis::cmd("SET").arg(key).arg(key * 2).query(&mut all).unwrap();
        assert_eq!(redis::cmd("GET").arg(key).query::<u32>(&mut plain).unwrap(), key * 2);
    }
    let mut together = redis::pipe();
    together.atomic().cmd("INCR").arg(1).cmd("INCR").arg(2).cmd("INCR").arg(3);
    assert_eq!(together.query::<Vec<u32>>(&mut plain).unwrap(), [3, 5, 7]);
}
