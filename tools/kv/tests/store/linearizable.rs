//! Single-key operations are linearizable under leader changes and node restarts.

use std::sync::Mutex;
use std::time::Duration;

use redis::{Connection, RedisResult};
use synod_sim::check::porcupine::{Event, Kind, Operation, is_linearizable};

use crate::nodes::Cluster;

const KEYS: usize = 4;
const CLIENTS: u32 = 6;
const OPERATIONS: u32 = 250;

/// The history of each key.
type Histories = [Mutex<Vec<Event>>; KEYS];

fn connect(cluster: &Cluster, node: u64) -> Option<Connection> {
    let client = redis::Client::open(format!("redis://{}", cluster.clients[&node])).unwrap();
    client.get_connection_with_timeout(Duration::from_secs(1)).ok()
}

/// Issues reads, writes, and compare-and-sets against the last value read.
fn work(cluster: &Cluster, client: u32, histories: &Histories) {
    let cas = "if redis.call('get', KEYS[1]) ~= ARGV[1] then return 0 end redis.call('set', KEYS[1], ARGV[2]) return 1";
    let (mut connection, mut seen) = (None, [0; KEYS]);
    for number in 0..OPERATIONS {
        let key = ((client + number * 7) as usize * 31 / 3) % KEYS;
        // No two write the same.
        let value = 1 + number * CLIENTS + client;
        let operation = match number % 3 {
            0 => Operation::Read(None),
            1 => Operation::Write(value),
            _ => Operation::Cas { from: seen[key], to: value },
        };
        // Nodes come and go.
        let node = u64::from(1 + (client + number / 50) % 3);
        let Some(mut with) = connection.take().or_else(|| connect(cluster, node)) else { continue };
        let record = |kind, operation| {
            // One whose outcome is unknown never does anything again.
            let process = u64::from(number * CLIENTS + client);
            histories[key].lock().unwrap().push(Event { process, kind, operation });
        };
        record(Kind::Invoke, operation);
        let name = format!("key-{key}");
        let told: RedisResult<(Kind, Operation)> = match operation {
            Operation::Read(_) => redis::cmd("GET").arg(&name).query(&mut with).map(|value: Option<u32>| {
                seen[key] = value.unwrap_or(0);
                (Kind::Ok, Operation::Read(value))
            }),
            Operation::Write(value) => {
                redis::cmd("SET").arg(&name).arg(value).query(&mut with).map(|()| (Kind::Ok, operation))
            }
            Operation::Cas { from, to } => {
                let told = redis::cmd("EVAL").arg(cas).arg(1).arg(&name).arg(from).arg(to).query(&mut with);
                told.map(|done: u8| (if done == 1 { Kind::Ok } else { Kind::Fail }, operation))
            }
        };
        // After an error, nobody knows.
        if let Ok((kind, operation)) = told {
            record(kind, operation);
            connection = Some(with);
        }
    }
}

#[test]
fn single_keys_are_linearizable_whoever_leads() {
    let mut cluster = Cluster::start_with(3, 2, true);
    for key in 0..KEYS {
        assert_eq!(cluster.ask(&format!("set key-{key} 0")), "+OK");
    }
    let first = Event { process: u64::MAX, kind: Kind::Invoke, operation: Operation::Write(0) };
    let histories = Histories::default();
    for history in &histories {
        history.lock().unwrap().extend([first, Event { kind: Kind::Ok, ..first }]);
    }
    for round in 0..2 {
        std::thread::scope(|scope| {
            let clients: Vec<_> = (0..CLIENTS / 2)
                .map(|client| (round * CLIENTS / 2 + client, &cluster, &histories))
                .map(|(client, cluster, histories)| scope.spawn(move || work(cluster, client, histories)))
                .collect();
            for to in [2, 3, 1, 2] {
                cluster.lead(to);
                std::thread::sleep(Duration::from_millis(20));
            }
            clients.into_iter().for_each(|client| client.join().unwrap());
        });
        // The second half works with one node less, and with one that comes back.
        cluster.stop(2 + u64::from(round));
        if round == 0 {
            assert!(cluster.ask("get key-0").parse::<u32>().is_ok());
        }
    }
    for history in histories {
        let history = history.into_inner().unwrap();
        let done = history.iter().filter(|event| event.kind == Kind::Ok).count();
        assert!(done > 50, "only {done} operations were answered");
        assert!(is_linearizable(&history), "{history:?}");
        // It would notice: a read of what was overwritten long ago.
        let stale = |kind, value| Event { process: u64::MAX - 1, kind, operation: Operation::Read(value) };
        let bad = [&history[..], &[stale(Kind::Invoke, None), stale(Kind::Ok, Some(0))]].concat();
        assert!(!is_linearizable(&bad));
    }
}
