//! Warns if a node's memory budgets exceed its cgroup's limit. The budgets fill only under overload, so the kernel would
//! kill the node at the worst time.

use std::fs::read_to_string;
use std::path::Path;

use crate::api::limits::MIB;
use crate::config::Config;

pub(super) fn check(config: &Config) {
    let cgroups = read_to_string("/proc/self/cgroup").unwrap_or_default();
    if let Some(text) = warning(config, &cgroups, Path::new("/sys/fs/cgroup")) {
        tracing::warn!("{text}");
    }
}

fn warning(config: &Config, cgroups: &str, mount: &Path) -> Option<String> {
    let budgets = config.budgets_mib();
    let limit = cgroups.lines().filter_map(|line| limit(line, mount)).min()? / MIB;
    if budgets <= limit {
        return None;
    }
    Some(format!(
        "the node's memory budgets total {budgets} MiB, but its cgroup allows {limit} MiB, so overload may get it \
         killed: lower `buffer_mib`, `cache_mib`, `index_mib`, `request_id_mib` or `shards`, or raise the limit"
    ))
}

/// The memory limit for a line of `/proc/self/cgroup`, of cgroups version 1 or 2.
fn limit(line: &str, mount: &Path) -> Option<u64> {
    let (_hierarchy, rest) = line.split_once(':')?;
    let (controllers, cgroup) = rest.split_once(":/")?;
    let file = if controllers.is_empty() { "memory.max" } else { "memory.limit_in_bytes" };
    // The ancestors' limits apply too, and a container sees its own cgroup as the root.
    let limit_of = |cgroup| read_to_string(mount.join(controllers).join(cgroup).join(file)).ok()?.trim().parse().ok();
    Path::new(cgroup).ancestors().filter_map(limit_of).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_budgets_are_compared_with_the_lowest_limit() {
        let mount = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("pods/memory.max", "268435456\n"),
            ("pods/node/memory.max", "max\n"),
            ("large/memory.max", "1073741824\n"),
            ("memory/memory.limit_in_bytes", "134217728\n"),
        ] {
            std::fs::create_dir_all(mount.path().join(file).parent().unwrap()).unwrap();
            std::fs::write(mount.path().join(file), text).unwrap();
        }
        let config = Config { shards: 1, buffer_mib: 72, cache_mib: 8, ..Config::new(7, 1, "", Vec::new()) };
        let warning = |cgroups| warning(&config, cgroups, mount.path());
        assert!(warning("0::/pods/node\n").unwrap().contains("total 752 MiB, but its cgroup allows 256 MiB"));
        assert!(warning("5:cpu:/\n4:memory:/docker/1f\n0::/\n").unwrap().contains("allows 128 MiB"));
        assert_eq!(["0::/large\n", "0::/\n", ""].map(warning), [None, None, None]);
    }
}
