//! `synod import`: brings an exported log into a group, each entry once.
//!
//! What the group already has is compared, and the rest is appended: so an import continues where another was
//! interrupted. But that one's last batch may be committed only after this one has looked at the group. So each import
//! notes its session durably before it appends anything, and the next one ends that session before it looks: from then
//! on nothing sent in it takes effect, however late it arrives.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::fs::{File, Metadata};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use synod::client::{Appended, Appender, ClientError, Connector};
use synod::{Entries, GroupId, time_text};

use crate::ahead::read_ahead;
use crate::backup::format::{Broken, Origin, Reader, Totals, number_of};
use crate::backup::log::Log;
use crate::backup::note::Note;
use crate::backup::retention::Retention;
use crate::error::{ToolError, at};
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
    /// The group to import into, new or empty
    #[arg(long)]
    group: GroupId,
    /// The file in which the import remembers how far it is [default: next to the export]
    #[arg(long, value_name = "FILE", required_if_eq("export", "-"))]
    note: Option<PathBuf>,
    /// Let a group that keeps a window go on doing so, even if it then deletes imported entries
    #[arg(long)]
    window: bool,
    /// Give a state machine an export that lacks the beginning of its log
    #[arg(long)]
    partial: bool,
    /// The file to import; `-` is stdin
    #[arg(value_name = "EXPORT")]
    export: PathBuf,
}

