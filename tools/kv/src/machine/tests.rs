use super::dedup::RequestId;
use super::entry::HEADER_BYTES;
use super::*;

/// Executes a command line at `now_ms`, and returns the RESP2 reply.
fn run(machine: &mut Machine, now_ms: u64, line: &str) -> String {
    let argv: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
    let mut entry = Machine::entry(&argv, Protocol::Two);
    entry[2..HEADER_BYTES].copy_from_slice(&now_ms.to_le_bytes());
    String::from_utf8(machine.execute(now_ms, &entry).unwrap()).unwrap()
}

fn restored(machine: &mut Machine) -> Machine {
    let mut bytes = Vec::new();
    machine.checkpoint().unwrap().write(&mut bytes).unwrap();
    let mut restored = Machine::new(usize::MAX);
    restored.restore(1, &mut &bytes[..]).unwrap();
    restored
}

#[test]
fn a_checkpoint_has_everything_as_it_was_when_it_was_taken() {
    let mut machine = Machine::new(usize::MAX);
    for line in ["set a 1", "hset h f v", "rpush l 1 2", "sadd s x y", "zadd z 1.5 m", "psetex p 1000 v"] {
        run(&mut machine, 5, line);
    }
    let frozen = machine.checkpoint().unwrap();
    run(&mut machine, 6, "rpush l 3");
    run(&mut machine, 6, "del a s");
    let mut bytes = Vec::new();
    frozen.write(&mut bytes).unwrap();
    let mut old = Machine::new(usize::MAX);
    old.restore(1, &mut &bytes[..]).unwrap();
    assert_eq!(run(&mut old, 5, "lrange l 0 -1"), "*2\r\n$1\r\n1\r\n$1\r\n2\r\n");
    assert_eq!(run(&mut old, 5, "get a"), "$1\r\n1\r\n");
    assert_eq!(run(&mut old, 5, "scard s"), ":2\r\n");
    assert_eq!(run(&mut old, 5, "hget h f"), "$1\r\nv\r\n");
    assert_eq!(run(&mut old, 5, "zscore z m"), "$3\r\n1.5\r\n");
    assert_eq!(run(&mut old, 5, "pttl p"), ":1000\r\n");
    assert_eq!(run(&mut old, 1005, "exists p"), ":0\r\n");
    assert_eq!(old.store.bytes(), restored(&mut old).store.bytes());
    // Cut anywhere, it is an error or has fewer keys; nothing is made up.
    for end in 0..bytes.len() {
        let mut cut = Machine::new(usize::MAX);
        if cut.restore(1, &mut &bytes[..end]).is_ok() {
            assert!(cut.store.len() < 6);
        }
    }
}

