//! `synod import`: appends an exported log to a group, exactly once.
//!
//! Entries already in the group are compared with the export and the rest are appended, so an interrupted import can
//! resume. But its last batch could commit after the comparison. So each import persists its session id before
//! appending, and the next import first closes that session, which fences off any batches still in flight.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::fs::{File, Metadata};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use synod::client::{Appended, Appender, ClientError, Connector};
use synod::clock::time_text;
use synod::{Entries, GroupId};

use crate::backup::format::{FormatError, Origin, Reader, Totals, cluster_id};
use crate::backup::log::Log;
use crate::backup::progress_file::ProgressFile;
use crate::backup::retention::Preservation;
use crate::error::{ToolError, at};
use crate::read_ahead::read_ahead;
use crate::target::{ClusterFile, check_group};
use crate::terminal::{Progress, complain};

const EXAMPLES: &str = "\
Examples:
  synod import --cluster new/cluster.toml --group 1 monday.export
  synod export --cluster demo/cluster.toml --group 1 --out - |
    synod import --cluster new/cluster.toml --group 1 --note monday.note -

The group must be new or empty, and have no other writers during the import. The entries are renumbered from index 1.

If the group's retention is `window`, the import first changes it to `until_trimmed`, which requires the `admin` role. \
If a node lacks space for the file, nothing is appended (stdin cannot be checked in advance). A group with a state \
machine keeps its retention, and accepts only an export that starts at index 1.

To resume an interrupted import, run the same command again. No entry is imported twice, even if the import or a node \
was killed. For this, the import keeps a small progress file next to the export, and deletes it on completion. If that \
directory is not writable, pass another path with --note, and the same path when you resume.

If the group's entries differ from the export, nothing is appended, and the first differing index is reported. If the \
export is damaged or truncated, the entries before the damage are appended.

With `-`, the export is read from stdin, and --note is required. To resume, send the same export from its start.";

/// Append an exported log to a new group
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    cluster: ClusterFile,
    /// The destination group, new or empty
    #[arg(long)]
    group: GroupId,
    /// The progress file, used to resume an interrupted import [default: next to the export]
    #[arg(long, value_name = "FILE", required_if_eq("export", "-"))]
    note: Option<PathBuf>,
    /// Keep a group's `window` retention, even if that deletes imported entries
    #[arg(long)]
    window: bool,
    /// Allow importing into a state machine although the export does not start at index 1
    #[arg(long)]
    partial: bool,
    /// The file to import; `-` is stdin
    #[arg(value_name = "EXPORT")]
    export: PathBuf,
}

impl Args {
    /// The progress file's path. The default is unique per export and destination.
    fn note(&self, cluster: &Connector) -> PathBuf {
        self.note.clone().unwrap_or_else(|| {
            let mut name = self.export.clone().into_os_string();
            name.push(format!(".import-{}-{}", &cluster.cluster[..8], self.group));
            name.into()
        })
    }
}

pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    let cluster = args.cluster.read()?;
    check_group(&cluster, args.group)?;
    let start = Instant::now();
    let (name, size, input): (_, _, Box<dyn Read + Send>) = if args.export == Path::new("-") {
        ("stdin".into(), None, Box::new(std::io::stdin()))
    } else {
        let file = File::open(&args.export).map_err(at(&args.export))?;
        let size = file.metadata().ok().filter(Metadata::is_file).map(|metadata| metadata.len());
        (args.export.display().to_string(), size, Box::new(file))
    };
    let broken = |broken: FormatError, before: &str| ToolError::Failed(format!("{name}: {broken}; {before}"));
    let mut export = Reader::open(input).map_err(|error| broken(error, "nothing was appended"))?;
    let note = ProgressFile::open(&args.note(&cluster), (cluster_id(&cluster), args.group), export.origin)?;
    let mut import = Import::begin(&cluster, args, export.origin, note)?;
    let found = import.found;
    let mut progress = Progress::new();
    let (input, blocks) = read_ahead();
    // If stdin never ends, this thread runs until the process exits.
    std::thread::spawn(move || {
        loop {
            let (before, block) = (export.totals(), export.next_block());
            let bytes = block.as_ref().ok().and_then(Option::as_ref).map(|block| block.iter().map(<[u8]>::len).sum());
            if !input.send((before, block), bytes.unwrap_or(0)) || bytes.is_none() {
                return;
            }
        }
    });
    let Totals { entries, bytes } = loop {
        let (before, block) = blocks.next(|limit| import.wait(limit))?;
        let Totals { entries, bytes } = before;
        import.bytes_left = size.map(|size| size.saturating_sub(before.encoded_bytes()));
        match block {
            Ok(Some(block)) => import.import_block(entries, &block)?,
            Ok(None) => break before,
            Err(error) if entries == 0 => return Err(broken(error, "nothing was appended")),
            Err(error) => {
                while import.wait(Duration::from_secs(1))? {}
                let before = format!("the entries before that are intact, and are in group {}", args.group);
                return Err(broken(error, &before));
            }
        }
        progress.update(|| format!("{entries} entries, {bytes} bytes"));
    };
    drop(progress);
    import.end(entries)?;
    let (group, took) = (args.group, time_text(start.elapsed()));
    let already = if found > 0 { format!("; {found} of them were there already") } else { String::new() };
    complain(format_args!("imported {entries} entries, {bytes} bytes, into group {group} in {took}{already}"));
    Ok(())
}

