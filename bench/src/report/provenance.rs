//! Where a report comes from: the date, the build, the host, its disk, and the nodes' settings.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use sysinfo::{CpuRefreshKind, DiskRefreshKind, Disks, MemoryRefreshKind, RefreshKind, System};

use super::Report;
use crate::format::decimal;

/// The host of a run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Host {
    /// CPUs that the run could use.
    pub cpus: Option<u32>,
    /// The kernel's release.
    pub kernel: Option<String>,
    /// The host's name.
    pub name: Option<String>,
    /// The operating system.
    pub os: Option<String>,
    /// The CPUs' model.
    pub cpu_model: Option<String>,
    /// The size of the memory.
    pub memory_bytes: Option<u64>,
    /// The file system and the device of the nodes' data. `None` for a running cluster, whose nodes do not tell.
    pub disk: Option<String>,
}

impl Host {
    /// The current host. `data` is the directory of its nodes, if it has any.
    #[must_use]
    pub fn here(data: Option<&Path>) -> Self {
        let wanted = RefreshKind::nothing().with_cpu(CpuRefreshKind::nothing());
        let system = System::new_with_specifics(wanted.with_memory(MemoryRefreshKind::nothing().with_ram())).ok();
        Self {
            cpus: std::thread::available_parallelism().ok().and_then(|cpus| cpus.get().try_into().ok()),
            kernel: rustix::system::uname().release().to_str().ok().map(str::to_owned),
            name: System::host_name().ok(),
            os: System::long_os_version().ok(),
            cpu_model: system.as_ref().and_then(|system| Some(system.cpus().first()?.brand().to_owned())),
            memory_bytes: system.as_ref().map(System::total_memory),
            disk: data.and_then(disk_of),
        }
    }
}

fn disk_of(dir: &Path) -> Option<String> {
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    let wanted = device(dir)?;
    let disks = Disks::new_with_refreshed_list_specifics(DiskRefreshKind::nothing()).ok()?;
    let disk = disks.iter().find(|disk| device(disk.mount_point()) == Some(wanted))?;
    Some(format!("{} on {}", disk.file_system().display(), disk.name().display()))
}

/// How this program was compiled. Without optimisation, it measures mostly itself.
pub(super) const BUILD: &str = if cfg!(debug_assertions) { "debug" } else { "release" };

/// A time in RFC 3339, in UTC.
pub(crate) fn date(unix_seconds: f64) -> Option<String> {
    let time = SystemTime::UNIX_EPOCH + Duration::try_from_secs_f64(unix_seconds).ok()?;
    Some(humantime::format_rfc3339_millis(time).to_string())
}

impl Report {
    /// The build, the host and the disk, by name. Those that are unknown are left out.
    pub(crate) fn environment(&self) -> Vec<(&'static str, String)> {
        let host = self.machine.clone();
        let facts = [
            ("version", Some(self.version.clone())),
            ("build", self.build.clone()),
            ("host", host.name),
            ("system", host.os),
            ("kernel", host.kernel),
            ("CPUs", host.cpus.map(|cpus| cpus.to_string())),
            ("CPU model", host.cpu_model),
            ("memory", host.memory_bytes.map(|bytes| format!("{} GiB", decimal(bytes as f64 / f64::from(1 << 30), 1)))),
            ("disk", host.disk),
            ("cluster", self.conditions.cluster.clone()),
        ];
        facts.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
    }
}

/// The nodes' settings by key. Where the nodes differ, a value lists each node's.
pub type NodeSettings = BTreeMap<String, String>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_is_known() {
        let host = Host::here(None);
        assert!(
            Some(0) < host.cpus && Some(0) < host.memory_bytes && host.name.is_some() && host.disk.is_none(),
            "{host:?}"
        );
        assert_eq!(date(1_800_000_000.25).unwrap(), "2027-01-15T08:00:00.250Z");
    }
}
