//! The demo, which fails if a commit is lost, and the comparison with `pg_receivewal`.

pub(crate) mod disaster;
mod host;

use std::fs;
use std::path::Path;

use synod::{Config, Node, Options};

use crate::{Result, invalid};
use host::{Host, Process};

const LOG: &str = "--cluster cluster.toml --group 1";
const CLIENTS: usize = 4;
const TRANSACTION: &str = r"\set account random(1, 100000)
BEGIN;
UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid = :account;
INSERT INTO commits VALUES (:server, :client_id);
END;
";

/// Runs a node until its parent ends.
pub(crate) fn node(config: &Path) -> Result<()> {
    let _node = Node::start(Config::read(config)?, Options::default()).map_err(invalid)?;
    std::io::copy(&mut std::io::stdin(), &mut std::io::sink())?;
    Ok(())
}

fn receiver(port: u16) -> String {
    format!("synod-postgres receive {LOG} --host DIR --port {port}")
}

fn require_standbys(host: &Host, port: u16, names: &str) -> Result<()> {
    host.sql(port, &format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'"))?;
    host.sql(port, "SELECT pg_reload_conf()").map(drop)
}

fn await_standbys(host: &Host, port: u16, count: usize) -> Result<()> {
    let streaming = "FROM pg_stat_replication WHERE sync_state <> 'async' AND state = 'streaming'";
    host.wait_until(port, &format!("SELECT count(*) = {count} {streaming}"))
}

fn start_load(host: &Host, port: u16) -> Result<Process> {
    let flags = format!("-n -c {CLIENTS} -T 3600 -f transaction -D server={port} -l --log-prefix acknowledged-{port}");
    let pgbench = host.spawn(port, &format!("pgbench {flags}"))?;
    await_commits(host, port).map(|()| pgbench)
}

fn await_commits(host: &Host, port: u16) -> Result<()> {
    let before = host.sql(port, "SELECT count(*) FROM commits")?;
    host.wait_until(port, &format!("SELECT count(*) > {before} + 500 FROM commits"))
}

/// Makes a new primary from a base backup, with its receiver.
fn recover(host: &Host, backup: &str, port: u16) -> Result<(Process, Process)> {
    host.run(port, &format!("cp -a {backup} {port}"))?;
    println!("  {}", host.run(port, &format!("synod-postgres recover {LOG} {port}"))?);
    let receiver = host.spawn(port, &receiver(port))?;
    Ok((host.serve(port)?, receiver))
}

/// Checks that server `new` has all commits that server `old` has acknowledged. A client's commits are sequential.
fn verify(host: &Host, pgbench: &mut Process, old: u16, new: u16) -> Result<()> {
    host.wait("the end of pgbench", || pgbench.has_ended())?;
    let is_log = |path: &Path| path.file_stem().is_some_and(|stem| *stem == *format!("acknowledged-{old}"));
    let log = fs::read_dir(host.path(""))?.flatten().map(|file| file.path()).find(|path| is_log(path));
    let log = fs::read_to_string(log.ok_or_else(|| invalid("pgbench has written no log"))?)?;
    for client in 0..CLIENTS {
        let acknowledged = log.lines().filter(|line| line.starts_with(&format!("{client} "))).count();
        let found =
            host.sql(new, &format!("SELECT count(*) FROM commits WHERE server = {old} AND client = {client}"))?;
        // The commit that was in flight may be there too.
        if !found.parse().is_ok_and(|found| (acknowledged..=acknowledged + 1).contains(&found)) {
            return Err(invalid(format_args!(
                "client {client} had {acknowledged} commits, and server {new} has {found}"
            )));
        }
    }
    println!("  server {new} has all {} commits that server {old} acknowledged", log.lines().count());
    Ok(())
}

fn show_refusal(host: &Host, line: &str) -> Result<()> {
    let refusal = host.run(0, line).err().ok_or_else(|| invalid(format_args!("`{line}` was not refused")))?;
    println!("  {refusal}");
    Ok(())
}

/// Starts server 1 and its receiver, takes a base backup, and then creates the tables.
fn start_primary(host: &Host) -> Result<(Process, Process)> {
    println!("Starting PostgreSQL (server 1), with three Synod nodes as its synchronous standby");
    let server = host.create(1, 1)?;
    require_standbys(host, 1, "synod")?;
    let first = (server, host.spawn(1, &receiver(1))?);
    await_standbys(host, 1, 1)?;
    host.run(1, "pg_basebackup -N -c fast -X none -D backup")?;
    host.run(1, "pgbench -iq")?;
    host.sql(1, "CREATE TABLE commits (server int, client int)")?;
    fs::write(host.path("transaction"), TRANSACTION)?;
    Ok(first)
}

pub(crate) fn run() -> Result<()> {
    let mut host = Host::start(&std::env::current_exe()?, |_| {})?;
    let mut first = start_primary(&host)?;
    let mut first_load = start_load(&host, 1)?;
    let leader = host.kill_leader()?;
    println!("Killed Synod's leader, node {leader}, under pgbench's load");
    await_commits(&host, 1)?;
    println!("Killing the receiver, and restarting it with that node inside");
    drop(first.1);
    first.1 = host.spawn_as_node(leader, &receiver(1))?;
    await_commits(&host, 1)?;

    println!("Killing server 1, deleting its directory, and recovering from a backup that is older than all tables");
    drop(first);
    fs::remove_dir_all(host.path("1"))?;
    let (second, mut second_receiver) = recover(&host, "backup", 2)?;
    verify(&host, &mut first_load, 1, 2)?;

    let mut second_load = start_load(&host, 2)?;
    println!("Recovering from the same backup while server 2 still runs, and restarting that server's receiver");
    let third = recover(&host, "backup", 3)?;
    host.wait("the end of the fenced receiver", || second_receiver.has_ended())?;
    show_refusal(&host, &receiver(2))?;
    let blocked = "FROM pg_stat_activity WHERE wait_event IN ('SyncRep', 'transactionid')";
    host.wait_until(2, &format!("SELECT count(*) = {CLIENTS} {blocked}"))?;
    println!("  server 2 acknowledges no commit");
    drop(second);
    verify(&host, &mut second_load, 2, 3)?;

    println!("Offering the WAL of another PostgreSQL system");
    let mut third_load = start_load(&host, 3)?;
    host.create(9, 1).and_then(|_server| show_refusal(&host, &receiver(9)))?;

    println!("Truncating the log after a newer backup, trying the older one, and recovering once more");
    host.run(3, "pg_basebackup -N -c fast -D newer")?;
    await_commits(&host, 3)?;
    println!("  {}", host.run(3, &format!("synod-postgres truncate {LOG} newer"))?);
    show_refusal(&host, &format!("synod-postgres recover {LOG} backup"))?;
    await_commits(&host, 3)?;
    drop(third);
    let _fourth = recover(&host, "newer", 4)?;
    (1..)
        .zip([&mut first_load, &mut second_load, &mut third_load])
        .try_for_each(|(old, load)| verify(&host, load, old, 4))
}

pub(crate) fn compare() -> Result<()> {
    const RUNS: usize = 45;
    let mut host = Host::start(&std::env::current_exe()?, |config| (config.groups, config.segment_mib) = (2, 64))?;
    let mut processes = Vec::new();
    for (port, standbys) in [(1, "synod"), (2, "ANY 2 (a, b, c)"), (3, "synod")] {
        processes.push(host.create(port, 16)?);
        host.run(port, "pgbench -iq -s 16")?;
        host.sql(port, "CHECKPOINT")?;
        require_standbys(&host, port, standbys)?;
    }
    processes.push(host.spawn_as_node(1, &receiver(1))?);
    processes.push(host.spawn(3, "synod-postgres receive --cluster cluster.toml --group 2 --host DIR --port 3")?);
    for name in ["a", "b", "c"] {
        host.run(2, &format!("mkdir {name}"))?;
        processes.push(host.spawn(2, &format!("pg_receivewal --synchronous -D {name} -d application_name={name}"))?);
    }
    for (port, count) in [(1, 1), (2, 3), (3, 1)] {
        await_standbys(&host, port, count)?;
    }
    for clients in [1, 16] {
        let measure = |port| -> Result<f64> {
            let report = host.run(port, &format!("pgbench -n -c {clients} -T 2"))?;
            let rate = report.lines().find_map(|line| line.strip_prefix("tps = ")?.split(' ').next()?.parse().ok());
            rate.ok_or_else(|| invalid(report))
        };
        // Short runs in a rotating order even out the host's changing speed. A median would hide the rare stalls.
        let mut sums = [0.0; 3];
        for run in 1..=RUNS {
            for server in (run..run + 3).map(|turn| turn % 3) {
                sums[server] += measure(server as u16 + 1)?;
            }
            let [inside, peer, apart] = sums.map(|sum| sum / run as f64);
            eprintln!(
                "{clients} clients, run {run} of {RUNS}: {inside:.0} transactions/s with --node, {apart:.0} without, {peer:.0} with pg_receivewal"
            );
        }
        let [inside, _, apart] = sums.map(|sum| sum / sums[1]);
        println!("{clients} clients: {inside:.2} of pg_receivewal with --node, {apart:.2} without");
    }
    Ok(())
}
