//! Validation of config values, individually and in combination.

use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use synod_core::Quorums;

use super::{Config, LEADER_TIMEOUT_MS_MIN, Member, SHARDS_MAX, hosts};
use crate::api::limits::{BATCH_ENTRIES_MAX, MIB, SESSIONS_MAX, SUMMARIES_DIVISOR, SUMMARY_BYTES};
use crate::api::outcome::NodeId;
use crate::api::placement::choice::check_zone;

const LEADER_TIMEOUT_MS_MAX: u64 = 60_000;
/// One hour.
const QUEUE_MS_MAX: u64 = 3_600_000;
/// One year.
const SESSION_IDLE_SECONDS_MAX: u64 = 365 * 24 * 3600;

/// An unreadable or invalid config.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("{path}: {error}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        error: std::io::Error,
    },
    /// The file is not valid TOML, or does not match the schema.
    #[error("{path}: {error}")]
    Parse {
        /// The file.
        path: PathBuf,
        /// The position and cause.
        error: Box<toml::de::Error>,
    },
    /// A value is out of range, or two values contradict each other.
    #[error("configuration: {0}")]
    Invalid(String),
}

impl Config {
    /// Validates all values.
    ///
    /// # Errors
    /// For the first invalid value.
    pub fn validate(&self) -> Result<(), ConfigError> {
        check(self.cluster_id().is_some(), "`cluster` must be 32 hexadecimal digits, not all zero")?;
        check_cluster(self.groups, self.shards, &self.members)?;
        let dirs = [&self.dir].into_iter().chain(&self.wal_dirs).chain(&self.checkpoint_dir);
        let is_tilde = |dir: &Path| dir.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"~"));
        check(
            dirs.flat_map(|dir| dir.ancestors()).all(|dir| !is_tilde(dir) || dir.exists()),
            "a directory begins with `~`, which only a shell expands: write the full path",
        )?;
        let is_member = |node| self.members.iter().any(|m| m.node == node);
        check(
            usize::from(self.phase_2) <= self.members.len(),
            "`phase_2` must be at most the number of `members`, or 0 for a majority",
        )?;
        check(is_member(self.node), "`node` is not among the `members`")?;
        check(self.preferred_leader.is_none_or(is_member), "`preferred_leader` is not among the `members`")?;
        check(self.witnesses.iter().all(|node| is_member(*node)), "one of the `witnesses` is not among the `members`")?;
        check(
            self.preferred_leader.is_none_or(|node| !self.is_witness(node)),
            "`preferred_leader` is a witness, which never leads",
        )?;
        check(
            self.members.iter().any(|member| !self.is_witness(member.node)),
            "all `members` are `witnesses`: at least one member must store the entries",
        )?;
        check(
            self.first_shards.is_none_or(|first| (1..=SHARDS_MAX).contains(&first)),
            "`first_shards` must be between 1 and 1024",
        )?;
        check(self.cache_mib >= 1 && self.cache_mib <= 1 << 20, "`cache_mib` must be between 1 and 1048576")?;
        check(
            (72..=1 << 16).contains(&self.buffer_mib),
            "`buffer_mib` must be between 72 and 65536: with less, one group's window of 1 MiB entries does not fit",
        )?;
        check(
            self.wal_dirs.iter().chain(&self.checkpoint_dir).all(|dir| !dir.as_os_str().is_empty()),
            "`wal_dirs` or `checkpoint_dir` has an empty path",
        )?;
        check((4..=1024).contains(&self.segment_mib), "`segment_mib` must be between 4 and 1024")?;
        check((1..=1 << 20).contains(&self.request_id_mib), "`request_id_mib` must be between 1 and 1048576")?;
        check(self.index_mib >= 1 && self.index_mib <= 1 << 20, "`index_mib` must be between 1 and 1048576")?;
        check(self.retain_mib >= self.segment_mib, "`retain_mib` must be at least `segment_mib`")?;
        check(
            self.wal_mib_max >= self.retain_mib + 4 * self.segment_mib,
            "`wal_mib_max` must be at least `retain_mib` plus four segments, or the log could never be trimmed in time",
        )?;
        let groups = self.groups.div_ceil(self.shards as u64);
        let needed_mib = (groups * SUMMARY_BYTES * SUMMARIES_DIVISOR).div_ceil(MIB);
        check(
            self.wal_mib_max >= needed_mib,
            &format!("{groups} `groups` per shard need a `wal_mib_max` of at least {needed_mib}, or more `shards`"),
        )?;
        check(
            (1..=BATCH_ENTRIES_MAX).contains(&self.batch_entries_max),
            "`batch_entries_max` must be between 1 and 65536",
        )?;
        check(
            (1..=QUEUE_MS_MAX).contains(&self.queue_ms_max),
            "`queue_ms_max` must be between 1 and 3600000, an hour",
        )?;
        check((1..=SESSIONS_MAX).contains(&self.sessions_max), "`sessions_max` must be between 1 and 1024")?;
        check(
            (1..=SESSION_IDLE_SECONDS_MAX).contains(&self.session_idle_seconds),
            "`session_idle_seconds` must be between 1 and 31536000, a year",
        )?;
        check(
            (1..=SESSION_IDLE_SECONDS_MAX).contains(&self.request_id_seconds),
            "`request_id_seconds` must be between 1 and 31536000, a year",
        )?;
        check((1..=50).contains(&self.clock_drift_percent), "`clock_drift_percent` must be between 1 and 50")?;
        check(
            (1..=1 << 20).contains(&self.catch_up_mib_per_second),
            "`catch_up_mib_per_second` must be between 1 and 1048576",
        )?;
        check(self.learn_mib_per_second <= 1 << 20, "`learn_mib_per_second` must be at most 1048576; 0: no limit")?;
        check(self.scrub_mib_per_second <= 1024, "`scrub_mib_per_second` must be at most 1024; 0: no scrub")?;
        check(self.capacity > 0, "`capacity` must be at least 1: to empty a node, drain it")?;
        self.zone.as_deref().map_or(Ok(()), check_zone).map_err(ConfigError::Invalid)?;
        check(self.balance_seconds <= 86_400, "`balance_seconds` must be at most 86400, a day; 0: never")?;
        check(self.spin_us <= 100_000, "`spin_us` must be at most 100000, a tenth of a second")?;
        check(
            (LEADER_TIMEOUT_MS_MIN..=LEADER_TIMEOUT_MS_MAX).contains(&self.leader_timeout_ms),
            "`leader_timeout_ms` must be between 600 and 60000",
        )?;
        check(self.spare_segments <= 1024, "`spare_segments` must be at most 1024")?;
        if self.metrics.as_ref().is_some_and(|metrics| metrics.enabled) {
            check_feature("metrics", cfg!(feature = "metrics"))?;
        }
        if let Some(tls) = &self.tls {
            check_feature("tls", cfg!(feature = "tls"))?;
            tls.principals()?;
            check(!self.udp_lane, "`udp_lane` is not encrypted: leave it out with [tls]")?;
        }
        check(self.listen.is_none_or(|at| at.port() > 0), "`listen` must have a port")?;
        check(
            self.members.iter().map(|m| m.address).chain(self.listen).all(|at| self.allows(at)),
            "addresses other than loopback need a [tls] table without `accept_plaintext`, or `allow_plaintext = true`",
        )
    }

    /// Validates the initial voters: witnesses alone must not form a phase 2 quorum.
    pub(crate) fn check_initial_voters(&self, founding: &[NodeId]) -> Result<(), ConfigError> {
        let witnesses = founding.iter().filter(|node| self.is_witness(**node)).count();
        let enough = usize::from(self.phase_2) <= founding.len();
        let chosen_by = if enough { Quorums::of(founding.len(), self.phase_2).phase_2 } else { 0 };
        if founding.is_empty() || witnesses < chosen_by {
            return Ok(());
        }
        Err(ConfigError::Invalid(format!(
            "{chosen_by} of the {} voters choose a value, and {witnesses} of them are `witnesses`, which keep no entries: \
             a value that only they chose would be lost. Use fewer witnesses, or a larger `phase_2`",
            founding.len()
        )))
    }

    /// Whether a node may use this address: non-loopback addresses require TLS or `allow_plaintext`.
    pub(crate) fn allows(&self, address: SocketAddr) -> bool {
        self.allow_plaintext || hosts::is_loopback(address) || !self.takes_plaintext()
    }

    pub(crate) fn takes_plaintext(&self) -> bool {
        self.tls.as_ref().is_none_or(|tls| tls.accept_plaintext)
    }
}