struct Session {
    id: u64,
    /// The group's entry count when the client session was opened.
    opened: u64,
    appender: Appender,
}

/// An import in progress. Positions in the export start at 0, and indexes in the group at 1.
struct Import {
    log: Log,
    group: GroupId,
    origin: Origin,
    note: ProgressFile,
    session: Option<Session>,
    /// The group's entry count when the import started.
    found: u64,
    /// The group's last known entry count.
    last_index: u64,
    retention: Preservation,
    /// The approximate remaining size of the export, if known.
    bytes_left: Option<u64>,
    /// Whether [`Preservation::prepare`] has run. It is deferred until the first append, so that a rejected import changes
    /// nothing.
    is_prepared: bool,
}

impl Import {
    /// Closes the client session of an interrupted import, and then reads the group's commit index.
    fn begin(cluster: &Connector, args: &Args, origin: Origin, note: ProgressFile) -> Result<Self, ToolError> {
        let group = args.group;
        let mut log = Log::open(cluster, group, None)?;
        let retention = match (log.has_machine(), args.window) {
            (true, _) => Preservation::Machine,
            (false, true) => Preservation::Unchanged,
            (false, false) => Preservation::All,
        };
        if retention == Preservation::Machine && origin.first_index > 1 && !args.partial {
            return Err(ToolError::Failed(format!(
                "the export begins at index {}, so it is not a backup: the state machine of group {group} would lack \
                 the effects \
                 of all earlier entries; nothing was appended; to import only these entries, pass --partial",
                origin.first_index
            )));
        }
        if let Some(session) = note.session {
            // Does nothing if the session has already expired.
            log.client.close_session(group, session)?;
        }
        let last_index = log.last_index()?;
        let trimmed = (log.first_index - 1).min(last_index);
        if note.entries < trimmed {
            return Err(ToolError::Failed(format!(
                "the log of group {group} was trimmed and begins at index {}: earlier entries cannot be compared with \
                 the export, so nothing was appended; import into a new group",
                log.first_index
            )));
        }
        Ok(Self {
            log,
            group,
            origin,
            note,
            session: None,
            found: last_index,
            last_index,
            retention,
            bytes_left: None,
            is_prepared: false,
        })
    }

    /// Appends the entries of `block` that the group lacks. `before` is the block's position in the export.
    fn import_block(&mut self, before: u64, block: &Entries) -> Result<(), ToolError> {
        let mut left = VecDeque::from([(before, Cow::Borrowed(block))]);
        while let Some((before, block)) = left.pop_front() {
            let present = self.compare(before, &block)?;
            if present == block.len() {
                continue;
            }
            let rest = without_first(&block, present);
            let appended = self.session(before + present as u64)?.appender.append(&rest);
            left = self
                .on_appended(appended)?
                .into_iter()
                .map(|(before, block)| (before, Cow::Owned(block)))
                .chain(left)
                .collect();
        }
        Ok(())
    }

    /// Handles responses for at most `limit`. Returns false if no batch is in flight.
    fn wait(&mut self, limit: Duration) -> Result<bool, ToolError> {
        let Some(session) = self.session.as_mut().filter(|session| !session.appender.is_settled()) else {
            self.log.waiting.update(false, false);
            return Ok(false);
        };
        let appended = session.appender.wait(limit);
        for (before, block) in self.on_appended(appended)? {
            self.import_block(before, &block)?;
        }
        Ok(true)
    }

