//! Pins shards to physical cores, and keeps the node's other threads off those cores.
//!
//! A thread inherits its creator's CPUs. So a pinned shard starts threads only within [`as_helper`], or within
//! [`unpinned`] if they run the embedder's code, whose CPUs are the embedder's business.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use crate::config::Config;
use crate::platform::{allowed_cpus, set_allowed_cpus};

const SYSFS: &str = "/sys/devices/system/cpu";

/// A physical core. The order keeps the cores of a socket together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Core {
    socket: usize,
    /// The lowest number among its hardware threads. The kernel's `core_id` is not unique on all machines.
    first_cpu: usize,
}

impl Core {
    /// A CPU counts as a core of its own where the topology is hidden.
    fn of(cpu: usize, sysfs: &Path) -> Self {
        let first_number = |file: &str| {
            let text = std::fs::read_to_string(sysfs.join(format!("cpu{cpu}/topology/{file}"))).ok()?;
            text.trim().split([',', '-']).next()?.parse().ok()
        };
        Self {
            socket: first_number("physical_package_id").unwrap_or(0),
            first_cpu: first_number("thread_siblings_list").unwrap_or(cpu),
        }
    }
}

/// The CPUs of a node's threads.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Pinning {
    /// By shard.
    shards: Vec<usize>,
    helpers: Vec<usize>,
    allowed: Vec<usize>,
}

impl Pinning {
    /// `None` if the operating system schedules the shards.
    pub(super) fn for_node(config: &Config) -> Option<Arc<Self>> {
        let allowed = allowed_cpus();
        // Unlike the affinity mask, this takes a container's CPU limit into account.
        let quota = std::thread::available_parallelism().map_or(usize::MAX, usize::from);
        if quota < config.shards {
            tracing::warn!(
                "`shards = {}`, but this process has a CPU quota of {quota}: under load the shards will be throttled, which \
                 delays commits and heartbeats. Raise the CPU limit, or set `shards = {quota}`",
                config.shards
            );
        }
        // Several nodes on one host would pin to the same CPUs, so pin only if configured, or if the node uses all
        // CPUs.
        let uses_all = config.shards > 1 && config.shards == allowed.len() && config.shards <= quota;
        if !config.pin.unwrap_or(uses_all) {
            return None;
        }
        let pinning = Self::choose(config.shards, allowed, |cpu| Core::of(cpu, Path::new(SYSFS)))?;
        tracing::info!(shards = ?pinning.shards, helpers = ?pinning.helpers, "threads are pinned to these CPUs");
        Some(Arc::new(pinning))
    }

    /// Gives each shard a physical core, socket by socket, and second hardware threads only once all cores are taken.
    /// Helpers get the free cores; without any, the free hardware threads; and otherwise all CPUs.
    fn choose(shards: usize, allowed: Vec<usize>, core_of: impl Fn(usize) -> Core) -> Option<Self> {
        if shards > allowed.len() {
            return None;
        }
        let mut cores = BTreeMap::<Core, Vec<usize>>::new();
        for cpu in &allowed {
            cores.entry(core_of(*cpu)).or_default().push(*cpu);
        }
        let mut by_preference: Vec<usize> = Vec::new();
        for thread in 0..cores.values().map(Vec::len).max()? {
            by_preference.extend(cores.values().filter_map(|threads| threads.get(thread)));
        }
        let free_threads = by_preference.split_off(shards);
        let free_cores = Vec::from_iter(cores.into_values().skip(shards).flatten());
        let mut helpers = [free_cores, free_threads, allowed.clone()].into_iter().find(|cpus| !cpus.is_empty())?;
        helpers.sort_unstable();
        Some(Self { shards: by_preference, helpers, allowed })
    }

    /// Pins this thread to a shard's CPU.
    pub(super) fn pin_shard(self: Arc<Self>, shard: usize) {
        confine(&[self.shards[shard]]);
        PINNED.set(Some((self, shard)));
    }

    /// Confines the thread that starts the node, and so the threads that it starts, until the guard is dropped.
    pub(super) fn start_helpers(self: Arc<Self>) -> StartingHelpers {
        confine(&self.helpers);
        StartingHelpers(self)
    }
}

pub(super) struct StartingHelpers(Arc<Pinning>);

impl Drop for StartingHelpers {
    fn drop(&mut self) {
        confine(&self.0.allowed);
    }
}

thread_local! {
    /// The shard that this thread runs, while it is pinned.
    static PINNED: Cell<Option<(Arc<Pinning>, usize)>> = const { Cell::new(None) };
}

