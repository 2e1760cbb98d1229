//! Deterministic simulation: whole clusters in one thread, with simulated network, disks and clocks, driven by a seed.
//!
//! The core, shard, WAL and framing are production code ([`synod::simulation`]); only the I/O drivers are replaced. A
//! seed generates a [`plan::Plan`]. A [`world::World`] runs the plan in three phases: safety (any fault may occur),
//! liveness (a quorum is healed, the other nodes stay faulty) and convergence (all nodes are healed). An
//! [`observe::Observer`] checks the invariants.

use std::panic::{AssertUnwindSafe, catch_unwind};

mod clock;
mod datagrams;
mod dead_ends;
mod drills;
mod faults;
mod groups;
mod growth;
mod jobs;
mod kept;
mod links;
pub mod load;
mod losses;
mod lost;
pub mod machine;
mod members;
mod moves;
pub mod network;
pub mod observe;
pub mod plan;
mod process;
mod queue;
pub mod reads;
mod reshard;
mod rot;
mod stops;
pub mod world;

use plan::{FAULTS, Plan, S};
use world::{Report, World};

/// The regression plans in `tests/seeds.txt`, each of which once found a bug.
///
/// # Panics
/// If a line of that file does not parse.
pub fn kept() -> Vec<Plan> {
    let lines = include_str!("../seeds.txt").lines().filter(|line| !line.starts_with('#') && !line.is_empty());
    lines.map(|line| line.parse().unwrap_or_else(|error| panic!("tests/seeds.txt: {error}: {line}"))).collect()
}

/// Runs a plan. A panic in the code under test is returned as a failure.
///
/// # Errors
/// The violation and its simulated time.
pub fn run(plan: &Plan, print: bool) -> Result<Report, String> {
    let run = || World::new(plan.clone(), print).run();
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        Err(text
            .or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
            .unwrap_or_else(|| "a panic".into()))
    })
}

/// Shrinks a failing plan: removes fault kinds and shortens the run while it still fails. Returns the plan and its
/// failure.
pub fn shrink(plan: &Plan, failure: String) -> (Plan, String) {
    let (mut best, mut failure) = (plan.clone(), failure);
    for fault in FAULTS {
        let mut smaller = best.clone();
        let mean = smaller.mean_ns(fault).expect("a kind of fault");
        if std::mem::take(mean) > 0
            && let Err(still) = run(&smaller, false)
        {
            (best, failure) = (smaller, still);
        }
    }
    let mut safety_ns = best.safety_ns / 2;
    while safety_ns >= S / 4 {
        let smaller = Plan { safety_ns, quiet_ns: best.quiet_ns.min(safety_ns / 2), ..best.clone() };
        match run(&smaller, false) {
            Err(still) => (best, failure) = (smaller, still),
            Ok(_) => break,
        }
        safety_ns /= 2;
    }
    (best, failure)
}
