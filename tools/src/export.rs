//! `synod export`: writes a group's log to a file while the cluster runs.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::Instant;

use synod::clock::time_text;
use synod::{GroupId, NodeId};

use crate::backup::file_lock::{open_locked, sync_parent};
use crate::backup::format::{Origin, Totals, Writer, cluster_id};
use crate::backup::log::Log;
use crate::error::{ToolError, at};
use crate::target::{ClusterFile, check_group, check_node};
use crate::terminal::{Progress, complain};

const EXAMPLES: &str = "\
Examples:
  synod export --cluster demo/cluster.toml --group 1 --out monday.export
  synod export --cluster demo/cluster.toml --group 1 --from 5001 --out - |
    gzip > rest.gz

The export contains all entries that are committed when the command starts. The cluster keeps running. If the source \
node fails, the command continues from another node. `synod import` loads an export into a new group.

The export pins the entries that it has not read yet. A node drops the pin if its WAL reaches three quarters of \
`wal_mib_max` or its disk is full. If the export is killed, the pin expires after 15 seconds.

If the log was trimmed, the export starts at the first retained entry, with a warning. If the group has a state \
machine, as in `synod kv`, a trimmed log is not a backup, so the command fails unless you pass --from. It also fails \
if the entry at --from was trimmed.

The command writes FILE.unfinished, syncs it, and renames it to FILE, so an existing FILE is replaced atomically. On \
failure, the unfinished file is deleted. If the command is killed, the next export to FILE overwrites the leftover.";

/// Write a group's log to a file
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    cluster: ClusterFile,
    /// The group to export
    #[arg(long)]
    group: GroupId,
    /// Read from this node only
    #[arg(long)]
    node: Option<NodeId>,
    /// The index of the first entry to export [default: the first retained entry]
    #[arg(long, value_name = "INDEX", value_parser = clap::value_parser!(u64).range(1..))]
    from: Option<u64>,
    /// The index of the last entry to export [default: the last committed entry]
    #[arg(long, value_name = "INDEX", value_parser = clap::value_parser!(u64).range(1..))]
    to: Option<u64>,
    /// The file to write; `-` is stdout
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
}

pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    let cluster = args.cluster.read()?;
    check_group(&cluster, args.group)?;
    if let Some(node) = args.node {
        check_node(&cluster, node)?;
    }
    let start = Instant::now();
    let unfinished = if args.out == Path::new("-") { None } else { Some(TempFile::begin(&args.out)?) };
    let mut log = Log::open(&cluster, args.group, args.node)?;
    log.pin(args.from.unwrap_or(1));
    let last_index = log.last_index()?;
    let first_index = first_index(args, &mut log, last_index)?;
    if let Some(to) = args.to.filter(|to| !(first_index..=last_index).contains(to)) {
        return Err(ToolError::Failed(format!("--to {to} is outside the index range {first_index} to {last_index}")));
    }
    let last_index = args.to.unwrap_or(last_index);
    let origin = Origin { cluster: cluster_id(&cluster), group: args.group, first_index };
    let totals = match unfinished {
        None => copy(&mut log, origin, last_index, std::io::stdout().lock(), "cannot write to stdout")?,
        Some(mut unfinished) => {
            let what = format!("cannot write {}, so the unfinished file is deleted", args.out.display());
            let totals = copy(&mut log, origin, last_index, &unfinished.file, &what)?;
            unfinished.finish().map_err(|error| ToolError::Io { what, error })?;
            sync_parent(&unfinished.target).map_err(at(&args.out))?;
            totals
        }
    };
    let Totals { entries, bytes } = totals;
    let took = time_text(start.elapsed());
    let group = args.group;
    complain(format_args!(
        "exported {entries} entries, {bytes} bytes, of group {group} from index {first_index} on in {took}"
    ));
    Ok(())
}

/// The index of the first entry to export, given the group's `last` index.
fn first_index(args: &Args, log: &mut Log, last: u64) -> Result<u64, ToolError> {
    let (Args { group, from, .. }, begin) = (args, log.first_index);
    match *from {
        Some(from) if from < begin => Err(ToolError::Failed(format!(
            "the log of group {group} was trimmed, and index {from} is gone: export the remaining entries with \
             `--from {begin}`"
        ))),
        Some(from) if last + 1 < from => Err(ToolError::Failed(format!(
            "the log of group {group} ends with index {last}: there is no index {from} yet"
        ))),
        Some(from) => {
            if from > 1 && log.has_machine() {
                complain(format_args!(
                    "group {group} has a state machine: this part of its log is not a backup of its state"
                ));
            }
            Ok(from)
        }
        None if begin > 1 && log.has_machine() => Err(ToolError::Failed(format!(
            "an export of group {group} would not be a backup: its log begins at index {begin}, and only its state \
             machine has the effects of earlier entries; use `synod kv backup` for a store and `synod archive` \
             otherwise, or export the rest of the log with `--from {begin}`"
        ))),
        None => {
            if begin > 1 {
                complain(format_args!("the log of group {group} was trimmed: this export begins at index {begin}"));
            }
            Ok(begin)
        }
    }
}

/// Writes a group's entries up to index `last`. `what` is the error context if writing to `out` fails.
fn copy(log: &mut Log, origin: Origin, last: u64, out: impl Write, what: &str) -> Result<Totals, ToolError> {
    let fail = |error| ToolError::Io { what: what.into(), error };
    let mut progress = Progress::new();
    let mut writer = Writer::new(out, origin).map_err(fail)?;
    let mut next = origin.first_index;
    while next <= last {
        for entry in log.entries_from(next)?.take((last + 1 - next) as usize) {
            writer.push(entry).map_err(fail)?;
            next += 1;
        }
        progress.update(|| {
            let Totals { entries, bytes } = writer.totals();
            format!("{entries} entries, {bytes} bytes")
        });
    }
    writer.finish().map_err(fail)
}

/// A temporary file that replaces `target` when it is complete.
struct TempFile {
    path: PathBuf,
    target: PathBuf,
    file: File,
    renamed: bool,
}

impl TempFile {
    fn begin(out: &Path) -> Result<Self, ToolError> {
        // If `out` is a symbolic link, replace the file that it points to.
        let target = match out.canonicalize() {
            Err(error) if error.kind() == ErrorKind::NotFound => out.to_owned(),
            found => found.map_err(at(out))?,
        };
        let before = fs::metadata(&target).ok();
        let name = target.file_name().filter(|_| before.as_ref().is_none_or(fs::Metadata::is_file));
        let Some(name) = name else {
            return Err(ToolError::Failed(format!(
                "{} is not a regular file: name one, or `-` for stdout",
                out.display()
            )));
        };
        let mut unfinished = name.to_owned();
        unfinished.push(".unfinished");
        let (path, target) = (target.with_file_name(unfinished), target.with_file_name(name));
        let file = open_locked(&path).map_err(|error| match error.kind() {
            ErrorKind::WouldBlock => ToolError::Failed(format!("another export to {} is running", out.display())),
            _ => at(&path)(error),
        })?;
        let unfinished = Self { path, target, file, renamed: false };
        // Truncate any leftover of a killed export.
        unfinished.file.set_len(0).map_err(at(&unfinished.path))?;
        Ok(unfinished)
    }

    fn finish(&mut self) -> std::io::Result<()> {
        self.file.sync_all()?;
        fs::rename(&self.path, &self.target)?;
        self.renamed = true;
        Ok(())
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        if !self.renamed {
            // A leftover file has no trailer, so it is never mistaken for a complete export.
            let _ = fs::remove_file(&self.path);
        }
    }
}
