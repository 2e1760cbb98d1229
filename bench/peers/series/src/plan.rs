//! Everything that is measured. To add a figure, add a row or a column here; equal runs are measured only once.

use crate::cluster::{APPEND, BULK_RATE, SMALL_P50, TAIL};
use crate::figures::{CLASS_RATE, ELECTIONS, MAX, MEGABYTES, P50, RATE, WRITTEN};
use crate::run::Program::{Aeron, Dragonboat, OmniPaxos, Openraft, RaftRs, Synod};
use crate::run::{IN_MEMORY, KILL, Load, Program, Run, SAMPLES, samples_dir};
use crate::table::{Cell, Figure, Table, thousands};

/// The flags for the call that the README teaches.
pub const SUBMIT: &str = "--client submit-at-leader";
/// The table that goes into the README.
pub const HEADLINE: &str = "headline";
/// A line of the plot: its name, program and flags.
pub type Curve = (&'static str, Program, &'static str);
pub const CURVES: [Curve; 5] = [
    ("Synod, submit", Synod, SUBMIT),
    ("Synod, producer", Synod, ""),
    ("raft-rs", RaftRs, ""),
    ("OmniPaxos", OmniPaxos, ""),
    ("openraft", Openraft, ""),
];
/// The systems whose load can run in their event loop.
const RUST: [Program; 4] = [Synod, OmniPaxos, Openraft, RaftRs];
/// The plot's offered rates. A system's curve ends at the first one that saturates it.
const CURVE_RATES: [u32; 9] = [5_000, 60_000, 200_000, 400_000, 600_000, 850_000, 1_200_000, 1_700_000, 2_400_000];

const CLOUD: &str = "--disk-model cloud";
const BULK_CLASS: &str = "--class groups=4,payload=64KiB,window=64";
const LONE: Load = closed(1, 128, 1);
const MANY: Load = closed(64, 128, 64);
const BULK: Load = closed(8, 1024, 1024);
/// The loads of the comparisons.
const SHAPES: [Load; 4] = [LONE, closed(1, 128, 1024), MANY, closed(4096, 128, 1)];

