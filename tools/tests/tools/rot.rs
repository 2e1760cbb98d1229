//! Old entries rot on all nodes at once, and the cluster heals without an operator.
//!
//! `SYNOD_ROT_ROUNDS` sets the number of rounds, and `SYNOD_ROT_SEED` the seed that picks the entries and the bits.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use synod::config::Retention;
use synod::{Entries, GroupId, NodeId};
use synod_sim::disk::Dice;

use crate::cluster::{TestCluster, wait_shortened};
use crate::process::{PATIENCE, arg, output, run, wait_for};

const NODES: [NodeId; 3] = [1, 2, 3];
/// A static group and a dynamic one.
const GROUPS: [GroupId; 2] = [1, 9];
pub(crate) const LINE_BYTES: u64 = 700;
/// A batch of one line: the record's header, the count and the end offset, and the line.
const RECORD_BYTES: u64 = 96 + 8 + LINE_BYTES;

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect(name))
}

/// Appends lines, each in a slot of its own, to a group and to `log`. Returns their slots.
pub(crate) fn append(cluster: &TestCluster, group: GroupId, lines: u64, log: &mut Vec<u8>) -> Vec<u64> {
    let mut client = cluster.client();
    let session = client.open_session(group).unwrap();
    let append_one = |sequence| {
        let line = format!("{:.<1$}\n", log.len(), LINE_BYTES as usize - 1);
        log.extend_from_slice(line.as_bytes());
        client.append(group, session, sequence, &Entries::one(line.as_bytes()).unwrap()).unwrap().map(|at| at.slot)
    };
    (1..=lines).filter_map(append_one).collect()
}

/// The file and the offset of a slot's newest record.
pub(crate) fn locate(cluster: &TestCluster, node: NodeId, (group, slot): (GroupId, u64)) -> (PathBuf, u64) {
    let (dir, group, slot) = (cluster.node_dir(node), group.to_string(), slot.to_string());
    let dump = output(&["wal", "dump", arg(&dir), "--group", &group, "--from-slot", &slot, "--to-slot", &slot]);
    let line = dump.lines().rfind(|line| line.contains(" value=")).expect(&dump);
    let number = |name| line.split(' ').find_map(|word| word.strip_prefix(name)).unwrap().parse::<u64>().unwrap();
    (dir.join(format!("shard-{}/{:016x}.seg", line.split(' ').nth(1).unwrap(), number("segment="))), number("offset="))
}

pub(crate) fn flip((path, offset): (PathBuf, u64), bit: u64) {
    let (file, mut byte) = (File::options().read(true).write(true).open(path).unwrap(), [0]);
    file.read_exact_at(&mut byte, offset + bit / 8).unwrap();
    file.write_all_at(&[byte[0] ^ (1 << (bit % 8))], offset + bit / 8).unwrap();
    file.sync_all().unwrap();
}

/// Waits until no WAL has damage left, and checks that no replica was replaced.
pub(crate) fn wait_intact(cluster: &TestCluster) {
    for node in NODES {
        wait_for("an intact WAL", || {
            let verified = run(&["wal", "verify", arg(&cluster.node_dir(node))]);
            let is_complete = !String::from_utf8_lossy(&verified.stdout).contains("not checked");
            (verified.status.success() && is_complete).then_some(())
        });
        assert_eq!(cluster.log_lines(node, &["must not be voted with"]), [""; 0]);
    }
}

/// Each round damages another entry on each node: after a clean stop, after a kill, or while the nodes run.
fn heal_rounds(damage: impl Fn((PathBuf, u64), &mut Dice)) {
    let (rounds, seed) = (setting("SYNOD_ROT_ROUNDS", 3), setting("SYNOD_ROT_SEED", 1));
    let mut cluster = TestCluster::start_with(3, 1, 1, |config| {
        (config.keep, config.segment_mib, config.scrub_mib_per_second) = (Retention::UntilTrimmed, 4, 32)
    });
    cluster.run("group create --group 9").success();
    let (mut dice, mut logs, mut old) = (Dice::new(seed), GROUPS.map(|_| Vec::new()), Vec::new());
    for round in 0..=rounds {
        println!("round {round} of seed {seed}");
        let before = old.len();
        for (group, log) in GROUPS.into_iter().zip(&mut logs) {
            old.extend(
                append(&cluster, group, if round == 0 { 10 } else { 2 }, log).into_iter().map(|slot| (group, slot)),
            );
        }
        if round == 0 {
            GROUPS.into_iter().zip(&logs).for_each(|(group, log)| cluster.check_tails(group, log));
            continue;
        }
        match round % 3 {
            1 => NODES.into_iter().for_each(|node| cluster.stop(node)),
            2 => NODES.into_iter().for_each(|node| cluster.kill(node)),
            _ => {}
        }
        let mut entries = old[..before].to_vec();
        for node in NODES {
            let entry = entries.swap_remove(dice.below(entries.len()));
            damage(locate(&cluster, node, entry), &mut dice);
        }
        if round % 3 != 0 {
            NODES.into_iter().for_each(|node| cluster.serve(node));
        }
        GROUPS.into_iter().zip(&logs).for_each(|(group, log)| cluster.check_tails(group, log));
        wait_intact(&cluster);
    }
    cluster.wait_whole();
    NODES.into_iter().for_each(|node| cluster.wait_log(node, "found damaged WAL records"));
}

#[test]
fn a_flipped_bit_on_every_node_heals() {
    heal_rounds(|record, dice| flip(record, dice.below(8 * RECORD_BYTES as usize) as u64));
}

#[test]
fn a_lost_sector_on_every_node_heals() {
    heal_rounds(|(path, offset), _| {
        let file = File::options().write(true).open(path).unwrap();
        file.write_all_at(&[0; 512], offset / 512 * 512).and_then(|()| file.sync_all()).unwrap();
    });
}

#[test]
fn an_entry_without_a_good_copy_is_reported_until_it_is_trimmed() {
    let (mut cluster, mut log) = (TestCluster::start(1, 1, 1), Vec::new());
    let slots = append(&cluster, 1, 3, &mut log);
    cluster.stop(1);
    let record = locate(&cluster, 1, (1, slots[1]));
    cluster.serve(1);
    wait_shortened(&record.0);
    flip(record, 8 * 200);
    let tail = cluster.run("tail --group 1");
    assert!(!tail.status.success() && tail.stderr.contains("index 2 in group 1 is damaged"), "{}", tail.stderr);
    assert!(tail.stdout == log[..LINE_BYTES as usize]);
    assert!(cluster.tail(1, 1, &["--from", "3"]) == log[2 * LINE_BYTES as usize..]);
    let is_reported = || String::from_utf8_lossy(&cluster.run("status --json").stdout).contains("damaged WAL records");
    assert!(is_reported());
    cluster.client().trim(1, 1, 4, PATIENCE).unwrap();
    wait_for("the end of the report", || (!is_reported()).then_some(()));
}
