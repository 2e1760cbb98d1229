//! Job queues from PyPI, unchanged. `.ci/tools` installs them.

use std::path::Path;
use std::process::Command;

use super::{connect, serve_all};
use crate::cluster::TestCluster;
use crate::process::{Running, wait_for};

const JOBS: usize = 1000;

#[test]
#[ignore = "needs Celery and Huey"]
fn celery_and_huey_run_each_job_once_while_the_leader_is_killed() {
    let packages = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("applications");
    let cluster = TestCluster::prepare(3, 3, 1, |config| config.preferred_leader = Some(1));
    let (mut nodes, addresses) = serve_all(&cluster, &["--forward"]);
    cluster.wait_whole();
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/applications");
    let python = |node: usize, args: &str| {
        let mut python = Command::new("python3");
        python
            .args(args.split(' '))
            .current_dir(&sources)
            .env("PYTHONPATH", &packages)
            .env("PYTHONDONTWRITEBYTECODE", "1");
        python.env("STORE", format!("redis://{}", addresses[node])).env("JOBS", JOBS.to_string());
        Running::spawn(python, |_| ())
    };
    let store = &mut connect(addresses[1]);
    let applications = [
        ("celery", "-m celery -A celery_jobs worker --pool threads --concurrency 4"),
        ("huey", "-m huey.bin.huey_consumer huey_jobs.huey --workers 4 --quiet"),
    ];
    for (name, worker) in applications {
        wait_for("node 1 to lead", || (1..=3).all(|group| cluster.leader(group).0 == 1).then_some(()));
        let (_worker, producer, done) =
            (python(1, worker), python(2, &format!("{name}_jobs.py")), format!("done:{name}"));
        let mut wait_for_tenths = |tenths: usize| {
            wait_for("more jobs", || {
                redis::cmd("llen").arg(&done).query::<usize>(store).ok().filter(|count| *count >= JOBS / 10 * tenths)
            })
        };
        let count = wait_for_tenths(1);
        drop(nodes.remove(0));
        assert!(count < JOBS);
        // On a busy host, all jobs together take longer than one wait.
        for tenths in 2..=10 {
            wait_for_tenths(tenths);
        }
        producer.finish().success();
        let mut done: Vec<usize> = redis::cmd("lrange").arg(&done).arg(0).arg(-1).query(store).unwrap();
        done.sort_unstable();
        assert!(done.iter().copied().eq(0..JOBS), "{name}: {done:?}");
        nodes.insert(0, super::serve(&cluster, 1, addresses[0], &["--forward"]));
    }
}