type Row = Vec<(&'static str, Cell)>;

const fn closed(groups: u32, payload: u32, window: u32) -> Load {
    Load::Closed { groups, payload, window }
}

const fn open(groups: u32, rate: u32) -> Load {
    Load::Open { groups, rate }
}

fn synod(load: Load, flags: &str) -> Run {
    Run::Load { load, program: Synod, flags: flags.to_owned() }
}

/// A program with `flags`, and with the settings that suit `load` best. README.md has the reasons.
fn best(program: Program, load: Load, flags: &str) -> Run {
    let settings = match (program, load) {
        (RaftRs, LONE) => "--prefill-mib 0",
        (Openraft, Load::Closed { groups: 1, .. } | Load::Open { groups: 1, .. }) => "--broadcast-on-append",
        (Dragonboat, Load::Closed { groups: 1000.., window: 1, .. }) => "--many-groups",
        _ => "",
    };
    Run::Load { load, program, flags: format!("{settings} {flags}").trim().to_owned() }
}

/// A program with its load on other threads than its event loop. The programs in Go and Java have no other kind.
fn from_tasks(program: Program, load: Load) -> Run {
    match program {
        Synod => synod(load, SUBMIT),
        Dragonboat | Aeron => best(program, load, ""),
        RaftRs | OmniPaxos | Openraft => best(program, load, "--tasks"),
    }
}

/// Some systems are left out of loads with many groups: see README.md.
fn is_measured(run: &Run) -> bool {
    let Some(Load::Closed { groups, .. } | Load::Open { groups, .. }) = run.load() else { return true };
    let groups_max = match run.program() {
        Aeron => 1,
        Openraft => 64,
        _ => u32::MAX,
    };
    run.program().is_built() && groups <= groups_max
}

fn rate(run: Run) -> Cell {
    Cell::Number((run, RATE))
}

fn ratio(figure: Figure, baseline: Figure) -> Cell {
    Cell::Ratio(figure, vec![baseline])
}

fn text(text: impl ToString) -> Cell {
    Cell::Text(text.to_string())
}

fn label(load: Load) -> Cell {
    text(match load {
        Load::Closed { groups, payload, window } => format!("{groups} x {payload} x {window}"),
        Load::Open { groups: 1, rate } => format!("{}/s in 1 group", thousands(rate.into())),
        Load::Open { groups, rate } | Load::Offered { groups, rate, .. } => {
            format!("{}/s in {} groups", thousands(rate.into()), thousands(groups.into()))
        }
    })
}

/// A column for each run's program.
fn columns(runs: &[Run], show: fn(Run) -> Cell) -> Row {
    runs.iter()
        .map(|run| (run.program().name(), if is_measured(run) { show(run.clone()) } else { Cell::Empty }))
        .collect()
}

/// A row with the load, a column for each run, and the throughput of the first, Synod's, as a multiple of the best other.
fn comparison(load: Load, runs: &[Run], show: fn(Run) -> Cell) -> Row {
    let peers = runs[1..].iter().filter(|run| is_measured(run)).map(|run| (run.clone(), RATE));
    let lead = ("Synod / best peer", Cell::Ratio((runs[0].clone(), RATE), peers.collect()));
    [("load", label(load))].into_iter().chain(columns(runs, show)).chain([lead]).collect()
}

/// A system's runs in the plot, by rising rate.
pub fn curve((_, program, flags): Curve) -> impl Iterator<Item = Run> {
    CURVE_RATES.into_iter().map(move |rate| best(program, open(1, rate), flags))
}

pub fn tables() -> Vec<Table> {
    comparisons()
        .into_iter()
        .chain(settings())
        .chain([bandwidth(), overload(), calls(), neighbours()])
        .chain(operations())
        .collect()
}

/// The tables with the peers.
fn comparisons() -> [Table; 6] {
    let wide = closed(1, 1024, 16_384);
    [
        Table::new(HEADLINE, SHAPES, |load| {
            let runs = [Synod, OmniPaxos, Openraft, RaftRs, Dragonboat].map(|program| from_tasks(program, load));
            comparison(load, &runs, rate)
        }),
        Table::new("tasks", SHAPES, |load| {
            let runs = [Synod, OmniPaxos, Openraft, RaftRs, Dragonboat, Aeron].map(|program| from_tasks(program, load));
            comparison(load, &runs, Cell::RateAndLatency)
        }),
        Table::new("main", SHAPES.into_iter().chain([BULK]), |load| {
            comparison(load, &RUST.map(|program| best(program, load, "")), Cell::RateAndLatency)
        }),
        Table::new("memory", [LONE, MANY], |load| {
            comparison(load, &[Synod, OmniPaxos].map(|program| best(program, load, IN_MEMORY)), rate)
        }),
        Table::new("steady", [open(1, 5_000), open(1, 60_000), open(1_000, 20_000)], |load| {
            let systems = columns(&RUST.map(|program| best(program, load, "")), Cell::LatencyAndCpu);
            [("entries of 128 bytes", label(load))].into_iter().chain(systems).collect()
        }),
        Table::new("links", [(30, wide), (80, wide), (80, open(1, 60_000))], |(ms, load)| {
            let runs = RUST.map(|program| best(program, load, &format!("--rtt {ms}")));
            [("round trip", text(format!("{ms} ms")))]
                .into_iter()
                .chain(comparison(load, &runs, Cell::RateAndLatency))
                .collect()
        }),
    ]
}

/// The tables of Synod's own settings and hardware.
fn settings() -> [Table; 4] {
    let options = [
        ("`submit` at the leader", SUBMIT.to_owned()),
        ("`submit` at a follower", "--client submit".to_owned()),
        ("`propose`", "--client tasks".to_owned()),
        ("a client over TCP", "--client process".to_owned()),
        ("apply threads", format!("{SUBMIT} --machine threads")),
        ("TLS", format!("{SUBMIT} --tls")),
        ("without io_uring", format!("{SUBMIT} --io portable")),
    ];
    let volumes = [(LONE, 1, 1), (open(8, 5_000), 1, 1), (open(8, 5_000), 4, 1), (BULK, 1, 1), (BULK, 2, 2)];
    [
        Table::new("options", options, |(name, flags)| {
            let share = ratio((synod(MANY, &flags), RATE), (synod(MANY, SUBMIT), RATE));
            vec![("64 x 128 x 64", text(name)), ("entries/s", rate(synod(MANY, &flags))), ("to the first row", share)]
        }),
        Table::new("compression", [("PostgreSQL's WAL", "wal"), ("random bytes", "")], |(name, file)| {
            let samples = if file.is_empty() { String::new() } else { format!(" --samples {SAMPLES}{file}.lines") };
            let (plain, compressed) = (synod(BULK, ""), synod(BULK, &format!("--compression{samples}")));
            let cells = [
                ("compression ratio", ratio((plain.clone(), WRITTEN), (compressed.clone(), WRITTEN))),
                ("entries/s", rate(compressed.clone())),
                ("to no compression", ratio((compressed, RATE), (plain, RATE))),
            ];
            let is_measured = file.is_empty() || samples_dir().is_some();
            let cells = cells.map(|(heading, cell)| (heading, if is_measured { cell } else { Cell::Empty }));
            [("8 x 1024 x 1024", text(name))].into_iter().chain(cells).collect()
        }),
        Table::new("volumes", volumes, |(load, shards, volumes)| {
            let run = synod(load, &format!("{CLOUD} {IN_MEMORY} --shards {shards} --volumes {volumes}"));
            vec![
                ("load", label(load)),
                ("shards", text(shards)),
                ("volumes", text(volumes)),
                ("Synod", Cell::RateAndLatency(run)),
            ]
        }),
        Table::new("shards", [closed(64, 16, 64), closed(4096, 16, 1)], |load| {
            let [one, two] = [1, 2].map(|shards| synod(load, &format!("--replicas 1 --shards {shards}")));
            let gain = ratio((two.clone(), RATE), (one.clone(), RATE));
            vec![("load", label(load)), ("one shard", rate(one)), ("two shards", rate(two)), ("ratio", gain)]
        }),
    ]
}

fn bandwidth() -> Table {
    let submitted = [MANY, BULK, closed(4, 64 << 10, 64), closed(2, 1 << 20, 8)].map(|load| synod(load, SUBMIT));
    // The generator's tasks make entries of at most 1 MiB.
    let produced = synod(closed(1, 16 << 20, 3), "");
    Table::new("bandwidth", [Run::Disk].into_iter().chain(submitted).chain([produced]), |run| {
        vec![
            ("load", run.load().map_or_else(|| text(&run), label)),
            ("MB/s of each replica", Cell::Number((run.clone(), MEGABYTES))),
            ("to the first row", ratio((run, MEGABYTES), (Run::Disk, MEGABYTES))),
        ]
    })
}

fn overload() -> Table {
    let disks = [("1ms,100000,3", 3, 4096), ("cloud", 125, 65_536)];
    let rows = disks.into_iter().flat_map(|disk| [1, 2, 5, 10].map(|times| (disk, times)));
    Table::new("overload", rows, |((model, megabytes, payload), times)| {
        let load = Load::Offered { groups: 4, payload, rate: times * megabytes * 1_000_000 / payload };
        let run = synod(load, &format!("--client tasks --disk-model {model} {IN_MEMORY}"));
        vec![
            ("disk, MB/s", text(megabytes)),
            ("offered, MB/s", text(times * megabytes)),
            ("committed, MB/s", Cell::Number((run.clone(), MEGABYTES))),
            ("elections", Cell::Highest((run, ELECTIONS))),
        ]
    })
}

/// The row's name, and the names of its latency and throughput in the figures of `synod-bench upkeep calls`.
const CALLS: [(&str, &str, Option<&str>); 16] = [
    ("`submit`", "submit_p50_ms", Some("submit_per_second")),
    ("`submit` at a follower", "submit_at_follower_p50_ms", Some("submit_at_follower_per_second")),
    ("`submit_once`", "submit_once_p50_ms", Some("submit_once_per_second")),
    ("`propose`", "propose_p50_ms", Some("propose_per_second")),
    ("`AsyncClient::submit`, over TCP", "async_submit_p50_ms", Some("async_submit_per_second")),
    ("`query`", "query_p50_ms", Some("query_per_second")),
    ("`query` with a lease", "query_with_lease_p50_ms", Some("query_with_lease_per_second")),
    ("`query` at a follower", "query_at_follower_p50_ms", Some("query_at_follower_per_second")),
    ("`query_bytes`", "query_bytes_p50_ms", Some("query_bytes_per_second")),
    ("`AsyncClient::query_bytes`, over TCP", "async_query_bytes_p50_ms", Some("async_query_bytes_per_second")),
    ("`read_index`", "read_index_p50_ms", Some("read_index_per_second")),
    ("`subscribe` at a follower, from the leader's `submit` on", "subscribe_p50_ms", Some("subscribe_per_second")),
    ("`open_log`: `append` of an exclusive writer", "append_p50_ms", Some("append_per_second")),
    ("the same from an `AsyncClient`", "async_append_p50_ms", Some("async_append_per_second")),
    ("takeover by a new exclusive writer", "takeover_p50_ms", None),
    ("`create_group` and `drop_group`", "create_and_drop_p50_ms", None),
];

fn calls() -> Table {
    let number = |name| Cell::Number((Run::Upkeep("calls"), name));
    Table::new("calls", CALLS, |(call, latency, throughput)| {
        vec![
            ("call", text(call)),
            ("one at a time: p50, ms", number(latency)),
            ("1,024 in flight: per second", throughput.map_or(Cell::Empty, number)),
        ]
    })
}

fn neighbours() -> Table {
    // The small commits' latency and the bulk's throughput, each alone and beside the other.
    let inside = |flags: &str| {
        let run = |load, class| synod(load, format!("{flags} {class}").trim());
        let both = run(open(1, 500), BULK_CLASS);
        (
            [(run(open(1, 500), ""), P50), (both.clone(), P50)],
            [(run(closed(4, 65_536, 64), ""), RATE), (both, CLASS_RATE)],
        )
    };
    let outside = |case: usize| {
        let figures = |names: [&'static str; 3]| [names[0], names[case]].map(|name| (Run::Neighbour, name));
        (figures(SMALL_P50), figures(BULK_RATE))
    };
    let rows = [
        ("two clients over TCP", outside(1)),
        ("the same, in two clusters", outside(2)),
        ("one leader's shard", inside("")),
        ("the same, on a cloud volume", inside(&format!("{CLOUD} {IN_MEMORY}"))),
    ];
    Table::new("neighbours", rows, |(name, ([alone, beside], [bulk_alone, bulk_beside]))| {
        vec![
            ("the loads come from", text(name)),
            ("p50 alone, ms", Cell::Number(alone.clone())),
            ("beside the bulk", Cell::Number(beside.clone())),
            ("ratio", ratio(beside, alone)),
            ("share that the bulk keeps", ratio(bulk_beside, bulk_alone)),
        ]
    })
}

/// The tables with one figure in each row.
fn operations() -> [Table; 2] {
    let list = |name, heading: &'static str, rows: Vec<(&str, Figure)>| {
        Table::new(name, rows, |(what, figure)| vec![(heading, text(what)), ("result", Cell::Number(figure))])
    };
    let upkeep = |mode, name| (Run::Upkeep(mode), name);
    let failover = |groups| (synod(open(groups, 1000), KILL), MAX);
    let (restart, catch_up, idle) = ("restart --mib 1024", "catch-up --mib 256", "idle --groups 10000 --seconds 5");
    let operations = vec![
        ("`synod append` of 1,000-byte lines to a new log, MB/s", (Run::Reading, APPEND)),
        ("`synod tail` of those 500 MB, MB/s", (Run::Reading, TAIL)),
        ("failover of 1 group, s", failover(1)),
        ("failover of 1,000 groups, s", failover(1000)),
        ("start of a node with 1 GiB of log, s", upkeep(restart, "started_seconds")),
        ("catch-up from the leader's log, MiB/s", upkeep(catch_up, "log_mib_per_second")),
        ("catch-up from a checkpoint, MiB/s", upkeep(catch_up, "checkpoint_mib_per_second")),
    ];
    let idle = vec![
        ("memory with one group, MiB", upkeep(idle, "base_mib_per_node")),
        ("memory for each further group, KiB", upkeep(idle, "kib_per_replica")),
        ("CPU time with 10,000 groups, % of a core", upkeep(idle, "cpu_percent_per_node")),
        ("restart of all nodes, until each of 10,000 groups has committed, s", upkeep(idle, "restart_seconds")),
    ];
    [list("operations", "operation", operations), list("idle", "one node", idle)]
}
