//! Everything that is measured. To add a figure, add a row or a column here; equal runs are measured only once.

use crate::run::Program::{Aeron, Dragonboat, Floor, OmniPaxos, Openraft, RaftRs, Synod};
use crate::run::{IN_MEMORY, Load, Program, Run, SAMPLES, samples_dir};
use crate::table::Show::{
    ClassThroughput, Cpu, LatencyAndCpu, Median, RateAndLatency, Throughput, WrittenPerEntry, WrittenPerNode,
};
use crate::table::{Cell, Show, Table, thousands};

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
const SYSTEMS: [Program; 4] = [Synod, RaftRs, OmniPaxos, Openraft];
const PEERS: [Program; 3] = [RaftRs, OmniPaxos, Openraft];
/// The plot's offered rates. A system's curve ends at the first one that saturates it.
const CURVE_RATES: [u32; 9] = [5_000, 60_000, 200_000, 400_000, 600_000, 850_000, 1_200_000, 1_700_000, 2_400_000];

const CLOUD: &str = "--disk-model cloud";
/// The bare loop's flags for 8 MiB in flight.
const BARE_BULK: &str = "--bulk-kib 1024 --depth 8";
const BULK_CLASS: &str = "--class groups=4,payload=64KiB,window=64";
const LONE: Load = closed(1, 128, 1);
const SLOW: Load = open(1, 5_000);
const SPREAD: Load = open(1_000, 20_000);

const fn closed(groups: u32, payload: u32, window: u32) -> Load {
    Load::Closed { groups, payload, window }
}

const fn open(groups: u32, rate: u32) -> Load {
    Load::Open { groups, rate }
}

/// A program with the settings that suit `load` best. README.md has the reasons.
fn best(program: Program, load: Load) -> Run {
    let flags = match (program, load) {
        (RaftRs, LONE) => "--prefill-mib 0",
        (Openraft, Load::Closed { groups: 1, .. } | Load::Open { groups: 1, .. }) => "--broadcast-on-append",
        _ => "",
    };
    Run { load, program, flags: flags.to_owned() }
}

/// Some systems are left out of loads with many groups: see README.md.
fn is_measured(program: Program, load: Load) -> bool {
    let (Load::Closed { groups, .. } | Load::Open { groups, .. }) = load;
    let groups_max = match program {
        Aeron => 1,
        Openraft => 64,
        _ => u32::MAX,
    };
    program.is_built() && groups <= groups_max
}

fn system(program: Program, load: Load, flags: &str, show: Show) -> (&'static str, Cell) {
    (
        program.name(),
        if is_measured(program, load) { Cell::Figure(best_with(program, load, flags), show) } else { Cell::Empty },
    )
}

/// Synod's throughput, as a multiple of the best Rust peer's.
fn lead(load: Load, flags: &str, peer_flags: &str) -> Cell {
    let peers = PEERS.into_iter().filter(|peer| is_measured(*peer, load));
    Cell::Lead(synod(load, flags), peers.map(|peer| best_with(peer, load, peer_flags)).collect())
}

fn best_with(program: Program, load: Load, flags: &str) -> Run {
    let run = best(program, load);
    Run { flags: format!("{} {flags}", run.flags).trim().to_owned(), ..run }
}

fn synod(load: Load, flags: &str) -> Run {
    Run { load, program: Synod, flags: flags.to_owned() }
}

/// The runs of small commits alone, of the bulk alone, and of both. The last two have flags of their own.
fn neighbours(program: Program, flags: &str, bulk: &str, both: &str) -> [Run; 3] {
    [(open(1, 500), ""), (closed(4, 65_536, 64), bulk), (open(1, 500), both)]
        .map(|(load, own)| best_with(program, load, &format!("{flags} {own}")))
}

fn label(load: Load) -> Cell {
    Cell::Text(match load {
        Load::Closed { groups, payload, window } => format!("{groups} x {payload} x {window}"),
        Load::Open { groups: 1, rate } => format!("{}/s in 1 group", thousands(rate.into())),
        Load::Open { groups, rate } => format!("{}/s in {} groups", thousands(rate.into()), thousands(groups.into())),
    })
}

/// A system's runs in the plot, by rising rate.
pub fn curve((_, program, flags): Curve) -> impl Iterator<Item = Run> {
    CURVE_RATES.into_iter().map(move |rate| best_with(program, open(1, rate), flags))
}