/// Runs code that may start the node's own threads.
pub(crate) fn as_helper<R>(run: impl FnOnce() -> R) -> R {
    on_cpus(|pinning| &pinning.helpers, run)
}

/// Runs code that may start the embedder's threads.
pub(crate) fn unpinned<R>(run: impl FnOnce() -> R) -> R {
    on_cpus(|pinning| &pinning.allowed, run)
}

fn on_cpus<R>(cpus: fn(&Pinning) -> &[usize], run: impl FnOnce() -> R) -> R {
    let Some((pinning, shard)) = PINNED.take() else { return run() };
    confine(cpus(&pinning));
    let result = run();
    pinning.pin_shard(shard);
    result
}

fn confine(cpus: &[usize]) {
    if let Err(error) = set_allowed_cpus(cpus) {
        tracing::warn!(?cpus, %error, "cannot pin a thread: it keeps the CPUs that it has");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The shards' and the helpers' CPUs on a machine with these lines of `physical_package_id` and `thread_siblings_list`.
    fn choose(machine: &[(&str, &str)], shards: usize, allowed: &[usize]) -> Option<[Vec<usize>; 2]> {
        let sysfs = tempfile::tempdir().unwrap();
        for (cpu, (socket, siblings)) in machine.iter().enumerate() {
            let topology = sysfs.path().join(format!("cpu{cpu}/topology"));
            std::fs::create_dir_all(&topology).unwrap();
            std::fs::write(topology.join("physical_package_id"), format!("{socket}\n")).unwrap();
            std::fs::write(topology.join("thread_siblings_list"), format!("{siblings}\n")).unwrap();
        }
        let pinning = Pinning::choose(shards, allowed.to_vec(), |cpu| Core::of(cpu, sysfs.path()))?;
        Some([pinning.shards, pinning.helpers])
    }

    const ALL: [usize; 8] = [0, 1, 2, 3, 4, 5, 6, 7];
    /// As in most virtual machines under QEMU.
    const ADJACENT_THREADS: [(&str, &str); 8] = [
        ("0", "0-1"),
        ("0", "0-1"),
        ("0", "2-3"),
        ("0", "2-3"),
        ("0", "4-5"),
        ("0", "4-5"),
        ("0", "6-7"),
        ("0", "6-7"),
    ];
    /// As on servers that number their sockets alternately, and all second threads last.
    const TWO_SOCKETS: [(&str, &str); 8] = [
        ("0", "0,4"),
        ("1", "1,5"),
        ("0", "2,6"),
        ("1", "3,7"),
        ("0", "0,4"),
        ("1", "1,5"),
        ("0", "2,6"),
        ("1", "3,7"),
    ];

    #[test]
    fn shards_share_a_core_only_if_they_must() {
        let on = |shards| choose(&ADJACENT_THREADS, shards, &ALL);
        assert_eq!(on(2), Some([vec![0, 2], vec![4, 5, 6, 7]]));
        assert_eq!(on(4), Some([vec![0, 2, 4, 6], vec![1, 3, 5, 7]]));
        assert_eq!(on(6), Some([vec![0, 2, 4, 6, 1, 3], vec![5, 7]]));
        assert_eq!(on(8), Some([vec![0, 2, 4, 6, 1, 3, 5, 7], ALL.to_vec()]));
        assert_eq!(on(9), None);
    }

    #[test]
    fn one_socket_is_filled_before_the_next() {
        assert_eq!(choose(&TWO_SOCKETS, 2, &ALL), Some([vec![0, 2], vec![1, 3, 5, 7]]));
        assert_eq!(choose(&TWO_SOCKETS, 3, &ALL), Some([vec![0, 2, 1], vec![3, 7]]));
    }

    #[test]
    fn only_the_cpus_of_a_cpuset_are_used() {
        assert_eq!(choose(&ADJACENT_THREADS, 2, &[1, 2, 3, 7]), Some([vec![1, 2], vec![7]]));
        assert_eq!(choose(&TWO_SOCKETS, 2, &[1, 5, 6]), Some([vec![6, 1], vec![5]]));
    }

    #[test]
    fn without_a_topology_each_cpu_is_a_core() {
        assert_eq!(choose(&[], 2, &[3, 4, 5]), Some([vec![3, 4], vec![5]]));
        assert_eq!(choose(&[("-1", "0"), ("-1", "1")], 1, &[0, 1]), Some([vec![0], vec![1]]));
        assert_eq!(choose(&[], 1, &[]), None);
    }
}