/// Logs and checkpoints of this version must be read by all later ones.
#[test]
fn entries_and_checkpoints_stay_what_they_are() {
    let mut entry = Machine::entry(&[b"set", b"a", b"1", b"px", b"1000"], Protocol::Three);
    entry[2] = 5;
    let expected = b"\x01\x01\x05\0\0\0\0\0\0\0\x03\0\0\0set\x01\0\0\0a\x01\0\0\x001\x02\0\0\0px\x04\0\0\x001000";
    assert_eq!(entry, expected);
    let many = Machine::transaction(&[vec!["get", "a"]], &[(b"a", 7)], Protocol::Two);
    let expected =
        b"\x01\x04\0\0\0\0\0\0\0\0\x11\0\0\0\x01\0\0\0a\x08\0\0\0\x07\0\0\0\0\0\0\0\x0c\0\0\0\x03\0\0\0get\x01\0\0\0a";
    assert_eq!(many, expected);
    let mut machine = Machine::new(usize::MAX);
    assert_eq!(machine.execute(7, &entry), Some(b"+OK\r\n".to_vec()));
    for line in ["hset h f v", "rpush l 1 2", "sadd s x", "zadd z 1.5 m"] {
        run(&mut machine, 9, line);
    }
    run(&mut machine, 9, "lock.take l me 1000");
    let mut numbered = Machine::entry(&[b"incr", b"n"], Protocol::Two);
    Machine::add_request_id(&mut numbered, RequestId { server: 1, number: 3, watermark: 2 });
    assert_eq!(
        numbered[1..],
        *b"\x10\0\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x04\0\0\0incr\x01\0\0\0n"
    );
    for index in 20..22 {
        assert_eq!(machine.execute(index, &numbered).unwrap(), b":1\r\n", "it takes effect once");
    }
    // Transactions across groups: one is prepared here, and two are decided.
    let message = |id, action| TxnMessage { id, until_ms: 99, is_strict: false, action };
    let set = [vec![b"set".to_vec(), b"a".to_vec(), b"2".to_vec()]];
    let prepare = Machine::part(&message(1, Action::Prepare { home: 3 }), &set, &[(b"b", 0)], Protocol::Two);
    let expected =
        b"\x01\x08\0\0\0\0\0\0\0\0\x22\0\0\0\0\0\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x63\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\
        \x11\0\0\0\x01\0\0\0b\x08\0\0\0\0\0\0\0\0\0\0\0\x11\0\0\0\x03\0\0\0set\x01\0\0\0a\x01\0\0\x002";
    assert_eq!(prepare, expected);
    let commit = Machine::part(&message(2, Action::Commit { participants: vec![2, 3] }), &[], &[], Protocol::Two);
    let resolve = Machine::part(&message(3, Action::Resolve), &[], &[], Protocol::Two);
    let results =
        [prepare, commit, resolve].map(|entry| TxnResult::decode(&machine.execute(10, &entry).unwrap()).unwrap());
    assert_eq!(results, [TxnResult::Done(vec![b"+OK\r\n".to_vec()]), TxnResult::Done(Vec::new()), TxnResult::Aborted]);
    let mut old = Machine::new(usize::MAX);
    old.restore(9, &mut &include_bytes!("checkpoint-2")[..]).unwrap();
    assert_eq!(old.execute(10, &Machine::entry(&[b"get", b"a"], Protocol::Two)).unwrap(), LOCKED_MARKER);
    assert_eq!(old.read(&[b"get", b"a"]), Reply::Error(LOCKED.into()));
    assert_eq!(old.txns.decided, machine.txns.decided);
    let stage =
        Machine::part(&message(4, Action::Stage { home: 3, participants: vec![1, 2] }), &[], &[], Protocol::Two);
    machine.execute(11, &stage).unwrap();
    let mut third = Machine::new(usize::MAX);
    third.restore(9, &mut &include_bytes!("checkpoint-3")[..]).unwrap();
    assert_eq!((&third.txns.decided, third.layout()), (&machine.txns.decided, Layout::default()));
    let layout = Layout { groups: 1, is_complete: true };
    machine.execute(12, &Machine::layout_entry(layout)).unwrap();
    let mut bytes = Vec::new();
    machine.checkpoint().unwrap().write(&mut bytes).unwrap();
    assert_eq!(bytes, include_bytes!("checkpoint-4"));
    assert_eq!(restored(&mut machine).layout(), layout);
    assert_eq!(restored(&mut machine).txns.decided, machine.txns.decided);
    let abort = Machine::part(&message(1, Action::Finish { is_committed: false }), &[], &[], Protocol::Two);
    old.execute(11, &abort).unwrap();
    assert_eq!(run(&mut old, 10, "get a"), "$1\r\n1\r\n");
    let mut older = Machine::new(usize::MAX);
    older.restore(9, &mut &include_bytes!("checkpoint-1")[..]).unwrap();
    assert_eq!((older.version(b"a"), older.store.next_deadline_ms(), older.store.len()), (7, Some(1005), 5));
}

