//! Job queues on processes that freeze.

use std::time::Duration;

use rustix::process::Signal;

use super::{connect, serve_all};
use crate::cluster::TestCluster;
use crate::process::wait_for;

/// Workers pop large jobs at the leader while its followers are frozen. Each job must reach a worker or stay queued.
fn pop_without_a_quorum(pause: Duration) {
    const JOBS: usize = 4;
    let cluster = TestCluster::prepare(3, 1, 1, |config| config.preferred_leader = Some(1));
    let (nodes, addresses) = serve_all(&cluster, &["--forward"]);
    cluster.wait_whole();
    wait_for("node 1 to lead", || (cluster.leader(1).0 == 1).then_some(()));
    let (mut producer, workers) = (connect(addresses[0]), [addresses[0]; JOBS].map(connect));
    let jobs: Vec<String> = (0..JOBS).map(|job| job.to_string().repeat(5000)).collect();
    wait_for("the jobs", || redis::pipe().atomic().del("q").rpush("q", &jobs).exec(&mut producer).ok());
    nodes[1..].iter().for_each(|node| node.signal(Signal::STOP));
    let workers = workers.map(|mut worker| {
        std::thread::spawn(move || redis::cmd("blpop").arg("q").arg(30).query::<(String, String)>(&mut worker))
    });
    std::thread::sleep(pause);
    nodes[1..].iter().for_each(|node| node.signal(Signal::CONT));
    let replies = workers.map(|worker| worker.join().unwrap().inspect_err(|error| eprintln!("{error}")));
    let taken: Vec<String> = replies.into_iter().flatten().map(|(_, job)| job).collect();
    wait_for("each job to be taken or queued", || {
        // A transaction that writes follows the pops in the log.
        let read = redis::pipe().atomic().del("other").ignore().lrange("q", 0, -1).query(&mut producer);
        let (mut all,): (Vec<String>,) = read.ok()?;
        all.extend_from_slice(&taken);
        all.sort();
        (all == jobs).then_some(())
    });
}

#[test]
fn no_job_is_lost_when_its_pop_is_retried() {
    // Longer than the timeout of one attempt.
    pop_without_a_quorum(Duration::from_secs(7));
}

#[test]
#[ignore = "takes more than a minute"]
fn no_job_is_lost_when_its_worker_gets_no_outcome() {
    pop_without_a_quorum(Duration::from_secs(70));
}
