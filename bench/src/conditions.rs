//! The parameters of a run, which the report states so that the run can be reproduced.
//!
//! Invariant: [`Conditions`] from the command line are valid, and are not checked again.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use synod::config::IoDriver;

use crate::disk_model::DiskModel;
use crate::workload::{Class, Workload};

/// The parameters of a benchmark run. Serialises to flat JSON keys.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Conditions {
    /// The id of the running cluster that `run` loaded; `None` for `local`.
    #[serde(default)]
    pub cluster: Option<String>,
    /// Nodes; each is a voter of every group, unless `copies` says otherwise.
    pub replicas: u16,
    /// Replicas per group; `None` means one in every process.
    #[serde(default)]
    pub copies: Option<u16>,
    /// The number of groups (replicated logs).
    pub groups: u32,
    /// Shards (cores) of each replica.
    pub shards: u16,
    /// Bytes of one entry; the mean, if sizes vary.
    pub payload: u32,
    /// How proposals are paced; the keys `window` and `rate`, one of them `null`.
    #[serde(flatten)]
    pub load: Load,
    /// The shape of the load.
    #[serde(default)]
    pub workload: Workload,
    /// Seconds of measurement, after the warm-up.
    pub seconds: f64,
    /// Seconds of load before anything is measured.
    pub warmup: f64,
    /// The durability of an acknowledgement.
    pub sync: SyncMode,
    /// Where the load generator runs.
    pub client: Client,
    /// Where the state machines run.
    #[serde(default)]
    pub state_machine: Machine,
    /// How leaders are placed.
    pub leaders: Leaders,
    /// Seconds of measurement after which a leader is killed, if one is.
    pub kill_leader_after: Option<f64>,
    /// Which write-ahead log backend the replicas use.
    pub disk: Disk,
    /// The replicas' I/O driver; never `auto` in a report.
    #[serde(default)]
    pub io: Io,
    /// MiB of WAL that each shard retains, if known.
    pub retain_mib: Option<u64>,
    /// Microseconds for which a shard spins before it sleeps, if known.
    #[serde(default = "no_spin")]
    pub spin_us: Option<u64>,
    /// Whether all connections have TLS.
    #[serde(default)]
    pub tls: bool,
    /// The round trip that was added between replicas, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rtt_ms: Option<f64>,
    /// The speed to which the WALs were slowed down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_model: Option<DiskModel>,
    /// The modelled volumes of each replica; one by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volumes: Option<u16>,
    /// Whether `local` had batches compressed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub compression: bool,
    /// The loads of further groups, which follow those of the main load.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub classes: Vec<Class>,
}

/// Reports without `spin_us` are from releases that never spun.
const fn no_spin() -> Option<u64> {
    Some(0)
}

impl Conditions {
    /// A load from a separate process, on a cluster of which nothing is known yet.
    pub(crate) const fn of_load(
        groups: u32,
        payload: u32,
        load: Load,
        seconds: f64,
        warmup: f64,
        workload: Workload,
    ) -> Self {
        Self {
            cluster: None,
            replicas: 0,
            copies: None,
            groups,
            shards: 0,
            payload,
            load,
            workload,
            seconds,
            warmup,
            sync: SyncMode::Unknown,
            client: Client::Process,
            state_machine: Machine::Unknown,
            leaders: Leaders::Unknown,
            kill_leader_after: None,
            disk: Disk::Unknown,
            io: Io::Unknown,
            retain_mib: None,
            spin_us: None,
            tls: false,
            rtt_ms: None,
            disk_model: None,
            volumes: None,
            compression: false,
            classes: Vec::new(),
        }
    }

    /// The groups of the main load and of all classes.
    pub(crate) fn all_groups(&self) -> u32 {
        self.groups + self.classes.iter().map(|class| class.groups).sum::<u32>()
    }

    /// The length of the measurement.
    ///
    /// # Panics
    /// If `seconds` is negative or not finite, which no command line yields.
    #[must_use]
    pub fn measured(&self) -> Duration {
        Duration::from_secs_f64(self.seconds)
    }

    /// The length of the warm-up.
    ///
    /// # Panics
    /// If `warmup` is negative or not finite, which no command line yields.
    #[must_use]
    pub fn warmup(&self) -> Duration {
        Duration::from_secs_f64(self.warmup)
    }

