//! `tools/deploy/kubernetes/restart.sh`, with real nodes behind a stand-in for `kubectl`.

use std::fs;
use std::process::Command;

use crate::cluster::TestCluster;
use crate::process::{Running, SYNOD, temporary, wait_for};

/// Pods always look ready and the budget allows every eviction, so only the script protects the quorum.
const KUBECTL: &str = r#"
kubectl() {
  shift 2
  case "$1 $2" in
    "get statefulset") echo 3 ;;
    "get pod") if [ -e "$3.replaced" ]; then echo new True; else echo old True; fi ;;
    "create --raw") pod=${3%/eviction}; cat >"${pod##*/}.evicted" ;;
    exec*) shift 4; "$PROGRAM" "$@" ;;
    *) return 1 ;;
  esac
}
"#;

#[test]
fn no_pod_is_stopped_while_another_is_down() {
    let (mut cluster, dir) = (TestCluster::start(3, 1, 1), temporary());
    let restart = |cluster: &TestCluster, seconds: &str| {
        let (mut shell, script) = (Command::new("sh"), include_str!("../../deploy/kubernetes/restart.sh"));
        shell.args(["-c", &format!("{KUBECTL}{script}"), "restart.sh", "default", "synod", seconds]);
        shell.args(["--", "--cluster"]).arg(cluster.cluster_file());
        shell.current_dir(dir.path()).env("PROGRAM", SYNOD);
        Running::spawn(shell, |_| {})
    };
    let file = |node: u64, event: &str| dir.path().join(format!("synod-{}.{event}", node - 1));
    let evicted = || (1..=3).filter(|node| file(*node, "evicted").exists()).collect::<Vec<_>>();

    cluster.kill(1);
    let refused = restart(&cluster, "1").finish();
    assert!(refused.stderr.contains("node 1") && refused.status.code() == Some(1), "{refused:?}");
    assert!(evicted().is_empty());

    cluster.serve(1);
    let script = restart(&cluster, "60");
    for node in [3, 2, 1] {
        wait_for("an eviction", || evicted().contains(&node).then_some(()));
        cluster.stop(node);
        fs::write(file(node, "replaced"), "").unwrap();
        cluster.append_all(1, b"entry\n").success();
        assert_eq!(evicted(), Vec::from_iter(node..=3));
        cluster.serve(node);
    }
    script.finish().success();
}