/// Validates the keys that `node.toml` and `cluster.toml` share.
pub(super) fn check_cluster(groups: u64, shards: usize, members: &[Member]) -> Result<(), ConfigError> {
    check(!members.is_empty(), "`members` is empty")?;
    check(members.len() <= synod_core::replica::VOTERS_MAX, "there are more than 15 `members`")?;
    check(members.iter().all(|m| m.node > 0), "a member's `node` must not be 0")?;
    check_differ("node", members.iter().map(|m| m.node).collect())?;
    check_differ("address", members.iter().map(|m| hosts::show(m.address)).collect())?;
    check((1..=1 << 20).contains(&groups), "`groups` must be between 1 and 1048576")?;
    check((1..=SHARDS_MAX).contains(&shards), "`shards` must be between 1 and 1024")
}

/// Fails if two members have the same value for `key`.
fn check_differ<T: Ord + fmt::Display>(key: &str, mut values: Vec<T>) -> Result<(), ConfigError> {
    values.sort_unstable();
    let twice = values.windows(2).find(|pair| pair[0] == pair[1]);
    twice.map_or(Ok(()), |pair| Err(ConfigError::Invalid(format!("two members have the same `{key}`, {}", pair[0]))))
}

/// Rejects a TOML table whose Cargo feature, of the same name, is disabled.
fn check_feature(name: &str, is_built: bool) -> Result<(), ConfigError> {
    check(
        is_built,
        &format!("[{name}] needs the Cargo feature `{name}` of synod, which this program was built without"),
    )
}

pub(super) fn check(holds: bool, text: &str) -> Result<(), ConfigError> {
    if holds { Ok(()) } else { Err(ConfigError::Invalid(text.into())) }
}