pub fn tables() -> Vec<Table> {
    let shape = "groups x bytes x window";
    let main = [
        LONE,
        closed(1, 128, 64),
        closed(1, 128, 1024),
        closed(8, 128, 64),
        closed(64, 128, 64),
        closed(8, 1024, 1024),
        closed(4096, 128, 1),
    ];
    let batched = [closed(1, 128, 1024), closed(64, 128, 64), closed(4096, 128, 1)];
    let bulk = closed(8, 1024, 1024);
    let wide = closed(1, 1024, 16_384);
    let links = [(1, wide), (30, wide), (80, wide), (80, open(1, 60_000))];
    vec![
        Table::new("main", main, |load| {
            let client = match load {
                Load::Closed { groups: 1, payload: 128, .. } => {
                    Cell::Figure(synod(load, "--client process"), RateAndLatency)
                }
                _ => Cell::Empty,
            };
            vec![
                (shape, label(load)),
                system(Synod, load, "", RateAndLatency),
                ("Synod, client over TCP", client),
                system(RaftRs, load, "", RateAndLatency),
                system(OmniPaxos, load, "", RateAndLatency),
                system(Openraft, load, "", RateAndLatency),
                ("Synod / best peer", lead(load, "", "")),
            ]
        }),
        Table::new(HEADLINE, batched, |load| {
            vec![
                ("groups x bytes x entries in flight", label(load)),
                ("`submit` from tokio tasks", Cell::Figure(synod(load, SUBMIT), Throughput)),
                ("to the best peer", lead(load, SUBMIT, "--tasks")),
                ("`Producer` on the shard", Cell::Figure(synod(load, ""), Throughput)),
                ("to the best peer", lead(load, "", "")),
            ]
        }),
        Table::new("tasks", batched, |load| {
            let rate = |flags| Cell::Figure(synod(load, flags), Throughput);
            let own = [(shape, label(load)), ("`submit`", rate(SUBMIT)), ("`propose`", rate("--client tasks"))];
            let peers = PEERS.map(|program| system(program, load, "--tasks", Throughput));
            own.into_iter().chain(peers).chain([("`submit` / best peer", lead(load, SUBMIT, "--tasks"))]).collect()
        }),
        Table::new("crossings", [closed(64, 128, 64)], |load| {
            let share = |flags| Cell::Ratio(synod(load, flags), synod(load, SUBMIT), Throughput);
            vec![
                (shape, label(load)),
                ("share at a follower", share("--client submit")),
                ("share with apply threads", share("--client submit-at-leader --machine threads")),
            ]
        }),
        Table::new("memory", [LONE, closed(1, 128, 64), closed(64, 128, 64), bulk], |load| {
            let [ours, theirs] = [Synod, OmniPaxos].map(|program| system(program, load, IN_MEMORY, Throughput));
            let ratio = Cell::Ratio(synod(load, IN_MEMORY), best_with(OmniPaxos, load, IN_MEMORY), Throughput);
            vec![(shape, label(load)), ours, theirs, ("ratio", ratio)]
        }),
        Table::new("languages", [LONE, closed(1, 128, 1024), closed(64, 128, 64)], |load| {
            let systems = [Synod, Dragonboat, Aeron].map(|program| system(program, load, "", RateAndLatency));
            [(shape, label(load))].into_iter().chain(systems).collect()
        }),
        Table::new("steady", [SLOW, open(1, 60_000), SPREAD], |load| {
            let systems = SYSTEMS.map(|program| system(program, load, "", LatencyAndCpu));
            [("entries of 128 bytes", label(load))].into_iter().chain(systems).collect()
        }),
        Table::new("links", links, |(ms, load)| {
            let flags = &format!("--rtt {ms}");
            let systems = SYSTEMS.map(|program| system(program, load, flags, RateAndLatency));
            let labels = [("round trip", Cell::Text(format!("{ms} ms"))), ("load", label(load))];
            let bare = best_with(Floor, load, &format!("{flags} --bulk-kib 1024 --depth 16"));
            let bare = if load == wide { Cell::Figure(bare, ClassThroughput) } else { Cell::Empty };
            let last = [("Synod / best peer", lead(load, flags, flags)), ("bare loop", bare)];
            labels.into_iter().chain(systems).chain(last).collect()
        }),
        Table::new("forwarding", [30, 80], |ms| {
            let [submit, producer] = [" --client submit", ""].map(|client| synod(wide, &format!("--rtt {ms}{client}")));
            vec![
                ("round trip", Cell::Text(format!("{ms} ms"))),
                ("`submit` at a follower", Cell::Figure(submit.clone(), RateAndLatency)),
                ("share of the producer", Cell::Ratio(submit, producer, Throughput)),
            ]
        }),
        Table::new(
            "volumes",
            [(LONE, 1, 1), (open(8, 5_000), 1, 1), (open(8, 5_000), 4, 1), (bulk, 1, 1), (bulk, 4, 1), (bulk, 2, 2)],
            |(load, shards, volumes)| {
                let run = synod(load, &format!("{CLOUD} {IN_MEMORY} --shards {shards} --volumes {volumes}"));
                vec![
                    ("load", label(load)),
                    ("shards", Cell::Text(shards.to_string())),
                    ("volumes", Cell::Text(volumes.to_string())),
                    ("Synod", Cell::Figure(run, RateAndLatency)),
                ]
            },
        ),
        Table::new(
            "neighbours",
            [
                ("this host's", neighbours(Synod, "", "", BULK_CLASS)),
                ("this host's, bare loop", neighbours(Floor, "", BARE_BULK, "--bulk-kib 320")),
                ("cloud volume", neighbours(Synod, &format!("{CLOUD} {IN_MEMORY}"), "", BULK_CLASS)),
            ],
            |(disk, [alone, bulk, both])| {
                vec![
                    ("disk", Cell::Text(disk.to_owned())),
                    ("p50 alone", Cell::Figure(alone.clone(), Median)),
                    ("p50 beside the bulk", Cell::Figure(both.clone(), Median)),
                    ("ratio", Cell::Ratio(both.clone(), alone, Median)),
                    ("share that the bulk keeps", Cell::Ratio(both, bulk, ClassThroughput)),
                ]
            },
        ),
        Table::new(
            "compression",
            [("PostgreSQL's WAL", "wal"), ("JSON rows", "json"), ("random bytes", "")],
            |(name, file)| {
                let samples = if file.is_empty() { String::new() } else { format!("--samples {SAMPLES}{file}.lines") };
                let [ours, theirs] =
                    [Synod, RaftRs].map(|program| best_with(program, bulk, &format!("--compression {samples}")));
                let (plain, bare) = (synod(bulk, ""), best_with(Floor, bulk, &format!("{BARE_BULK} {samples}")));
                let cells = [
                    ("compression ratio", Cell::Ratio(plain.clone(), ours.clone(), WrittenPerEntry)),
                    ("Synod", Cell::Figure(ours.clone(), Throughput)),
                    ("to Synod without compression", Cell::Ratio(ours, plain, Throughput)),
                    ("raft-rs", Cell::Figure(theirs, Throughput)),
                    ("bare loop", Cell::Figure(bare, ClassThroughput)),
                ];
                let is_measured = file.is_empty() || samples_dir().is_some();
                let cells = cells.map(|(heading, cell)| (heading, if is_measured { cell } else { Cell::Empty }));
                [("entries", Cell::Text(name.to_owned()))].into_iter().chain(cells).collect()
            },
        ),
        Table::new("variants", [LONE, closed(64, 128, 64)], |load| {
            let share = |flags| Cell::Ratio(synod(load, flags), synod(load, ""), Throughput);
            vec![
                (shape, label(load)),
                ("default: entries/s", Cell::Figure(synod(load, ""), Throughput)),
                ("share with the portable driver", share("--io portable")),
                ("share with TLS", share("--tls")),
            ]
        }),
        Table::new("floor", [LONE, SLOW, SPREAD], |load| {
            vec![
                ("load", if load == LONE { Cell::Text("one entry at a time".to_owned()) } else { label(load) }),
                ("bare loop", Cell::Figure(best(Floor, load), LatencyAndCpu)),
                ("Synod", Cell::Figure(synod(load, ""), LatencyAndCpu)),
                ("ratio of CPU time", Cell::Ratio(synod(load, ""), best(Floor, load), Cpu)),
            ]
        }),
        Table::new("shards", [closed(64, 16, 64), closed(4096, 16, 1)], |load| {
            let [one, two] = [1, 2].map(|shards| synod(load, &format!("--replicas 1 --shards {shards}")));
            vec![
                (shape, label(load)),
                ("one shard: entries/s", Cell::Figure(one.clone(), Throughput)),
                ("two shards: entries/s", Cell::Figure(two.clone(), Throughput)),
                ("ratio", Cell::Ratio(two, one, Throughput)),
            ]
        }),
        Table::new("nodes", [(100, 3), (100, 9), (20_000, 3), (20_000, 9)], |(rate, nodes)| {
            let run = synod(open(4 * nodes, rate * nodes), &format!("--nodes {nodes} --copies 3 --leaders spread"));
            vec![
                ("entries/s of 128 bytes per node", Cell::Text(thousands(rate.into()))),
                ("nodes", Cell::Text(nodes.to_string())),
                ("MB/s written per node", Cell::Figure(run.clone(), WrittenPerNode(nodes))),
                ("p50 / p99 ms, CPU time per entry", Cell::Figure(run, LatencyAndCpu)),
            ]
        }),
    ]
}
