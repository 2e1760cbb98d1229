//! Everything that is measured. To add a figure, add a row or a column here; equal runs are measured only once.

use crate::run::Program::{Aeron, Dragonboat, Floor, OmniPaxos, Openraft, RaftRs, Synod};
use crate::run::{Load, Program, Run};
use crate::table::Show::{Cpu, LatencyAndCpu, RateAndLatency, Throughput, WrittenPerNode};
use crate::table::{Cell, Show, Table, thousands};

/// The systems of the plot.
pub const SYSTEMS: [Program; 4] = [Synod, RaftRs, OmniPaxos, Openraft];
/// The plot's offered rates. A system's curve ends at the first one that saturates it.
const CURVE_RATES: [u32; 9] = [5_000, 60_000, 200_000, 400_000, 600_000, 850_000, 1_200_000, 1_700_000, 2_400_000];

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

/// A system's figures. Some are left out of loads with many groups: see README.md.
fn system(program: Program, load: Load, show: Show) -> (&'static str, Cell) {
    let (Load::Closed { groups, .. } | Load::Open { groups, .. }) = load;
    let groups_max = match program {
        Aeron => 1,
        Openraft => 64,
        _ => u32::MAX,
    };
    let measured = program.is_built() && groups <= groups_max;
    (program.name(), if measured { Cell::Figure(best(program, load), show) } else { Cell::Empty })
}

fn best_with(program: Program, load: Load, flags: &str) -> Run {
    let run = best(program, load);
    Run { flags: format!("{} {flags}", run.flags).trim().to_owned(), ..run }
}

fn synod(load: Load, flags: &str) -> Run {
    Run { load, program: Synod, flags: flags.to_owned() }
}

fn label(load: Load) -> Cell {
    Cell::Text(match load {
        Load::Closed { groups, payload, window } => format!("{groups} x {payload} x {window}"),
        Load::Open { groups: 1, rate } => format!("{}/s in 1 group", thousands(rate.into())),
        Load::Open { groups, rate } => format!("{}/s in {} groups", thousands(rate.into()), thousands(groups.into())),
    })
}

/// A system's runs in the plot, by rising rate.
pub fn curve(program: Program) -> impl Iterator<Item = Run> {
    CURVE_RATES.into_iter().map(move |rate| best(program, open(1, rate)))
}

pub fn tables() -> Vec<Table> {
    let shape = "groups x bytes x window";
    let main = [
        LONE,
        closed(1, 128, 64),
        closed(1, 128, 1024),
        closed(1, 16, 1024),
        closed(8, 128, 64),
        closed(64, 128, 64),
        closed(8, 1024, 1024),
        closed(4096, 128, 1),
    ];
    let wide = closed(1, 1024, 16_384);
    let links = [(1, wide), (30, wide), (80, wide), (80, open(1, 60_000))];
    vec![
        Table::new("main", main, |load| {
            let client = match load {
                Load::Closed { groups: ..=8, payload: 128, .. } => {
                    Cell::Figure(synod(load, "--client process"), RateAndLatency)
                }
                _ => Cell::Empty,
            };
            vec![
                (shape, label(load)),
                system(Synod, load, RateAndLatency),
                ("Synod, client over TCP", client),
                system(RaftRs, load, RateAndLatency),
                system(OmniPaxos, load, RateAndLatency),
                system(Openraft, load, RateAndLatency),
            ]
        }),
        Table::new("tasks", [closed(1, 128, 1024), closed(64, 128, 64)], |load| {
            let rate = |flags| Cell::Figure(synod(load, flags), Throughput);
            let peer =
                |program: Program| (program.name(), Cell::Figure(best_with(program, load, "--tasks"), Throughput));
            vec![
                (shape, label(load)),
                ("producer", rate("")),
                ("`propose`", rate("--client tasks")),
                ("with apply threads", rate("--client tasks --machine threads")),
                ("`submit`", rate("--client submit-at-leader")),
                ("`submit` at a follower", rate("--client submit")),
                peer(RaftRs),
                peer(OmniPaxos),
                peer(Openraft),
            ]
        }),
        Table::new("languages", [LONE, closed(1, 128, 1024), closed(64, 128, 64)], |load| {
            let systems = [Synod, Dragonboat, Aeron].map(|program| system(program, load, RateAndLatency));
            [(shape, label(load))].into_iter().chain(systems).collect()
        }),
        Table::new("steady", [SLOW, open(1, 60_000), SPREAD], |load| {
            let systems = SYSTEMS.map(|program| system(program, load, LatencyAndCpu));
            [("entries of 128 bytes", label(load))].into_iter().chain(systems).collect()
        }),
        Table::new("links", links, |(ms, load)| {
            let run = |program| best_with(program, load, &format!("--rtt {ms}"));
            let systems = SYSTEMS.map(|program| (program.name(), Cell::Figure(run(program), RateAndLatency)));
            [("round trip", Cell::Text(format!("{ms} ms"))), ("load", label(load))].into_iter().chain(systems).collect()
        }),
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
