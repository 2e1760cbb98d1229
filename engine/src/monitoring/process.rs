//! The standard Prometheus `process_*` metrics.

use std::fs;

use rustix::param::{clock_ticks_per_second, page_size};
use rustix::process::{Resource, getrlimit};

use super::families::{Family, Value, family, gauge, plain};

/// Omits the metrics that `/proc` does not provide.
pub(super) fn families() -> [Family; 7] {
    let [stat, system] = ["/proc/self/stat", "/proc/stat"].map(|file| fs::read_to_string(file).unwrap_or_default());
    // Fields are numbered as in proc(5). Field 2 is the program's name, which may contain spaces.
    let field = |number: usize| stat.rsplit_once(") ")?.1.split(' ').nth(number - 3)?.parse::<u64>().ok();
    let seconds = |number| Some(field(number)? as f64 / clock_ticks_per_second() as f64);
    let boot = system.lines().find_map(|line| line.strip_prefix("btime ")?.parse::<f64>().ok());
    let one = |name, help, value: Option<Value>| family(name, help, value.map(plain));
    [
        one(
            "process_cpu_seconds_total",
            "User and system CPU time.",
            seconds(14).zip(seconds(15)).map(|(user, kernel)| Value::Counter(user + kernel)),
        ),
        one(
            "process_start_time_seconds",
            "The start time of the process, as a Unix timestamp.",
            boot.zip(seconds(22)).map(|(boot, after)| Value::Gauge(boot + after)),
        ),
        one("process_threads", "Threads.", field(20).map(gauge)),
        one("process_virtual_memory_bytes", "Address space.", field(23).map(gauge)),
        one(
            "process_resident_memory_bytes",
            "Resident memory.",
            field(24).map(|pages| gauge(pages * page_size() as u64)),
        ),
        one(
            "process_open_fds",
            "Open files.",
            fs::read_dir("/proc/self/fd").ok().map(|files| gauge(files.count() as u64)),
        ),
        one("process_max_fds", "The limit of open files.", getrlimit(Resource::Nofile).current.map(gauge)),
    ]
}