    /// When the leader is killed, counted from the start of the measurement.
    ///
    /// # Panics
    /// If `kill_leader_after` is negative or not finite, which no command line yields.
    #[must_use]
    pub fn kill_leader_after(&self) -> Option<Duration> {
        self.kill_leader_after.map(Duration::from_secs_f64)
    }

    /// The fixed rate in entries per second, if the load is an open loop.
    #[must_use]
    pub const fn rate(&self) -> Option<u64> {
        match self.load {
            Load::Open { rate } => Some(rate),
            Load::Closed { .. } => None,
        }
    }

    /// The window of outstanding entries per group, if the load is a closed loop.
    #[must_use]
    pub const fn window(&self) -> Option<u32> {
        match self.load {
            Load::Closed { window } => Some(window),
            Load::Open { .. } => None,
        }
    }
}

/// How proposals are paced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "LoadKeys", try_from = "LoadKeys")]
pub enum Load {
    /// Closed loop: each completion allows the next proposal.
    Closed {
        /// Outstanding entries per group.
        window: u32,
    },
    /// Open loop: proposals follow a fixed schedule, and latency counts from the scheduled time.
    Open {
        /// Entries per second over all groups.
        rate: u64,
    },
}

/// [`Load`] as it is written in JSON.
#[derive(Serialize, Deserialize)]
struct LoadKeys {
    window: Option<u32>,
    rate: Option<u64>,
}

impl From<Load> for LoadKeys {
    fn from(load: Load) -> Self {
        match load {
            Load::Closed { window } => Self { window: Some(window), rate: None },
            Load::Open { rate } => Self { window: None, rate: Some(rate) },
        }
    }
}

impl TryFrom<LoadKeys> for Load {
    type Error = &'static str;

    fn try_from(keys: LoadKeys) -> Result<Self, Self::Error> {
        match (keys.window, keys.rate) {
            (Some(window), None) => Ok(Self::Closed { window }),
            (None, Some(rate)) => Ok(Self::Open { rate }),
            _ => Err("exactly one of `window` and `rate` must be a number, the other null"),
        }
    }
}

