//! The `full-disk` plan: one node's disk fills up and is freed again, also while another node is down and across a
//! restart.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use synod::Config;

use super::cluster::Environment;
use super::host::lacks_root;
use super::process::tail;
use super::world::World;
use super::{NODES, RunError};
use crate::small_disk::SmallDisk;

/// The size of the small disk: a few segments for each shard.
const DISK_MIB: u64 = 96;
/// The space left on a full disk, so that a node can still persist its boot counter.
const LEFT_BYTES: u64 = 256 << 10;
/// Entries that must be acknowledged between two faults.
const ENTRIES_BETWEEN: u64 = 300;
/// The node with the small disk.
const NODE: u64 = NODES;

/// The log message of a full disk.
const FULL: &str = "no room for a further segment";
/// The log messages of a disk that has space again, and of a restart.
const HAS_ROOM: [&str; 2] = ["there is room for the log again", "the log is recovered"];

/// Loopback, with one node on a small disk, if it can be mounted here.
pub(super) fn environment(mut configs: Vec<Config>, dir: &Path) -> Result<Result<Environment, String>, RunError> {
    if let Some(why) = lacks_root() {
        return Ok(Err(format!("{why}: mount a small file system")));
    }
    let disk = match SmallDisk::mount(dir.join("small-disk"), DISK_MIB) {
        Ok(disk) => disk,
        Err(why) => return Ok(Err(format!("no small file system can be mounted: {why}"))),
    };
    let config = &mut configs[NODE as usize - 1];
    config.dir = disk.path().join(format!("node-{NODE}"));
    config.allow_tmpfs = true;
    // The retained log must fit on the small disk.
    (config.keep, config.segment_mib, config.retain_mib) = (synod::config::Retention::Window, 4, 16);
    Ok(Ok(Environment { disk: Some(disk), ..Environment::plain(configs) }))
}

/// Fills the disk again and again.
pub(super) fn run(world: &mut World, seconds: u64) -> Result<(), RunError> {
    let rounds = (seconds / 5).max(3);
    world.plan(rounds, Duration::from_secs(seconds));
    for round in 0..rounds {
        if !world.has_time() {
            break;
        }
        let before = times_full(world)?;
        disk(world).fill(LEFT_BYTES).map_err(of_disk)?;
        let segments = segments(world)?;
        world.wait_for("the small disk to be full", |world| {
            // The WAL may instead recycle old segments, and so never report a full disk.
            Ok(before < times_full(world)? || !self::segments(world)?.is_subset(&segments))
        })?;
        await_commits(world, "commits while a disk is full")?;
        match round % 3 {
            0 => world.faults.happened("a full disk", 1),
            1 => {
                // With a node down nothing may be trimmed, and the full node's vote is needed: proposals may be
                // rejected.
                world.nodes.kill(1);
                world.sleep(Duration::from_millis(1500))?;
                world.start_node(1)?;
                await_commits(world, "commits while a disk is full, when the killed node is back")?;
                world.faults.happened("a full disk while another node is away", 1);
            }
            _ => restart(world)?,
        }
        disk(world).free().map_err(of_disk)?;
        world.start_all()?;
        world.await_nodes()?;
        world.await_progress("commits when there is room again", ENTRIES_BETWEEN)?;
        world.wait_for("the full node to find room", |world| has_room(world))?;
    }
    Ok(())
}

fn of_disk(error: std::io::Error) -> RunError {
    RunError::Io { what: "the small disk".into(), error }
}

/// The node's WAL segment files.
fn segments(world: &World) -> Result<BTreeSet<PathBuf>, RunError> {
    let node = disk(world).path().join(format!("node-{NODE}"));
    let files = ["shard-0", "shard-1"].map(|shard| std::fs::read_dir(node.join(shard)));
    let files: Vec<_> = files.into_iter().collect::<Result<_, _>>().map_err(of_disk)?;
    let paths = files.into_iter().flatten().filter_map(|file| Some(file.ok()?.path()));
    Ok(paths.filter(|path| path.extension().is_some_and(|extension| extension == "seg")).collect())
}

/// Waits until every group commits again. A full node leads no group while another node has space.
fn await_commits(world: &mut World, what: &str) -> Result<(), RunError> {
    await_commits_or_exit(world, what, &mut None)
}

/// Like [`await_commits`], but the full node may exit meanwhile.
fn await_commits_or_exit(world: &mut World, what: &str, ended: &mut Option<ExitStatus>) -> Result<(), RunError> {
    let before = world.records.acknowledged();
    world.wait_for(what, |world| {
        if ended.is_none() {
            *ended = world.nodes.take_ended(NODE);
        }
        let now = world.records.acknowledged();
        Ok(now.iter().zip(&before).all(|(now, before)| now > before))
    })
}

/// Restarts the node on its full disk. It must either start, or exit with an out-of-space error.
fn restart(world: &mut World) -> Result<(), RunError> {
    world.nodes.kill(NODE);
    world.start_node(NODE)?;
    world.nodes.may_end(NODE, true);
    let mut ended = None;
    world.wait_for("the node on the full disk to start or to refuse", |world| {
        ended = world.nodes.take_ended(NODE);
        Ok(ended.is_some() || world.nodes.is_ready(NODE))
    })?;
    // A ready node may still find a little later that it lacks space.
    await_commits_or_exit(world, "commits after a restart on a full disk", &mut ended)?;
    world.nodes.may_end(NODE, false);
    if let Some(status) = ended {
        let tail = tail(&world.nodes.log(NODE));
        if !tail.contains("No space left on device") {
            return Err(RunError::Died { node: NODE, status: status.to_string(), tail });
        }
        world.faults.happened("a restart that a full disk refuses", 1);
    } else {
        world.faults.happened("a restart on a full disk", 1);
    }
    Ok(())
}

fn disk(world: &World) -> &SmallDisk {
    world.environment.disk.as_ref().expect("the ground of this plan has one")
}

/// The node's log output.
fn log(world: &World) -> Result<String, RunError> {
    let log = world.nodes.log(NODE);
    let text = std::fs::read(&log).map_err(|error| RunError::Io { what: log.display().to_string(), error })?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}

/// How often the node has said that its disk is full.
fn times_full(world: &World) -> Result<usize, RunError> {
    Ok(log(world)?.matches(FULL).count())
}

/// Whether the node has logged free space or a restart since it last logged a full disk.
fn has_room(world: &World) -> Result<bool, RunError> {
    let log = log(world)?;
    Ok(HAS_ROOM.iter().filter_map(|text| log.rfind(text)).max() > log.rfind(FULL))
}