#[test]
fn a_time_that_is_set_back_revives_neither_keys_nor_transactions() {
    let mut machine = Machine::new(usize::MAX);
    (0..200).for_each(|key| drop(run(&mut machine, 10, &format!("set {key} 1 px 100"))));
    run(&mut machine, 10, "set long 1 px 9000");
    let message =
        |action| Machine::part(&TxnMessage { id: 1, until_ms: 99, is_strict: false, action }, &[], &[], Protocol::Two);
    assert_eq!(
        machine.execute(11, &Machine::at(message(Action::Resolve), 5000)).unwrap(),
        TxnResult::Forgotten.encode()
    );
    let entry = Machine::set_back(20);
    assert_eq!(entry, b"\x02\0\x14\0\0\0\0\0\0\0");
    assert_eq!((machine.formats_of_state(), machine.before_propose(&entry).unwrap()), (vec![], None));
    machine.execute(12, &entry).unwrap();
    let mut bytes = Vec::new();
    machine.checkpoint().unwrap().write(&mut bytes).unwrap();
    assert_eq!(bytes, include_bytes!("checkpoint-5"));
    for mut machine in [restored(&mut machine), machine] {
        assert_eq!((machine.times(), machine.formats_of_state()), ((20, 5000), vec![FORMAT]));
        assert_eq!([run(&mut machine, 30, "dbsize"), run(&mut machine, 30, "pttl long")], [":1\r\n", ":8980\r\n"]);
        let late = machine.execute(31, &message(Action::Commit { participants: vec![2] }));
        assert_eq!(late.unwrap(), TxnResult::Aborted.encode());
        run(&mut machine, 5000, "dbsize");
        assert_eq!(machine.formats_of_state(), [], "the time has caught up");
    }
}

/// Clients get errors for both. In the log, replicas of all releases must reach the same state.
#[test]
fn logged_scripts_continue_after_an_undefined_global_and_an_unpaired_key() {
    let mut machine = Machine::new(usize::MAX);
    run(&mut machine, 1, "set a 1");
    run(&mut machine, 2, "eval redis.call('set','a',type(none)..redis.call('msetnx','a',2,'a')) 1 a");
    assert_eq!(run(&mut machine, 3, "get a"), "$4\r\nnil0\r\n");
}

#[test]
fn a_retried_pop_gets_its_large_element_also_from_a_checkpoint() {
    let (mut machine, job) = (Machine::new(usize::MAX), "x".repeat(100_000));
    run(&mut machine, 1, &format!("rpush q {job} next"));
    let mut pop = Machine::entry(&[b"lpop", b"q"], Protocol::Two);
    Machine::add_request_id(&mut pop, RequestId { server: 1, number: 1, watermark: 1 });
    let reply = machine.execute(2, &pop).unwrap();
    assert!(reply.len() > job.len() && restored(&mut machine).execute(3, &pop) == Some(reply));
}

#[test]
fn what_is_no_command_changes_nothing() {
    let mut machine = Machine::new(usize::MAX);
    for entry in [&b""[..], b"hello", &[1; 14], &[1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 255, 255, 255, 255, 1]] {
        assert_eq!(machine.execute(1, entry), None);
        assert!(machine.before_propose(entry).is_err());
    }
    let reply = run(&mut machine, 1, "nonsense a b");
    assert_eq!(reply, "-ERR unknown command 'nonsense', with args beginning with: 'a' 'b' \r\n");
    assert_eq!(run(&mut machine, 1, "get"), "-ERR wrong number of arguments for 'get' command\r\n");
}

#[test]
fn a_full_store_refuses_what_needs_room() {
    let mut machine = Machine::new(1000);
    let mut propose = |line: &str| {
        let argv: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let entry = machine.before_propose(&Machine::entry(&argv, Protocol::Two)).unwrap().unwrap();
        String::from_utf8(machine.execute(1, &entry).unwrap()).unwrap()
    };
    assert_eq!(propose(&format!("set a {}", "x".repeat(2000))), "+OK\r\n");
    assert!(propose("set b 1").starts_with("-OOM "));
    assert_eq!(propose("get b"), "$-1\r\n");
    assert_eq!(propose("del a"), ":1\r\n");
    assert_eq!(propose("set b 1"), "+OK\r\n");
}
