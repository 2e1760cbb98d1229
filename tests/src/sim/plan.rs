//! Generates a run's cluster, workload and faults from a seed. Each seed enables a different mix (swarm testing), so
//! that no fault kind always masks another.
//!
//! A plan also has a text form, `name=value` for each field, which still replays a failure after the generator has
//! changed. Each `with_*` step has its own random stream, so that adding a step does not change what the others draw.

use std::fmt;
use std::str::FromStr;

use crate::check::oracle::quorum_of;
use crate::disk::Dice;

/// A microsecond, in nanoseconds.
pub const US: u64 = 1_000;
/// A millisecond.
pub const MS: u64 = 1_000_000;
/// A second.
pub const S: u64 = 1_000_000_000;

/// Defines `Plan` and its text form.
macro_rules! plan {
    ($($(#[doc = $doc:literal])+ $name:ident: $type:ty,)+) => {
        /// The parameters of one run. A mean interval of 0 disables that fault.
        #[derive(Clone, PartialEq, Eq, Debug, Default)]
        pub struct Plan {
            $($(#[doc = $doc])+ pub $name: $type,)+
        }

        impl fmt::Display for Plan {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                let fields = [$(format!("{}={}", stringify!($name), self.$name)),+];
                f.write_str(&fields.join(" "))
            }
        }

        impl FromStr for Plan {
            type Err = String;

            /// Omitted fields are 0, so faults that were added later are disabled in older plans.
            fn from_str(line: &str) -> Result<Self, String> {
                let mut plan = Self::default();
                for field in line.split_whitespace() {
                    let (name, value) = field.split_once('=').ok_or_else(|| format!("`{field}` is no name=value"))?;
                    match name {
                        $(stringify!($name) => {
                            plan.$name = value.parse().map_err(|error| format!("`{field}`: {error}"))?;
                        })+
                        _ => return Err(format!("a plan has no `{name}`")),
                    }
                }
                plan.check()
            }
        }
    };
}

plan! {
    /// The seed of all random choices.
    seed: u64,
    /// The number of nodes.
    nodes: usize,
    /// The initial shard count.
    shards: usize,
    /// The current shard count of each node, one decimal digit each, node 1 last; 0: the initial count.
    shards_now: u64,
    /// The number of static groups, numbered from 1.
    groups: u64,
    /// The WAL segment size.
    segment_bytes: u64,
    /// How much WAL is retained beyond what is needed, in MiB.
    retain_mib: u64,
    /// A shard's value cache, in MiB; 0: minimal.
    cache_mib: usize,
    /// A shard's WAL size limit, in MiB; 0: the default.
    wal_mib_max: u64,
    /// The number of clients.
    clients: usize,
    /// Proposals that a client without a session keeps in flight.
    window: usize,
    /// The largest entry, in bytes.
    entry_bytes_max: usize,
    /// Entries larger than twice this size are split into parts of this size; 0: the production size, so none is split.
    part_bytes: usize,
    /// The percentage of entries that are large enough to be split.
    large_percent: u64,
    /// A client's mean think time.
    think_ns: u64,
    /// The duration of the safety phase, in which faults are injected.
    safety_ns: u64,
    /// How long the clients idle in the middle of the safety phase.
    quiet_ns: u64,
    /// Mean one-way delay of the network.
    delay_ns: u64,
    /// Mean duration of a durable write.
    disk_ns: u64,
    /// The largest clock drift, in parts per million.
    drift_ppm: u64,
    /// Time between ticks.
    tick_ns: u64,
    /// Mean time between crashes of some node.
    crash_ns: u64,
    /// The percentage of crashes that are power failures; the others only kill the process.
    power_percent: u64,
    /// Mean time that a node is down.
    down_ns: u64,
    /// Mean time between partitions.
    partition_ns: u64,
    /// Mean duration of a partition.
    partition_for_ns: u64,
    /// Mean time between swizzles: nodes are isolated one by one, and reconnected in another order.
    swizzle_ns: u64,
    /// Mean time between broken connections.
    break_ns: u64,
    /// Mean time between connections that die silently, at one end or both.
    half_open_ns: u64,
    /// Mean time between latency spikes in one direction.
    lag_ns: u64,
    /// Mean time between pauses of some node.
    pause_ns: u64,
    /// Mean time between disk hangs.
    hang_ns: u64,
    /// Mean time between slow-disk periods.
    slow_disk_ns: u64,
    /// Mean duration of pauses, hangs, lags, slow disks and frozen clocks.
    stall_ns: u64,
    /// Mean time between failures of a single disk operation.
    disk_error_ns: u64,
    /// Mean time between full-disk periods.
    full_ns: u64,
    /// Mean time between clock faults: freezes, forward jumps and drift changes.
    clock_ns: u64,
    /// Mean time between crashes that wipe all of a node's WALs.
    wipe_ns: u64,
    /// Mean time between corruptions of a WAL or checkpoint.
    rot_ns: u64,
    /// Mean time between rollbacks of a WAL to an older state.
    rollback_ns: u64,
    /// Mean time between losses of a range or a file of a WAL.
    loss_ns: u64,
    /// Mean time between membership changes.
    members_ns: u64,
    /// Mean time between operations on dynamic groups: create, append, drop.
    groups_ns: u64,
    /// The session limit per group; 0: the default.
    sessions_max: usize,
    /// How long a session may be idle, in seconds; 0: as in production.
    session_idle_s: u64,
    /// The percentage of client steps that are reads. Plans with clock faults use no lease reads.
    read_percent: u64,
    /// How many of 1000 client steps transfer leadership or make a leader resign.
    transfer_permille: u64,
    /// The state machines: 0 on disk with checkpoints, 1 in memory, 2 on disk without checkpoints, 3 with
    /// checkpoints on demand.
    machines: u64,
    /// Entries after which a checkpoint is taken; 0: only when the log needs one.
    checkpoint_entries: u64,
    /// Entries kept in the log before a checkpoint.
    hold_entries: u64,
    /// A shard's catch-up rate limit, in MiB per second; 0: unlimited.
    learn_mib: u64,
    /// The mean lifetime of a reader's pin; 0: no pins.
    pin_ns: u64,
    /// How long a proposal may wait for its slot, in milliseconds; 0: as in production.
    queue_ms: u64,
    /// The initial phase 2 quorum size; 0: a majority.
    phase_2: u16,
    /// How many nodes are witnesses: the last ones.
    witnesses: usize,
    /// The percentage of membership changes that change the quorum size.
    resize_percent: u64,
    /// Mean time between migrations of a group to another shard.
    moves_ns: u64,
    /// How many nodes use UDP heartbeats: the first ones.
    lane_nodes: usize,
    /// The percentage of datagrams that are lost.
    datagram_loss_percent: u64,
    /// The percentage of the remaining datagrams that are duplicated.
    datagram_twice_percent: u64,
    /// The mean extra delay of a datagram over TCP. Each draws its own delay, so datagrams are reordered.
    datagram_delay_ns: u64,
    /// Mean time between periods in which one direction loses all datagrams.
    drown_ns: u64,
    /// When the first node is registered at the others; 0: their configs list it from the start.
    introduce_ns: u64,
    /// That node's config lists only one other node, and all nodes advertise their addresses.
    knows_only_seed: bool,
    /// The retention policy: 1 until trimmed, 2 a window; 0: none.
    keep: u64,
    /// Mean time between graceful shutdowns of one node or of all.
    stop_ns: u64,
    /// Mean time between wall clock steps on some node.
    time_of_day_ns: u64,
    /// The drill at the end: 1 a leader's disk turns slow, 2 a leader stops, 3 all nodes stop; 0: none.
    drill: u64,
    /// Mean duration of a job on an apply thread; 0: state machines run on their shards.
    apply_ns: u64,
    /// The size limit of a state machine's apply queue.
    apply_queue_bytes: usize,
    /// The percentage of independent appends that are submitted at a random node.
    submit_percent: u64,
    /// By how many milliseconds each node's `leader_timeout_ms` is longer than that of the node before it.
    timeout_step_ms: u64,
    /// The percentage of submissions that have a request id and may be retried.
    id_percent: u64,
    /// `request_id_seconds`; 0: the default.
    id_seconds: u64,
    /// The mean time between restarts of nodes with another shard count.
    reshard_ns: u64,
}

/// The fault kinds, as `sim --without` names them.
pub const FAULTS: [&str; 23] = [
    "crash",
    "partition",
    "swizzle",
    "break",
    "half-open",
    "lag",
    "pause",
    "hang",
    "slow-disk",
    "disk-error",
    "full",
    "clock",
    "wipe",
    "rot",
    "rollback",
    "loss",
    "members",
    "groups",
    "moves",
    "drown",
    "stop",
    "time-of-day",
    "reshard",
];

/// A retention, in MiB, that exceeds what any run writes.
pub const RETAIN_ALL_MIB: u64 = 1024;

/// How fast time passes in a run.
struct Pace {
    tick_ns: u64,
    safety_ns: u64,
    /// Outages last this many times as long as in a quick run.
    scale: u64,
}

impl Pace {
    /// Quick runs use the production tick and are short. The others tick less often, with the same timeouts, and last
    /// simulated minutes to test long-term behaviour.
    fn draw(dice: &mut Dice, nodes: usize, shards: usize, large: bool) -> Self {
        let (tick_ns, safety_ns, scale) = match dice.below(10) {
            _ if large => (5 * MS, S, 1),
            0..2 => (5 * MS, pick(dice, &[S, 2 * S, 4 * S]), 1),
            2..4 => (pick(dice, &[10 * MS, 20 * MS]), pick(dice, &[5 * S, 10 * S, 20 * S]), 2),
            _ => (pick(dice, &[150 * MS, 250 * MS, 300 * MS]), pick(dice, &[120 * S, 240 * S, 400 * S]), 12),
        };
        // Each tick sends heartbeats to all nodes, which respond. Bounds the number of those events.
        let events_per_tick = (nodes * shards * (2 + 4 * (nodes - 1))) as u64;
        let ticks_max = TICK_EVENTS_MAX / events_per_tick;
        Self { tick_ns, safety_ns: safety_ns.min(ticks_max * tick_ns), scale }
    }
}

/// The approximate limit on tick-driven events per run.
const TICK_EVENTS_MAX: u64 = 27_000;
/// The most slots that a plan with witnesses may write during the warm-up before the liveness phase.
const WARM_UP_WRITES_MAX: u64 = 50_000;

impl Plan {
    /// Generates the plan of a seed.
    pub fn draw(seed: u64) -> Self {
        let mut dice = Dice::new(seed);
        let d = &mut dice;
        let nodes = pick(d, &[3, 3, 3, 3, 3, 5, 5, 1, 2, 4, 7]);
        let shards = pick(d, &[1, 1, 1, 2, 3]);
        let groups = pick(d, &[1, 1, 2, 4, 8, 24]).max(shards as u64);
        // A few plans write large entries at a high rate, to fill buffers that small entries never fill.
        let large = d.below(32) == 0;
        let Pace { tick_ns, safety_ns, scale } = Pace::draw(d, nodes, shards, large);
        // Each fault kind occurs in two of five runs, 2 to 25 times on average.
        let mut mean = || if d.below(5) < 3 { 0 } else { safety_ns / pick(d, &[2, 4, 10, 25]) };
        let [crash_ns, partition_ns, swizzle_ns, break_ns] = [mean(), mean(), mean() * 2, mean()];
        let [half_open_ns, lag_ns, pause_ns, hang_ns] = [mean(), mean(), mean(), mean()];
        let [slow_disk_ns, disk_error_ns, full_ns, clock_ns] = [mean(), mean() * 2, mean() * 2, mean()];
        let clients = 1 + d.below(6);
        // Enough operations for coverage, but few enough for a short run.
        let operations = pick(d, &[150, 300, 300, 900]);
        let think_ns = pick(d, &[100 * US, MS, 10 * MS]).max(safety_ns * clients as u64 / operations);
        let lag_ns = if large { safety_ns / 4 } else { lag_ns };
        Self {
            seed,
            nodes,
            shards,
            groups,
            segment_bytes: if large { 2 << 20 } else { pick(d, &[256 << 10, 512 << 10, 1 << 20]) },
            retain_mib: pick(d, &[0, 0, 1]),
            clients,
            window: 1 + d.below(8),
            cache_mib: pick(d, &[0, 1, 1]),
            wal_mib_max: if large { 0 } else { pick(d, &[0, 0, 0, 0, 0, 0, 0, 4]) },
            entry_bytes_max: if large { 200_000 } else { pick(d, &[16, 100, 1000]) },
            think_ns,
            safety_ns,
            quiet_ns: pick(d, &[0, 0, safety_ns / 2]),
            delay_ns: pick(d, &[20 * US, 100 * US, MS, 10 * MS]),
            disk_ns: pick(d, &[30 * US, 200 * US, 2 * MS, 10 * MS]),
            drift_ppm: pick(d, &[0, 100, 50_000]),
            tick_ns,
            crash_ns,
            power_percent: pick(d, &[0, 50, 100]),
            down_ns: pick(d, &[10 * MS, 300 * MS, 2 * S]) * scale,
            partition_ns,
            partition_for_ns: pick(d, &[50 * MS, 500 * MS, 4 * S]) * scale,
            swizzle_ns,
            break_ns,
            half_open_ns,
            lag_ns,
            pause_ns,
            hang_ns,
            slow_disk_ns,
            stall_ns: pick(d, &[20 * MS, 700 * MS, 5 * S]) * scale,
            disk_error_ns,
            full_ns,
            clock_ns,
            ..Self::default()
        }
        .with_lost_logs(large)
        .with_membership_changes()
        .with_short_queues()
        .with_sessions(false)
        .with_reads(large)
        .with_machines()
        .with_groups()
        .with_migrations()
        .with_mixed_shards()
        .with_quorums()
        .with_large_entries(large)
        .with_witnesses(4)
        .with_udp_heartbeats()
        .with_registration()
        .with_catch_up_limit()
        .with_retention(6)
        .with_stops()
        .with_drill()
        .with_embedding()
        .with_resharding(10)
    }

    /// The plan of a seed with full disks and, in half of them, a small WAL.
    pub fn draw_short_of_space(seed: u64) -> Self {
        let mut dice = Dice::new(seed ^ 0x00f0_11ed);
        let wants_small_wal = dice.below(2) == 0;
        let plans = std::iter::repeat_with(|| Self::draw(dice.roll()));
        let mut plans = plans.filter(|plan| plan.full_ns > 0 && (plan.wal_mib_max > 0) == wants_small_wal);
        plans.next().expect("the dice never end")
    }

    /// 1 in `of` of the plans with up to five nodes changes their shard counts, and migrates groups.
    #[must_use]
    pub fn with_resharding(mut self, of: usize) -> Self {
        let mut dice = Dice::new(self.seed ^ 0x2e5a_a2d5);
        if self.nodes <= 5 && dice.below(of) == 0 {
            self.reshard_ns = self.safety_ns / pick(&mut dice, &[3, 10]);
            self.moves_ns = self.safety_ns / pick(&mut dice, &[10, 40]);
        }
        self
    }

    /// Of the plans without a drill, 1 in 4 uses apply threads, 1 in 4 uses `submit`, and 1 in 12 has unequal leader
    /// timeouts.
    fn with_embedding(mut self) -> Self {
        let mut dice = Dice::new(self.seed ^ 0x0e3b_edd1);
        let d = &mut dice;
        if self.drill == 0 && d.below(4) == 0 {
            self.apply_ns = pick(d, &[20 * US, MS, 30 * MS]);
            self.apply_queue_bytes = pick(d, &[0, 1000, 4 << 20]);
        }
        if self.drill == 0 && d.below(4) == 0 {
            self.submit_percent = pick(d, &[30, 100]);
        }
        if self.drill == 0 && d.below(12) == 0 {
            self.timeout_step_ms = pick(d, &[50, 200]);
        }
        if self.submit_percent > 0 && d.below(2) == 0 {
            self.id_percent = pick(d, &[30, 100]);
        }
        if self.drill == 0 && self.machines == 0 && d.below(3) == 0 {
            self.machines = 3;
        }
        if self.id_percent > 0 {
            self.id_seconds = pick(d, &[0, 2, 24]);
        }
        self
    }

    /// 1 plan in 3 has graceful shutdowns, and 1 in 8 has wall clock steps.
    fn with_stops(mut self) -> Self {
        let mut dice = Dice::new(self.seed ^ 0x0570_95ed);
        let mut mean = |of| if dice.below(of) > 0 { 0 } else { self.safety_ns / pick(&mut dice, &[2, 4, 10, 25]) };
        [self.stop_ns, self.time_of_day_ns] = [mean(3), mean(8)];
        self
    }

    /// 1 plan in 3 ends with a drill, if its ticks are short enough to check deadlines and its load and retention allow
    /// one.
    fn with_drill(mut self) -> Self {
        let mut dice = Dice::new(self.seed ^ 0x0d21_1150);
        let is_light = self.entry_bytes_max <= 1000 && self.nodes * self.shards <= 7;
        // Heartbeats that are often lost or late cause elections.
        let is_steady = self.datagram_loss_percent <= 10 && self.datagram_delay_ns <= 10 * MS;
        if self.tick_ns <= 20 * MS && is_steady && is_light && self.wal_mib_max + self.keep == 0 && dice.below(3) == 0 {
            self.drill = 1 + dice.below(3) as u64;
        }
        self
    }

    /// 1 plan in 4 uses UDP heartbeats, on all nodes or all but one, with a loss rate of up to 100 %.
    fn with_udp_heartbeats(mut self) -> Self {
        let mut dice = Dice::new(self.seed ^ 0x00d9_7a9e);
        if self.nodes > 1 && dice.below(4) == 0 {
            let d = &mut dice;
            self.lane_nodes = self.nodes - pick(d, &[0, 0, 0, 1]);
            self.datagram_loss_percent = pick(d, &[0, 1, 10, 50, 100]);
            self.datagram_twice_percent = pick(d, &[0, 5, 50]);
            self.datagram_delay_ns = pick(d, &[0, 10 * MS, 200 * MS, 2 * S]);
            self.drown_ns = pick(d, &[0, self.safety_ns / 4, self.safety_ns / 25]);
        }
        self
    }

    /// 2 plans in 5 have multi-part entries.
    fn with_large_entries(mut self, large: bool) -> Self {
        let mut dice = Dice::new(self.seed ^ 0x1a26_e000);
        if !large && dice.below(5) < 2 {
            self.part_bytes = pick(&mut dice, &[16, 100, 1000]);
            self.large_percent = pick(&mut dice, &[3, 10, 30]);
        }
        self
    }

    /// Some plans have a short queueing timeout for proposals.
    fn with_short_queues(mut self) -> Self {
        let mut dice = Dice::new(self.seed ^ 0x40e0_e0e0);
        self.queue_ms = pick(&mut dice, &[0, 0, 1, 50, 400]);
        self
    }

    /// Some plans have few, short-lived sessions.
    fn with_sessions(mut self, rough: bool) -> Self {
        let mut dice = Dice::new(self.seed ^ 0x5e55_1045);
        self.sessions_max = pick(&mut dice, &[0, 0, 1, 2, 3]);
        self.session_idle_s = if rough { pick(&mut dice, &[0, 1]) } else { pick(&mut dice, &[0, 0, 1, 2, 10]) };
        self
    }

    /// Most plans have reads and leadership transfers.
    fn with_reads(mut self, large: bool) -> Self {
        if large {
            // These plans only propose, at a high rate.
            return self;
        }
        let mut dice = Dice::new(self.seed ^ 0x6ead_6ead);
        self.read_percent = pick(&mut dice, &[0, 10, 30, 50]);
        self.transfer_permille = pick(&mut dice, &[0, 5, 20, 60]);
        self
    }

    /// Whether clock drift stays within the bound that leases assume.
    pub fn leases(&self) -> bool {
        self.clock_ns == 0
    }

    /// Whether any fault destroys data in a WAL.
    pub fn loses_wals(&self) -> bool {
        self.wipe_ns + self.rot_ns + self.rollback_ns + self.loss_ns > 0
    }

    /// 1 plan in 4 wipes, corrupts or rolls back WALs.
    fn with_lost_logs(mut self, large: bool) -> Self {
        let mut dice = Dice::new(self.seed ^ 0x1057_1065);
        if self.nodes < 3 || large || dice.below(4) > 0 {
            return self;
        }
        let mut mean = || if dice.below(3) == 0 { 0 } else { self.safety_ns / pick(&mut dice, &[2, 4, 10]) };
        [self.wipe_ns, self.rot_ns, self.rollback_ns, self.loss_ns] = [mean(), mean(), mean(), mean()];
        self.wal_mib_max = 0;
        // A full disk overrides the retention setting.
        if dice.below(4) == 0 && self.full_ns == 0 {
            self.retain_mib = RETAIN_ALL_MIB;
        }
        self
    }

    /// 1 plan in 4 has membership changes.
    fn with_membership_changes(mut self) -> Self {
        let mut dice = Dice::new(self.seed ^ 0x0070_7e55);
        if self.nodes > 2 && self.wal_mib_max == 0 && dice.below(4) == 0 {
            // Trimming does not wait for learners.
            self.retain_mib = RETAIN_ALL_MIB;
            self.members_ns = self.safety_ns / pick(&mut dice, &[4, 10, 40]);
        }
        self
    }

    /// 1 plan in 4 has dynamic groups.
    fn with_groups(mut self) -> Self {
        let mut dice = Dice::new(self.seed ^ 0x06e0_0b5e);
        if dice.below(4) == 0 {
            self.groups_ns = self.safety_ns / pick(&mut dice, &[10, 40, 100]);
        }
        self
    }

    /// 1 in 3 of the plans with several shards has migrations.
    fn with_migrations(mut self) -> Self {
        let mut dice = Dice::new(self.seed ^ 0x0b0c_e551);
        if self.shards > 1 && dice.below(3) == 0 {
            self.moves_ns = self.safety_ns / pick(&mut dice, &[4, 10, 40]);
        }
        self
    }

    /// In 1 plan in 6 the nodes have different shard counts.
    fn with_mixed_shards(mut self) -> Self {
        let mut dice = Dice::new(self.seed ^ 0x0d1f_fe25);
        if self.groups > 1 && self.nodes <= 5 && dice.below(6) == 0 {
            let most = self.groups.min(4) as usize;
            self.shards_now = (0..self.nodes).fold(0, |digits, _| 10 * digits + dice.below(most + 1) as u64);
        }
        self
    }

    /// How many shards a node has.
    pub fn shards_of(&self, node: usize) -> usize {
        match (0..node).fold(self.shards_now, |digits, _| digits / 10) % 10 {
            0 => self.shards,
            shards => shards as usize,
        }
    }

    /// 1 plan in 3 uses flexible quorums, from the start or later. If WALs are lost, both quorums tolerate one lost
    /// WAL.
    fn with_quorums(mut self) -> Self {
        let mut dice = Dice::new(self.seed ^ 0x0f1e_c51b);
        let loses = self.loses_wals();
        let spare = usize::from(loses);
        if self.nodes > 1 + 2 * spare && dice.below(3) == 0 {
            self.phase_2 = (1 + spare + dice.below(self.nodes - 2 * spare)) as u16;
            self.resize_percent = if self.members_ns > 0 && !loses { pick(&mut dice, &[0, 30, 60]) } else { 0 };
        }
        self
    }

    /// Generates a short, fault-heavy plan for finding planted bugs: few groups and small segments, so that each sees
    /// many events.
    pub fn draw_rough(seed: u64) -> Self {
        let mut dice = Dice::new(!seed);
        let d = &mut dice;
        // Half of them have longer outages, in the same number of ticks.
        let (tick_ns, safety_ns, scale) = pick(d, &[(5 * MS, S, 1), (10 * MS, 2 * S, 1), (50 * MS, 10 * S, 6)]);
        let mut mean = || if d.below(5) < 2 { 0 } else { safety_ns / pick(d, &[4, 10, 25]) };
        let [crash_ns, partition_ns, swizzle_ns, break_ns] = [mean(), mean(), mean() * 2, mean()];
        let [half_open_ns, lag_ns, pause_ns, hang_ns] = [mean() * 2, mean(), mean(), mean()];
        let [slow_disk_ns, disk_error_ns] = [mean(), mean() * 2];
        Self {
            seed,
            nodes: pick(d, &[3, 3, 3, 5]),
            shards: 1,
            groups: pick(d, &[1, 1, 2, 3]),
            cache_mib: pick(d, &[0, 1]),
            segment_bytes: pick(d, &[64 << 10, 256 << 10]),
            clients: 2 + d.below(4),
            window: 1 + d.below(8),
            entry_bytes_max: 16,
            think_ns: pick(d, &[5 * MS, 20 * MS]) * scale,
            safety_ns,
            delay_ns: pick(d, &[100 * US, MS, 10 * MS, 40 * MS]),
            disk_ns: pick(d, &[200 * US, 2 * MS, 10 * MS, 40 * MS]),
            tick_ns,
            crash_ns,
            power_percent: pick(d, &[0, 50, 100]),
            down_ns: pick(d, &[10 * MS, 100 * MS, 300 * MS]) * scale,
            partition_ns,
            partition_for_ns: pick(d, &[50 * MS, 200 * MS, 600 * MS]) * scale,
            swizzle_ns,
            break_ns,
            half_open_ns,
            lag_ns,
            pause_ns,
            hang_ns,
            slow_disk_ns,
            stall_ns: pick(d, &[50 * MS, 200 * MS, 700 * MS]) * scale,
            disk_error_ns,
            ..Self::default()
        }
        .with_lost_logs(false)
        .with_membership_changes()
        .with_sessions(true)
        .with_reads(false)
        .with_machines()
        .with_groups()
        .with_migrations()
        .with_quorums()
        .with_large_entries(false)
        .with_witnesses(3)
        .with_udp_heartbeats()
        .with_retention(4)
    }

    /// 1 plan in `of` has witnesses, fewer than a quorum. Not if WALs are lost: the lost WAL may hold the only copy of
    /// a payload.
    fn with_witnesses(mut self, of: usize) -> Self {
        let mut dice = Dice::new(self.seed ^ 0x0017_4e55);
        let loses = self.loses_wals();
        // Catalogs always use a majority.
        let most = quorum_of(self.nodes, self.phase_2).min(quorum_of(self.nodes, 0)) - 1;
        // Not at a high proposal rate either: the warm-up would write too much.
        let parts = 1 + self.entry_bytes_max.checked_div(self.part_bytes).unwrap_or(0);
        let written = self.clients as u64 * super::world::WARM_UP_NS / self.think_ns.max(1) * parts as u64;
        let in_a_hurry = self.entry_bytes_max > 1000 || written > WARM_UP_WRITES_MAX;
        if !loses && most > 0 && !in_a_hurry && dice.below(of) == 0 {
            self.witnesses = 1 + dice.below(most);
        }
        self
    }

    /// 1 in 4 of the plans without lost WALs or witnesses registers a node in the first half of the safety phase.
    fn with_registration(mut self) -> Self {
        let mut dice = Dice::new(self.seed ^ 0x1274_0d0c);
        let loses = self.loses_wals();
        if self.nodes > 2 && !loses && self.witnesses == 0 && dice.below(4) == 0 {
            self.introduce_ns = self.safety_ns / pick(&mut dice, &[2, 4, 10]);
            self.knows_only_seed = self.phase_2 <= 2 && dice.below(2) == 0;
        }
        self
    }

    /// Half of the plans limit the catch-up rate.
    fn with_catch_up_limit(mut self) -> Self {
        let mut dice = Dice::new(self.seed ^ 0x00b0_77ed);
        self.learn_mib = pick(&mut dice, &[0, 0, 32, 1]);
        self
    }

    /// 1 in `of` of the plans that lose no WAL has a retention guarantee and small segments.
    fn with_retention(mut self, of: usize) -> Self {
        let mut dice = Dice::new(self.seed ^ 0x0bee_9a11);
        let loses = self.loses_wals();
        let is_plain = self.members_ns + self.groups_ns == 0 && self.wal_mib_max == 0 && self.entry_bytes_max <= 1000;
        if !loses && is_plain && dice.below(of) == 0 {
            self.keep = 1 + dice.below(2) as u64;
            // Retention does not apply to entries that a checkpoint covers.
            self.machines = 2;
            self.groups = self.groups.max(2);
            self.retain_mib = if self.keep == 2 { 1 } else { pick(&mut dice, &[0, 1]) };
            self.segment_bytes = pick(&mut dice, &[64 << 10, 128 << 10, 256 << 10]);
            self.part_bytes = self.part_bytes.min(1000);
        }
        self
    }

    /// Whether a node is a witness, which keeps only votes.
    pub fn is_witness(&self, node: usize) -> bool {
        self.nodes - self.witnesses <= node
    }

    /// Chooses the kind of state machine and the checkpoint policy.
    fn with_machines(mut self) -> Self {
        let mut dice = Dice::new(self.seed ^ 0xc4ec_2901);
        let d = &mut dice;
        self.machines = pick(d, &[0, 0, 0, 1, 1, 1, 1, 2]);
        self.checkpoint_entries = pick(d, &[0, 5, 20, 100]);
        self.hold_entries = pick(d, &[0, 0, 0, 10]);
        self.pin_ns = pick(d, &[0, 0, self.safety_ns / 40]);
        self
    }

    /// Rejects invalid plans.
    fn check(self) -> Result<Self, String> {
        let counts = [self.nodes as u64, self.shards as u64, self.groups, self.clients as u64, self.window as u64];
        let times = [self.think_ns, self.safety_ns, self.delay_ns, self.disk_ns, self.tick_ns, self.segment_bytes];
        if counts.into_iter().chain(times).any(|number| number == 0) {
            return Err(
                "a plan needs nodes, shards, groups, clients, window, think_ns, safety_ns, delay_ns, disk_ns, \
                        tick_ns and segment_bytes"
                    .into(),
            );
        }
        if usize::from(self.phase_2) > self.nodes {
            return Err("a plan cannot have more nodes choose than there are".into());
        }
        let chosen_by = quorum_of(self.nodes, self.phase_2).min(quorum_of(self.nodes, 0));
        if self.witnesses > 0 && chosen_by <= self.witnesses {
            return Err("a plan cannot have witnesses choose alone".into());
        }
        if self.nodes < self.lane_nodes {
            return Err("a plan cannot have more nodes with datagrams than there are".into());
        }
        if self.introduce_ns > 0 && self.nodes < 2 {
            return Err("a plan needs somebody to whom a node is introduced".into());
        }
        if self.groups < self.shards as u64 {
            return Err("a plan needs a group for each shard".into());
        }
        Ok(self)
    }

    /// The field that holds the mean interval of one of the [`FAULTS`].
    pub fn mean_ns(&mut self, fault: &str) -> Option<&mut u64> {
        Some(match fault {
            "crash" => &mut self.crash_ns,
            "partition" => &mut self.partition_ns,
            "swizzle" => &mut self.swizzle_ns,
            "break" => &mut self.break_ns,
            "half-open" => &mut self.half_open_ns,
            "lag" => &mut self.lag_ns,
            "pause" => &mut self.pause_ns,
            "hang" => &mut self.hang_ns,
            "slow-disk" => &mut self.slow_disk_ns,
            "disk-error" => &mut self.disk_error_ns,
            "full" => &mut self.full_ns,
            "clock" => &mut self.clock_ns,
            "wipe" => &mut self.wipe_ns,
            "rot" => &mut self.rot_ns,
            "rollback" => &mut self.rollback_ns,
            "loss" => &mut self.loss_ns,
            "members" => &mut self.members_ns,
            "groups" => &mut self.groups_ns,
            "moves" => &mut self.moves_ns,
            "drown" => &mut self.drown_ns,
            "stop" => &mut self.stop_ns,
            "time-of-day" => &mut self.time_of_day_ns,
            "reshard" => &mut self.reshard_ns,
            _ => return None,
        })
    }
}

/// A random element of `choices`.
pub fn pick<T: Copy>(dice: &mut Dice, choices: &[T]) -> T {
    choices[dice.below(choices.len())]
}

/// An exponentially distributed duration, capped at 20 times its mean.
pub fn around(dice: &mut Dice, mean_ns: u64) -> u64 {
    let unit = ((dice.roll() >> 11) as f64 + 1.0) / (1u64 << 53) as f64;
    ((mean_ns as f64 * -unit.ln()) as u64).clamp(1, mean_ns.saturating_mul(20).max(1))
}