macro_rules! keyword_enum {
    ($(#[$meta:meta])* $name:ident { $($(#[$variant_meta:meta])* $variant:ident => $word:literal,)+ }) => {
        $(#[$meta])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
        #[serde(rename_all = "lowercase")]
        pub enum $name { $($(#[$variant_meta])* $variant,)+ }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(match self { $(Self::$variant => $word,)+ })
            }
        }
    };
}

keyword_enum! {
    /// The durability that a replica ensures before it acknowledges.
    SyncMode {
        /// Write and sync: survives a power cut.
        Durable => "durable",
        /// Write only: survives a process crash, but not a host crash.
        Os => "os",
        /// The cluster's nodes did not report it, or differ; `null` in JSON.
        #[value(skip)]
        #[serde(untagged)]
        Unknown => "unknown",
    }
}

keyword_enum! {
    /// The effective durability of an acknowledgement, given the file system.
    Durability {
        /// Written and synced on disk.
        Durable => "durable",
        /// Handed to the operating system.
        Os => "os",
        /// Kept in memory only: the directory is on tmpfs.
        None => "none",
        /// The cluster's nodes did not report it, or differ; `null` in JSON.
        #[value(skip)]
        #[serde(untagged)]
        Unknown => "unknown",
    }
}

keyword_enum! {
    /// Where the load runs.
    Client {
        /// On the leader's shard, through the local handle.
        Inside => "inside",
        /// In a separate process, through the client protocol.
        Process => "process",
        /// In the leader's process: tokio tasks that await `propose`, one for each entry in flight.
        Tasks => "tasks",
        /// In a follower's process: tokio tasks that await `submit`.
        Submit => "submit",
        /// In the leader's process: tokio tasks that await `submit`.
        SubmitAtLeader => "submit-at-leader",
        /// Like `submit-at-leader`, with `submit_once`: each task is one client, with rising sequence numbers.
        #[serde(rename = "once-at-leader")]
        OnceAtLeader => "once-at-leader",
        /// Like `submit-at-leader`, with `submit_once` and a fresh idempotency key for each call.
        #[serde(rename = "key-at-leader")]
        KeyAtLeader => "key-at-leader",
        /// Like `submit-at-leader`, but the tasks await `AsyncClient::submit`, over TCP.
        #[serde(rename = "async-submit")]
        AsyncSubmit => "async-submit",
        /// Like `once-at-leader`, with `AsyncClient::submit_once`.
        #[serde(rename = "async-once")]
        AsyncOnce => "async-once",
        /// Like `key-at-leader`, with `AsyncClient::submit_once`.
        #[serde(rename = "async-key")]
        AsyncKey => "async-key",
        /// Like `tasks`, but through a bare channel instead of `propose`, with a message each way for each entry.
        Bare => "bare",
    }
}

keyword_enum! {
    /// Where the state machines run.
    #[derive(Default)]
    Machine {
        /// On their shards.
        #[default]
        Shard => "shard",
        /// On apply threads, one for each shard.
        Threads => "threads",
        /// The cluster's nodes did not report it, or differ; `null` in JSON.
        #[value(skip)]
        #[serde(untagged)]
        Unknown => "unknown",
    }
}

keyword_enum! {
    /// How leaders are placed.
    Leaders {
        /// One node leads all groups.
        One => "one",
        /// The groups' leaders are spread evenly over the nodes.
        Spread => "spread",
        /// The cluster's nodes did not report it, or differ; `null` in JSON.
        #[value(skip)]
        #[serde(untagged)]
        Unknown => "unknown",
    }
}

keyword_enum! {
    /// Which write-ahead log backend the replicas use.
    Disk {
        /// In the background, by the I/O driver.
        Uring => "uring",
        /// Plain blocking system calls.
        Blocking => "blocking",
        /// The cluster's nodes did not report it, or differ; `null` in JSON.
        #[value(skip)]
        #[serde(untagged)]
        Unknown => "unknown",
    }
}

keyword_enum! {
    /// The replicas' I/O driver. Reports without one are from releases that had only io_uring.
    #[derive(Default)]
    Io {
        /// io_uring where it works, otherwise the portable driver.
        Auto => "auto",
        /// io_uring.
        #[default]
        Uring => "uring",
        /// epoll or kqueue, and a writer thread.
        Portable => "portable",
        /// The cluster's nodes did not report it, or differ; `null` in JSON.
        #[value(skip)]
        #[serde(untagged)]
        Unknown => "unknown",
    }
}

impl From<Io> for IoDriver {
    fn from(io: Io) -> Self {
        match io {
            Io::Auto | Io::Unknown => Self::Auto,
            Io::Uring => Self::Uring,
            Io::Portable => Self::Portable,
        }
    }
}

#[cfg(test)]
pub(crate) fn sample() -> Conditions {
    Conditions {
        replicas: 3,
        groups: 8,
        shards: 1,
        payload: 128,
        load: Load::Closed { window: 64 },
        seconds: 10.0,
        warmup: 1.0,
        sync: SyncMode::Durable,
        client: Client::Inside,
        state_machine: Machine::Shard,
        leaders: Leaders::One,
        kill_leader_after: None,
        disk: Disk::Uring,
        io: Io::Uring,
        retain_mib: Some(256),
        spin_us: Some(0),
        cluster: None,
        workload: Workload::default(),
        copies: None,
        tls: false,
        rtt_ms: None,
        disk_model: None,
        volumes: None,
        compression: false,
        classes: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_round_trip_through_json() {
        let open = Conditions { load: Load::Open { rate: 5000 }, kill_leader_after: Some(2.5), ..sample() };
        let unknown = Conditions::of_load(1, 16, open.load, 1.0, 0.0, Workload::default());
        assert!(serde_json::to_value(&unknown).unwrap()["sync"].is_null());
        for conditions in [sample(), open, unknown] {
            let json = serde_json::to_string(&conditions).unwrap();
            assert_eq!(serde_json::from_str::<Conditions>(&json).unwrap(), conditions, "{json}");
        }
    }

    #[test]
    fn a_load_is_either_closed_or_open() {
        let mut json = serde_json::to_value(sample()).unwrap();
        assert_eq!((json["window"].as_u64(), json["rate"].is_null()), (Some(64), true));
        json["rate"] = 5.into();
        assert!(serde_json::from_value::<Conditions>(json).is_err());
    }

    #[test]
    fn words_in_json_and_in_text_are_the_same() {
        for durability in [Durability::Durable, Durability::Os, Durability::None] {
            assert_eq!(serde_json::to_value(durability).unwrap(), durability.to_string());
        }
    }
}