impl Args {
    /// The default name differs for each group imported into, and for each export.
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
    let broken = |broken: Broken, before: &str| ToolError::Failed(format!("{name}: {broken}; {before}"));
    let mut export = Reader::open(input).map_err(|error| broken(error, "nothing was appended"))?;
    let note = Note::open(&args.note(&cluster), (number_of(&cluster), args.group), export.origin)?;
    let mut import = Import::begin(&cluster, args, export.origin, note)?;
    let found = import.found;
    let mut progress = Progress::new();
    let (input, blocks) = read_ahead();
    // If stdin never ends, this thread ends with the process.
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
        let (before, block) = blocks.next(|look| import.wait(look))?;
        let Totals { entries, bytes } = before;
        import.bytes_left = size.map(|size| size.saturating_sub(before.encoded_bytes()));
        match block {
            Ok(Some(block)) => import.bring(entries, &block)?,
            Ok(None) => break before,
            Err(error) if entries == 0 => return Err(broken(error, "nothing was appended")),
            Err(error) => {
                while import.wait(Duration::from_secs(1))? {}
                let before = format!("what comes before that is whole, and is in group {}", args.group);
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

/// A session of the group.
struct Session {
    id: u64,
    /// How many entries the group had when it was opened.
    opened: u64,
    appender: Appender,
}

/// An import in progress. Entries of the export are counted from 0, and those of the group from 1.
struct Import {
    log: Log,
    group: GroupId,
    origin: Origin,
    note: Note,
    session: Option<Session>,
    /// How many entries the group had at the beginning.
    found: u64,
    /// How many it has, as far as that is known.
    held: u64,
    retention: Retention,
    /// About how much of the export is still to be brought, if its size is known.
    bytes_left: Option<u64>,
    /// Whether the group was made ready to keep it. That waits for the first append: a refused import changes nothing.
    is_prepared: bool,
}

impl Import {
    /// Ends what an earlier import may still have in flight, and looks at what the group has.
    fn begin(cluster: &Connector, args: &Args, origin: Origin, note: Note) -> Result<Self, ToolError> {
        let group = args.group;
        let mut log = Log::open(cluster, group, None)?;
        let retention = match (log.has_machine(), args.window) {
            (true, _) => Retention::Machine,
            (false, true) => Retention::AsItIs,
            (false, false) => Retention::All,
        };
        if retention == Retention::Machine && origin.first_index > 1 && !args.partial {
            return Err(ToolError::Failed(format!(
                "the export begins at index {}, so it is no backup: the state machine of group {group} would lack the effects \
                 of all earlier entries; nothing was appended; if you want just these entries, say --partial",
                origin.first_index
            )));
        }
        if let Some(session) = note.session {
            // It may have expired long ago: then nothing is in flight, and this does nothing.
            log.client.close_session(group, session)?;
        }
        let held = log.last_index()?;
        let trimmed = (log.first_index - 1).min(held);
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
            found: held,
            held,
            retention,
            bytes_left: None,
            is_prepared: false,
        })
    }

    /// Makes sure that the group gets the entries of a block, which follow the first `before` entries of the export.
    fn bring(&mut self, before: u64, block: &Entries) -> Result<(), ToolError> {
        let mut left = VecDeque::from([(before, Cow::Borrowed(block))]);
        while let Some((before, block)) = left.pop_front() {
            let there = self.compare(before, &block)?;
            if there == block.len() {
                continue;
            }
            let rest = without_first(&block, there);
            let appended = self.session(before + there as u64)?.appender.append(&rest);
            left = self
                .see_to(appended)?
                .into_iter()
                .map(|(before, block)| (before, Cow::Owned(block)))
                .chain(left)
                .collect();
        }
        Ok(())
    }

    /// Handles what is in flight, for at most `limit`. False when nothing is.
    fn wait(&mut self, limit: Duration) -> Result<bool, ToolError> {
        let Some(session) = self.session.as_mut().filter(|session| !session.appender.is_settled()) else {
            self.log.waiting.note(false, false);
            return Ok(false);
        };
        let appended = session.appender.wait(limit);
        for (before, block) in self.see_to(appended)? {
            self.bring(before, &block)?;
        }
        Ok(true)
    }

    /// Checks where entries were appended. When their session has expired, returns the batches that may not be in the
    /// group, each with the number of the export's entries before it.
    fn see_to(&mut self, appended: Result<Vec<Appended>, ClientError>) -> Result<Vec<(u64, Entries)>, ToolError> {
        let Some(session) = &mut self.session else { return Ok(Vec::new()) };
        let held = session.opened + session.appender.unsettled_sequence() - 1;
        self.log.waiting.note(self.held < held, true);
        match appended {
            Ok(appended) => {
                // If one has no position, the next one shows where it went, or the end of the log does.
                let places = appended.iter().filter_map(|of| Some((session.opened + of.sequence, of.committed?)));
                for (index, committed) in places {
                    if committed.first_index != index {
                        return Err(ToolError::Failed(format!(
                            "somebody else has written to group {} during the import: what belongs at index {index} was \
                             appended at index {}; import into a new group",
                            self.group, committed.first_index
                        )));
                    }
                }
                if self.held < held {
                    self.held = held;
                    self.note.advance(held)?;
                }
                Ok(Vec::new())
            }
            // Others have displaced the session, or the export arrived too slowly. What was in flight may have been
            // committed before that, but will not be any more.
            Err(ClientError::SessionExpired { .. }) => {
                let unsettled = self.session.take().map_or_else(Vec::new, |session| session.appender.into_unsettled());
                self.held = self.log.last_index()?;
                let mut before = held;
                let with_place = |batch: Entries| {
                    before += batch.len() as u64;
                    (before - batch.len() as u64, batch)
                };
                Ok(unsettled.into_iter().map(with_place).collect())
            }
            Err(error) => Err(ToolError::Failed(format!(
                "{error} ({held} entries are in group {}; run the same command again to append the others)",
                self.group
            ))),
        }
    }

    /// How many entries at the beginning of a block the group already has. They are compared, except for trimmed ones:
    /// the import that brought those has noted that they are the same.
    fn compare(&mut self, before: u64, block: &Entries) -> Result<usize, ToolError> {
        let of_block = |index: u64| index.saturating_sub(before).min(block.len() as u64) as usize;
        let there = of_block(self.held);
        let mut same = of_block(self.log.first_index - 1).min(there);
        while same < there {
            let index = before + same as u64 + 1;
            let pairs = self.log.entries_from(index)?.zip(block.iter().take(there).skip(same));
            let mut differs = false;
            let equal = pairs.take_while(|(held, exported)| {
                differs = held != exported;
                !differs
            });
            same += equal.count();
            if differs {
                return Err(self.differs(before + same as u64 + 1, "it holds another entry"));
            }
        }
        Ok(there)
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

    /// All entries of the export have been brought: now they must be in the group, and nothing else may be.
    fn end(mut self, entries: u64) -> Result<(), ToolError> {
        while self.wait(Duration::from_secs(1))? {}
        if let Some(session) = self.session.take() {
            if let Err(error) = self.log.client.close_session(self.group, session.id) {
                // Everything is appended, and a session that nobody uses expires by itself.
                complain(format_args!("the session was not closed: {error}"));
            }
            self.held = self.log.last_index()?;
        }
        let more = (entries < self.held).then(|| self.differs(entries + 1, "the export ends before that"));
        self.note.end();
        more.map_or_else(|| self.retention.verify(&mut self.log), Err)
    }

    /// The error for an entry in the group that the export does not have.
    fn differs(&self, index: u64, why: &str) -> ToolError {
        let Self { group, origin, found, .. } = self;
        // An export that begins later has other indexes.
        let there = match origin.first_index {
            1 => String::new(),
            first => format!(" ({} in the export)", first + index - 1),
        };
        let appended = match index.saturating_sub(found + 1) {
            0 => "nothing was appended".into(),
            count => format!("{count} entries before that were appended"),
        };
        ToolError::Failed(format!(
            "group {group} differs from the export at index {index}{there}: {why}; {appended}; import into a new group"
        ))
    }
}

/// A block without the first entries, which are already in the group: a batch of another export may have ended within
/// it.
fn without_first(block: &Entries, there: usize) -> Cow<'_, Entries> {
    if there == 0 {
        return Cow::Borrowed(block);
    }
    let mut rest = Entries::new();
    for entry in block.iter().skip(there) {
        rest.push(entry).expect("a part of a block fits where the block does");
    }
    Cow::Owned(rest)
}