    /// Verifies the indexes of acknowledged batches. If the session has expired, returns the unacknowledged batches,
    /// each with its position in the export.
    fn on_appended(&mut self, appended: Result<Vec<Appended>, ClientError>) -> Result<Vec<(u64, Entries)>, ToolError> {
        let Some(session) = &mut self.session else { return Ok(Vec::new()) };
        let last_index = session.opened + session.appender.unsettled_sequence() - 1;
        self.log.waiting.update(self.last_index < last_index, true);
        match appended {
            Ok(appended) => {
                // A batch acknowledged without an index is verified by the next batch, or by the final log length.
                let indexes =
                    appended.iter().filter_map(|batch| Some((session.opened + batch.sequence, batch.committed?)));
                for (index, committed) in indexes {
                    if committed.first_index != index {
                        return Err(ToolError::Failed(format!(
                            "somebody else has written to group {} during the import: the entry for index {index} was \
                             appended at index {}; import into a new group",
                            self.group, committed.first_index
                        )));
                    }
                }
                if self.last_index < last_index {
                    self.last_index = last_index;
                    self.note.advance(last_index)?;
                }
                Ok(Vec::new())
            }
            // The session was evicted, or the input was too slow. Batches in flight may have committed already, but no
            // longer can.
            Err(ClientError::SessionExpired { .. }) => {
                let unsettled = self.session.take().map_or_else(Vec::new, |session| session.appender.into_unsettled());
                self.last_index = self.log.last_index()?;
                let mut before = last_index;
                let with_position = |batch: Entries| {
                    before += batch.len() as u64;
                    (before - batch.len() as u64, batch)
                };
                Ok(unsettled.into_iter().map(with_position).collect())
            }
            Err(error) => Err(ToolError::Failed(format!(
                "{error} ({last_index} entries are in group {}; run the same command again to append the others)",
                self.group
            ))),
        }
    }

    /// How many leading entries of `block` the group already has. Fails if one differs. Trimmed entries are not
    /// compared: the progress file shows that an earlier import appended them.
    fn compare(&mut self, before: u64, block: &Entries) -> Result<usize, ToolError> {
        let of_block = |index: u64| index.saturating_sub(before).min(block.len() as u64) as usize;
        let present = of_block(self.last_index);
        let mut same = of_block(self.log.first_index - 1).min(present);
        while same < present {
            let index = before + same as u64 + 1;
            let pairs = self.log.entries_from(index)?.zip(block.iter().take(present).skip(same));
            let mut differs = false;
            let equal = pairs.take_while(|(existing, exported)| {
                differs = existing != exported;
                !differs
            });
            same += equal.count();
            if differs {
                return Err(self.differs(before + same as u64 + 1, "it holds another entry"));
            }
        }
        Ok(present)
    }

    fn session(&mut self, before: u64) -> Result<&mut Session, ToolError> {
        if !std::mem::replace(&mut self.is_prepared, true) {
            self.retention.prepare(&mut self.log, self.bytes_left)?;
        }
        if self.session.is_none() {
            let id = self.log.client.open_session(self.group)?;
            self.note.begin(id, before)?;
            let appender = self.log.client.appender(self.group, id, 1);
            self.session = Some(Session { id, opened: before, appender });
        }
        Ok(self.session.as_mut().expect("it is there now"))
    }

    /// Waits for the last batches, and verifies that the group has exactly the export's `entries` entries.
    fn end(mut self, entries: u64) -> Result<(), ToolError> {
        while self.wait(Duration::from_secs(1))? {}
        if let Some(session) = self.session.take() {
            if let Err(error) = self.log.client.close_session(self.group, session.id) {
                // All entries are committed, and an unused session expires anyway.
                complain(format_args!("the session was not closed: {error}"));
            }
            self.last_index = self.log.last_index()?;
        }
        let more = (entries < self.last_index).then(|| self.differs(entries + 1, "the export ends before that"));
        self.note.end();
        more.map_or_else(|| self.retention.verify(&mut self.log), Err)
    }

    /// The error for an entry in the group that the export does not have.
    fn differs(&self, index: u64, why: &str) -> ToolError {
        let Self { group, origin, found, .. } = self;
        // Indexes differ if the export does not start at 1.
        let export_index = match origin.first_index {
            1 => String::new(),
            first => format!(" ({} in the export)", first + index - 1),
        };
        let appended = match index.saturating_sub(found + 1) {
            0 => "nothing was appended".into(),
            count => format!("{count} entries before that were appended"),
        };
        ToolError::Failed(format!(
            "group {group} differs from the export at index {index}{export_index}: {why}; {appended}; import into a \
             new group"
        ))
    }
}

/// `block` without its first `present` entries. Needed when an earlier import used different block boundaries.
fn without_first(block: &Entries, present: usize) -> Cow<'_, Entries> {
    if present == 0 {
        return Cow::Borrowed(block);
    }
    let mut rest = Entries::new();
    for entry in block.iter().skip(present) {
        rest.push(entry).expect("a part of a block fits where the block does");
    }
    Cow::Owned(rest)
}
