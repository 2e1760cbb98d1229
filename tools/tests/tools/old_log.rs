//! `synod tail` reads ahead in a log that is on the disk. Its output stays exact if the log or the node goes away.

use std::io::{PipeReader, Read};
use std::process::Stdio;

use crate::cluster::TestCluster;
use crate::process::{PATIENCE, Running, arg};

const LINES: usize = 20_000;
const LINE_BYTES: usize = 1000;

/// A cluster whose log takes many reads and exceeds the cache, and that log.
fn with_old_log(nodes: u64) -> (TestCluster, Vec<u8>) {
    let cluster = TestCluster::start_with(nodes, 1, 1, |config| (config.cache_mib, config.segment_mib) = (1, 4));
    let log: Vec<u8> = (1..=LINES).flat_map(|line| format!("{line:<0$}\n", LINE_BYTES - 1).into_bytes()).collect();
    cluster.append_all(1, &log).success();
    (cluster, log)
}

/// Starts a tail into a non-blocking pipe, and reads 2 MiB. The tail then waits for the pipe, with a read in flight.
fn stalled_tail(cluster: &TestCluster) -> (Running, PipeReader, Vec<u8>) {
    let (mut pipe, writer) = std::io::pipe().unwrap();
    rustix::io::ioctl_fionbio(&writer, true).unwrap();
    let file = cluster.cluster_file();
    let tail = Running::start_with(&["tail", "--cluster", arg(&file), "--group", "1", "--until-end"], |command| {
        command.stdout(Stdio::from(writer));
    });
    let mut output = vec![0; 2 << 20];
    pipe.read_exact(&mut output).unwrap();
    (tail, pipe, output)
}

#[test]
fn a_tail_that_has_read_ahead_continues_on_another_node() {
    let (mut cluster, log) = with_old_log(3);
    let (leader, _) = cluster.leader(1);
    assert!(cluster.tail(leader, 1, &["--from", "3"]) == log[2 * LINE_BYTES..]);
    let (tail, mut pipe, mut output) = stalled_tail(&cluster);
    cluster.kill(leader);
    pipe.read_to_end(&mut output).unwrap();
    tail.finish().success();
    assert!(output == log, "{} of {} bytes", output.len(), log.len());
}

#[test]
fn a_tail_that_has_read_ahead_stops_at_a_trim_without_a_gap() {
    let (cluster, log) = with_old_log(1);
    let (tail, mut pipe, mut output) = stalled_tail(&cluster);
    let first = cluster.client().trim(1, 1, 18_000, PATIENCE).unwrap();
    pipe.read_to_end(&mut output).unwrap();
    let finished = tail.finish();
    assert!(!finished.status.success() && finished.stderr.contains(&format!("--from {first}")), "{}", finished.stderr);
    assert!(log.starts_with(&output) && output.len().is_multiple_of(LINE_BYTES), "{} bytes", output.len());
    let rest = cluster.tail(1, 1, &["--from", &first.to_string()]);
    assert!(rest == log[(first as usize - 1) * LINE_BYTES..]);
}
