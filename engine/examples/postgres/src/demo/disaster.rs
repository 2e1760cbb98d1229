//! The demo of an archive: PostgreSQL and all Synod nodes are lost under load.

use std::fs;

use synod::client::Connector;
use synod_archive::{Archive, RestoreOptions, RunOptions};

use super::host::Host;
use super::{await_commits, recover, start_load, start_primary};
use crate::{Result, invalid};

pub(crate) async fn run() -> Result<()> {
    let mut host = Host::start(&std::env::current_exe()?, |_| {})?;
    let primary = start_primary(&host)?;
    let archive = Archive::open(&host.path("archive").to_string_lossy()).map_err(invalid)?;
    let (load, cluster, mut options) =
        (start_load(&host, 1)?, Connector::read(&host.path("cluster.toml"))?, RunOptions::default());
    options.once = true;
    options.allows_tmpfs = true; // only because this example's data is thrown away
    // Returns the number of commits that the archive has at least.
    let catch_up = async || {
        let commits = host.sql(1, "SELECT count(*) FROM commits")?;
        archive.run(&cluster, &options, |_| {}).await.map_err(invalid)?;
        await_commits(&host, 1).map(|()| commits)
    };
    println!("Archiving the log under pgbench's load, deleting the tellers by mistake, and archiving again");
    let before = (catch_up().await?, Some(archive.list().await.map_err(invalid)?.newest), "before the mistake", 10);
    host.sql(1, "DELETE FROM pgbench_tellers")?;
    let newest = (catch_up().await?, None, "at the newest point", 0);

    println!("Killing all nodes and server 1, and deleting their directories");
    host.replace_cluster()?;
    drop((primary, load));
    fs::remove_dir_all(host.path("1"))?;
    for (port, (commits, time, point, tellers)) in [(2, newest), (3, before)] {
        let mut options = RestoreOptions::default();
        options.time = time;
        // The load went on, so a point lacks the last commits. The query below counts those that it must have.
        options.allows_incomplete = true;
        archive.restore(&Connector::read(&host.path("cluster.toml"))?, &options, |_| {}).await.map_err(invalid)?;
        let server = recover(&host, "backup", port)?;
        let is_whole = format!(
            "SELECT count(*) >= {commits} AND count(*) = (SELECT sum(abalance) FROM pgbench_accounts) \
             AND (SELECT count(*) FROM pgbench_tellers) = {tellers} FROM commits"
        );
        if host.sql(port, &is_whole)? != "t" {
            return Err(invalid(format_args!("server {port} has other data than the archive {point}")));
        }
        drop((start_load(&host, port)?, server));
        println!(
            "  {point}, server {port} has {tellers} tellers and all {commits} archived commits, and takes new ones"
        );
        host.replace_cluster()?;
    }
    Ok(())
}
